//! The admin port. It is separate from the client port, so that access to a service doesn't imply access to all its
//! data. `admin/operation.rs` parses and authorizes a request, and this file passes the operation to the node, behind
//! [`Admin`] (`admin/api.rs`). Streamed responses are in `admin/streams.rs`.

mod api;
mod operation;
mod precedence;
mod restore;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap};
use hyper::{Request, Version};
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::operation::Operation;
use self::precedence::Precedence;
use crate::auth::authentication::{Authenticator, Identity, Peer};
use crate::auth::browser;
use crate::auth::client_certificate::CertificateMatch;
use crate::endpoints::openapi;
use crate::endpoints::status_page::{self, PAGE};
use crate::listener::server::{Listener, Server};
use crate::problem::Problem;
use crate::requests::reply::{self, OPENMETRICS};
use raftlet_config::{HostNames, HttpLimits, Origins};
use raftlet_contract::problems::ProblemType;
use raftlet_metrics::HttpMetrics;
use raftlet_program::{ChangeError, Scope};

pub use api::{
    Admin, Backup, BackupFile, DataError, DataRequest, DataResponse, ModuleChange, ModuleLines, ModuleSpec, NodeChange,
    ScheduleRequest, TokenRequest,
};
#[cfg(test)]
pub(crate) use operation::{endpoints, is_open_to_tenants};

const CERTIFICATE_BYTES_MAX: usize = 64 << 10;
/// A module is replicated through the Raft log, and held in every node's memory meanwhile.
const MODULE_BYTES_MAX: usize = 64 << 20;
/// They may have to fit into one log entry.
const STATEMENTS_BYTES_MAX: usize = 4 << 20;
/// Maximum number of concurrent connections. Further ones wait in the listener's backlog.
const CONNECTIONS_MAX: usize = 16;
/// A connection is closed if it is idle, or its client reads nothing, for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A deployment's settings travel in a header, and an issuer's JWKS with certificate chains has tens of kilobytes.
const HEADER_BYTES_MAX: usize = 128 << 10;
/// Maximum number of attempts for a change that conflicts with concurrent changes to the module.
const ATTEMPTS_MAX: usize = 8;

type Node = Arc<dyn Admin>;

impl Server {
    /// Serves operators on `listener`. Must be called on a tokio runtime.
    pub fn start_admin(
        listener: TcpListener,
        authenticator: Arc<Authenticator>,
        admin: Arc<dyn Admin>,
        allowed_hosts: HostNames,
    ) -> Server {
        let limits = HttpLimits {
            connections_max: CONNECTIONS_MAX,
            header_bytes_max: HEADER_BYTES_MAX,
            idle_timeout: IDLE_TIMEOUT,
            write_timeout: IDLE_TIMEOUT,
            ..HttpLimits::default()
        };
        let (shared, precedence) = (authenticator.clone(), Precedence::default());
        let handler = move |request, peer| {
            let handler =
                handler(admin.clone(), shared.clone(), precedence.clone(), allowed_hosts.clone(), request, peer);
            async { handler.await.into_response() }
        };
        Listener {
            authenticator,
            http1_only: true,
            limits,
            metrics: HttpMetrics::default(),
            connections_max: Box::new(|| usize::MAX),
            handler,
        }
        .serve(listener, watch::Sender::default())
    }
}

/// An authenticated operator.
#[derive(Clone)]
struct Operator {
    authenticator: Arc<Authenticator>,
    identity: Identity,
    /// The tenant's scope, or `None` for an operator of the whole cluster.
    scope: Option<Scope>,
    precedence: Precedence,
}

impl Operator {
    /// Fails if the token has been revoked since the request began.
    fn check(&self) -> Result<(), Problem> {
        self.authenticator.check(&self.identity, false).map_err(|problem| {
            let detail =
                "`raftlet node rekey` also revokes the credentials of running commands, which can then be repeated";
            Problem::unauthorized(format!("{}; {detail}", problem.detail))
        })
    }

    /// The request's body. It may arrive slowly, so the token is checked again.
    async fn receive(
        &self,
        body: Incoming,
        bytes_max: usize,
        problem: impl Fn(String) -> Problem,
    ) -> Result<Bytes, Problem> {
        let body = to_bytes(Body::new(body), bytes_max).await;
        let body =
            body.map_err(|e| problem(format!("failed to receive the request body (limit: {bytes_max} bytes): {e}")))?;
        self.check().map(|()| body)
    }

