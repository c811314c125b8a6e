//! Creates the data directory of a new cluster's first node from a backup: the same state with a new cluster ID and
//! key. That node is the only member, elects itself, and adds its peers as after a bootstrap
//! (`host/raft/src/members/bootstrap.rs`). The original cluster is never contacted.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::LOST_AND_FOUND;
use openraft::storage::RaftLogStorage;
use raftlet_backup::lineage::restored_id;
use raftlet_backup::{BackupError, Source, fetch_local};
use raftlet_config::{BootstrapOptions, check_peer_address};
use raftlet_entry::{LEVEL, Member, Vote};
use raftlet_group::{LOG_DIR, SealingCompiler};
use raftlet_guest::{Engine, Worker};
use raftlet_log::{LogOptions, SledLog};
use raftlet_program::Rejection;
use raftlet_program::{Compiler as _, Feature, Limits, Settings};
use raftlet_raft::Bootstrap;
use raftlet_raft::clock::now_ms;
use raftlet_raft::identity::{self, Identity};
use raftlet_raft::secret::{self, Keys};
use raftlet_state::snapshot::{self, Header, Notified, SnapshotError, Summary};
use raftlet_state::{COMMANDS_SKIPPED, ROOT, command_number_after_restore, generate_secret};

/// The snapshot directory within a data directory.
const SNAPSHOTS: &str = "snapshots";
/// While this file exists and the identity doesn't, everything in the directory comes from an unfinished restore.
const MARKER: &str = "restore.partial";
/// Placeholder for the module in the bootstrap plan. The real module is in the snapshot.
const PLAN: &[u8] = b"restored from a snapshot; the module is in it\n";

/// What happens to a module that isn't told about a restore.
pub const COUNTERS_ROLLED_BACK: &str = "Counters in its store have gone back: an etcd module reuses revisions, so watches can miss \
                                    writes and stale transactions can succeed";

/// What to restore, and who the first node will be.
#[derive(Debug, Clone)]
pub struct Restore {
    pub source: Source,
    /// The data directory, which must be empty or not exist.
    pub dir: PathBuf,
    pub node: u64,
    /// Where its peers will reach it, `host:port`.
    pub address: String,
    /// Replaces the module at `/`, and may migrate its data. `None` keeps the module in the snapshot.
    pub module: Option<PathBuf>,
    /// The configuration of the module at `/`.
    pub bootstrap_options: BootstrapOptions,
    /// Resets the state's clock to this machine's time.
    pub reset_clock: bool,
    /// A cache for compiled modules.
    pub code_dir: Option<PathBuf>,
}

/// What was restored.
#[derive(Debug, Clone)]
pub struct Restored {
    /// What the operator must do by hand.
    pub next_steps: String,
    /// About modules that weren't told about the restore.
    pub warnings: Vec<String>,
    /// The name of the backup that was used.
    pub backup: PathBuf,
    pub summary: Summary,
    /// The new cluster's id.
    pub cluster: u64,
}

/// Why a restore failed. The directory is left as it was.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    #[error("--id must be 1 or higher")]
    Id,
    #[error("{0}")]
    Address(String),
    #[error("{} is not empty; a restore creates a new cluster, so use another --dir", .0.display())]
    NotEmpty(PathBuf),
    #[error(transparent)]
    Backup(#[from] BackupError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error("the snapshot {} has no module: it was taken before the cluster was bootstrapped", .0.display())]
    NoModule(PathBuf),
    #[error("the module {} can't take over the snapshot's data: {reason}", .path.display())]
    Module { path: PathBuf, reason: String },
    #[error("can't apply --set or --public: {0}")]
    BootstrapOptions(String),
    #[error("{}: {error}", .path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("can't create the new log: {0}")]
    Log(String),
}

