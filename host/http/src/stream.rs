//! Streams a feed in the body of the response to a POST, without any framing, for clients that use neither server-sent
//! events nor gRPC. HTTP/1.1 uses chunked encoding.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream;
use hyper::StatusCode;
use hyper::body::Frame;
use hyper::http::request::Parts;
use raftlet_machine::{FOLLOW, Method, Request, STREAM};
use raftlet_program::{Answer, CommandReply};

use super::api::Consistency;
use super::app::App;
use super::authorization::Grant;
use super::problem::Problem;
use super::reply::{self, Answered};
use super::shared_subscription::Subscriber;
use super::subscription::{self, Step, Subscription};
use super::{head, unread};

pub(super) fn is_requested(reply: &CommandReply) -> bool {
    let CommandReply::Module(reply) = reply else { return false };
    let has = |name| {
        reply.get().headers.iter().any(|header| header.name == name && (name == STREAM || !header.value.is_empty()))
    };
    has(STREAM) && has(FOLLOW)
}

/// Sends `answer`, and then the feed that it points to. `template` is the request to subscribe to, without its query
/// string.
pub(super) async fn start(
    app: &Arc<App>,
    template: Request,
    answer: Answer,
    parts: &mut Parts,
    grant: Grant,
) -> Result<Answered, Problem> {
    let version = parts.version;
    let mut reply = reply::from_answer(answer, head::emptied(parts), version, false);
    let query = reply.headers_mut().remove(FOLLOW);
    let Some(query) = query.and_then(|query| Some(query.to_str().ok()?.to_owned())) else {
        return Ok(Answered::Reply(reply));
    };
    // Too many streams are open. The request has been executed, so still send its response.
    let Ok(permit) = app.stream_permit(version) else { return Ok(Answered::Reply(reply)) };
    if reply.status().as_u16() >= 400 {
        return Ok(Answered::Reply(reply));
    }
    let is_command = template.method == Method::Get;
    let is_silent = reply.status() == StatusCode::NO_CONTENT;
    let id = (!is_silent).then(|| subscription::tag(&reply));
    let mut subscription =
        Subscription::new(app, (Request { query, ..template }, Consistency::Stale), grant, id).with_trusted_cursor();
    let listening = unread::listening();
    if is_silent {
        // Take the status and headers from the first response that has content.
        reply = loop {
            match subscription.next().await {
                None => return Ok(Answered::Reply(reply)),
                Some(Ok(Step::Update(update))) => break update.reply,
                Some(Ok(_)) => {}
                Some(Err(why)) => return Err(if is_command { why.after_command() } else { why }),
            }
        };
        reply.headers_mut().remove(FOLLOW);
    }
    let goes_on = reply.status().as_u16() < 400;
    let (head, first) = reply.into_parts();
    let rest = stream::unfold(goes_on.then(|| (Subscriber::new(subscription), listening)), |following| async move {
        let (mut subscriber, listening) = following?;
        loop {
            let step;
            (step, subscriber) = subscriber.next().await?;
            match step {
                Ok(Step::Update(update)) => {
                    let goes_on = update.reply.status().as_u16() < 400;
                    return Some((update.reply.into_body(), goes_on.then_some((subscriber, listening))));
                }
                Ok(_) => {}
                // End the body with the problem document.
                Err(why) => return Some((why.to_json().into(), None)),
            }
        }
    });
    let body = stream::once(async { first }).chain(rest).map(|part: Bytes| Frame::data(part));
    Ok(Answered::stream(hyper::Response::from_parts(head, body.boxed()), permit))
}
