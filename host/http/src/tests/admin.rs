//! The admin listener, with a snapshot that is a file of known bytes.

use raftlet_admin::{
    DataChanged, DataRequest, Deployed, Invitation, ModuleChanged, ModuleStatus, Node, NodeChange, NodesChanged,
    Overview, Schedule, ScheduleChanged, ScheduleRequest, StorePage, Token, TokenChanged, Upgraded,
};
use raftlet_program::ChangeError;
use raftlet_program::Rejection;

use crate::{Admin, Backup, BackupFile, DataError, DataResponse, ModuleChange, ModuleLines, TokenRequest};

use super::*;

/// Larger than one chunk, and not a multiple of the chunk size.
const BYTES: usize = 1_000_000;

struct MockAdmin {
    /// The size that the snapshot claims. The file has [`BYTES`].
    bytes: u64,
}

/// With a snapshot of this size, the outcome of every change is unknown.
const UNCONFIRMED: usize = 1;

impl MockAdmin {
    fn confirm(&self) -> Result<(), ChangeError> {
        if self.bytes == UNCONFIRMED as u64 { Err(ChangeError::Unknown("no quorum".into())) } else { Ok(()) }
    }
}

#[async_trait]
impl Admin for MockAdmin {
    async fn snapshot(&self, _: Option<&str>) -> Result<Backup, Rejection> {
        let content = Bytes::from(content());
        let read = move |bytes, at| content.get(at as usize..at as usize + bytes).map(Bytes::copy_from_slice);
        let read = Arc::new(move |bytes, at| read(bytes, at).ok_or(std::io::ErrorKind::UnexpectedEof.into()));
        Ok(Backup { name: "seven".into(), index: 42, term: 7, bytes: self.bytes, read })
    }

    async fn change(
        &self,
        path: &str,
        change: ModuleChange,
        _: Option<&Scope>,
        revoked: &mut Vec<String>,
    ) -> Result<Deployed, ChangeError> {
        self.confirm()?;
        match path {
            "/refused" => Err(ChangeError::Rejected("it isn't wanted".into())),
            // The first attempt revokes a token, and the second one is rejected.
            "/partly" if revoked.is_empty() => {
                revoked.push("ci".into());
                Err(ChangeError::Outdated)
            }
            "/partly" => Err(ChangeError::Rejected("it isn't wanted".into())),
            _ => Ok(Deployed::Changed(Box::new(ModuleChanged {
                change: Some(format!("{path} {change:?}")),
                ..Default::default()
            }))),
        }
    }

    async fn backup_file(&self, _: &str, _: Option<&Scope>) -> Result<BackupFile, Rejection> {
        Ok(BackupFile {
            file: tempfile::tempfile().unwrap().into(),
            check_space: Box::new(|_| Ok(())),
            bytes_max: 10,
            remedy: "shrink it",
            replaces: None,
        })
    }

    async fn call_module(
        &self,
        path: &str,
        to: &str,
        body: Bytes,
        _: Option<&Scope>,
    ) -> Result<ModuleResponse, RequestError> {
        Err(RequestError::Held(format!("{path} {to} {}", body.escape_ascii())))
    }

    fn modules(&self, _: Option<&Scope>) -> Vec<ModuleStatus> {
        Vec::new()
    }

    fn enforces_tenant_scopes(&self) -> bool {
        true
    }

    async fn nodes(&self) -> Vec<Node> {
        Vec::new()
    }

    async fn change_nodes(&self, change: NodeChange) -> Result<NodesChanged, ChangeError> {
        self.confirm()?;
        if change == NodeChange::Remove(9) {
            Err(ChangeError::Rejected("it votes".into()))
        } else {
            Ok(NodesChanged::Invited(Invitation { invitation: format!("{change:?}") }))
        }
    }

    async fn upgrade(&self) -> Result<Upgraded, ChangeError> {
        self.confirm()?;
        Ok(Upgraded::default())
    }

    fn tokens(&self) -> Vec<Token> {
        Vec::new()
    }

    async fn change_tokens(&self, request: TokenRequest) -> Result<TokenChanged, ChangeError> {
        self.confirm()?;
        Ok(TokenChanged { note: Some(format!("{request:?}")), ..Default::default() })
    }

    async fn overview(&self) -> Overview {
        Overview::default()
    }

