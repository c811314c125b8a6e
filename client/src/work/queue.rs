//! A worker's requests to the module: claims, renewals and reports. Each is retried with the same idempotency key until
//! it gets a response.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::{Header, Method};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::RETRY_DELAY;
use crate::client::Client;
use crate::cluster::backoff;
use crate::error::{Error, Refusal};
use crate::reply::{Received, Reply};
use crate::request::request;
use crate::session::{Lease, with_blank_key};
use crate::worker::Shared;

/// The module keeps no more of an error message.
const ERROR_CHARS_MAX: usize = 1_000;
/// The maximum number of leases per renewal, which bounds its fuel.
const RENEWAL_LEASES_MAX: usize = 100;
/// The status of `store-full`.
const STORE_FULL: u16 = 507;

/// A task, as the module returns it from a claim.
#[derive(Deserialize)]
pub(super) struct ClaimedTask {
    pub(super) id: String,
    claim: String,
    pub(super) attempts: u32,
    /// Parsed later, so that unreadable data fails only its own task. A JavaScript module omits `undefined`.
    pub(super) data: Option<Box<RawValue>>,
}

impl ClaimedTask {
    fn lease(&self) -> Held {
        Held { id: self.id.clone(), claim: self.claim.clone() }
    }
}

/// The response to a claim. Modules of release 0.3.0 send only the first two fields.
#[derive(Deserialize)]
pub(super) struct Claimed {
    lease_ms: u64,
    pub(super) tasks: Vec<ClaimedTask>,
    timeout_ms: Option<u64>,
    /// The task may have crashed a worker, so no other task may run next to it.
    #[serde(default)]
    pub(super) alone: bool,
    /// The next task is such a one, and only an idle worker gets it.
    #[serde(default)]
    pub(super) drain: bool,
}

/// A lease on a task. After an expiry, a worker can claim a task that it is still running, so the ID isn't enough.
#[derive(Clone, PartialEq, Eq, Hash, Serialize)]
struct Held {
    id: String,
    claim: String,
}

/// A task queue, and the tasks that this worker holds.
pub(super) struct Queue {
    pub(super) client: Client,
    pub(super) path: String,
    held: Mutex<HashSet<Held>>,
    lease_ms: AtomicU64,
    timeout_ms: AtomicU64,
    pub(super) is_claiming: AtomicBool,
}

impl Queue {
    pub(super) fn new(client: Client, path: &str) -> Queue {
        Queue {
            client,
            path: path.trim_end_matches('/').to_owned(),
            held: Mutex::default(),
            // Short until a claim tells the real duration, so that the first renewal is in time.
            lease_ms: AtomicU64::new(300),
            timeout_ms: AtomicU64::new(u64::MAX),
            is_claiming: AtomicBool::new(false),
        }
    }

