//! `GET /kv`: one page of keys in byte order, as JSON. Keys are arbitrary bytes, so they are returned percent-encoded.
//! A client can append one to `/kv/`, or pass `next` as `after`, without further encoding.

use std::fmt::Write;

use raftlet_machine::guest::{KeyRange, StoreView, percent_encode};
use raftlet_machine::{ArchivedRequest, Reply};

use crate::{KEY_PREFIX, Value};

const LIMIT_DEFAULT: u32 = 100;
const LIMIT_MAX: u32 = 1000;
/// A scan returns values with their keys, so a page of large values ends early at this size and continues at `next`.
const PAGE_BYTES_MAX: u32 = 1 << 20;

/// `Err` is the 400 response for an invalid parameter.
pub fn list(now_ms: u64, request: &ArchivedRequest, store: &StoreView) -> Result<Reply, Reply> {
    let parameter = |name| request.parameter(name).transpose().map_err(Reply::bad_request);
    let stored = |key: Vec<u8>| [KEY_PREFIX, &key].concat();
    let limit = limit(parameter("limit")?)?;
    let mut range = KeyRange::prefix(&stored(parameter("prefix")?.unwrap_or_default()));
    if let Some(after) = parameter("after")? {
        range = range.after(&stored(after));
    }

    let page = store.scan(&range, limit, PAGE_BYTES_MAX);
    let last = page.last().map(|entry| entry.key.as_slice());
    // The byte limit can also end a page, so look past its last key to find out whether there are more.
    let next = last.filter(|last| !store.scan(&range.after(last), 1, 1).is_empty());

    let mut json = String::from("{\"keys\":[");
    for entry in &page {
        let Some(value) = Value::of(&entry.value).at(now_ms) else { continue };
        let comma = if json.ends_with('[') { "" } else { "," };
        let (key, revision, size) = (encode_key(&entry.key), value.revision, value.bytes.len());
        // The quotes belong to the entity tag.
        write!(json, "{comma}{{\"key\":\"{key}\",\"etag\":\"\\\"{revision}\\\"\",\"size\":{size}}}")
            .expect("strings grow");
    }
    json.push(']');
    if let Some(next) = next {
        write!(json, ",\"next\":\"{}\"", encode_key(next)).expect("strings grow");
    }
    json.push_str("}\n");
    Ok(Reply::json(json))
}

pub fn limit(parameter: Option<Vec<u8>>) -> Result<u32, Reply> {
    let Some(digits) = parameter else { return Ok(LIMIT_DEFAULT) };
    let number = str::from_utf8(&digits).ok().and_then(|digits| digits.parse().ok());
    number
        .filter(|n| (1..=LIMIT_MAX).contains(n))
        .ok_or_else(|| Reply::bad_request(format_args!("limit must be a number from 1 to {LIMIT_MAX}")))
}

fn encode_key(stored_key: &[u8]) -> String {
    percent_encode(&stored_key[KEY_PREFIX.len()..])
}
