//! Compares the modules that are ahead of the cluster's digest chain, so that a slow module doesn't delay the check for
//! the others. Each node names its newest task of each such module, and then all report their digests after those tasks.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use raftlet_entry::NodeId;
use raftlet_state::health::What;
use raftlet_state::{Short, TaskId};
use serde::{Deserialize, Serialize};

use super::majority::{Decision, decide};
use super::round::Round;
use super::{Audit, NoMajority, Outcome};
use crate::network::message::{Call, PeerReply};

/// A node's response to [`Call::AuditModules`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ModuleReport {
    /// Each module's last task, if the cluster's chain doesn't include it yet.
    pub newest: Vec<TaskId>,
    /// The module's digest after each requested task, in request order.
    pub digests: Vec<Option<Short>>,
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
    pub async fn judge_module(&self, task: TaskId, right: Short) {
        let ours = self.gate.modules().get(task);
        if let Some(ours) = ours.filter(|ours| *ours != right) {
            self.enter_quarantine(What::Chain, task.index, ours, right).await;
        }
    }

    /// Compares the members that have responded in this round, and sends the verdicts.
    pub(super) async fn compare_modules(&self, round: &Round) -> Outcome {
        // Nodes of earlier releases don't know the call. They are gone once a module has a digest.
        if self.gate.modules().recorded == 0 {
            return Outcome::Settled;
        }
        let first = self.ask_modules(round, &[], &[]).await;
        let tasks: BTreeSet<TaskId> = first.values().flat_map(|report| &report.newest).copied().collect();
        let tasks = Vec::from_iter(tasks);
        if tasks.is_empty() {
            return Outcome::Settled;
        }
        let reports = self.ask_modules(round, &tasks, &finished_by_quorum(&first, &round.voters)).await;
        let sound_voters: BTreeSet<NodeId> = round.sound_voters().collect();
        let can_break_tie = |id: &NodeId, heard: &[(NodeId, Short)]| {
            sound_voters.contains(id) && heard.iter().all(|(other, _)| other != id)
        };
        let (mut verdicts, mut split) = (BTreeMap::new(), None);
        for (at, task) in tasks.into_iter().enumerate() {
            let digest = |(id, report): (&NodeId, &ModuleReport)| Some((*id, (*report.digests.get(at)?)?));
            let heard: Vec<_> = reports.iter().filter_map(digest).collect();
            let of_voters: Vec<_> = heard.iter().filter(|(id, _)| round.voters.contains(id)).copied().collect();
            match decide(&of_voters, round.voters.len()) {
                Decision::Right { right, .. } => {
                    verdicts.extend(heard.iter().filter(|(_, own)| *own != right).map(|(id, _)| (*id, (task, right))));
                }
                // A voter that has responded can break the tie once it has finished the task.
                Decision::Split(_) if reports.keys().any(|id| can_break_tie(id, &heard)) => {}
                Decision::Split(held) => {
                    split = split.or(Some((heard, NoMajority::new(What::Chain, task.index, &held))))
                }
                Decision::Unknown => {}
            }
        }
        self.leadership.unfit().extend(verdicts.keys());
        // This node comes last, because it may have to give up leadership.
        let own = verdicts.remove(&self.me);
        let tell = |(id, (task, right))| self.calls.call(id, Call::ModuleVerdict { task, right });
        join_all(verdicts.into_iter().map(tell)).await;
        if let Some((task, right)) = own {
            self.judge_module(task, right).await;
        }
        let Some((heard, split)) = split else { return Outcome::Open };
        // The cluster's chain differs at that index too, so its comparison resolves the doubt.
        self.stop_all(&heard, split).await;
        Outcome::Doubtful
    }

    async fn ask_modules(
        &self,
        round: &Round,
        tasks: &[TaskId],
        finished: &[TaskId],
    ) -> BTreeMap<NodeId, ModuleReport> {
        let ask = async |id: NodeId| {
            if id == self.me {
                return Some((id, self.report_modules(tasks, finished)?));
            }
            match self.calls.call(id, Call::AuditModules { tasks: tasks.to_vec(), finished: finished.to_vec() }).await {
                Ok(PeerReply::ModuleReport(report)) => Some((id, report?)),
                _ => None,
            }
        };
        join_all(round.reports.keys().map(|id| ask(*id))).await.into_iter().flatten().collect()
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
