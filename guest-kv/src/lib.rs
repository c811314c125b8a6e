//! The default module: a key-value store over HTTP. Keys and values are arbitrary bytes.
//!
//! | request | response |
//! |---|---|
//! | `PUT /kv/{key}` | 201 (created) or 204 (replaced), `ETag` |
//! | `PUT /kv/{key}?ttl=30s` | the same; the key expires after that time (`expiry.rs`) |
//! | `GET /kv/{key}` | 200 with the value and `ETag`, 304, or 404 |
//! | `DELETE /kv/{key}` | 204 or 404 |
//! | `GET /kv?prefix=&after=&limit=` | 200 with one page of keys in byte order (`listing.rs`) |
//! | `GET /kv?changes&prefix=&after=&limit=` | 200 with the changes, in order (`changes.rs`), or 410 |
//!
//! `If-Match` and `If-None-Match` make a request conditional. The revision in an `ETag` is the number of the command
//! that wrote the value, so it is unique and always increases.
//!
//! This file contains the routing and the encoding of stored values.

mod changes;
mod expiry;
mod listing;

use raftlet_machine::conditions::{Conditions, Verdict};
use raftlet_machine::guest::{Context, Done, Machine, Restore, Route, Store, StoreView, percent_decode_into};
use raftlet_machine::{ArchivedRequest, Method, Reply, limits};

/// The prefix of all user keys in the store, so that other kinds of data can be added without a migration.
const KEY_PREFIX: &[u8] = b"k";
const KEY_BYTES_MAX: usize = limits::KEY_BYTES_MAX - KEY_PREFIX.len();
const REVISION_BYTES: usize = size_of::<u64>();
const ALLOW: &str = "GET, HEAD, PUT, DELETE";

/// The key-value state machine.
pub struct KeyValue;

impl Machine for KeyValue {
    const NAME: &'static str = "kv";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");

    fn routes() -> &'static [Route] {
        const ROUTES: &[Route] = &[
            Route::new(Method::Put, "/kv/{key}", "store the body under the key"),
            Route::new(Method::Get, "/kv/{key}", "the value"),
            Route::new(Method::Delete, "/kv/{key}", "remove the key"),
            Route::new(Method::Get, "/kv?prefix=&after=&limit=", "one page of keys, in order"),
            Route::new(Method::Get, "/kv?changes&prefix=&after=&limit=", "what was written and deleted, in order"),
        ];
        ROUTES
    }

    fn apply(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        if request.path() == "/kv" {
            return Reply::method_not_allowed("GET, HEAD");
        }
        write(ctx, request, store).unwrap_or_else(|rejection| rejection)
    }

    fn finish(done: &Done<'_>, store: &mut Store) {
        changes::record_batch(done, store);
    }

    /// A restore changes keys without changes that a subscriber could get, so all have to read the keys again.
    fn after_restore(ctx: &Context, _: &Restore, store: &mut Store) {
        changes::clear(ctx.command_number - 1, store);
    }

    fn query(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        if request.path() == "/kv" {
            let page = match request.parameter("changes") {
                Some(_) => changes::list(request, store),
                None => listing::list(ctx.time_ms, request, store),
            };
            return page.unwrap_or_else(|rejection| rejection);
        }
        read(ctx.time_ms, request, store).unwrap_or_else(|rejection| rejection)
    }
}

raftlet_machine::export!(KeyValue);

