//! Task queues (a transactional outbox). A module has no network, so external workers make its outbound calls.
//!
//! This file has the public API and the routes, `tasks/queue.rs` the rules, and `tasks/stored.rs` the format.
//! `tasks/model.rs` checks their invariants:
//!
//! 1. A queue with a live worker makes progress, also in a full store.
//! 2. Every task ends as done or failed.
//! 3. Each result is handled once.
//! 4. Only a task's own failures count against it.
//! 5. Whatever is added without an error can be claimed.
//! 6. A module that was built with release 0.3.0 can continue from any state, and the other way round.

mod queue;
mod stored;
#[cfg(not(target_arch = "wasm32"))]
mod worker;

use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, Path, Query, Request};
use axum::handler::Handler;
use axum::http::header::CONTENT_TYPE;
use axum::http::request::Parts;
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use queue::{Options, Queue};
use stored::{StoredTask, Table};

use super::{Caller, ChangesAt, Paging, Problem, Router};
use crate::guest::{Context, Store};

/// A queue of tasks that external workers execute, for outbound calls such as payments and email.
///
/// A task is added in the command's transaction. It is executed at least once unless it exhausts its attempts, and its
/// result is recorded at most once. The queue's routes require an access token, even if the module is public.
///
/// ```
/// use raftlet_machine::guest::TestHost;
/// use raftlet_machine::web::prelude::*;
/// use raftlet_machine::web::{Task, Tasks};
/// use serde::{Deserialize, Serialize};
/// use serde_json::json;
///
/// #[derive(Serialize, Deserialize)]
/// struct Charge { order: u64, cents: u32 }
///
/// const CHARGES: Tasks<Charge> = Tasks::new("/charges");
///
/// async fn buy(mut store: Store, ctx: Context, Path(cents): Path<u32>) -> String {
///     CHARGES.add(&mut store, &ctx, &Charge { order: ctx.command_number, cents })
/// }
///
/// // Handles a worker's result, which is the request's JSON body.
/// async fn charged(mut store: Store, task: Task<Charge>, Json(payment): Json<String>) {
///     store.set(format!("paid {}", task.data.cents).as_bytes(), payment.as_bytes());
/// }
///
/// fn router() -> Router {
///     Router::new().route("/buy/{cents}", post(buy)).merge(CHARGES.router(charged))
/// }
///
/// raftlet_machine::serve!(router);
///
/// let mut host = TestHost::<Service>::default();
/// host.call("POST /buy/500", ());
/// host.work("/charges", |task: Task<Charge>| Ok::<_, String>(format!("payment of {}", task.data.cents)));
/// assert_eq!(host.store().get(b"paid 500").as_deref(), Some(&b"payment of 500"[..]));
/// ```
pub struct Tasks<T> {
    options: Options,
    task: PhantomData<fn() -> T>,
}

/// A task, as a worker receives it. The handler of its result can take it as an extractor.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Task<T> {
    /// A globally unique ID that is the same in every attempt. Use it as the idempotency key for external services.
    pub id: String,
    /// The number of this attempt, starting at 1. It includes attempts that don't count against
    /// [`Tasks::max_attempts`].
    pub attempt: u32,
    /// The data that was passed to [`Tasks::add`].
    pub data: T,
}

/// `?claim=`
#[derive(Deserialize)]
struct ClaimParameter {
    claim: String,
}

#[derive(Deserialize)]
struct Failure {
    error: String,
}

impl<T> Clone for Tasks<T> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<T> Copy for Tasks<T> {}

impl<T> Tasks<T> {
    /// Defines a queue whose routes are under `path`, such as `/charges`. The path also identifies the queue in the
    /// store.
    ///
    /// By default, a task has 20 attempts over about eight hours, and a lease lasts one minute.
    pub const fn new(path: &'static str) -> Self {
        let (backoff_ms, backoff_max_ms) = (1_000, 3_600_000);
        Self::with(Options { path, attempts_max: 20, lease_ms: 60_000, timeout_ms: None, backoff_ms, backoff_max_ms })
    }

    const fn with(options: Options) -> Self {
        Tasks { options, task: PhantomData }
    }

    /// Sets how many attempts may fail (default: 20). After that, the task is kept as failed until someone retries it
    /// with `POST PATH/ID/retry`.
    ///
    /// An attempt doesn't count if its worker shuts down, or crashes while it may be running other tasks. So even with a
    /// limit of 1, a task can be executed more than once.
    #[must_use]
    pub const fn max_attempts(self, attempts_max: u32) -> Self {
        Self::with(Options { attempts_max, ..self.options })
    }

    /// The former name of [`Tasks::max_attempts`].
    #[must_use]
    pub const fn attempts(self, attempts_max: u32) -> Self {
        self.max_attempts(attempts_max)
    }

    /// Sets the lease duration (default: one minute). If a worker doesn't renew its lease in time, another worker can
    /// claim the task. Workers renew three times per lease.
    #[must_use]
    pub const fn lease(self, lease: Duration) -> Self {
        Self::with(Options { lease_ms: lease.as_millis() as u64, ..self.options })
    }

