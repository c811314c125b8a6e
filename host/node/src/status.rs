//! Reports on a node: its status document, its readiness and its metrics. Only reads the state of the other components.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use raftlet_admin::MemoryStatus;
use raftlet_admin::{DiskStatus, MemberRole, QuarantineStatus, Status, UnreadyStatus};
use raftlet_admin::{Node, Overview};
use raftlet_budget::memory;
use raftlet_entry::{Member, NodeId, Role};
use raftlet_program::Rejection;
use raftlet_program::{RequestError, Scope};
use raftlet_raft::AppliedByQuorum;
use raftlet_raft::Listed;
use raftlet_raft::clock::now_ms;
use raftlet_state::{Mount, State};
use sd_notify::NotifyState;

use crate::VERSION;
use crate::service::Service;
use crate::status_types::{hold_status, module_status, visible_mounts};

/// The apply lag, in entries, above which a node is not ready. Even at full load, a heartbeat interval has fewer entries.
const READY_LAG_MAX: u64 = 1000;
/// A disk that takes longer than this for one write is considered stalled.
const DISK_WRITE_MAX: Duration = Duration::from_secs(3);
/// How far the cluster's clock may be ahead of this machine's without a warning.
pub const CLOCK_AHEAD_MAX: Duration = Duration::from_secs(60);
const READY_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// How many committed entries follow the last one that the module has applied.
fn lag(state: &State, mount: &Mount, commit_index: u64) -> u64 {
    let applied = mount.lag.map_or(state.applied_index(), |lag| lag.applied.log_id.index);
    commit_index.max(state.applied_index()).saturating_sub(applied)
}

/// Whether a module has yet to apply an entry that a quorum has. A few tasks don't count, however long they take: the
/// nodes never finish those of a slow module at the same time.
fn is_far_behind(state: &State, expected: &AppliedByQuorum) -> bool {
    let admitted = raftlet_group::admitted_tasks(state);
    let lags = |mount: &Mount| {
        mount.lag.is_some_and(|lag| lag.tasks > admitted && lag.applied.log_id.index < expected.of_module(mount.path()))
    };
    expected.all.saturating_sub(state.applied_index()) > admitted as u64 || state.mounts.iter().any(|mount| lags(mount))
}

impl Service {
    pub(super) async fn nodes(&self) -> Vec<Node> {
        let node = |Listed { id, address, state, replaces, behind, answers }| Node {
            id,
            address,
            state: state.into(),
            replaces,
            behind,
            answers,
        };
        self.group.consensus.members.list_from_leader().await.into_iter().map(node).collect()
    }

    pub(super) async fn build_overview(&self, scope: Option<&Scope>) -> Overview {
        Overview {
            nodes: self.nodes().await,
            status: self.build_status(scope, false),
            low_on_disk: self.group.consensus.low_on_disk(),
            schedule: None,
            log: None,
        }
    }

    /// With a `scope`, lists only the modules that serve it. A brief status lists none.
    pub(super) fn build_status(&self, scope: Option<&Scope>, is_brief: bool) -> Status {
        let raft = self.group.consensus.status();
        let state = self.group.view.borrow().clone();
        let health = self.group.gate.health();
        let role = |votes| if votes { MemberRole::Voter } else { MemberRole::Learner };
        // Raft's metrics were read first, so the state can be ahead of them.
        let commit_index = raft.committed_index.max(state.applied_index());
        let lag = |mount: &Mount| (mount.path().to_owned(), lag(&state, mount, commit_index));
        let listed = || visible_mounts(&state, scope).take_while(|_| !is_brief);
        Status {
            node_id: self.process.config.id,
            role: raft.role.into(),
            leader_id: raft.leader.filter(|_| self.group.consensus.contact.outage().is_none()),
            term: raft.term,
            last_log_index: raft.last_log_index,
            commit_index: raft.last_log_index.map(|_| commit_index),
            applied_index: state.applied.map(|l| l.index),
            snapshot_index: raft.snapshot_index,
            commands: state.first_command - 1,
            modules: listed().map(module_status).collect(),
            module_lag: listed().map(lag).collect(),
            // The digest is unknown while a module is lagging.
            state_digest: state.settled_digest.map_or_else(String::new, hex::encode),
            members: (raft.members.into_iter())
                .map(|(id, member, votes)| raftlet_admin::Member {
                    id,
                    peer_address: member.address,
                    client_url: self.group.consensus.client_url_of(id),
                    role: role(votes),
                    version: self.group.consensus.build_of(id).map(|build| build.version),
                })
                .collect(),
            version: VERSION.into(),
            commit: self.process.commit.into(),
            engine: self.process.engine.identity(state.level).into(),
            level: state.level,
            upgrade: self.group.deployer.upgrade_hint(),
            cluster_id: raft.cluster.map_or_else(String::new, |c| format!("{c:016x}")),
            boot_id: format!("{:016x}", self.group.batcher.boot()),
            uptime_seconds: self.process.started.elapsed().as_secs(),
            clock_ahead_ms: self.clock_ahead().as_millis() as u64,
            schedule_paused: state.is_paused,
            queue_bytes: self.group.batcher.queue_bytes() as u64,
            unready: self.unready(),
            hold: hold_status(&health),
            quarantine: health.quarantine.map(|q| QuarantineStatus {
                what: q.what.to_string(),
                index: q.index,
                ours: q.ours,
                theirs: q.theirs,
                time_ms: q.time_ms,
            }),
            disk: self.disk(),
            memory: self.memory(),
            admin_address: self.process.admin_address.map(|a| a.to_string()),
        }
    }