/// Handles PUT and DELETE. `Err` is a rejection: nothing was written. The hot path is inlined, because a call costs
/// more in a module than in native code: the fuel counter is saved before it and reloaded after it.
#[inline(always)]
fn write(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Result<Reply, Reply> {
    let mut key = stored_key(request, 2 * REVISION_BYTES + request.body().len())?;
    let conditions = conditions(request)?;
    let current = |key: &[u8], store: &Store| {
        store.get(key).and_then(|stored| Value::of(&stored).at(ctx.time_ms).map(|value| value.revision))
    };
    let revision = ctx.command_number;
    match request.method() {
        Method::Put => {
            if !request.headers.is_empty() {
                check_coding(request)?;
            }
            if let Some(conditions) = conditions {
                check_write(&conditions, current(&key, store))?;
            }
            // The key and the value share one allocation.
            let key_bytes = key.len();
            let expires_ms = if request.query.is_empty() { None } else { expiry::of(ctx, request)? };
            match expires_ms {
                None => key.extend_from_slice(&revision.to_le_bytes()),
                Some(expires_ms) => {
                    key.extend_from_slice(&(expires_ms | EXPIRES).to_le_bytes());
                    key.extend_from_slice(&revision.to_le_bytes());
                    expiry::schedule(ctx, request, store, expires_ms);
                }
            }
            key.extend_from_slice(request.body());
            let (key, value) = key.split_at(key_bytes);
            // The old value isn't fetched: its first number is all that is needed.
            let replaced = store.replace(key, value).is_some_and(|first| is_live(first, ctx.time_ms));
            Ok(Reply::status(if replaced { 204 } else { 201 }).with_header("etag", etag(revision)))
        }
        Method::Delete => {
            // RFC 9110 §13.2.1: preconditions are ignored if the request would fail without them.
            if expiry::is_scheduled(request) {
                return Ok(expiry::expire(ctx, &key, store));
            }
            let revision = current(&key, store).ok_or_else(Reply::not_found)?;
            if let Some(conditions) = conditions {
                check_write(&conditions, Some(revision))?;
            }
            store.delete(&key);
            Ok(Reply::status(204))
        }
        _ => Err(Reply::method_not_allowed(ALLOW)),
    }
}

#[inline(always)]
fn conditions(request: &ArchivedRequest) -> Result<Option<Conditions>, Reply> {
    if request.headers.is_empty() { Ok(None) } else { conditions_of(request) }
}

#[inline(never)]
fn conditions_of(request: &ArchivedRequest) -> Result<Option<Conditions>, Reply> {
    let values = |name| request.headers(name).collect::<Vec<_>>();
    Conditions::of(&values("if-match"), &values("if-none-match")).map_err(Reply::bad_request)
}

/// `revision` is the key's revision, or `None` if the key doesn't exist.
fn judge(conditions: &Conditions, revision: Option<u64>) -> Verdict {
    let current = revision.map(|revision| revision.to_string());
    conditions.judge(current.as_ref().map(String::as_bytes))
}

fn check_write(conditions: &Conditions, revision: Option<u64>) -> Result<(), Reply> {
    if judge(conditions, revision) == Verdict::Pass { Ok(()) } else { Err(precondition_failed()) }
}

fn precondition_failed() -> Reply {
    Reply::text(412, "the condition in If-Match or If-None-Match does not hold")
}

/// Values are stored as sent, without their content encoding, so a reader couldn't tell that one is compressed.
#[inline(never)]
fn check_coding(request: &ArchivedRequest) -> Result<(), Reply> {
    match request.header("content-encoding").filter(|coding| !coding.eq_ignore_ascii_case(b"identity")) {
        Some(_) => Err(Reply::text(415, "the value must be sent as it is, without Content-Encoding")),
        None => Ok(()),
    }
}

/// GET and HEAD.
fn read(now_ms: u64, request: &ArchivedRequest, store: &StoreView) -> Result<Reply, Reply> {
    let stored = store.get(&stored_key(request, 0)?).ok_or_else(Reply::not_found)?;
    let value = Value::of(&stored).at(now_ms).ok_or_else(Reply::not_found)?;
    let verdict = conditions(request)?.map_or(Verdict::Pass, |conditions| judge(&conditions, Some(value.revision)));
    let reply = match verdict {
        Verdict::Pass => Reply::ok(value.bytes),
        Verdict::Unchanged => Reply::status(304),
        Verdict::Failed => return Err(precondition_failed()),
    };
    Ok(reply.with_header("etag", etag(value.revision)))
}

/// Returns the store key for a request: the percent-decoded path after `/kv/`, with capacity for `more` bytes.
#[inline(always)]
fn stored_key(request: &ArchivedRequest, more: usize) -> Result<Vec<u8>, Reply> {
    let encoded = request.path().strip_prefix("/kv/");
    let encoded = encoded.ok_or_else(|| Reply::text(404, "not found; this module serves /kv"))?.as_bytes();
    let mut stored = Vec::with_capacity(KEY_PREFIX.len() + encoded.len() + more);
    stored.extend_from_slice(KEY_PREFIX);
    percent_decode_into(encoded, &mut stored).map_err(Reply::bad_request)?;
    match stored.len() - KEY_PREFIX.len() {
        0 => Err(Reply::bad_request("the key is empty; a key follows /kv/")),
        1..=KEY_BYTES_MAX => Ok(stored),
        bytes => Err(Reply::text(414, format_args!("the key has {bytes} bytes, {KEY_BYTES_MAX} are allowed"))),
    }
}

/// A flag in a stored value's first number. If it is set, the other bits are the expiry time.
const EXPIRES: u64 = 1 << 63;

/// A stored value: the expiry time in milliseconds since the Unix epoch (only with [`EXPIRES`]), the revision, and then
/// the value as sent. Numbers are 8 bytes, little-endian.
struct Value<'a> {
    first: u64,
    revision: u64,
    bytes: &'a [u8],
}

impl<'a> Value<'a> {
    fn of(stored: &'a [u8]) -> Self {
        let (first, bytes) = number(stored);
        let (revision, bytes) = if first & EXPIRES == 0 { (first, bytes) } else { number(bytes) };
        Value { first, revision, bytes }
    }

    /// Returns `None` if the value has expired.
    fn at(self, now_ms: u64) -> Option<Self> {
        is_live(self.first, now_ms).then_some(self)
    }
}

/// Returns whether a value that starts with this number is still live at the given time.
fn is_live(first: u64, now_ms: u64) -> bool {
    first & EXPIRES == 0 || now_ms < first & !EXPIRES
}

fn number(stored: &[u8]) -> (u64, &[u8]) {
    let (number, rest) = stored.split_first_chunk::<REVISION_BYTES>().expect("only `write` writes values");
    (u64::from_le_bytes(*number), rest)
}

/// Formats an `ETag` by hand. In Wasm, the standard library's formatting would take a seventh of a PUT's cost, and
/// pushing single characters a tenth.
#[inline(always)]
fn etag(mut revision: u64) -> Vec<u8> {
    // Space for two quotes and the largest number, filled from the end.
    let mut text = [b'"'; 22];
    let mut at = text.len() - 1;
    loop {
        at -= 1;
        text[at] = b'0' + (revision % 10) as u8;
        revision /= 10;
        if revision == 0 {
            break;
        }
    }
    text[at - 1..].to_vec()
}

#[cfg(test)]
mod tests;
