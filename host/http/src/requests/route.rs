//! Handles one request on the client port: validates and authorizes it, routes it to a module or a built-in endpoint,
//! and builds the response. A command continues in the crate `raftlet-batcher`, behind [`Api`](crate::Api).
//!
//! The futures of all but plain writes and reads are boxed. Otherwise each request would allocate and copy the largest of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use hyper::body::Incoming;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderMap, HeaderValue, LOCATION, VARY};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use raftlet_contract::problems::ProblemType;
use raftlet_contract::{Method, Request, SLASH};
use raftlet_program::{CommandReply, RequestError, Scope};

use crate::app::App;
use crate::auth::authentication::Peer;
use crate::auth::authorization::Grant;
use crate::auth::browser;
use crate::auth::host_name;
use crate::auth::host_name::ModuleHost;
use crate::endpoints::module_client;
use crate::endpoints::module_metrics;
use crate::endpoints::module_metrics::HostMetrics;
use crate::endpoints::openapi::{self, DOCUMENT};
use crate::endpoints::status_page::{self, OVERVIEW, PAGE};
use crate::listener::authority_rewrite;
use crate::listener::backpressure::BodyStream;
use crate::listener::connections::GaugeGuard;
use crate::problem::Problem;
use crate::requests::body;
use crate::requests::bulk;
use crate::requests::module_request::{build_request_head, consistency, read_body, take_header_map};
use crate::requests::reply::{self, HttpResponse, Reply};
use crate::requests::request;
use crate::requests::request::HOST_PREFIX;
use crate::streaming::grpc;
use crate::streaming::post_stream;
use crate::streaming::server_sent_events::{self, LiveMode};
use crate::streaming::subscription::Subscription;
use crate::streaming::websocket;

const HEALTH: &str = "/_/health";
const READY: &str = "/_/ready";

/// Handles one request. Every error becomes a response.
pub(crate) async fn handler(app: &Arc<App>, request: hyper::Request<Incoming>, peer: Peer) -> HttpResponse {
    let metrics = &app.metrics;
    let _in_flight = GaugeGuard::count(&metrics.requests_in_flight);
    let (mut parts, body) = request.into_parts();
    authority_rewrite::restore(&mut parts.uri);
    let is_head = parts.method == hyper::Method::HEAD;
    let origin = browser::trusted_origin(&parts, &app.limits.allowed_origins);
    let mut body = Some(body);
    let (class, result) = dispatch(app, &mut parts, &mut body, &peer).await;
    if let (Err(_), Some(body), Version::HTTP_2) = (&result, &mut body, parts.version) {
        Box::pin(body::drain(body)).await;
    }
    let rejection = result.as_ref().err().map(|problem| problem.status);
    let mut response = result.unwrap_or_else(|problem| {
        if grpc::is_requested(&parts) {
            return HttpResponse::Reply(grpc::rejection(app, &parts, problem));
        }
        parts.headers.clear();
        HttpResponse::Reply(problem.into_reply(parts.headers, parts.version, is_head))
    });
    let (status, headers) = match &mut response {
        HttpResponse::Reply(reply) => (reply.status(), reply.headers_mut()),
        HttpResponse::Stream(stream) => (stream.status(), stream.headers_mut()),
    };
    let status = rejection.unwrap_or(status);
    if let Some(origin) = origin {
        browser::add_cors_headers(headers, origin);
    }
    if !app.limits.allowed_origins.is_empty() {
        // Also for requests without an `Origin`, or a cache could serve this response to a cross-origin request.
        headers.append(VARY, HeaderValue::from_static("origin"));
    }
    metrics.requests(class, status.as_u16()).inc();
    response
}

