//! Rotates the cluster key while the cluster runs, for example because a removed node's disk or a copy of a data
//! directory may have exposed it.
//!
//! The leader takes all members through three steps. Any two nodes can authenticate each other at every point, so a
//! rotation can be interrupted and repeated.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;

use crate::members::change::MemberChangeError;
use crate::members::secret::{Key, Keys};
use crate::network::Peers;
use crate::network::message::{Call, PeerResponse};
use crate::network::rpc::RpcClient;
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
    /// Whether this step belongs to the rotation that has begun last on this node, whose key is `latest`. A late step of an earlier
    /// one could retire a key that other nodes are about to use.
    pub(crate) fn is_of_latest(&self, latest: &mut Option<Key>) -> bool {
        let (Rekey::Accept(new) | Rekey::Use(new) | Rekey::Forget(new)) = self;
        if matches!(self, Rekey::Accept(_)) {
            *latest = Some(*new);
        }
        *latest == Some(*new)
    }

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
    peers: Arc<Peers>,
    rpc: RpcClient,
    /// The keys of the completed rotations, whose retries must not begin again. Locked during a rotation.
    completed: Mutex<Vec<Key>>,
}

impl Rekeying {
    pub fn new(peers: Arc<Peers>) -> Self {
        Rekeying { rpc: RpcClient::new(peers.clone()), peers, completed: Mutex::default() }
    }

    /// Rotates the cluster key to `new`. Idempotent. `targets` are the members, and whether each is reachable. `confirm` checks that
    /// they are still all members: a node that joins must get the keys of the last completed step, or it would be locked out.
    pub async fn run<F: Future<Output = Result<NodeId, MemberChangeError>>>(
        &self,
        new: Key,
        targets: BTreeMap<NodeId, bool>,
        confirm: impl Fn() -> F,
    ) -> Result<NodeId, MemberChangeError> {
        let Ok(mut completed) = self.completed.try_lock() else {
            return Err(MemberChangeError::Transient("another key rotation is in progress".into()));
        };
        if completed.contains(&new) {
            return Ok(self.peers.identity().node);
        }
        let rejection = |id: NodeId, reason: &str| {
            format!(
                "node {id} did not accept the new key: {reason}. The old key is still valid. Start the node or remove it, then retry"
            )
        };
        if let Some((id, _)) = targets.iter().find(|(_, is_reachable)| !**is_reachable) {
            return Err(MemberChangeError::Permanent(rejection(*id, "it can't be reached")));
        }
        for step in [Rekey::Accept(new), Rekey::Use(new), Rekey::Forget(new)] {
            confirm().await?;
            for &id in targets.keys() {
                // Other nodes may use the new key already.
                self.send_step(id, &step)
                    .await
                    .map_err(|reason| MemberChangeError::Transient(rejection(id, &reason)))?;
            }
        }
        let leader = confirm().await?;
        completed.push(new);
        tracing::info!("rotated the cluster key");
        Ok(leader)
    }

    async fn send_step(&self, id: NodeId, step: &Rekey) -> Result<(), String> {
        if id == self.peers.identity().node {
            return self.peers.clone().rekey(step.clone()).await.map_err(|e| e.to_string());
        }
        let mut reason = String::new();
        // A cached connection may be dead, and the `Forget` step closes the connection that carries it.
        for _ in 0..ATTEMPTS {
            match self.rpc.call(id, Call::Rekey(step.clone())).await {
                Ok(PeerResponse::Done) => return Ok(()),
                Ok(PeerResponse::Refused(rejection)) => return Err(rejection),
                Ok(_) => return Err("it sent an unexpected response".into()),
                Err(e) => reason = e.to_string(),
            }
        }
        Err(reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As by a deposed leader and its successor.
    #[test]
    fn overlapping_rotations_lock_no_node_out() {
        for seed in 0..2_000 {
            let (mut random, mut nodes) =
                (fastrand::Rng::with_seed(seed), vec![(Keys { valid: vec![[0; 32]], old: Vec::new() }, None); 3]);
            let mut progress = [0; 2];
            for _ in 0..20 {
                let rotation = random.usize(..2);
                for _ in 0..random.usize(..9) {
                    let step =
                        [Rekey::Accept, Rekey::Use, Rekey::Forget][progress[rotation] / 3]([1 + rotation as u8; 32]);
                    let (keys, latest) = &mut nodes[progress[rotation] % 3];
                    let after = step.applied_to(keys.clone()).filter(|_| step.is_of_latest(latest));
                    // A rotation begins again after a rejection, or a lost response.
                    progress[rotation] = after.map(|after| *keys = after).map_or(0, |()| (progress[rotation] + 1) % 9);
                    assert!(
                        nodes.iter().all(|(one, _)| nodes.iter().all(|(other, _)| one.valid.contains(other.in_use()))),
                        "seed {seed}"
                    );
                }
            }
        }
    }

    #[test]
    fn nodes_authenticate_each_other_after_each_step() {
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
