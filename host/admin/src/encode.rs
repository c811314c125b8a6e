//! Encodes an [`Operation`] as an HTTP request. Parameters with default values are left out, because older nodes reject those that
//! they don't know.

use std::fmt::Display;

use bytes::Bytes;
use hyper::header::{ACCEPT, HeaderValue};
use hyper::{Method, Request};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use raftlet_contract::record_keys::to_hex;

use crate::routes::{NDJSON, SETTINGS};
use crate::{ClientError, DataRequest, ModuleSpec, NodeChange, Operation, ScheduleRequest};

const SEGMENT: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const VALUE: &AsciiSet = &SEGMENT.remove(b'/');

#[derive(Default)]
struct Target {
    method: Method,
    path: String,
    query: Vec<String>,
    accept: Option<&'static str>,
}

fn to(method: Method, path: impl Display) -> Target {
    Target { method, path: format!("/_/{path}"), ..Target::default() }
}

fn segment(text: &str) -> impl Display {
    percent_encode(text.as_bytes(), SEGMENT)
}

impl Target {
    /// For parameters that the server doesn't decode.
    fn plain(mut self, name: &str, values: impl IntoIterator<Item: Display>) -> Target {
        self.query.extend(values.into_iter().map(|value| format!("{name}={value}")));
        self
    }

    fn text(self, name: &str, values: impl IntoIterator<Item: AsRef<[u8]>>) -> Target {
        self.plain(name, values.into_iter().map(|value| percent_encode(value.as_ref(), VALUE).to_string()))
    }

    fn flag(self, name: &str, is_set: bool) -> Target {
        self.plain(name, is_set.then_some(true))
    }

    fn at(self, at: &str) -> Target {
        self.text("at", [at])
    }

    fn accept(self, media_type: &'static str, is_wanted: bool) -> Target {
        Target { accept: is_wanted.then_some(media_type), ..self }
    }
}

impl Operation {
    /// `body` is used unless the operation contains its own.
    pub(crate) fn to_request(&self, body: Bytes) -> Result<Request<Bytes>, ClientError> {
        let Target { method, path, query, accept } = self.target();
        let is_special = |char: char| !char.is_ascii_graphic() || "#&".contains(char);
        if let Some(parameter) = query.iter().find(|parameter| parameter.contains(is_special)) {
            return Err(ClientError::InvalidName(parameter.clone()));
        }
        let uri = if query.is_empty() { path } else { format!("{path}?{}", query.join("&")) };
        let mut request =
            Request::builder().method(method).uri(&uri).body(body).map_err(|_| ClientError::InvalidName(uri))?;
        request.headers_mut().extend(accept.map(|accept| (ACCEPT, HeaderValue::from_static(accept))));
        match self {
            Operation::Deploy { spec, .. } => {
                // DEL is the only character that JSON leaves unescaped and a header can't contain.
                let settings = serde_json::json!(spec.settings).to_string().replace('\u{7f}', "\\u007f");
                let mut settings = HeaderValue::from_bytes(settings.as_bytes()).expect("it has no control characters");
                settings.set_sensitive(true);
                request.headers_mut().insert(SETTINGS, settings);
                *request.body_mut() = spec.module.clone();
            }
            Operation::Data { request: DataRequest::Import { lines, .. }, .. } => *request.body_mut() = lines.clone(),
            Operation::Data { request: DataRequest::Sql { statements, .. }, .. } => {
                *request.body_mut() = statements.clone().into()
            }
            _ => {}
        }
        Ok(request)
    }

    fn target(&self) -> Target {
        use Operation::*;
        let key = |key: &Vec<u8>| percent_encode(key, NON_ALPHANUMERIC).to_string();
        match self {
            Page => to(Method::GET, ""),
            Document => to(Method::GET, "openapi.json"),
            Metrics => to(Method::GET, "metrics"),
            Overview { as_events } => to(Method::GET, "overview").accept("text/event-stream", *as_events),
            ReadStore { at, prefix, after } => {
                to(Method::GET, "store").at(at).text("prefix", [key(prefix)]).text("after", after.iter().map(key))
            }
            Data { at, request } => data(request).at(at),
            DownloadCluster => to(Method::GET, "snapshot"),
            DownloadModule { at } => to(Method::GET, "snapshot").at(at),
            TakeSnapshot => to(Method::POST, "snapshot"),
            Upgrade => to(Method::POST, "upgrade"),
            ListModules => to(Method::GET, "modules"),
            ModuleLogs { follow } => to(Method::GET, if *follow { "modules/logs?follow" } else { "modules/logs" }),
            Deploy { at, spec, is_dry_run } => deployment(spec).at(at).flag("dry_run", *is_dry_run),
            Remove { at, revoke_tokens } => to(Method::DELETE, "modules").at(at).flag("revoke_tokens", *revoke_tokens),
            Rollback { at } => to(Method::POST, "modules/rollback").at(at),
            Restore { at, revoke_tokens, reports_progress } => to(Method::POST, "modules/restore")
                .at(at)
                .flag("revoke_tokens", *revoke_tokens)
                .accept(NDJSON, *reports_progress),
            ImportDatabase { at, baseline, reports_progress } => {
                to(Method::PUT, "sql/database").at(at).plain("baseline", baseline).accept(NDJSON, *reports_progress)
            }
            CallModule { at, to: path } => to(Method::POST, format!("modules/ask{path}")).at(at),
            ListNodes => to(Method::GET, "nodes"),
            ChangeNodes(change) => nodes(change),
            ListTokens => to(Method::GET, "tokens"),
            CreateToken { caller, certificate_name, certificate_issuer } => to(Method::POST, "tokens")
                .plain("name", [&caller.name])
                .plain("role", [caller.access.name()])
                .plain("path", [caller.path.path()])
                .plain("group", &caller.groups)
                .text("certificate_name", certificate_name)
                .plain("certificate_issuer", certificate_issuer),
            RevokeToken(name) => to(Method::DELETE, format!("tokens/{}", segment(name))),
            ListSchedule => to(Method::GET, "schedule"),
            ChangeSchedule(ScheduleRequest::Resume) => to(Method::POST, "schedule/resume"),
            ChangeSchedule(ScheduleRequest::Run(at, id)) => {
                to(Method::POST, format!("schedule/{}", segment(id))).at(at)
            }
            ChangeSchedule(ScheduleRequest::Drop(at, id)) => {
                to(Method::DELETE, format!("schedule/{}", segment(id))).at(at)
            }
        }
    }
}

