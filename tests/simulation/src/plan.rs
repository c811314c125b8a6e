//! What a seed decides before its run. Each seed leaves out about half of the kinds of work and of faults, so that the others
//! happen often enough to interact ("swarm testing").

use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use raftlet_config::{Batching, RaftTiming, Settings};

use crate::work::{clients, faults, members, operators};

pub static PLAN: LazyLock<Plan> = LazyLock::new(|| if is_exact() { Plan::exact() } else { Plan::choose() });
/// If set, each packet takes this long, nothing else takes time, and all limits and settings are those of production.
pub static EXACT_DELAY_MS: OnceLock<u64> = OnceLock::new();

pub fn is_exact() -> bool {
    EXACT_DELAY_MS.get().is_some()
}

#[derive(Debug)]
pub struct Plan {
    pub nodes: usize,
    /// Whether the cluster bootstraps with `--seeds` or with `--peers`.
    pub uses_seeds: bool,
    pub has_faults_during_bootstrap: bool,
    /// How long the faults last.
    pub duration_ms: u64,
    pub heartbeat_ms: u64,
    pub requests: Mix<clients::Kind>,
    pub changes: Mix<operators::Kind>,
    pub member_changes: Mix<members::Kind>,
    pub faults: Mix<faults::Kind>,
    pub faults_at_once: usize,
    /// How much the log grows between two snapshots.
    pub snapshot_bytes: usize,
    /// The longest delays without a fault.
    pub network_ms: u64,
    pub disk_ms: u64,
    pub thread_ms: u64,
    /// A connection with this many packets in flight blocks its writer.
    pub packets_max: usize,
    pub idempotency_window_ms: u64,
}

/// The kinds of some activity, and the mean time between two of them.
#[derive(Debug)]
pub struct Mix<T> {
    pub kinds: Vec<T>,
    interval_ms: u64,
}

impl<T: Copy> Mix<T> {
    fn choose(always: &[T], optional: &[T], intervals_ms: &[u64]) -> Self {
        let kinds = always.iter().chain(optional.iter().filter(|_| fastrand::bool())).copied().collect();
        Mix { kinds, interval_ms: pick(intervals_ms) }
    }

    /// Waits until the next one is due. Returns `None` once the faults have ended.
    pub async fn next(&self) -> Option<T> {
        sleep_ms(fastrand::u64(..=2 * self.interval_ms)).await;
        fastrand::choice(&self.kinds).copied().filter(|_| !faults::have_ended())
    }
}

impl Plan {
    fn exact() -> Plan {
        Plan { nodes: 3, uses_seeds: false, disk_ms: 0, thread_ms: 0, packets_max: usize::MAX, ..Plan::choose() }
    }

    fn choose() -> Plan {
        Plan {
            nodes: pick(&[1, 2, 3, 3, 3, 3, 3, 4, 5, 5]),
            uses_seeds: fastrand::bool(),
            has_faults_during_bootstrap: one_in(3),
            duration_ms: pick(&[8_000, 12_000, 20_000]),
            heartbeat_ms: pick(&[50, 100, 100, 200]),
            requests: Mix::choose(&clients::KINDS[..2], &clients::KINDS, &[60, 120, 250]),
            changes: Mix::choose(&operators::KINDS[..2], &operators::KINDS, &[200, 400, 1_500]),
            member_changes: if one_in(4) {
                Mix::choose(&[], &[], &[0])
            } else {
                Mix::choose(&[pick(&members::KINDS); 2], &members::KINDS, &[100, 800])
            },
            faults: Mix::choose(&faults::main_kinds(), &faults::KINDS, &[200, 600, 1_500]),
            faults_at_once: pick(&[1, 2, 2, 3]),
            snapshot_bytes: pick(&[1, 1, 1, 8 << 10, 1 << 20]),
            network_ms: pick(&[0, 2, 8]),
            disk_ms: pick(&[0, 2, 8]),
            thread_ms: pick(&[0, 2, 10]),
            packets_max: pick(&[3, 1_000]),
            idempotency_window_ms: pick(&[2_000, 600_000]),
        }
    }

    /// Each node has settings of its own, except for Raft's timing and the log's size. Some are below what the flags allow.
    pub fn adjust(&self, settings: &mut Settings) {
        // The real disk's free space must not matter.
        settings.disk.free_min_bytes = 0;
        if is_exact() {
            return;
        }
        let millis = |choices: &[u64]| Duration::from_millis(pick(choices));
        let heartbeat = Duration::from_millis(self.heartbeat_ms);
        settings.raft = RaftTiming { heartbeat, election_min: 3 * heartbeat, election_max: 6 * heartbeat };
        settings.batching.mode = pick(&[Batching::Adaptive, Batching::Adaptive, Batching::Fixed, Batching::Off]);
        settings.batching.max_ops = pick(&[2, 1_024]);
        settings.limits.request_timeout = millis(&[1_000, 3_000, 10_000]);
        settings.snapshots.log_bytes = self.snapshot_bytes;
        settings.snapshots.bandwidth = pick(&[0, 64 << 10]);
        settings.checks.audit_interval = millis(&[300, 1_000]);
        settings.checks.checkpoint_interval = millis(&[0, 2_000]);
    }
}

pub fn pick<T: Copy>(choices: &[T]) -> T {
    choices[fastrand::usize(..choices.len())]
}

pub fn one_in(times: u32) -> bool {
    fastrand::u32(..times) == 0
}

pub async fn sleep_ms(ms: u64) {
    tokio::time::sleep(Duration::from_millis(ms)).await;
}
