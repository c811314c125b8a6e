//! The admin port. It is separate from the client port, so that access to a service doesn't imply access to all its
//! data. The crate `raftlet-admin` parses and authorizes a request, and this file passes the operation to the node, behind
//! [`Admin`] (`admin/api.rs`). `admin/operator.rs` has the budgets, and `admin/streams.rs` the streamed responses.

mod api;
mod operator;
mod precedence;
mod restore;
mod streams;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Request, StatusCode, Version};
use raftlet_admin::{BODY_BYTES_MAX, DataRequest, ModuleSpec, Operation, SnapshotInfo, routes};
use raftlet_budget::{Exhausted, Permit};
use raftlet_config::{HttpLimits, Origins};
use raftlet_contract::problems::ProblemType;
use raftlet_metrics::HttpMetrics;
use raftlet_program::ChangeError;
use serde::Serialize;
use tokio::net::TcpListener;
use tokio::sync::watch;

use self::operator::{Budgets, Operator};
use self::precedence::Precedence;
use crate::auth::authentication::{Authenticator, Peer};
use crate::auth::browser;
use crate::auth::client_certificate::CertificateMatch;
use crate::endpoints::openapi;
use crate::endpoints::status_page::{self, PAGE};
use crate::listener::backpressure::UnreadResponses;
use crate::listener::server::{Listener, Server};
use crate::problem::Problem;
use crate::requests::reply::{self, OPENMETRICS, Reply};

pub use api::{Admin, Backup, BackupFile, Chunks, DataError, DataResponse, ModuleChange, ModuleLines, TokenRequest};

const CERTIFICATE_BYTES_MAX: usize = 64 << 10;
/// They may have to fit into one log entry.
const STATEMENTS_BYTES_MAX: usize = 4 << 20;
const CALL_BYTES_MAX: usize = 16 << 20;
/// More than tenants can keep busy. A further connection replaces an idle one.
const CONNECTIONS_MAX: usize = 128;
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// A deployment's settings travel in a header, and an issuer's JWKS with certificate chains has tens of kilobytes.
const HEADER_BYTES_MAX: usize = 128 << 10;

/// What all requests on the admin port share.
struct Port {
    node: Arc<dyn Admin>,
    authenticator: Arc<Authenticator>,
    limits: HttpLimits,
    precedence: Precedence,
    unread: Arc<UnreadResponses>,
    tenants: Budgets,
    cluster_operators: Budgets,
}

impl Server {
    /// Serves operators on `listener`. `limits` are those of the client port. Must be called on a tokio runtime.
    pub fn start_admin(
        listener: TcpListener,
        authenticator: Arc<Authenticator>,
        node: Arc<dyn Admin>,
        limits: HttpLimits,
    ) -> Server {
        let limits = HttpLimits {
            connections_max: CONNECTIONS_MAX,
            header_bytes_max: HEADER_BYTES_MAX,
            idle_timeout: IDLE_TIMEOUT,
            ..limits
        };
        let metrics = HttpMetrics::default();
        let port = Arc::new(Port {
            node,
            authenticator: authenticator.clone(),
            limits: limits.clone(),
            precedence: Precedence::default(),
            unread: UnreadResponses::new(limits.replies_bytes_max / 2, metrics.clone()),
            tenants: Budgets::of_tenants(),
            cluster_operators: Budgets::of_cluster_operators(),
        });
        let handler = move |request, peer| handler(port.clone(), request, peer).map(IntoResponse::into_response);
        Listener { authenticator, http1_only: true, limits, metrics, connections_max: Box::new(|| usize::MAX), handler }
            .serve(listener, watch::Sender::default())
    }
}

async fn handler(port: Arc<Port>, request: Request<Incoming>, peer: Peer) -> Result<Response, Problem> {
    let (parts, body) = request.into_parts();
    browser::check_host(&parts, &port.limits.allowed_hosts)?;
    browser::check_origin(&parts, &Origins::default())?;
    browser::check_site(&parts, parts.uri.path() == PAGE)?;
    let mut identity = std::pin::pin!(port.authenticator.authenticate_operator(&parts.headers, &peer));
    let identity = match identity.as_mut().now_or_never() {
        Some(identity) => identity?,
        // Invalid credentials are rejected after a delay. Together they count as one tenant.
        None => {
            let _request = port.tenants.requests.try_take(Some(0), 1).map_err(too_many_requests)?;
            identity.await?
        }
    };
    let operation = Operation::parse(&parts)?;
    let tenant = identity.caller().filter(|caller| caller.path.is_restricted() && port.node.enforces_tenant_scopes());
    tenant.map_or(Ok(()), |tenant| operation.authorize(tenant))?;
    let operator = Operator { port: port.clone(), scope: tenant.map(|tenant| tenant.path.clone()), identity };
    let request = operator.budgets().requests.try_take(operator.owner(""), 1).map_err(too_many_requests)?;
    Ok(holding(execute(&port, operator, operation, body).await?, request))
}

