//! Keys with a time to live (TTL). Reads compare the expiry time with the clock, and a scheduled request frees the
//! memory.

use std::time::Duration;

use raftlet_machine::guest::{Context, Schedule, Store};
use raftlet_machine::{ArchivedRequest, Method, Reply, Request, SCHEDULED};

use crate::Value;

/// Returns the expiry time that this request sets, in milliseconds since the Unix epoch, or `None` without a TTL.
pub fn of(ctx: &Context, request: &ArchivedRequest) -> Result<Option<u64>, Reply> {
    let Some(ttl) = request.parameter("ttl").transpose().map_err(Reply::bad_request)? else { return Ok(None) };
    let ttl = str::from_utf8(&ttl).ok().and_then(duration);
    let ttl = ttl.ok_or_else(|| Reply::bad_request("ttl is a time, as 500ms, 30s, 5m, 12h or 7d"))?;
    Ok(Some(ctx.time_ms + ttl.as_millis() as u64))
}

fn duration(text: &str) -> Option<Duration> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let milliseconds = match unit {
        "ms" => 1,
        "s" | "" => 1_000,
        "m" => 60_000,
        "h" => 3_600_000,
        "d" => 86_400_000,
        _ => return None,
    };
    number.parse::<u32>().ok().filter(|number| *number > 0).map(|n| Duration::from_millis(u64::from(n) * milliseconds))
}

/// Schedules the key's deletion for its expiry time.
pub fn schedule(ctx: &Context, request: &ArchivedRequest, store: &Store, expires_ms: u64) {
    Schedule::new(ctx, store).at(expires_ms, Request::new(Method::Delete, request.path()));
}

/// Returns whether this request was scheduled by [`schedule`].
pub fn is_scheduled(request: &ArchivedRequest) -> bool {
    request.header(SCHEDULED).is_some()
}

/// Deletes an expired key and returns 204. A key that has since been overwritten is kept.
pub fn expire(ctx: &Context, key: &[u8], store: &mut Store) -> Reply {
    let is_expired = store.get(key).is_some_and(|stored| Value::of(&stored).at(ctx.time_ms).is_none());
    if is_expired {
        store.delete(key);
    }
    Reply::status(if is_expired { 204 } else { 200 })
}
