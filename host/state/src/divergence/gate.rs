//! The apply gate decides whether the next committed entry is applied, skipped or held. `apply/pool.rs` asks it before
//! each entry, `raft/src/audit/mod.rs` closes and opens it, and `host/node/src/service.rs` reports why it is closed. While it
//! is closed, the node still logs entries and votes. `apply/feed.rs` catches up afterwards.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};

use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use tokio::sync::watch;

use crate::crash_marker::{CRASHES_MAX, CrashCount, CrashMarker};
use crate::divergence::checkpoints::Checkpoints;
use crate::divergence::ring::{Ring, ShortDigest, short};
use crate::health::{Checksum, DigestKind, DigestMismatch, Health, MismatchCause, Poison, Quarantine};
use crate::{ConsistentState, ModuleHistory, skips};
use raftlet_config::SkipEntry;
use raftlet_entry::codec;
use raftlet_entry::{Entry, Kind, LogId};
use raftlet_platform::limit;
use raftlet_program::Rejection;

/// [`CRASHES_MAX`] for an entry that activates a module. Compiling takes so long that a process which is killed during
/// startup is most likely at such an entry.
const ACTIVATION_CRASHES_MAX: u32 = 5;
/// The crash marker of the thread `apply`.
pub(crate) const APPLY_THREAD: usize = 0;
/// How many stamps are kept until this node reaches their index. Further ones are ignored.
const PENDING_STAMPS_MAX: usize = 1024;

/// What becomes of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GateDecision {
    Apply,
    /// Apply it, and digest the whole content afterwards.
    Checkpoint,
    /// The entry's commands are answered with an error and have no effect.
    Skip,
    /// Neither this entry nor any later one may be applied now.
    Hold,
}

/// Shared by the apply threads, the audit and the node.
pub struct Gate {
    dir: PathBuf,
    health: watch::Sender<Health>,
    ring: Mutex<Ring>,
    modules: Mutex<ModuleHistory>,
    checkpoints: Arc<Checkpoints>,
    markers: CrashMarker,
    crashes: Vec<CrashCount>,
    skips: Mutex<BTreeMap<u64, Skip>>,
    /// Stamps about entries that this node hasn't applied yet.
    pending_stamps: Mutex<VecDeque<Stamp>>,
    /// The term whose leader this node follows; 0: none. Stamps of other terms prove nothing about it.
    leader_term: AtomicU64,
    /// A term whose leader's stamps are known to be wrong.
    distrusted_term: AtomicU64,
    /// The last term whose wrong stamps were logged, so that there is one warning per term.
    warned_term: AtomicU64,
    is_shutting_down: AtomicBool,
    /// An entry could not be applied, so the exit counts as a crash.
    has_failed: AtomicBool,
}

/// The leader's digest chain at an index, from an entry header.
#[derive(Clone, Copy)]
struct Stamp {
    term: u64,
    index: u64,
    theirs: ShortDigest,
}

struct Skip {
    checksum: Checksum,
    /// The skip is in `skip.json`.
    durable: bool,
}

/// Calls [`Gate::begin_shutdown`] when it is dropped. So no exit that unwinds the node counts as a crash, whatever its reason: a
/// signal, the node's removal, or an error that no entry has caused.
pub struct ExitGuard(pub Arc<Gate>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.begin_shutdown();
    }
}

