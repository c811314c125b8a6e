//! The responses to a batch. The module's archive is sent unchanged if each response in it is exactly what a single
//! request would get. Otherwise each is built as for a single request, and they are archived again.

use bytes::Bytes;
use hyper::header::CONTENT_TYPE;
use raftlet_contract::limits::REPLIES_BYTES_MAX;
use raftlet_contract::{ArchivedReply, Header, Replies, Reply};

use super::check::BatchInfo;
use crate::problem::Problem;
use crate::requests::reply;
use raftlet_program::{BatchReplies, CommandReply, RequestId};

/// An upper bound on the archive's overhead for one response or header.
const FRAME_BYTES: usize = 64;

pub(super) fn archive(replies: BatchReplies, id: RequestId, info: &BatchInfo) -> Bytes {
    match &replies {
        BatchReplies::Whole(archived) if info.heads.is_empty() && archived.get().iter().all(can_send_unchanged) => {
            archived.archive().clone()
        }
        _ => Replies { replies: build_each(replies, id, info) }.to_bytes().into(),
    }
}

/// Whether a response can be sent unchanged: it has no forbidden body, and its headers are in lower case and not
/// reserved.
fn can_send_unchanged(reply: &ArchivedReply) -> bool {
    let is_lower = |name: &str| !name.bytes().any(|byte| byte.is_ascii_uppercase());
    (reply.body.is_empty() || !reply::is_bodiless(reply.status.to_native()))
        && reply.headers.iter().all(|header| is_lower(&header.name) && !reply::is_reserved_header(&header.name))
}

/// Builds each response as for a single request. One that exceeds the batch's total size limit is replaced by an error.
pub(super) fn build_each(replies: BatchReplies, id: RequestId, info: &BatchInfo) -> Vec<Reply> {
    let mut bytes_left = REPLIES_BYTES_MAX;
    let mut build_one = |(at, reply): (usize, CommandReply)| {
        let response =
            to_batch_reply(reply::from_batch_item(&reply, Some(id.at(at)), info.heads.binary_search(&at).is_ok()));
        let headers: usize = response.headers.iter().map(|h| FRAME_BYTES + h.name.len() + h.value.len()).sum();
        let bytes = FRAME_BYTES + response.content_type.len() + headers + response.body.len();
        match bytes_left.checked_sub(bytes) {
            Some(left) => {
                bytes_left = left;
                response
            }
            None => to_batch_reply(reply::from_problem(Problem::replies_too_large(info.queries))),
        }
    };
    replies.into_each().into_iter().enumerate().map(&mut build_one).collect()
}

fn to_batch_reply(reply: reply::Reply) -> Reply {
    let (parts, body) = reply.into_parts();
    let (mut content_type, mut headers) = (String::new(), Vec::new());
    for (name, value) in &parts.headers {
        if name == CONTENT_TYPE {
            content_type = String::from_utf8_lossy(value.as_bytes()).into_owned();
        } else {
            headers.push(Header { name: name.as_str().to_owned(), value: value.as_bytes().to_vec() });
        }
    }
    Reply { status: parts.status.as_u16(), content_type, headers, body: body.into() }
}