/// Returns the request's class for the metrics, and the response. A successful response has taken the request's header
/// map. A gRPC call takes `body`, because it can stream indefinitely.
async fn dispatch(
    app: &Arc<App>,
    parts: &mut Parts,
    body: &mut Option<Incoming>,
    peer: &Peer,
) -> (&'static str, Result<HttpResponse, Problem>) {
    let routed = host_name::to_path(parts, &*app.api, &peer.confirmed);
    if let Err(problem) = routed.and_then(|()| host_name::by_certificate(parts, app, peer)) {
        return ("host", Err(problem));
    }
    if parts.method == hyper::Method::OPTIONS {
        return ("host", options(app, parts).map(HttpResponse::Reply));
    }
    let method = match check_head(app, parts) {
        Ok(method) => method,
        Err(problem) => return ("host", Err(problem)),
    };
    let path = parts.uri.path();
    // Load balancers have no token.
    if matches!(path, HEALTH | READY) {
        return ("host", Box::pin(built_in_endpoint(app, parts, method, None)).await.map(HttpResponse::Reply));
    }
    // The generated client is the only path under `/_/` that belongs to a module.
    let is_built_in = path.starts_with(HOST_PREFIX) && path != module_client::PATH;
    let admission = if is_built_in { None } else { app.api.admission(path) };
    let grant = match app.admit(parts, peer, admission).await {
        Ok(grant) => grant,
        Err(problem) => return ("host", Err(problem)),
    };
    if is_built_in {
        return Box::pin(built_in(app, parts, expect_body(body), (method, grant))).await;
    }
    if admission.is_some_and(|admission| admission.is_compiling)
        && let Err(error) = app.api.compiled(path).await
    {
        return ("host", Err(Problem::from_query_error(&error)));
    }
    if method.is_query()
        && let Some(client) = module_client::page(app, parts, &grant, method == Method::Head)
    {
        return ("host", Ok(HttpResponse::Reply(client)));
    }
    if path.starts_with(HOST_PREFIX) {
        return ("host", Err(Problem::not_found(path)));
    }
    let reads = method.is_query() || method == Method::Post && app.api.is_read_only_post(path);
    if let Err(problem) = grant.allows(reads, path) {
        return (if reads { "query" } else { "command" }, Err(problem));
    }
    if grpc::is_requested(parts) {
        let body = body.take().expect("nobody has taken it");
        return ("grpc", Box::pin(grpc::response(app, parts, body, (reads, grant))).await);
    }
    if reads {
        ("query", query(app, parts, expect_body(body), (method, grant)).await)
    } else {
        ("command", command(app, parts, expect_body(body), (method, grant)).await)
    }
}

/// Serves the built-in endpoints that require authentication.
async fn built_in(
    app: &Arc<App>,
    parts: &mut Parts,
    body: &mut Incoming,
    (method, grant): (Method, Grant),
) -> (&'static str, Result<HttpResponse, Problem>) {
    if parts.uri.path() == bulk::PATH {
        if method != Method::Post {
            let problem = Problem::method_not_allowed(parts.method.as_str(), bulk::METHODS);
            return ("bulk", Err(problem));
        }
        return ("bulk", bulk::response(app, parts, body, &grant).await.map(HttpResponse::Reply));
    }
    if parts.uri.path() == OVERVIEW
        && server_sent_events::requested_mode(&parts.headers) == Some(LiveMode::Events)
        && method == Method::Get
    {
        let permit = app.stream_permit(parts.version);
        return ("host", permit.map(|permit| HttpResponse::stream(overview(app, grant), permit)));
    }
    let scope = grant.caller().map(|caller| &caller.path).filter(|path| path.is_restricted());
    ("host", Box::pin(built_in_endpoint(app, parts, method, scope)).await.map(HttpResponse::Reply))
}

fn expect_body(body: &mut Option<Incoming>) -> &mut Incoming {
    body.as_mut().expect("only a call of gRPC takes it")
}

/// The methods that a path supports, as an `Allow` header.
fn methods(path: &str) -> &'static str {
    match path {
        bulk::PATH => bulk::METHODS,
        path if path.starts_with(HOST_PREFIX) => request::HOST_METHODS,
        _ => request::MODULE_METHODS,
    }
}

/// Handles `OPTIONS`, which needs no token because browsers send CORS preflight requests without credentials.
fn options(app: &App, parts: &Parts) -> Result<Reply, Problem> {
    browser::check_host(parts, &app.limits.allowed_hosts)?;
    let is_trusted = browser::trusted_origin(parts, &app.limits.allowed_origins).is_some();
    let path = parts.uri.path();
    let module_methods = if path.starts_with(HOST_PREFIX) { BTreeSet::new() } else { app.api.methods(path) };
    Ok(browser::options(parts, is_trusted, methods(path), module_methods))
}

