//! Watch responses: all changes to the watched keys in order, in complete revisions, with the revision reached.

use std::collections::BTreeSet;

use prost::Message as _;
use raftlet_machine::guest::KeyRange;

use crate::answer::Answer;
use crate::history::{At, Version};
use crate::keys::{Keys, View};
use crate::proto::pb::{self, EventType, FilterType};
use crate::watch::{Watch, Watches};

/// The number of history records per read. The next page follows immediately.
const PAGE: u32 = 1_000;
const PAGE_BYTES: u32 = 1 << 20;
/// The maximum number of versions to look up individually.
const LOOKS_MAX: usize = 50_000;
/// A larger response is fragmented, if the client allows it.
const FRAGMENT_BYTES: usize = 3 << 19;

/// Returns a stream's new events and its next cursor.
pub fn answer(view: &View, mut watches: Watches) -> Answer {
    let mut said = Vec::new();
    watches.watches.retain(|watch| {
        let ended = ended(view, watch);
        let goes_on = ended.is_none();
        said.extend(ended);
        goes_on
    });
    let progress_ms = crate::settings::progress_ms(view.ctx);
    let (until, versions) = news(view, &watches.watches);
    for watch in &mut watches.watches {
        let events: Vec<_> = versions.iter().filter_map(|version| event(view, watch, version)).collect();
        watch.request.start_revision = watch.request.start_revision.max(until + 1);
        let is_late = watch.request.progress_notify && view.ctx.time_ms >= watch.said_ms.saturating_add(progress_ms);
        if !events.is_empty() || is_late && until == view.meta.revision {
            watch.said_ms = view.ctx.time_ms;
            let response = pb::WatchResponse { watch_id: watch.request.watch_id, events, ..Default::default() };
            said.extend(fragments(response, watch.request.fragment));
        }
    }
    // One that begins in the future would be told of a revision before its own.
    let all_sent =
        until == view.meta.revision && watches.watches.iter().all(|watch| watch.request.start_revision == until + 1);
    if watches.asks_progress && all_sent {
        watches.asks_progress = false;
        said.push(pb::WatchResponse { watch_id: -1, ..Default::default() });
    }
    for response in &mut said {
        response.header = view.header();
    }
    let mut changes_with: Vec<_> = watches.watches.iter().map(|watch| keys(watch).stored(b'k')).collect();
    changes_with.push(KeyRange { start: Some(b"c".to_vec()), end: Some(b"c\0".to_vec()), descending: false });
    let with_progress = watches.watches.iter().filter(|watch| watch.request.progress_notify);
    let changes_at_ms = with_progress.map(|watch| watch.said_ms.saturating_add(progress_ms)).min();
    Answer::several(&said).follow(watches.query()).changes_with(changes_with).changes_at(changes_at_ms)
}

fn keys(watch: &Watch) -> Keys {
    Keys::of(&watch.request.key, &watch.request.range_end)
}

/// Returns the response that cancels a watch, if it can't continue. A running watch can continue below the compacted
/// revision until that history is deleted.
fn ended(view: &View, watch: &Watch) -> Option<pb::WatchResponse> {
    let (next, meta) = (watch.request.start_revision, view.meta);
    let watch_id = watch.request.watch_id;
    if watch.is_lost || next < meta.compacted && next <= meta.removed.revision {
        let compact_revision = meta.compacted;
        return Some(pb::WatchResponse { watch_id, canceled: true, compact_revision, ..Default::default() });
    }
    // A client could have written the query string itself.
    let why = view.caller.may_read(&watch.request.key, &watch.request.range_end).err()?;
    Some(pb::WatchResponse { watch_id, canceled: true, cancel_reason: why.to_string(), ..Default::default() })
}

/// Returns the last revision and the changes of the next revisions that some watch hasn't seen.
fn news(view: &View, watches: &[Watch]) -> (i64, Vec<Version>) {
    let revision = view.meta.revision;
    let Some(first) = watches.iter().map(|watch| watch.request.start_revision).min() else {
        return (revision, Vec::new());
    };
    if first > revision {
        return (revision, Vec::new());
    }
    let tables = |watch| (*b"kt").map(|table| view.store.count(&keys(watch).stored(table)));
    let count: u64 = watches.iter().flat_map(tables).sum();
    if count < (revision - first) as u64
        && let Some(found) = news_of_keys(view, watches, first)
    {
        return found;
    }
    let mut at = At { revision: first, sub: 0 };
    let mut versions: Vec<Version> = Vec::new();
    loop {
        let range = KeyRange { start: Some(at.key().to_vec()), end: Some(b"i".to_vec()), descending: false };
        let page = view.store.scan(&range, PAGE, PAGE_BYTES);
        let Some(last) = page.last().map(|entry| At::of_key(&entry.key)) else { return (revision, versions) };
        versions.extend(page.into_iter().map(|entry| Version::of(entry.value)));
        // The last revision may go on in the next page; then it waits, unless it is the only one.
        let whole = versions.partition_point(|version| version.pointer().at.revision < last.revision);
        if last.revision == revision {
            at = At { sub: last.sub + 1, ..last };
        } else if whole > 0 {
            versions.truncate(whole);
            return (last.revision - 1, versions);
        } else {
            at = At { sub: last.sub + 1, ..last };
        }
    }
}

/// Like `news`, but follows each key's version chain, for watches that have missed more revisions than there are keys.
/// Returns `None` if that is too much work.
fn news_of_keys(view: &View, watches: &[Watch], first: i64) -> Option<(i64, Vec<Version>)> {
    let (mut places, mut looks) = (BTreeSet::new(), 0);
    for watch in watches {
        for table in *b"kt" {
            view.pointers(table, &keys(watch), |_, pointer| {
                let mut next = Some(pointer.at);
                while let Some(at) = next.filter(|at| at.revision >= first && looks < LOOKS_MAX) {
                    places.insert(at);
                    next = view.before(at);
                    looks += 1;
                }
                looks += 1;
                looks < LOOKS_MAX
            });
        }
    }
    if looks >= LOOKS_MAX {
        return None;
    }
    let places = Vec::from_iter(places);
    let revision = |at: &At| at.revision;
    // Whole revisions, at least one.
    let (count, until) = match places.get(PAGE as usize).map(revision) {
        None => (places.len(), view.meta.revision),
        Some(next) if next > places[0].revision => (places.partition_point(|at| at.revision < next), next - 1),
        Some(only) => (places.partition_point(|at| at.revision <= only), only),
    };
    Some((until, places[..count].iter().filter_map(|at| view.version(*at)).collect()))
}

fn event(view: &View, watch: &Watch, version: &Version) -> Option<pb::Event> {
    let (pointer, request) = (version.pointer(), &watch.request);
    let kind = if version.is_deletion() { EventType::Delete } else { EventType::Put };
    let filtered = if version.is_deletion() { FilterType::Nodelete } else { FilterType::Noput };
    if pointer.at.revision < request.start_revision
        || !keys(watch).contains(version.key())
        || request.filters.contains(&filtered.into())
    {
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