impl Restore {
    /// Blocks while the snapshot is read and written. If the process is killed, no node starts from the partial
    /// directory.
    pub async fn run(&self) -> Result<Restored, RestoreError> {
        if self.node == 0 {
            return Err(RestoreError::Id);
        }
        check_peer_address(self.node, &self.address).map_err(|e| RestoreError::Address(e.to_string()))?;
        let existed = self.check_empty()?;
        // A failed restore must leave nothing behind.
        let result = self.fetch_and_fill().await;
        if result.is_err() {
            self.clean_up(existed);
        }
        result
    }

    async fn fetch_and_fill(&self) -> Result<Restored, RestoreError> {
        let backup = fetch_local(&self.source, &self.dir.join(SNAPSHOTS)).await?;
        let summary = snapshot::verify(&backup.path)?;
        if summary.header.cluster == 0 {
            return Err(RestoreError::NoModule(backup.original_path.clone()));
        }
        let settings = self.settings(&summary.header).map_err(RestoreError::BootstrapOptions)?;
        let cluster = restored_id(summary.header.cluster);
        let next_steps = next_steps(&summary.header);
        let (summary, warnings) = self.fill(&backup.path, cluster, &settings).await?;
        Ok(Restored { backup: backup.original_path.clone(), summary, cluster, next_steps, warnings })
    }

    /// Returns whether the directory exists. It must be empty, except for the files of an interrupted restore,
    /// which are deleted.
    fn check_empty(&self) -> Result<bool, RestoreError> {
        let list = |directory: &Path| {
            let entries = fs::read_dir(directory)?;
            entries.map(|entry| entry.map(|entry| entry.path())).collect::<io::Result<Vec<_>>>()
        };
        let io = |error| RestoreError::Io { path: self.dir.clone(), error };
        let snapshots = self.dir.join(SNAPSHOTS);
        if self.dir.join(MARKER).exists() && !self.dir.join(identity::FILE).exists() {
            self.clean_up(true);
        }
        let found = match list(&self.dir) {
            Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(false),
            found => found.map_err(io)?,
        };
        let found: Vec<PathBuf> = found.into_iter().filter(|path| !path.ends_with(LOST_AND_FOUND)).collect();
        let partial = if found == [&*snapshots] { list(&snapshots).map_err(io)? } else { found };
        if !partial.iter().all(|path| path.extension().is_some_and(|extension| extension == "partial")) {
            return Err(RestoreError::NotEmpty(self.dir.clone()));
        }
        partial.iter().try_for_each(fs::remove_file).map_err(io)?;
        Ok(true)
    }

    /// Validates `--set` and `--public` against the backup, and returns the settings of the module at `/`.
    fn settings(&self, header: &Header) -> Result<Settings, String> {
        let BootstrapOptions { settings, is_public } = &self.bootstrap_options;
        if (!settings.is_empty() || is_public.is_some()) && header.mounts.iter().all(|m| m.activation.path != ROOT) {
            return Err("the backup has no module at /".into());
        }
        if is_public.is_some() && !Feature::HostNames.is_enabled_at(header.level) {
            return Err("the backup is from feature level 1, which has no public modules".into());
        }
        raftlet_group::merge_settings(Settings::new(), settings).map_err(Into::into)
    }

