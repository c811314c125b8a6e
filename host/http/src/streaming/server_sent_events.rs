//! Subscriptions over plain GET requests: server-sent events (HTML standard §9.2), and long polling (`Prefer: wait`,
//! RFC 7240). The subscription itself is in `subscription.rs`.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use hyper::body::Frame;
use hyper::header::{ACCEPT, CACHE_CONTROL, CONTENT_TYPE, ETAG, HeaderMap, HeaderName, HeaderValue, IF_NONE_MATCH};
use hyper::{Response, StatusCode};
use raftlet_contract::Request;
use raftlet_contract::problems::ProblemType;
use tokio::time::{Instant, sleep, timeout_at};

use crate::api::Consistency;
use crate::app::App;
use crate::auth::authorization::Grant;
use crate::listener::backpressure::BodyStream;
use crate::problem::Problem;
use crate::requests::reply::{self, Reply};
use crate::streaming::shared_subscription::Subscriber;
use crate::streaming::subscription::{self, Current, Step, Subscription};

pub(crate) const EVENT_STREAM: &str = "text/event-stream";
const PREFER: HeaderName = HeaderName::from_static("prefer");
const LAST_EVENT_ID: HeaderName = HeaderName::from_static("last-event-id");
/// An empty comment, sent as a keep-alive.
const COMMENT: &[u8] = b":\n\n";
const WAIT_MAX: Duration = Duration::from_secs(60);
/// How long to keep retrying the first query, and the delay between attempts.
const RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// The kind of subscription that a request asks for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LiveMode {
    Events,
    /// Long polling, with this timeout.
    Wait(Duration),
}

pub(crate) fn requested_mode(headers: &HeaderMap) -> Option<LiveMode> {
    let has = |name: HeaderName| headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    if has(ACCEPT).any(|accept| accept.contains(EVENT_STREAM)) {
        return Some(LiveMode::Events);
    }
    // RFC 7240 §2: names are case-insensitive, and values can be quoted.
    let mut preferences = has(PREFER).flat_map(|value| value.split([',', ';'])).filter_map(|one| one.split_once('='));
    let is_wait = |name: &str| name.trim().eq_ignore_ascii_case("wait");
    let seconds = preferences.find(|(name, _)| is_wait(name))?.1.trim().trim_matches('"').parse().ok()?;
    Some(LiveMode::Wait(Duration::from_secs(seconds).min(WAIT_MAX)))
}

/// Starts a stream of server-sent events. The first query runs before the response starts, so that a permanent error
/// gets its usual status.
pub(crate) async fn events(
    app: &Arc<App>,
    (mut request, consistency): (Request, Consistency),
    headers: &HeaderMap,
    grant: Grant,
) -> Result<Response<BodyStream>, Problem> {
    let id = headers.get(LAST_EVENT_ID).and_then(|id| id.to_str().ok()).map(str::to_owned);
    if let Some(cursor) = id.as_ref().and_then(|id| id.strip_prefix('?')) {
        request.query = cursor.to_owned();
    }
    let mut subscription = Subscription::new(app, (request, consistency), grant, id);
    match subscription.read().await {
        // After an error status, a browser never reconnects (HTML standard §9.2.3).
        Err(problem) if problem.kind == ProblemType::Overloaded => {
            // Retries here would add to the load, and hide the reason.
            Ok(to_reply(stream::iter([format!(": {}\n\n", problem.detail).into()])))
        }
        Err(problem) if problem.is_retryable() => Ok(to_reply(retry_first_query(app, subscription))),
        first => {
            let first = first_event(first?);
            Ok(to_reply(stream::once(async { first }).chain(later_events(subscription))))
        }
    }
}

/// Sends a comment if there is no event yet, so that the client sees at once that it is connected.
fn first_event(Current { reply, id }: Current) -> Bytes {
    id.map_or(Bytes::from_static(COMMENT), |id| event(&reply, &id))
}

fn later_events(subscription: Subscription) -> impl Stream<Item = Bytes> + Send {
    stream::unfold(Subscriber::new(subscription), Subscriber::next).filter_map(|step| {
        std::future::ready(match step {
            Ok(Step::Update(update)) => Some(event(&update.reply, &update.id)),
            Ok(Step::Nothing) => None,
            Ok(Step::KeepAlive) => Some(Bytes::from_static(COMMENT)),
            Err(problem) => Some(last_event(problem)),
        })
    })
}

/// Retries the first query. If it keeps failing, the stream ends without an event, so that browsers reconnect and other
/// clients try another node.
fn retry_first_query(app: &App, mut subscription: Subscription) -> impl Stream<Item = Bytes> + Send + use<> {
    let mut shutdown = app.shutdown.clone();
    let retried = async move {
        let until = Instant::now() + RETRY_TIMEOUT;
        loop {
            tokio::select! {
                _ = shutdown.changed() => return stream::empty().boxed(),
                () = sleep(RETRY_DELAY) => {}
            }
            match subscription.read().await {
                Err(problem) if problem.is_retryable() && Instant::now() < until => {}
                Err(problem) if problem.is_retryable() => return stream::empty().boxed(),
                Err(problem) => return stream::once(async { last_event(problem) }).boxed(),
                Ok(first) => {
                    return stream::once(async { first_event(first) }).chain(later_events(subscription)).boxed();
                }
            }
        }
    };
    stream::once(async { Bytes::from_static(COMMENT) }).chain(stream::once(retried).flatten())
}

