//! The node's implementation of the client API. It checks that the node may serve a request, then passes writes to the
//! batcher and reads to the read queues. `status.rs` builds the status, readiness and metrics.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use raftlet_admin::Status;
use raftlet_contract::ArchivedBatch;
use raftlet_contract::{Batch, ELECTING, Header, IDEMPOTENCY_KEY, Request, WITHOUT_LEADER};
use raftlet_group::Group;
use raftlet_http::{Admission, Api, Client, Consistency, Signer};
use raftlet_program::Rejection;
use raftlet_program::{
    BatchReplies, BatchResponse, CommandReply, Failure, ModuleResponse, RequestError, Scope, SubscriptionResponse,
};
use raftlet_state::{Mount, ROOT, State};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{timeout, timeout_at};

use crate::Process;
use crate::cluster_header::{Cluster, has_leader};
use crate::deferred_writes::{DeferredTarget, DeferredWrites, ends_feed};

/// How long a linearizable read waits for the leader before a module that opted in may answer it without one.
const LEADER_TIMEOUT: Duration = Duration::from_secs(1);

/// Serves the requests of the client listener.
pub(super) struct Service {
    pub(super) process: Arc<Process>,
    pub(super) group: Arc<Group>,
    /// When the node stopped being ready, in milliseconds since the Unix epoch.
    pub(super) unready_since: Mutex<Option<u64>>,
    /// Why subscriptions cannot be kept up to date, if they cannot.
    pub(super) subscription_error: watch::Sender<Option<String>>,
    pub(super) cluster: Cluster,
    pub(super) deferred_writes: DeferredWrites,
}

impl Service {
    /// Rejects a request if the node has not finished starting, or if its state cannot be trusted. `stale` is the request's
    /// path if it is a stale read.
    fn check_serving(&self, stale: Option<&str>) -> Result<(), RequestError> {
        raftlet_group::check_health(&self.group.gate)?;
        // The state before a poison entry is correct, so stale reads may still use it.
        if let Some(poison) = self.group.gate.health().poison.filter(|_| stale.is_none()) {
            return Err(RequestError::Held(poison.to_string()));
        }
        if self.group.consensus.proposals.is_bootstrapping() {
            return Err(RequestError::Bootstrapping);
        }
        // The first module must be the first application entry in the log.
        if !self.group.view.borrow().is_bootstrapped() {
            return Err(RequestError::NoModule);
        }
        // A linearizable read needs no such check: it waits for the read index.
        if stale.is_some_and(|path| !self.group.has_module_caught_up(path)) {
            return Err(RequestError::Starting);
        }
        Ok(())
    }

    fn responds_without_leader(&self, path: &str) -> bool {
        let requested = self.group.view.borrow().request_headers(Some(path));
        requested.is_some_and(|requested| requested.iter().any(|name| name == WITHOUT_LEADER))
    }

    /// Adds the header that tells the module that there is no leader.
    fn with_no_leader_header(&self, request: &Request) -> Request {
        let mut request = request.clone();
        let is_lasting = self.group.consensus.contact.outage().is_some();
        let value = if is_lasting { "true" } else { ELECTING };
        request.headers.push(Header { name: WITHOUT_LEADER.into(), value: value.into() });
        request
    }

    /// Runs a query on the local state. Returns `None` if it fails, or if the module says that it needs a leader.
    async fn without_leader(&self, client: SocketAddr, request: &Request) -> Option<ModuleResponse> {
        self.check_serving(Some(&request.path)).ok()?;
        let response = self.group.reads.query(client, self.with_no_leader_header(request), true).await.ok()?;
        is_valid_without_leader(&response).then_some(response)
    }

    /// Checks that this node may serve the read, and adds the header about the cluster if the module requests it.
    fn prepare_read(&self, client: &Client, request: &mut Request, stale: bool) -> Result<(), RequestError> {
        self.check_serving(stale.then_some(&*request.path))?;
        let header = self.cluster.header(self.process.config.id, &self.group, &request.path, client.host.as_deref());
        request.headers.extend(header);
        Ok(())
    }

    async fn run_query(
        &self,
        client: &Client,
        mut request: Request,
        consistency: Consistency,
    ) -> Result<ModuleResponse, RequestError> {
        let stale = consistency == Consistency::Stale;
        self.prepare_read(client, &mut request, stale)?;
        if stale || !self.responds_without_leader(&request.path) {
            let target = DeferredTarget::of(&request);
            let response = self.group.reads.query(client.address, request, stale).await?;
            self.submit_deferred_write(target, &response);
            return Ok(response);
        }
        if !has_leader(&self.group)
            && let Some(response) = self.without_leader(client.address, &request).await
        {
            return Ok(response);
        }
        let retry = request.clone();
        let mut linearizable = pin!(self.group.reads.query(client.address, request, false));
        if let Ok(response) = timeout(LEADER_TIMEOUT, linearizable.as_mut()).await {
            let response = response?;
            self.submit_deferred_write(DeferredTarget::of(&retry), &response);
            return Ok(response);
        }
        match self.without_leader(client.address, &retry).await {
            Some(response) => Ok(response),
            None => linearizable.await,
        }
    }

