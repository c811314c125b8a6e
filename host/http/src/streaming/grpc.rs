//! gRPC framing and status codes, as in the specification "gRPC over HTTP2". Each message of a call becomes a request
//! to the module, and each response body becomes a message. `bidi_stream.rs` executes the requests.

use std::io::Read as _;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use flate2::read::MultiGzDecoder;
use futures_util::future::FutureExt as _;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Frame, Incoming};
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Response, Version};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use raftlet_budget::Permit;
use raftlet_config::HttpLimits;
use raftlet_contract::problems::{PROBLEMS, ProblemType};
use raftlet_contract::{FOLLOW, Method};
use raftlet_metrics::{Counter, GrpcMethod, MethodMetrics};
use serde::Deserialize;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout_at};

use crate::app::App;
use crate::auth::authorization::Grant;
use crate::listener::backpressure::BodyStream;
use crate::problem::{DEADLINE_EXCEEDED, Problem, UNIMPLEMENTED, code};
use crate::requests::body::{BodyError, MinimumRate};
use crate::requests::module_request;
use crate::requests::reply::{self, HttpResponse, Reply};
use crate::requests::request;
use crate::streaming::bidi_stream::{BidiStream, Message};

const CONTENT: &str = "application/grpc";
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const MESSAGE: HeaderName = HeaderName::from_static("grpc-message");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");
const ENCODING: HeaderName = HeaderName::from_static("grpc-encoding");
const ACCEPT_ENCODING: HeaderName = HeaderName::from_static("grpc-accept-encoding");
/// How long to wait for the first message before the response headers are sent without it.
const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_millis(5);
/// The same, if all permits for streams are taken. A unary call needs none, so it is worth waiting for.
const UNARY_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
/// A message's prefix: the compression flag and the length.
const PREFIX_BYTES: usize = 5;
/// A larger message isn't copied to put its prefix in front of it.
const COPIED_BYTES_MAX: usize = 64 << 10;
/// The characters that must be percent-encoded in `grpc-message`.
const ENCODED: &AsciiSet = &CONTROLS.add(b'%');

const OK: u8 = 0;

pub(crate) fn is_requested(parts: &Parts) -> bool {
    parts.version == Version::HTTP_2 && parts.method == hyper::Method::POST && format(parts).is_some()
}

/// The suffix of the content type after `application/grpc`, such as `+json`.
fn format(parts: &Parts) -> Option<&str> {
    let format = parts.headers.get(CONTENT_TYPE)?.to_str().ok()?.strip_prefix(CONTENT)?;
    (format.is_empty() || format.starts_with(['+', ';'])).then_some(format)
}

struct Call {
    app: Arc<App>,
    path: String,
    deadline: Option<Instant>,
    permit: Option<OwnedSemaphorePermit>,
    call_metrics: CallMetrics,
    sent: Counter,
}

/// Records a call in the metrics: when it starts, and when it ends or the client disconnects.
struct CallMetrics {
    method: Arc<MethodMetrics>,
    started: std::time::Instant,
    code: &'static str,
}

impl CallMetrics {
    fn begin(app: &App, path: &str, module: &str, is_unary: bool) -> CallMetrics {
        let name = path.strip_prefix(module.trim_end_matches('/')).unwrap_or(path);
        let grpc_type = grpc_type(name, is_unary);
        let labels = |name: &str| {
            let (service, method) = name.trim_start_matches('/').split_once('/').unwrap_or(("unknown", name));
            GrpcMethod { module: module.into(), grpc_service: service.into(), grpc_method: method.into(), grpc_type }
        };
        // Clients can send any method name, and labels are never freed, so only the module's own methods get one.
        let method_labels = || labels(if app.api.methods(path).contains("POST") { name } else { "/unknown/unknown" });
        let method = app.metrics.grpc.known(&labels(name)).unwrap_or_else(|| app.metrics.grpc.method(method_labels()));
        method.start();
        CallMetrics { method, started: std::time::Instant::now(), code: "Canceled" }
    }

    fn end(&mut self, status: &HeaderMap) {
        let code = status.get(STATUS).and_then(|code| code.to_str().ok()?.parse::<usize>().ok());
        self.code = code.and_then(|code| CODES.get(code).copied()).unwrap_or("Unknown");
    }
}

