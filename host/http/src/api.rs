//! The interface between the client port and the node. The admin port's is in `admin/api.rs`.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use raftlet_contract::Request;
use raftlet_program::{BatchResponse, ModuleResponse, RequestError, Scope, SubscriptionResponse};

use raftlet_admin::Status;
use raftlet_program::Rejection;

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Sees every write that was acknowledged anywhere before the read began.
    Linearizable,
    /// Reads this node's applied state, without contacting another node (`?consistency=stale`).
    Stale,
}

/// Where a request comes from.
#[derive(Debug, Clone)]
pub struct Client {
    /// Used for fair scheduling between clients.
    pub address: SocketAddr,
    /// The module's host name (with the port) that the client used, or `None` if it addressed the module by path.
    pub host: Option<Arc<str>>,
}

impl Client {
    /// The node itself, acting for an operator.
    pub const HOST: Client = Client { address: SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 0), host: None };
}

/// The properties of a module that decide who may call it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Admission {
    /// Identifies this module instance. A module that later takes over the path has a different value.
    pub since: u64,
    /// The module accepts anonymous callers.
    pub is_public: bool,
    /// The module is only served at its own host names, not by its path.
    pub is_by_host_only: bool,
    /// The module is new and still being compiled on this node, so its routes and headers are unknown.
    pub is_compiling: bool,
    /// Identifies the module in budgets, if there are several.
    pub owner: raftlet_budget::Owner,
}

/// Which module has signed a login session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signer {
    /// The module that serves the request.
    Own,
    Other,
}

/// The node, as the client port sees it.
///
/// The futures are dropped when a client disconnects; a queued command may then still be applied. This crate sets no
/// timeouts on them, so the node must.
#[async_trait]
pub trait Api: Send + Sync + 'static {
    /// Executes a write. `basis` is what [`Api::basis`] returned before the command was authorized. If its module has
    /// changed since then, the result is [`RequestError::Outdated`], and the caller can authorize and send the command
    /// again.
    async fn command(&self, client: &Client, request: Request, basis: u64) -> Result<ModuleResponse, RequestError>;
    /// Identifies the current state against which a command for this path is authorized.
    fn basis(&self, _path: &str) -> u64 {
        0
    }
    /// Like [`Api::basis`], for all commands of an archived batch.
    fn basis_of_batch(&self, _archive: &[u8]) -> u64 {
        0
    }
    async fn query(
        &self,
        client: &Client,
        request: Request,
        consistency: Consistency,
    ) -> Result<ModuleResponse, RequestError>;
    /// Executes a query for a subscriber, and also returns futures that resolve when the result may have changed.
    /// `is_repeat` says that it has had a response before, so that it may share this one with others.
    async fn follow(
        &self,
        client: &Client,
        request: Request,
        consistency: Consistency,
        is_repeat: bool,
    ) -> Result<SubscriptionResponse, RequestError>;
    /// Resolves, with the reason, when this node can't keep subscriptions up to date.
    async fn subscription_error(&self) -> String;

    /// How many client connections the limit on open files leaves room for.
    fn connections_max(&self) -> usize {
        usize::MAX
    }
    /// Waits until the module that serves this path is compiled.
    async fn compiled(&self, _path: &str) -> Result<(), RequestError> {
        Ok(())
    }
    /// Executes a batch of writes. `archive` must be a valid archive of `commands` requests that have passed the same
    /// checks as single ones. A [`RequestError`] applies to all of them.
    async fn command_batch(
        &self,
        client: &Client,
        archive: Bytes,
        commands: usize,
        basis: u64,
    ) -> Result<BatchResponse, RequestError>;
    /// Executes a batch of reads. `archive` must be a valid archive of `queries` requests. A [`RequestError`] applies to all
    /// of them.
    async fn query_batch(
        &self,
        archive: Bytes,
        queries: usize,
        consistency: Consistency,
    ) -> Result<BatchResponse, RequestError>;
    /// The additional request headers, in lower case, that the module serving `path` has requested, or `None` if there
    /// is no such module. Without a path, returns those of all modules.
    fn request_headers(&self, path: Option<&str>) -> Option<Arc<[String]>>;
    /// The path at which the module serving `path` is deployed, or `None` if that is `/`.
    fn prefix(&self, _path: &str) -> Option<String> {
        None
    }
    /// Whether a single module serves all paths, so that requests need no prefix header.
    fn is_single_module(&self) -> bool {
        true
    }
    /// Whether the module declares a POST to `path` read-only.
    fn is_read_only_post(&self, path: &str) -> bool;
    /// The methods that the module lists for `path`. Empty if it lists none.
    fn methods(&self, path: &str) -> BTreeSet<String>;
    /// The module's own names for the host's errors and metrics, as pairs of the host's name and the module's.
    fn words(&self, _path: &str) -> Arc<[(String, String)]> {
        Arc::default()
    }
    /// Finds the module that signed a login session: the one whose secret called `name` starts with `signature`. `path`
    /// is the request's.
    fn signer(&self, _path: &str, _name: &str, _signature: u128) -> Option<Signer> {
        None
    }
    /// The path of the module that has this host name. `host` has no port, and is case-insensitive.
    fn path_of_host(&self, _host: &str) -> Option<String> {
        None
    }
    /// Whether a module has been given this host name, but hasn't applied that change yet.
    fn is_host_moving(&self, _host: &str) -> bool {
        false
    }
    /// Waits until this node knows of all deployments that were acknowledged before the call.
    async fn catch_up(&self) -> Result<(), RequestError> {
        Ok(())
    }
    /// Returns `None` if no module serves `path`.
    fn admission(&self, _path: &str) -> Option<Admission> {
        None
    }
    /// The data of the status page: JSON with the cluster's `status` and `nodes`.
    async fn overview(&self, scope: Option<&Scope>) -> Vec<u8>;
    /// The body of `/_/status`. As in `overview` and `metrics`, a `scope` hides the modules outside it. Runs on the
    /// server's tasks, so it must not block.
    fn status(&self, scope: Option<&Scope>) -> Status;

    /// The status without the modules, whose descriptions can take megabytes.
    fn brief_status(&self) -> Status {
        Status { modules: Vec::new(), module_lag: Default::default(), ..self.status(None) }
    }
    /// The error tells operators why this node can't serve requests now.
    fn ready(&self) -> Result<(), Rejection>;
    /// OpenMetrics text, `# EOF` included.
    fn metrics(&self, scope: Option<&Scope>) -> String;
}