pub(crate) fn to_reply(events: impl Stream<Item = Bytes> + Send + 'static) -> Response<BodyStream> {
    let mut reply = Response::new(events.map(Frame::data).boxed());
    reply.headers_mut().extend(event_headers());
    reply
}

pub(crate) fn event_headers() -> [(HeaderName, HeaderValue); 3] {
    [
        (CONTENT_TYPE, HeaderValue::from_static(EVENT_STREAM)),
        (CACHE_CONTROL, HeaderValue::from_static("no-store")),
        // Without this, nginx buffers the events.
        (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ]
}

/// Long polling: returns the next response that the client doesn't have, or 304 after the timeout.
pub(crate) async fn wait(
    mut subscription: Subscription,
    timeout: Duration,
    headers: &HeaderMap,
) -> Result<Reply, Problem> {
    let known: Vec<&str> = headers.get_all(IF_NONE_MATCH).iter().filter_map(|value| value.to_str().ok()).collect();
    let known: Vec<&str> = known.into_iter().flat_map(|tags| tags.split(',')).map(subscription::unquote_etag).collect();
    let until = Instant::now() + timeout;
    loop {
        let Current { mut reply, id } = subscription.read().await?;
        let is_new =
            id.as_ref().is_some_and(|id| !known.contains(&&**id)) && reply.status() != StatusCode::NOT_MODIFIED;
        let tag = HeaderValue::from_str(&format!("\"{}\"", subscription::tag(&reply))).expect("a tag is visible");
        reply.headers_mut().entry(ETAG).or_insert(tag);
        if is_new || subscription.is_last() {
            return Ok(reply);
        }
        let change = async {
            while !subscription.change().await? {}
            Ok::<_, Problem>(())
        };
        match timeout_at(until, change).await {
            Ok(changed) => changed?,
            Err(_) => {
                let headers = std::mem::take(reply.headers_mut());
                return Ok(reply::build(StatusCode::NOT_MODIFIED, headers, Bytes::new(), false));
            }
        }
    }
}

/// Encodes a response as an event. The event's name is the status if that isn't 2xx, or `base64` if the body isn't
/// text.
fn event(reply: &Reply, id: &str) -> Bytes {
    let (text, name) = match String::from_utf8(reply.body().to_vec()) {
        Ok(text) => (text, None),
        Err(bytes) => (STANDARD.encode(bytes.as_bytes()), Some("base64")),
    };
    let status = reply.status();
    let name = if status.is_success() { name } else { Some(status.as_str()) };
    let mut event = name.map_or_else(String::new, |name| format!("event: {name}\n"));
    for line in text.replace("\r\n", "\n").split(['\n', '\r']) {
        event += &format!("data: {line}\n");
    }
    (event + &format!("id: {id}\n\n")).into()
}

/// The `end` event, with the problem document that explains why the stream ends.
pub(crate) fn last_event(problem: Problem) -> Bytes {
    let reply = reply::from_problem(problem);
    format!("event: end\ndata: {}\n\n", String::from_utf8_lossy(reply.body()).trim()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accept_and_prefer_select_the_subscription_mode() {
        let requested_mode = |name: &'static str, value: &'static str| {
            requested_mode(&HeaderMap::from_iter([(HeaderName::from_static(name), HeaderValue::from_static(value))]))
        };
        assert_eq!(requested_mode("accept", "text/html, text/event-stream;q=0.9"), Some(LiveMode::Events));
        assert_eq!(requested_mode("prefer", "respond-async, wait=10"), Some(LiveMode::Wait(Duration::from_secs(10))));
        assert_eq!(requested_mode("prefer", "wait=100000"), Some(LiveMode::Wait(WAIT_MAX)));
        assert_eq!(requested_mode("prefer", "Wait = \"1\""), Some(LiveMode::Wait(Duration::from_secs(1))));
        assert_eq!(requested_mode("prefer", "wait=soon"), None);
        assert_eq!(requested_mode("accept", "*/*"), None);
    }

    #[test]
    fn event_contains_all_response_lines() {
        let encoded = |status: u16, body: &'static [u8]| {
            let mut reply = Response::new(Bytes::from_static(body));
            *reply.status_mut() = StatusCode::from_u16(status).unwrap();
            String::from_utf8(event(&reply, "7").to_vec()).unwrap()
        };
        assert_eq!(encoded(200, b"a\r\n\nb\rc\n"), "data: a\ndata: \ndata: b\ndata: c\ndata: \nid: 7\n\n");
        assert_eq!(encoded(404, b""), "event: 404\ndata: \nid: 7\n\n");
        assert_eq!(encoded(200, &[255, 0]), "event: base64\ndata: /wA=\nid: 7\n\n");
    }
}
