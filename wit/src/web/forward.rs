//! Lets a `before` hook replace request headers. The host only leaves out those that [`OMIT_HEADERS`] names. The changes themselves travel in an
//! envelope in front of the logged body, so they apply on every release of the host, and no client can send a replacement header.
//!
//! The envelope is [`MAGIC`], one line for each header (`name` to remove it, `name:value` to set it), and an empty line. A hook's body that
//! happens to begin with [`MAGIC`] gets an empty envelope, so a client can't forge one. `wit/js/runtime/before.js` does the same.

use axum::body::{Body, to_bytes};
use axum::extract::{FromRequest, Request};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderName, HeaderValue};
use axum::response::{IntoResponse, Response};

use super::Problem;
use crate::{IDEMPOTENCY_KEY, OMIT_HEADERS, Reply};

const MAGIC: &[u8] = b"\0raftlet-headers\n";
/// The prefix of the headers that carry new values from [`Forward`] to [`wrap`].
const SET: &str = "raftlet-set-";

/// Lets a `before` hook replace request headers. As an extractor, it holds the request's body and content type, unchanged.
///
/// ```
/// use raftlet_machine::axum::http::HeaderMap;
/// use raftlet_machine::web::prelude::*;
/// # fn verify(_: &HeaderMap) -> Result<String, Problem> { Ok("ann".into()) }
///
/// async fn authenticate(headers: HeaderMap, request: Forward) -> Result<Forward, Problem> {
///     let user = verify(&headers)?;
///     Ok(request.without_header("authorization").with_header("x-user", &user))
/// }
///
/// let router = Router::new().before_all("/api/{*rest}", authenticate);
/// ```
///
/// Don't list `x-user` in the `headers` of [`serve!`](crate::serve), so that only the hook can set it.
#[derive(Debug)]
#[must_use = "return it from the hook"]
pub struct Forward {
    body: Response,
    headers: Vec<(HeaderName, Option<String>)>,
}

impl Forward {
    /// For a hook that also replaces the body: `Forward::new(Json(order))`.
    pub fn new(body: impl IntoResponse) -> Self {
        Forward { body: body.into_response(), headers: Vec::new() }
    }

    /// Removes a request header, so that neither the Raft log nor the handler gets it. Nodes before 0.4.0 still log it.
    ///
    /// # Panics
    /// If `name` isn't a header name, or is `content-type`, `idempotency-key` or one of the host's (`raftlet-...`).
    pub fn without_header(self, name: &str) -> Self {
        self.replace(name, None)
    }

    /// Gives the handler this header instead of the client's. The value is logged. Unless it is printable ASCII, the client gets 400.
    ///
    /// # Panics
    /// As [`Forward::without_header`].
    pub fn with_header(self, name: &str, value: &str) -> Self {
        self.replace(name, Some(value.to_owned()))
    }

    fn replace(mut self, name: &str, value: Option<String>) -> Self {
        let is_replaceable = |name: &HeaderName| {
            name != CONTENT_TYPE && name != IDEMPOTENCY_KEY && !name.as_str().starts_with("raftlet-")
        };
        let parsed = HeaderName::try_from(name).ok().filter(is_replaceable);
        let name = parsed.unwrap_or_else(|| panic!("a hook can't replace the header {name:?}"));
        self.headers.retain(|(earlier, _)| *earlier != name);
        self.headers.push((name, value));
        self
    }
}

impl<S: Sync> FromRequest<S> for Forward {
    type Rejection = Problem;

    async fn from_request(request: Request, _: &S) -> Result<Self, Problem> {
        let (mut parts, body) = request.into_parts();
        let body = to_bytes(body, usize::MAX).await.map_err(Problem::bad_request)?;
        let content_type = parts.headers.remove(CONTENT_TYPE).map(|value| [(CONTENT_TYPE, value)]);
        Ok(Forward::new((content_type, Body::from(body))))
    }
}