fn check_head(app: &App, parts: &Parts) -> Result<Method, Problem> {
    let limit = app.limits.headers_max;
    // hyper limits the number of headers only for HTTP/1. For HTTP/2 it limits only their size.
    if parts.headers.len() > limit {
        return Err(Problem::too_many_headers(limit));
    }
    let Some(method) = request::method(&parts.method) else {
        return Err(Problem::method_not_allowed(parts.method.as_str(), methods(parts.uri.path())));
    };
    if !parts.uri.path().starts_with('/') {
        return Err(Problem::new(ProblemType::BadPath, "the path must start with /"));
    }
    browser::check_host(parts, &app.limits.allowed_hosts)?;
    if !method.is_query() {
        browser::check_origin(parts, &app.limits.allowed_origins)?;
    }
    Ok(method)
}

async fn command(
    app: &Arc<App>,
    parts: &mut Parts,
    body: &mut Incoming,
    (method, grant): (Method, Grant),
) -> Result<HttpResponse, Problem> {
    let key = request::idempotency_key(&parts.headers).map_err(Problem::bad_key)?;
    let body = read_body(app, parts, body, (method, &grant)).await?;
    let (path, query) = (parts.uri.path(), parts.uri.query().unwrap_or_default());
    let prepare = || {
        app.reauthorize(&grant, path)?;
        if method == Method::Post && app.api.is_read_only_post(path) {
            // A deployment has made the route read-only, so its requests must not be logged.
            return Err(Problem::from_command_error(&RequestError::Outdated));
        }
        let mut request =
            Request { body: body.clone(), ..build_request_head(app, parts, (method, &grant), query.into())? };
        // At the front, because the prefix header must stay last.
        request.headers.splice(..0, key.clone());
        Ok(request)
    };
    let response = app.command(&grant, path, prepare).await??;
    if method == Method::Post
        && post_stream::is_requested(&response.reply)
        && let Ok(mut template) = build_request_head(app, parts, (Method::Get, &grant), String::new())
    {
        template.headers.retain(|header| header.name != CONTENT_TYPE.as_str());
        return Box::pin(post_stream::start(app, template, response, parts, grant)).await;
    }
    Ok(HttpResponse::Reply(reply::from_response(response, take_header_map(parts), parts.version, false)))
}

async fn query(
    app: &Arc<App>,
    parts: &mut Parts,
    body: &mut Incoming,
    (method, grant): (Method, Grant),
) -> Result<HttpResponse, Problem> {
    let (consistency, query) = consistency(parts)?;
    let body = read_body(app, parts, body, (method, &grant)).await?;
    if !body.is_empty() {
        // The body may have arrived slowly, and the token may have been revoked meanwhile.
        app.reauthorize(&grant, parts.uri.path())?;
    }
    let request = Request { body, ..build_request_head(app, parts, (method, &grant), query)? };
    if websocket::is_requested(parts) {
        return Box::pin(websocket::open(app, (request, consistency), parts, grant)).await.map(HttpResponse::Reply);
    }
    match server_sent_events::requested_mode(&parts.headers).filter(|_| method != Method::Head) {
        Some(LiveMode::Events) => {
            let permit = app.stream_permit(parts.version)?;
            let events =
                Box::pin(server_sent_events::events(app, (request, consistency), &parts.headers, grant)).await?;
            return Ok(HttpResponse::stream(events, permit));
        }
        Some(LiveMode::Wait(timeout)) => {
            let _permit = app.stream_permit(parts.version)?;
            let subscription = Subscription::new(app, (request, consistency), grant, None);
            return Box::pin(server_sent_events::wait(subscription, timeout, &parts.headers))
                .await
                .map(HttpResponse::Reply);
        }
        None => {}
    }
    let feed_template = (method == Method::Post).then(|| request.clone());
    let response = app.query(&grant, parts.uri.path(), request, consistency).await?;
    if let Some(template) = feed_template.filter(|_| post_stream::is_requested(&response.reply)) {
        return Box::pin(post_stream::start(app, template, response, parts, grant)).await;
    }
    if module_metrics::are_requested(&response.reply) {
        let module = app.api.prefix(parts.uri.path()).unwrap_or_else(|| "/".into());
        let scope = grant.caller().map(|caller| &caller.path).filter(|path| path.is_restricted());
        let (all, words) = (app.api.metrics(scope), app.api.words(parts.uri.path()));
        let host_metrics =
            HostMetrics { all: &all, module: &module, words: &words, includes_all: app.may_use_host_endpoints(&grant) };
        let reply = reply::from_response(response, take_header_map(parts), parts.version, method == Method::Head);
        return Ok(HttpResponse::Reply(host_metrics.to(reply)?));
    }
    if let Some(redirect) = trailing_slash_redirect(app, parts, &response.reply) {
        return Ok(HttpResponse::Reply(redirect));
    }
    Ok(HttpResponse::Reply(reply::from_response(
        response,
        take_header_map(parts),
        parts.version,
        method == Method::Head,
    )))
}