impl Gate {
    /// `given`: the `--skip-entry` of this start. `quarantine`: what an earlier run found.
    ///
    /// # Errors
    /// The data directory can't be read or written, or `skip.json` is damaged.
    pub fn open(dir: &Path, given: &[SkipEntry], quarantine: Option<Quarantine>) -> io::Result<Arc<Gate>> {
        let mut skips: BTreeMap<u64, Skip> =
            skips::read(dir)?.into_iter().map(|(index, checksum)| (index, Skip { checksum, durable: true })).collect();
        for SkipEntry { index, checksum } in given {
            let checksum = Checksum(*checksum);
            match skips.get(index) {
                Some(known) if known.checksum != checksum => tracing::error!(
                    "--skip-entry {index}:{checksum} is ignored: this node has already skipped {index}:{}",
                    known.checksum
                ),
                Some(_) => {}
                None => drop(skips.insert(*index, Skip { checksum, durable: false })),
            }
        }
        let (markers, crashes) = CrashMarker::open(dir)?;
        for CrashCount { index, count, .. } in &crashes {
            tracing::warn!(index, count, "the process died while applying this entry (count: consecutive crashes)");
        }
        if let Some(quarantine) = &quarantine {
            tracing::error!("this node is in quarantine: {quarantine}");
        }
        Ok(Arc::new(Gate {
            dir: dir.into(),
            health: watch::Sender::new(Health { quarantine, ..Health::default() }),
            ring: Mutex::default(),
            modules: Mutex::default(),
            checkpoints: Arc::default(),
            markers,
            crashes,
            skips: Mutex::new(skips),
            pending_stamps: Mutex::default(),
            leader_term: AtomicU64::new(0),
            distrusted_term: AtomicU64::new(0),
            warned_term: AtomicU64::new(0),
            is_shutting_down: AtomicBool::new(false),
            has_failed: AtomicBool::new(false),
        }))
    }

    pub fn health(&self) -> Health {
        self.health.borrow().clone()
    }

    /// Signals every change.
    pub fn watch(&self) -> watch::Receiver<Health> {
        self.health.subscribe()
    }

    pub fn is_open(&self) -> bool {
        self.health.borrow().is_open() && !self.is_shutting_down.load(Relaxed)
    }

    /// Checks that this node may serve its state, in responses, reads or snapshots.
    pub fn may_serve(&self) -> Result<(), Rejection> {
        let health = self.health.borrow();
        match (&health.quarantine, &health.mismatch) {
            (Some(quarantine), _) => Err(format!("this node is in quarantine: {quarantine}").into()),
            (None, Some(mismatch)) => Err(format!("this node's state is in doubt: {mismatch}").into()),
            (None, None) => Ok(()),
        }
    }

    /// Whether this entry must be applied while no other is, because it was running in several crashes. After one more
    /// crash it is then certain that the entry was the cause.
    pub(crate) fn must_run_alone(&self, entry: &Entry) -> bool {
        self.crashes.iter().any(|crashes| crashes.index == entry.log_id().index && crashes.count + 1 >= CRASHES_MAX)
    }

    /// Called before each entry, in log order; again if the entry was held. Unless it is held, a crash counts against
    /// the entry until [`Gate::end`] is called for [`APPLY_THREAD`].
    pub(crate) fn admit(&self, entry: &Entry) -> GateDecision {
        if !self.is_open() {
            return GateDecision::Hold;
        }
        let EntryPayload::Normal(proposal) = &entry.payload else { return GateDecision::Apply };
        let log_id = entry.log_id();
        let term = log_id.leader_id.term;
        let (index, theirs) = (proposal.header.digest_index, proposal.header.digest);
        if self.detect_mismatch(Stamp { term, index, theirs }) {
            return GateDecision::Hold;
        }
        if let Some(decision) = self.skip_or_hold(entry, term, proposal.header.kind) {
            return decision;
        }
        self.markers.begin(APPLY_THREAD, term, log_id.index);
        if proposal.header.kind == Kind::Checkpoint { GateDecision::Checkpoint } else { GateDecision::Apply }
    }

    /// The process is about to exit on purpose, perhaps in the middle of a long entry, which must not count as a crash. No
    /// further entry is admitted. One that was just admitted may count as a single crash, which is harmless.
    pub fn begin_shutdown(&self) {
        self.is_shutting_down.store(true, Relaxed);
        if !self.has_failed.load(Relaxed) {
            self.markers.clear();
        }
    }

    /// This node can't apply an entry, and is about to stop. That counts as a crash.
    pub(crate) fn failed(&self) {
        self.has_failed.store(true, Relaxed);
    }

    /// Digests the state after an entry that was admitted as [`GateDecision::Checkpoint`].
    pub(crate) fn checkpoint(&self, state: ConsistentState) {
        self.checkpoints.take(state);
    }

