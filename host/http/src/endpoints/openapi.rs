//! Generates `/_/openapi.json` (OpenAPI 3.1). Modules list only methods, paths and summaries, so their bodies have no
//! schema.

use std::collections::BTreeSet;

use schemars::generate::SchemaSettings;
use serde_json::{Map, Value, json};

use crate::endpoints::route_pattern::{Pattern, Segment};
use crate::requests::request::HOST_PREFIX;
use raftlet_admin::routes::{self, Content, Page};
use raftlet_admin::{ModuleStatus, Status};
use raftlet_admin::{OpenApiDocument, Overview, ProblemDocument, RestoreLine};
use raftlet_program::Route;

pub(crate) const DOCUMENT: &str = "/_/openapi.json";
pub(crate) const JSON: &str = "application/json";
pub(crate) const TEXT: &str = "text/plain";
pub(crate) const BYTES: &str = "application/octet-stream";
const LINES: &str = "application/x-ndjson";
const ANY: [&str; 3] = [JSON, TEXT, BYTES];

pub(crate) const CLIENT_ENDPOINTS: &[Page] = &[
    ("GET", "/_/", Content::Other("text/html"), "Show the status page"),
    ("GET", DOCUMENT, routes::json::<OpenApiDocument>(), "Get the OpenAPI document of this node and its modules"),
    ("GET", "/_/health", routes::TEXT, "Check liveness. Returns 200 while the process is running."),
    (
        "GET",
        "/_/ready",
        routes::TEXT,
        "Check readiness. Returns 200 if the node can serve requests, and otherwise 503.",
    ),
    ("GET", "/_/status?modules=", routes::json::<Status>(), "Get this node's view of itself and the cluster"),
    ("GET", "/_/overview", routes::json::<Overview>(), "Get the data of the status page"),
    ("GET", "/_/metrics", routes::TEXT, "Get this node's metrics in OpenMetrics format"),
    (
        "POST",
        "/_/batch?consistency=",
        Content::Other(LINES),
        "Send a batch of requests. Each line is one request, as a JSON object.",
    ),
];

/// The parameters of the built-in endpoints of both ports: path prefix, name and description. The first match is used.
#[rustfmt::skip]
const PARAMETERS: &[(&str, &str, &str)] = &[
    ("/_/batch", "consistency", "For a batch of reads: `linearizable` (the default) or `stale`."),
    ("/_/status", "modules", "`false` leaves the list of modules empty."),
    ("/_/snapshot", "at", "The path of the module to back up. Default: the whole cluster."),
    ("/_/", "at", "The module's path. Default: `/`."),
    ("/_/data", "table", "A table's name. In an import, it says that each line is a bare record of that table."),
    ("/_/data", "prefix", "Return only keys that begin with this text."),
    ("/_/data", "key", "A raw key or, with `table`, a record's key. It is JSON, but text needs no quotes."),
    ("/_/data", "after", "The value of `next` in the previous response."),
    ("/_/data", "limit", "The most entries to return."),
    ("/_/data", "display", "`true` returns keys and values as shortened text."),
    ("/_/data", "consistency", "`linearizable` (the default) or `stale`."),
    ("/_/data", "force", "`true` accepts an export of another module or schema, and records that are invalid or violate \
        a unique index."),
    ("/_/data", "dry_run", "`true` only checks the lines."),
    ("/_/data", "first_line", "The number of the body's first line, for error messages. Default: 1."),
    ("/_/sql", "write", "`true` allows statements that write."),
    ("/_/sql/database", "baseline", "The file already has the changes of the migrations up to this number."),
    ("/_/store", "prefix", "Return only keys with this prefix. Keys are bytes, so percent-encode it twice."),
    ("/_/store", "after", "The value of `next` in the previous response, percent-encoded again."),
    ("/_/modules", "host", "A host name for the module. Repeat it to give several. They replace the current names, and \
        an empty value removes them."),
    ("/_/modules", "host_only", "`true` serves the module only at its host names, and `false` also at its path."),
    ("/_/modules", "public", "`true` lets clients call the module without a token, and `false` requires one again."),
    ("/_/modules", "dry_run", "`true` reports what the deployment would do, and changes nothing."),
    ("/_/modules", "revoke_tokens", "`true` first revokes the tokens that are scoped to this module. For a deployment \
        or restore, this applies only if no module is at the path yet."),
    ("/_/modules/ask", "path", "The path within the module. It can contain slashes."),
    ("/_/modules/logs", "follow", "Keep the response open, and stream new lines. It takes no value: `?follow`."),
    ("/_/nodes", "id", "The node's ID."),
    ("/_/nodes/transfer-leadership", "to", "The ID of the voter that becomes the leader."),
    ("/_/nodes/invite", "expires_in", "The invitation's lifetime in seconds. Default: 3600."),
    ("/_/nodes/invite", "learner", "`true` adds the node as a learner, which doesn't vote."),
    ("/_/nodes/invite", "replace", "The ID of the voter that the new node replaces."),
    ("/_/nodes/invite", "invitation", "The invitation, percent-encoded."),
    ("/_/tokens", "name", "The token's name. Required."),
    ("/_/tokens", "role", "`read` (the default), `write` or `admin`."),
    ("/_/tokens", "path", "Limits the token to this path and those below it. Default: `/`."),
    ("/_/tokens", "group", "A group that modules see in `raftlet-groups`. Repeat it to give several."),
    ("/_/tokens", "certificate_name", "Accept any valid client certificate with this name from a CA in `--client-ca`."),
    ("/_/tokens", "certificate_issuer", "With `certificate_name`: `body` accepts only the CA whose certificate (PEM) is \
        the request body, and `any` accepts every CA in `--client-ca`."),
    ("/_/schedule", "id", "The `id` of the failed request, from `GET /_/schedule`."),
];

