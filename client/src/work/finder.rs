//! Waits for tasks, and claims one for each free slot.
//!
//! A task that may have crashed a worker is *isolated*: if its lease expires again, that counts against it. So it is claimed
//! only while no task of any queue runs in this process, and none starts until it has ended.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::unfold;
use futures_util::{FutureExt as _, Stream, StreamExt as _};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, RwLock, RwLockReadGuard, RwLockWriteGuard, Semaphore};
use tokio::time::{sleep, timeout};

use super::PAUSE;
use super::queue::{Claimed, ClaimedTask, Queue, accepted, read};
use crate::error::Error;
use crate::reply::Reply;

/// How long a claim without a response may hold up the other queues.
const EXCLUSIVE_CLAIM_MAX: Duration = Duration::from_secs(5);

/// Running tasks hold this lock for reading, and an isolated one for writing. A waiting writer keeps new readers out.
static PROCESS: RwLock<()> = RwLock::const_new(());

type Exclusive = RwLockWriteGuard<'static, ()>;

/// What a task holds while it runs.
pub(super) struct Permit {
    _slot: OwnedSemaphorePermit,
    _lock: Arc<(Option<RwLockReadGuard<'static, ()>>, Option<Exclusive>)>,
}

pub(super) struct Finder<'a, S> {
    queue: &'a Queue,
    free: Arc<Semaphore>,
    /// A subscription to the next claimable task.
    next: S,
    /// The last claim wasn't empty, so more tasks may be due.
    has_more: bool,
    /// Set while the next task is isolated. Completes when the process is idle.
    draining: Option<BoxFuture<'static, Exclusive>>,
}

type Found = Vec<(ClaimedTask, Permit)>;

impl<'a> Finder<'a, ()> {
    pub(super) fn new(
        queue: &'a Queue,
        at_once: usize,
    ) -> Result<Finder<'a, impl Stream<Item = Result<Reply, Error>> + Send + Unpin + use<>>, Error> {
        let next = queue.client.subscribe(&format!("{}/next", queue.path))?;
        Ok(Finder { queue, free: Arc::new(Semaphore::new(at_once)), next, has_more: true, draining: None })
    }
}

impl<'a, S: Stream<Item = Result<Reply, Error>> + Unpin> Finder<'a, S> {
    /// An endless stream of claimed tasks.
    pub(super) fn found(self) -> impl Stream<Item = Result<Found, Error>> {
        unfold(self, |mut finder| async move { Some((finder.find().await, finder)) })
    }

    async fn find(&mut self) -> Result<Found, Error> {
        let mut slots = vec![self.free.clone().acquire_owned().await.expect("it isn't closed")];
        if !self.has_more {
            self.wait().await?;
        }
        let mut exclusive = None;
        match &mut self.draining {
            // Another worker may take the isolated task first, so ask again instead of waiting for a long task here.
            Some(idle) => exclusive = timeout(PAUSE, idle).await.ok(),
            None => drop(PROCESS.read().await),
        }
        slots.extend(std::iter::from_fn(|| self.free.clone().try_acquire_owned().ok()));
        self.queue.is_claiming.store(true, Relaxed);
        let claimed = self.claim(slots.len(), &mut exclusive).await;
        self.queue.is_claiming.store(false, Relaxed);
        let Claimed { tasks, alone, drain, .. } = claimed?;
        self.has_more = drain || !tasks.is_empty();
        let waiting = self.draining.take().filter(|_| drain && tasks.is_empty() && exclusive.is_none());
        let lock = match exclusive {
            Some(exclusive) if alone => (None, Some(exclusive)),
            Some(exclusive) => (Some(exclusive.downgrade()), None),
            None => (PROCESS.try_read().ok().filter(|_| !alone), None),
        };
        self.draining = waiting.or_else(|| drain.then(|| PROCESS.write().boxed()));
        if let (None, None) = lock {
            // Another queue has begun to isolate a task meanwhile.
            self.queue.release_unstarted(&tasks).await;
            return Ok(Vec::new());
        }
        let lock = Arc::new(lock);
        Ok(tasks
            .into_iter()
            .zip(slots)
            .map(|(task, slot)| (task, Permit { _slot: slot, _lock: lock.clone() }))
            .collect())
    }

    async fn claim(&mut self, most: usize, exclusive: &mut Option<Exclusive>) -> Result<Claimed, Error> {
        let mut claim = std::pin::pin!(self.queue.claim(most, exclusive.is_some()));
        if let Ok(claimed) = timeout(EXCLUSIVE_CLAIM_MAX, &mut claim).await {
            return claimed;
        }
        (self.draining, *exclusive) = (None, None);
        claim.await
    }

    /// Waits until a task can be claimed.
    async fn wait(&mut self) -> Result<(), Error> {
        loop {
            match self.next.next().await.expect("the stream is endless").and_then(accepted) {
                Ok(reply) if read::<Value>(&reply)?.is_null() => {}
                Ok(_) => return Ok(()),
                Err(Error::Rejected(why)) if why.status.is_none_or(|status| status >= 500) => {
                    tracing::warn!("{}: {why}; trying again", self.queue.path);
                    sleep(PAUSE).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