fn deployment(ModuleSpec { limits, hosts, host_only, public, revoke_tokens, .. }: &ModuleSpec) -> Target {
    let target = limits.iter().fold(to(Method::POST, "modules"), |target, (name, value)| target.plain(name, [value]));
    target
        .plain("host", hosts.iter().flatten())
        .plain("host_only", host_only)
        .plain("public", public)
        .flag("revoke_tokens", *revoke_tokens)
}

fn data(request: &DataRequest) -> Target {
    match request {
        DataRequest::List { table, prefix, key, after, limit, for_display, is_stale } => to(Method::GET, "data")
            .text("table", table)
            .text("prefix", [prefix])
            .text("key", key)
            .plain("after", after.as_deref().map(to_hex))
            .plain("limit", [limit])
            .flag("display", *for_display)
            .plain("consistency", is_stale.then_some("stale")),
        DataRequest::Export { table } => to(Method::GET, "data/export").text("table", table),
        DataRequest::Import { first_line, table, force, is_dry_run, .. } => to(Method::POST, "data")
            .text("table", table)
            .plain("first_line", [first_line])
            .flag("force", *force)
            .flag("dry_run", *is_dry_run),
        DataRequest::Delete { table, key } => to(Method::DELETE, "data").text("table", table).text("key", [key]),
        DataRequest::Sql { may_write, .. } => to(Method::POST, "sql").flag("write", *may_write),
        DataRequest::ExportDatabase => to(Method::GET, "sql/database"),
    }
}

fn nodes(change: &NodeChange) -> Target {
    match change {
        NodeChange::Invite { expires_in, is_learner, replaces } => to(Method::POST, "nodes/invite")
            .plain("expires_in", [expires_in.as_secs()])
            .flag("learner", *is_learner)
            .plain("replace", replaces),
        NodeChange::Uninvite(invitation) => to(Method::DELETE, format!("nodes/invite/{}", segment(invitation))),
        NodeChange::Remove(id) => to(Method::DELETE, format!("nodes/{id}")),
        NodeChange::Promote(id) => to(Method::POST, format!("nodes/{id}/promote")),
        NodeChange::Demote(id) => to(Method::POST, format!("nodes/{id}/demote")),
        NodeChange::TransferLeadership(id) => to(Method::POST, "nodes/transfer-leadership").plain("to", id),
        NodeChange::Rekey => to(Method::POST, "nodes/rekey"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For each route, and each subset of its parameters.
    #[test]
    fn encoding_reverses_parsing() {
        let value = |name| match name {
            "at=" | "table=" | "prefix=" | "key=" | "certificate_name=" => "/a%26b%20%2B%25%C3%A4",
            "force=" | "dry_run=" | "display=" | "write=" | "host_only=" | "public=" | "revoke_tokens="
            | "learner=" => "true",
            "consistency=" => "stale",
            "role=" => "write",
            "path=" => "/a/",
            _ => "12",
        };
        for (method, target, ..) in crate::routes::endpoints() {
            let (path, names) = target.split_once('?').unwrap_or((target, ""));
            let path =
                Vec::from_iter(path.split('/').map(|part| if part.starts_with('{') { "7" } else { part })).join("/");
            let names: Vec<_> = names.split_terminator('&').collect();
            for subset in 0..1_u32 << names.len() {
                let given = names.iter().enumerate().filter(|(at, _)| subset >> at & 1 == 0);
                let uri = format!(
                    "{path}?{}",
                    Vec::from_iter(given.map(|(_, name)| format!("{name}{}", value(*name)))).join("&")
                );
                let request = Request::builder()
                    .method(method)
                    .uri(&uri)
                    .header(ACCEPT, NDJSON)
                    .header(SETTINGS, r#"{"A":"\u007f\u00e4"}"#);
                let Ok(operation) = Operation::parse(&request.body(()).unwrap().into_parts().0) else {
                    assert!(subset > 0, "{method} {uri}");
                    continue;
                };
                let (parts, _) = operation.to_request(Bytes::new()).unwrap().into_parts();
                assert_eq!(Operation::parse(&parts).unwrap(), operation, "{method} {uri}");
            }
        }
    }
}