/// Redirects a browser that has left out the slash after a module's path, if the page has relative links ([`SLASH`]).
fn trailing_slash_redirect(app: &App, parts: &Parts, reply: &CommandReply) -> Option<Reply> {
    let CommandReply::Module(reply) = reply else { return None };
    reply.get().headers.iter().find(|header| header.name == SLASH)?;
    let accepts = parts.headers.get(ACCEPT)?.to_str().ok()?;
    let path = parts.uri.path();
    let is_bare = !parts.extensions.get().is_some_and(|module_host: &ModuleHost| module_host.is_path_prepended)
        && app.api.prefix(path).is_some_and(|prefix| prefix == path);
    // Relative, because a proxy may have stripped a prefix from the path.
    let location = format!("{}/", path.rsplit('/').next()?);
    let location = parts.uri.query().map_or_else(|| location.clone(), |query| format!("{location}?{query}"));
    let headers = HeaderMap::from_iter([(LOCATION, HeaderValue::try_from(location).ok()?)]);
    (is_bare && accepts.contains("text/html"))
        .then(|| reply::build(StatusCode::TEMPORARY_REDIRECT, headers, Bytes::new(), false))
}

/// Streams the data of the status page. The caller is authorized again before each update.
fn overview(app: &Arc<App>, grant: Grant) -> Response<BodyStream> {
    let shared = app.clone();
    let render = move || {
        let (app, grant) = (shared.clone(), grant.clone());
        async move {
            app.check(&grant, None)?;
            let scope = grant.caller().map(|caller| &caller.path).filter(|path| path.is_restricted());
            Ok(app.api.overview(scope).await)
        }
    };
    server_sent_events::to_reply(status_page::changes(render, app.shutdown.clone()))
}

/// Serves a read-only built-in endpoint. `scope` limits the modules that the caller sees.
async fn built_in_endpoint(
    app: &App,
    parts: &mut Parts,
    method: Method,
    scope: Option<&Scope>,
) -> Result<Reply, Problem> {
    let api = &app.api;
    // The authorization tests are generated from this list.
    if !openapi::CLIENT_ENDPOINTS.iter().any(|(_, path, ..)| path.split('?').next() == Some(parts.uri.path())) {
        return Err(Problem::not_found(parts.uri.path()));
    }
    if !method.is_query() {
        return Err(Problem::method_not_allowed(parts.method.as_str(), request::HOST_METHODS));
    }
    if parts.uri.path() == PAGE {
        return Ok(status_page::page(take_header_map(parts), method == Method::Head));
    }
    let text = "text/plain; charset=utf-8";
    let (content_type, page) = match parts.uri.path() {
        HEALTH => (text, Bytes::from_static(b"ok\n")),
        READY => {
            api.ready().map_err(Problem::not_ready)?;
            (text, Bytes::from_static(b"ready\n"))
        }
        OVERVIEW => ("application/json", api.overview(scope).await.into()),
        DOCUMENT => {
            let status = api.status(scope);
            (openapi::JSON, openapi::document(&status.version, &status.modules, openapi::CLIENT_ENDPOINTS).into())
        }
        "/_/status" => {
            let is_brief = parts.uri.query().is_some_and(|query| query.split('&').any(|pair| pair == "modules=false"));
            let status = if is_brief { api.brief_status() } else { api.status(scope) };
            let json = serde_json::to_vec(&status).expect("strings and numbers can always be written as JSON");
            ("application/json", json.into())
        }
        _ => (reply::OPENMETRICS, api.metrics(scope).into()),
    };
    let mut headers = take_header_map(parts);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    Ok(reply::build(StatusCode::OK, headers, page, method == Method::Head))
}
