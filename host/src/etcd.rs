//! `raftlet etcd`: migrates an etcd cluster into the `etcd` module, from a snapshot file or live (`etcd/mirror.rs`, then
//! `etcd/cutover.rs`). Revisions, leases and users are preserved, so that clients can continue where they were.
//! `etcd/check.rs` finds problems beforehand. `etcd/source.rs` is the client for the source cluster, and `etcd/target.rs`
//! the one for the module.

mod check;
mod cutover;
mod mirror;
mod source;
mod target;
mod writers;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use clap::{Args, Subcommand};
use prost::Message as _;
use raftlet_etcd::messages::{ImportChange, ImportRequest, ImportStep};
use raftlet_etcd::snapshot::{Snapshot, SnapshotSummary};
use tokio::sync::mpsc;

use super::admin_client::AdminArgs;
use super::block_on;
use super::output::{counted, print_line};
use check::CheckArgs;
use mirror::MirrorArgs;
use target::Target;

#[derive(Subcommand, Debug)]
pub enum EtcdCommand {
    #[command(alias = "preflight")]
    Check(Box<CheckArgs>),
    Import(ImportArgs),
    #[command(alias = "follow")]
    Mirror(Box<MirrorArgs>),
    Cancel(CancelArgs),
}

/// Selects the module that receives the data.
#[derive(Args, Debug)]
pub struct ModuleArgs {
    /// Path of the target etcd module (see `raftlet module deploy etcd`)
    #[arg(long, value_name = "PATH", default_value = "/", value_parser = |at: &str| raftlet_state::check_path(at).map(|()| at.to_owned()))]
    pub at: String,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Import an etcd snapshot, including its history, leases and users, into an empty etcd module
///
/// The module rejects client requests until the import has finished.
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  raftlet module deploy etcd --at /team-a && raftlet etcd import backup.db --at /team-a"
)]
pub struct ImportArgs {
    /// Snapshot from `etcdctl snapshot save`, or `member/snap/db` in the data directory of a stopped etcd
    pub file: PathBuf,
    /// Only check the file and the module, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    #[command(flatten)]
    pub module: ModuleArgs,
}

/// Abort an import or mirror: delete the imported data and reopen the module to clients
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet etcd cancel --at /team-a")]
pub struct CancelArgs {
    #[command(flatten)]
    pub module: ModuleArgs,
}

impl EtcdCommand {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            EtcdCommand::Check(args) => block_on(args.run()),
            EtcdCommand::Import(args) => block_on(args.run()),
            EtcdCommand::Mirror(args) => block_on(args.run()),
            EtcdCommand::Cancel(CancelArgs { module }) => block_on(async {
                let at = module.at.clone();
                let progress = Target::new(module).take(&ImportRequest::of(ImportStep::GiveUp)).await?;
                // An empty etcd is at revision 1.
                match progress.revision {
                    ..=1 => print_line(format_args!("The module at {at} is empty and open to clients.")),
                    _ => print_line(format_args!("No import is in progress at {at}; the module keeps its data.")),
                }
                Ok(())
            }),
        }
    }
}

impl ImportArgs {
    async fn run(self) -> anyhow::Result<()> {
        let at = self.module.at.clone();
        let mut target = Target::new(self.module);
        let started = Instant::now();
        let snapshot = open(&self.file).await.with_context(|| format!("can't import {}", self.file.display()))?;
        let summary = snapshot.summary;
        check::check_module(&mut target).await?;
        check::check_data(&summary, &target).await?;
        if self.dry_run {
            print_line(format_args!("The module at {at} can import {}. Nothing was changed.", summarize(&summary)));
            return Ok(());
        }
        let imported = async {
            copy(snapshot, 0, &mut target).await?;
            target.take(&ImportRequest::of(ImportStep::Open)).await
        };
        let imported = imported.await;
        target.with_recovery_hint(imported)?;
        let seconds = started.elapsed().as_secs_f64();
        print_line(format_args!(
            "Imported into the module at {at} in {seconds:.1} s: {}. It is open to clients.",
            summarize(&summary)
        ));
        Ok(())
    }
}

fn summarize(SnapshotSummary { changes, revision, leases, users, .. }: &SnapshotSummary) -> String {
    let (changes, leases, users) =
        (counted(*changes, "key change"), counted(*leases, "lease"), counted(*users, "user"));
    format!("revision {revision}, {changes}, {leases}, {users}")
}

/// Interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// Size limit of one import request, unless a single change is larger.
const REQUEST_BYTES: usize = 700_000;
const REQUEST_CHANGES: usize = 2_000;

async fn open(file: &Path) -> anyhow::Result<Snapshot> {
    let file = file.to_owned();
    tokio::task::spawn_blocking(move || Snapshot::open(&file)).await?
}

/// Imports a snapshot of the cluster with the ID `source`, and leaves the module closed to clients.
async fn copy(snapshot: Snapshot, source: u64, target: &mut Target) -> anyhow::Result<()> {
    let summary = snapshot.summary;
    // Send the compaction revision first: the history may have gaps up to it.
    target
        .take(&ImportRequest { compacted: summary.compacted, source, ..ImportRequest::of(ImportStep::Begin) })
        .await?;
    let (sender, mut chunks) = mpsc::channel(2);
    let reading = tokio::task::spawn_blocking(move || read(&snapshot, &sender));
    let (mut sent, mut reported) = (0, Instant::now());
    while let Some(chunk) = chunks.recv().await {
        target.take(&chunk).await?;
        sent += chunk.changes.len() as u64;
        if reported.elapsed() > PROGRESS_INTERVAL {
            print_line(format_args!("{} % of {} changes", sent * 100 / summary.changes.max(1), summary.changes));
            reported = Instant::now();
        }
    }
    reading.await?.context("the file has changed during the import")
}

/// Sends leases first, because keys refer to them, then the history, and last what has no revision (users, alarms).
fn read(snapshot: &Snapshot, chunks: &mpsc::Sender<ImportRequest>) -> anyhow::Result<()> {
    for leases in snapshot.leases()?.chunks(REQUEST_CHANGES) {
        chunks.blocking_send(ImportRequest { leases: leases.to_vec(), ..ImportRequest::default() })?;
    }
    let mut chunk = ImportBatch::default();
    snapshot.changes(&mut |change| {
        if let Some(full) = chunk.add(change) {
            chunks.blocking_send(full)?;
        }
        Ok(())
    })?;
    chunks.blocking_send(chunk.take())?;
    Ok(chunks.blocking_send(snapshot.final_request()?)?)
}

/// Collects changes for the next import request.
#[derive(Default)]
struct ImportBatch {
    import: ImportRequest,
    bytes: usize,
}

impl ImportBatch {
    /// Adds a change. If it doesn't fit, first returns the full request.
    fn add(&mut self, change: ImportChange) -> Option<ImportRequest> {
        let bytes = change.encoded_len();
        let is_full = self.bytes + bytes > REQUEST_BYTES || self.import.changes.len() == REQUEST_CHANGES;
        let full = (is_full && !self.import.changes.is_empty()).then(|| self.take());
        self.bytes += bytes;
        self.import.changes.push(change);
        full
    }

    fn take(&mut self) -> ImportRequest {
        self.bytes = 0;
        std::mem::take(&mut self.import)
    }
}
