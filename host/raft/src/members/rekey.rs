//! Rotates the cluster key while the cluster runs, for example because a removed node's disk or a copy of a data
//! directory may have exposed it.
//!
//! The leader takes all members through three steps. Any two nodes can authenticate each other at every point, so a
//! rotation can be interrupted and repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::members::change::NotChanged;
use crate::members::secret::{Key, Keys};
use crate::network::Peers;
use crate::network::ask::Calls;
use crate::network::message::{Call, PeerReply};
use raftlet_entry::NodeId;

const ATTEMPTS: u32 = 3;

/// One step of a key rotation, with the new key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rekey {
    /// Accept peers that use the new key.
    Accept(Key),
    /// Use the new key for this node's own certificate.
    Use(Key),
    /// Stop accepting all other keys.
    Forget(Key),
}

impl Rekey {
    /// Returns the keys after this step, or `None` if the previous step is missing or another rotation has intervened.
    pub(crate) fn applied_to(&self, mut keys: Keys) -> Option<Keys> {
        match self {
            Rekey::Accept(new) if !keys.valid.contains(new) => keys.valid.push(*new),
            Rekey::Accept(_) => {}
            Rekey::Use(new) => {
                let at = keys.valid.iter().position(|key| key == new)?;
                keys.valid[..=at].rotate_right(1);
            }
            Rekey::Forget(new) if keys.in_use() == new => keys.old.extend(keys.valid.drain(1..)),
            Rekey::Forget(_) => return None,
        }
        Some(keys)
    }
}

/// The leader's side of a key rotation.
pub(crate) struct Rekeying {
    pub peers: Arc<Peers>,
    pub calls: Calls,
    pub one: Mutex<()>,
}

impl Rekeying {
    /// Rotates the cluster key to `new`. Idempotent. `members` returns the current members and whether each is
    /// reachable.
    pub async fn run(&self, new: Key, members: impl Fn() -> BTreeMap<NodeId, bool>) -> Result<NodeId, NotChanged> {
        let Ok(_one) = self.one.try_lock() else {
            return Err(NotChanged::NotNow("another key rotation is in progress".into()));
        };
        let told = members();
        let refusal = |id: NodeId, why: &str| {
            format!(
                "node {id} did not accept the new key: {why}. The old key is still valid. Start the node or remove it, then retry"
            )
        };
        if let Some((id, _)) = told.iter().find(|(_, answers)| !**answers) {
            return Err(NotChanged::Final(refusal(*id, "it can't be reached")));
        }
        for step in [Rekey::Accept(new), Rekey::Use(new), Rekey::Forget(new)] {
            if !told.keys().eq(members().keys()) {
                return Err(NotChanged::NotNow("the membership changed during the key rotation".into()));
            }
            for &id in told.keys() {
                // Other nodes may use the new key already.
                self.tell(id, &step).await.map_err(|why| NotChanged::NotNow(refusal(id, &why)))?;
            }
        }
        tracing::info!("rotated the cluster key");
        Ok(self.peers.identity().node)
    }

    async fn tell(&self, id: NodeId, step: &Rekey) -> Result<(), String> {
        if id == self.peers.identity().node {
            return self.peers.rekey(step).map_err(|e| e.to_string());
        }
        let mut why = String::new();
        // A cached connection may be dead, and the `Forget` step closes the connection that carries it.
        for _ in 0..ATTEMPTS {
            match self.calls.call(id, Call::Rekey(step.clone())).await {
                Ok(PeerReply::Done) => return Ok(()),
                Ok(PeerReply::Refused(refusal)) => return Err(refusal),
                Ok(_) => return Err("it sent an unexpected response".into()),
                Err(e) => why = e.to_string(),
            }
        }
        Err(why)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_each_step_all_know_each_other() {
        let (old, new) = ([1; 32], [2; 32]);
        let mut nodes = vec![Keys { valid: vec![old], old: Vec::new() }; 3];
        for step in [Rekey::Accept(new), Rekey::Use(new), Rekey::Forget(new)] {
            for at in 0..nodes.len() {
                nodes[at] = step.applied_to(nodes[at].clone()).unwrap();
                assert_eq!(step.applied_to(nodes[at].clone()).as_ref(), Some(&nodes[at]), "told again");
                for (one, other) in nodes.iter().flat_map(|one| nodes.iter().map(move |other| (one, other))) {
                    assert!(one.valid.contains(other.in_use()), "{step:?}");
                }
            }
        }
        assert_eq!(nodes[0], Keys { valid: vec![new], old: vec![old] });
        assert_eq!(Rekey::Forget(old).applied_to(nodes[0].clone()), None);
        assert_eq!(Rekey::Use([3; 32]).applied_to(nodes[0].clone()), None);
    }
}
