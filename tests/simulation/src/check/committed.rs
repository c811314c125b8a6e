//! The committed log, as an observer of all disks and nodes sees it, and what must hold for it at every moment.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt;
use openraft::EntryPayload;
use openraft::storage::RaftLogStorage;
use raftlet_entry::{Entry, Kind, LogId, Member, NodeId, Role, codec};
use raftlet_group::Group;
use raftlet_state::ShortDigest;

use crate::system::log::entry_at;
use crate::system::node;

pub type Membership = openraft::Membership<NodeId, Member>;

#[derive(Default)]
struct Observed {
    /// Every entry that any node has stored, with its predecessor.
    logged: BTreeMap<LogId, (Option<LogId>, Entry)>,
    committed: Vec<Entry>,
    membership: Membership,
    highest_node: NodeId,
    digests: BTreeMap<u64, ShortDigest>,
}

thread_local!(static OBSERVED: RefCell<Observed> = RefCell::default());

pub fn entries() -> Vec<Entry> {
    OBSERVED.with_borrow(|observed| observed.committed.clone())
}

pub fn last_index() -> u64 {
    OBSERVED.with_borrow(|observed| observed.committed.len().saturating_sub(1) as u64)
}

pub fn membership() -> Membership {
    OBSERVED.with_borrow(|observed| observed.membership.clone())
}

pub fn membership_in(entry: &Entry) -> Option<&Membership> {
    if let EntryPayload::Membership(membership) = &entry.payload { Some(membership) } else { None }
}

/// Raft's log matching: an id stands for one entry, after one predecessor.
pub fn logged(previous: Option<LogId>, entry: &Entry) {
    OBSERVED.with_borrow_mut(|observed| {
        let first = observed.logged.entry(entry.log_id).or_insert_with(|| (previous, entry.clone()));
        assert!(
            (first.0, codec::encode(&first.1)) == (previous, codec::encode(entry)),
            "two logs differ at {}",
            entry.log_id
        );
    });
}

/// The nodes whose disks have this entry, or had it when they were lost.
fn holders(id: LogId) -> BTreeSet<NodeId> {
    let has_it = |node: &&node::Node| {
        let log = node.log.borrow();
        log.purged >= Some(id) || entry_at(&log, id.index).is_some_and(|entry| entry.log_id == id)
    };
    node::all().filter(has_it).map(|node| node.id.get()).collect()
}

/// How many disks have the committed entry at this index.
pub fn copies(index: u64) -> usize {
    holders(OBSERVED.with_borrow(|observed| observed.committed[index as usize].log_id)).len()
}

pub fn check_digest(index: u64, digest: ShortDigest) {
    let first = OBSERVED.with_borrow_mut(|observed| *observed.digests.entry(index).or_insert(digest));
    assert!(index == 0 || first == digest, "the digests differ after entry {index}");
}

/// Records what a node has applied or takes for committed.
pub fn observe(group: &Group) {
    group.gate.may_serve().expect("no node diverges");
    let (index, digest) = group.gate.stamp();
    check_digest(index, digest);
    let mut next = group.log.clone().read_committed().now_or_never().unwrap().unwrap().max(group.view.borrow().applied);
    OBSERVED.with_borrow_mut(|observed| {
        let mut new = Vec::new();
        while let Some(id) = next {
            if let Some(known) = observed.committed.get(id.index as usize) {
                assert_eq!(known.log_id, id, "two different entries were committed at one index");
                break;
            }
            let (previous, entry) =
                observed.logged.get(&id).unwrap_or_else(|| panic!("{id} is committed, but on no disk"));
            new.push(entry.clone());
            next = *previous;
        }
        new.into_iter().rev().for_each(|entry| observed.commit(entry));
    });
}

/// Whether these nodes are a quorum of the membership or of its next step, which the leader may have only in memory.
fn is_quorum(nodes: &BTreeSet<NodeId>, membership: &Membership) -> bool {
    let Some(voters) = membership.get_joint_config().last() else { return false };
    if membership.get_joint_config().len() > 1 {
        return 2 * voters.intersection(nodes).count() > voters.len();
    }
    let changing = membership.nodes().filter(|(id, member)| voters.contains(id) != (member.role == Role::Voter));
    let mut sets = changing.map(|(id, _)| voters ^ &[*id].into()).chain([voters.clone()]);
    sets.any(|voters| 2 * voters.intersection(nodes).count() > voters.len())
}

impl Observed {
    fn commit(&mut self, entry: Entry) {
        let id = entry.log_id;
        match &entry.payload {
            EntryPayload::Membership(membership) => self.change_membership(id, membership),
            EntryPayload::Normal(proposal) if !matches!(proposal.header.kind, Kind::Tick | Kind::ModuleChunk) => {
                tracing::info!("committed {id}: {proposal}")
            }
            _ => {}
        }
        // A leader counts by its newest membership, which may not be committed.
        let (holders, later) =
            (holders(id), self.logged.range(id..).filter_map(|(_, (_, entry))| membership_in(entry)));
        let has_quorum = [&self.membership].into_iter().chain(later).any(|membership| is_quorum(&holders, membership));
        assert!(has_quorum, "{id} is committed, but only on the disks of {holders:?}");
        self.committed.push(entry);
    }

    fn change_membership(&mut self, id: LogId, membership: &Membership) {
        let members =
            Vec::from_iter(membership.nodes().map(|(id, member)| format!("{id}={} {:?}", member.address, member.role)));
        tracing::info!("committed {id}: voters {:?} of {}", membership.get_joint_config(), members.join(", "));
        for (node, member) in membership.nodes() {
            match self.membership.get_node(node) {
                Some(before) => {
                    assert_eq!(before.identity, member.identity, "node {node} has become another data directory");
                    assert!(
                        before.role != Role::Gone || member.role == Role::Gone,
                        "the removal of node {node} was undone"
                    );
                }
                None => assert!(*node > self.highest_node, "the id {node} was used again"),
            }
            self.highest_node = self.highest_node.max(*node);
        }
        self.membership = membership.clone();
    }
}