    /// Returns the reason if this node cannot serve requests now.
    pub(super) fn check_readiness(&self) -> Result<(), Rejection> {
        let raft = self.group.consensus.status();
        if let Some(reason) = raft.failed {
            return Err(format!("Raft has stopped on this node: {reason}").into());
        }
        if raft.cluster.is_none() {
            return Err(
                format!("this node has not joined a cluster yet: {}", self.group.consensus.join_status()).into()
            );
        }
        if self.group.consensus.proposals.is_bootstrapping() {
            return Err(format!("the cluster is still bootstrapping: {}", self.group.consensus.join_status()).into());
        }
        self.group.gate.may_serve()?;
        if let Some(poison) = self.group.gate.health().poison {
            return Err(poison.to_string().into());
        }
        if let Some(reason) = self.group.space.state().persistent_shortage() {
            return Err(format!("the disk is nearly full, so this node serves only reads: {reason}").into());
        }
        if let Some(progress) = self.group.consensus.snapshot_progress() {
            return Err(progress.into());
        }
        let state = self.group.view.borrow().clone();
        if !state.is_bootstrapped() {
            return Err("no module is active yet".into());
        }
        if raft.leader.is_none() {
            return Err("no leader is known".into());
        }
        if let Some(reason) = self.group.consensus.contact.outage() {
            return Err(reason.into());
        }
        let busy_for = self.group.log.busy_for();
        if busy_for > DISK_WRITE_MAX {
            return Err(format!("a disk write has been stalled for {} s", busy_for.as_secs()).into());
        }
        if self.follows_bootstrap() {
            return Err("the cluster is still bootstrapping: the first node is waiting for the others to join".into());
        }
        if !self.group.has_caught_up() {
            return Err(RequestError::Starting.to_string().into());
        }
        let behind = raft.committed_index.saturating_sub(state.applied_index());
        if behind > READY_LAG_MAX {
            return Err(format!("this node has {behind} committed entries left to apply").into());
        }
        let tolerance = self.process.config.settings.limits.request_timeout / 2;
        let expected = self.group.consensus.applied_by_quorum(tolerance);
        if is_far_behind(&state, &expected) {
            // Without the path, because anybody may read this.
            return Err(format!(
                "a module on this node is more than {} behind the other nodes; see module_lag in /_/status",
                humantime::format_duration(tolerance)
            )
            .into());
        }
        // A permanent learner is ready without a vote.
        let waits = |(id, member, votes): &(NodeId, Member, bool)| {
            *id == self.process.config.id && !votes && member.role == Role::Voter
        };
        if raft.members.iter().any(waits) {
            return Err("this node is catching up and is not a voter yet".into());
        }
        Ok(())
    }

    /// Updates the gauges and returns all metrics as OpenMetrics text.
    pub(super) fn encode_metrics(&self, scope: Option<&Scope>) -> String {
        let raft = self.group.consensus.status();
        let state = self.group.view.borrow().clone();
        let m = &self.process.metrics;
        m.applied_index.set(state.applied_index());
        m.term.set(raft.term);
        m.is_leader.set(u64::from(raft.role == "leader"));
        m.ready.set(u64::from(self.check_readiness().is_ok()));
        m.schedule_paused.set(u64::from(state.is_paused));
        let certificate = self.process.config.security.tls_cert.as_deref();
        m.tls_certificate_expiry.set(certificate.and_then(raftlet_http::certificate_expiry).unwrap_or(0));
        m.snapshots.purged_index.set(raft.purged_index.unwrap_or(0));
        m.queue_bytes.set(self.group.batcher.queue_bytes() as u64);
        let values = |mount @ Mount { map, idempotency, .. }: &Mount| {
            let (lag, tasks) = (lag(&state, mount, raft.committed_index), mount.lag.map_or(0, |lag| lag.tasks));
            let quota = mount.module.active.activation.limits.store_bytes_max;
            [map.len(), map.bytes(), quota, idempotency.keys(), idempotency.bytes(), lag, tasks as u64]
        };
        let module_values = visible_mounts(&state, scope).map(|mount| (mount.path(), values(mount)));
        let log = self.group.log.metrics();
        m.log.entries.set(log.entries.load(Relaxed));
        m.log.bytes.set(log.bytes.load(Relaxed));
        m.log.fsyncs.set(log.fsyncs.load(Relaxed));
        m.log.fsync_seconds.set(log.fsync_us.load(Relaxed) as f64 / 1e6);
        m.log_lines_dropped.set(self.process.dropped.dropped_lines() as u64);
        let disk = self.disk();
        m.disk_free_bytes.set(disk.free_bytes);
        m.disk_used_bytes.set(disk.used_bytes);
        m.memory_alarm.set(u64::from(!self.memory().alarm.is_empty()));
        m.disk_low.set(u64::from(disk.low));
        m.log.tail_bytes.set(log.tail_bytes.load(Relaxed));
        m.encode(module_values)
    }