    /// A thread begins a task of this entry. A crash counts against the entry until [`Gate::end`].
    pub(crate) fn begin(&self, thread: usize, log_id: LogId) {
        // Modules may keep running until the process has exited.
        if !self.is_shutting_down.load(Relaxed) {
            self.markers.begin(thread, log_id.leader_id.term, log_id.index);
        }
    }

    pub(crate) fn end(&self, thread: usize) {
        self.markers.end(thread);
    }

    /// This entry and all earlier ones are finished, or were replaced by a snapshot, and this is the digest chain.
    pub(crate) fn settled(&self, log_id: LogId, digest: &[u8; 32]) {
        let index = log_id.index;
        self.markers.reset_count(log_id.leader_id.term, index);
        lock(&self.ring).push(index, short(digest));
        let pending_stamps = || lock(&self.pending_stamps).pop_front_if(|stamp| stamp.index <= index);
        while let Some(stamp) = pending_stamps() {
            self.detect_mismatch(stamp);
        }
        // A state from elsewhere may have the entry in it.
        if self.health.borrow().poison.is_some() {
            self.health.send_if_modified(|health| health.poison.take_if(|p| p.index <= index).is_some());
        }
    }

    /// Compares a stamp with this node's digest chain. If they differ, one of the two nodes has diverged.
    fn detect_mismatch(&self, stamp: Stamp) -> bool {
        let Stamp { term, index, theirs } = stamp;
        if index == 0 {
            return false;
        }
        let ours = {
            let ring = lock(&self.ring);
            if ring.newest().is_none_or(|(newest, _)| newest < index) {
                let mut pending_stamps = lock(&self.pending_stamps);
                if pending_stamps.len() < limit!(PENDING_STAMPS_MAX)
                    && pending_stamps.back().is_none_or(|last| last.index < index)
                {
                    pending_stamps.push_back(stamp);
                }
                return false;
            }
            ring.get(index)
        };
        let Some(ours) = ours.filter(|ours| *ours != theirs) else { return false };
        if term == self.distrusted_term.load(Relaxed) {
            return false;
        }
        if term != self.leader_term.load(Relaxed) {
            if self.warned_term.swap(term, Relaxed) != term {
                tracing::warn!(
                    index,
                    "the leader of term {term} had the digest {}, but this node has {}; the next divergence check \
                     will compare the current states",
                    hex::encode(theirs),
                    hex::encode(ours)
                );
            }
            return false;
        }
        self.mismatch(DigestMismatch {
            what: DigestKind::Chain,
            index,
            reason: MismatchCause::Stamp { term, ours, theirs },
        });
        true
    }

    fn skip_or_hold(&self, entry: &Entry, term: u64, kind: Kind) -> Option<GateDecision> {
        let index = entry.log_id().index;
        let crashes = self.crashes.iter().find(|d| (d.term, d.index) == (term, index)).map_or(0, |d| d.count);
        let compiles = matches!(kind, Kind::ActivateModule | Kind::CreateFromBackup);
        let is_poison = crashes >= if compiles { ACTIVATION_CRASHES_MAX } else { CRASHES_MAX };
        let mut skips = lock(&self.skips);
        if !is_poison && !skips.contains_key(&index) {
            return None;
        }
        let checksum = checksum(entry);
        let rejected_skip = match skips.get_mut(&index) {
            Some(skip) if skip.checksum == checksum => {
                skip.durable = true;
                let durable = skips.iter().filter(|(_, s)| s.durable).map(|(i, s)| (*i, s.checksum)).collect();
                match skips::write(&self.dir, durable) {
                    Ok(()) => {
                        tracing::warn!("skipping entry {index}:{checksum} because of --skip-entry");
                        return Some(GateDecision::Skip);
                    }
                    Err(e) => tracing::error!("can't skip entry {index}:{checksum}: can't write skip.json: {e}"),
                }
                None
            }
            Some(Skip { checksum: given, .. }) => {
                tracing::error!(
                    "--skip-entry {index}:{given} is rejected: the checksum does not match; the entry is \
                     {index}:{checksum}"
                );
                Some(*given)
            }
            None => None,
        };
        // A mistyped flag must not hold a harmless entry. A skip that can't be recorded must not happen.
        let is_harmless = !is_poison && rejected_skip.is_some();
        (!is_harmless).then(|| self.hold(Poison { index, checksum, crashes, rejected_skip }))
    }