fn too_many_requests(Exhausted { used, limit }: Exhausted) -> Problem {
    let detail = format!("too many requests are open on the admin port ({used} of {limit}); retry later");
    Problem::new(ProblemType::Overloaded, detail)
}

/// Keeps the permit until the response has been sent.
fn holding(response: Response, permit: Permit) -> Response {
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _held = &permit;
            error
        }))
    })
}

async fn execute(port: &Port, operator: Operator, operation: Operation, body: Incoming) -> Result<Response, Problem> {
    let (node, scope) = (&port.node, operator.scope.as_ref());
    let not_changed = |error| Problem::from_change_error(error, Problem::not_changed);
    Ok(match operation {
        Operation::Page => port.send(status_page::page(HeaderMap::new(), false)),
        Operation::Document => {
            port.typed(openapi::JSON, openapi::document(env!("CARGO_PKG_VERSION"), &[], &routes::endpoints()))
        }
        Operation::Metrics => port.typed(OPENMETRICS, node.metrics().into()),
        Operation::Overview { as_events: false } => port.json(node.overview().await),
        Operation::Overview { as_events: true } => streams::overview(operator),
        Operation::ReadStore { at, prefix, after } => {
            port.json(node.entries(&at, &prefix, after.as_deref()).ok_or_else(|| Problem::no_module(&at))?)
        }
        Operation::Data { at, request } => data(operator, &at, request, body).await?,
        Operation::DownloadCluster => streams::backup(operator, node.snapshot(None).await.map_err(Problem::not_ready)?),
        Operation::DownloadModule { at } => {
            let (download, node, path) =
                (operator.turn(&at, &operator.budgets().downloads).await?, node.clone(), at.clone());
            let backup =
                operator.job(&at, &operator.budgets().queries, async move { node.snapshot(Some(&path)).await }).await?;
            holding(streams::backup(operator, backup.map_err(Problem::not_ready)?), download)
        }
        Operation::TakeSnapshot => {
            let Backup { name, index, term, bytes, .. } = node.snapshot(None).await.map_err(Problem::not_ready)?;
            port.json(SnapshotInfo { index, term, name, bytes })
        }
        Operation::Upgrade => port.json(node.upgrade().await.map_err(not_changed)?),
        Operation::ListModules => port.json(node.modules(scope)),
        Operation::ModuleLogs { follow } => streams::module_lines(operator, follow),
        Operation::Deploy { at, spec, is_dry_run } => {
            let module = operator.receive(&at, body, BODY_BYTES_MAX).await?;
            let change = if is_dry_run { ModuleChange::DryRun } else { ModuleChange::Deploy };
            port.json(operator.change(&at, change(ModuleSpec { module, ..spec })).await?)
        }
        Operation::Remove { at, revoke_tokens } => {
            port.json(operator.change(&at, ModuleChange::Remove { revoke_tokens }).await?)
        }
        Operation::Rollback { at } => port.json(operator.change(&at, ModuleChange::Rollback).await?),
        Operation::Restore { at, revoke_tokens, reports_progress } => {
            let change =
                move |backup, replaces, progress| ModuleChange::Restore { backup, replaces, revoke_tokens, progress };
            restore::response(operator, (at, reports_progress), body, change).await?
        }
        Operation::ImportDatabase { at, baseline, reports_progress } => {
            let change =
                move |file, replaces, progress| ModuleChange::ImportDatabase { file, replaces, baseline, progress };
            restore::response(operator, (at, reports_progress), body, change).await?
        }
        Operation::CallModule { at, to } => {
            let response = node.call_module(&at, &to, operator.receive(&at, body, CALL_BYTES_MAX).await?, scope).await;
            let response = response.map_err(|error| Problem::from_command_error(&error))?;
            port.send(reply::from_response(response, HeaderMap::new(), Version::HTTP_11, false))
        }
        Operation::ListNodes => port.json(node.nodes().await),
        Operation::ChangeNodes(change) => port.json(node.change_nodes(change).await.map_err(not_changed)?),
        Operation::ListTokens => port.json(node.tokens()),
        Operation::CreateToken { caller, certificate_name, certificate_issuer } => {
            let pem = operator.receive("", body, CERTIFICATE_BYTES_MAX).await?;
            let certificate = CertificateMatch::parse(certificate_name, certificate_issuer.as_deref(), &pem);
            let certificate = certificate.map_err(Problem::not_changed)?;
            port.json(node.change_tokens(TokenRequest::Create { caller, certificate }).await.map_err(not_changed)?)
        }
        Operation::RevokeToken(name) => {
            port.json(node.change_tokens(TokenRequest::Revoke(name)).await.map_err(not_changed)?)
        }
        Operation::ListSchedule => port.json(node.schedule()),
        Operation::ChangeSchedule(request) => port.json(node.change_schedule(request).await.map_err(not_changed)?),
    })
}