/// The label of a call. Modules don't declare the types of their methods, so it depends on whether the request had ended when
/// it was first read. etcd's methods get their declared type, because its dashboards select by it.
fn grpc_type(method: &str, is_unary: bool) -> &'static str {
    let is_etcd = ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb."].iter().any(|package| method.starts_with(package));
    match method.rsplit('/').next().filter(|_| is_etcd) {
        Some("Watch" | "LeaseKeepAlive") => "bidi_stream",
        Some("Snapshot" | "Observe" | "RangeStream") => "server_stream",
        None if !is_unary => "bidi_stream",
        _ => "unary",
    }
}

impl Drop for CallMetrics {
    fn drop(&mut self) {
        self.method.end(self.code, self.started.elapsed());
    }
}

/// The names of gRPC's status codes.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The next part of a call's response.
enum Part {
    /// A large message is sent after its prefix, instead of being copied behind it.
    Messages(Bytes, Option<Bytes>),
    /// The module's response has only a feed cursor, and no message.
    Nothing,
    /// The trailers, with the call's status.
    End(HeaderMap),
}

/// Serves a call. Most calls are unary, and their message arrives with the headers; they are executed before the
/// response starts. For the others, the response headers are sent at once, because some clients wait for them before
/// they send anything.
pub(crate) async fn response(
    app: &Arc<App>,
    parts: &Parts,
    body: Incoming,
    (reads, grant): (bool, Grant),
) -> Result<HttpResponse, Problem> {
    let key = request::idempotency_key(&parts.headers).map_err(Problem::bad_key)?;
    let mut template = module_request::build_request_head(app, parts, (Method::Post, &grant), String::new())?;
    template.headers.retain(|header| header.name != CONTENT_TYPE.as_str());
    let content_type = match format(parts) {
        Some("+json") => "application/json",
        _ => "application/protobuf",
    };
    let coding = parts.headers.get(ENCODING).map(|coding| String::from_utf8_lossy(coding.as_bytes()).into_owned());
    let module = app.api.prefix(parts.uri.path()).unwrap_or_else(|| "/".into());
    let [received, sent] = app.metrics.grpc.bytes(&module);
    let mut messages = Messages {
        body,
        buffer: BytesMut::new(),
        received,
        coding,
        limits: app.limits.clone(),
        permit: app.bodies.empty(app.owner(&grant)),
    };
    let key = key.filter(|_| !reads);
    let mut bidi = BidiStream::new(app, (template, reads), grant).with_idempotency_key(key);
    let deadline = parts.headers.get(TIMEOUT).and_then(|value| timeout(value.to_str().ok()?));
    let deadline = deadline.and_then(|timeout| Instant::now().checked_add(timeout));
    let mut permit = app.stream_permit(parts.version);
    let until = Instant::now() + if permit.is_ok() { FIRST_MESSAGE_TIMEOUT } else { UNARY_MESSAGE_TIMEOUT };
    let message = timeout_at(until, messages.next()).await.ok().transpose()?.flatten();
    let is_unary = message.is_some() && {
        let ended = messages.have_ended();
        if permit.is_ok() { ended.now_or_never() } else { timeout_at(until, ended).await.ok() }.unwrap_or(false)
    };
    if !is_unary {
        bidi.set_messages(messages.stream(content_type));
    }
    message.into_iter().for_each(|body| bidi.begin(Message { content_type, body }));
    if is_unary {
        permit = Ok(None);
    }
    let permit = permit?;
    let call_metrics = CallMetrics::begin(app, parts.uri.path(), &module, is_unary);
    let mut call = Call { app: app.clone(), path: parts.uri.path().into(), deadline, permit, call_metrics, sent };
    let first = if is_unary {
        match call.next(&mut bidi).await {
            Part::End(status) => return Ok(HttpResponse::Reply(trailers_only(parts, status))),
            // The response has started a feed.
            first if bidi.is_following() => {
                let permit = app.stream_permit(parts.version);
                call.permit = permit.map_err(|problem| if reads { problem } else { problem.after_command() })?;
                Some(first)
            }
            Part::Messages(message, rest) => {
                let status = status(OK, "");
                call.call_metrics.end(&status);
                let frames = [Some(Frame::data(message)), rest.map(Frame::data), Some(Frame::trailers(status))];
                return Ok(with_frames(parts, stream::iter(frames.into_iter().flatten()).boxed()));
            }
            Part::Nothing => None,
        }
    } else {
        None
    };
    let frames = stream::unfold((first, Some((call, bidi))), |(mut first, bidi)| async move {
        let (mut call, mut bidi) = bidi?;
        loop {
            let part = match first.take() {
                Some(first) => first,
                None => call.next(&mut bidi).await,
            };
            match part {
                Part::Messages(messages, rest) => {
                    return Some((
                        Frame::data(messages),
                        (rest.map(|rest| Part::Messages(rest, None)), Some((call, bidi))),
                    ));
                }
                Part::Nothing => {}
                Part::End(status) => return Some((Frame::trailers(status), (None, None))),
            }
        }
    });
    Ok(with_frames(parts, frames.boxed()))
}

