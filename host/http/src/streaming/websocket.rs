//! WebSocket (RFC 6455). A connection subscribes to the GET of its path, and each message from the client becomes a
//! POST to that path. Responses and updates are sent as messages. `bidi_stream.rs` executes the requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{SplitSink, StreamExt as _};
use futures_util::{SinkExt as _, stream};
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderValue, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use hyper::http::request::Parts;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use raftlet_contract::problems::ProblemType;
use raftlet_contract::{Method, Request};
use serde::de::IgnoredAny;
use tokio::time::{Instant, interval_at, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::{CapacityError, Error};
use tokio_tungstenite::tungstenite::handshake::server::create_response;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::frame::{CloseFrame, Frame};
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Message as Frames, Utf8Bytes};

use crate::api::Consistency;
use crate::app::App;
use crate::auth::authorization::Grant;
use crate::auth::browser;
use crate::listener::connections::UpgradeSession;
use crate::problem::Problem;
use crate::requests::reply::{self, Reply};
use crate::streaming::bidi_stream::{BidiStream, Message};
use crate::streaming::subscription::Subscription;

/// Maximum size of a client's message. It is small because partial messages aren't charged to the shared body budget.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
const BUFFER_BYTES: usize = 4 << 10;
/// Larger messages are sent in frames of this size, because a connection's write buffer never shrinks.
const FRAME_BYTES: usize = 16 << 10;
/// A client that sends nothing for one interval, not even a pong, is dropped.
const PING_INTERVAL: Duration = Duration::from_secs(20);
/// How long a client gets to read the close frame.
const LINGER: Duration = Duration::from_secs(2);
/// Maximum length of the reason in a close frame.
const REASON_BYTES_MAX: usize = 123;

type Sink = SplitSink<WebSocketStream<TokioIo<Upgraded>>, Frames>;

pub(crate) fn is_requested(parts: &Parts) -> bool {
    let upgrade = parts.headers.get(UPGRADE);
    parts.method == hyper::Method::GET && upgrade.is_some_and(|to| to.as_bytes().eq_ignore_ascii_case(b"websocket"))
}

/// Returns the response that upgrades the connection. The first query runs before that, so that an error gets its usual
/// status.
pub(crate) async fn open(
    app: &Arc<App>,
    (request, consistency): (Request, Consistency),
    parts: &mut Parts,
    grant: Grant,
) -> Result<Reply, Problem> {
    // Browsers don't apply CORS to WebSocket: any page can open one and read from it.
    browser::check_origin(parts, &app.limits.allowed_origins)?;
    let mut head = hyper::Request::new(());
    *head.version_mut() = parts.version;
    *head.headers_mut() = parts.headers.clone();
    *head.extensions_mut() = std::mem::take(&mut parts.extensions);
    let reply = create_response(&head).map_err(|error| Problem::new(ProblemType::BadWebSocket, error.to_string()))?;
    let mut subscription = Subscription::new(app, (request.clone(), consistency), grant.clone(), None);
    let first = subscription.read().await?;
    // The path may have only a POST route.
    let is_subscribed = first.reply.status() != StatusCode::METHOD_NOT_ALLOWED;
    let first = first.id.filter(|_| is_subscribed).map(|_| first.reply);
    let app = app.clone();
    let session = async move {
        let Ok(connection) = hyper::upgrade::on(&mut head).await else { return };
        let config = WebSocketConfig::default()
            .read_buffer_size(BUFFER_BYTES)
            .write_buffer_size(0)
            .max_frame_size(Some(MESSAGE_BYTES_MAX))
            .max_message_size(Some(MESSAGE_BYTES_MAX));
        let socket = WebSocketStream::from_raw_socket(TokioIo::new(connection), Role::Server, Some(config)).await;
        let (mut sink, frames) = socket.split();
        let is_alive = Arc::new(AtomicBool::new(true));
        let messages = frames.filter_map({
            let is_alive = is_alive.clone();
            move |frame| {
                is_alive.store(true, Relaxed);
                std::future::ready(message(frame))
            }
        });
        // When the client closes, the subscription ends too.
        let closed = stream::once(async { Err(Problem::stream_ended("the client has closed the connection")) });
        let mut request = Request { method: Method::Post, ..request };
        request.headers.retain(|header| header.name != CONTENT_TYPE.as_str());
        let reads = app.api.is_read_only_post(&request.path);
        let mut bidi = BidiStream::new(&app, (request, reads), grant);
        bidi.set_messages(messages.chain(closed).boxed());
        if is_subscribed {
            bidi.follow(subscription);
        }
        if let Some(error) = serve(&app, &mut bidi, &mut sink, first, &is_alive).await {
            let _ = sink.send(Frames::Close(Some(error))).await;
            let _ = timeout(LINGER, bidi.drain()).await;
        }
    };
    let mut reply = reply.map(|()| Bytes::new());
    // Modules don't see subprotocols, but a browser fails unless one that it offered is accepted.
    let offered =
        parts.headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|offered| offered.to_str().ok()?.split(',').next());
    let chosen = offered.and_then(|first| HeaderValue::from_str(first.trim()).ok());
    reply.headers_mut().extend(chosen.map(|chosen| (SEC_WEBSOCKET_PROTOCOL, chosen)));
    reply.extensions_mut().insert(UpgradeSession::new(session));
    Ok(reply)
}

