//! Generates idempotency keys. From feature level 4 they belong to a client session, in which each key also
//! acknowledges the responses that have arrived, so that the cluster can drop them. Otherwise they are ordinary keys.
//! `docs/reference/http.md` describes the protocol.
//!
//! Each module gets its own session, so that a command that is stuck in one module doesn't hold back the
//! acknowledgements to another. The module is guessed from the path. A wrong guess is safe, because any module accepts
//! any session.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::{Header, IDEMPOTENCY_KEY, Request};
use serde::Deserialize;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::error::{Error, Refusal};
use crate::queue::Item;

const PREFIX: &str = "rlseq.";
/// The feature level that has client sessions.
const LEVEL: u32 = 4;
/// How long ordinary keys are used before the status is read again: if the cluster has no sessions, and if no node
/// has responded.
const STATUS_RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const STATUS_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Enough for most keys, so that writing one doesn't reallocate.
const KEY_BYTES: usize = 72;

/// A client's source of keys.
#[derive(Debug)]
pub(crate) struct Keys {
    random: u128,
    /// Distinguishes ordinary keys, and sessions.
    counter: AtomicU64,
    /// Stays locked while the status is read, so that other tasks wait for the result.
    sessions: tokio::sync::Mutex<Arc<Sessions>>,
}

/// The sessions for new commands.
#[derive(Debug, Default)]
struct Sessions {
    /// By the module's path, without a trailing slash. Either empty, or has an entry for the empty path.
    by_module: BTreeMap<String, Arc<Session>>,
    /// Set if no session is available.
    ordinary_until: Option<Instant>,
}

#[derive(Debug)]
struct Session {
    /// What precedes the sequence number in a key.
    prefix: String,
    began: Instant,
    /// Half of the module's window. No session expires before it is a window old, so a new command has the other half
    /// for its retries.
    lifetime: Duration,
    has_ended: AtomicBool,
    numbers: Mutex<Numbers>,
}

#[derive(Debug, Default)]
struct Numbers {
    next: u64,
    /// How many [`Lease`]s begin at each sequence number.
    pending: BTreeMap<u64, usize>,
}

/// Keeps the sequence numbers from `first` on from being acknowledged, until it is dropped.
#[derive(Debug)]
pub(crate) struct Lease {
    session: Arc<Session>,
    pub(crate) first: u64,
}

/// What a session needs of `/_/status`.
#[derive(Deserialize)]
struct Status {
    level: u32,
    cluster_id: String,
    commit_index: u64,
    modules: Vec<Module>,
}

#[derive(Deserialize)]
struct Module {
    path: String,
    idempotency: Idempotency,
}

#[derive(Deserialize)]
struct Idempotency {
    window_ms: u64,
}

/// Adds an empty idempotency key, which no caller can send. [`Keys::assign`] fills it in.
pub(crate) fn with_blank_key(mut command: Request) -> Request {
    command.headers.push(Header { name: IDEMPOTENCY_KEY.to_owned(), value: Vec::with_capacity(KEY_BYTES) });
    command
}

fn has_blank_key(command: &Request) -> bool {
    command.headers.last().is_some_and(|header| header.value.is_empty() && header.name == IDEMPOTENCY_KEY)
}

/// The key that [`with_blank_key`] has added, emptied.
pub(crate) fn blank_key(command: &mut Request) -> &mut Vec<u8> {
    let key = &mut command.headers.last_mut().expect("the key is the last header").value;
    key.clear();
    key
}

/// Notes that the item was rejected. Returns false if only the caller can retry it usefully, because the key is the
/// caller's own and needs a newer acknowledgement.
pub(crate) fn record_rejection(item: &mut Item, failure: &Refusal) -> bool {
    if !failure.is_keys_full() {
        return true;
    }
    item.keeps_key = false;
    let is_session_key =
        |header: &Header| header.name == IDEMPOTENCY_KEY && header.value.starts_with(PREFIX.as_bytes());
    item.lease.is_some() || !item.payload.requests().iter().flat_map(|command| &command.headers).any(is_session_key)
}