fn with_frames(parts: &Parts, frames: BodyStream) -> HttpResponse {
    let mut reply = Response::new(frames);
    reply.headers_mut().extend(response_headers(parts));
    HttpResponse::Stream(reply)
}

/// The response to a call that is rejected before it starts.
pub(crate) fn rejection(app: &App, parts: &Parts, problem: Problem) -> Reply {
    trailers_only(parts, failure(app, parts.uri.path(), &reply::from_problem(problem)))
}

/// A "Trailers-Only" response, which has the status in its headers.
fn trailers_only(parts: &Parts, status: HeaderMap) -> Reply {
    let mut reply = Response::new(Bytes::new());
    *reply.headers_mut() = status;
    reply.headers_mut().extend(response_headers(parts));
    reply
}

/// The headers of every gRPC response.
fn response_headers(parts: &Parts) -> impl Iterator<Item = (HeaderName, HeaderValue)> {
    let content_type = parts.headers.get(CONTENT_TYPE).map(|name| (CONTENT_TYPE, name.clone()));
    content_type.into_iter().chain([(ACCEPT_ENCODING, HeaderValue::from_static("identity,gzip"))])
}

impl Call {
    async fn next(&mut self, bidi: &mut BidiStream) -> Part {
        let part = self.part(bidi).await;
        match &part {
            Part::Messages(first, rest) => {
                self.sent.inc_by((first.len() + rest.as_ref().map_or(0, Bytes::len)) as u64);
            }
            Part::Nothing => {}
            Part::End(status) => self.call_metrics.end(status),
        }
        part
    }

    async fn part(&self, bidi: &mut BidiStream) -> Part {
        let next = match self.deadline {
            None => bidi.next().await,
            Some(deadline) => match timeout_at(deadline, bidi.next()).await {
                Ok(next) => next,
                Err(_) => return Part::End(status(DEADLINE_EXCEEDED, "the deadline in grpc-timeout was exceeded")),
            },
        };
        match next {
            None => Part::End(status(OK, "")),
            Some(Err(problem)) => Part::End(failure(&self.app, &self.path, &reply::from_problem(problem))),
            Some(Ok(reply)) if reply.status().as_u16() >= 400 => Part::End(failure(&self.app, &self.path, &reply)),
            Some(Ok(reply)) => framed(&reply),
        }
    }
}

/// Decodes the client's messages from the request body.
struct Messages {
    body: Incoming,
    /// Bytes that don't form a complete message yet.
    buffer: BytesMut,
    received: Counter,
    /// The call's `grpc-encoding`, which applies to messages with the compression flag.
    coding: Option<String>,
    limits: HttpLimits,
    /// For `buffer`.
    permit: Permit,
}

impl Messages {
    /// Waits for the end of the client's stream, or for the start of another message. Cancel-safe.
    async fn have_ended(&mut self) -> bool {
        while self.buffer.is_empty() && !self.body.is_end_stream() {
            match self.body.frame().await {
                Some(Ok(frame)) => self.take(&frame.into_data().unwrap_or_default()),
                None => break,
                Some(Err(_)) => return false,
            }
        }
        self.buffer.is_empty()
    }

    fn take(&mut self, bytes: &[u8]) {
        self.received.inc_by(bytes.len() as u64);
        self.buffer.extend_from_slice(bytes);
    }

