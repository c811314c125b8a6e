//! Range reads, at the current or an earlier revision.

use raftlet_machine::guest::{Context, KeyRange, StoreView};

use crate::auth::Caller;
use crate::errors::{self, Failure};
use crate::history::{Meta, Pointer, Position, Version};
use crate::proto::pb::{self, SortOrder, SortTarget};

const PAGE_KEYS: u32 = 1_000;
pub const PAGE_BYTES: u32 = 4 << 20;
/// The key length that a scan allows for. Longer keys are rare, and need a second read.
const KEY_BYTES: u32 = 128;

/// `[key, end)`, as in etcd's requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keys {
    pub start: Vec<u8>,
    /// `None`: only `key`. Empty: all keys from `key` on.
    pub end: Option<Vec<u8>>,
}

impl Keys {
    pub fn of(key: &[u8], range_end: &[u8]) -> Keys {
        let end = match range_end {
            [] => None,
            [0] => Some(Vec::new()),
            end => Some(end.to_vec()),
        };
        Keys { start: key.to_vec(), end }
    }

    pub fn prefix(prefix: &[u8]) -> Keys {
        let KeyRange { start, end, .. } = KeyRange::prefix(prefix);
        Keys { start: start.unwrap_or_default(), end: Some(end.unwrap_or_default()) }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            None => key == self.start,
            Some(end) => *self.start <= *key && (end.is_empty() || key < &**end),
        }
    }

    /// Returns the corresponding range of store keys. `table` is `k` or `t`.
    pub fn stored(&self, table: u8) -> KeyRange {
        let stored = |key: &[u8]| [&[table], key].concat();
        let end = match &self.end {
            None => [&[table], &*self.start, &[0]].concat(),
            Some(end) if end.is_empty() => vec![table + 1],
            Some(end) => stored(end),
        };
        KeyRange { start: Some(stored(&self.start)), end: Some(end), descending: false }
    }
}

/// A request's read-only view of the keys.
pub struct View<'a> {
    pub ctx: &'a Context,
    pub store: &'a StoreView,
    pub meta: Meta,
    pub caller: &'a Caller,
    /// The responding member. It is 0 in commands, whose responses must be identical on all nodes.
    pub member: u64,
}

fn head(store: &StoreView, at: Position, bytes: u32) -> Option<Version> {
    let key = at.key();
    let range = KeyRange { start: Some(key.to_vec()), end: Some([&key[..], &[0]].concat()), descending: false };
    store.scan_heads(&range, 1, PAGE_BYTES, bytes).pop().map(|entry| Version::of(entry.value))
}

/// Reads a page of the history: versions with their keys and truncated values.
pub fn heads(store: &StoreView, range: &KeyRange, limit: u32) -> Vec<(Position, Version)> {
    let page = store.scan_heads(range, limit, PAGE_BYTES, Version::HEAD_BYTES + KEY_BYTES);
    let versions = page.into_iter().map(|entry| (Position::of_key(&entry.key), Version::of(entry.value)));
    let with_key = |(at, version): (Position, Version)| {
        let with_full_key = if version.has_key() { None } else { head(store, at, Version::WITH_KEY_BYTES) };
        (at, with_full_key.unwrap_or(version))
    };
    versions.map(with_key).collect()
}

