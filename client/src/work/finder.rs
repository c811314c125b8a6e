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
use tokio::time::{Instant, sleep, timeout};

use super::RETRY_DELAY;
use super::queue::{Claimed, ClaimedTask, Queue, accepted, read};
use crate::error::Error;
use crate::reply::Reply;

/// How long a claim or a report without a response may hold up the other queues.
pub(super) const NO_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a queue first waits for the process to become idle. A running task may depend on another queue, so the others then
/// get a turn, and the next wait is twice as long.
const FIRST_DRAIN: Duration = Duration::from_secs(2);

/// Claims and running tasks hold this lock for reading, and isolated ones for writing. A waiting writer keeps new readers out.
static PROCESS: RwLock<()> = RwLock::const_new(());

type Exclusive = RwLockWriteGuard<'static, ()>;

pub(super) enum Guard {
    Shared { _guard: RwLockReadGuard<'static, ()> },
    Exclusive { _guard: Exclusive },
}

/// What a task holds while it runs.
pub(super) struct Permit {
    pub(super) _slot: OwnedSemaphorePermit,
    pub(super) guard: Arc<Guard>,
}

pub(super) struct Finder<'a, S> {
    queue: &'a Queue,
    free: Arc<Semaphore>,
    /// A subscription to the next claimable task.
    next: S,
    /// The last claim wasn't empty, so more tasks may be due.
    has_more: bool,
    /// The next task is isolated.
    is_draining: bool,
    /// Completes when the process is idle. It is given up at this time.
    idle: Option<(BoxFuture<'static, Exclusive>, Instant)>,
    drain_max: Duration,
}

type Found = Vec<(ClaimedTask, Permit)>;

impl<'a> Finder<'a, ()> {
    pub(super) fn new(
        queue: &'a Queue,
        concurrency: usize,
    ) -> Result<Finder<'a, impl Stream<Item = Result<Reply, Error>> + Send + Unpin + use<>>, Error> {
        let next = queue.client.subscribe(&format!("{}/next", queue.path))?;
        Ok(Finder {
            queue,
            free: Arc::new(Semaphore::new(concurrency)),
            next,
            has_more: true,
            is_draining: false,
            idle: None,
            drain_max: FIRST_DRAIN,
        })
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
        let mut guard =
            if self.is_draining { self.drain().await } else { Some(Guard::Shared { _guard: PROCESS.read().await }) };
        slots.extend(std::iter::from_fn(|| self.free.clone().try_acquire_owned().ok()));
        self.queue.is_claiming.store(true, Relaxed);
        let claimed = self.claim(slots.len(), &mut guard).await;
        self.queue.is_claiming.store(false, Relaxed);
        let Claimed { tasks, alone, drain, .. } = claimed?;
        (self.has_more, self.is_draining) = (drain || !tasks.is_empty(), drain);
        if !drain || !tasks.is_empty() {
            (self.idle, self.drain_max) = (None, FIRST_DRAIN);
        }
        let guard = match guard {
            Some(Guard::Exclusive { _guard: guard }) if !alone => Some(Guard::Shared { _guard: guard.downgrade() }),
            None if !alone => PROCESS.try_read().ok().map(|guard| Guard::Shared { _guard: guard }),
            guard => guard,
        };
        let Some(guard) = guard.map(Arc::new) else {
            // Another queue may be isolating a task by now.
            self.queue.release_unstarted(&tasks).await;
            return Ok(Vec::new());
        };
        Ok(tasks
            .into_iter()
            .zip(slots)
            .map(|(task, slot)| (task, Permit { _slot: slot, guard: guard.clone() }))
            .collect())
    }

    /// Waits briefly for the process to become idle. Another worker may take the isolated task first, so the caller asks again
    /// in any case.
    async fn drain(&mut self) -> Option<Guard> {
        if self.idle.take_if(|(_, until)| *until <= Instant::now()).is_some() {
            self.drain_max *= 2;
            sleep(RETRY_DELAY).await;
        }
        let (idle, _) = self.idle.get_or_insert_with(|| (PROCESS.write().boxed(), Instant::now() + self.drain_max));
        let guard = timeout(RETRY_DELAY, idle).await.ok()?;
        self.idle = None;
        Some(Guard::Exclusive { _guard: guard })
    }

    async fn claim(&mut self, tasks_max: usize, guard: &mut Option<Guard>) -> Result<Claimed, Error> {
        let mut claim = std::pin::pin!(self.queue.claim(tasks_max, matches!(guard, Some(Guard::Exclusive { .. }))));
        if let Ok(claimed) = timeout(NO_RESPONSE_TIMEOUT, &mut claim).await {
            return claimed;
        }
        (self.idle, *guard) = (None, None);
        claim.await
    }

    /// Waits until a task can be claimed.
    async fn wait(&mut self) -> Result<(), Error> {
        loop {
            match self.next.next().await.expect("the stream is endless").and_then(accepted) {
                Ok(reply) if read::<Value>(&reply)?.is_null() => {}
                Ok(_) => return Ok(()),
                Err(Error::Rejected(cause)) if cause.status.is_none_or(|status| status >= 500) => {
                    tracing::warn!("{}: {cause}; trying again", self.queue.path);
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(error),
            }
        }
    }
}