    fn metrics(&self) -> String {
        "# EOF\n".into()
    }

    fn entries(&self, path: &str, prefix: &[u8], after: Option<&[u8]>) -> Option<StorePage> {
        (path == "/").then(|| StorePage { entries: Vec::new(), next: Some(format!("{prefix:?} {after:?}")) })
    }

    async fn data(&self, _: &str, _: DataRequest) -> Result<DataResponse, DataError> {
        self.confirm().map_err(DataError::Change)?;
        Ok(DataResponse::Changed(DataChanged::default()))
    }

    fn schedule(&self) -> Schedule {
        Schedule::default()
    }

    async fn change_schedule(&self, request: ScheduleRequest) -> Result<ScheduleChanged, ChangeError> {
        self.confirm()?;
        Ok(ScheduleChanged { change: Some(format!("{request:?}")) })
    }

    fn module_lines(&self) -> ModuleLines {
        let (bidi, live) = tokio::sync::broadcast::channel(9);
        for line in ["two\n", "three\n"] {
            bidi.send(line.into()).unwrap();
        }
        ModuleLines { recent: vec!["one\n".into()], live }
    }

    fn is_tenant_log_line(&self, _: &[u8], _: &Scope) -> bool {
        false
    }

    async fn pace(&self, _: u64) {}
}

fn content() -> Vec<u8> {
    (0..BYTES).map(|at| (at % 251) as u8).collect()
}

pub(super) async fn send_request(bytes: usize, request: &str) -> (Server, RawClient) {
    send_request_with(Authenticator::default(), bytes, request).await
}

pub(super) async fn send_request_with(
    authenticator: Authenticator,
    bytes: usize,
    request: &str,
) -> (Server, RawClient) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let admin = Arc::new(MockAdmin { bytes: bytes as u64 });
    let server = Server::start_admin(listener, Arc::new(authenticator), admin, Default::default());
    let mut client = RawClient { socket: TcpStream::connect(address).await.unwrap(), buffer: Vec::new() };
    client.send(format!("{request} HTTP/1.1\r\nHost: localhost\r\n\r\n")).await;
    (server, client)
}

#[tokio::test]
async fn every_route_that_changes_something_reports_an_unknown_outcome() {
    let (_server, mut client) = send_request(0, "GET /_/openapi.json").await;
    let document: serde_json::Value = serde_json::from_slice(&client.reply().await.body).unwrap();
    let mut checked = 0;
    for (route, methods) in document["paths"].as_object().unwrap() {
        // A snapshot is local to its node, and a request to a module has a client's outcomes.
        let is_change = route != "/_/snapshot" && !route.starts_with("/_/modules/ask/");
        for method in ["post", "put", "delete"].into_iter().filter(|method| is_change && methods.get(method).is_some())
        {
            let id = if route.starts_with("/_/schedule") { "5-0" } else { "2" };
            let path = route.replace("{id}", id).replace("{name}", "ci").replace("{invitation}", "text");
            let query = match (method, &**route) {
                ("post", "/_/tokens") => "?name=ci&role=read",
                ("delete", "/_/data") => "?key=a",
                _ => "",
            };
            let (_server, mut client) =
                send_request(UNCONFIRMED, &format!("{} {path}{query}", method.to_uppercase())).await;
            let seen = client.reply().await;
            let problem: serde_json::Value = serde_json::from_slice(&seen.body).unwrap();
            let outcome = (seen.status, problem["outcome"].as_str());
            assert_eq!(outcome, (504, Some("unknown")), "{method} {route}: {problem}");
            checked += 1;
        }
    }
    assert!(checked > 20, "{checked}");
}

#[tokio::test]
async fn a_change_is_reported_as_rejected_only_if_no_step_of_it_had_an_effect() {
    for (at, status, outcome) in [("/refused", 409, "rejected"), ("/partly", 504, "unknown")] {
        let (_server, mut client) = send_request(0, &format!("DELETE /_/modules?at={at}")).await;
        let seen = client.reply().await;
        let problem: serde_json::Value = serde_json::from_slice(&seen.body).unwrap();
        assert_eq!((seen.status, problem["outcome"].as_str()), (status, Some(outcome)), "{problem}");
        assert_eq!(problem["detail"].to_string().contains("tokens ci were revoked"), at == "/partly", "{problem}");
    }
}