impl View<'_> {
    pub fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader {
            cluster_id: if self.meta.cluster_id == 0 { self.ctx.cluster } else { self.meta.cluster_id },
            member_id: self.member,
            revision: self.meta.revision,
            raft_term: self.ctx.term,
        })
    }

    pub fn newest(&self, key: &[u8]) -> Option<Pointer> {
        self.store.get(&[b"k", key].concat()).map(|bytes| Pointer::read(&bytes))
    }

    pub fn version(&self, at: Position) -> Option<Version> {
        self.store.get(&at.key()).map(Version::of)
    }

    /// Returns the position of the previous version, without reading the value.
    pub fn before(&self, at: Position) -> Option<Position> {
        self.head(at)?.before()
    }

    /// A version without its key and value.
    pub fn head(&self, at: Position) -> Option<Version> {
        head(self.store, at, Version::HEAD_BYTES)
    }

    /// Calls `each` for the keys of a table, until it returns false.
    pub fn pointers(&self, table: u8, keys: &Keys, mut each: impl FnMut(&[u8], Pointer) -> bool) {
        if keys.end.is_none() {
            if let Some(bytes) = self.store.get(&[&[table], &*keys.start].concat()) {
                each(&keys.start, Pointer::read(&bytes));
            }
            return;
        }
        let mut range = keys.stored(table);
        loop {
            let page = self.store.scan(&range, PAGE_KEYS, PAGE_BYTES);
            let Some(last) = page.last() else { return };
            range = range.after(&last.key);
            for entry in &page {
                if !each(&entry.key[1..], Pointer::read(&entry.value)) {
                    return;
                }
            }
        }
    }

    pub fn count(&self, keys: &Keys) -> i64 {
        self.store.count(&keys.stored(b'k')) as i64
    }

    /// The call `Range`.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Failure> {
        check(request)?;
        self.meta.ensure_not_corrupt()?;
        self.caller.may_read(&request.key, &request.range_end)?;
        if request.revision > self.meta.revision {
            return Err(errors::FUTURE_REVISION);
        }
        if request.revision > 0 && request.revision < self.meta.compacted {
            return Err(errors::COMPACTED);
        }
        Ok(pb::RangeResponse { header: self.header(), ..self.find(request) })
    }

    /// Executes a range request that has already been validated.
    pub fn find(&self, request: &pb::RangeRequest) -> pb::RangeResponse {
        let keys = Keys::of(&request.key, &request.range_end);
        if request.count_only && !self.is_past(request) {
            return pb::RangeResponse { count: self.count(&keys), ..Default::default() };
        }
        let limit = usize::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(usize::MAX);
        let (order, target) = (request.sort_order(), request.sort_target());
        // Without an order, etcd sorts too, but only what the limit has left.
        let wanted =
            if is_key_ordered(request) && !is_filtered(request) { limit.saturating_add(1) } else { usize::MAX };
        let (mut kvs, count) = if self.is_past(request) {
            let (mut kvs, count) = self.find_past(&keys, request.revision, if request.count_only { 0 } else { wanted });
            if !needs_value(request) {
                kvs.iter_mut().for_each(|kv| kv.lease = 0);
            }
            (kvs, count)
        } else {
            self.find_now(&keys, request, wanted)
        };
        if request.count_only {
            return pb::RangeResponse { count, ..Default::default() };
        }
        if is_filtered(request) {
            kvs.retain(|kv| is_within(kv, request));
        }
        if !is_key_ordered(request) || target != SortTarget::Key {
            sort(&mut kvs, target, order == SortOrder::Descend);
        }
        let more = kvs.len() > limit;
        kvs.truncate(limit);
        if request.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        pb::RangeResponse { header: None, kvs, more, count }
    }

    fn is_past(&self, request: &pb::RangeRequest) -> bool {
        request.revision > 0 && request.revision < self.meta.revision
    }

    /// Returns the first `wanted` keys, and the total count.
    fn find_now(&self, keys: &Keys, request: &pb::RangeRequest, wanted: usize) -> (Vec<pb::KeyValue>, i64) {
        let (mut found, mut kvs) = (Vec::new(), Vec::new());
        self.pointers(b'k', keys, |key, pointer| {
            if needs_value(request) {
                found.push(pointer.at);
            } else {
                // As etcd has it: who wants only keys isn't told their leases.
                kvs.push(Pointer { lease: 0, ..pointer }.without_value(key));
            }
            found.len() + kvs.len() < wanted
        });
        let count = if found.len() + kvs.len() < wanted { found.len() + kvs.len() } else { self.count(keys) as usize };
        kvs.extend(found.iter().map(|at| self.version(*at).expect("it is the newest").pair()));
        (kvs, count as i64)
    }
}

fn needs_value(request: &pb::RangeRequest) -> bool {
    !request.keys_only || request.sort_target() == SortTarget::Value
}

pub fn check(request: &pb::RangeRequest) -> Result<(), Failure> {
    if request.key.is_empty() {
        return Err(errors::EMPTY_KEY);
    }
    let is_known = SortOrder::is_valid(request.sort_order) && SortTarget::is_valid(request.sort_target);
    if is_known { Ok(()) } else { Err(errors::INVALID_SORT) }
}

fn bounds(request: &pb::RangeRequest) -> [i64; 4] {
    [request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision]
}

/// Returns whether the response is in key order.
pub fn is_key_ordered(request: &pb::RangeRequest) -> bool {
    let (order, target) = (request.sort_order(), request.sort_target());
    order == SortOrder::None || target == SortTarget::Key && order == SortOrder::Ascend
}

pub fn is_filtered(request: &pb::RangeRequest) -> bool {
    bounds(request) != [0; 4]
}

fn is_within(kv: &pb::KeyValue, request: &pb::RangeRequest) -> bool {
    let [min_mod, max_mod, min_create, max_create] = bounds(request);
    let in_bounds = |revision: i64, min: i64, max: i64| (min == 0 || revision >= min) && (max == 0 || revision <= max);
    in_bounds(kv.mod_revision, min_mod, max_mod) && in_bounds(kv.create_revision, min_create, max_create)
}

/// The sort is stable in both directions: ties stay in key order.
fn sort(kvs: &mut [pb::KeyValue], target: SortTarget, is_descending: bool) {
    kvs.sort_by(|a, b| {
        let order = match target {
            SortTarget::Key => a.key.cmp(&b.key),
            SortTarget::Version => a.version.cmp(&b.version),
            SortTarget::Create => a.create_revision.cmp(&b.create_revision),
            SortTarget::Mod => a.mod_revision.cmp(&b.mod_revision),
            SortTarget::Value => a.value.cmp(&b.value),
        };
        if is_descending { order.reverse() } else { order }
    });
}