    fn held(&self) -> MutexGuard<'_, HashSet<Held>> {
        self.held.lock()
    }

    fn lease(&self) -> Duration {
        Duration::from_millis(self.lease_ms.load(Relaxed))
    }

    /// How long one attempt may take.
    pub(super) fn timeout(&self) -> Duration {
        Duration::from_millis(self.timeout_ms.load(Relaxed))
    }

    /// Sends a command, and retries it with the same idempotency key until it gets a response.
    async fn send(&self, target: &str, body: &impl Serialize) -> Result<Reply, Error> {
        let body = serde_json::to_vec(body)
            .map_err(|error| Error::Invalid(format!("can't serialize the body as JSON: {error}")))?;
        let mut command = request(Method::Post, &format!("{}{target}", self.path), body);
        command.headers.push(Header { name: "content-type".into(), value: b"application/json".into() });
        let mut command = with_blank_key(command);
        let Shared { keys, cluster, .. } = self.client.shared();
        let mut lease = keys.lease(cluster, &mut command).await;
        // See the fields of `Item` with these names.
        let (mut in_doubt, mut keeps_key, mut sessions) = (false, false, 0);
        loop {
            if let Some(lease) = lease.as_ref().filter(|_| !keeps_key) {
                lease.write(&mut command, lease.first);
            }
            let received = self.client.send_command(command.clone()).await;
            if let Some(expired) = received.as_ref().ok().filter(|received| received.expired() > 0) {
                lease.iter().for_each(Lease::end_session);
                // No attempt was applied, so the command can move to a new session.
                if !in_doubt && !expired.is_in_doubt() {
                    sleep(backoff(sessions)).await;
                    (lease, sessions) = (keys.lease(cluster, &mut command).await, sessions + 1);
                    continue;
                }
            }
            let result = received.and_then(Received::into_reply);
            let is_unknown = matches!(result, Err(Error::Unknown(_)));
            let is_full =
                matches!(&result, Err(Error::Rejected(cause) | Error::Unknown(cause)) if cause.is_keys_full());
            in_doubt |= is_unknown;
            keeps_key = (keeps_key || is_unknown) && !is_full;
            match result {
                Err(Error::Rejected(cause) | Error::Unknown(cause))
                    if cause.is_retryable() || cause.status.is_none() =>
                {
                    tracing::warn!("{}{target}: {cause}; trying again", self.path);
                    sleep(RETRY_DELAY).await;
                }
                other => return other,
            }
        }
    }

    /// Claims up to `tasks_max` tasks. Only an idle process gets an isolated task.
    pub(super) async fn claim(&self, mut tasks_max: usize, is_idle: bool) -> Result<Claimed, Error> {
        let running = u8::from(!is_idle);
        loop {
            let started = Instant::now();
            let cause =
                match self.send("/claim", &json!({ "most": tasks_max, "running": running })).await.and_then(accepted) {
                    Ok(reply) => {
                        let claimed: Claimed = read(&reply)?;
                        self.lease_ms.store(claimed.lease_ms, Relaxed);
                        self.timeout_ms.store(claimed.timeout_ms.unwrap_or(u64::MAX), Relaxed);
                        if started.elapsed() < self.lease() {
                            self.held().extend(claimed.tasks.iter().map(ClaimedTask::lease));
                            return Ok(claimed);
                        }
                        self.release_unstarted(&claimed.tasks).await;
                        "the leases expired before the response arrived".to_owned()
                    }
                    Err(Error::Rejected(cause) | Error::Unknown(cause))
                        if cause.status.is_some_and(|status| status >= 500) =>
                    {
                        // The module may have too little fuel or space for several tasks.
                        tasks_max = 1;
                        cause.to_string()
                    }
                    Err(error) => return Err(error),
                };
            tracing::warn!("{}: can't claim tasks: {cause}; trying again", self.path);
            sleep(RETRY_DELAY).await;
        }
    }

    /// Renews all leases three times per lease, so that one failed attempt loses no task. Never returns.
    pub(super) async fn renew(self: Arc<Self>) {
        loop {
            sleep(self.lease() / 3).await;
            let held: Vec<Held> = self.held().iter().cloned().collect();
            join_all(held.chunks(RENEWAL_LEASES_MAX).map(|held| self.renew_some(held))).await;
        }
    }

    async fn renew_some(&self, held: &[Held]) {
        match self.send("/renew", &held).await.and_then(accepted).and_then(|reply| read::<Vec<String>>(&reply)) {
            Ok(lost) => {
                // Some have been reported meanwhile.
                let lost = held.iter().filter(|held| lost.contains(&held.id) && self.held().contains(held));
                let lost: Vec<&str> = lost.map(|held| &*held.id).collect();
                if !lost.is_empty() {
                    tracing::warn!("{}: the leases of {} have expired", self.path, lost.join(", "));
                }
            }
            Err(error) => tracing::warn!("{}: can't renew leases: {error}", self.path),
        }
    }

    /// Reports a task's result or failure, and stops renewing its lease.
    pub(super) async fn report(&self, task: &ClaimedTask, result: Result<impl Serialize, String>) {
        let held = task.lease();
        let reported = match result {
            Ok(result) => self.report_result(&held, result).await,
            Err(cause) => Err(cause),
        };
        if let Err(cause) = reported {
            let Held { id, claim } = &held;
            tracing::warn!("{}: {id} has failed: {cause}", self.path);
            let failure = json!({ "error": cause.chars().take(ERROR_CHARS_MAX).collect::<String>() });
            if let Err(error) = self.send(&format!("/{id}/failed?claim={claim}"), &failure).await.and_then(accepted) {
                tracing::warn!("{}: {id} will be retried when its lease expires: {error}", self.path);
            }
        }
        self.held().remove(&held);
    }

    /// Returns an error if the task has failed because the module rejects its result.
    async fn report_result(&self, held: &Held, result: impl Serialize) -> Result<(), String> {
        let (id, began) = (&held.id, Instant::now());
        loop {
            match self.send(&format!("/{id}/done"), &result).await.and_then(accepted) {
                Ok(_) => return Ok(()),
                Err(Error::Rejected(Refusal { status: Some(410), detail, .. })) => {
                    tracing::warn!("{}: the result of {id} arrived too late: {detail}", self.path);
                    return Ok(());
                }
                // A full store isn't the task's failure. Other tasks may free space, so the slot isn't held forever.
                Err(Error::Rejected(Refusal { status: Some(STORE_FULL), detail, .. })) => {
                    tracing::warn!("{}: can't report the result of {id}: {detail}", self.path);
                    if began.elapsed() >= self.lease().min(self.timeout() / 2) {
                        self.release(held).await;
                        return Ok(());
                    }
                    sleep(RETRY_DELAY).await;
                }
                Err(error) => return Err(format!("the result was rejected: {error}")),
            }
        }
    }

    async fn release(&self, Held { id, claim }: &Held) {
        drop(self.send(&format!("/{id}/release?claim={claim}"), &Value::Null).await);
    }

    pub(super) async fn release_unstarted(&self, tasks: &[ClaimedTask]) {
        for held in tasks.iter().map(ClaimedTask::lease) {
            self.release(&held).await;
            self.held().remove(&held);
        }
    }

    /// Releases all held tasks.
    pub(super) async fn release_all(&self) {
        let held = std::mem::take(&mut *self.held());
        join_all(held.iter().map(|held| self.release(held))).await;
    }
}

/// Converts an error status from the module into an error.
pub(super) fn accepted(reply: Reply) -> Result<Reply, Error> {
    if reply.is_success() {
        return Ok(reply);
    }
    let body = reply.body();
    let document: Option<Value> = serde_json::from_slice(&body).ok();
    let detail = document.as_ref().and_then(|document| document["detail"].as_str().map(str::to_owned));
    let detail = detail.unwrap_or_else(|| String::from_utf8_lossy(&body).into_owned());
    Err(Error::Rejected(Refusal { status: Some(reply.status()), kind: "module".into(), detail }))
}

pub(super) fn read<T: DeserializeOwned>(reply: &Reply) -> Result<T, Error> {
    let invalid = |error| Error::Invalid(format!("the module has no task queue at this path: {error}"));
    serde_json::from_slice(&reply.body()).map_err(invalid)
}
