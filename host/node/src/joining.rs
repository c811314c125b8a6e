//! Determines a node's ID and peers when the flags don't give them: from its data directory, by joining a cluster, or
//! as node 1 of a bootstrapped or restored cluster.

use anyhow::Context as _;
use raftlet_config::{ConfigError, NodeConfig, check_peer_address};
use raftlet_group::LOG_DIR;
use raftlet_log::{LogOptions, SledLog};
use raftlet_raft::identity::Identity;
use raftlet_raft::{Bootstrap, Invitation, joining};

use crate::restore::{Restore, Restored, ca_notice};
use crate::{Health, seeds};
use raftlet_backup::Source;

pub(super) fn is_member(config: &NodeConfig) -> bool {
    own_cluster(config).is_some()
}

fn own_cluster(config: &NodeConfig) -> Option<u64> {
    Identity::read(&config.dir).ok()?.cluster
}

/// Whether this start bootstraps a cluster, or resumes an interrupted bootstrap.
pub fn bootstraps(config: &NodeConfig, is_restore: bool) -> bool {
    let has_begun = || matches!(Bootstrap::pending(&config.dir), Ok(Some(_)));
    (config.bootstrap || is_restore || !config.seeds.0.is_empty()) && !is_member(config) || has_begun()
}

/// Does whatever must precede the start of a node, and returns its complete configuration. `backup` is for `--restore`, with
/// whether to reset the clock.
pub async fn prepare(
    mut config: NodeConfig,
    backup: Option<(Source, bool)>,
    health: &Health,
) -> anyhow::Result<NodeConfig> {
    seeds::discover(&mut config, health).await?;
    if let Some((source, reset_clock)) = backup {
        restore(&config, source, reset_clock).await?;
    }
    seeds::plan_invitations(&config)?;
    let config = resolve_membership(config).await?;
    config.validate().with_context(|| format!("node {} can't start", config.id))?;
    Ok(config)
}

/// Restores a backup into the data directory, unless the node is already a member of a cluster.
async fn restore(config: &NodeConfig, source: Source, reset_clock: bool) -> anyhow::Result<()> {
    if is_member(config) {
        tracing::warn!(
            "ignoring --restore: {} already belongs to a cluster. To restore the backup, use an empty --dir",
            config.dir.display()
        );
        return Ok(());
    }
    let location_text = source.location.display().to_string();
    tracing::info!("restoring {location_text}");
    let NodeConfig { dir, module, bootstrap_options, code_dir, .. } = config.clone();
    let (node, address) = (config.id.max(1), advertised(config)?);
    let restore = Restore { source, dir, node, address, module, bootstrap_options, reset_clock, code_dir };
    let Restored { backup, summary, next_steps, warnings, .. } = restore.run().await?;
    tracing::info!(
        "restored {} up to entry {} from {}",
        raftlet_http::text::counted(summary.keys, "key"),
        summary.header.last.index,
        backup.display()
    );
    warnings.iter().chain([&next_steps]).for_each(|warning| tracing::warn!("{warning}"));
    if config.security.tls_cert.is_none() {
        tracing::warn!("{}", ca_notice(&config.dir));
    }
    Ok(())
}

/// Rejects an `--id` that the cluster can't assign, before anything has changed. A new ID is above all earlier ones.
fn check_id(config: &NodeConfig, invitation: &str) -> Result<(), ConfigError> {
    let Ok(Invitation { members, replaces, .. }) = Invitation::read(invitation) else { return Ok(()) };
    let taken = (members.len() as u64 + u64::from(replaces.is_some())).max(replaces.unwrap_or(0));
    if (1..=taken).contains(&config.id) {
        return Err(ConfigError(format!(
            "a node that joins gets a new ID, so it can't be node {}; remove --id (RAFTLET_ID) and --peers, and start it \
             again. The invitation is still valid",
            config.id
        )));
    }
    Ok(())
}

