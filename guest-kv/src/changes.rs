//! `GET /kv?changes`: a change feed of writes and deletions, in order. The change log stores each change's revision and
//! key, but not its value. It retains the last [`RETAINED_REVISIONS`] revisions, and a subscriber misses none of them. See
//! `docs/reference/kv.md`.

use std::fmt::Write;

use raftlet_machine::guest::{Done, KeyRange, Store, StoreView, percent_decode_into, percent_encode};
use raftlet_machine::{ArchivedRequest, FOLLOW, Method, Reply};

use crate::listing::limit;

/// The key prefix of change records. It is followed by the record's last revision (8 bytes, big-endian). A batch's
/// changes share a record, because each write to the store has a high fixed cost.
const PREFIX: &[u8] = b"c";
/// The key that holds the revision up to which changes have been discarded (8 bytes, big-endian).
const COMPACTED_KEY: &[u8] = b"g";
/// The number of revisions to retain. Commands for the cluster's other modules also use up revisions.
const RETAINED_REVISIONS: u64 = 100_000;
/// Old changes are discarded once per this many revisions, so that most batches don't pay for it.
const CLEAR_EVERY: u64 = 256;
/// A new record is started beyond this size, because a subscriber always reads a complete record.
const RECORD_BYTES: usize = 16 << 10;
const PAGE_BYTES_MAX: u32 = 1 << 20;

/// One change in a record. Encoding: the revision (8 bytes, little-endian), whether the key was deleted (1 byte), the
/// key's length (4 bytes, little-endian), and the key.
struct Change<'a> {
    revision: u64,
    is_deleted: bool,
    key: &'a [u8],
}

const HEAD_BYTES: usize = size_of::<u64>() + 1 + size_of::<u32>();

fn at(revision: u64) -> [u8; 9] {
    let mut key = [PREFIX[0]; 9];
    key[1..].copy_from_slice(&revision.to_be_bytes());
    key
}

/// Records the changes of a batch: its commands that returned 201 or 204.
pub fn record_batch(done: &Done, store: &mut Store) {
    let mut record = Vec::new();
    let (mut first, mut last) = (None, None);
    for (ctx, request, _) in done.iter().filter(|(_, _, reply)| matches!(reply.status, 201 | 204)) {
        let head = record.len();
        record.extend_from_slice(&ctx.command_number.to_le_bytes());
        record.push(u8::from(request.method() == Method::Delete));
        record.extend_from_slice(&[0; size_of::<u32>()]);
        let encoded = request.path().strip_prefix("/kv/").expect("it was written");
        percent_decode_into(encoded.as_bytes(), &mut record).expect("it was written");
        let key_bytes = (record.len() - head - HEAD_BYTES) as u32;
        record[head + HEAD_BYTES - size_of::<u32>()..head + HEAD_BYTES].copy_from_slice(&key_bytes.to_le_bytes());
        first = first.or(Some(ctx.command_number));
        last = Some(ctx.command_number);
        if record.len() >= RECORD_BYTES {
            store.set(&at(ctx.command_number), &record);
            record.clear();
        }
    }
    let (Some(first), Some(last)) = (first, last) else { return };
    if !record.is_empty() {
        store.set(&at(last), &record);
    }
    // Large batches pass many of these.
    if (first - 1) / CLEAR_EVERY != last / CLEAR_EVERY {
        clear(last.saturating_sub(RETAINED_REVISIONS), store);
    }
}

/// Discards the changes up to this revision.
#[cold]
pub fn clear(up_to: u64, store: &mut Store) {
    // After a restore, more than that is gone.
    if up_to > compacted(store) {
        store.delete_range(&KeyRange { start: Some(at(0).into()), end: Some(at(up_to + 1).into()), descending: false });
        store.set(COMPACTED_KEY, &up_to.to_be_bytes());
    }
}

fn compacted(store: &StoreView) -> u64 {
    store
        .get(COMPACTED_KEY)
        .map_or(0, |compacted| u64::from_be_bytes(compacted.as_slice().try_into().expect("only `clear` writes it")))
}

/// Decodes the changes in one record.
fn changes(mut record: &[u8]) -> impl Iterator<Item = Change<'_>> {
    std::iter::from_fn(move || {
        let (revision, rest) = record.split_first_chunk()?;
        let (is_deleted, rest) = rest.split_first()?;
        let (key_bytes, rest) = rest.split_first_chunk()?;
        let (key, rest) = rest.split_at(u32::from_le_bytes(*key_bytes) as usize);
        record = rest;
        Some(Change { revision: u64::from_le_bytes(*revision), is_deleted: *is_deleted == 1, key })
    })
}

/// `?changes&prefix=&after=&limit=`: returns the changes after the revision `after`, or all retained changes.
pub fn list(request: &ArchivedRequest, store: &StoreView) -> Result<Reply, Reply> {
    let parameter = |name| request.parameter(name).transpose().map_err(Reply::bad_request);
    let limit = limit(parameter("limit")?)?;
    let prefix = parameter("prefix")?.unwrap_or_default();
    let compacted = compacted(store);
    let after = match parameter("after")? {
        None => compacted,
        Some(after) => str::from_utf8(&after)
            .ok()
            .and_then(|after| after.trim_matches('"').parse().ok())
            .ok_or_else(|| Reply::bad_request("after is a revision, as an ETag has it"))?,
    };
    if after < compacted {
        return Err(Reply::text(
            410,
            format_args!("changes up to revision {compacted} are gone; read the keys, then go on"),
        ));
    }
    let range = KeyRange { start: Some(at(after + 1).into()), end: Some(COMPACTED_KEY.into()), descending: false };
    let page = store.scan(&range, limit, PAGE_BYTES_MAX);
    let mut last = after;
    let mut json = String::from("{\"changes\":[");
    // The first record may start before the requested revision.
    let newer = page.iter().flat_map(|record| changes(&record.value)).filter(|change| change.revision > after);
    for Change { revision, is_deleted, key } in newer.take(limit as usize) {
        last = revision;
        if !key.starts_with(&prefix) {
            continue;
        }
        let comma = if json.ends_with('[') { "" } else { "," };
        let deleted = if is_deleted { ",\"deleted\":true" } else { "" };
        write!(json, "{comma}{{\"revision\":{revision},\"key\":\"{}\"{deleted}}}", percent_encode(key))
            .expect("strings grow");
    }
    let next = next(request, last);
    // A subscriber is notified only of changes that match its query.
    if json.ends_with('[') && is_subscription(request) {
        return Ok(Reply::status(204).with_header(FOLLOW, next));
    }
    writeln!(json, "],\"after\":{last},\"kept\":{{\"after\":{compacted},\"revisions\":{RETAINED_REVISIONS}}}}}")
        .expect("strings grow");
    Ok(Reply::json(json).with_header(FOLLOW, next))
}

fn is_subscription(request: &ArchivedRequest) -> bool {
    let has =
        |name, part: &str| request.header(name).is_some_and(|value| String::from_utf8_lossy(value).contains(part));
    has("accept", "text/event-stream") || has("prefer", "wait")
}

/// Returns the query string that continues after this revision.
fn next(request: &ArchivedRequest, after: u64) -> String {
    let others = request.query.split('&').filter(|part| !part.starts_with("after="));
    others.chain([format!("after={after}").as_str()]).collect::<Vec<_>>().join("&")
}