pub(crate) fn document(version: &str, modules: &[ModuleStatus], endpoints: &[Page]) -> Vec<u8> {
    let mut paths = Map::new();
    let mut names = UniqueNames::default();
    for module in modules {
        let prefix = module.path.trim_end_matches('/');
        for route in &module.routes {
            let Some(pattern) = Pattern::of(route) else { continue };
            let path = format!("{prefix}{}", pattern.path);
            // Paths under `/_/` are built-in endpoints, whatever a module lists.
            if !path.starts_with(HOST_PREFIX) {
                let (name, tag) = (function_name(pattern.method, &path), format!("{} {}", module.name, module.version));
                add(&mut paths, (prefix, &pattern, &route.summary), (&mut names, name), &ANY, &tag);
            }
        }
    }
    let at = "/components/schemas";
    let mut schemas =
        SchemaSettings::draft2020_12().with(|settings| settings.definitions_path = at.into()).into_generator();
    schemas.subschema_for::<ProblemDocument>();
    for (method, path, content, text) in endpoints {
        let content_type = if let Content::Other(media_type) = content { media_type } else { JSON };
        let route = Route { method: (*method).into(), path: (*path).into(), summary: String::new(), reads: false };
        let pattern = Pattern::of(&route).expect("the host's routes are well-formed");
        // No operation of a module has this prefix: theirs start with an HTTP method.
        let name = format!("host{}", function_name("", &format!("/{method}{path}").to_lowercase()));
        let operation = add(&mut paths, ("", &pattern, text), (&mut names, name), &[content_type], "the host");
        describe(operation, path, text);
        let responses = &mut operation["responses"]["200"]["content"];
        if let Content::Json(schema) = content {
            responses[JSON]["schema"] = schema(&mut schemas).to_value();
        }
        if routes::WITH_PROGRESS.contains(path) {
            responses[LINES]["schema"] = schemas.subschema_for::<RestoreLine>().to_value();
        }
    }
    let schemas = schemas.take_definitions(true);
    let document = json!({
        "openapi": "3.1.0",
        "info": { "title": "Raftlet", "version": version },
        "paths": paths,
        "security": [{}, { "token": [] }],
        "components": {
            "schemas": schemas,
            "securitySchemes": { "token": { "type": "http", "scheme": "bearer" } },
        },
    });
    serde_json::to_vec(&document).expect("it has only texts")
}

