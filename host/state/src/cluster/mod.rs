//! The replicated state that belongs to no module. It follows from the log alone, so it never waits for a module.
//! `apply/router.rs` changes it.

pub(crate) mod changes;
pub(crate) mod level;
pub(crate) mod memory_alarm;
pub(crate) mod removal;
pub(crate) mod secret;
pub(crate) mod tokens;
pub(crate) mod uploads;

use std::collections::BTreeMap;
use std::sync::Arc;

use openraft::EntryPayload;
use raftlet_entry::codec::log_id;
use raftlet_entry::{Entry, FIRST_LEVEL, LogId, NodeId, Proposal, StoredMembership};
use raftlet_program::{Feature, Secrets};
use serde::{Deserialize, Serialize};

use crate::MemoryAlarm;
use crate::{Changes, ClusterSecret, RetainedLimits, Tokens, Uploads};

/// The cluster's state after one entry. Cloning is cheap.
#[derive(Clone)]
pub struct ClusterState {
    /// The last entry that was routed. A module may not have executed it yet: see [`crate::Lag`].
    pub applied: Option<LogId>,
    pub membership: Arc<StoredMembership>,
    /// The highest id that a member ever had.
    pub highest_node: NodeId,
    /// The replicated clock, milliseconds since the Unix epoch.
    pub time_ms: u64,
    pub leadership: Leadership,
    /// The first command number of a new module: above the number of client commands so far, and above every number
    /// that a removed module has issued.
    pub first_command: u64,
    /// 0 until the first module is deployed.
    pub cluster_id: u64,
    /// See [`raftlet_entry::LEVEL`].
    pub level: u32,
    pub secret: Arc<ClusterSecret>,
    pub retained: RetainedLimits,
    pub changes: Changes,
    pub uploads: Uploads,
    pub tokens: Tokens,
    /// The ids of revoked invitations and tokens, and until when they are kept, in milliseconds since the Unix epoch.
    pub revoked: Arc<BTreeMap<u64, u64>>,
    /// Whether scheduled requests are paused until an operator resumes them.
    pub is_paused: bool,
    pub memory_alarm: MemoryAlarm,
    /// The newest entry that all modules of a leader had executed when it logged another one. Not replicated.
    pub leader_settled: u64,
}

/// The term of the newest entry with a timestamp, and the time of that term's first one, in milliseconds since the
/// Unix epoch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leadership {
    pub term: u64,
    pub since_ms: u64,
}

/// All that a module's task may know of the cluster's state at its entry.
#[derive(Debug, Clone, Copy)]
pub struct EntryContext {
    pub log_id: LogId,
    pub time_ms: u64,
    pub leadership: Leadership,
    pub cluster_id: u64,
    pub level: u32,
    /// The cluster's secret.
    pub secret: Option<Secrets>,
    /// See [`MemoryAlarm::since`].
    pub alarm_since: Option<u64>,
    /// See [`ClusterState::first_command`]. It may still rise while a module is being removed, so no task may use it.
    pub(crate) first_command: u64,
}

impl Default for ClusterState {
    fn default() -> Self {
        ClusterState {
            applied: None,
            membership: Arc::default(),
            highest_node: 0,
            time_ms: 0,
            leadership: Leadership::default(),
            first_command: 1,
            cluster_id: 0,
            level: FIRST_LEVEL,
            secret: Arc::default(),
            retained: Arc::default(),
            changes: Changes::default(),
            uploads: Uploads::default(),
            tokens: Arc::default(),
            revoked: Arc::default(),
            is_paused: false,
            memory_alarm: MemoryAlarm::default(),
            leader_settled: 0,
        }
    }
}

impl ClusterState {
    /// Whether a module was ever deployed.
    pub fn is_bootstrapped(&self) -> bool {
        self.cluster_id != 0
    }

    pub fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index)
    }

    /// The index of the entry that must be applied next.
    pub(crate) fn next_index(&self) -> u64 {
        self.applied.map_or(0, |applied| applied.index + 1)
    }

    /// Moves on to the next entry: its position, time and membership. Returns its proposal, if it has one.
    pub(crate) fn advance<'e>(&mut self, entry: &'e Entry) -> Option<&'e Proposal> {
        let log_id = entry.log_id;
        assert_eq!(log_id.index, self.next_index(), "entries are applied one after the other");
        assert!(self.applied.is_none_or(|last| last.leader_id <= log_id.leader_id), "terms never go back");
        self.applied = Some(log_id);
        match &entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.membership = Arc::new(StoredMembership::new(Some(log_id), membership.clone()));
                let newest = membership.nodes().map(|(id, _)| *id).max().unwrap_or(0);
                self.highest_node = self.highest_node.max(newest);
                None
            }
            EntryPayload::Normal(proposal) => {
                self.set_clock(log_id.leader_id.term, proposal.header.time_ms);
                if self.has(Feature::LargeRestores) {
                    self.uploads.expire(self.time_ms);
                }
                self.leader_settled = self.leader_settled.max(proposal.header.digest_index);
                Some(proposal)
            }
        }
    }

    /// The clock never runs backwards, whichever node is the leader.
    fn set_clock(&mut self, term: u64, time_ms: u64) {
        self.time_ms = self.time_ms.max(time_ms);
        if self.leadership.term != term {
            self.leadership = Leadership { term, since_ms: self.time_ms };
        }
    }

    /// The context of the last entry.
    pub(crate) fn context(&self) -> EntryContext {
        let ClusterState { time_ms, leadership, cluster_id, level, first_command, .. } = *self;
        let log_id = self.applied.unwrap_or_else(|| log_id(0, 0));
        EntryContext {
            log_id,
            time_ms,
            leadership,
            cluster_id,
            level,
            secret: self.secret.open,
            alarm_since: self.memory_alarm.since,
            first_command,
        }
    }
}