/// Returns the close frame to send, or `None` if the client is gone.
async fn serve(
    app: &App,
    bidi: &mut BidiStream,
    sink: &mut Sink,
    first: Option<Reply>,
    is_alive: &AtomicBool,
) -> Option<CloseFrame> {
    if let Some(first) = first {
        send(app, sink, first).await.ok()?;
    }
    let mut pings = interval_at(Instant::now() + PING_INTERVAL, PING_INTERVAL);
    loop {
        tokio::select! {
            next = bidi.next() => match next {
                Some(Ok(reply)) => send(app, sink, reply).await.ok()?,
                Some(Err(problem)) => return Some(to_close(problem)),
                None => return Some(CloseFrame { code: CloseCode::Normal, reason: "the feed has ended".into() }),
            },
            _ = pings.tick() => {
                if !is_alive.swap(false, Relaxed) {
                    return None;
                }
                sink.send(Frames::Ping(Bytes::new())).await.ok()?;
            }
        }
    }
}

/// Returns `None` for control frames.
fn message(frame: Result<Frames, Error>) -> Option<Result<Message, Problem>> {
    match frame {
        Ok(Frames::Text(text)) => {
            let is_json = serde_json::from_str::<IgnoredAny>(&text).is_ok();
            let content_type = if is_json { "application/json" } else { "text/plain; charset=utf-8" };
            Some(Ok(Message { content_type, body: text.as_bytes().to_vec() }))
        }
        Ok(Frames::Binary(bytes)) => {
            Some(Ok(Message { content_type: "application/octet-stream", body: bytes.to_vec() }))
        }
        Ok(_) => None,
        Err(Error::Capacity(CapacityError::MessageTooLong { .. })) => {
            Some(Err(Problem::body_too_large(MESSAGE_BYTES_MAX)))
        }
        Err(Error::Utf8(_)) => Some(Err(Problem::invalid_text())),
        Err(error) => Some(Err(Problem::body_broken(&error.to_string()))),
    }
}

/// Sends a response as a message, unless its status has no body. The message is binary if the content type is missing
/// or `application/octet-stream`, or the body isn't UTF-8.
async fn send(app: &App, sink: &mut Sink, reply: Reply) -> Result<(), Error> {
    if reply::is_bodiless(reply.status().as_u16()) {
        return Ok(());
    }
    let is_binary = reply.headers().get(CONTENT_TYPE).is_none_or(|name| name == "application/octet-stream");
    let mut remaining = reply.into_body();
    let slot = app.unread.slot(&remaining);
    let is_text = !is_binary && Utf8Bytes::try_from(remaining.clone()).is_ok();
    let mut kind = if is_text { Data::Text } else { Data::Binary };
    loop {
        let chunk = remaining.split_to(remaining.len().min(FRAME_BYTES));
        sink.send(Frames::Frame(Frame::message(chunk, OpCode::Data(kind), remaining.is_empty()))).await?;
        if remaining.is_empty() {
            return Ok(());
        }
        slot.iter().for_each(|slot| slot.record_progress());
        kind = Data::Continue;
    }
}

fn to_close(problem: Problem) -> CloseFrame {
    let code = match problem.status {
        StatusCode::PAYLOAD_TOO_LARGE => CloseCode::Size,
        StatusCode::UNPROCESSABLE_ENTITY => CloseCode::Invalid,
        StatusCode::BAD_REQUEST => CloseCode::Protocol,
        status if status.is_client_error() => CloseCode::Policy,
        _ => CloseCode::Again,
    };
    let mut reason = problem.detail;
    reason.truncate(reason.floor_char_boundary(REASON_BYTES_MAX));
    CloseFrame { code, reason: reason.into() }
}