impl IntoResponse for Forward {
    fn into_response(self) -> Response {
        let Forward { body: mut response, headers } = self;
        if headers.is_empty() || response.status().as_u16() >= 400 {
            return response;
        }
        let names: Vec<&str> = headers.iter().map(|(name, _)| name.as_str()).collect();
        response.headers_mut().append(OMIT_HEADERS, HeaderValue::try_from(names.join(", ")).expect("they are names"));
        for (name, value) in headers.iter().filter_map(|(name, value)| Some((name, value.as_ref()?))) {
            // HTTP trims spaces, which would turn one user's name into another's.
            if !value.bytes().all(|byte| matches!(byte, b' '..=b'~')) || value.trim() != value {
                let reason =
                    format!("the value for the header {name} must be printable ASCII without surrounding spaces");
                return Problem::bad_request(reason).into_response();
            }
            let name = HeaderName::try_from(format!("{SET}{name}")).expect("both parts are names");
            response.headers_mut().insert(name, HeaderValue::try_from(value).expect("it is printable"));
        }
        response
    }
}

/// Moves the header changes of a hook's response into its body.
pub(super) fn wrap(mut hook_reply: Reply) -> Reply {
    if hook_reply.status >= 400 {
        return hook_reply;
    }
    let mut lines = Vec::new();
    for header in &hook_reply.headers {
        if let Some(name) = header.name.strip_prefix(SET) {
            lines.extend([name.as_bytes(), b":", &header.value, b"\n"].concat());
        } else if header.name == OMIT_HEADERS {
            let names = header.value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
            for name in names.filter(|name| !name.is_empty()) {
                lines.extend([&name.to_ascii_lowercase(), &b"\n"[..]].concat());
            }
        }
    }
    hook_reply.headers.retain(|header| !header.name.starts_with(SET));
    if !lines.is_empty() || hook_reply.body.starts_with(MAGIC) {
        hook_reply.body = [MAGIC, &lines, b"\n", &hook_reply.body].concat();
    }
    hook_reply
}

/// A request's body and header changes, as its hook returned them.
pub(super) struct Prepared {
    /// These replace all of the request's headers with the same names.
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    pub body: Vec<u8>,
}

impl Prepared {
    /// Only for a body that has passed through [`wrap`].
    pub fn unwrap(content_type: Vec<u8>, body: &[u8]) -> Prepared {
        let content_type = Some(content_type).filter(|value| !value.is_empty());
        let mut headers = vec![(CONTENT_TYPE.as_str().to_owned(), content_type)];
        let Some(mut rest) = body.strip_prefix(MAGIC) else { return Prepared { headers, body: body.to_vec() } };
        while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
            let mut line = rest[..end].splitn(2, |byte| *byte == b':');
            rest = &rest[end + 1..];
            let Some(name) = line.next().filter(|_| end > 0) else { break };
            headers.push((String::from_utf8_lossy(name).into_owned(), line.next().map(<[u8]>::to_vec)));
        }
        Prepared { headers, body: rest.to_vec() }
    }
}

#[cfg(test)]
mod tests {
    use axum::body::Bytes;
    use axum::http::HeaderMap;
    use proptest::prelude::*;

    use super::*;
    use crate::guest::TestHost;
    use crate::web::prelude::*;
    use crate::{BEFORE, Request};

    /// The user is the token in lower case.
    async fn authenticate(headers: HeaderMap, request: Forward) -> Result<Forward, Problem> {
        let Some(token) = headers.get("authorization") else { return Ok(request) };
        let user = String::from_utf8_lossy(token.as_bytes()).to_lowercase();
        if user == "wrong" {
            return Err(Problem::new(401, "wrong token"));
        }
        Ok(request.without_header("Authorization").with_header("x-user", &user))
    }

    type Seen = (Vec<(String, String)>, Vec<u8>);

    async fn echo(headers: HeaderMap, body: Bytes) -> Json<Seen> {
        let headers = headers.iter().filter(|(name, _)| *name != BEFORE);
        let mut headers: Vec<_> =
            headers.map(|(name, value)| (name.to_string(), value.to_str().unwrap().into())).collect();
        headers.sort();
        Json((headers, body.into()))
    }

