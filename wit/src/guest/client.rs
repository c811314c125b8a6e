//! Conveniences for sending requests to a [`TestHost`]: JSON bodies, extra headers and cookie jars. Not compiled into
//! modules.

use std::cell::Cell;
use std::collections::BTreeMap;

use serde_json::Value;

use super::{Machine, TestHost};
use crate::{Header, Method, Reply, Request};

thread_local! {
    /// The hint about missing cookies is printed once per test.
    static HINT_PRINTED: Cell<bool> = const { Cell::new(false) };
}

/// A response in a test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer(pub Reply);

impl Answer {
    /// Returns the HTTP status.
    pub fn status(&self) -> u16 {
        self.0.status
    }

    /// Returns the body as text. Invalid UTF-8 is replaced.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.0.body).into_owned()
    }

    /// Returns the first header with this name, which must be in lower case.
    pub fn header(&self, name: &str) -> Option<&str> {
        let header = self.0.headers.iter().find(|header| header.name == name)?;
        std::str::from_utf8(&header.value).ok()
    }

    /// Parses the body as JSON.
    ///
    /// # Panics
    /// If the body is not JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.0.body).unwrap_or_else(|error| panic!("{error}: {}", self.text()))
    }
}

/// The client-side state of a test host.
#[derive(Default, Clone)]
pub(super) struct Clients {
    browsers: BTreeMap<String, BTreeMap<String, Cookie>>,
    /// See [`TestHost::history`].
    pub(super) history: Vec<(String, Option<Answer>)>,
}

#[derive(Clone)]
struct Cookie {
    value: String,
    expires_ms: u64,
}

/// Sends requests to a [`TestHost`] with extra headers or a cookie jar. See [`TestHost::browser`] and
/// [`TestHost::with_header`].
pub struct Client<'a, M> {
    host: &'a mut TestHost<M>,
    browser: Option<String>,
    headers: Vec<Header>,
}

impl<M: Machine> TestHost<M> {
    /// Sends a request with a JSON body: `call("POST /events", json!({ "name": "x" }))`. Pass `()` for no body.
    ///
    /// # Panics
    /// If `line` is not a method and a path, separated by a space.
    #[track_caller]
    pub fn call(&mut self, line: &str, body: impl serde::Serialize) -> Answer {
        Answer(self.send(request(line, body)))
    }

    /// Returns a client that keeps cookies between requests. Each name has its own cookie jar: after
    /// `host.browser("ann").call("POST /login", credentials)`, `host.browser("ann").call("GET /orders", ())` sends
    /// Ann's session cookie.
    pub fn browser(&mut self, name: &str) -> Client<'_, M> {
        Client { host: self, browser: Some(name.into()), headers: Vec::new() }
    }

    /// Returns a client that adds a header: `host.with_header("accept", "text/html").call("GET /", ())`.
    pub fn with_header(&mut self, name: &str, value: impl Into<Vec<u8>>) -> Client<'_, M> {
        Client { host: self, browser: None, headers: Vec::new() }.with_header(name, value)
    }
}

impl<M: Machine> TestHost<M> {
    /// The requests of the current [simulation](TestHost::simulate) run so far, each with the response that reached its
    /// client. Duplicates and retries are not listed again. `None` means that the response was lost and the client has
    /// not retried yet.
    pub fn history(&self) -> &[(String, Option<Answer>)] {
        &self.clients.history
    }

    /// The former name of [`TestHost::history`].
    pub fn asked(&self) -> &[(String, Option<Answer>)] {
        self.history()
    }

    /// Sends a request, and also returns it with the browser's cookies added.
    pub(super) fn send_from(&mut self, browser: Option<&str>, request: Request) -> (Request, Reply) {
        let mut client = Client { host: self, browser: browser.map(str::to_owned), headers: Vec::new() };
        let request = client.complete(request);
        let reply = client.host.send(request.clone());
        client.store_cookies(&reply);
        (request, reply)
    }
}

