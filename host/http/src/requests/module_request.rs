//! Builds the request that a module receives from an HTTP request: filters its headers, adds the host's, and reads its
//! body. `request.rs` parses the individual headers.

use std::sync::Arc;

use hyper::Version;
use hyper::body::Incoming;
use hyper::header::HeaderMap;
use hyper::http::request::Parts;
use raftlet_budget::Permit;
use raftlet_contract::problems::ProblemType;
use raftlet_contract::{CALLER, GROUPS, Header, Method, Request};
use raftlet_program::{Caller, PREFIX};

use crate::api::Consistency;
use crate::app::App;
use crate::auth::authorization::Grant;
use crate::auth::credentials;
use crate::auth::host_name::ModuleHost;
use crate::problem::Problem;
use crate::requests::body::{self, BodyError};
use crate::requests::request;

pub(crate) fn consistency(parts: &Parts) -> Result<(Consistency, String), Problem> {
    request::consistency(parts.uri.query().unwrap_or_default()).map_err(|request::BadConsistency| {
        Problem::new(ProblemType::BadConsistency, "consistency must be stale or linearizable, and given only once")
    })
}

/// Reads the body, unless the headers already give a reason to reject the request.
pub(crate) async fn read_body(
    app: &App,
    parts: &Parts,
    body: &mut Incoming,
    (method, grant): (Method, &Grant),
) -> Result<Vec<u8>, Problem> {
    requested_headers(app, parts, method)?;
    // The charge can be released: the node's queue accounts for the body from here on.
    collect(app, grant, body, app.limits.body_bytes_max, parts.version).await.map(|(body, _charge)| body)
}

/// The additional headers that the request's module has requested.
fn requested_headers(app: &App, parts: &Parts, method: Method) -> Result<Arc<[String]>, Problem> {
    let path = parts.uri.path();
    let requested = app.api.request_headers(Some(path)).ok_or_else(|| Problem::no_module(path))?;
    if !method.is_query() {
        request::check_body(&parts.headers, &requested)?;
    }
    Ok(requested)
}

/// The module's request, with an empty body.
pub(crate) fn build_request_head(
    app: &App,
    parts: &Parts,
    (method, grant): (Method, &Grant),
    query: String,
) -> Result<Request, Problem> {
    let path = parts.uri.path();
    let mut headers = request::forwarded(&parts.headers, &requested_headers(app, parts, method)?);
    credentials::strip(&mut headers, path, &*app.api);
    headers.extend(grant.caller().into_iter().flat_map(caller_headers));
    // A client that used the module's host name doesn't see the path prefix, so the prefix is empty.
    let module_host = parts.extensions.get().is_some_and(|module_host: &ModuleHost| module_host.is_path_prepended);
    add_prefix(&mut headers, if module_host { Some(String::new()) } else { app.api.prefix(path) });
    Ok(Request { method, path: path.to_owned(), query, headers, body: Vec::new() })
}

/// Adds the header with the module's path prefix. It must be the last header.
pub(crate) fn add_prefix(headers: &mut Vec<Header>, prefix: Option<String>) {
    if let Some(prefix) = prefix {
        headers.retain(|header| header.name != PREFIX);
        headers.push(Header { name: PREFIX.into(), value: prefix.into() });
    }
}

/// The headers that identify the caller to a module.
pub(crate) fn caller_headers(caller: &Caller) -> impl Iterator<Item = Header> + use<> {
    let groups = caller.groups.iter().map(String::as_str).collect::<Vec<_>>().join(",");
    let values = [(CALLER, caller.name.clone()), (GROUPS, groups)].into_iter().filter(|(_, value)| !value.is_empty());
    values.map(|(name, value)| Header { name: name.into(), value: value.into_bytes() })
}

/// Reads the whole body, within the limits.
pub(crate) async fn collect(
    app: &App,
    grant: &Grant,
    body: &mut Incoming,
    bytes_max: usize,
    version: Version,
) -> Result<(Vec<u8>, Permit), Problem> {
    let mut permit = app.bodies.empty(app.owner(grant));
    let collected = body::collect(body, bytes_max, &app.limits, &mut permit, version).await;
    collected.map(|body| (body, permit)).map_err(|error| body_problem(error, bytes_max))
}

pub(crate) fn body_problem(error: BodyError, bytes_max: usize) -> Problem {
    match error {
        BodyError::TooLarge => Problem::body_too_large(bytes_max),
        BodyError::BudgetExhausted => Problem::too_many_bodies(),
        BodyError::Broken(error) => Problem::body_broken(&error.to_string()),
        BodyError::TooSlow => Problem::body_too_slow(),
    }
}

/// Takes the request's header map to reuse its allocation for the response. hyper passes it on to the next request.
pub(crate) fn take_header_map(parts: &mut Parts) -> HeaderMap {
    let mut headers = std::mem::take(&mut parts.headers);
    headers.clear();
    headers
}