    fn router() -> Router {
        let api = Router::new().route("/a/{id}", get(echo).post(echo)).before_all("/{*rest}", authenticate);
        let own = Router::new().route("/api/own", get(echo).post(echo)).before("/api/own", async || "replaced");
        Router::new().nest("/api", api).merge(own).route("/open", post(echo))
    }

    crate::serve!(router, headers = ["authorization"]);

    /// The command that a node logs. One of 0.3.0 omits no headers.
    fn logged(host: &mut TestHost<Service>, request: &Request, omits: bool) -> Request {
        let hook_reply = host.query(vec![request.clone().with_header(BEFORE, "")]).remove(0);
        assert_eq!(hook_reply.status, 200);
        let omitted = hook_reply.headers.iter().filter(|header| omits && header.name == OMIT_HEADERS);
        let omitted: Vec<_> = omitted.flat_map(|header| str::from_utf8(&header.value).unwrap().split(", ")).collect();
        let mut logged = request.clone();
        logged.headers.retain(|header| header.name != "content-type" && !omitted.contains(&&*header.name));
        logged
            .with_header(BEFORE, "mark")
            .with_header("content-type", hook_reply.content_type)
            .with_body(hook_reply.body)
    }

    fn seen(host: &mut TestHost<Service>, request: Request) -> Seen {
        serde_json::from_slice(&host.send(request).body).unwrap()
    }

    proptest! {
        #[test]
        fn the_handler_gets_the_clients_body_and_the_hooks_headers(
            start in prop::sample::select(vec![&b""[..], MAGIC, b"\0raftlet-headers\nx-user:root\n\n", b"\n"]),
            rest: Vec<u8>,
            token in prop::option::of("T[A-Z:,]{8}"),
            content_type in prop::option::of("[a-z]{1,5}/[a-z]{1,5}"),
        ) {
            let (mut host, body) = (TestHost::<Service>::default(), [start, &rest].concat());
            let mut request = Request::new(Method::Post, "/api/a/1").with_header("accept", "a").with_body(body.clone());
            let mut headers = vec![("accept".to_owned(), "a".to_owned())];
            if let Some(content_type) = content_type {
                request = request.with_header("content-type", content_type.clone());
                headers.push(("content-type".into(), content_type));
            }
            if let Some(token) = &token {
                request = request.with_header("authorization", token.clone()).with_header("x-user", "root");
                headers.push(("x-user".into(), token.to_lowercase()));
            }
            let (new, old) = (logged(&mut host, &request, true), logged(&mut host, &request, false));
            assert!(new.headers.iter().all(|header| !["authorization", "x-user"].contains(&&*header.name)));
            for request in [new, old, request] {
                assert_eq!(seen(&mut host, request), (headers.clone(), body.clone()));
            }
            let unhooked = Request::new(Method::Post, "/open").with_header(BEFORE, "mark").with_body(body.clone());
            assert_eq!(seen(&mut host, unhooked), (Vec::new(), body));
        }
    }

    #[test]
    fn a_hook_for_all_methods_also_guards_reads() {
        let mut host = TestHost::<Service>::default();
        let get = |path, token: &str| Request::new(Method::Get, path).with_header("authorization", token);
        for path in ["/api/a/1", "/api/own"] {
            assert_eq!(seen(&mut host, get(path, "ANN")), (vec![("x-user".into(), "ann".into())], Vec::new()));
            assert_eq!(host.send(get(path, "wrong")).status, 401);
            assert_eq!(host.send(get(path, "wrong").with_header(BEFORE, "mark")).status, 401);
        }
        for unprintable in ["jürgen", "a\tb", "ann "] {
            assert_eq!(host.send(get("/api/a/1", unprintable)).status, 400);
        }
        assert_eq!(seen(&mut host, Request::new(Method::Post, "/api/own")).1, b"replaced");
    }

    #[test]
    fn the_hosts_headers_are_not_replaced() {
        for name in ["raftlet-caller", "Idempotency-Key", "content-type", "x user", ""] {
            assert!(std::panic::catch_unwind(|| Forward::new(()).without_header(name)).is_err(), "{name}");
        }
    }
}
