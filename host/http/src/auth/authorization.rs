//! Authorization on the client port. An admitted request gets a [`Grant`], which is checked again for each message and
//! each subscription update, because the token may have been revoked or another module may have taken over the path
//! or the host name.
//! All such decisions are made here. `authentication.rs` identifies the caller, and `raftlet_program::Caller` defines
//! what a token permits.

use hyper::http::request::Parts;
use raftlet_budget::{Owner, owner_of};
use raftlet_contract::Request;
use raftlet_contract::problems::ProblemType;
use raftlet_program::{Caller, ModuleResponse, RequestError};

use crate::api::{Admission, Client, Consistency};
use crate::app::App;
use crate::auth::authentication::{Identity, Peer};
use crate::auth::host_name::{ModuleHost, Route};
use crate::problem::Problem;

/// Maximum number of times that a write is authorized and prepared while its module keeps changing.
pub(crate) const ATTEMPTS_MAX: usize = 8;

/// Proof that a client was admitted, and to which module.
#[derive(Debug, Clone)]
pub(crate) struct Grant {
    pub(crate) client: Client,
    identity: Identity,
    /// The module's [`Admission::since`], or `None` for a built-in endpoint or a path without a module.
    since: Option<u64>,
    /// The module's [`Admission::owner`].
    owner: Option<Owner>,
    route: Option<Route>,
}

impl Grant {
    pub(crate) fn caller(&self) -> Option<&Caller> {
        self.identity.caller()
    }

    /// Checks that the caller's role and scope permit a read or a write of this path.
    pub(crate) fn allows(&self, reads: bool, path: &str) -> Result<(), Problem> {
        self.caller().map_or(Ok(()), |caller| caller.check(reads, path)).map_err(Problem::not_allowed)
    }
}

impl App {
    /// Whose share of a budget a request uses: its module's or, for a batch request, its caller's scope's.
    pub(crate) fn owner(&self, grant: &Grant) -> Owner {
        grant.owner.unwrap_or_else(|| {
            grant
                .caller()
                .filter(|caller| caller.path.is_restricted())
                .and_then(|caller| owner_of(caller.path.module()))
        })
    }

    /// Authenticates a client, and admits it to a module or, without an `admission`, to the built-in endpoints.
    pub(crate) async fn admit(
        &self,
        parts: &Parts,
        peer: &Peer,
        admission: Option<Admission>,
    ) -> Result<Grant, Problem> {
        let host = parts.extensions.get().map(|by_name: &ModuleHost| by_name.host.clone());
        check_host_only(admission, host.is_some(), parts.uri.path())?;
        let is_public = admission.is_some_and(|admission| admission.is_public);
        let identity = self.authenticator.authenticate(&parts.headers, peer, is_public).await?;
        let client = Client { address: peer.address, host };
        let route = parts.extensions.get().cloned();
        Ok(Grant {
            client,
            identity,
            since: admission.map(|admission| admission.since),
            owner: admission.map(|admission| admission.owner),
            route,
        })
    }

    /// Checks that a grant is still valid for the module at `path` or, without a path, for the built-in endpoints.
    ///
    /// # Errors
    /// The caller must end the stream or connection with this problem.
    pub(crate) fn check(&self, grant: &Grant, path: Option<&str>) -> Result<(), Problem> {
        let admission = path.and_then(|path| self.api.admission(path));
        if admission.map(|admission| admission.since) != grant.since {
            let reason = "the module that served this path is gone, or its state or its key was replaced; send the request again";
            return Err(Problem::stream_ended(reason));
        }
        self.check_route(grant).map_err(|reason| Problem::stream_ended(&reason))?;
        self.check_request(grant, path.unwrap_or_default(), admission)
    }

    /// Whether a client that was admitted to a module may also use the built-in endpoints.
    pub(crate) fn may_use_host_endpoints(&self, grant: &Grant) -> bool {
        self.authenticator.check(&grant.identity, false).is_ok()
    }

    /// Authorizes a single request again once it has fully arrived, against the module that serves the path now.
    pub(crate) fn reauthorize(&self, grant: &Grant, path: &str) -> Result<(), Problem> {
        self.check_route(grant).map_err(|reason| Problem::new(ProblemType::ModuleChanged, reason))?;
        self.check_request(grant, path, self.api.admission(path))
    }

    /// See [`Route::confirm`].
    pub(crate) async fn confirm_route(&self, grant: &Grant) -> Result<(), Problem> {
        match &grant.route {
            // Boxed, because it rarely waits.
            Some(route) => Box::pin(route.confirm(&*self.api)).await,
            None => Ok(()),
        }
    }

    fn check_route(&self, grant: &Grant) -> Result<(), String> {
        grant.route.iter().try_for_each(|route| route.check(&*self.api))
    }

    /// Sends a command to the node. `prepare` authorizes and builds it, and is called again if the module at `path` changes before the
    /// command is logged.
    ///
    /// # Errors
    /// The outer error is that of `prepare`.
    pub(crate) async fn command(
        &self,
        grant: &Grant,
        path: &str,
        prepare: impl Fn() -> Result<Request, Problem>,
    ) -> Result<Result<ModuleResponse, Problem>, Problem> {
        if let Err(problem) = self.confirm_route(grant).await {
            return Ok(Err(problem));
        }
        let mut response = Err(RequestError::Outdated);
        for _ in 0..ATTEMPTS_MAX {
            let basis = self.api.basis(path);
            response = self.api.command(&grant.client, prepare()?, basis).await;
            if !matches!(response, Err(RequestError::Outdated)) {
                break;
            }
        }
        Ok(response.map_err(|error| Problem::from_command_error(&error)))
    }

    /// Sends a query to the node. While it waits, another module may get the path, so the client is checked again afterwards.
    pub(crate) async fn query(
        &self,
        grant: &Grant,
        path: &str,
        request: Request,
        consistency: Consistency,
    ) -> Result<ModuleResponse, Problem> {
        let response = self.api.query(&grant.client, request, consistency).await;
        let response = response.map_err(|error| Problem::from_query_error(&error))?;
        self.reauthorize(grant, path).map(|()| response)
    }

    fn check_request(&self, grant: &Grant, path: &str, admission: Option<Admission>) -> Result<(), Problem> {
        check_host_only(admission, grant.client.host.is_some(), path)?;
        self.authenticator.check(&grant.identity, admission.is_some_and(|admission| admission.is_public))
    }
}

/// Enforces `--host-only`, which keeps a module's pages from sharing an origin with those of other modules.
pub(crate) fn check_host_only(admission: Option<Admission>, uses_module_host: bool, path: &str) -> Result<(), Problem> {
    match admission {
        Some(admission) if admission.is_by_host_only && !uses_module_host => Err(Problem::by_host_only(path)),
        _ => Ok(()),
    }
}