/// The function name for a route: `GET /events/{event}/seats` becomes `getEventsByEventSeats`.
pub fn function_name(method: &str, path: &str) -> String {
    let mut name = method.to_lowercase();
    for part in path.split('?').next().unwrap_or_default().split('/') {
        let words = part.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
        if part.starts_with('{') {
            name.push_str("By");
        }
        for word in words {
            name.push_str(&word[..1].to_uppercase());
            name.push_str(&word[1..]);
        }
    }
    name
}

/// Makes names unique. Different paths, such as `/a-b` and `/a/b`, can have the same function name.
#[derive(Default)]
pub struct UniqueNames(BTreeSet<String>);

impl UniqueNames {
    /// Returns `name`, with a number appended if it is already taken.
    pub fn take(&mut self, name: String) -> String {
        let numbered = (2..).map(|number| format!("{name}{number}"));
        let free = std::iter::once(name.clone()).chain(numbered).find(|name| !self.0.contains(name));
        let free = free.expect("there is always another number");
        self.0.insert(free.clone());
        free
    }
}

/// The OpenAPI path template, and the names of its parameters. The names are unique, and contain no path syntax.
fn template(prefix: &str, pattern: &Pattern<'_>) -> (String, Vec<String>) {
    let (mut path, mut parameters, mut names) = (prefix.to_owned(), Vec::new(), UniqueNames::default());
    for segment in &pattern.segments {
        path.push('/');
        match segment {
            Segment::Literal(text) => path += text,
            Segment::Parameter { name, .. } => {
                let name = name.replace(|c: char| !c.is_alphanumeric() && !"-._".contains(c), "_");
                let name = names.take(if name.is_empty() { "_".into() } else { name });
                path += &format!("{{{name}}}");
                parameters.push(name);
            }
        }
    }
    (path, parameters)
}

fn add<'p>(
    paths: &'p mut Map<String, Value>,
    (prefix, pattern, summary): (&str, &Pattern<'_>, &str),
    (names, name): (&mut UniqueNames, String),
    types: &[&str],
    tag: &str,
) -> &'p mut Value {
    let (path, in_path) = template(prefix, pattern);
    let content = |types: &[&str]| -> Map<String, Value> {
        types.iter().map(|content_type| ((*content_type).into(), json!({ "schema": schema(content_type) }))).collect()
    };
    let path_parameters = in_path
        .into_iter()
        .map(|name| json!({ "name": name, "in": "path", "required": true, "schema": { "type": "string" } }));
    let query_schemas = pattern
        .query_parameters
        .iter()
        .map(|name| json!({ "name": name, "in": "query", "schema": { "type": "string" } }));
    let mut operation = json!({
        "tags": [tag],
        "summary": summary,
        "parameters": path_parameters.chain(query_schemas).collect::<Vec<_>>(),
        "responses": {
            "200": { "description": "Success", "content": content(types) },
            "default": {
                "description": "An error, as a problem document (RFC 9457)",
                "content": { "application/problem+json": { "schema": { "$ref": "#/components/schemas/Problem" } } },
            },
        },
    });
    if ["POST", "PUT", "PATCH"].contains(&pattern.method) {
        // Built-in endpoints that return JSON take raw bytes, such as a module or a certificate.
        operation["requestBody"] = json!({ "content": content(if types == [JSON] { &[BYTES] } else { types }) });
    }
    let operations = paths.entry(path).or_insert_with(|| json!({}));
    match operations.get_mut(pattern.method.to_lowercase()) {
        // A module can list a route several times, with different query parameters.
        Some(existing) => merge(existing, &operation),
        None => {
            operation["operationId"] = names.take(name).into();
            operations[pattern.method.to_lowercase()] = operation;
        }
    }
    &mut operations[pattern.method.to_lowercase()]
}

/// Splits the text of a built-in endpoint into its summary and description, and describes its parameters.
fn describe(operation: &mut Value, path: &str, text: &str) {
    if let Some((summary, description)) = text.split_once(". ") {
        operation["summary"] = summary.into();
        operation["description"] = description.into();
    }
    for parameter in operation["parameters"].as_array_mut().into_iter().flatten() {
        let found = PARAMETERS.iter().find(|(prefix, name, _)| path.starts_with(prefix) && parameter["name"] == *name);
        if let Some((.., description)) = found {
            parameter["description"] = (*description).into();
        }
    }
}