    async fn fill(
        &self,
        backup: &Path,
        cluster: u64,
        settings: &Settings,
    ) -> Result<(Summary, Vec<String>), RestoreError> {
        let io = |path: &Path| {
            let path = path.to_owned();
            move |error| RestoreError::Io { path, error }
        };
        let snapshots = self.dir.join(SNAPSHOTS);
        fs::create_dir_all(&snapshots).map_err(io(&snapshots))?;
        let marker = self.dir.join(MARKER);
        File::create(&marker).and_then(|_| sync(&self.dir)).map_err(io(&marker))?;
        let identity = Identity::bootstrap_node(self.node, cluster);
        let member = Member { address: self.address.clone(), identity: identity.identity, ..Member::default() };
        let keys = Keys::generate();
        let seal = |settings: &Settings| match settings.is_empty() {
            true => Ok(Vec::new()),
            false => raftlet_group::seal(&keys, settings).map_err(|reason| io(&self.dir)(io::Error::other(reason))),
        };
        let names = Vec::from_iter(settings.keys().map(String::as_str));
        let (secret, settings) = (seal(&generate_secret())?, seal(settings)?);
        let temporary = snapshots.join("restored.partial");
        let mut summary = snapshot::rewrite(backup, &temporary, |header| {
            if self.reset_clock {
                header.time_ms = now_ms();
            }
            rewrite_header(header, self.node, member, cluster);
            if !header.secret.is_empty() {
                header.secret = secret;
            }
            if let Some(mount) = header.mounts.iter_mut().find(|mount| mount.activation.path == ROOT) {
                mount.activation.settings = settings;
                mount.reach.is_public = self.bootstrap_options.is_public.unwrap_or(mount.reach.is_public);
            }
        })?;
        let executable = std::env::current_exe().map_err(io(&self.dir))?;
        let engine = Engine::with_worker(Worker { executable, cache: self.code_dir.clone() });
        let engine = engine.map_err(|e| io(&self.dir)(io::Error::other(e.to_string())))?;
        // Running modules needs the key, to decrypt the cluster secret.
        secret::save(&self.dir, &keys).map_err(io(&self.dir))?;
        let compiler = Arc::new(SealingCompiler { compiler: Arc::new(engine), dir: self.dir.clone() });
        if let Some(path) = &self.module {
            let module = raftlet_group::read_module(path).map_err(io(path))?.into_owned();
            let rejected = |error: Rejection| RestoreError::Module { path: path.clone(), reason: error.message };
            compiler.check(&module, Limits::default().of_engine(compiler.identity(LEVEL))).map_err(rejected)?;
            summary = snapshot::upgrade(&temporary, compiler.clone(), module.into())?.map_err(rejected)?;
        }
        let Notified { summary: notified, unaware } = snapshot::notify_restored(&temporary, compiler, &names)?
            .map_err(|error| RestoreError::BootstrapOptions(error.message))?;
        let summary = notified.unwrap_or(summary);
        let last = summary.header.last;
        let final_path = snapshots.join(snapshot::file_name(last, summary.header.id));
        fs::rename(&temporary, &final_path).map_err(io(&final_path))?;
        sync(&snapshots).map_err(io(&snapshots))?;
        self.log(last.leader_id.term).await.map_err(RestoreError::Log)?;
        Bootstrap::plan(&self.dir, PLAN).map_err(io(&self.dir))?;
        // Written last: no node starts without it.
        identity.save(&self.dir).map_err(io(&self.dir))?;
        fs::remove_file(&marker).map_err(io(&marker))?;
        if let Some(parent) = self.dir.parent().filter(|p| !p.as_os_str().is_empty()) {
            sync(parent).map_err(io(parent))?;
        }
        Ok((summary, warnings(unaware)))
    }

    /// Creates an empty log with a vote in the snapshot's term, so that the next term follows the snapshot's last
    /// entry.
    async fn log(&self, term: u64) -> Result<(), String> {
        let dir = self.dir.join(LOG_DIR);
        let mut log = SledLog::open(&dir, LogOptions::default()).map_err(|e| e.to_string())?;
        log.save_vote(&Vote::new(term, self.node)).await.map_err(|e| e.to_string())?;
        log.close().await.map_err(|e| e.to_string())
    }

