//! The memory alarm (`Feature::MemoryAlarm`). While any node has raised it, each store's size at that moment acts as its quota.
//! `host/group/src/memory.rs` raises and clears it.

use std::collections::BTreeSet;

use bytes::Bytes;
use raftlet_entry::NodeId;
use serde::{Deserialize, Serialize};

use crate::Mount;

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

impl Mount {
    /// The store's size when the alarm with this [`MemoryAlarm::since`] began. Each task records it before it runs, so without a
    /// record the store hasn't changed.
    pub(crate) fn alarm_bytes(&self, since: Option<u64>) -> Option<u64> {
        since.map(|since| self.alarm.filter(|alarm| alarm.0 == since).map_or(self.map.bytes(), |alarm| alarm.1))
    }
}