    fn hold(&self, poison: Poison) -> GateDecision {
        tracing::error!("held: {poison}");
        self.health.send_modify(|health| health.poison = Some(poison));
        GateDecision::Hold
    }

    /// Closes the gate until a comparison at the doubt's index or later.
    pub fn mismatch(&self, mismatch: DigestMismatch) {
        self.health.send_if_modified(|health| {
            // The first index at which they differ is enough: chains that have parted never meet again.
            let is_known = health.mismatch.as_ref().is_some_and(|d| {
                let splits = matches!(
                    (&d.reason, &mismatch.reason),
                    (MismatchCause::NoMajority { .. }, MismatchCause::NoMajority { .. })
                );
                // One that can't be decided is enough, and the chain says more.
                *d == mismatch || splits && (d.what == mismatch.what || d.what == DigestKind::Chain)
            });
            let is_new = health.quarantine.is_none() && !is_known;
            if is_new {
                tracing::error!("this node has suspended applying log entries: {mismatch}");
                health.mismatch = Some(mismatch);
            }
            is_new
        });
    }

    /// This node's digest was found to be the majority's.
    pub fn clear_mismatch(&self, what: DigestKind, index: u64) {
        self.health.send_if_modified(|health| {
            let Some(mismatch) = health.mismatch.take_if(|d| d.what == what && d.index <= index) else { return false };
            if let MismatchCause::Stamp { term, .. } = mismatch.reason {
                self.distrusted_term.store(term, Relaxed);
            }
            tracing::warn!(index, "this node's {what} matches the majority's; resuming");
            true
        });
    }

    /// Only a snapshot from a peer and a restart end the quarantine.
    pub fn quarantine(&self, quarantine: Quarantine) {
        self.health.send_if_modified(|health| {
            if health.quarantine.is_some() {
                return false;
            }
            tracing::error!("this node is entering quarantine: {quarantine}");
            health.quarantine = Some(quarantine);
            health.mismatch = None;
            true
        });
    }

    /// Sets the term of the leader that this node follows.
    pub fn follow(&self, term: Option<u64>) {
        self.leader_term.store(term.unwrap_or(0), Relaxed);
    }

    /// This node's settled index and digest chain, for entry headers. Zeros while the gate is closed.
    pub fn stamp(&self) -> (u64, ShortDigest) {
        if !self.is_open() {
            return (0, [0; 16]);
        }
        lock(&self.ring).newest().unwrap_or_default()
    }

    pub fn applied(&self) -> Option<u64> {
        lock(&self.ring).newest().map(|(index, _)| index)
    }

    /// The chain at an index. None: not applied yet, or too long ago.
    pub fn chain(&self, index: u64) -> Option<ShortDigest> {
        lock(&self.ring).get(index)
    }

    pub fn modules(&self) -> MutexGuard<'_, ModuleHistory> {
        lock(&self.modules)
    }

    /// The content digests of the last checkpoints, oldest first.
    pub fn contents(&self) -> Vec<(u64, ShortDigest)> {
        self.checkpoints.known()
    }

    /// The index of the last checkpoint that was applied since the start.
    pub fn last_checkpoint(&self) -> Option<u64> {
        self.checkpoints.last()
    }
}

/// What `--skip-entry` names beside the index: of the whole entry, as it is in the log.
pub fn checksum(entry: &Entry) -> Checksum {
    let (header, payload) = codec::encode(entry);
    let mut hasher = blake3::Hasher::new();
    hasher.update(&header).update(&payload);
    Checksum(hasher.finalize().as_bytes()[..8].try_into().expect("8 bytes"))
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no code panics under this lock")
}

#[cfg(test)]
#[path = "gate_tests.rs"]
mod tests;