impl<M: Machine> Client<'_, M> {
    /// Adds a header to this client's requests. `name` must be in lower case.
    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl Into<Vec<u8>>) -> Self {
        self.headers.push(Header { name: name.into(), value: value.into() });
        self
    }

    /// Like [`TestHost::call`], with this client's headers and cookies.
    ///
    /// # Panics
    /// If `line` is not a method and a path, separated by a space.
    #[track_caller]
    pub fn call(&mut self, line: &str, body: impl serde::Serialize) -> Answer {
        Answer(self.send(request(line, body)))
    }

    /// Like [`TestHost::send`], with this client's headers and cookies.
    pub fn send(&mut self, request: Request) -> Reply {
        let request = self.complete(request);
        let reply = self.host.send(request);
        self.store_cookies(&reply);
        reply
    }

    /// Adds this client's headers and cookies.
    fn complete(&self, mut request: Request) -> Request {
        request.headers.extend(self.headers.iter().cloned());
        let now_ms = self.host.context.time_ms;
        let stored = self.browser.as_ref().and_then(|name| self.host.clients.browsers.get(name)).into_iter().flatten();
        let cookies: Vec<String> = stored
            .filter(|(_, stored)| stored.expires_ms > now_ms)
            .map(|(name, stored)| format!("{name}={}", stored.value))
            .collect();
        if cookies.is_empty() {
            return request;
        }
        if !M::REQUEST_HEADERS.iter().any(|name| name.eq_ignore_ascii_case("cookie")) {
            if !HINT_PRINTED.replace(true) {
                eprintln!(
                    "the module receives no cookies unless it requests the header: serve!(router, headers = [\"cookie\"])"
                );
            }
            return request;
        }
        request.with_header("cookie", cookies.join("; "))
    }

    fn store_cookies(&mut self, reply: &Reply) {
        let Some(browser) = &self.browser else { return };
        let stored = self.host.clients.browsers.entry(browser.clone()).or_default();
        for header in reply.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("set-cookie")) {
            let text = String::from_utf8_lossy(&header.value);
            let mut parts = text.split(';').map(|part| part.trim().split_once('=').unwrap_or((part.trim(), "")));
            let Some((name, value)) = parts.next() else { continue };
            let seconds =
                parts.find(|(name, _)| name.eq_ignore_ascii_case("max-age")).map(|(_, age)| age.parse::<i64>());
            let expires_ms = match seconds {
                Some(Ok(seconds)) => self.host.context.time_ms.saturating_add_signed(seconds.saturating_mul(1_000)),
                _ => u64::MAX,
            };
            stored.insert(name.into(), Cookie { value: value.into(), expires_ms });
        }
    }
}

#[track_caller]
fn request(line: &str, body: impl serde::Serialize) -> Request {
    let (method, target) = line.split_once(' ').expect("a request needs a method and a path, such as `GET /`");
    let method = Method::of_name(method).expect("the method must be GET, HEAD, POST, PUT, PATCH or DELETE");
    let request = Request::new(method, target);
    match serde_json::to_value(body).expect("the body must be serializable as JSON") {
        Value::Null => request,
        body => request.with_header("content-type", "application/json").with_body(body.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use axum::http::HeaderMap;
    use axum::response::AppendHeaders;

    use super::*;
    use crate::web::prelude::*;

    fn router() -> Router {
        let log_in = async |Path(name): Path<String>| {
            AppendHeaders([
                ("set-cookie", format!("name={name}; Max-Age=60; Path=/")),
                ("set-cookie", "theme=dark".into()),
            ])
        };
        let show = async |headers: HeaderMap| {
            let text = |name| headers.get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
            text("cookie") + &text("accept")
        };
        let count = async |mut store: Store, ctx: Context| {
            store.set(&ctx.command_number.to_be_bytes(), b"");
            store.scan(&crate::guest::KeyRange::all(), 9, u32::MAX).len().to_string()
        };
        Router::new().route("/in/{name}", post(log_in)).route("/", get(show)).route("/count", post(count))
    }

    crate::serve!(router, headers = ["cookie"]);

    #[test]
    fn a_browser_keeps_its_cookies() {
        let mut host = TestHost::<Service>::default();
        host.browser("ann").call("POST /in/ann", ());
        host.browser("bob").call("POST /in/bob", ());
        assert_eq!(
            host.browser("ann").with_header("accept", "html").call("GET /", ()).text(),
            "name=ann; theme=darkhtml"
        );
        assert_eq!(host.browser("bob").call("GET /", ()).text(), "name=bob; theme=dark");
        assert_eq!(host.with_header("accept", "a").call("GET /", ()).text(), "a");
        host.advance(Duration::from_secs(60));
        assert_eq!(host.browser("ann").call("GET /", ()).text(), "theme=dark");
    }

    #[test]
    fn command_with_idempotency_key_is_applied_once() {
        let mut host = TestHost::<Service>::default();
        let count = |host: &mut TestHost<Service>, key: &str, body: &str| {
            let response = host.with_header("idempotency-key", key).call("POST /count", body);
            (response.status(), response.text(), response.header("idempotent-replayed").is_some())
        };
        assert_eq!(count(&mut host, "a", ""), (200, "1".into(), false));
        assert_eq!(count(&mut host, "a", ""), (200, "1".into(), true));
        assert_eq!(count(&mut host, "b", ""), (200, "2".into(), false));
        assert_eq!(count(&mut host, "a", "other").0, 422);
        host.advance(Duration::from_secs(600));
        assert_eq!(count(&mut host, "a", ""), (200, "3".into(), false));
    }
}
