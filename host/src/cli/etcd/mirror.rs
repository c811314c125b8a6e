//! `raftlet etcd mirror`: replays each revision of a running etcd into a module, until the cutover. The module stores
//! the progress, so the command can be interrupted and resumed.

use std::collections::{BTreeSet, HashSet};
use std::convert::Infallible;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use prost::Message as _;
use raftlet_etcd::grpc::Messages;
use raftlet_etcd::messages::{
    AuthStatus, Change, Event, Import, Lease, Leases, RangeRequest, RangeResponse, Step, WatchResponse,
};
use raftlet_etcd::snapshot::Snapshot;
use tokio::time::{sleep, timeout};

use super::source::{ALL, Source, SourceArgs};
use super::target::{StoreFull, Target};
use super::{ImportBatch, ModuleArgs, PROGRESS_INTERVAL, copy, shown};
use crate::cli::out::{counted, say};

/// Continuously copy a running etcd into an empty etcd module, for a live migration
///
/// The module rejects client requests until the cutover. You can interrupt the command at any time; it resumes where it
/// stopped. To cut over, stop all writers to the source cluster and run the command again with --cutover.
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
    #[command(flatten)]
    pub module: ModuleArgs,
}

/// How long to wait for more events before sending a request. Each request costs an fsync, however small it is.
const BATCH_DELAY: Duration = Duration::from_millis(20);
/// Delay between attempts to reconnect to the source.
const RETRY: Duration = Duration::from_secs(2);
/// Cutover attempts. Expiring leases create revisions even after all writers have stopped.
const ATTEMPTS: u32 = 5;
const PAGE: i64 = 10_000;

impl MirrorArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let MirrorArgs { source: from, cutover, module } = self;
        let at = module.at.clone();
        let mut source = from.connect().await?;
        let mut mirror =
            Mirror { target: Target::new(module), revision: 0, known: HashSet::new(), events_stream: None };
        mirror.begin(&source).await?;
        if cutover {
            return mirror.cut_over(&source, &from, &at).await;
        }
        say(format_args!("Mirroring {} into the module at {at}, from revision {}.", from.url, mirror.revision));
        say("To cut over, stop all writers to the source cluster and run this command again with --cutover.");
        loop {
            let Err(why) = mirror.replicate(&source).await;
            if why.is::<Opened>() || why.is::<StoreFull>() {
                return Err(why);
            }
            say(format_args!("{}: {why:#}; retrying", from.url));
            mirror.events_stream = None;
            source = loop {
                sleep(RETRY).await;
                if let Ok(source) = from.connect().await {
                    break source;
                }
            };
        }
    }
}

struct Mirror {
    target: Target,
    /// The latest revision that the module has, at least in part.
    revision: i64,
    /// Leases that have been sent to the module.
    known: HashSet<i64>,
    /// The watch stream from the source.
    events_stream: Option<Messages>,
}

/// Another command has finished or cancelled the migration.
#[derive(Debug, thiserror::Error)]
#[error("the module is open to clients, so mirroring has ended")]
struct Opened;

impl Mirror {
    /// Resumes at the module's revision, or starts with a snapshot of the source.
    async fn begin(&mut self, source: &Source) -> anyhow::Result<()> {
        let taken = self.target.take(&Import::default()).await?;
        if taken.importing && taken.revision > 1 {
            self.revision = taken.revision;
            return Ok(());
        }
        self.copy(source).await
    }

    async fn copy(&mut self, source: &Source) -> anyhow::Result<()> {
        say("Copying a snapshot of the source cluster.");
        let file = source.snapshot().await.context("can't download the source's snapshot")?;
        let found = copy(&file, &mut self.target).await?;
        say(format_args!("The module has {}.", shown(&found)));
        self.revision = found.revision;
        self.events_stream = None;
        Ok(())
    }

    /// Mirrors until an error occurs.
    async fn replicate(&mut self, source: &Source) -> anyhow::Result<Infallible> {
        let mut reported = (Instant::now(), self.revision);
        loop {
            // Doubles as a health check of an idle source.
            let newest = source.revision().await?;
            if reported.0.elapsed() > PROGRESS_INTERVAL && reported.1 != self.revision {
                say(format_args!("revision {}, {} behind", self.revision, newest - self.revision));
                reported = (Instant::now(), self.revision);
            }
            self.step(source).await?;
        }
    }

    /// Waits a bounded time for new revisions and sends them to the module.
    async fn step(&mut self, source: &Source) -> anyhow::Result<()> {
        if self.events_stream.is_none() {
            self.events_stream = Some(source.watch(self.revision).await?);
        }
        let events_stream = self.events_stream.as_mut().expect("it was just there");
        let mut changes = Changes::default();
        let Ok(first) = timeout(PROGRESS_INTERVAL, events_stream.next()).await else { return Ok(()) };
        let mut next = Some(first?.context("the source closed the watch")?);
        while let Some(message) = next.take() {
            let response = WatchResponse::decode(message)?;
            if response.canceled {
                self.events_stream = None;
                ensure!(response.compact_revision > 0, "the source cancelled the watch: {}", response.cancel_reason);
                say("The source cluster has compacted revisions that the module still needs.");
                return self.copy(source).await;
            }
            changes.add(response.events);
            if changes.is_many() {
                break;
            }
            next = match timeout(BATCH_DELAY, events_stream.next()).await {
                Ok(message) => message?,
                Err(_) => None,
            };
        }
        self.take(source, changes.all).await
    }