    fn count_reads(&self, count: usize, started: Instant) {
        self.process.metrics.reads.inc_by(count as u64);
        self.process.metrics.read_seconds.observe(started.elapsed().as_secs_f64());
    }

    pub(super) fn check_accepts_commands(&self) -> Result<(), RequestError> {
        self.check_serving(None)?;
        match self.group.consensus.proposals.persistent_shortage() {
            Some(reason) => Err(RequestError::DiskFull(reason)),
            None => Ok(()),
        }
    }

    /// Turns "key reused" into an unknown outcome if the request may be a retry: a client must never be told that a write was
    /// rejected when an earlier attempt was applied.
    pub(super) fn check_reuse(&self, reply: &mut CommandReply, path: &str, key: &[u8]) {
        if matches!(reply, CommandReply::Failed(Failure::KeyReused)) && self.group.view.borrow().may_be_retry(path, key)
        {
            *reply = CommandReply::Failed(Failure::KeyUnverifiable);
        }
    }

    pub(super) async fn submit_batch(
        &self,
        archive: Bytes,
        commands: usize,
        basis: u64,
    ) -> Result<BatchResponse, RequestError> {
        let module = self.group.view.borrow().queue_key_of_batch(&archive);
        let mut response = self.group.batcher.submit_batch(archive.clone(), commands, module, basis).await?;
        if let BatchReplies::Each(replies) = &mut response.replies
            && replies.iter().any(|reply| matches!(reply, CommandReply::Failed(Failure::KeyReused)))
            && let Ok(batch) = Batch::access(&archive)
        {
            for (command, reply) in batch.commands.iter().zip(replies) {
                if let Some(key) = command.headers.iter().find(|header| header.name == IDEMPOTENCY_KEY) {
                    self.check_reuse(reply, &command.path, &key.value);
                }
            }
        }
        Ok(response)
    }
}

/// Whether a response is valid without a leader. A module says that it is not by returning the header.
fn is_valid_without_leader(response: &ModuleResponse) -> bool {
    let CommandReply::Module(reply) = &response.reply else { return false };
    reply.get().headers.iter().all(|header| header.name != WITHOUT_LEADER)
}

#[async_trait]
impl Api for Service {
    async fn command(&self, client: &Client, request: Request, basis: u64) -> Result<ModuleResponse, RequestError> {
        self.check_accepts_commands()?;
        if self.group.rejects_growth() && !self.group.is_cleanup(request.method, &request.path) {
            return Err(RequestError::MemoryFull);
        }
        let request = match self.before(client.address, request, basis).await? {
            Ok(request) => request,
            Err(response) => return Ok(response),
        };
        let key = request.headers.iter().find(|header| header.name == IDEMPOTENCY_KEY);
        let key = key.map(|key| (request.path.clone(), key.value.clone()));
        let module = self.group.view.borrow().queue_key(&request.path);
        let mut response = self.group.batcher.submit(request, module, basis).await?;
        if let Some((path, key)) = key {
            self.check_reuse(&mut response.reply, &path, &key);
        }
        Ok(response)
    }

    fn basis(&self, path: &str) -> u64 {
        self.group.view.borrow().basis(path)
    }

    fn basis_of_batch(&self, archive: &[u8]) -> u64 {
        self.group.view.borrow().clone().context_of_batch(archive).log_id.index
    }

    async fn command_batch(
        &self,
        client: &Client,
        archive: Bytes,
        commands: usize,
        basis: u64,
    ) -> Result<BatchResponse, RequestError> {
        self.check_accepts_commands()?;
        let only_cleans_up = |batch: &ArchivedBatch| {
            batch.commands.iter().all(|request| self.group.is_cleanup(request.method.into(), &request.path))
        };
        if self.group.rejects_growth() && !Batch::access(&archive).is_ok_and(only_cleans_up) {
            return Err(RequestError::MemoryFull);
        }
        self.run_batch(client.address, archive, commands, basis).await
    }

    async fn query_batch(
        &self,
        archive: Bytes,
        queries: usize,
        consistency: Consistency,
    ) -> Result<BatchResponse, RequestError> {
        let stale = consistency == Consistency::Stale;
        let batch = Batch::access(&archive).ok();
        let path = batch.and_then(|batch| Some(&*batch.commands.first()?.path)).unwrap_or(ROOT);
        self.check_serving(stale.then_some(path))?;
        let started = Instant::now();
        self.group.reads.query_batch(archive, queries, stale).await.inspect(|_| self.count_reads(queries, started))
    }

    async fn query(
        &self,
        client: &Client,
        request: Request,
        consistency: Consistency,
    ) -> Result<ModuleResponse, RequestError> {
        let started = Instant::now();
        self.run_query(client, request, consistency).await.inspect(|_| self.count_reads(1, started))
    }

