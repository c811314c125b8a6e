//! `raftlet etcd mirror`: replays each revision of a running etcd into a module, until the cutover. The module stores
//! the progress, so the command can be interrupted and resumed.

use std::collections::HashSet;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use prost::Message as _;
use raftlet_etcd::grpc::Messages;
use raftlet_etcd::messages::{Event, ImportChange, ImportRequest, WatchResponse};
use tokio::time::{sleep, timeout};

use super::check::{
    UNRECOGNIZED, WrongSource, check_data, check_distinct, check_module, check_quota, check_same_source, check_source,
    check_unchanged,
};
use super::source::{Source, SourceArgs};
use super::target::{StoreFull, Target};
use super::{ImportBatch, ModuleArgs, PROGRESS_INTERVAL, copy, summarize};
use crate::hints::Rejected;
use crate::output::{eprint_line, print_line};

/// Continuously copy a running etcd into an empty etcd module, for a live migration
///
/// It begins with the checks of `raftlet etcd check`. The module rejects client requests until the cutover. You can
/// interrupt the command at any time; it resumes where it stopped. To cut over, stop all writers to the source cluster and run the command again with --cutover.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet etcd mirror https://10.0.0.1:2379 --cacert ca.crt --cert client.crt --key client.key\n  raftlet etcd mirror http://10.0.0.1:2379 --cutover"
)]
pub struct MirrorArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    /// Finish the migration: copy the last revisions, compare both sides, and open the module to clients. Stop all
    /// writers to the source cluster first
    #[arg(long, alias = "switch")]
    pub cutover: bool,
    /// With --cutover, how long the source must have had no writes. The default covers Kubernetes and Patroni, which write
    /// every 10 s
    #[arg(long, value_name = "TIME", default_value = "11s", value_parser = humantime::parse_duration)]
    pub quiet_period: Duration,
    #[command(flatten)]
    pub module: ModuleArgs,
}

/// How long to wait for more events before sending a request. Each request costs an fsync, however small it is.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Delay between attempts to reconnect to the source.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long the source may take to send the events of a revision that it has.
const EVENTS_TIMEOUT: Duration = Duration::from_millis(500);

impl MirrorArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let MirrorArgs { source: from, cutover, quiet_period, module } = self;
        let source = from.connect().await?;
        let target = Target::new(module);
        let mut mirror = Mirror { target, revision: 0, compacted: 0, sent_leases: HashSet::new(), events_stream: None };
        let result = async {
            mirror.begin(&source, cutover).await?;
            if cutover { mirror.cut_over(&source, quiet_period).await } else { mirror.follow(source, &from).await }
        };
        let result = result.await;
        mirror.target.with_recovery_hint(result)
    }
}

pub(super) struct Mirror {
    pub target: Target,
    /// The latest revision that the module has, at least in part.
    pub revision: i64,
    /// How far the module has followed the source's compactions.
    compacted: i64,
    /// Leases that have been sent to the module.
    sent_leases: HashSet<i64>,
    /// The watch stream from the source.
    events_stream: Option<Messages>,
}

/// Another command has finished or cancelled the migration.
#[derive(Debug, thiserror::Error)]
#[error("the module is open to clients, so mirroring has ended")]
struct Opened;

impl Mirror {
    /// Runs the preflight checks. Then resumes at the module's revision, or starts with a snapshot of the source.
    async fn begin(&mut self, source: &Source, is_cutover: bool) -> anyhow::Result<()> {
        check_source(source).await?;
        let progress = self.target.take(&ImportRequest::default()).await?;
        if let Err(error) = check_module(&mut self.target).await {
            ensure!(progress.opened > 0, error);
            let since = check_unchanged(source, &progress, self.target.at()).await;
            bail!("{error:#}\n{}", since.unwrap_or_else(|error| format!("{error:#}")));
        }
        if !progress.importing || progress.revision <= 1 {
            check_distinct(source, &mut self.target).await?;
            return self.copy(source).await;
        }
        ensure!(check_same_source(source, &mut self.target).await? || !is_cutover, UNRECOGNIZED);
        self.revision = progress.revision;
        self.target.status().await.map_or(Ok(()), |module| check_quota(&module, module.bytes))
    }

    async fn copy(&mut self, source: &Source) -> anyhow::Result<()> {
        print_line("Copying a snapshot of the source cluster.");
        let (id, snapshot) = (source.header().await?.cluster_id, source.snapshot().await?);
        let summary = snapshot.summary;
        check_data(&summary, &self.target).await?;
        self.sent_leases.clear();
        copy(snapshot, id, &mut self.target).await?;
        print_line(format_args!("The module has {}.", summarize(&summary)));
        (self.revision, self.compacted, self.events_stream) = (summary.revision, summary.compacted, None);
        Ok(())
    }

    /// Mirrors, and reconnects, until an error occurs that a retry can't fix.
    async fn follow(&mut self, mut source: Source, from: &SourceArgs) -> anyhow::Result<()> {
        print_line(format_args!(
            "Mirroring {} into the module at {}, which follows it from revision {}.",
            from.url,
            self.target.at(),
            self.revision
        ));
        print_line("To cut over, stop all writers to the source cluster and run this command again with --cutover.");
        loop {
            let Err(error) = self.replicate(&source).await;
            if error.is::<Opened>() || error.is::<StoreFull>() || error.is::<WrongSource>() || error.is::<Rejected>() {
                return Err(error);
            }
            print_line(format_args!("{}: {error:#}; retrying", from.url));
            source = loop {
                sleep(RETRY_DELAY).await;
                if let Ok(source) = from.connect().await {
                    break source;
                }
            };
        }
    }