    fn stream(self, content_type: &'static str) -> BoxStream<'static, Result<Message, Problem>> {
        let messages = stream::unfold(Some(self), move |messages| async move {
            let mut messages = messages?;
            match messages.next().await {
                Ok(None) => None,
                Ok(Some(body)) => Some((Ok(Message { content_type, body }), Some(messages))),
                Err(problem) => Some((Err(problem), None)),
            }
        });
        messages.boxed()
    }

    async fn next(&mut self) -> Result<Option<Vec<u8>>, Problem> {
        let bytes_max = self.limits.body_bytes_max;
        let to_problem = |error| module_request::body_problem(error, bytes_max);

        let mut rate = MinimumRate::new(self.limits.body_read_timeout);
        loop {
            if self.buffer.len() >= PREFIX_BYTES {
                let mut prefix = &self.buffer[..PREFIX_BYTES];
                let is_compressed = prefix.get_u8() != 0;
                let length = prefix.get_u32() as usize;
                if length > bytes_max {
                    return Err(to_problem(BodyError::TooLarge));
                }
                if self.buffer.len() >= PREFIX_BYTES + length {
                    self.buffer.advance(PREFIX_BYTES);
                    let message = self.buffer.split_to(length);
                    if self.buffer.len() < length {
                        // An idle stream must not keep the capacity of its largest message.
                        self.buffer = BytesMut::from(&self.buffer[..]);
                        _ = self.permit.resize(self.buffer.len());
                    }
                    let message = if is_compressed { self.decompress(&message)? } else { message.to_vec() };
                    return Ok(Some(message));
                }
            }
            // A client can be idle between messages for any time, but must keep sending within one.
            let next = if self.buffer.is_empty() {
                let frame = self.body.frame().await.transpose().map_err(BodyError::Broken);
                frame.map(|frame| frame.map(|frame| frame.into_data().unwrap_or_default()))
            } else {
                rate.next(&mut self.body).await
            };
            match next.map_err(to_problem)? {
                Some(bytes) => self.take(&bytes),
                None if self.buffer.is_empty() => return Ok(None),
                None => return Err(Problem::body_broken("the stream ended in the middle of a message")),
            }
            self.permit.resize(self.buffer.len()).map_err(|error| to_problem(error.into()))?;
        }
    }
}

impl Messages {
    fn decompress(&self, message: &[u8]) -> Result<Vec<u8>, Problem> {
        let coding = self.coding.as_deref().unwrap_or("identity");
        if coding != "gzip" {
            return Err(Problem::not_implemented(&format!(
                "the message is compressed, and grpc-encoding is {coding}; only gzip is supported"
            )));
        }
        let bytes_max = self.limits.body_bytes_max;
        let mut decompressed = Vec::new();
        let read = MultiGzDecoder::new(message).take(bytes_max as u64 + 1).read_to_end(&mut decompressed);
        read.map_err(|error| Problem::body_broken(&format!("a message is not valid gzip: {error}")))?;
        if decompressed.len() > bytes_max { Err(Problem::body_too_large(bytes_max)) } else { Ok(decompressed) }
    }
}

/// Frames a response body as a message. A body of type `application/grpc` is already framed, and can hold several.
fn framed(reply: &Reply) -> Part {
    let body = reply.body();
    if reply.headers().get(CONTENT_TYPE).is_some_and(|name| name == CONTENT) {
        return if body.is_empty() { Part::Nothing } else { Part::Messages(body.clone(), None) };
    }
    // The response has only a feed cursor.
    if reply::is_bodiless(reply.status().as_u16()) && reply.headers().contains_key(FOLLOW) {
        return Part::Nothing;
    }
    let (copied, rest) = if body.len() > COPIED_BYTES_MAX { (&[][..], Some(body.clone())) } else { (&body[..], None) };
    let mut message = BytesMut::with_capacity(PREFIX_BYTES + copied.len());
    message.put_u8(0);
    message.put_u32(u32::try_from(body.len()).expect("replies are smaller"));
    message.extend_from_slice(copied);
    Part::Messages(message.freeze(), rest)
}

/// The module's own status for an error of the host, such as `14 request timed out`. Some clients compare the message.
fn mapped_status(aliases: &[(String, String)], document: &ProblemDocument) -> Option<HeaderMap> {
    let name = document.r#type.as_ref()?.strip_prefix(PROBLEMS)?;
    let (code, text) = aliases.iter().find(|(problem, _)| problem == name)?.1.split_once(' ')?;
    Some(status(code.parse().ok()?, text))
}

fn status(code: u8, message: &str) -> HeaderMap {
    let mut status = HeaderMap::from_iter([(STATUS, HeaderValue::from(u16::from(code)))]);
    let message = utf8_percent_encode(message, ENCODED).to_string();
    status.extend(HeaderValue::try_from(message).ok().filter(|text| !text.is_empty()).map(|text| (MESSAGE, text)));
    status
}

/// The fields of a problem document that determine the gRPC status.
#[derive(Deserialize)]
struct ProblemDocument {
    r#type: Option<String>,
    detail: String,
    code: Option<serde_json::Value>,
}

/// The gRPC status for an error response. A module can set the code itself, in the header `grpc-status`.
fn failure(app: &App, path: &str, reply: &Reply) -> HeaderMap {
    let is_json = reply.headers().get(CONTENT_TYPE).is_some_and(|name| name.as_bytes().ends_with(b"json"));
    let document: Option<ProblemDocument> = serde_json::from_slice(reply.body()).ok().filter(|_| is_json);
    // Only in the host's own documents is `code` known to be a gRPC code.
    let host_error =
        document.as_ref().filter(|document| document.r#type.as_ref().is_some_and(|of| of.starts_with(PROBLEMS)));
    let is_no_module = |document: &ProblemDocument| {
        document.r#type.as_ref().is_some_and(|of| of.ends_with(ProblemType::NoModule.name()))
    };
    let is_unknown = match reply.status().as_u16() {
        404 if reply.body().is_empty() => !app.api.methods(path).contains("POST"),
        404 => host_error.is_some_and(is_no_module),
        405 => reply.body().is_empty(),
        _ => false,
    };
    let module_code = reply.headers().get(STATUS).and_then(|status| status.to_str().ok()?.parse().ok());
    if is_unknown && module_code.is_none() {
        let path = path.trim_start_matches('/');
        let (service, method) = path.rsplit_once('/').unwrap_or(("", path));
        return status(UNIMPLEMENTED, &format!("unknown method {method} for service {service}"));
    }
    if let Some(status) = host_error.and_then(|document| mapped_status(&app.api.words(path), document)) {
        return status;
    }
    let host_error = host_error.and_then(|document| u8::try_from(document.code.as_ref()?.as_u64()?).ok());
    let text = document.map_or_else(|| String::from_utf8_lossy(reply.body()).into_owned(), |document| document.detail);
    status(module_code.or(host_error).unwrap_or_else(|| code(reply.status().as_u16())), &text)
}

/// `grpc-timeout`: up to eight digits and a unit.
fn timeout(value: &str) -> Option<Duration> {
    let (digits, unit) = value.split_at_checked(value.len().checked_sub(1)?)?;
    let count: u32 = digits.parse().ok().filter(|_| (1..=8).contains(&digits.len()))?;
    let unit = match unit {
        "H" => Duration::from_secs(3600),
        "M" => Duration::from_secs(60),
        "S" => Duration::from_secs(1),
        "m" => Duration::from_millis(1),
        "u" => Duration::from_micros(1),
        "n" => Duration::from_nanos(1),
        _ => return None,
    };
    Some(unit * count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_module_can_map_host_errors_to_its_own_statuses() {
        let aliases = [("timeout", "14 etcdserver: request timed out"), ("overloaded", "too many")];
        let aliases = aliases.map(|(host_error, alias)| (host_error.to_owned(), alias.to_owned()));
        let mapped = |problem: ProblemType| {
            let r#type = Some(format!("{PROBLEMS}{}", problem.name()));
            let status = mapped_status(&aliases, &ProblemDocument { r#type, detail: String::new(), code: None })?;
            Some([STATUS, MESSAGE].map(|name| status[name].to_str().unwrap().to_owned()))
        };
        assert_eq!(mapped(ProblemType::Timeout).unwrap(), ["14", "etcdserver: request timed out"]);
        assert_eq!(mapped(ProblemType::Overloaded), None, "it has no status");
        assert_eq!(mapped(ProblemType::ModuleTrap), None);
    }

    #[test]
    fn the_type_of_an_etcd_call_does_not_depend_on_timing() {
        let types = |method| [true, false].map(|has_ended| grpc_type(method, has_ended));
        assert_eq!(types("/etcdserverpb.KV/Put"), ["unary"; 2]);
        assert_eq!(types("/etcdserverpb.Lease/LeaseKeepAlive"), ["bidi_stream"; 2]);
        assert_eq!(types("/v3electionpb.Election/Observe"), ["server_stream"; 2]);
        assert_eq!(types("/shop.Cart/Watch"), ["unary", "bidi_stream"]);
    }
}
