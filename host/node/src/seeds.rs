//! `--seeds`: nodes that all have the same command line, as the pods of a StatefulSet do.
//!
//! An empty node has no ID until it joins with an invitation, so it can't reuse one. The first seed creates a cluster only
//! while every other seed says that it is empty too, so one surviving data directory prevents a second cluster, even if its
//! node is down. Its bootstrap then invites the others. Later, only an operator does.

use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use futures_util::future::join_all;
use raftlet_config::{ConfigError, NodeConfig};
use raftlet_group::LOG_DIR;
use raftlet_raft::identity::{Identity, IdentityError};
use raftlet_raft::{Bootstrap, joining, seed};
use tokio::time::{sleep, timeout};

use crate::joining::{advertised, is_member, join};
use crate::probes::Health;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Waits until an empty node has joined a cluster, or may create one. In that case it sets `bootstrap`.
pub async fn discover(config: &mut NodeConfig, health: &Health) -> anyhow::Result<()> {
    if config.seeds.0.is_empty() {
        return Ok(());
    }
    let (seeds, own) = (config.seeds.0.clone(), advertised(config)?);
    let error = |text: &str| ConfigError(text.into());
    let has_only_seeds = config.id == 0 && config.peers.is_empty() && !config.bootstrap;
    ensure!(has_only_seeds, error("--seeds replaces --id, --peers and --bootstrap; remove them"));
    if !is_member(config) && config.join.is_none() {
        ensure!(
            seeds.contains(&own),
            error(&format!("--seeds must include this node's address {own}; see --advertise"))
        );
        check_empty(&config.dir)?;
    }
    while !is_member(config) && config.join.is_none() {
        let invitation = tokio::select! {
            invitation = seed::wait_for_invitation(super::bind_peers(config)?, &seeds) => invitation,
            () = may_bootstrap(&seeds, &own, health) => {
                tracing::info!("all seeds are empty, so this node creates the cluster");
                config.bootstrap = true;
                break;
            }
        };
        health.set_waiting(Some("it is joining the cluster".into()));
        match timeout(seed::JOIN_TIMEOUT, join(config, &invitation)).await {
            Ok(Ok(())) => {}
            Ok(Err(reason)) => tracing::warn!("{reason:#}"),
            Err(_) => tracing::warn!("no member has admitted this node; the cluster may have lost its quorum"),
        }
    }
    health.set_waiting(None);
    if !config.bootstrap {
        // It is only for the node that creates the cluster.
        config.module = None;
    }
    Ok(())
}

/// A directory whose identity file is damaged or lost must not pass for an empty one.
fn check_empty(dir: &Path) -> Result<(), IdentityError> {
    match Identity::read(dir) {
        Err(IdentityError::Io { error, .. }) if error.kind() == io::ErrorKind::NotFound => {
            let has_log = dir.join(LOG_DIR).exists() && !joining::has_begun(dir);
            if has_log { Err(IdentityError::NoIdentity { path: dir.into() }) } else { Ok(()) }
        }
        other => other.map(drop),
    }
}

/// Resolves when this node is the first seed and all others are empty. Meanwhile it reports what it waits for.
async fn may_bootstrap(seeds: &[String], own: &str, health: &Health) {
    loop {
        let others = seeds.iter().filter(|seed| *seed != own);
        let found = join_all(others.map(async |seed| (seed.as_str(), seed::is_empty(seed).await.ok()))).await;
        let with =
            |state| Vec::from_iter(found.iter().filter(|(_, own)| *own == state).map(|(seed, _)| *seed)).join(", ");
        let (members, unreachable) = (with(Some(false)), with(None));
        let reason = if !members.is_empty() {
            format!(
                "its data directory is empty, and a cluster exists ({members}). If this node has lost its data, run `raftlet \
                 node replace {own} --send` on a member; to add it as a new one, `raftlet node invite --send {own}`"
            )
        } else if !unreachable.is_empty() {
            format!(
                "its data directory is empty, and it waits for the unreachable seeds, which may have data: {unreachable}"
            )
        } else if seeds[0] != own {
            format!("it waits for {} to create the cluster", seeds[0])
        } else {
            return;
        };
        health.set_waiting(Some(reason));
        sleep(POLL_INTERVAL).await;
    }
}

/// Durably notes that this node has to invite the other seeds, if it creates the cluster.
pub fn plan_invitations(config: &NodeConfig) -> io::Result<()> {
    if config.seeds.0.is_empty() || !config.bootstrap { Ok(()) } else { Bootstrap::plan_invitations(&config.dir) }
}
