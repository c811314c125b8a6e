//! Generates idempotency keys. From feature level 4 they belong to a client session, in which each key also
//! acknowledges the responses that have arrived, so that the cluster can drop them. Otherwise they are ordinary keys.
//! `docs/reference/http.md` describes the protocol.

use std::collections::BTreeSet;
use std::io::Write as _;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use raftlet_machine::{Header, IDEMPOTENCY_KEY, Request};
use serde::Deserialize;
use tokio::time::Instant;

use crate::cluster::Cluster;
use crate::error::Error;
use crate::queue::Item;

/// The feature level that has client sessions.
const LEVEL: u32 = 4;
/// How long ordinary keys are used before the status is read again: if the cluster has no sessions, and if no node
/// has responded.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(60);
const ASK_AGAIN_SOON: Duration = Duration::from_secs(1);
/// Enough for most keys, so that writing one doesn't reallocate.
const KEY_BYTES: usize = 72;

/// A client's source of keys. Sequence numbers continue from one session to the next.
#[derive(Debug)]
pub(crate) struct Keys {
    random: u128,
    state: Mutex<State>,
    /// Only one task reads the status at a time; the others wait for its result.
    asking: tokio::sync::Mutex<()>,
}

#[derive(Debug, Default)]
struct State {
    next: u64,
    /// The first sequence number of each [`Lease`].
    pending: BTreeSet<u64>,
    session: Option<Arc<Session>>,
    /// Set if no session is available.
    ordinary_until: Option<Instant>,
}

#[derive(Debug)]
struct Session {
    /// What precedes the sequence number in a key.
    prefix: String,
    /// The paths of the modules when the session began.
    modules: Vec<String>,
}

/// Consecutive sequence numbers. Dropping the lease allows them to be acknowledged.
#[derive(Debug)]
pub(crate) struct Lease {
    keys: Arc<Keys>,
    /// None for ordinary keys.
    session: Option<Arc<Session>>,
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

impl Keys {
    pub(crate) fn new() -> Result<Keys, Error> {
        let mut random = [0; 16];
        getrandom::fill(&mut random)
            .map_err(|error| Error::Invalid(format!("can't get random bytes from the operating system: {error}")))?;
        Ok(Keys { random: u128::from_le_bytes(random), state: Mutex::default(), asking: tokio::sync::Mutex::new(()) })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The lowest sequence number whose response may still be needed.
    pub(crate) fn acknowledged(&self) -> u64 {
        let state = self.lock();
        state.pending.first().copied().unwrap_or(state.next)
    }

    /// Reserves `count` sequence numbers, at least one. Starts a session if there is none and the cluster allows it.
    pub(crate) async fn lease(self: &Arc<Self>, cluster: &Cluster, count: usize) -> Lease {
        let session = self.session(cluster).await;
        let mut state = self.lock();
        let first = state.next;
        state.next += count as u64;
        state.pending.insert(first);
        Lease { keys: self.clone(), session, first }
    }

    async fn session(&self, cluster: &Cluster) -> Option<Arc<Session>> {
        let _turn = self.asking.lock().await;
        {
            let state = self.lock();
            if state.session.is_some() || state.ordinary_until.is_some_and(|until| Instant::now() < until) {
                return state.session.clone();
            }
        }
        let response = cluster.status_of_target().await;
        let status = response.as_ref().and_then(|body| serde_json::from_slice::<Status>(body).ok());
        let session = status.filter(|status| status.level >= LEVEL).map(|status| {
            let prefix = format!("rlseq.{}.{}.{:x}.", status.cluster_id, status.commit_index, self.random as u64);
            Arc::new(Session { prefix, modules: status.modules.into_iter().map(|module| module.path).collect() })
        });
        let mut state = self.lock();
        let pause = if response.is_some() { ASK_AGAIN_AFTER } else { ASK_AGAIN_SOON };
        state.ordinary_until = session.is_none().then(|| Instant::now() + pause);
        state.session.clone_from(&session);
        session
    }

    /// Fills in the blank keys of commands that are about to be sent, and updates the acknowledgement in retries.
    pub(crate) async fn assign(self: &Arc<Self>, cluster: &Cluster, items: &mut [Item]) {
        let blank = |item: &Item| item.load.requests().iter().filter(|command| has_blank_key(command)).count();
        let count = items.iter().map(blank).sum();
        if count > 0 {
            let lease = Arc::new(self.lease(cluster, count).await);
            let mut next = lease.first;
            for item in items.iter_mut() {
                let (count, commands) = (blank(item), item.load.requests_mut());
                if count == commands.len() && lease.session.as_ref().is_some_and(|session| session.suits(commands)) {
                    item.lease = Some((lease.clone(), next));
                } else {
                    let blank = commands.iter_mut().filter(|command| has_blank_key(command));
                    blank.zip(next..).for_each(|(command, number)| self.write_ordinary(blank_key(command), number));
                }
                next += count as u64;
            }
        }
        let acknowledged = self.acknowledged();
        // A key that may have been recorded stays the same, in case the cluster is restored to a level without sessions.
        for item in items.iter_mut().filter(|item| !item.in_doubt) {
            let Some((lease, first)) = &item.lease else { continue };
            for (command, number) in item.load.requests_mut().iter_mut().zip(*first..) {
                lease.write(blank_key(command), number, acknowledged);
            }
        }
    }

    fn write_ordinary(&self, key: &mut Vec<u8>, number: u64) {
        write!(key, "{:032x}-{number:x}", self.random).expect("writing to memory can't fail");
    }
}

impl Session {
    /// Whether the commands are for one module. A session can expire in one module and not in another, and an explicit
    /// batch that has been applied in part can't be sent again in a new session.
    fn suits(&self, commands: &[Request]) -> bool {
        let module = |command: &Request| {
            let serves = |path: &&String| {
                command.path.strip_prefix(path.as_str()).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            };
            self.modules.iter().filter(serves).max_by_key(|path| path.len())
        };
        commands.windows(2).all(|pair| module(&pair[0]) == module(&pair[1]))
    }
}

impl Lease {
    /// Writes the key for one of the lease's numbers.
    pub(crate) fn write(&self, key: &mut Vec<u8>, number: u64, acknowledged: u64) {
        let Some(session) = &self.session else { return self.keys.write_ordinary(key, number) };
        key.extend_from_slice(session.prefix.as_bytes());
        write!(key, "{number}.{acknowledged}").expect("writing to memory can't fail");
    }

    /// Makes later leases start a new session, because the cluster has ended this lease's.
    pub(crate) fn end_session(&self) {
        let is_own = |current: &mut Arc<Session>| self.session.as_ref().is_some_and(|own| Arc::ptr_eq(own, current));
        self.keys.lock().session.take_if(is_own);
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.keys.lock().pending.remove(&self.first);
    }
}