    /// A tenant's change waits for those of cluster operators.
    async fn wait_for_turn(&self, at: &str) -> Result<(), Problem> {
        if self.scope.is_some() {
            self.precedence.wait(at).await;
        }
        self.check()
    }

    async fn change(&self, node: &Node, at: &str, change: ModuleChange) -> Result<Vec<u8>, Problem> {
        let has_precedence = self.scope.is_none() && !matches!(change, ModuleChange::DryRun(_));
        let _claim = has_precedence.then(|| self.precedence.claim(at));
        let mut revoked = Vec::new();
        let attempts = async {
            for _ in 0..ATTEMPTS_MAX {
                self.wait_for_turn(at).await?;
                match node.change(at, change.clone(), self.scope.as_ref(), &mut revoked).await {
                    Err(ChangeError::Outdated) => {}
                    result => return result.map_err(|error| Problem::from_change_error(error, Problem::not_deployed)),
                }
            }
            Err(Problem::not_deployed(format!("the module at {at} is being changed concurrently; retry")))
        };
        attempts.await.map_err(|problem| match &revoked[..] {
            [] => problem,
            names => {
                let result = format!("the tokens {} were revoked", names.join(", "));
                Problem::from_change_error(ChangeError::from(problem.detail).after(&result), Problem::not_deployed)
            }
        })
    }
}

async fn handler(
    node: Node,
    authenticator: Arc<Authenticator>,
    precedence: Precedence,
    allowed_hosts: HostNames,
    request: Request<Incoming>,
    peer: Peer,
) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    browser::check_host(&parts, &allowed_hosts)?;
    browser::check_origin(&parts, &Origins::default())?;
    browser::check_site(&parts, parts.uri.path() == PAGE)?;
    let identity = authenticator.authenticate_operator(&parts.headers, &peer).await?;
    let operation = Operation::parse(&parts)?;
    let tenant = identity.caller().filter(|caller| caller.path.is_restricted() && node.enforces_tenant_scopes());
    tenant.map_or(Ok(()), |tenant| operation.authorize(tenant))?;
    let scope = tenant.map(|tenant| tenant.path.clone());
    execute(node, Operator { authenticator, identity, scope, precedence }, operation, body).await
}

