//! Routing by a module's own host name, or by the client's certificate. A node that is behind has outdated names, so the
//! [`Route`] of a request is checked again wherever its authorization is: no module serves a request for a name that belongs to
//! another.

use std::net::IpAddr;
use std::sync::Arc;

use hyper::Uri;
use hyper::header::HOST;
use hyper::http::request::Parts;
use parking_lot::Mutex;
use raftlet_contract::problems::ProblemType;

use crate::api::Api;
use crate::app::App;
use crate::auth::authentication::Peer;
use crate::problem::Problem;
use crate::requests::request::HOST_PREFIX;

/// A request extension: the client used a module's own host name.
#[derive(Clone)]
pub(crate) struct ModuleHost {
    /// The module's path was prepended to the path that the client sent.
    pub(crate) is_path_prepended: bool,
    /// The name, with its port.
    pub(crate) host: Arc<str>,
}

/// A request extension: the client used a name that a module has or could get.
#[derive(Debug, Clone)]
pub(crate) struct Route(Arc<Resolved>);

#[derive(Debug)]
struct Resolved {
    name: String,
    /// The path of the module that had the name when the request arrived.
    module: Option<String>,
    confirmed: ConfirmedName,
}

/// The last name that a connection has used for a write, and that belonged to no module then.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfirmedName(Arc<Mutex<String>>);

impl Route {
    /// Returns the reason if the name no longer leads to the same module.
    pub(crate) fn check(&self, api: &dyn Api) -> Result<(), String> {
        let Resolved { name, module, .. } = &*self.0;
        if api.path_of_host(name) == *module && !api.is_host_moving(name) {
            return Ok(());
        }
        Err(format!("the host name {name} was assigned to another module, or released; send the request again"))
    }

    /// Must precede a write. The leader rejects a write whose module has changed, and so one whose module has lost the
    /// name. But it can't know that a write which was routed by path belongs to the name's new module. So this node
    /// catches up first, once for each connection.
    pub(crate) async fn confirm(&self, api: &dyn Api) -> Result<(), Problem> {
        let Resolved { name, module, confirmed } = &*self.0;
        let confirmed = || confirmed.0.lock();
        if module.is_none() && *confirmed() != *name {
            api.catch_up().await.map_err(|error| Problem::from_query_error(&error))?;
            confirmed().clone_from(name);
        }
        Ok(())
    }
}

/// Rewrites a request for a module's host name into one for the module's path. Must run before anything reads the path.
pub(crate) fn to_path(parts: &mut Parts, api: &dyn Api, confirmed: &ConfirmedName) -> Result<(), Problem> {
    let host = match parts.uri.authority() {
        Some(authority) => Some(authority.as_str()),
        None => parts.headers.get(HOST).and_then(|host| host.to_str().ok()),
    };
    let Some(host) = host else { return Ok(()) };
    let (name, port) = host.rsplit_once(':').unwrap_or((host, ""));
    let name = strip_trailing_dot(name);
    if name.starts_with('[') || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok() {
        return Ok(());
    }
    let module = api.path_of_host(name);
    let route = Route(Arc::new(Resolved { name: name.into(), module, confirmed: confirmed.clone() }));
    parts.extensions.insert(route.clone());
    let Some(module) = &route.0.module else { return Ok(()) };
    let is_path_prepended = module != "/" && parts.uri.path().starts_with('/');
    let port = Some(port).filter(|port| port.parse::<u16>().is_ok()).map(|port| format!(":{port}")).unwrap_or_default();
    parts.extensions.insert(ModuleHost { is_path_prepended, host: format!("{name}{port}").into() });
    if is_path_prepended { prepend(parts, module) } else { Ok(()) }
}

/// Routes the request of an etcd client, which can't add a path prefix, if it has no host name for its module: if its certificate
/// is valid for just that module, and the module lists the path. Without this, the request would be outside the caller's scope.
pub(crate) fn by_certificate(parts: &mut Parts, app: &App, peer: &Peer) -> Result<(), Problem> {
    if peer.certificate.is_none() || parts.extensions.get::<ModuleHost>().is_some() {
        return Ok(());
    }
    let path = parts.uri.path();
    if !path.starts_with('/') || path.starts_with(HOST_PREFIX) || app.api.prefix(path).is_some() {
        return Ok(());
    }
    let Some(scope) = app.authenticator.scope_of_certificate(&parts.headers, peer) else { return Ok(()) };
    let (module, below) = (scope.module(), format!("{}{path}", scope.module()));
    let is_deployed = app.api.prefix(&below).is_some_and(|prefix| prefix == module);
    let is_etcd_path = |path: &str| path.starts_with("/etcdserverpb.");
    // A scope can also be a service or a method of the module at `/`.
    if !is_deployed && !scope.is_prefix() && module != "/" && is_etcd_path(path) && !is_etcd_path(module) {
        return Err(Problem::not_allowed(format!("this certificate is for {module}, where no module is deployed")));
    }
    let is_listed = is_deployed && !app.api.methods(&below).is_empty();
    let is_etcd = || app.api.methods(&format!("{module}/etcdserverpb.KV/Range")).contains("POST");
    if is_listed && is_etcd() && !scope.is_prefix() { prepend(parts, module) } else { Ok(()) }
}

fn prepend(parts: &mut Parts, module: &str) -> Result<(), Problem> {
    let path = format!("{module}{}", parts.uri.path_and_query().map_or("/", |target| target.as_str()));
    let mut uri = parts.uri.clone().into_parts();
    let too_long = |_| Problem::new(ProblemType::BadPath, "the path is too long");
    uri.path_and_query = Some(path.try_into().map_err(too_long)?);
    parts.uri = Uri::from_parts(uri).expect("it only has another path");
    Ok(())
}

/// Strips the trailing dot of a fully qualified name (RFC 1034 §3.1).
pub(crate) fn strip_trailing_dot(name: &str) -> &str {
    name.strip_suffix('.').unwrap_or(name)
}