    /// Sets how long one attempt may take. After that, the worker cancels it, and it counts as a failure. The default is
    /// one hour, or the lease duration if that is longer.
    #[must_use]
    pub const fn timeout(self, timeout: Duration) -> Self {
        Self::with(Options { timeout_ms: Some(timeout.as_millis() as u64), ..self.options })
    }

    /// Sets the exponential backoff between attempts: it starts at `initial` and doubles up to `max`. The defaults are
    /// one second and one hour.
    #[must_use]
    pub const fn backoff(self, initial: Duration, max: Duration) -> Self {
        Self::with(Options {
            backoff_ms: initial.as_millis() as u64,
            backoff_max_ms: max.as_millis() as u64,
            ..self.options
        })
    }

    /// The former name of [`Tasks::backoff`].
    #[must_use]
    pub const fn pauses(self, initial: Duration, max: Duration) -> Self {
        self.backoff(initial, max)
    }

    /// Adds a task and returns its ID. Workers see it only if the command succeeds.
    pub fn add(&self, store: &mut Store, ctx: &Context, data: &T) -> String
    where
        T: Serialize,
    {
        let data = serde_json::to_vec(data).unwrap_or_else(|error| panic!("can't serialize a task as JSON: {error}"));
        Queue::new(self.options, store.share(), *ctx).add(&data)
    }

    /// Cancels a task, and returns whether it existed. If a worker is executing it, the worker's result will be
    /// rejected.
    pub fn cancel(&self, store: &mut Store, id: &str) -> bool {
        Table::new(store.share(), self.options.path, None).cancel(id)
    }

    /// Returns the queue's routes for workers and operators. Merge them into the module's router.
    ///
    /// `done` handles a worker's result. It can extract the [`Task`], and the result as the JSON body. The task is
    /// removed in the same transaction as the handler's writes. If the handler returns an error, both are rolled back,
    /// and the task is retried later.
    pub fn router<X: 'static>(self, done: impl Handler<X, ()>) -> Router
    where
        T: 'static,
    {
        // Only a caller with a token gets the queue.
        let queue = move |(store, ctx, _): (Store, Context, Caller)| Queue::new(self.options, store, ctx);
        let list = |failed| {
            get(async move |parts, Query(paging): Query<Paging>| queue(parts).list(failed, &paging).map(raw_json))
        };
        let next = async move |parts| {
            let (next, changes_ms) = queue(parts).next();
            (changes_ms.map(ChangesAt), Json(next))
        };
        let claim = async move |parts, Caller(worker), Json(request)| raw_json(queue(parts).claim(&worker, request));
        let renew = async move |parts, Json(held)| Json(queue(parts).renew(held));
        let fail = async move |parts,
                               Path(id): Path<String>,
                               Query(ClaimParameter { claim }),
                               Json(Failure { error })| { queue(parts).fail(&id, &claim, &error) };
        let release = async move |parts, Path(id): Path<String>, Query(ClaimParameter { claim })| {
            queue(parts).release(&id, &claim)
        };
        let retry = async move |parts, Path(id): Path<String>| queue(parts).retry(&id);
        // Removes the task before the result handler runs. An error from the handler rolls that back.
        let complete = move |parts, Path(id): Path<String>, mut request: Request, next: Next| async move {
            let task = queue(parts).complete(&id)?;
            request.extensions_mut().insert(Arc::new(task));
            Ok::<_, Problem>(next.run(request).await)
        };
        let routes = Router::new()
            .route("/", list(false))
            .route("/next", get(next))
            .route("/failed", list(true))
            .route("/claim", post(claim))
            .route("/renew", post(renew))
            .route("/{id}/done", post(done).route_layer(from_fn(complete)))
            .route("/{id}/failed", post(fail))
            .route("/{id}/release", post(release))
            .route("/{id}/retry", post(retry));
        Router::new().nest(self.options.path, routes)
    }
}

fn raw_json(body: Vec<u8>) -> Response {
    ([(CONTENT_TYPE, "application/json")], body).into_response()
}

impl<T: DeserializeOwned> Task<T> {
    fn parse(id: &str, attempt: u32, data: &[u8]) -> Result<Self, String> {
        let data = serde_json::from_slice(data).map_err(|error| format!("the task {id} can't be read: {error}"))?;
        Ok(Task { id: id.into(), attempt, data })
    }
}

impl<T: DeserializeOwned, S: Sync> FromRequestParts<S> for Task<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, Problem> {
        let Some(task) = parts.extensions.get::<Arc<StoredTask>>() else {
            return Err(Problem::new(500, "only the handler that is passed to `Tasks::router` can extract a `Task`"));
        };
        Task::parse(&task.id, task.state.attempt(), task.data()).map_err(|reason| Problem::new(500, reason))
    }
}

#[cfg(test)]
mod model;
#[cfg(test)]
mod tests;