fn schema(content_type: &str) -> Value {
    match content_type {
        JSON => json!({}),
        BYTES => json!({ "type": "string", "format": "binary" }),
        _ => json!({ "type": "string" }),
    }
}

fn merge(existing: &mut Value, other: &Value) {
    let names = |parameters: &Value| -> BTreeSet<String> {
        parameters.as_array().into_iter().flatten().map(|parameter| parameter["name"].to_string()).collect()
    };
    let existing_names = names(&existing["parameters"]);
    let new = other["parameters"].as_array().into_iter().flatten();
    let new: Vec<Value> =
        new.filter(|parameter| !existing_names.contains(&parameter["name"].to_string())).cloned().collect();
    existing["parameters"].as_array_mut().expect("it was made above").extend(new);
    existing["summary"] = format!(
        "{}; {}",
        existing["summary"].as_str().unwrap_or_default(),
        other["summary"].as_str().unwrap_or_default()
    )
    .into();
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(method: &str, path: &str) -> Route {
        Route { method: method.into(), path: path.into(), summary: path.into(), reads: false }
    }

    #[test]
    fn a_document_has_each_route_once() {
        let routes = vec![
            route("GET", "/kv?prefix=&after="),
            route("GET", "/kv?changes&after="),
            route("PUT", "/kv/{key}"),
            route("GET", "/files/{*path}"),
            route("POST", "/chat.Chat/Say"),
        ];
        let module = ModuleStatus { path: "/a".into(), name: "kv".into(), routes, ..ModuleStatus::default() };
        let document: Value = serde_json::from_slice(&document("1", &[module], &[])).unwrap();
        let paths = document["paths"].as_object().unwrap();
        assert_eq!(paths.keys().collect::<Vec<_>>(), ["/a/files/{path}", "/a/kv", "/a/kv/{key}"]);
        let names = |operation: &Value| {
            let parameters = operation["parameters"].as_array().unwrap().iter();
            parameters.map(|parameter| parameter["name"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        assert_eq!(names(&paths["/a/kv"]["get"]), ["prefix", "after", "changes"]);
        let put = &paths["/a/kv/{key}"]["put"];
        assert_eq!((names(put), &put["operationId"]), (vec!["key".into()], &"putAKvByKey".into()));
        assert!(put["requestBody"].is_object());
    }

    #[test]
    fn operation_ids_are_unique() {
        let routes = ["/health", "/a-b", "/a/b", "/a/b2"].map(|path| route("GET", path)).into();
        let module = ModuleStatus { path: "/".into(), routes, ..ModuleStatus::default() };
        for endpoints in [CLIENT_ENDPOINTS, &routes::endpoints()] {
            let document: Value =
                serde_json::from_slice(&document("1", std::slice::from_ref(&module), endpoints)).unwrap();
            let operations = document["paths"].as_object().unwrap().values().flat_map(|path| path.as_object().unwrap());
            let ids: Vec<&str> = operations.map(|(_, operation)| operation["operationId"].as_str().unwrap()).collect();
            assert_eq!(ids.iter().collect::<BTreeSet<_>>().len(), ids.len(), "{ids:?}");
            for id in ["getHealth", "getAB", "getAB2", "getAB22"] {
                assert!(ids.contains(&id), "{id}: {ids:?}");
            }
        }
        assert_eq!(function_name("", "/get/_/nodes/{id}"), "GetNodesById");
    }

    #[test]
    fn function_names_derive_from_method_and_path() {
        for (method, path, name) in [
            ("GET", "/", "get"),
            ("GET", "/events/{event}/seats", "getEventsByEventSeats"),
            ("POST", "/sign-in?next=", "postSignIn"),
            ("GET", "/_/nodes/{id}", "getNodesById"),
            ("GET", "/files/{*path}", "getFilesByPath"),
        ] {
            assert_eq!(function_name(method, path), name);
        }
    }
}
