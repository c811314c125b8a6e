//! The routes of the admin port. Each parses its request, once, into an [`Operation`].

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU32;
use std::time::Duration;

use hyper::Method;
use hyper::header::HeaderMap;
use hyper::http::request::Parts;
use percent_encoding::percent_decode;
use raftlet_contract::matches_route;
use raftlet_contract::problems::ProblemType;
use raftlet_contract::record_keys::from_hex;
use raftlet_program::{Access, Caller};

use schemars::{Schema, SchemaGenerator};

use crate::*;

pub const NDJSON: &str = "application/x-ndjson";
pub const SQLITE: &str = "application/vnd.sqlite3";
pub const TEXT: Content = Content::Other("text/plain");
const BYTES: Content = Content::Other("application/octet-stream");

/// A built-in endpoint: its method, its path with the query parameters, its response, and its documentation. The first sentence
/// of the documentation is the summary.
pub type Page = (&'static str, &'static str, Content, &'static str);

/// The body of a successful response.
#[derive(Clone, Copy)]
pub enum Content {
    Json(fn(&mut SchemaGenerator) -> Schema),
    /// With its media type.
    Other(&'static str),
}

pub const fn json<T: schemars::JsonSchema>() -> Content {
    Content::Json(SchemaGenerator::subschema_for::<T>)
}

/// The default lifetime of an invitation.
const INVITATION_TTL: Duration = Duration::from_secs(3600);
const DEFAULT_PATH: &str = "/";
/// A header with a module's settings, as a JSON object. They aren't in the URL, because proxies log URLs.
pub(crate) const SETTINGS: &str = "raftlet-settings";

const RESTORE: &str = "/_/modules/restore?at=&revoke_tokens=";
const IMPORT_DATABASE: &str = "/_/sql/database?at=&baseline=";
/// The routes that can respond with a [`RestoreLine`] per line.
pub const WITH_PROGRESS: [&str; 2] = [RESTORE, IMPORT_DATABASE];

/// A route: its entry in `/_/openapi.json`, and its parser.
type Route = (Page, fn(&Input<'_>) -> Result<Operation, InvalidRequest>);

/// All routes of the admin listener. HEAD is accepted where GET is. The first path that matches is used.
#[rustfmt::skip]
const ROUTES: &[Route] = &[
    (("GET", "/_/", Content::Other("text/html"),
        "Show the status page. On the admin port it also shows scheduled requests, stores and recent problems."),
        |_| Ok(Operation::Page)),
    (("GET", "/_/openapi.json", json::<OpenApiDocument>(), "Get the OpenAPI document of the admin API"), |_| Ok(Operation::Document)),
    (("GET", "/_/overview", json::<Overview>(),
        "Get the data of the status page. The response has `status`, `nodes`, `schedule` and the recent problems in \
         `log`. With `Accept: text/event-stream`, it is a stream of updates."),
        |input| Ok(Operation::Overview { as_events: input.accepts("text/event-stream") })),
    (("GET", "/_/metrics", TEXT, "Get this node's metrics in OpenMetrics format"), |_| Ok(Operation::Metrics)),
    (("GET", "/_/store?at=&prefix=&after=", json::<StorePage>(),
        "Browse a module's raw keys, including index entries. Returns up to 100 `entries`, with keys and values \
         shortened for display, and a cursor in `next`."),
        read_store),
    (("GET", "/_/data?at=&table=&prefix=&key=&after=&limit=&display=&consistency=", json::<DataPage>(),
        "List a module's records and raw keys. Returns `entries` in the format of an export (100 by default, at most \
         1,000), and a cursor for `after` in `next`. `key` selects one entry. With `display=true`, each entry has its \
         `table`, `key` and `value` as shortened text. The first page of the whole store also has `tables`, with the \
         number of records in each."),
        list_data),
    (("POST", "/_/data?at=&table=&force=&dry_run=&first_line=", json::<DataChanged>(),
        "Import data. The body is NDJSON, up to 64 MiB. If any line is bad, nothing is imported, and `detail` lists \
         the bad lines, counted from `first_line`. Returns the number of `changes`."),
        import_data),
    (("DELETE", "/_/data?at=&table=&key=", json::<DataChanged>(), "Delete a record with its index entries, or a raw key"), delete_data),
    (("GET", "/_/data/export?at=&table=", Content::Other(NDJSON),
        "Export a module's data. It contains every write that was acknowledged before the request."),
        |input| input.data(&["table"], DataRequest::Export { table: input.text("table")? })),
    (("POST", "/_/sql?at=&write=", json::<SqlRows>(),
        "Run SQL on a module's database. The body is the statements, up to 4 MiB, which are one transaction. They may \
         write only with `write=true`. Returns the last statement's `columns`, `rows` and `changes`. A blob is an \
         object with `hex`, and an infinite number is `\"Inf\"` or `\"-Inf\"`."),
        |input| input.data(&["write"], DataRequest::Sql { statements: String::new(), may_write: input.flag("write")? })),
    (("GET", "/_/sql/database?at=", Content::Other(SQLITE),
        "Export a module's database as a SQLite file. It contains every write that was acknowledged before the request."),
        |input| input.data(&[], DataRequest::ExportDatabase)),
    (("PUT", IMPORT_DATABASE, json::<ModuleChanged>(),
        "Replace a module's database with a SQLite file. The module's migrations that it lacks are applied, except \
         those up to the number `baseline`. Reports its progress as a restore does."),
        import_database),
    (("GET", "/_/snapshot?at=", BYTES,
        "Download a backup. It contains every write that was acknowledged before the request. With `at`, it \
         contains only that module; without, the whole cluster. `Raftlet-Index` and `Raftlet-Term` give its log \
         position."),
        |input| Ok(input.module()?.map_or(Operation::DownloadCluster, |at| Operation::DownloadModule { at }))),
    (("POST", "/_/snapshot", json::<SnapshotInfo>(),
        "Take a snapshot without downloading it. Returns its `index`, `term`, `name` and size in `bytes`."),
        |_| Ok(Operation::TakeSnapshot)),
    (("GET", "/_/modules", json::<Vec<ModuleStatus>>(),
        "List the deployed modules. The format is that of `modules` in `/_/status` on the client port."),
        |_| Ok(Operation::ListModules)),
    (("POST", "/_/modules?at=&host=&host_only=&public=&dry_run=&revoke_tokens=", json::<Deployed>(),
        "Deploy a module. The body is the WebAssembly component, up to 64 MiB. Any other parameter sets the module \
         limit of that name, for example `fuel_per_command=1000000` or `store_bytes_max=1GiB`. The header \
         `Raftlet-Settings` sets the module's settings, as a JSON object of strings. Whatever you omit keeps its \
         current value."),
        deploy),
    (("DELETE", "/_/modules?at=&revoke_tokens=", json::<ModuleChanged>(), "Remove a module and delete its data"),
        |input| input.target().map(|Target { at, spec, .. }| Operation::Remove { at, revoke_tokens: spec.revoke_tokens })),
    (("POST", "/_/modules/rollback?at=", json::<ModuleChanged>(), "Roll back to the module's previous version"),
        |input| Ok(Operation::Rollback { at: input.target()?.at })),
    (("POST", RESTORE, json::<ModuleChanged>(),
        "Restore one module's data. The body is a backup of a module. If no module is deployed at the path, the one in \
         the backup is deployed first. With `Accept: application/x-ndjson`, the response has lines with the `phase` and \
         its `bytes` so far, and ends with a line that has `result`, or `error` and its `outcome`."),
        restore),
    (("POST", "/_/modules/ask/{*path}?at=", BYTES,
        "Call a module as an operator. The module receives a POST with this body and the header `raftlet-operator`, \
         so that it can skip its own authentication. Returns the module's response."),
        |input| Ok(Operation::CallModule { at: input.target()?.at, to: format!("/{}", input.segment) })),
    (("GET", "/_/modules/logs?follow=", TEXT, "Get the recent log lines of the modules on this node"),
        |input| Ok(Operation::ModuleLogs { follow: input.query.split('&').any(|parameter| parameter == "follow") })),
    (("GET", "/_/nodes", json::<Vec<Node>>(),
        "List the cluster's members. Each has `id`, `address`, `state` and `replaces`. The leader adds `behind` \
         (replication lag) and `answers` (whether the node is reachable)."),
        |_| Ok(Operation::ListNodes)),
    (("POST", "/_/nodes/rekey", json::<Vec<Node>>(), "Rotate the cluster key. All members must be running."), |_| Ok(Operation::ChangeNodes(NodeChange::Rekey))),
    (("POST", "/_/nodes/transfer-leadership?to=", json::<Vec<Node>>(),
        "Transfer leadership. The new leader is the voter `to`, or else the most up-to-date other voter."),
        transfer_leadership),
    (("POST", "/_/nodes/invite?expires_in=&learner=&replace=", json::<Invitation>(),
        "Create an invitation. Returns a single-use join token for a new node in `invitation`."),
        invite),
    (("DELETE", "/_/nodes/invite/{invitation}", json::<Vec<Node>>(), "Revoke an invitation"),
        |input| Ok(Operation::ChangeNodes(NodeChange::Uninvite(input.name()?)))),
    (("DELETE", "/_/nodes/{id}", json::<Vec<Node>>(), "Remove a node from the cluster"), |input| input.node(NodeChange::Remove)),
    (("POST", "/_/nodes/{id}/promote", json::<Vec<Node>>(), "Promote a learner to a voter"), |input| input.node(NodeChange::Promote)),
    (("POST", "/_/nodes/{id}/demote", json::<Vec<Node>>(), "Demote a voter to a learner"), |input| input.node(NodeChange::Demote)),
    (("POST", "/_/upgrade", json::<Upgraded>(),
        "Raise the cluster's feature level. This can't be undone. Returns the new `level`."),
        |_| Ok(Operation::Upgrade)),
    (("GET", "/_/tokens", json::<Vec<Token>>(),
        "List the tokens. Each has `name`, `role`, `groups`, `path`, `created_ms` and `used_ms`, and \
         `any_certificate_name` is true if it accepts every certificate of a CA in `--client-ca`. The secrets are \
         not stored, and can't be listed."),
        |_| Ok(Operation::ListTokens)),
    (("POST", "/_/tokens?name=&role=&path=&group=&certificate_name=&certificate_issuer=", json::<TokenChanged>(),
        "Create a token. The secret is returned once, in `token`. To authenticate with a client certificate instead \
         of a secret, send that certificate as the body (PEM), or set `certificate_name`."),
        create_token),
    (("DELETE", "/_/tokens/{name}", json::<TokenChanged>(), "Revoke a token"), |input| Ok(Operation::RevokeToken(input.name()?))),
    (("GET", "/_/schedule", json::<Schedule>(), "List pending and failed scheduled requests"), |_| Ok(Operation::ListSchedule)),
    (("POST", "/_/schedule/resume", json::<ScheduleChanged>(), "Resume scheduled requests after a restore"),
        |_| Ok(Operation::ChangeSchedule(ScheduleRequest::Resume))),
    (("POST", "/_/schedule/{id}?at=", json::<ScheduleChanged>(), "Retry a failed scheduled request"), |input| input.scheduled(ScheduleRequest::Run)),
    (("DELETE", "/_/schedule/{id}?at=", json::<ScheduleChanged>(), "Discard a failed scheduled request"), |input| input.scheduled(ScheduleRequest::Drop)),
];

/// The routes, for `/_/openapi.json`.
pub fn endpoints() -> Vec<Page> {
    ROUTES.iter().map(|(page, _)| *page).collect()
}

impl Operation {
    pub fn parse(parts: &Parts) -> Result<Operation, InvalidRequest> {
        let path = parts.uri.path();
        let pattern_of = |((_, target, ..), _): &Route| target.split('?').next().unwrap_or_default();
        let pattern = ROUTES.iter().map(pattern_of).find(|pattern| matches_route(pattern, path));
        let pattern = pattern.ok_or_else(|| InvalidRequest::not_found(path))?;
        let mut at_path = ROUTES.iter().filter(|route| pattern_of(route) == pattern);
        let method = if parts.method == Method::HEAD { "GET" } else { parts.method.as_str() };
        let allowed = at_path.clone().map(|((method, ..), _)| if *method == "GET" { "GET, HEAD" } else { method });
        let Some((_, parse)) = at_path.find(|((route_method, ..), _)| *route_method == method) else {
            return Err(InvalidRequest::method_not_allowed(
                parts.method.as_str(),
                allowed.collect::<Vec<_>>().join(", "),
            ));
        };
        let segment = match (pattern.find('{'), pattern.find('}')) {
            (Some(open), Some(close)) => &path[open..path.len() - (pattern.len() - close - 1)],
            _ => "",
        };
        parse(&Input { path, segment, query: parts.uri.query().unwrap_or_default(), headers: &parts.headers })
    }
}

/// A request whose route is known.
struct Input<'a> {
    path: &'a str,
    /// The part of the path that matches the route's `{parameter}`, still percent-encoded.
    segment: &'a str,
    query: &'a str,
    headers: &'a HeaderMap,
}

/// The parameters of the routes that change a module.
struct Target {
    at: String,
    spec: ModuleSpec,
    is_dry_run: bool,
}

impl Input<'_> {
    fn name(&self) -> Result<String, InvalidRequest> {
        let name = percent_decode(self.segment.as_bytes()).decode_utf8();
        name.map(Into::into).map_err(|_| InvalidRequest::not_found(self.path))
    }

    fn node(&self, change: fn(u64) -> NodeChange) -> Result<Operation, InvalidRequest> {
        let id = self.name()?.parse().map_err(|_| InvalidRequest::not_found(self.path))?;
        Ok(Operation::ChangeNodes(change(id)))
    }

    fn scheduled(&self, request: fn(String, String) -> ScheduleRequest) -> Result<Operation, InvalidRequest> {
        Ok(Operation::ChangeSchedule(request(self.at()?, self.name()?)))
    }

    /// The decoded value of a parameter that may be given once. Other parameters are ignored.
    fn single(&self, name: &str) -> Result<Option<Vec<u8>>, InvalidRequest> {
        let mut values = self.query.split('&').filter_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
        let value = values.next().map(|value| percent_decode(value.replace('+', " ").as_bytes()).collect());
        if values.next().is_some() { Err(InvalidRequest::repeated_parameter(name)) } else { Ok(value) }
    }

    fn text(&self, name: &str) -> Result<Option<String>, InvalidRequest> {
        self.parsed(name, "UTF-8 text", |text| Some(text.into()))
    }

    fn flag(&self, name: &str) -> Result<bool, InvalidRequest> {
        self.parsed(name, "true or false", |text| text.parse().ok()).map(Option::unwrap_or_default)
    }

    fn parsed<T>(
        &self,
        name: &str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Result<Option<T>, InvalidRequest> {
        let invalid =
            || InvalidRequest::new(ProblemType::BadParameter, format!("the parameter {name} must be {expected}"));
        self.single(name)?.map(|value| str::from_utf8(&value).ok().and_then(parse).ok_or_else(invalid)).transpose()
    }

    fn data(&self, names: &[&str], request: DataRequest) -> Result<Operation, InvalidRequest> {
        Ok(Operation::Data { at: self.at_with(names)?, request })
    }

    fn accepts(&self, media_type: &str) -> bool {
        self.headers
            .get_all(hyper::header::ACCEPT)
            .iter()
            .any(|accepted| accepted.to_str().is_ok_and(|accepted| accepted.contains(media_type)))
    }

    /// Returns `at`, and rejects other parameters than that and `names`: a misspelt `dry_run` must not start an import.
    fn at_with(&self, names: &[&str]) -> Result<String, InvalidRequest> {
        let valid = [&["at"], names].concat().join(", ");
        let unknown = |other: &str| {
            invalid_parameter(|reason| InvalidRequest::new(ProblemType::BadParameter, reason), other, &valid)
        };
        self.for_each_parameter(None, |name, _| (name == "at" || names.contains(&name)).then_some(()), unknown)?;
        self.at()
    }

    /// The parameter `at`.
    fn module(&self) -> Result<Option<String>, InvalidRequest> {
        Ok(self.single("at")?.map(|at| String::from_utf8_lossy(&at).into_owned()))
    }

    fn at(&self) -> Result<String, InvalidRequest> {
        Ok(self.module()?.unwrap_or_else(|| DEFAULT_PATH.into()))
    }

    /// Passes each parameter to `visit`, as it was sent. Only the one named `repeatable` may be given more than once. `unknown` makes the
    /// error for a parameter that `visit` rejects.
    fn for_each_parameter(
        &self,
        repeatable: Option<&str>,
        mut visit: impl FnMut(&str, &str) -> Option<()>,
        unknown: impl Fn(&str) -> InvalidRequest,
    ) -> Result<(), InvalidRequest> {
        let mut seen = BTreeSet::new();
        for parameter in self.query.split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').ok_or_else(|| unknown(parameter))?;
            if !seen.insert(name) && Some(name) != repeatable {
                return Err(InvalidRequest::repeated_parameter(name));
            }
            visit(name, value).ok_or_else(|| unknown(parameter))?;
        }
        Ok(())
    }

    /// Parameters that aren't named here are limits, as in `fuel_per_command=1000000`.
    fn target(&self) -> Result<Target, InvalidRequest> {
        let (mut spec, mut is_dry_run) = (ModuleSpec::default(), false);
        let visit = |name: &str, value: &str| {
            match (name, value) {
                ("at", _) => {}
                ("dry_run", "true") => is_dry_run = true,
                ("host", name) => spec.hosts.get_or_insert_default().push(name.into()),
                ("host_only", value) => spec.host_only = Some(value.parse().ok()?),
                ("public", value) => spec.public = Some(value.parse().ok()?),
                ("revoke_tokens", value) => spec.revoke_tokens = value.parse().ok()?,
                (limit, value) if limit.contains("_bytes_") => {
                    spec.limits.push((limit.into(), raftlet_config::size(0..=usize::MAX)(value).ok()? as u64));
                }
                (limit, value) => spec.limits.push((limit.into(), value.parse().ok()?)),
            }
            Some(())
        };
        let unknown = |other: &str| {
            let valid = "at=PATH, host=NAME, dry_run=true, LIMIT=NUMBER, and host_only, public or revoke_tokens=BOOL";
            invalid_parameter(InvalidRequest::not_deployed, other, valid)
        };
        self.for_each_parameter(Some("host"), visit, unknown)?;
        Ok(Target { at: self.at()?, spec, is_dry_run })
    }
}

fn invalid_parameter(problem: fn(String) -> InvalidRequest, given: &str, valid: &str) -> InvalidRequest {
    problem(format!("invalid parameter {given:?}; valid parameters: {valid}"))
}

fn read_store(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    // Keys are percent-encoded twice: they are bytes, and the page builds its query from strings.
    let key =
        |name| Ok::<_, InvalidRequest>(input.single(name)?.map(|text| percent_decode(&text).collect::<Vec<u8>>()));
    Ok(Operation::ReadStore { at: input.at()?, prefix: key("prefix")?.unwrap_or_default(), after: key("after")? })
}

fn list_data(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let limit =
        input.parsed("limit", "1 to 1000", |text| text.parse().ok().filter(|limit| (1..=1_000).contains(limit)))?;
    let consistency = |text: &str| ["stale", "linearizable"].contains(&text).then_some(text == "stale");
    let request = DataRequest::List {
        table: input.text("table")?,
        prefix: input.text("prefix")?.unwrap_or_default(),
        key: input.text("key")?,
        after: input.parsed("after", "the cursor (next) of a previous page", from_hex)?,
        limit: limit.unwrap_or(100),
        for_display: input.flag("display")?,
        is_stale: input.parsed("consistency", "stale or linearizable", consistency)?.unwrap_or(false),
    };
    input.data(&["table", "prefix", "key", "after", "limit", "display", "consistency"], request)
}

fn import_data(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let first_line = input.parsed("first_line", "a positive number", |text| text.parse::<NonZeroU32>().ok())?;
    let request = DataRequest::Import {
        lines: Default::default(),
        first_line: first_line.map_or(1, |line| line.get().into()),
        table: input.text("table")?,
        force: input.flag("force")?,
        is_dry_run: input.flag("dry_run")?,
    };
    input.data(&["table", "force", "dry_run", "first_line"], request)
}

fn delete_data(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let key = input
        .text("key")?
        .ok_or_else(|| InvalidRequest::new(ProblemType::BadParameter, "the parameter key is missing"))?;
    input.data(&["table", "key"], DataRequest::Delete { table: input.text("table")?, key })
}

fn deploy(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let Target { at, spec, is_dry_run } = input.target()?;
    let settings =
        input.headers.get(SETTINGS).map_or(Ok(BTreeMap::new()), |json| serde_json::from_slice(json.as_bytes()));
    // serde's message would quote the value, which may be a secret.
    let settings = settings.map_err(|error| {
        InvalidRequest::not_deployed(format!(
            "{SETTINGS} must be a JSON object of strings; see byte {}",
            error.column()
        ))
    })?;
    Ok(Operation::Deploy { at, spec: ModuleSpec { settings, ..spec }, is_dry_run })
}

fn invite(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let (mut expires_in, mut is_learner, mut replaces) = (INVITATION_TTL, false, None);
    let visit = |name: &str, value: &str| {
        match (name, value) {
            ("expires_in", seconds) => expires_in = Duration::from_secs(seconds.parse().ok()?),
            ("learner", "true") => is_learner = true,
            ("replace", id) => replaces = Some(id.parse().ok()?),
            _ => return None,
        }
        Some(())
    };
    let valid = "expires_in=SECONDS, learner=true, replace=ID";
    input.for_each_parameter(None, visit, |other| invalid_parameter(InvalidRequest::not_changed, other, valid))?;
    Ok(Operation::ChangeNodes(NodeChange::Invite { expires_in, is_learner, replaces }))
}

fn restore(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let Target { at, spec, .. } = input.target()?;
    Ok(Operation::Restore { at, revoke_tokens: spec.revoke_tokens, reports_progress: input.accepts(NDJSON) })
}

fn import_database(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let baseline = input.parsed("baseline", "the number of a migration", |text| text.parse().ok())?;
    Ok(Operation::ImportDatabase {
        at: input.at_with(&["baseline"])?,
        baseline,
        reports_progress: input.accepts(NDJSON),
    })
}

fn transfer_leadership(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let mut to = None;
    let visit = |name: &str, id: &str| {
        to = Some(id.parse().ok().filter(|_| name == "to")?);
        Some(())
    };
    input.for_each_parameter(None, visit, |other| invalid_parameter(InvalidRequest::not_changed, other, "to=ID"))?;
    Ok(Operation::ChangeNodes(NodeChange::TransferLeadership(to)))
}

/// With `certificate_name` no token is created: the caller is whoever presents a certificate with this name, signed by `--client-ca`.
fn create_token(input: &Input<'_>) -> Result<Operation, InvalidRequest> {
    let (mut token, mut access, mut path) = (String::new(), Access::Read, DEFAULT_PATH.to_owned());
    let (mut certificate_name, mut certificate_issuer, mut groups) = (None, None, BTreeSet::new());
    let visit = |name: &str, value: &str| {
        match name {
            "group" => drop(groups.insert(value.to_owned())),
            "name" => token = value.into(),
            "role" => access = Access::from_name(value)?,
            "path" => path = value.into(),
            "certificate_name" => certificate_name = Some(percent_decode(value.as_bytes()).decode_utf8().ok()?.into()),
            "certificate_issuer" => certificate_issuer = Some(value.into()),
            _ => return None,
        }
        Some(())
    };
    let valid = "name, role=read|write|admin, path, group, certificate_name, certificate_issuer";
    input.for_each_parameter(Some("group"), visit, |other| {
        invalid_parameter(InvalidRequest::not_changed, other, valid)
    })?;
    let caller = Caller::new(&token, access, &path).and_then(|caller| caller.in_groups(groups));
    Ok(Operation::CreateToken {
        caller: caller.map_err(InvalidRequest::not_changed)?,
        certificate_name,
        certificate_issuer,
    })
}
