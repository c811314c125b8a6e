//! A worker's requests to the module: claims, renewals and reports. Each is retried with the same idempotency key until
//! it gets a response.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use raftlet_machine::{Header, Method};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::PAUSE;
use crate::client::Client;
use crate::cluster::pause;
use crate::error::{Error, Refusal};
use crate::reply::{Received, Reply};
use crate::request::request;
use crate::session::{Lease, with_blank_key};
use crate::worker::Shared;

/// A task, as the module returns it from a claim.
#[derive(Deserialize)]
pub(super) struct ClaimedTask {
    pub(super) id: String,
    claim: String,
    pub(super) attempts: u32,
    pub(super) data: Value,
}

#[derive(Deserialize)]
struct Claimed {
    lease_ms: u64,
    tasks: Vec<ClaimedTask>,
}

/// A task queue, and the tasks that this worker holds.
pub(super) struct Queue {
    pub(super) client: Client,
    pub(super) path: String,
    /// The claim of each held task, by task ID.
    claims: Mutex<HashMap<String, String>>,
    lease_ms: AtomicU64,
    pub(super) is_claiming: AtomicBool,
}

impl Queue {
    pub(super) fn new(client: Client, path: &str) -> Queue {
        let path = path.trim_end_matches('/').to_owned();
        let (claims, lease_ms, is_claiming) = (Mutex::default(), AtomicU64::new(3_000), AtomicBool::new(false));
        Queue { client, path, claims, lease_ms, is_claiming }
    }

    pub(super) fn claims(&self) -> MutexGuard<'_, HashMap<String, String>> {
        self.claims.lock().unwrap_or_else(PoisonError::into_inner)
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
                    sleep(pause(sessions)).await;
                    (lease, sessions) = (keys.lease(cluster, &mut command).await, sessions + 1);
                    continue;
                }
            }
            let result = received.and_then(Received::into_reply);
            let is_unknown = matches!(result, Err(Error::Unknown(_)));
            let is_full = matches!(&result, Err(Error::Rejected(why) | Error::Unknown(why)) if why.is_keys_full());
            in_doubt |= is_unknown;
            keeps_key = (keeps_key || is_unknown) && !is_full;
            match result {
                Err(Error::Rejected(why) | Error::Unknown(why)) if why.is_retryable() || why.status.is_none() => {
                    tracing::warn!("{}{target}: {why}; trying again", self.path);
                    sleep(PAUSE).await;
                }
                answered => return answered,
            }
        }
    }

    pub(super) async fn claim(&self, most: usize) -> Result<Vec<ClaimedTask>, Error> {
        loop {
            let asked = Instant::now();
            let why = match self.send("/claim", &json!({ "most": most })).await.and_then(accepted) {
                Ok(reply) => {
                    let Claimed { lease_ms, tasks } = read(&reply)?;
                    self.lease_ms.store(lease_ms, Relaxed);
                    if asked.elapsed() < Duration::from_millis(lease_ms) {
                        self.claims().extend(tasks.iter().map(|task| (task.id.clone(), task.claim.clone())));
                        return Ok(tasks);
                    }
                    "the leases expired before the response arrived".to_owned()
                }
                Err(Error::Rejected(why) | Error::Unknown(why)) if why.status.is_some_and(|status| status >= 500) => {
                    why.to_string()
                }
                Err(error) => return Err(error),
            };
            tracing::warn!("{}: can't claim tasks: {why}; trying again", self.path);
            sleep(PAUSE).await;
        }
    }

    /// Renews all leases three times per lease, so that one failed attempt loses no task. Never returns.
    pub(super) async fn renew(self: Arc<Self>) {
        loop {
            sleep(Duration::from_millis(self.lease_ms.load(Relaxed) / 3)).await;
            let held: Vec<Value> =
                self.claims().iter().map(|(id, claim)| json!({ "id": id, "claim": claim })).collect();
            if held.is_empty() {
                continue;
            }
            let lost =
                self.send("/renew", &held).await.and_then(accepted).and_then(|reply| read::<Vec<String>>(&reply));
            match lost {
                Ok(lost) => {
                    // Some have been reported meanwhile.
                    let lost: Vec<String> = lost.into_iter().filter(|id| self.claims().contains_key(id)).collect();
                    if !lost.is_empty() {
                        tracing::warn!("{}: the leases of {} have expired", self.path, lost.join(", "));
                    }
                }
                Err(error) => tracing::warn!("{}: can't renew leases: {error}", self.path),
            }
        }
    }

    /// Reports a task's result or failure.
    pub(super) async fn report(&self, id: &str, result: Result<impl Serialize, String>) {
        let why = match result {
            Ok(result) => match self.send(&format!("/{id}/done"), &result).await.and_then(accepted) {
                Ok(_) => return,
                Err(Error::Rejected(Refusal { status: Some(410), detail, .. })) => {
                    tracing::warn!("{}: the result of {id} arrived too late: {detail}", self.path);
                    return;
                }
                Err(error) => format!("the result was rejected: {error}"),
            },
            Err(why) => why,
        };
        tracing::warn!("{}: {id} has failed: {why}", self.path);
        let Some(claim) = self.claims().get(id).cloned() else { return };
        if let Err(error) =
            self.send(&format!("/{id}/failed?claim={claim}"), &json!({ "error": why })).await.and_then(accepted)
        {
            tracing::warn!("{}: {id} will be retried when its lease expires: {error}", self.path);
        }
    }

    /// Releases all held tasks.
    pub(super) async fn release(&self) {
        let held = std::mem::take(&mut *self.claims());
        let released = held.iter().map(|(id, claim)| async move {
            drop(self.send(&format!("/{id}/release?claim={claim}"), &Value::Null).await);
        });
        released.collect::<FuturesUnordered<_>>().for_each(|()| async {}).await;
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
