//! `raftlet cluster upgrade`: raises the cluster's feature level once all members run this release. Nodes can't be
//! downgraded afterwards. `program/src/feature.rs` lists what each level enables.

use std::sync::Arc;
use std::time::Duration;

use raftlet_contract::CLUSTER;
use raftlet_entry::{Kind, LEVEL, Upgrade};
use raftlet_program::ChangeError;
use raftlet_program::Rejection;
use raftlet_raft::Build;
use raftlet_state::{Activation, ChangeResult, State, generate_secret};
use tokio::time::sleep;

use super::deploy::Deployer;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Peers whose client URLs are known are only queried on every nth poll.
const POLLS_PER_REFRESH: u64 = 5;

impl Deployer {
    /// Upgrades the cluster, and returns once this node has applied the entry. Returns None if it is up to date.
    ///
    /// # Errors
    /// The upgrade was rejected, or its outcome is unknown.
    pub async fn upgrade(&self) -> Result<Option<Arc<ChangeResult>>, ChangeError> {
        let mut upgrade = self.latest();
        if is_done(&self.view.borrow(), &upgrade) {
            return Ok(None);
        }
        if !self.view.borrow().has_secret() {
            upgrade.secret = self.compiler.seal(&generate_secret())?;
        }
        let local = Build::local();
        let others = self.consensus.builds().await.into_iter().filter_map(|(node, build)| match build {
            Ok(build) if build.is_same(&local) => None,
            Ok(build) => Some(format!("node {node} runs raftlet {}", build.version)),
            Err(reason) => Some(format!("node {node} is unreachable: {reason}")),
        });
        let others: Vec<String> = others.collect();
        if !others.is_empty() {
            let (others, version) = (others.join("; "), &local.version);
            return Err(format!(
                "all members must run raftlet {version} and be reachable, but {others}; nothing has changed"
            )
            .into());
        }
        self.prepare_modules(&upgrade.engine).await?;
        self.change(self.new_id(), Kind::Upgrade, upgrade.to_bytes()).await.map(Some)
    }

    /// Has all voters recompile the modules for the new engine before the upgrade is logged. Otherwise they would serve
    /// nothing while they compile.
    async fn prepare_modules(&self, engine: &str) -> Result<(), Rejection> {
        let state = self.view.borrow().clone();
        for active in state.mounts.iter().map(|mount| &mount.module.active.activation) {
            if active.limits.of_engine(engine) != active.limits.of_engine(&active.engine) {
                let next = Activation { engine: engine.into(), ..active.clone() };
                let prepared = self.prepare(self.new_id(), &next, true).await;
                prepared.map_err(|reason| format!("can't recompile the module at {}: {reason}", active.path))?;
            }
        }
        Ok(())
    }

    /// Replaces the cluster secret, after the key that encrypted it has been rotated.
    ///
    /// # Errors
    /// The change was rejected, or its outcome is unknown.
    pub async fn renew_secret(&self) -> Result<(), ChangeError> {
        let level = self.view.borrow().level;
        if !self.view.borrow().has_secret() {
            return Ok(());
        }
        let upgrade = Upgrade { level, engine: String::new(), secret: self.compiler.seal(&generate_secret())? };
        self.change(self.new_id(), Kind::Upgrade, upgrade.to_bytes()).await.map(drop)
    }

    /// Describes the pending upgrade and the nodes that it waits for, as far as this node knows. Returns None if the
    /// cluster is up to date.
    pub fn upgrade_hint(&self) -> Option<String> {
        let (state, local) = (self.view.borrow().clone(), Build::local());
        if !state.is_bootstrapped() || is_done(&state, &self.latest()) {
            return None;
        }
        let gain = match local.level > state.level {
            true => format!("raises the feature level from {} to {}", state.level, local.level),
            false => "switches all modules to the new WebAssembly engine".into(),
        };
        let members = self.consensus.status().members.into_iter();
        let others = members.filter_map(|(node, ..)| match self.consensus.build_of(node) {
            Some(build) if build.is_same(&local) => None,
            Some(build) => Some(format!("node {node} runs {}", build.version)),
            None => Some(format!("node {node} has not reported its version yet")),
        });
        let others: Vec<String> = others.collect();
        Some(match others.is_empty() {
            true => format!("`raftlet cluster upgrade` {gain}; after that, no node can be downgraded"),
            false => format!(
                "`raftlet cluster upgrade` {gain}, once all nodes run raftlet {}: {}",
                local.version,
                others.join(", ")
            ),
        })
    }

    /// Background task: polls the peers for their versions while an upgrade is pending, and for their client URLs if a
    /// module requests the `raftlet-cluster` header.
    pub(super) async fn poll_peers(self: Arc<Self>) {
        for poll in 0_u64.. {
            let is_done = is_done(&self.view.borrow(), &self.latest());
            // A peer may have restarted with another address.
            let is_due = poll % POLLS_PER_REFRESH == 0 || !self.are_clients_urls_known();
            if !is_done || is_due && self.is_cluster_header_requested() {
                self.consensus.builds().await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn is_cluster_header_requested(&self) -> bool {
        let requested = self.view.borrow().request_headers(None);
        requested.is_some_and(|requested| requested.iter().any(|name| name == CLUSTER))
    }

    fn are_clients_urls_known(&self) -> bool {
        self.consensus.status().members.iter().all(|(node, ..)| self.consensus.client_url_of(*node).is_some())
    }

    fn latest(&self) -> Upgrade {
        Upgrade { level: LEVEL, engine: self.compiler.identity(LEVEL).into(), secret: Vec::new() }
    }
}

fn is_done(state: &State, upgrade: &Upgrade) -> bool {
    let is_ours = |engine: &String| *engine == upgrade.engine;
    state.level >= upgrade.level && state.mounts.iter().all(|mount| is_ours(&mount.module.active.activation.engine))
}