impl Keys {
    pub(crate) fn new() -> Result<Keys, Error> {
        let mut random = [0; 16];
        getrandom::fill(&mut random)
            .map_err(|error| Error::Invalid(format!("can't get random bytes from the operating system: {error}")))?;
        Ok(Keys { random: u128::from_le_bytes(random), counter: AtomicU64::new(0), sessions: Default::default() })
    }

    /// Reserves a sequence number for a command with a blank key. If there is no session, fills in an ordinary key.
    pub(crate) async fn lease(&self, cluster: &Cluster, command: &mut Request) -> Option<Lease> {
        let sessions = self.sessions(cluster, |sessions| sessions.is_current(command, Instant::now())).await;
        let lease = sessions.of(command).map(|session| session.lease(1));
        if lease.is_none() {
            self.write_ordinary(command);
        }
        lease
    }

    /// Returns the sessions. Reads the status first, unless they are `current`.
    async fn sessions(&self, cluster: &Cluster, current: impl FnOnce(&Sessions) -> bool) -> Arc<Sessions> {
        let mut sessions = self.sessions.lock().await;
        if !current(&sessions) {
            let began = Instant::now();
            let response = cluster.status_of_target().await;
            let status = response.as_ref().and_then(|body| serde_json::from_slice::<Status>(body).ok());
            let pause = if response.is_some() { STATUS_RECHECK_INTERVAL } else { STATUS_RETRY_INTERVAL };
            *sessions = Arc::new(match status.filter(|status| status.level >= LEVEL) {
                Some(status) => self.renew(&sessions, &status, began),
                None => Sessions { by_module: BTreeMap::new(), ordinary_until: Some(Instant::now() + pause) },
            });
        }
        sessions.clone()
    }

    /// Starts a session for each module that has no current one.
    fn renew(&self, old: &Sessions, status: &Status, began: Instant) -> Sessions {
        let modules = status.modules.iter();
        let modules = modules.map(|module| (module.path.trim_end_matches('/'), module.idempotency.window_ms));
        let mut windows: BTreeMap<&str, u64> = modules.collect();
        let shortest = windows.values().copied().min().unwrap_or(u64::MAX);
        windows.entry("").or_insert(shortest);
        let session = |(path, window_ms): (&str, u64)| {
            let existing = old.by_module.get(path).filter(|session| session.is_current(began)).cloned();
            let session = existing.unwrap_or_else(|| {
                let id = (self.random as u64).wrapping_add(self.counter.fetch_add(1, Relaxed));
                Arc::new(Session {
                    prefix: format!("{PREFIX}{}.{}.{id:x}.", status.cluster_id, status.commit_index),
                    began,
                    lifetime: Duration::from_millis(window_ms / 2),
                    has_ended: AtomicBool::new(false),
                    numbers: Mutex::default(),
                })
            });
            (path.to_owned(), session)
        };
        Sessions { by_module: windows.into_iter().map(session).collect(), ordinary_until: None }
    }

    /// Fills in the blank keys of commands that are about to be sent, and updates the acknowledgement in retries.
    pub(crate) async fn assign(&self, cluster: &Cluster, items: &mut [Item]) {
        // A retry stops sharing its lease, so that the commands before it can be acknowledged.
        for (lease, first) in items.iter_mut().filter_map(|item| item.lease.as_mut()) {
            *lease = Arc::new(lease.starting_at(*first));
        }
        let commands =
            || items.iter().flat_map(|item| item.payload.requests()).filter(|command| has_blank_key(command));
        let current = |sessions: &Sessions| {
            let now = Instant::now();
            commands().all(|command| sessions.is_current(command, now))
        };
        if commands().next().is_some() {
            let sessions = self.sessions(cluster, current).await;
            self.number(&sessions, items);
        }
        for item in items.iter_mut().filter(|item| !item.keeps_key) {
            let Some((lease, first)) = &item.lease else { continue };
            for (command, number) in item.payload.requests_mut().iter_mut().zip(*first..) {
                lease.write(command, number);
            }
        }
    }