    async fn take(&mut self, source: &Source, changes: Vec<Change>) -> anyhow::Result<()> {
        let mut piece = ImportBatch::default();
        for change in changes {
            self.revision = self.revision.max(change.kv.mod_revision);
            let id = change.kv.lease;
            let lease = if id != 0 && self.known.insert(id) { Some(source.lease(id).await?) } else { None };
            if let Some(full) = piece.add(change) {
                self.send(&full).await?;
            }
            piece.import.leases.extend(lease);
        }
        self.send(&piece.take()).await
    }

    async fn send(&mut self, import: &Import) -> anyhow::Result<()> {
        let taken = self.target.take(import).await?;
        ensure!(taken.importing, Opened);
        Ok(())
    }

    async fn cut_over(mut self, source: &Source, from: &SourceArgs, at: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        let url = &from.url;
        for _ in 0..ATTEMPTS {
            let revision = source.revision().await?;
            while self.revision < revision {
                self.step(source).await?;
            }
            self.sync_leases(source).await?;
            self.sync_users(source).await?;
            let keys = counted(self.compare(source, revision).await? as u64, "key");
            if source.revision().await? > revision {
                continue;
            }
            self.target.take(&Import::of(Step::Open)).await?;
            let seconds = started.elapsed().as_secs_f64();
            say(format_args!("Both have the same {keys} at revision {revision}. Clients of {url} can now use the"));
            say(format_args!("module at {at}. The cutover took {seconds:.1} s."));
            return Ok(());
        }
        bail!(
            "{url} is still receiving writes; stop all writers and run --cutover again. The module remains closed to \
             clients"
        );
    }

    /// Synchronizes the set of leases. A lease without keys appears in no revision.
    async fn sync_leases(&mut self, source: &Source) -> anyhow::Result<()> {
        let there: BTreeSet<i64> = source.leases().await?.into_iter().collect();
        let Leases { leases } = self.target.ask("/etcdserverpb.Lease/LeaseLeases", &()).await?;
        let here: BTreeSet<i64> = leases.into_iter().map(|lease| lease.id).collect();
        let mut leases: Vec<Lease> = here.difference(&there).map(|id| Lease { id: *id, ttl: 0 }).collect();
        for id in there.difference(&here) {
            leases.push(source.lease(*id).await?);
        }
        self.send(&Import { leases, ..Import::default() }).await
    }

    /// Synchronizes users and roles. Password hashes are available only from a snapshot.
    async fn sync_users(&mut self, source: &Source) -> anyhow::Result<()> {
        let here: AuthStatus = self.target.ask("/etcdserverpb.Auth/AuthStatus", &()).await?;
        if source.auth().await? == here {
            return Ok(());
        }
        let file = source.snapshot().await.context("can't download the source's snapshot")?;
        let auth = tokio::task::spawn_blocking(move || Snapshot::open(&file)?.auth()).await??;
        self.send(&Import { auth: Some(auth), ..Import::default() }).await
    }

    /// Compares the keys on both sides and returns their number. Revisions are preserved, so equal revisions imply
    /// equal values.
    async fn compare(&mut self, source: &Source, revision: i64) -> anyhow::Result<usize> {
        let there = source.keys(revision).await?.kvs;
        let mut here = Vec::with_capacity(there.len());
        let mut page = RangeRequest { key: ALL.into(), range_end: ALL.into(), revision, keys_only: true, limit: PAGE };
        loop {
            let RangeResponse { kvs, more, .. } = self.target.ask("/etcdserverpb.KV/Range", &page).await?;
            here.extend(kvs);
            let Some(last) = here.last().filter(|_| more) else { break };
            page.key = [&last.key[..], &[0]].concat();
        }
        if let Some((there, _)) = there.iter().zip(&here).find(|(there, here)| there != here) {
            bail!(
                "key {:?} differs from the source; empty the module with `raftlet etcd cancel` and start again",
                there.key.escape_ascii().to_string()
            );
        }
        let (there, here) = (there.len(), here.len());
        ensure!(
            there == here,
            "the source has {}, but the module has {here}; run `raftlet etcd cancel` and start again",
            counted(there as u64, "key")
        );
        Ok(here)
    }
}

/// Watch events converted to changes, each with its position in its revision.
#[derive(Default)]
struct Changes {
    all: Vec<Change>,
    bytes: usize,
}

impl Changes {
    fn add(&mut self, events: Vec<Event>) {
        for Event { kind, kv } in events {
            let kv = kv.unwrap_or_default();
            self.bytes += kv.encoded_len();
            let before = self.all.last().filter(|before| before.kv.mod_revision == kv.mod_revision);
            let sub = before.map_or(0, |before| before.sub + 1);
            self.all.push(Change { kv, deleted: kind == 1, sub });
        }
    }

    fn is_many(&self) -> bool {
        self.bytes > super::REQUEST_BYTES || self.all.len() >= super::REQUEST_CHANGES
    }
}
