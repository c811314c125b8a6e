//! Memory backpressure: watches this node's memory, and raises and clears its part of the memory alarm.
//! `host/state/src/cluster/memory_alarm.rs` has the replicated side.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::BoxFuture;
use raftlet_budget::memory::{self, Usage};
use raftlet_contract::Method;
use raftlet_entry::{Kind, NodeId};
use raftlet_program::Feature;
use raftlet_program::{is_cleanup, is_etcd_call};
use raftlet_state::AlarmChange;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::Group;

/// In percent of the limit: where old states for dry runs are dropped, and where the alarm is cleared and raised.
const TIGHT: u64 = 50;
const LOW: u64 = 75;
const HIGH: u64 = memory::ALARM_PERCENT;
/// The alarm also ends after this time below `HIGH`, because a short peak can leave the usage above `LOW`.
const CALM: Duration = Duration::from_secs(10);
/// The leader clears the alarm of a node that has been unreachable for this long.
const ABSENCE_MAX: Duration = Duration::from_secs(30);
const RETRY: Duration = Duration::from_secs(1);

/// Decides whether the node is low on memory.
///
/// Deleted data leaves holes in the heap, which new data can fill but the kernel doesn't get back. So the alarm also ends when a tenth
/// of the data is gone, and then returns only once the usage rises again.
#[derive(Default)]
struct Pressure {
    /// While the node is low: the most data that it has had since.
    data_bytes: Option<u64>,
    /// The usage up to which the heap is assumed to have holes.
    tolerated_bytes: u64,
}

impl Pressure {
    fn is_low(&mut self, usage: Usage, data_bytes: u64) -> bool {
        let (used, has_spare) = (usage.used_bytes, usage.spare_bytes() > 0);
        let margin = used.saturating_add(usage.percent(3));
        self.tolerated_bytes = self.tolerated_bytes.min(margin);
        self.data_bytes = match self.data_bytes {
            Some(_) if used < usage.percent(LOW) => None,
            Some(before) if before.saturating_sub(data_bytes) > (before / 10).max(usage.percent(1)) && has_spare => {
                self.tolerated_bytes = margin;
                None
            }
            Some(before) => Some(before.max(data_bytes)),
            None => (used >= usage.percent(HIGH).max(self.tolerated_bytes) || !has_spare).then_some(data_bytes),
        };
        self.data_bytes.is_some()
    }
}

impl Group {
    /// Whether this node must reject all writes but cleanup before they are logged: it is low on memory, and there is no alarm in
    /// the log, or that hasn't been enough.
    pub fn rejects_growth(&self) -> bool {
        self.rejects_growth.load(Relaxed)
    }

    /// Whether a request is logged despite [`Group::rejects_growth`]. With the alarm in the log, an etcd module admits only those
    /// transactions that add nothing.
    pub fn is_cleanup(&self, method: Method, path: &str) -> bool {
        is_cleanup(method, path) || is_etcd_call(path) && self.view.borrow().memory_alarm.since.is_some()
    }

    /// Runs until it is dropped.
    pub fn watch_memory(self: Arc<Self>) -> BoxFuture<'static, ()> {
        let (is_low, changes) = watch::channel(false);
        Box::pin(async move { _ = tokio::join!(biased; self.measure_memory(is_low), self.log_alarms(changes)) })
    }

    async fn measure_memory(&self, reported: watch::Sender<bool>) {
        let (mut pressure, mut last_high) = (Pressure::default(), Instant::now());
        loop {
            let (usage, state) = (memory::measure(self.config.settings.memory_limit_bytes), self.view.borrow().clone());
            let data_bytes = state.mounts.iter().map(|mount| mount.map.bytes() + mount.idempotency.bytes()).sum();
            if usage.bytes_until_alarm() == 0 {
                last_high = Instant::now();
            } else if last_high.elapsed() > CALM {
                pressure.data_bytes = None;
            }
            let is_low = pressure.is_low(usage, data_bytes);
            self.rejects_growth
                .store(is_low && (state.memory_alarm.since.is_none() || usage.spare_bytes() == 0), Relaxed);
            drop(state);
            if reported.send_if_modified(|before| std::mem::replace(before, is_low) != is_low) {
                let usage = format!("{} of {} MiB", usage.used_bytes >> 20, usage.limit_bytes >> 20);
                match is_low {
                    true => {
                        tracing::warn!("this node is low on memory ({usage}), so writes that add data are rejected")
                    }
                    false => tracing::info!("this node is no longer low on memory ({usage})"),
                }
            }
            if usage.used_bytes > usage.percent(TIGHT) {
                self.deployer.recent_states.clear();
            }
            memory::release(usage.used_bytes > usage.percent(LOW));
            // Soon enough for a growth of 2 MiB per millisecond.
            let ms = usage.bytes_until_alarm() >> 21;
            sleep(Duration::from_millis(ms.clamp(20, 1_000))).await;
        }
    }

    async fn log_alarms(&self, mut is_low: watch::Receiver<bool>) {
        let (own, mut absent) = (self.config.id, BTreeMap::<NodeId, Instant>::new());
        loop {
            let (is_raised, mut nodes) = (*is_low.borrow_and_update(), self.view.borrow().memory_alarm.nodes.clone());
            let mut changes =
                Vec::from_iter((nodes.remove(&own) != is_raised).then_some(AlarmChange { node: own, is_raised }));
            let members = self.consensus.members.list();
            let member = |node: &NodeId| members.iter().find(|member| member.id == *node);
            nodes.retain(|node| member(node).is_none_or(|member| member.answers == Some(false)));
            absent.retain(|node, _| nodes.contains(node));
            nodes.retain(|node| {
                member(node).is_none() || absent.entry(*node).or_insert_with(Instant::now).elapsed() > ABSENCE_MAX
            });
            changes.extend(nodes.into_iter().map(|node| AlarmChange { node, is_raised: false }));
            // A node that replays its log would clear an alarm that it is about to need.
            changes.retain(|change| {
                self.view.borrow().has(Feature::MemoryAlarm) && (change.is_raised || self.has_caught_up())
            });
            for change in changes {
                drop(self.deployer.propose(self.deployer.new_id(), Kind::MemoryAlarm, change.to_bytes()).await);
            }
            drop(timeout(RETRY, is_low.changed()).await);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alarm_ends_when_memory_or_data_is_freed() {
        let mut pressure = Pressure::default();
        for (step, (used_bytes, data_bytes, is_low)) in [
            (790, 600, false),
            (800, 610, true),
            (760, 610, true),
            (740, 610, false),
            (810, 620, true),
            (810, 580, true),
            // The heap has holes, which are filled again.
            (810, 400, false),
            (820, 600, false),
            (840, 640, true),
            // Too close to the limit to try that.
            (930, 100, true),
            (500, 100, false),
            (800, 600, true),
        ]
        .into_iter()
        .enumerate()
        {
            assert_eq!(pressure.is_low(Usage { used_bytes, limit_bytes: 1_000 }, data_bytes), is_low, "step {step}");
        }
        assert!(!Pressure::default().is_low(Usage::default(), 5), "the limit is unknown");
    }
}
