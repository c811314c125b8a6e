//! A worker for a module's task queue (`Tasks` in the SDK). `Finder` waits for tasks and claims them, `execute` runs
//! one and reports its result, and `renew` keeps the leases alive.
//!
//! If the worker dies, other workers can claim its tasks when the leases expire.

mod finder;
mod queue;

use std::any::Any;
use std::fmt::Display;
use std::future::pending;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::client::Client;
use crate::error::Error;
use finder::{Finder, NO_RESPONSE_TIMEOUT, Permit};
use queue::{ClaimedTask, Queue};

/// The delay before a retry, after no response or an error from the module.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The grace period for running tasks at shutdown. Service managers wait 30 s or more before they kill a process.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(25);
/// The timeout for releasing the remaining leases.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

/// A task that a worker has claimed. See [`Client::work`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Task<T> {
    /// A globally unique ID that is the same in every attempt. Use it as the idempotency key for external services.
    pub id: String,
    /// The number of this attempt, starting at 1. It includes attempts that don't count against the queue's limit.
    pub attempt: u32,
    /// The data that the module gave the task.
    pub data: T,
}

impl Client {
    /// Runs a worker for the module's task queue at `path`, with up to `concurrency` concurrent tasks, until Ctrl-C or
    /// SIGTERM. Any number of workers can share a queue. The client needs a [`token`](crate::Builder::token).
    ///
    /// The result of `task` is reported to the module as JSON. After an error or a panic, the task is retried later,
    /// possibly by another worker. So return a permanent failure, such as a declined card, as a result and not as an
    /// error. If `task` exceeds the queue's timeout, its future is dropped, and the attempt has failed.
    ///
    /// At shutdown, running tasks get 25 s to finish, and the rest are released. A second signal stops the worker
    /// immediately.
    ///
    /// ```no_run
    /// # async fn pay(_: &str, _: u32) -> Result<String, String> { unimplemented!() }
    /// # async fn example() -> Result<(), raftlet_client::Error> {
    /// use raftlet_client::{Client, Task};
    ///
    /// let client = Client::builder(["http://127.0.0.1:8080", "http://127.0.0.1:8081"]).token("raftlet_...").build()?;
    /// client.work("/charges", 16, async |task: Task<u32>| pay(&task.id, task.data).await).await
    /// # }
    /// ```
    ///
    /// # Errors
    /// The module rejects this client, or has no task queue at `path`. While no node responds, the worker keeps trying.
    pub async fn work<T, R, E, F>(&self, path: &str, concurrency: usize, task: F) -> Result<(), Error>
    where
        T: DeserializeOwned,
        R: Serialize,
        E: Display,
        F: AsyncFn(Task<T>) -> Result<R, E>,
    {
        self.work_with(path, concurrency, task, shutdown_signal(), shutdown_signal()).await
    }

    /// Like [`Client::work`], but stops when `stop` completes, and ignores signals.
    ///
    /// # Errors
    /// As [`Client::work`].
    pub async fn work_until<T, R, E, F>(
        &self,
        path: &str,
        concurrency: usize,
        task: F,
        stop: impl Future<Output = ()>,
    ) -> Result<(), Error>
    where
        T: DeserializeOwned,
        R: Serialize,
        E: Display,
        F: AsyncFn(Task<T>) -> Result<R, E>,
    {
        self.work_with(path, concurrency, task, stop, pending()).await
    }

    async fn work_with<T, R, E, F>(
        &self,
        path: &str,
        concurrency: usize,
        task: F,
        stop: impl Future<Output = ()>,
        force_stop: impl Future<Output = ()>,
    ) -> Result<(), Error>
    where
        T: DeserializeOwned,
        R: Serialize,
        E: Display,
        F: AsyncFn(Task<T>) -> Result<R, E>,
    {
        if !(1..=Semaphore::MAX_PERMITS).contains(&concurrency) {
            return Err(Error::Invalid("a worker's concurrency must be at least 1".to_owned()));
        }
        let queue = Arc::new(Queue::new(self.clone(), path));
        let renewing = tokio::spawn(queue.clone().renew()).abort_handle();
        let _renewing = Guard(|| renewing.abort());
        let mut found = Box::pin(Finder::new(&queue, concurrency)?.found());
        let mut running = FuturesUnordered::new();
        let mut stop = pin!(stop);
        loop {
            tokio::select! {
                biased;
                () = &mut stop => break,
                Some(()) = running.next() => {}
                tasks = found.next() => {
                    let tasks = tasks.expect("the stream is endless")?;
                    running.extend(tasks.into_iter().map(|(claimed, permit)| execute(&queue, claimed, permit, &task)));
                }
            }
        }
        if !running.is_empty() {
            tracing::info!("{path}: shutting down after {} running tasks", running.len());
        }
        let finish = async {
            // Finish a claim that is in flight, so that its tasks can be released instead of waiting for their leases
            // to expire.
            if queue.is_claiming.load(Relaxed) {
                drop(found.next().await);
            }
            // It may be holding up the other queues of this process.
            drop(found);
        };
        let finish = async { tokio::join!(finish, running.by_ref().for_each(|()| async {})) };
        tokio::select! {
            _ = timeout(SHUTDOWN_TIMEOUT, finish) => {}
            () = force_stop => {}
        }
        drop(running);
        drop(timeout(RELEASE_TIMEOUT, queue.release_all()).await);
        Ok(())
    }
}

/// Completes on Ctrl-C or SIGTERM.
async fn shutdown_signal() {
    let interrupt = async { drop(tokio::signal::ctrl_c().await) };
    #[cfg(unix)]
    let terminate = async {
        match tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate()) {
            Ok(mut signal) => drop(signal.recv().await),
            Err(_) => pending().await,
        }
    };
    #[cfg(not(unix))]
    let terminate = pending::<()>();
    tokio::select! { () = interrupt => {}, () = terminate => {} }
}

/// Calls its function when it is dropped.
struct Guard<F: Fn()>(F);

impl<F: Fn()> Drop for Guard<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// Executes a task and reports the result.
async fn execute<T, R, E, F>(queue: &Queue, claimed: ClaimedTask, permit: Permit, work: &F)
where
    T: DeserializeOwned,
    R: Serialize,
    E: Display,
    F: AsyncFn(Task<T>) -> Result<R, E>,
{
    let result = match serde_json::from_str(claimed.data.as_ref().map_or("null", |data| data.get())) {
        Err(error) => Err(format!("can't deserialize the task: {error}")),
        Ok(data) => {
            let (task, limit) = (Task { id: claimed.id.clone(), attempt: claimed.attempts, data }, queue.timeout());
            match timeout(limit, AssertUnwindSafe(async { work(task).await }).catch_unwind()).await {
                Ok(Ok(result)) => result.map_err(|error| format!("{error:#}")),
                Ok(Err(panic)) => Err(format!("the worker panicked: {}", panic_message(&*panic))),
                Err(_) => Err(format!("the task timed out after {} ms", limit.as_millis())),
            }
        }
    };
    let mut report = pin!(queue.report(&claimed, result));
    if timeout(NO_RESPONSE_TIMEOUT, &mut report).await.is_err() {
        drop(permit.guard);
        report.await;
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no reason was given")
}
