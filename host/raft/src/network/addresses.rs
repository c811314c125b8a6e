//! The only lookup of a peer's address. A node whose log is behind may not know that a peer has joined or moved, and needs
//! that peer in order to catch up. So every caller also announces its address in the handshake.

use std::collections::BTreeMap;

use hyper::HeaderMap;
use parking_lot::{Mutex, MutexGuard};
use raftlet_entry::{Member, NodeId};

use crate::network::handshake::Peers;

/// Handshake headers of the caller. Releases before 0.5.0 neither send nor read them.
const ADDRESS: &str = "raftlet-address";
const MOVED: &str = "raftlet-moved";

/// The addresses that this node has learned from other sources than `--peers` and its own membership.
#[derive(Default)]
pub struct Learned(Mutex<BTreeMap<NodeId, LearnedAddress>>);

struct LearnedAddress {
    address: String,
    /// As [`Member::has_moved`].
    has_moved: bool,
    /// The node itself has announced it.
    is_firsthand: bool,
    /// The last failed attempt to reach the node went to this address. It may be the outdated one of the two.
    has_failed: bool,
}

impl Learned {
    /// Records what an authenticated caller announces.
    pub(super) fn announced(&self, node: NodeId, headers: &HeaderMap) {
        let Some(address) = headers.get(ADDRESS).and_then(|address| address.to_str().ok()) else { return };
        let (address, has_moved) = (address.to_owned(), headers.contains_key(MOVED));
        self.lock().insert(node, LearnedAddress { address, has_moved, is_firsthand: true, has_failed: false });
    }

    /// Records an address from a membership other than Raft's current one, unless the node has announced its own.
    pub fn reported(&self, node: NodeId, address: &str, has_moved: bool) {
        let mut all = self.lock();
        if all.get(&node).is_none_or(|known| !known.is_firsthand && known.address != address) {
            all.insert(
                node,
                LearnedAddress { address: address.into(), has_moved, is_firsthand: false, has_failed: false },
            );
        }
    }

    /// Records a failed attempt, so that the next one goes to the node's other address, if it has two.
    pub(super) fn failed(&self, node: NodeId, address: &str) {
        if let Some(known) = self.lock().get_mut(&node) {
            known.has_failed = known.address == address;
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<NodeId, LearnedAddress>> {
        self.0.lock()
    }
}

impl Peers {
    /// Looks a node up in the membership, once Raft runs.
    pub(super) fn member(&self, node: NodeId) -> Option<Member> {
        self.member.get().and_then(|lookup| lookup(node))
    }

    /// Returns a node's peer address. An address to which the node has moved takes precedence over `--peers`, which takes
    /// precedence over the address with which it joined. `known` is a fallback for the membership, and may be outdated.
    pub fn address_of(&self, node: NodeId, known: Option<&Member>) -> Option<String> {
        let stored = match (self.addresses.get(&node), self.member(node).or_else(|| known.cloned())) {
            (Some(given), Some(member)) if !member.has_moved => Some(given.clone()),
            (given, None) => given.cloned(),
            (_, Some(member)) => Some(member.address),
        };
        match self.learned.lock().get(&node) {
            Some(learned) if stored.is_none() || learned.has_moved && !learned.has_failed => {
                Some(learned.address.clone())
            }
            _ => stored,
        }
    }

    /// The other nodes that have an address without the membership.
    pub fn others(&self) -> Vec<NodeId> {
        let mut all: Vec<NodeId> = self.addresses.keys().chain(self.learned.lock().keys()).copied().collect();
        all.sort_unstable();
        all.dedup();
        all.retain(|node| *node != self.identity().node);
        all
    }

    /// The handshake headers with this node's own address.
    pub(super) fn announcement(&self) -> impl Iterator<Item = (&'static str, String)> + use<> {
        let me = self.identity().node;
        // A node that has just joined may have no membership yet.
        let stored = || Some(Member { address: self.addresses.get(&me)?.clone(), ..Member::default() });
        let member = self.member(me).or_else(stored);
        let address = self.advertised.clone().or_else(|| Some(member.as_ref()?.address.clone()));
        let has_moved = member.is_some_and(|member| member.has_moved || Some(member.address) != address);
        address.map(|address| (ADDRESS, address)).into_iter().chain(has_moved.then(|| (MOVED, "true".into())))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Identity;

    /// Node `id`, whose `--peers` and membership may have an address for node 2.
    fn node(id: NodeId, given: Option<&str>, member: Option<(&str, bool)>) -> Peers {
        let mut me = Identity::bootstrap_node(id, 7);
        me.cluster = None;
        let peers =
            Peers::new("unused".into(), me, given.map(|given| (2, given.into())).into_iter().collect()).unwrap();
        let member =
            member.map(|(address, has_moved)| Member { address: address.into(), has_moved, ..Member::default() });
        let _ = peers.member.set(Box::new(move |id| member.clone().filter(|_| id == 2)));
        peers
    }

    fn call(from: &Peers, to: &Peers) {
        let headers = from.announcement().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        to.learned.announced(2, &headers.collect());
    }

    #[test]
    fn announced_address_overrides_missing_or_stale_address() {
        let mut moving = node(2, None, Some(("old:1", false)));
        moving.advertised = Some("new:1".into());
        let mut joining = node(2, Some("old:1"), None);
        joining.advertised = Some("new:1".into());
        for caller in [moving, joining, node(2, None, Some(("new:1", true)))] {
            for given in [None, Some("old:1")] {
                for member in [None, Some(("old:1", false)), Some(("old:1", true))] {
                    let peers = node(1, given, member);
                    call(&caller, &peers);
                    peers.learned.reported(2, "old:1", true);
                    assert_eq!(peers.address_of(2, None).as_deref(), Some("new:1"), "{given:?} {member:?}");
                }
            }
        }
    }

    #[test]
    fn peers_flag_overrides_join_address() {
        for (given, expected) in [(Some("proxy:1"), "proxy:1"), (None, "own:1")] {
            let peers = node(1, given, None);
            call(&node(2, None, Some(("own:1", false))), &peers);
            peers.learned.failed(2, expected);
            assert_eq!(peers.address_of(2, None).as_deref(), Some(expected));
        }
    }

    #[test]
    fn stored_and_announced_addresses_alternate_on_failure() {
        let peers = node(1, None, Some(("stored:1", true)));
        call(&node(2, None, Some(("announced:1", true))), &peers);
        for expected in ["announced:1", "stored:1", "announced:1"] {
            assert_eq!(peers.address_of(2, None).as_deref(), Some(expected));
            peers.learned.failed(2, expected);
        }
    }
}