    /// Gives the items with blank keys sequence numbers or ordinary keys. Neighbours in one session share a lease.
    fn number(&self, sessions: &Sessions, mut items: &mut [Item]) {
        let of_items: Vec<_> = items.iter().map(|item| sessions.of_all(item.payload.requests())).collect();
        for same in of_items.chunk_by(|a, b| a.map(Arc::as_ptr) == b.map(Arc::as_ptr)) {
            let neighbours = items.split_off_mut(..same.len()).expect("there is one for each item");
            let Some(session) = same[0] else {
                let commands = neighbours.iter_mut().flat_map(|item| item.payload.requests_mut());
                commands.filter(|command| has_blank_key(command)).for_each(|command| self.write_ordinary(command));
                continue;
            };
            let lease = Arc::new(session.lease(neighbours.iter().map(|item| item.payload.requests().len()).sum()));
            let mut next = lease.first;
            for item in neighbours {
                item.lease = Some((lease.clone(), next));
                next += item.payload.requests().len() as u64;
            }
        }
    }

    fn write_ordinary(&self, command: &mut Request) {
        let number = self.counter.fetch_add(1, Relaxed);
        write!(blank_key(command), "{:032x}-{number:x}", self.random).expect("writing to memory can't fail");
    }
}

impl Sessions {
    /// The session of the module with the longest path that matches.
    fn of(&self, command: &Request) -> Option<&Arc<Session>> {
        let mut paths = std::iter::successors(Some(command.path.as_str()), |path| Some(path.rsplit_once('/')?.0));
        paths.find_map(|path| self.by_module.get(path))
    }

    /// None unless all commands have blank keys and are for one module. A session can expire in one module and not in
    /// another, and an explicit batch that has been applied in part can't be sent again in a new session.
    fn of_all(&self, commands: &[Request]) -> Option<&Arc<Session>> {
        let (first, others) = commands.split_first().filter(|_| commands.iter().all(has_blank_key))?;
        let session = self.of(first)?;
        others.iter().all(|other| self.of(other).is_some_and(|own| Arc::ptr_eq(own, session))).then_some(session)
    }

    /// Whether the command can get a key without reading the status.
    fn is_current(&self, command: &Request, now: Instant) -> bool {
        match self.of(command) {
            Some(session) => session.is_current(now),
            None => self.ordinary_until.is_some_and(|until| now < until),
        }
    }
}

impl Session {
    fn is_current(&self, now: Instant) -> bool {
        !self.has_ended.load(Relaxed) && now.duration_since(self.began) < self.lifetime
    }

    fn numbers(&self) -> MutexGuard<'_, Numbers> {
        self.numbers.lock()
    }

    /// Reserves `count` sequence numbers, at least one.
    fn lease(self: &Arc<Self>, count: usize) -> Lease {
        let mut numbers = self.numbers();
        let first = numbers.next;
        numbers.next += count as u64;
        numbers.pending.insert(first, 1);
        Lease { session: self.clone(), first }
    }
}

impl Lease {
    /// Another lease, from one of this lease's numbers on.
    fn starting_at(&self, first: u64) -> Lease {
        *self.session.numbers().pending.entry(first).or_default() += 1;
        Lease { session: self.session.clone(), first }
    }

    /// Writes the key for one of the lease's numbers, with the latest acknowledgement.
    pub(crate) fn write(&self, command: &mut Request, number: u64) {
        let acknowledged = *self.session.numbers().pending.keys().next().expect("this lease is pending");
        let key = blank_key(command);
        key.extend_from_slice(self.session.prefix.as_bytes());
        write!(key, "{number}.{acknowledged}").expect("writing to memory can't fail");
    }

    /// Makes later commands start a new session, because the cluster has ended this lease's.
    pub(crate) fn end_session(&self) {
        self.session.has_ended.store(true, Relaxed);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let pending = &mut self.session.numbers().pending;
        if let Some(others @ 1..) = pending.remove(&self.first).map(|leases| leases - 1) {
            pending.insert(self.first, others);
        }
    }
}