pub(super) async fn join(config: &NodeConfig, invitation: &str) -> anyhow::Result<()> {
    let address = advertised(config)?;
    tracing::info!("joining the cluster with the peer address {address}");
    // A log without this mark is assumed to have lost its identity, and a member without a log to have lost that.
    joining::begin(&config.dir)?;
    let log = SledLog::open(&config.dir.join(LOG_DIR), LogOptions::for_quota(config.settings.disk.quota_bytes))?;
    log.close().await?;
    joining::join(&config.dir, invitation, &address, &config.seeds.0).await.context("this node can't join the cluster")
}

/// Joins a cluster if `--join` requires it, and fills in the node's ID and peers.
async fn resolve_membership(mut config: NodeConfig) -> anyhow::Result<NodeConfig> {
    if let Some(invitation) = config.join.as_ref().filter(|_| !is_member(&config)) {
        check_id(&config, invitation)?;
        join(&config, invitation).await?;
        // The node is a member now, so it must run, or the cluster would be left with a dead one.
        let assigned = Identity::read(&config.dir)?.node;
        if ![0, assigned].contains(&config.id) || !config.peers.is_empty() && !config.peers.contains_key(&assigned) {
            tracing::warn!("the cluster has assigned the ID {assigned}; remove --id and --peers before the next start");
            (config.id, config.peers) = Default::default();
        }
    }
    if is_member(&config) {
        // The same invitation may stay in the configuration after it was used.
        let invited = config.join.as_deref().and_then(|text| Invitation::read(text).ok());
        if let Some(invited) = invited.filter(|invited| own_cluster(&config) != Some(invited.cluster)) {
            tracing::warn!(
                "ignoring --join: {} belongs to another cluster. To join cluster {:016x}, use an empty --dir",
                config.dir.display(),
                invited.cluster
            );
        }
        if config.id == 0 {
            config.id = Identity::read(&config.dir)?.node;
        }
        if config.peers.is_empty() {
            config.peers = joining::members(&config.dir)?;
            // A replacement node may share its address with the member that it replaces, until that one is removed. A
            // node that was killed while catching up may not be in its own stored membership yet.
            config.advertise = advertised(&config).ok();
            let own_address = config.peers.get(&config.id).or(config.advertise.as_ref()).cloned();
            config.peers.retain(|_, address| Some(&*address) != own_address.as_ref());
            config.peers.extend(own_address.map(|own_address| (config.id, own_address)));
        }
    } else if config.bootstrap && config.peers.is_empty() {
        // Bootstrap alone. Other nodes join by invitation, so only invited nodes get the cluster key.
        config.id = config.id.max(1);
        config.peers = [(config.id, advertised(&config)?)].into();
    } else if config.peers.is_empty() {
        // Report a damaged identity file as such. Bootstrapping would be the wrong remedy.
        if config.dir.join(LOG_DIR).exists() {
            Identity::read(&config.dir)?;
        }
        anyhow::bail!(ConfigError(format!(
            "the data directory {} does not belong to a cluster yet\n\
             to create a new cluster, add --bootstrap\n\
             to join an existing one, run `raftlet node invite` on a member and add --join INVITATION",
            config.dir.display()
        )));
    }
    Ok(config)
}

pub(super) fn advertised(config: &NodeConfig) -> Result<String, ConfigError> {
    if let Some(address) = &config.advertise {
        let invalid = |_| ConfigError(format!("--advertise must be HOST:PORT, such as 10.0.0.1:9080, not {address:?}"));
        check_peer_address(config.id, address).map_err(invalid)?;
        return Ok(address.clone());
    }
    let listen = config.peer_listen;
    if listen.ip().is_unspecified() || listen.port() == 0 {
        return Err(ConfigError(format!(
            "other nodes can't connect to {listen}; set this node's peer address with --advertise HOST:PORT"
        )));
    }
    Ok(listen.to_string())
}
