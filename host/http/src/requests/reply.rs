//! Builds the HTTP response from the node's [`ModuleResponse`] or from a [`Problem`]. Only small bodies are copied.

use bytes::Bytes;
use futures_util::StreamExt as _;
use hyper::header::{
    ALLOW, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE,
};
use hyper::{Response, StatusCode, Version};

use raftlet_contract::FOLLOW;
use tokio::sync::OwnedSemaphorePermit;

use crate::listener::backpressure::{BodyStream, SMALL_BYTES};
use crate::problem::Problem;
use raftlet_program::{CommandReply, ModuleReply, ModuleResponse, RequestId};

pub(crate) type Reply = Response<Bytes>;

/// The response to a request.
pub(crate) enum HttpResponse {
    Reply(Reply),
    /// A response with a streamed body.
    Stream(Response<BodyStream>),
}

impl HttpResponse {
    /// Holds `permit` until the stream ends.
    pub(crate) fn stream(reply: Response<BodyStream>, permit: Option<OwnedSemaphorePermit>) -> HttpResponse {
        let Some(permit) = permit else { return HttpResponse::Stream(reply) };
        HttpResponse::Stream(reply.map(|parts| {
            let with_permit = parts.map(move |part| {
                let _ = &permit;
                part
            });
            with_permit.boxed()
        }))
    }
}

pub(crate) const RAFTLET_INDEX: HeaderName = HeaderName::from_static("raftlet-index");
pub(crate) const RAFTLET_TERM: HeaderName = HeaderName::from_static("raftlet-term");

/// The content type of metrics.
pub(crate) const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// Not part of the idempotency key draft, but widely used to mark a replayed response.
const IDEMPOTENT_REPLAYED: HeaderName = HeaderName::from_static("idempotent-replayed");

/// Headers that a module can't set: hop-by-hop headers (RFC 9110 §7.6.1), and those that the host sets itself.
const HOST_HEADERS: [&str; 12] = [
    "connection",
    "content-length",
    "date",
    "idempotent-replayed",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// `headers` must be empty. It is the request's map, reused to save an allocation.
pub(crate) fn from_response(
    response: ModuleResponse,
    mut headers: HeaderMap,
    version: Version,
    is_head: bool,
) -> Reply {
    headers.insert(RAFTLET_INDEX, HeaderValue::from(response.index));
    headers.insert(RAFTLET_TERM, HeaderValue::from(response.term));
    from_reply(&response.reply, Some(response.id), headers, version, is_head)
}

/// The response to one request of a batch, without the index and term headers.
pub(crate) fn from_batch_item(reply: &CommandReply, id: Option<RequestId>, is_head: bool) -> Reply {
    from_reply(reply, id, HeaderMap::new(), Version::HTTP_11, is_head)
}

/// The response for a problem, without the index and term headers.
pub(crate) fn from_problem(problem: Problem) -> Reply {
    problem.into_reply(HeaderMap::new(), Version::HTTP_11, false)
}

fn from_reply(
    reply: &CommandReply,
    id: Option<RequestId>,
    mut headers: HeaderMap,
    version: Version,
    is_head: bool,
) -> Reply {
    match reply {
        CommandReply::Module(reply) => from_module(reply, headers, version, is_head),
        CommandReply::Failed(failure) => Problem::failed(failure).with_id(id).into_reply(headers, version, is_head),
        CommandReply::Replayed(first) => {
            headers.insert(IDEMPOTENT_REPLAYED, HeaderValue::from_static("true"));
            // No ID, because the failure was logged under that of the original request.
            from_reply(first, None, headers, version, is_head)
        }
    }
}

fn from_module(reply: &ModuleReply, mut headers: HeaderMap, version: Version, is_head: bool) -> Reply {
    let archived = reply.get();
    let status = archived.status.to_native();
    let code = match StatusCode::from_u16(status) {
        Ok(code) if (200..600).contains(&status) => code,
        _ => return Problem::bad_module_status(status).into_reply(headers, version, is_head),
    };
    // Below feature level 5, a command's response can have more.
    for header in archived.headers.iter().take(raftlet_program::RESPONSE_HEADERS_MAX) {
        // Skip a header that HTTP can't carry. The command has been applied, so its response must still be sent.
        let Ok(name) = HeaderName::from_bytes(header.name.as_bytes()) else { continue };
        if is_reserved_header(name.as_str()) && name != FOLLOW {
            continue;
        }
        if let Ok(value) = HeaderValue::from_bytes(header.value.as_slice()) {
            headers.append(name, value);
        }
    }
    if !archived.content_type.is_empty()
        && let Some(value) = content_type(&archived.content_type)
    {
        headers.insert(CONTENT_TYPE, value);
    }
    // The body is a slice of a buffer with the whole batch's responses. Copy a small one, so that a slow client doesn't
    // keep the whole buffer alive.
    let body = reply.body();
    let body = if body.len() <= SMALL_BYTES { Bytes::copy_from_slice(&body) } else { body };
    build(code, headers, body, is_head)
}

/// Whether this header (in lower case) is reserved for the host.
pub(crate) fn is_reserved_header(name: &str) -> bool {
    HOST_HEADERS.contains(&name) || name.starts_with("raftlet-")
}

/// Whether a reply with this status has no body.
pub(crate) fn is_bodiless(status: u16) -> bool {
    matches!(status, 204 | 205 | 304)
}

/// Avoids an allocation for the common content types.
fn content_type(name: &str) -> Option<HeaderValue> {
    Some(match name {
        "application/octet-stream" => HeaderValue::from_static("application/octet-stream"),
        "application/json" => HeaderValue::from_static("application/json"),
        "text/plain" => HeaderValue::from_static("text/plain"),
        "text/plain; charset=utf-8" => HeaderValue::from_static("text/plain; charset=utf-8"),
        other => HeaderValue::from_str(other).ok()?,
    })
}

impl Problem {
    /// Adds the problem's headers to those already in `headers`.
    pub(crate) fn into_reply(self, mut headers: HeaderMap, version: Version, is_head: bool) -> Reply {
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/problem+json"));
        if self.retry {
            headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
        }
        if self.status == StatusCode::UNAUTHORIZED {
            // Browsers then prompt for a password, which is the token. Chromium requires `Basic` on a line of its own.
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"raftlet\""));
            headers.append(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if let Some(Ok(allow)) = self.allow.as_deref().map(HeaderValue::from_str) {
            headers.insert(ALLOW, allow);
        }
        // HTTP/2 forbids this header (RFC 9113 §8.2.2), and only needs to end the stream.
        if self.close && version <= Version::HTTP_11 {
            headers.insert(CONNECTION, HeaderValue::from_static("close"));
        }
        build(self.status, headers, self.to_json().into(), is_head)
    }
}

/// The last step of every response. Omits the body where HTTP forbids one (RFC 9110 §6.4.1).
pub(crate) fn build(status: StatusCode, mut headers: HeaderMap, body: Bytes, is_head: bool) -> Reply {
    let body = if is_bodiless(status.as_u16()) {
        Bytes::new()
    } else if is_head {
        // Set the length of the GET response explicitly, because over HTTP/2 hyper would send the body.
        headers.insert(CONTENT_LENGTH, HeaderValue::from(body.len()));
        Bytes::new()
    } else {
        body
    };
    let mut reply = Response::new(body);
    *reply.status_mut() = status;
    *reply.headers_mut() = headers;
    reply
}