    /// Why this node is not ready, and since when.
    fn unready(&self) -> Option<UnreadyStatus> {
        let reason = self.check_readiness().err();
        let mut since = self.unready_since.lock();
        *since = reason.is_some().then(|| since.unwrap_or_else(now_ms));
        Some(UnreadyStatus { reason: reason?.into(), since_ms: (*since)? })
    }

    /// Polls readiness forever, which keeps `unready_since` accurate, and reports changes to the log and to systemd.
    pub(super) async fn watch_readiness(self: Arc<Self>) {
        let mut was_ready = None;
        let (mut reported, mut was_started) = (String::new(), false);
        let mut clock_was_right = true;
        loop {
            let ahead = self.clock_ahead();
            if clock_was_right && ahead > CLOCK_AHEAD_MAX {
                tracing::warn!(
                    "the cluster's clock is {} ahead of this machine's: expiry and scheduled requests are delayed until it catches up",
                    humantime::format_duration(Duration::from_secs(ahead.as_secs()))
                );
            }
            clock_was_right = ahead <= CLOCK_AHEAD_MAX;
            let subscription_error =
                self.group.gate.may_serve().err().map(String::from).or_else(|| self.group.consensus.contact.outage());
            self.subscription_error.send_if_modified(|before| {
                before.is_some() != subscription_error.is_some() && {
                    *before = subscription_error;
                    true
                }
            });
            let unready = self.unready();
            let is_ready = Some(unready.is_none());
            let status = unready.as_ref().map_or("ready", |unready| &unready.reason);
            let is_started = unready.is_none() || self.waits_for_others();
            if (status, is_started) != (&reported, was_started) {
                // Report "started" without waiting for a quorum: systemd may start the other nodes only after this one.
                let ready = is_started.then_some(NotifyState::Ready);
                let _ = sd_notify::notify(
                    &[Some(NotifyState::Status(status)), ready].into_iter().flatten().collect::<Vec<_>>(),
                );
                (reported, was_started) = (status.to_owned(), is_started);
            }
            if is_ready != was_ready {
                match unready {
                    None => tracing::info!("this node is ready"),
                    Some(unready) => tracing::info!("this node is not ready: {}", unready.reason),
                }
                was_ready = is_ready;
            }
            tokio::time::sleep(READY_CHECK_INTERVAL).await;
        }
    }

    /// Whether this node can make no progress without other nodes. A short absence of the leader does not count.
    fn waits_for_others(&self) -> bool {
        let consensus = &self.group.consensus;
        let is_joining = consensus.status().cluster.is_none() || consensus.proposals.is_bootstrapping();
        is_joining || self.follows_bootstrap() || consensus.contact.outage().is_some()
    }

    /// Whether the leader seems to be bootstrapping: it has given no read index, and its entries have no timestamps.
    fn follows_bootstrap(&self) -> bool {
        let state = self.group.view.borrow();
        !self.group.has_caught_up() && state.is_bootstrapped() && state.time_ms == 0
    }

    fn clock_ahead(&self) -> Duration {
        Duration::from_millis(self.group.view.borrow().time_ms.saturating_sub(now_ms()))
    }

    fn memory(&self) -> MemoryStatus {
        let memory::Usage { used_bytes, limit_bytes } = memory::latest();
        let mut alarm = self.group.view.borrow().memory_alarm.nodes.clone();
        alarm.extend(self.group.rejects_growth().then_some(self.process.config.id));
        MemoryStatus { used_bytes, limit_bytes, alarm: alarm.into_iter().collect() }
    }

    fn disk(&self) -> DiskStatus {
        let state = self.group.space.state();
        let quota_bytes = self.process.config.settings.disk.quota_bytes;
        DiskStatus {
            free_bytes: state.free_bytes,
            used_bytes: state.used_bytes,
            quota_bytes: (quota_bytes > 0).then_some(quota_bytes),
            low: state.shortage.is_some(),
        }
    }
}
