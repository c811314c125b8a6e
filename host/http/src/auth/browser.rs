//! Protects a node from web pages that send requests through their visitors' browsers.
//!
//! - DNS rebinding: a page's host name can resolve to 127.0.0.1, which gives the node the page's origin. So a node
//!   accepts only host names that it knows.
//! - CSRF: any page can send simple requests anywhere. So writes from another origin (RFC 6454) are rejected, unless
//!   the origin is in `--allowed-origins`. Those origins also get CORS headers (Fetch standard, "CORS protocol").

use std::collections::BTreeSet;
use std::net::IpAddr;

use bytes::Bytes;
use hyper::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, ALLOW, HOST, HeaderMap,
    HeaderValue, ORIGIN,
};
use hyper::http::request::Parts;
use hyper::http::uri::Authority;
use hyper::{StatusCode, Version};

use crate::auth::host_name::{ModuleHost, strip_trailing_dot};
use crate::problem::Problem;
use crate::requests::reply::{self, Reply};
use raftlet_config::{HostNames, Origins};
use raftlet_contract::problems::ProblemType;

/// How long a browser may cache a CORS preflight response, in seconds.
const MAX_AGE: &str = "600";

/// Requires exactly one valid `Host` (RFC 9112 §3.2), with an allowed name.
pub(crate) fn check_host(parts: &Parts, allowed: &HostNames) -> Result<(), Problem> {
    let Some(host) = host(parts)? else { return Ok(()) };
    let name = strip_trailing_dot(host.host());
    let is_address = || name.trim_start_matches('[').trim_end_matches(']').parse::<IpAddr>().is_ok();
    let is_local = || name.rsplit('.').next().is_some_and(|last| last.eq_ignore_ascii_case("localhost"));
    let is_module_host = parts.extensions.get::<ModuleHost>().is_some();
    // Browsers use HTTP/2 only over TLS, where the certificate check already prevents DNS rebinding.
    let is_http2 = parts.version == Version::HTTP_2;
    if is_http2 || is_module_host || is_address() || is_local() || allowed.allow(name) {
        return Ok(());
    }
    let detail =
        format!("the host name {name:?} is not allowed; to allow it, start the node with --allowed-hosts {name}");
    Err(Problem::new(ProblemType::UnknownHost, detail))
}

/// The request's `Origin`, if it is in `--allowed-origins`.
pub(crate) fn trusted_origin(parts: &Parts, allowed: &Origins) -> Option<HeaderValue> {
    let mut origins = parts.headers.get_all(ORIGIN).iter();
    let origin = origins.next().filter(|origin| origin.to_str().is_ok_and(|origin| allowed.allow(origin)))?;
    origins.next().is_none().then(|| origin.clone())
}

/// Adds the CORS headers that let pages of `origin` read a response.
pub(crate) fn add_cors_headers(headers: &mut HeaderMap, origin: HeaderValue) {
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, origin);
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static("*"));
}

/// The response to `OPTIONS`. `Allow` has the methods that the module lists for the path (`module_methods`). A preflight from an
/// allowed origin permits all `methods`, because a module's list can be incomplete.
pub(crate) fn options(
    parts: &Parts,
    is_trusted: bool,
    methods: &'static str,
    mut module_methods: BTreeSet<String>,
) -> Reply {
    let mut headers = HeaderMap::new();
    if module_methods.contains("GET") {
        module_methods.insert("HEAD".into());
    }
    let module_methods = module_methods.into_iter().collect::<Vec<_>>().join(", ");
    let allow = HeaderValue::try_from(module_methods).ok().filter(|module_methods| !module_methods.is_empty());
    headers.insert(ALLOW, allow.unwrap_or(HeaderValue::from_static(methods)));
    if is_trusted {
        headers.insert(ACCESS_CONTROL_ALLOW_METHODS, HeaderValue::from_static(methods));
        headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static(MAX_AGE));
        let requested = parts.headers.get(ACCESS_CONTROL_REQUEST_HEADERS);
        headers.extend(requested.map(|names| (ACCESS_CONTROL_ALLOW_HEADERS, names.clone())));
    }
    reply::build(StatusCode::NO_CONTENT, headers, Bytes::new(), false)
}

/// Rejects a cross-origin request, unless its origin is allowed.
pub(crate) fn check_origin(parts: &Parts, allowed: &Origins) -> Result<(), Problem> {
    let Some(origin) = parts.headers.get(ORIGIN) else { return Ok(()) };
    let origin = String::from_utf8_lossy(origin.as_bytes());
    let site = origin.split_once("://").map(|(_, site)| site);
    let is_same_origin =
        host(parts)?.is_some_and(|host| site.is_some_and(|site| site.eq_ignore_ascii_case(host.as_str())));
    if trusted_origin(parts, allowed).is_some() || is_same_origin && parts.headers.get_all(ORIGIN).iter().count() == 1 {
        return Ok(());
    }
    let detail = format!(
        "cross-origin request from {origin:?} rejected; to allow it on the client port, start the node with --allowed-origins"
    );
    Err(Problem::new(ProblemType::ForeignOrigin, detail))
}

/// Rejects every cross-site request, for the admin port. It uses `Sec-Fetch-Site` (W3C, "Fetch Metadata"), which
/// browsers send even when they omit `Origin`. If `is_page`, following a link is allowed.
pub(crate) fn check_site(parts: &Parts, is_page: bool) -> Result<(), Problem> {
    let header = |name| parts.headers.get(name).and_then(|value: &HeaderValue| value.to_str().ok());
    match header("sec-fetch-site") {
        None | Some("same-origin" | "none") => Ok(()),
        Some(_) if is_page && header("sec-fetch-mode") == Some("navigate") => Ok(()),
        Some(site) => {
            let detail = format!("the admin port rejects requests from other sites (Sec-Fetch-Site: {site})");
            Err(Problem::new(ProblemType::ForeignOrigin, detail))
        }
    }
}

/// The host that the request is for. Returns `None` for an HTTP/1.0 request without one.
fn host(parts: &Parts) -> Result<Option<Authority>, Problem> {
    let invalid = |detail| Problem::new(ProblemType::NoHost, detail);
    let mut hosts = parts.headers.get_all(HOST).iter();
    let (first, more) = (hosts.next(), hosts.next());
    if more.is_some() {
        return Err(invalid("the request has more than one Host header"));
    }
    if first.is_none() && parts.version == Version::HTTP_11 {
        return Err(invalid("HTTP/1.1 requires a Host header"));
    }
    // An absolute request target takes precedence over the header (RFC 9112 §3.2.2). HTTP/2 always has one.
    if let Some(authority) = parts.uri.authority() {
        return Ok(Some(authority.clone()));
    }
    match first {
        Some(host) => match Authority::try_from(host.as_bytes()) {
            Ok(host) if !host.as_str().contains('@') => Ok(Some(host)),
            _ => Err(invalid("the Host header must be a host name or IP address, with an optional port")),
        },
        None => Ok(None),
    }
}
