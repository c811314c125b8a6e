//! Compares the modules that are ahead of the cluster's digest chain, so that a slow module doesn't delay the check for
//! the others. Each node names its newest task of each such module, and then all report their digests after those tasks.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use raftlet_entry::NodeId;
use raftlet_state::health::DigestKind;
use raftlet_state::{ShortDigest, TaskId};
use serde::{Deserialize, Serialize};

use super::majority::{Decision, decide};
use super::round::Round;
use super::{Audit, NoMajority, Outcome};
use crate::network::message::{Call, PeerResponse};

/// A node's response to [`Call::AuditModules`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ModuleReport {
    /// Each module's last task, if the cluster's chain doesn't include it yet.
    pub newest: Vec<TaskId>,
    /// The module's digest after each requested task, in request order.
    pub digests: Vec<Option<ShortDigest>>,
}

impl Audit {
    /// Returns None if this node is in quarantine, which it may have entered in this round.
    pub fn report_modules(&self, tasks: &[TaskId], finished: &[TaskId]) -> Option<ModuleReport> {
        if self.gate.health().quarantine.is_some() {
            return None;
        }
        let settled = self.gate.applied().unwrap_or(0);
        self.progress().record_modules(finished, settled);
        let history = self.gate.modules();
        let digests = tasks.iter().map(|task| history.get(*task)).collect();
        Some(ModuleReport { newest: history.newest_after(settled), digests })
    }

    /// Enters quarantine if this node's digest after the task isn't the majority's.
    pub async fn verify_module_digest(&self, task: TaskId, expected: ShortDigest) {
        let local_digest = self.gate.modules().get(task);
        if let Some(local_digest) = local_digest.filter(|local_digest| *local_digest != expected) {
            self.enter_quarantine(DigestKind::Chain, task.index, local_digest, expected).await;
        }
    }

    /// Compares the members that have responded in this round, and sends the verdicts.
    pub(super) async fn compare_modules(&self, round: &Round) -> Outcome {
        // Nodes of earlier releases don't know the call. They are gone once a module has a digest.
        if self.gate.modules().recorded == 0 {
            return Outcome::Consistent;
        }
        let first = self.request_module_reports(round, &[], &[]).await;
        let tasks: BTreeSet<TaskId> = first.values().flat_map(|report| &report.newest).copied().collect();
        let tasks = Vec::from_iter(tasks);
        if tasks.is_empty() {
            return Outcome::Consistent;
        }
        let reports = self.request_module_reports(round, &tasks, &finished_by_quorum(&first, &round.voters)).await;
        let healthy_voters: BTreeSet<NodeId> = round.healthy_voters().collect();
        let can_break_tie = |id: &NodeId, node_digests: &[(NodeId, ShortDigest)]| {
            healthy_voters.contains(id) && node_digests.iter().all(|(other, _)| other != id)
        };
        let (mut diverged, mut split) = (BTreeMap::new(), None);
        for (at, task) in tasks.into_iter().enumerate() {
            let digest = |(id, report): (&NodeId, &ModuleReport)| Some((*id, (*report.digests.get(at)?)?));
            let node_digests: Vec<_> = reports.iter().filter_map(digest).collect();
            let of_voters: Vec<_> = node_digests.iter().filter(|(id, _)| round.voters.contains(id)).copied().collect();
            match decide(&of_voters, round.voters.len()) {
                Decision::Majority { expected, .. } => {
                    diverged.extend(
                        node_digests.iter().filter(|(_, own)| *own != expected).map(|(id, _)| (*id, (task, expected))),
                    );
                }
                // A voter that has responded can break the tie once it has finished the task.
                Decision::Split(_) if reports.keys().any(|id| can_break_tie(id, &node_digests)) => {}
                Decision::Split(by_digest) => {
                    split = split.or(Some((node_digests, NoMajority::new(DigestKind::Chain, task.index, &by_digest))))
                }
                Decision::Unknown => {}
            }
        }
        self.leadership.ineligible().extend(diverged.keys());
        // This node comes last, because it may have to give up leadership.
        let own = diverged.remove(&self.me);
        let notify = |(id, (task, expected))| self.rpc.call(id, Call::ModuleMajorityDigest { task, expected });
        join_all(diverged.into_iter().map(notify)).await;
        if let Some((task, expected)) = own {
            self.verify_module_digest(task, expected).await;
        }
        let Some((node_digests, split)) = split else { return Outcome::Incomplete };
        // The cluster's chain differs at that index too, so its comparison resolves the doubt.
        self.suspend_all(&node_digests, split).await;
        Outcome::Mismatch
    }

    async fn request_module_reports(
        &self,
        round: &Round,
        tasks: &[TaskId],
        finished: &[TaskId],
    ) -> BTreeMap<NodeId, ModuleReport> {
        let request_report = async |id: NodeId| {
            if id == self.me {
                return Some((id, self.report_modules(tasks, finished)?));
            }
            match self.rpc.call(id, Call::AuditModules { tasks: tasks.to_vec(), finished: finished.to_vec() }).await {
                Ok(PeerResponse::ModuleReport(report)) => Some((id, report?)),
                _ => None,
            }
        };
        join_all(round.reports.keys().map(|id| request_report(*id))).await.into_iter().flatten().collect()
    }
}

/// For each module, the newest task that a majority of the voters has finished.
fn finished_by_quorum(reports: &BTreeMap<NodeId, ModuleReport>, voters: &BTreeSet<NodeId>) -> Vec<TaskId> {
    let mut by_module: BTreeMap<_, Vec<TaskId>> = BTreeMap::new();
    for task in voters.iter().filter_map(|id| reports.get(id)).flat_map(|report| &report.newest) {
        by_module.entry(task.module).or_default().push(*task);
    }
    let of_majority = |mut tasks: Vec<TaskId>| {
        tasks.sort_unstable();
        tasks.into_iter().nth_back(voters.len() / 2)
    };
    by_module.into_values().filter_map(of_majority).collect()
}