#[tokio::test]
async fn get_downloads_snapshot_and_post_only_takes_it() {
    let (_server, mut client) = send_request(BYTES, "GET /_/snapshot").await;
    let seen = client.reply().await;
    assert_eq!((seen.status, seen.header("etag"), seen.header("raftlet-index")), (200, Some("\"seven\""), Some("42")));
    assert!(seen.body == content());
    let (_server, mut client) = send_request(BYTES, "POST /_/snapshot").await;
    let created: serde_json::Value = serde_json::from_slice(&client.reply().await.body).unwrap();
    assert_eq!(created, serde_json::json!({ "index": 42, "term": 7, "name": "seven", "bytes": BYTES }));
}

#[tokio::test]
async fn snapshot_read_error_truncates_response() {
    let (_server, mut client) = send_request(BYTES + 1, "GET /_/snapshot").await;
    assert!(client.head().await.contains(&format!("content-length: {}\r\n", BYTES + 1)));
    while client.read_more().await > 0 {}
    assert!(client.buffer.len() <= BYTES);
}

#[tokio::test]
async fn routes_parse_paths_and_parameters() {
    for (request, status, expected) in [
        ("GET /_/modules", 200, "[]"),
        (
            "POST /_/modules?at=/a&fuel_per_command=7",
            200,
            "/a Deploy(ModuleSpec { module: b\"\", limits: [(\"fuel_per_command\", 7)], settings: {}, hosts: None, host_only: None, public: None, revoke_tokens: false })",
        ),
        (
            "POST /_/modules?store_bytes_max=1KiB",
            200,
            "/ Deploy(ModuleSpec { module: b\"\", limits: [(\"store_bytes_max\", 1024)]",
        ),
        ("POST /_/modules/rollback", 200, "/ Rollback"),
        ("DELETE /_/modules?at=/a", 200, "/a Remove"),
        ("DELETE /_/modules?at=/refused", 409, "it isn't wanted"),
        ("DELETE /_/modules?at=%2Fa&revoke_tokens=true", 200, "/a Remove { revoke_tokens: true }"),
        ("DELETE /_/modules?at=/a&at=/b", 400, "more than once"),
        ("POST /_/modules?host=a&host=b", 200, "Some([\"a\", \"b\"])"),
        ("POST /_/modules?fuel_frame=1&fuel_frame=2", 400, "more than once"),
        ("DELETE /_/schedule/1-0?x=1&at=/a", 200, "Drop(\"/a\", \"1-0\")"),
        ("POST /_/tokens?name=a&role=read&role=admin", 400, "more than once"),
        ("POST /_/modules?memory=much", 409, "memory=much"),
        ("PUT /_/modules", 405, "PUT"),
        ("GET /_/nodes", 200, "[]"),
        ("PUT /_/nodes", 405, "PUT"),
        ("POST /_/nodes/invite", 200, "Invite { expires_in: 3600s, is_learner: false, replaces: None }"),
        ("POST /_/nodes/invite?replace=3&learner=true&expires_in=5", 200, "5s, is_learner: true, replaces: Some(3)"),
        ("POST /_/nodes/invite?vote=1", 409, "vote=1"),
        ("POST /_/nodes/transfer-leadership", 200, "TransferLeadership(None)"),
        ("POST /_/nodes/transfer-leadership?to=2", 200, "TransferLeadership(Some(2))"),
        ("POST /_/nodes/transfer-leadership?from=2", 409, "to=ID"),
        ("POST /_/nodes/3/promote", 200, "Promote(3)"),
        ("DELETE /_/nodes/9", 409, "it votes"),
        ("DELETE /_/nodes/x", 404, "/_/nodes/x"),
    ] {
        let (_server, mut client) = send_request(BYTES, request).await;
        let seen = client.reply().await;
        let body = String::from_utf8_lossy(&seen.body).replace('\\', "");
        assert!(seen.status == status && body.contains(expected), "{request}: {} {body}", seen.status);
    }
}