    fn clean_up(&self, existed: bool) {
        // It was empty, so all that it has now comes from a restore. The marker goes last, in case this is interrupted too.
        let marker = self.dir.join(MARKER);
        let remove = |entry: io::Result<fs::DirEntry>| match entry?.path() {
            path if path.ends_with(LOST_AND_FOUND) || path == marker => Ok(()),
            path if path.is_dir() => fs::remove_dir_all(path),
            path => fs::remove_file(path),
        };
        let removed = match existed {
            true => fs::read_dir(&self.dir).and_then(|mut entries| entries.try_for_each(remove)),
            false => fs::remove_dir_all(&self.dir).or_else(|e| if self.dir.exists() { Err(e) } else { Ok(()) }),
        };
        if let Err(e) = removed.and_then(|()| if marker.exists() { fs::remove_file(&marker) } else { Ok(()) }) {
            tracing::warn!("can't clean up {} ({e}); remove it before the next attempt", self.dir.display());
        }
    }
}

/// Tells the operator that a restore has changed the CA. The CA is derived from the cluster key, which no backup may
/// contain.
pub fn ca_notice(dir: &Path) -> String {
    format!(
        "The restored cluster has a new CA: TLS clients need the new {}, which the node writes once it is running. To \
         keep one certificate across restores, run the nodes with --tls-cert and --tls-key.",
        dir.join("ca.pem").display()
    )
}

fn warnings(unaware: Vec<(String, Option<Rejection>)>) -> Vec<String> {
    let (failed, old): (Vec<_>, Vec<_>) = unaware.into_iter().partition(|(_, error)| error.is_some());
    let remedy = "To repair a module before its clients return, deploy a current version, save it with `raftlet snapshot save \
                  --at`, and restore that with `raftlet module restore`";
    let old = (!old.is_empty()).then(|| {
        let paths = Vec::from_iter(old.iter().map(|(path, _)| path.as_str())).join(", ");
        format!("a module that was built before 0.4.0 is not told about the restore ({paths})")
    });
    let failed = failed.into_iter().map(|(path, error)| {
        format!(
            "the module at {path} failed when it was told about the restore: {}",
            error.map(String::from).unwrap_or_default()
        )
    });
    old.into_iter().chain(failed).map(|cause| format!("{cause}. {COUNTERS_ROLLED_BACK}. {remedy}")).collect()
}

fn next_steps(backup: &Header) -> String {
    // Only a backup of the whole cluster lists members.
    let scope = match &backup.mounts[..] {
        [only] if backup.membership.nodes().next().is_none() => format!(
            "This is a backup of the module at {} only, so the new cluster has no other modules and no tokens. To \
             restore it into a running cluster instead, use `raftlet module restore`. ",
            only.activation.path
        ),
        _ => String::new(),
    };
    format!(
        "{scope}A backup contains no module settings or secrets: set them again with `raftlet module deploy --set`. \
         Scheduled requests are paused until `raftlet schedule resume`."
    )
}

/// Rewrites the header for the new cluster. The clock and the idempotency keys are kept. Command numbers jump far
/// beyond any that the old cluster can have used since the snapshot, because clients may still hold its revisions.
fn rewrite_header(header: &mut Header, node: u64, member: Member, cluster: u64) {
    let time_ms = header.time_ms.max(now_ms());
    let membership = openraft::Membership::new(vec![BTreeSet::from([node])], BTreeMap::from([(node, member)]));
    let membership = membership.expect("one voter that is a node");
    header.membership = openraft::StoredMembership::new(*header.membership.log_id(), membership);
    // No other node ID has been used in the new cluster.
    header.highest_node = node;
    header.cluster = cluster;
    header.first_command += COMMANDS_SKIPPED;
    // Pause scheduled requests, so that a copy doesn't repeat the work of the original.
    header.is_paused = true;
    header.memory_alarm = Default::default();
    for mount in &mut header.mounts {
        mount.first_command = command_number_after_restore(mount.first_command, time_ms);
        mount.activation.cluster = cluster;
        // Settings are encrypted with the old cluster's key, so the operator has to set them again.
        mount.activation.settings.clear();
        mount.previous.iter_mut().for_each(|previous| previous.settings.clear());
    }
}

fn sync(directory: &Path) -> io::Result<()> {
    File::open(directory)?.sync_all()
}
