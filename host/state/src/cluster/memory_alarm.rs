//! The memory alarm (`Feature::MemoryAlarm`). While any node has raised it, each store's size at that moment acts as its quota.
//! `host/group/src/memory.rs` raises and clears it.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftlet_entry::NodeId;
use raftlet_program::cleanup_reserve;
use serde::{Deserialize, Serialize};

use crate::Mount;
use crate::idempotency::IdempotencyLimits;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemoryAlarm {
    /// The nodes that are low on memory.
    pub nodes: BTreeSet<NodeId>,
    /// The index of the entry since which there has been such a node.
    pub since: Option<u64>,
}

/// The payload of [`raftlet_entry::Kind::MemoryAlarm`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct AlarmChange {
    pub node: NodeId,
    pub is_raised: bool,
}

impl AlarmChange {
    pub fn to_bytes(self) -> Bytes {
        postcard::to_allocvec(&self).expect("numbers can be encoded").into()
    }
}

impl MemoryAlarm {
    pub(crate) fn apply(&mut self, payload: &[u8], index: u64) {
        match postcard::from_bytes(payload) {
            Ok(AlarmChange { node, is_raised: true }) => self.nodes.insert(node),
            Ok(AlarmChange { node, is_raised: false }) => self.nodes.remove(&node),
            Err(_) => return,
        };
        self.since = self.since.or(Some(index)).filter(|_| !self.nodes.is_empty());
    }
}

/// What a module had when an alarm began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AlarmSizes {
    store_bytes: u64,
    idempotency_bytes: u64,
}

impl Mount {
    /// For the alarm with this [`MemoryAlarm::since`]. Each task records them before it runs, so without a record nothing has changed.
    pub(crate) fn alarm_sizes(&self, since: Option<u64>) -> Option<AlarmSizes> {
        let present = || AlarmSizes { store_bytes: self.map.bytes(), idempotency_bytes: self.idempotency.bytes() };
        since.map(|since| self.alarm.filter(|alarm| alarm.0 == since).map_or_else(present, |alarm| alarm.1))
    }

    pub(crate) fn alarm_bytes(&self, since: Option<u64>) -> Option<u64> {
        self.alarm_sizes(since).map(|sizes| sizes.store_bytes)
    }

    /// During an alarm, idempotency records have the same reserve as the store.
    pub(crate) fn idempotency_limits(&self, since: Option<u64>) -> IdempotencyLimits {
        let mut limits = self.module.active.activation.idempotency;
        if let Some(sizes) = self.alarm_sizes(since) {
            limits.bytes_max = limits.bytes_max.min(sizes.idempotency_bytes + cleanup_reserve(sizes.store_bytes));
        }
        limits
    }
}
