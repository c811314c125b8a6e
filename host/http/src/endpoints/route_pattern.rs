//! Parses the routes that a module lists, for the generators of clients and OpenAPI documents. A module can list any text as a method
//! or path, so the generators use only what comes out of here.

use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use raftlet_program::Route;

use crate::requests::request::MODULE_METHODS;

/// What a URL's path can't contain literally (WHATWG URL, "path percent-encode set"), and the backslash, which browsers read as a slash.
const NOT_IN_PATHS: &AsciiSet =
    &CONTROLS.add(b' ').add(b'"').add(b'#').add(b'<').add(b'>').add(b'`').add(b'{').add(b'}').add(b'\\');

pub(crate) struct Pattern<'r> {
    /// One of [`MODULE_METHODS`].
    pub(crate) method: &'static str,
    /// The path as the module wrote it, without the query.
    pub(crate) path: &'r str,
    pub(crate) segments: Vec<Segment<'r>>,
    /// The names of the query parameters, each once.
    pub(crate) query_parameters: Vec<&'r str>,
}

pub(crate) enum Segment<'r> {
    /// Percent-encoded.
    Literal(String),
    /// `{name}`, or `{*name}` for the rest of the path. The name can be any text.
    Parameter { name: &'r str, is_rest: bool },
}

impl<'r> Pattern<'r> {
    /// Returns None for gRPC methods, and for routes that no request can have: a client that used those would call another module or
    /// another server.
    pub(crate) fn of(route: &'r Route) -> Option<Pattern<'r>> {
        let method = MODULE_METHODS.split(", ").find(|method| *method == route.method)?;
        let (path, query) = route.path.split_once('?').unwrap_or((&route.path, ""));
        let parts = path.strip_prefix('/').filter(|rest| !rest.starts_with('/'))?.split('/');
        let is_dots = |part: &str| matches!(&*part.to_ascii_lowercase().replace("%2e", "."), "." | "..");
        if is_grpc(route) || parts.clone().any(is_dots) {
            return None;
        }
        let segment = |part: &'r str| match part.strip_prefix('{').and_then(|part| part.strip_suffix('}')) {
            Some(name) => Segment::Parameter { name: name.trim_start_matches('*'), is_rest: name.starts_with('*') },
            None => Segment::Literal(utf8_percent_encode(part, NOT_IN_PATHS).to_string()),
        };
        let mut pattern =
            Pattern { method, path, segments: parts.map(segment).collect(), query_parameters: Vec::new() };
        pattern.add_query_parameters(query.split('&').filter_map(|pair| pair.split('=').next()));
        Some(pattern)
    }

    pub(crate) fn add_query_parameters(&mut self, names: impl IntoIterator<Item = &'r str>) {
        let mut known: std::collections::BTreeSet<&str> = self.query_parameters.iter().copied().collect();
        self.query_parameters.extend(names.into_iter().filter(|name| !name.is_empty() && known.insert(name)));
    }
}

/// Whether the route is a gRPC method, such as `/chat.Chat/Say`.
fn is_grpc(route: &Route) -> bool {
    let mut parts = route.path.split('/').skip(1);
    parts.next().is_some_and(|service| service.contains('.') && !service.contains('{')) && parts.count() == 1
}
