//! Streams a feed in the body of the response to a POST, without any framing, for clients that use neither server-sent
//! events nor gRPC. HTTP/1.1 uses chunked encoding.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream;
use hyper::StatusCode;
use hyper::body::Frame;
use hyper::http::request::Parts;
use raftlet_contract::{FOLLOW, Method, Request, STREAM};
use raftlet_program::{CommandReply, ModuleResponse};

use crate::api::Consistency;
use crate::app::App;
use crate::auth::authorization::Grant;
use crate::listener::backpressure;
use crate::problem::Problem;
use crate::requests::module_request;
use crate::requests::reply::{self, HttpResponse};
use crate::streaming::shared_subscription::Subscriber;
use crate::streaming::subscription::{self, Step, Subscription};

pub(crate) fn is_requested(reply: &CommandReply) -> bool {
    let CommandReply::Module(reply) = reply else { return false };
    let has = |name| {
        reply.get().headers.iter().any(|header| header.name == name && (name == STREAM || !header.value.is_empty()))
    };
    has(STREAM) && has(FOLLOW)
}

/// Sends `response`, and then the feed that it points to. `template` is the request to subscribe to, without its query
/// string.
pub(crate) async fn start(
    app: &Arc<App>,
    template: Request,
    response: ModuleResponse,
    parts: &mut Parts,
    grant: Grant,
) -> Result<HttpResponse, Problem> {
    let version = parts.version;
    let mut reply = reply::from_response(response, module_request::take_header_map(parts), version, false);
    let query = reply.headers_mut().remove(FOLLOW);
    let Some(query) = query.and_then(|query| Some(query.to_str().ok()?.to_owned())) else {
        return Ok(HttpResponse::Reply(reply));
    };
    // Too many streams are open. The request has been executed, so still send its response.
    let Ok(permit) = app.stream_permit(version) else { return Ok(HttpResponse::Reply(reply)) };
    if reply.status().as_u16() >= 400 {
        return Ok(HttpResponse::Reply(reply));
    }
    let is_command = template.method == Method::Get;
    let has_no_content = reply.status() == StatusCode::NO_CONTENT;
    let id = (!has_no_content).then(|| subscription::tag(&reply));
    let mut subscription =
        Subscription::new(app, (Request { query, ..template }, Consistency::Stale), grant, id).with_trusted_cursor();
    let disconnect_guard = backpressure::disconnect_guard();
    if has_no_content {
        // Take the status and headers from the first response that has content.
        reply = loop {
            match subscription.next().await {
                None => return Ok(HttpResponse::Reply(reply)),
                Some(Ok(Step::Update(update))) => break update.reply,
                Some(Ok(_)) => {}
                Some(Err(problem)) => return Err(if is_command { problem.after_command() } else { problem }),
            }
        };
        reply.headers_mut().remove(FOLLOW);
    }
    let continues = reply.status().as_u16() < 400;
    let (head, first) = reply.into_parts();
    let rest =
        stream::unfold(continues.then(|| (Subscriber::new(subscription), disconnect_guard)), |following| async move {
            let (mut subscriber, disconnect_guard) = following?;
            loop {
                let step;
                (step, subscriber) = subscriber.next().await?;
                match step {
                    Ok(Step::Update(update)) => {
                        let continues = update.reply.status().as_u16() < 400;
                        return Some((update.reply.into_body(), continues.then_some((subscriber, disconnect_guard))));
                    }
                    Ok(_) => {}
                    // End the body with the problem document.
                    Err(problem) => return Some((problem.to_json().into(), None)),
                }
            }
        });
    let body = stream::once(async { first }).chain(rest).map(|part: Bytes| Frame::data(part));
    Ok(HttpResponse::stream(hyper::Response::from_parts(head, body.boxed()), permit))
}