#[tokio::test]
async fn cross_site_requests_are_rejected() {
    for (path, site, mode, status) in [
        ("/_/snapshot", "cross-site", "no-cors", 403),
        // Another port of the same machine.
        ("/_/snapshot", "same-site", "cors", 403),
        ("/_/snapshot", "cross-site", "navigate", 403),
        ("/_/snapshot", "same-origin", "cors", 200),
        ("/_/snapshot", "none", "navigate", 200),
        ("/_/", "cross-site", "navigate", 200),
        ("/_/", "cross-site", "no-cors", 403),
    ] {
        let request = format!("GET {path} HTTP/1.1\r\nSec-Fetch-Site: {site}\r\nSec-Fetch-Mode: {mode}\r\nX:");
        let (_server, mut client) = send_request(0, &request).await;
        let head = client.head().await;
        assert_eq!(&head[9..12], status.to_string(), "{path} {site} {mode}");
    }
}

#[tokio::test]
async fn every_documented_route_exists() {
    for (method, path, ..) in raftlet_admin::routes::endpoints() {
        let key = if (method, path) == ("DELETE", "/_/data?at=&table=&key=") { "?key=a" } else { "" };
        let path = path.split('?').next().unwrap().replace("{id}", "7") + key;
        let (_server, mut client) = send_request(BYTES, &format!("{method} {path}")).await;
        let head = client.head().await;
        // 503: the module that is asked here has no answer.
        assert!(["200", "409", "503"].contains(&&head[9..12]), "{method} {path}: {head}");
    }
}

#[tokio::test]
async fn head_matches_get_without_body() {
    for path in
        ["/_/", "/_/metrics", "/_/modules", "/_/nodes", "/_/tokens", "/_/schedule", "/_/overview", "/_/snapshot"]
    {
        let (_server, mut client) = send_request(BYTES, &format!("GET {path}")).await;
        let full = client.reply().await;
        let (_server, mut client) = send_request(BYTES, &format!("HEAD {path}")).await;
        client.send("GET /_/nodes HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
        let head = client.head().await;
        let length = format!("content-length: {}\r\n", full.body.len());
        assert!(head.starts_with("HTTP/1.1 200") && head.contains(&length), "{path}: {head}");
        assert!(head.contains(full.header("content-type").expect("a type")), "{path}: {head}");
        assert_eq!(client.reply().await.body, b"[]", "{path} has a body");
    }
    let (_server, mut client) = send_request(BYTES, "GET /_/metrics").await;
    assert_eq!(client.reply().await.header("content-type"), Some(crate::requests::reply::OPENMETRICS));
}

#[tokio::test]
async fn module_logs_can_be_read_or_followed() {
    for (request, lines) in [("GET /_/modules/logs", 1), ("GET /_/modules/logs?follow", 3)] {
        let (_server, mut client) = send_request(BYTES, request).await;
        assert!(client.head().await.contains("text/plain"));
        // The end of a body in chunks.
        while !client.buffer.ends_with(b"0\r\n\r\n") {
            client.read_more().await;
        }
        let text = String::from_utf8(client.buffer).unwrap();
        assert_eq!(["one\n", "two\n", "three\n"].map(|line| text.contains(line)), [true, lines > 1, lines > 2]);
    }
}

#[tokio::test]
async fn unknown_path_or_method_is_rejected() {
    for (request, status) in [("GET /", 404), ("DELETE /_/snapshot", 405)] {
        let (_server, mut client) = send_request(BYTES, request).await;
        let seen = client.reply().await;
        assert_eq!((seen.status, seen.outcome().as_str()), (status, "rejected"));
    }
}

#[tokio::test]
async fn wrong_method_gets_allow_header_and_unknown_path_gets_404() {
    for (request, status, allow) in [
        ("PUT /_/modules", 405, Some("GET, HEAD, POST, DELETE")),
        ("GET /_/nodes/3", 405, Some("DELETE")),
        ("PUT /_/schedule/1-0", 405, Some("POST, DELETE")),
        ("HEAD /_/upgrade", 405, Some("POST")),
        ("POST /_/metrics", 405, Some("GET, HEAD")),
        ("GET /_/modules/other", 404, None),
        ("DELETE /_/tokens/", 404, None),
        ("POST /_/nodes/x/promote", 404, None),
    ] {
        let (_server, mut client) = send_request(BYTES, request).await;
        let head = client.head().await;
        let allowed = head.lines().find_map(|line| line.strip_prefix("allow: "));
        assert!(head.starts_with(&format!("HTTP/1.1 {status}")) && allowed == allow, "{request}: {head}");
        assert!(head.contains("application/problem+json"), "{request}: {head}");
    }
}