    async fn follow(
        &self,
        client: &Client,
        mut request: Request,
        consistency: Consistency,
        is_repeat: bool,
    ) -> Result<SubscriptionResponse, RequestError> {
        let stale = consistency == Consistency::Stale;
        self.prepare_read(client, &mut request, stale)?;
        if !stale
            && !has_leader(&self.group)
            && self.responds_without_leader(&request.path)
            && let Ok(followed) =
                self.group.follow(client.address, self.with_no_leader_header(&request), true, is_repeat).await
            && is_valid_without_leader(&followed.response)
        {
            return Ok(followed);
        }
        let target = DeferredTarget::of(&request);
        let followed = self.group.follow(client.address, request, stale, is_repeat).await?;
        // The host's own re-evaluations are stale reads. They must not trigger deferred writes, which would change the
        // subscribed data again, unless the subscription ends.
        if !stale || ends_feed(&followed.response) {
            self.submit_deferred_write(target, &followed.response);
        }
        Ok(followed)
    }

    async fn subscription_error(&self) -> String {
        let mut subscription_error = self.subscription_error.subscribe();
        match subscription_error.wait_for(Option::is_some).await {
            Ok(reason) => reason.clone().unwrap_or_default(),
            Err(_) => "this node is shutting down".into(),
        }
    }

    fn connections_max(&self) -> usize {
        super::descriptors::left_for_clients()
    }

    async fn compiled(&self, path: &str) -> Result<(), RequestError> {
        let (mut view, deadline) = (self.group.view.clone(), self.process.config.settings.limits.request_timeout);
        let is_compiled = |state: &Arc<State>| state.route(path).is_none_or(|(at, _)| state.mounts[at].is_compiled());
        let waited = timeout(deadline, view.wait_for(is_compiled)).await;
        waited.map(drop).map_err(|_| RequestError::Lagging { waited_ms: deadline.as_millis() as u64 })
    }

    fn request_headers(&self, path: Option<&str>) -> Option<Arc<[String]>> {
        let state = self.group.view.borrow();
        // Before the first module exists, `check_serving` rejects requests with a more helpful error.
        if state.is_bootstrapped() { state.request_headers(path) } else { Some(Arc::default()) }
    }

    fn prefix(&self, path: &str) -> Option<String> {
        self.group.view.borrow().prefix(path).map(Into::into)
    }

    fn is_single_module(&self) -> bool {
        self.group.view.borrow().mounts.only().is_some_and(|only| only.path() == ROOT && !only.reach.is_by_host_only())
    }

    fn is_read_only_post(&self, path: &str) -> bool {
        self.group.view.borrow().reads(path)
    }

    fn signer(&self, path: &str, name: &str, signature: u128) -> Option<Signer> {
        let state = self.group.view.borrow().clone();
        let (own, _) = state.route(path)?;
        state.signer(own, name, signature).map(|at| if at == own { Signer::Own } else { Signer::Other })
    }

    fn words(&self, path: &str) -> Arc<[(String, String)]> {
        self.group.view.borrow().words(path)
    }

    fn methods(&self, path: &str) -> BTreeSet<String> {
        self.group.view.borrow().methods(path)
    }

    fn path_of_host(&self, host: &str) -> Option<String> {
        self.group.view.borrow().at_host(host).map(|mount| mount.path().into())
    }

    fn is_host_moving(&self, host: &str) -> bool {
        self.group.view.borrow().is_host_moving(host)
    }

    async fn catch_up(&self) -> Result<(), RequestError> {
        self.check_serving(None)?;
        let deadline = self.process.config.settings.limits.request_timeout;
        let (until, waited_ms) = (tokio::time::Instant::now() + deadline, deadline.as_millis() as u64);
        let index =
            timeout_at(until, self.group.read_index()).await.map_err(|_| RequestError::NoLeader { waited_ms })?;
        let mut view = self.group.view.clone();
        let applied = timeout_at(until, view.wait_for(|state| state.applied_index() >= index)).await;
        applied.map_err(|_| RequestError::Lagging { waited_ms })?.map(drop).map_err(|_| RequestError::ShuttingDown)
    }

    fn admission(&self, path: &str) -> Option<Admission> {
        let state = self.group.view.borrow();
        let mount @ Mount { module, reach, since, restored, .. } = &*state.mounts[state.route(path)?.0];
        // An open connection's session was verified with the key of that time.
        let requested = &module.compiled.description().request_headers;
        let has_sessions = requested.iter().any(|name| name == "cookie" || name == "authorization");
        let rekeyed = if has_sessions { state.secret.since } else { 0 };
        Some(Admission {
            since: rekeyed.max(*since).max(*restored),
            is_public: reach.is_public,
            is_by_host_only: reach.is_by_host_only(),
            is_compiling: !mount.is_compiled(),
            owner: (state.mounts.len() > 1).then(|| mount.path()).and_then(raftlet_budget::owner_of),
        })
    }

    async fn overview(&self, scope: Option<&Scope>) -> Vec<u8> {
        json!(self.build_overview(scope).await).to_string().into_bytes()
    }

    fn status(&self, scope: Option<&Scope>) -> Status {
        self.build_status(scope, false)
    }

    fn brief_status(&self) -> Status {
        self.build_status(None, true)
    }

    fn ready(&self) -> Result<(), Rejection> {
        self.check_readiness()
    }

    fn metrics(&self, scope: Option<&Scope>) -> String {
        self.encode_metrics(scope)
    }
}