async fn execute(node: Node, operator: Operator, operation: Operation, body: Incoming) -> Result<Response, Problem> {
    let scope = operator.scope.as_ref();
    match operation {
        Operation::Page => Ok(status_page::page(HeaderMap::new(), false).map(Body::from)),
        Operation::Document => Ok(json(openapi::document(env!("CARGO_PKG_VERSION"), &[], &operation::endpoints()))),
        Operation::Metrics => Ok(([(CONTENT_TYPE, OPENMETRICS)], node.metrics()).into_response()),
        Operation::Overview { as_events: false } => Ok(json(node.overview().await)),
        Operation::Overview { as_events: true } => Ok(streams::overview(node, operator)),
        Operation::ReadStore { at, prefix, after } => {
            node.entries(&at, &prefix, after.as_deref()).map(json).ok_or_else(|| Problem::no_module(&at))
        }
        Operation::Data { at, mut request } => {
            if let DataRequest::Import { lines, .. } = &mut request {
                *lines = operator.receive(body, MODULE_BYTES_MAX, Problem::not_changed).await?;
                operator.wait_for_turn(&at).await?;
            } else if let DataRequest::Sql { statements, .. } = &mut request {
                let text = operator.receive(body, STATEMENTS_BYTES_MAX, Problem::not_changed).await?;
                *statements = String::from_utf8(text.into())
                    .map_err(|_| Problem::not_changed("the SQL text is not UTF-8".into()))?;
                operator.wait_for_turn(&at).await?;
            }
            let is_read = !matches!(request, DataRequest::Import { .. } | DataRequest::Delete { .. });
            let may_write = matches!(request, DataRequest::Sql { may_write: true, .. });
            let response = node.data(&at, request, &|| operator.check().is_ok()).await;
            // While the read has waited, the path may have gone to another tenant.
            if is_read && let Err(revoked) = operator.check() {
                if may_write && matches!(response, Ok(_) | Err(DataError::Change(ChangeError::Unknown(_)))) {
                    let reason = "the token was revoked while the statements ran, so their result is withheld; they may have been applied";
                    return Err(Problem::new(ProblemType::ChangeUnconfirmed, reason));
                }
                return Err(revoked);
            }
            match response {
                Ok(DataResponse::Json(done)) => Ok(json(done)),
                Ok(DataResponse::Lines(chunks)) => Ok(streams::export(node, operator, streams::NDJSON, chunks)),
                Ok(DataResponse::Database(chunks)) => Ok(streams::export(node, operator, streams::SQLITE, chunks)),
                Err(DataError::NoModule) => Err(Problem::no_module(&at)),
                Err(DataError::NotFound(reason)) => Err(Problem::new(ProblemType::NoData, reason)),
                Err(DataError::Change(error)) => changed(Err(error)),
                Err(DataError::Unavailable(reason)) => Err(Problem::not_ready(reason)),
            }
        }
        Operation::DownloadCluster => streams::snapshot(node, operator, None).await,
        Operation::DownloadModule { at } => streams::snapshot(node, operator, Some(&at)).await,
        Operation::TakeSnapshot => streams::take_snapshot(node).await,
        Operation::Upgrade => changed(node.upgrade().await),
        Operation::ListModules => Ok(json(node.modules(scope))),
        Operation::ModuleLogs { follow } => Ok(streams::module_lines(&node, operator, follow)),
        Operation::Deploy { at, spec, is_dry_run } => {
            let module = operator.receive(body, MODULE_BYTES_MAX, Problem::not_deployed).await?;
            let change = if is_dry_run { ModuleChange::DryRun } else { ModuleChange::Deploy };
            operator.change(&node, &at, change(ModuleSpec { module, ..spec })).await.map(json)
        }
        Operation::Remove { at, revoke_tokens } => {
            operator.change(&node, &at, ModuleChange::Remove { revoke_tokens }).await.map(json)
        }
        Operation::Rollback { at } => operator.change(&node, &at, ModuleChange::Rollback).await.map(json),
        Operation::Restore { at, revoke_tokens, reports_progress } => {
            let change =
                move |backup, replaces, progress| ModuleChange::Restore { backup, replaces, revoke_tokens, progress };
            restore::response(node, operator, (at, reports_progress), body, change).await
        }
        Operation::ImportDatabase { at, baseline, reports_progress } => {
            let change =
                move |file, replaces, progress| ModuleChange::ImportDatabase { file, replaces, baseline, progress };
            restore::response(node, operator, (at, reports_progress), body, change).await
        }
        Operation::CallModule { at, to } => {
            let body = operator.receive(body, MODULE_BYTES_MAX, |reason| Problem::body_broken(&reason)).await?;
            let response = node.call_module(&at, &to, body, scope).await;
            let response = response.map_err(|error| Problem::from_command_error(&error))?;
            Ok(reply::from_response(response, HeaderMap::new(), Version::HTTP_11, false).map(Body::from))
        }
        Operation::ListNodes => Ok(json(node.nodes().await)),
        Operation::ChangeNodes(change) => changed(node.change_nodes(change).await),
        Operation::ListTokens => Ok(json(node.tokens())),
        Operation::CreateToken { caller, certificate_name, certificate_issuer } => {
            let pem = operator.receive(body, CERTIFICATE_BYTES_MAX, Problem::not_changed).await?;
            let certificate = CertificateMatch::parse(certificate_name, certificate_issuer.as_deref(), &pem);
            let certificate = certificate.map_err(Problem::not_changed)?;
            changed(node.change_tokens(TokenRequest::Create { caller, certificate }).await)
        }
        Operation::RevokeToken(name) => changed(node.change_tokens(TokenRequest::Revoke(name)).await),
        Operation::ListSchedule => Ok(json(node.schedule())),
        Operation::ChangeSchedule(spec) => changed(node.change_schedule(spec).await),
    }
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        reply::from_problem(self).map(Body::from)
    }
}

fn json(bytes: Vec<u8>) -> Response {
    ([(CONTENT_TYPE, "application/json")], bytes).into_response()
}

fn changed(result: Result<Vec<u8>, ChangeError>) -> Result<Response, Problem> {
    result.map(json).map_err(|error| Problem::from_change_error(error, Problem::not_changed))
}
