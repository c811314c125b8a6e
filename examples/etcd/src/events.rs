//! Watch responses: all changes to the watched keys in order, in complete revisions, with the revision reached.

use std::collections::BTreeSet;

use prost::Message as _;
use raftlet_machine::FeedPart;
use raftlet_machine::guest::{KeyRange, changes_with};

use crate::call::Response;
use crate::history::{Position, Version};
use crate::keys::{Keys, View};
use crate::proto::pb::{self, EventType, FilterType};
use crate::watch_stream::{Cursor, Stream, Watch};

/// The number of history records per read. The next page follows immediately.
const PAGE: u32 = 1_000;
const PAGE_BYTES: u32 = 1 << 20;
/// The maximum number of versions to look up individually.
const LOOKUPS_MAX: usize = 50_000;
/// A larger response is fragmented, if the client allows it.
const FRAGMENT_BYTES: usize = 3 << 19;

/// Returns a stream's new events and its next cursor.
pub fn response(view: &View, mut stream: Stream) -> Response {
    // A notification for the stream says that all its watches have reached the revision.
    if stream.cursor.asks_progress && !stream.is_complete {
        return Response::needs(FeedPart::ALL.into());
    }
    let mut responses = Vec::new();
    for watches in stream.lists() {
        watches.retain(|watch| cancellation(view, watch).map(|response| responses.push(response)).is_none());
    }
    let mut watches: Vec<&mut Watch> = stream.lists().flatten().collect();
    let has_progress = watches.iter().any(|watch| watch.request.progress_notify);
    let progress_ms = if has_progress { crate::settings::progress_ms(view.ctx) } else { 0 };
    let (until, versions) = new_versions(view, &watches);
    let is_current = until == view.meta.revision;
    for watch in &mut watches {
        let keys = keys(watch);
        let own = versions.iter().filter(|version| keys.contains(version.key()));
        let events: Vec<_> = own.filter_map(|version| event(view, watch, version)).collect();
        watch.request.start_revision = watch.request.start_revision.max(until + 1);
        let is_late = watch.request.progress_notify && view.ctx.time_ms >= watch.said_ms.saturating_add(progress_ms);
        if !events.is_empty() || is_late && is_current {
            watch.said_ms = if watch.request.progress_notify { progress_time_ms(view, progress_ms) } else { 0 };
            // A watch that begins in the future gets no notification, because its client would resume from that revision.
            if watch.request.start_revision == until + 1 {
                let response = pb::WatchResponse { watch_id: watch.request.watch_id, events, ..Default::default() };
                responses.extend(fragments(response, watch.request.fragment));
            }
        }
    }
    // One that begins in the future would be told of a revision before its own.
    let all_sent = is_current && watches.iter().all(|watch| watch.request.start_revision == until + 1);
    if stream.cursor.asks_progress && all_sent {
        stream.cursor.asks_progress = false;
        responses.push(pb::WatchResponse { watch_id: -1, ..Default::default() });
    }
    for response in &mut responses {
        response.header = view.header();
    }
    let part = |(number, cursor): (&i64, &Cursor)| {
        let (keys, changes_at_ms) = wake_conditions(&cursor.watches, progress_ms);
        let changes_with = is_current.then_some(&*keys);
        FeedPart { name: &number.to_string(), cursor: &cursor.text(), changes_with, changes_at_ms }.to_string()
    };
    let parts = stream.parts.as_ref().map(|parts| parts.iter().map(part).collect());
    let (keys, changes_at_ms) = wake_conditions(&stream.cursor.watches, progress_ms);
    Response::several(&responses).follow(stream.query()).parts(parts).changes_with_text(keys).changes_at(changes_at_ms)
}

/// The present time, rounded down so that the progress notifications of all watches fall on four moments per interval.
pub fn progress_time_ms(view: &View, progress_ms: u64) -> u64 {
    view.ctx.time_ms - view.ctx.time_ms % (progress_ms / 4)
}

/// The store keys on which these watches depend, and when the next progress notification is due.
fn wake_conditions(watches: &[Watch], progress_ms: u64) -> (String, Option<u64>) {
    let mut ranges: Vec<_> = distinct_keys(watches).map(|keys| keys.stored(b'k')).collect();
    if !watches.is_empty() {
        ranges.push(KeyRange { start: Some(b"c".to_vec()), end: Some(b"c\0".to_vec()), descending: false });
    }
    let with_progress = watches.iter().filter(|watch| watch.request.progress_notify);
    (changes_with(&ranges), with_progress.map(|watch| watch.said_ms.saturating_add(progress_ms)).min())
}

fn distinct_keys<'a>(watches: impl IntoIterator<Item = &'a Watch>) -> impl Iterator<Item = Keys> {
    let all: BTreeSet<_> = watches.into_iter().map(|watch| (&watch.request.key, &watch.request.range_end)).collect();
    all.into_iter().map(|(key, end)| Keys::of(key, end))
}

fn keys(watch: &Watch) -> Keys {
    Keys::of(&watch.request.key, &watch.request.range_end)
}

