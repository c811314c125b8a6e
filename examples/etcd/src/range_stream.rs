//! `RangeStream`: returns a range in several messages, all at the same revision.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;

use crate::call::{Call, Response};
use crate::errors::{Failure, UNIMPLEMENTED};
use crate::keys::{View, check, is_filtered, is_key_ordered};
use crate::proto::pb;

/// Keys of the first message. Each has twice as many as the one before, until it is large enough.
const KEYS_MIN: i64 = 10;
const MESSAGE_BYTES: usize = 512 << 10;
/// Bytes of the messages that are made at once.
const RESPONSE_BYTES: usize = 4 << 20;

/// Where a stream goes on.
struct Cursor {
    key: Vec<u8>,
    revision: i64,
    /// The newest one when the stream began.
    header: i64,
    sent: i64,
    keys: i64,
}

impl Cursor {
    fn of(view: &View, call: &Call, request: &pb::RangeRequest) -> Cursor {
        let number = |name| call.number(name);
        let resumed = || {
            let key = URL_SAFE_NO_PAD.decode(call.parameter("key")?).ok()?;
            let (revision, header) = (number("revision")?, number("header")?);
            Some(Cursor { key, revision, header, sent: number("sent")?, keys: number("keys")?.max(1) })
        };
        let header = view.meta.revision;
        let revision = if request.revision > 0 { request.revision } else { header };
        resumed().unwrap_or_else(|| Cursor { key: request.key.clone(), revision, header, sent: 0, keys: KEYS_MIN })
    }

    fn query(&self) -> String {
        let Cursor { revision, header, sent, keys, .. } = self;
        let key = URL_SAFE_NO_PAD.encode(&self.key);
        format!("key={key}&revision={revision}&header={header}&sent={sent}&keys={keys}")
    }
}

pub fn range_stream(view: &View, call: &Call) -> Result<Response, Failure> {
    let request: pb::RangeRequest = call.message()?;
    check(&request)?;
    let unsupported =
        |feature: &str| Failure { code: UNIMPLEMENTED, text: format!("RangeStream does not support {feature}").into() };
    if !is_key_ordered(&request) {
        return Err(unsupported("custom sort orders"));
    }
    if is_filtered(&request) {
        return Err(unsupported("revision filters"));
    }
    let mut cursor = Cursor::of(view, call, &request);
    let limit = if request.limit > 0 { request.limit } else { i64::MAX };
    let (mut messages, mut bytes) = (Vec::new(), 0);
    while bytes < RESPONSE_BYTES {
        let page = pb::RangeRequest {
            key: cursor.key.clone(),
            revision: cursor.revision,
            limit: cursor.keys.min(limit - cursor.sent),
            ..request.clone()
        };
        let pb::RangeResponse { header, kvs, more, count } = view.range(&page)?;
        let before = cursor.sent;
        cursor.sent += kvs.len() as i64;
        let last = kvs.last().map(|kv| [&*kv.key, &[0]].concat());
        let mut found = pb::RangeResponse { kvs, ..Default::default() };
        let is_done = request.count_only || !more || cursor.sent == limit;
        if is_done {
            found.header = header.map(|header| pb::ResponseHeader { revision: cursor.header, ..header });
            (found.more, found.count) = (more, before + count);
        }
        let size = found.encoded_len();
        bytes += size;
        messages.push(pb::RangeStreamResponse { range_response: Some(found) });
        if is_done {
            return Ok(Response::several(&messages).follow(""));
        }
        cursor.key = last.expect("there are more");
        if size < MESSAGE_BYTES {
            cursor.keys *= 2;
        } else if size > 2 * MESSAGE_BYTES {
            cursor.keys = (cursor.keys / 2).max(1);
        }
    }
    Ok(Response::several(&messages).follow(cursor.query()))
}