    /// Mirrors until an error occurs.
    async fn replicate(&mut self, source: &Source) -> anyhow::Result<Infallible> {
        // After an error, the module may have less than was sent, and another etcd may be at the address.
        let progress = self.target.take(&ImportRequest::default()).await?;
        ensure!(progress.importing, Opened);
        check_same_source(source, &mut self.target).await?;
        (self.revision, self.events_stream) = (progress.revision, None);
        self.sent_leases.clear();
        if self.revision == 0 {
            self.copy(source).await?;
        }
        let (mut reported, mut was_full) = ((Instant::now(), self.revision), false);
        loop {
            self.step(source, PROGRESS_INTERVAL).await?;
            if reported.0.elapsed() < PROGRESS_INTERVAL {
                continue;
            }
            // Doubles as a health check of an idle source.
            let newest = source.revision().await?;
            if reported.1 != self.revision {
                print_line(format_args!("revision {}, {} behind", self.revision, newest - self.revision));
            }
            reported = (Instant::now(), self.revision);
            self.follow_compaction(source).await?;
            let full = self.target.status().await.and_then(|module| check_quota(&module, module.bytes).err());
            full.iter().filter(|_| !was_full).for_each(|error| eprint_line(format_args!("warning: {error}")));
            was_full = full.is_some();
        }
    }

    /// Compacts the module as far as the source is compacted.
    pub(super) async fn follow_compaction(&mut self, source: &Source) -> anyhow::Result<()> {
        // Not beyond the module's revision: it accepts gaps up to the compacted one.
        let compacted = source.compacted_since(self.compacted).await?.min(self.revision);
        if compacted > self.compacted {
            self.send(&ImportRequest { compacted, ..ImportRequest::default() }).await?;
            self.compacted = compacted;
        }
        Ok(())
    }

    /// Copies all revisions that the source has now.
    pub(super) async fn catch_up(&mut self, source: &Source) -> anyhow::Result<()> {
        let revision = source.revision().await?;
        // A new watch begins with the module's last revision, of which it may have only a part.
        while self.events_stream.is_none() || self.revision < revision {
            let before = self.revision;
            let timeout = if before < revision { PROGRESS_INTERVAL } else { EVENTS_TIMEOUT };
            if !self.step(source, timeout).await? && before < revision {
                // Fails if the connection is dead.
                source.revision().await?;
            }
        }
        Ok(())
    }

    /// Waits at most this long for new revisions, and sends them to the module. Returns whether there were any.
    async fn step(&mut self, source: &Source, wait_timeout: Duration) -> anyhow::Result<bool> {
        if self.events_stream.is_none() {
            self.events_stream = Some(source.watch(self.revision, false).await?);
        }
        let events_stream = self.events_stream.as_mut().expect("it was just there");
        let mut changes = Changes::default();
        while !changes.is_full() {
            let wait_timeout = if changes.all.is_empty() { wait_timeout } else { BATCH_DELAY };
            let Ok(message) = timeout(wait_timeout, events_stream.next()).await else { break };
            let response = WatchResponse::decode(message?.context("the source closed the watch")?)?;
            if response.canceled {
                self.events_stream = None;
                ensure!(response.compact_revision > 0, "the source cancelled the watch: {}", response.cancel_reason);
                print_line("The source cluster has compacted revisions that the module still needs.");
                return self.copy(source).await.map(|()| true);
            }
            changes.add(response.events);
        }
        if changes.all.is_empty() {
            return Ok(false);
        }
        self.take(source, changes.all).await.map(|()| true)
    }

    async fn take(&mut self, source: &Source, changes: Vec<ImportChange>) -> anyhow::Result<()> {
        let mut chunk = ImportBatch::default();
        for change in changes {
            self.revision = self.revision.max(change.kv.mod_revision);
            let id = change.kv.lease;
            let lease = if id != 0 && self.sent_leases.insert(id) { Some(source.lease(id).await?) } else { None };
            if let Some(full) = chunk.add(change) {
                self.send(&full).await?;
            }
            chunk.import.leases.extend(lease);
        }
        self.send(&chunk.take()).await
    }

    pub(super) async fn send(&mut self, import: &ImportRequest) -> anyhow::Result<()> {
        let progress = self.target.take(import).await?;
        ensure!(progress.importing, Opened);
        Ok(())
    }
}

/// Watch events converted to changes, each with its position in its revision.
#[derive(Default)]
struct Changes {
    all: Vec<ImportChange>,
    bytes: usize,
}

impl Changes {
    fn add(&mut self, events: Vec<Event>) {
        for Event { r#type: kind, kv, .. } in events {
            let kv = kv.unwrap_or_default();
            self.bytes += kv.encoded_len();
            let before = self.all.last().filter(|before| before.kv.mod_revision == kv.mod_revision);
            let sub = before.map_or(0, |before| before.sub + 1);
            self.all.push(ImportChange { kv, deleted: kind == 1, sub });
        }
    }

    fn is_full(&self) -> bool {
        self.bytes > super::REQUEST_BYTES || self.all.len() >= super::REQUEST_CHANGES
    }
}