/// Returns the response that cancels a watch, if it can't continue. A running watch can continue below the compacted
/// revision until that history is deleted, but never across a restore.
fn cancellation(view: &View, watch: &Watch) -> Option<pb::WatchResponse> {
    let (next, meta) = (watch.request.start_revision, view.meta);
    let watch_id = watch.request.watch_id;
    if watch.is_lost || next < meta.restored || next < meta.compacted && next <= meta.removed.revision {
        let compact_revision = meta.compacted;
        return Some(pb::WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() });
    }
    // A client could have written the query string itself.
    let error = view.caller.may_read(&watch.request.key, &watch.request.range_end).err()?;
    Some(pb::WatchResponse { watch_id, canceled: true, cancel_reason: error.to_string(), ..Default::default() })
}

/// Returns the last revision and the changes of the next revisions that some watch hasn't seen.
fn new_versions(view: &View, watches: &[&mut Watch]) -> (i64, Vec<Version>) {
    let revision = view.meta.revision;
    let Some(first) = watches.iter().map(|watch| watch.request.start_revision).min() else {
        return (revision, Vec::new());
    };
    if first > revision {
        return (revision, Vec::new());
    }
    let (keys, missed) =
        (Vec::from_iter(distinct_keys(watches.iter().map(|watch| &**watch))), (revision - first) as u64);
    let tables = |keys: &Keys| (*b"kt").map(|table| view.store.count(&keys.stored(table)));
    if missed > keys.len() as u64
        && keys.iter().flat_map(tables).sum::<u64>() < missed
        && let Some(found) = new_versions_by_key(view, &keys, first)
    {
        return found;
    }
    let mut at = Position { revision: first, sub: 0 };
    let mut versions: Vec<Version> = Vec::new();
    loop {
        let range = KeyRange { start: Some(at.key().to_vec()), end: Some(b"i".to_vec()), descending: false };
        let page = view.store.scan(&range, PAGE, PAGE_BYTES);
        let Some(last) = page.last().map(|entry| Position::of_key(&entry.key)) else { return (revision, versions) };
        versions.extend(page.into_iter().map(|entry| Version::of(entry.value)));
        // The last revision may go on in the next page; then it waits, unless it is the only one.
        let complete = versions.partition_point(|version| version.pointer().at.revision < last.revision);
        if last.revision == revision {
            at = Position { sub: last.sub + 1, ..last };
        } else if complete > 0 {
            versions.truncate(complete);
            return (last.revision - 1, versions);
        } else {
            at = Position { sub: last.sub + 1, ..last };
        }
    }
}

/// Like `new_versions`, but follows each key's version chain, for watches that have missed more revisions than there are keys.
/// Returns `None` if that is too much work.
fn new_versions_by_key(view: &View, watched: &[Keys], first: i64) -> Option<(i64, Vec<Version>)> {
    let (mut positions, mut lookups) = (BTreeSet::new(), 0);
    for keys in watched {
        for table in *b"kt" {
            view.pointers(table, keys, |_, pointer| {
                let mut next = Some(pointer.at);
                while let Some(at) = next.filter(|at| at.revision >= first && lookups < LOOKUPS_MAX) {
                    positions.insert(at);
                    next = view.before(at);
                    lookups += 1;
                }
                lookups += 1;
                lookups < LOOKUPS_MAX
            });
        }
    }
    if lookups >= LOOKUPS_MAX {
        return None;
    }
    let positions = Vec::from_iter(positions);
    let revision = |at: &Position| at.revision;
    // Whole revisions, at least one.
    let (count, until) = match positions.get(PAGE as usize).map(revision) {
        None => (positions.len(), view.meta.revision),
        Some(next) if next > positions[0].revision => (positions.partition_point(|at| at.revision < next), next - 1),
        Some(only) => (positions.partition_point(|at| at.revision <= only), only),
    };
    Some((until, positions[..count].iter().filter_map(|at| view.version(*at)).collect()))
}

fn event(view: &View, watch: &Watch, version: &Version) -> Option<pb::Event> {
    let (pointer, request) = (version.pointer(), &watch.request);
    let kind = if version.is_deletion() { EventType::Delete } else { EventType::Put };
    let filtered = if version.is_deletion() { FilterType::Nodelete } else { FilterType::Noput };
    if pointer.at.revision < request.start_revision || request.filters.contains(&filtered.into()) {
        return None;
    }
    // As it was before the whole revision, not before this change.
    let revision = pointer.at.revision;
    let wants_before = request.prev_kv && pointer.created != revision && revision > watch.compacted;
    let mut before = version.before().filter(|_| wants_before);
    while let Some(at) = before.filter(|at| at.revision == revision) {
        before = view.before(at);
    }
    let before = before.and_then(|at| view.version(at)).filter(|before| !before.is_deletion());
    Some(pb::Event { r#type: kind.into(), kv: Some(version.clone().pair()), prev_kv: before.map(Version::pair) })
}

/// Splits a large response into fragments, if the client allows it.
fn fragments(mut response: pb::WatchResponse, is_allowed: bool) -> Vec<pb::WatchResponse> {
    if !is_allowed {
        return vec![response];
    }
    let mut parts = Vec::new();
    let mut part = pb::WatchResponse { fragment: true, ..response.clone() };
    part.events.clear();
    let mut bytes = 0;
    for event in std::mem::take(&mut response.events) {
        bytes += event.encoded_len();
        if bytes >= FRAGMENT_BYTES && !part.events.is_empty() {
            let next = pb::WatchResponse { events: Vec::new(), ..part.clone() };
            parts.push(std::mem::replace(&mut part, next));
            bytes = event.encoded_len();
        }
        part.events.push(event);
    }
    parts.push(pb::WatchResponse { fragment: false, ..part });
    parts
}