async fn data(operator: Operator, at: &str, mut request: DataRequest, body: Incoming) -> Result<Response, Problem> {
    let (budgets, mut text) = (operator.budgets(), bytes::Bytes::new());
    let is_import = matches!(request, DataRequest::Import { .. });
    let may_write = matches!(request, DataRequest::Sql { may_write: true, .. });
    let is_read = !is_import && !matches!(request, DataRequest::Delete { .. });
    match &mut request {
        DataRequest::Import { lines, .. } => *lines = operator.receive(at, body, BODY_BYTES_MAX).await?,
        DataRequest::Sql { .. } => text = operator.receive(at, body, STATEMENTS_BYTES_MAX).await?,
        _ => {}
    }
    if is_import || may_write {
        operator.yield_to_cluster_operators(at).await?;
    }
    let download = if is_read { operator.turn(at, &budgets.downloads).await? } else { budgets.downloads.empty(None) };
    if let DataRequest::Sql { statements, .. } = &mut request {
        *statements = String::from_utf8(text.into()).map_err(|_| Problem::not_changed("the SQL text is not UTF-8"))?;
    }
    let (node, path, turns) =
        (operator.port.node.clone(), at.to_owned(), if is_import { &budgets.changes } else { &budgets.queries });
    let response = operator.job(at, turns, async move { node.data(&path, request).await }).await?;
    // While the read has waited, the path may have gone to another tenant.
    if is_read && let Err(revoked) = operator.check() {
        if may_write && matches!(response, Ok(_) | Err(DataError::Change(ChangeError::Unknown(_)))) {
            let reason = "the token was revoked while the statements ran, so their result is withheld; they may have been applied";
            return Err(Problem::new(ProblemType::ChangeUnconfirmed, reason));
        }
        return Err(revoked);
    }
    let response = match response {
        Ok(DataResponse::Page(page)) => operator.port.json(page),
        Ok(DataResponse::Changed(changed)) => operator.port.json(changed),
        Ok(DataResponse::Rows(chunks)) => streams::export(operator, openapi::JSON, chunks),
        Ok(DataResponse::Lines(chunks)) => streams::export(operator, routes::NDJSON, chunks),
        Ok(DataResponse::Database(chunks)) => streams::export(operator, routes::SQLITE, chunks),
        Err(DataError::NoModule) => return Err(Problem::no_module(at)),
        Err(DataError::NotFound(reason)) => return Err(Problem::new(ProblemType::NoData, reason)),
        Err(DataError::Change(error)) => return Err(Problem::from_change_error(error, Problem::not_changed)),
        Err(DataError::Unavailable(reason)) => return Err(Problem::not_ready(reason)),
    };
    Ok(holding(response, download))
}

impl Port {
    fn send(&self, reply: Reply) -> Response {
        self.unread.send(reply).map(Body::new)
    }

    fn typed(&self, content_type: &'static str, body: Vec<u8>) -> Response {
        let headers = HeaderMap::from_iter([(CONTENT_TYPE, HeaderValue::from_static(content_type))]);
        self.send(reply::build(StatusCode::OK, headers, body.into(), false))
    }

    fn json(&self, response: impl Serialize) -> Response {
        self.typed(openapi::JSON, to_json(response))
    }
}

fn to_json(response: impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&response).expect("responses have only text as keys")
}

impl IntoResponse for Problem {
    fn into_response(self) -> Response {
        reply::from_problem(self).map(Body::from)
    }
}
