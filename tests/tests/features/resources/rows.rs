//! The rows of the resource matrix: for each route and each function of the contract, its largest request and those past a limit.

use raftlet_tests::transports::Transport;

use super::{MIB, module};

/// The host builds nothing from these whose size the module chooses, or handles them like a function with a row.
#[rustfmt::skip]
pub const UNSIZED_FUNCTIONS: &[&str] = &[
    // They return a number, or nothing. Their writes are limited as those of `after-restore` are.
    "routing.is-complete", "clock.set-time", "maintenance.check-written", "setup.create",
    // They read their input in place, and return at most 64 bytes.
    "crypto.digest", "crypto.hmac", "crypto.legacy-scrypt", "crypto.verify-rsa", "crypto.verify-ecdsa", "crypto.verify-ed25519",
    // They convert one argument and keep nothing, as `settings.get` does. Only JavaScript modules can import them.
    "text.decode", "text.encode",
];

/// Only the data and the request's head decide their size.
#[rustfmt::skip]
pub const ROUTES_WITHOUT_BODIES: &[&str] = &[
    "GET /_/", "GET /_/health", "GET /_/ready", "GET /_/status", "GET /_/metrics", "GET /_/openapi.json", "GET /_/overview",
    "GET /_/data", "DELETE /_/data", "GET /_/data/export", "GET /_/store", "GET /_/sql/database", "GET /_/snapshot", "POST /_/snapshot",
    "GET /_/modules", "DELETE /_/modules", "GET /_/modules/logs", "POST /_/modules/rollback",
    "GET /_/nodes", "POST /_/nodes/invite", "DELETE /_/nodes/invite/{invitation}", "POST /_/nodes/rekey",
    "POST /_/nodes/transfer-leadership", "DELETE /_/nodes/{id}", "POST /_/nodes/{id}/demote", "POST /_/nodes/{id}/promote",
    "GET /_/schedule", "POST /_/schedule/resume", "POST /_/schedule/{id}", "DELETE /_/schedule/{id}",
    "GET /_/tokens", "DELETE /_/tokens/{name}", "POST /_/upgrade",
];

const MEMORY: &str = "memory limit";

pub fn writes() -> Vec<Row> {
    let post = |action: &str| client(&format!("POST /t/{action}"));
    let sql = |bytes: usize| {
        client("POST /t/db/db/execute")
            .header("content-type", "application/json")
            .body(format!(r#"["drop table if exists t", "create table t as select printf('%.*c', {bytes}, 'x')"]"#))
    };
    vec![
        row("store.set", post("rewrite/100"), [(post("fill/1000"), "store_bytes_max")]),
        row("store.delete-range", post("churn/63"), [(post("churn/1000"), "store_bytes_max")]),
        row("store.rollback", post("rollback/63"), [(post("rollback/1000"), "store_bytes_max")]),
        row("store.delete", post("delete/8000"), [(post("delete/200000"), "memory_bytes_max")]),
        row("schedule.put, schedule.delete", post("schedule/8000000"), [(post("schedule/9000000"), "8454144")]),
        row("apply", post("headers/4096"), [(post("headers/40000"), "4096"), (post("header/300000"), "262144")]),
        row("apply, store.begin", post("body/8000000"), [(post("body/40000000"), MEMORY)]),
        row("sql.execute, sql.commit", sql(3_000_000), [(sql(40_000_000), MEMORY)]),
    ]
}

pub fn reads() -> Vec<Row> {
    let get = |action: &str| client(&format!("GET /t/{action}"));
    let follow =
        |action| Request { transport: Some(Transport::Events), ..get(action).header("accept", "text/event-stream") };
    vec![
        // Read sets and logs are reduced, without an error.
        row("store.get", follow("get/1000"), []),
        row("store.scan, store.scan-heads, store.count", follow("scan/3000"), []),
        row("log.write", get("log/80"), []),
        row("settings.get", get("setting/8000000"), [(get("setting/40000000"), MEMORY)]),
        row("crypto.argon2id", get("argon2id/32768"), [(get("argon2id/65536"), MEMORY)]),
        row("query", get("body/8000000"), [(get("body/40000000"), MEMORY)]),
        row("query", get("header/250000"), [(get("headers/40000"), "4096"), (get("header/300000"), "262144")]),
        row("query", get("metrics/50000"), [(get("metrics/1000000"), "50000")]),
        row("query", follow("cursor/100000"), [(follow("cursor/4300000"), "--subscription-bytes-max")]),
        row("query", client("POST /t/hook/2097152"), [(client("POST /t/hook/8000000"), "--body-bytes-max")]),
    ]
}

/// `bulky`, with a description of this size.
pub fn described(bytes: usize) -> Vec<u8> {
    let mut module = module("bulky");
    let at = memchr::memmem::find(&module, b"DESCRIBE 0").expect("the marker") + 9;
    module[at..at + 8].copy_from_slice(format!("{bytes:08}").as_bytes());
    module
}

pub fn exports(backup: Vec<u8>) -> Vec<Row> {
    let dry_run = admin("POST /_/modules?at=/t&dry_run=true");
    let with = |name: &str, size: usize| {
        dry_run.clone().header("raftlet-settings", &format!(r#"{{"{name}":"{size}"}}"#)).body(module("bulky2"))
    };
    let records = |count| admin("POST /_/data?at=/t&table=t&dry_run=true").body("{}\n".repeat(count));
    vec![
        row(
            "describe, tables.get-tables",
            dry_run.clone().body(described(250_000)),
            [(dry_run.clone().body(described(9_000_000)), "262144")],
        ),
        row(
            "migrate",
            with("MIGRATE", 256 << 10),
            [(with("MIGRATE", 8 * MIB), "262144"), (with("ERROR", 8 * MIB), "failed: xxx")],
        ),
        row("maintenance.start", with("START", 256 << 10), [(with("START", 8 * MIB), "262144")]),
        row("maintenance.step", with("MESSAGES", 2_000), [(with("MESSAGES", 1_000_000), "too much data")]),
        row("setup.check-settings", with("FINDINGS", 1_000), [(with("FINDINGS", 10_000), MEMORY)]),
        row(
            "tables.change-records",
            records(1),
            [(records(5), "more bad lines"), (records(5_000_000), "too much data")],
        ),
        row("restore.before-restore, restore.after-restore", admin("POST /_/modules/restore?at=/t").body(backup), []),
    ]
}

pub fn routes_with_bodies(backup: Vec<u8>, database: Vec<u8>) -> Vec<Row> {
    // The error must come before the body.
    let upload = |route, target: &str, body: Vec<u8>, limit| {
        let request = admin(target);
        row(route, request.clone().body(body), [(Request { length: Some(10 << 30), ..request }, limit)])
    };
    let batch = |path: &str, count| {
        client("POST /_/batch")
            .header("content-type", "application/x-ndjson")
            .body(format!("{{\"method\":\"POST\",\"path\":\"/t/{path}\"}}\n").repeat(count))
    };
    let import = admin("POST /_/data?at=/t&dry_run=true");
    let members = String::from_iter((0..1_000_000).map(|at| format!("\"{at}\":1,")));
    let select = |rows| {
        admin("POST /_/sql?at=/t/db").body(format!("with c(i) as (select 1 union all select i + 1 from c limit {rows}) select cast(zeroblob(100000) as text) from c"))
    };
    let invalid = |mut row: Row| {
        row.largest.may_fail = true;
        row
    };
    vec![
        row(
            "POST /_/batch",
            batch("hook/1000000", 8),
            [
                (batch("hook/1000000", 2_000), "--bulk-bytes-max"),
                (Request { length: Some(9 * MIB), ..batch("", 0) }, "8388608"),
            ],
        ),
        row(
            "POST /_/data",
            import.clone().body("{\"key\":\"a\",\"value\":\"\"}\n".repeat(50_000)),
            [
                (import.clone().body(format!("[{}{{}}]", "{\"id\":1},".repeat(3_000_000))), "not an array"),
                (import.clone().body(format!("{{{members}\"a\":1}}")), "64 members"),
                (Request { length: Some(64 * MIB + 1), ..import }, "67108864"),
            ],
        ),
        row(
            "POST /_/sql",
            select(20),
            [(select(400), MEMORY), (Request { length: Some(4 * MIB + 1), ..select(1) }, "4194304")],
        ),
        invalid(upload("POST /_/modules", "POST /_/modules?at=/t", vec![0; 64 * MIB], "67108864")),
        upload("POST /_/modules/ask/{path}", "POST /_/modules/ask/body/8000000?at=/t", vec![0; 8 * MIB], "16777216"),
        upload("POST /_/modules/restore", "POST /_/modules/restore?at=/t", backup, "store_bytes_max"),
        upload("PUT /_/sql/database", "PUT /_/sql/database?at=/t/db", database, "store_bytes_max"),
        Row { scope: "/", ..invalid(upload("POST /_/tokens", "POST /_/tokens?name=a", vec![0; 64 << 10], "65536")) },
    ]
}

pub struct Row {
    /// The routes or functions that it covers.
    pub names: &'static str,
    pub largest: Request,
    /// Each with a text that its error must contain.
    pub past: Vec<(Request, &'static str)>,
    /// The path of the caller's token.
    pub scope: &'static str,
}

pub fn row<const N: usize>(names: &'static str, largest: Request, past: [(Request, &'static str); N]) -> Row {
    Row { names, largest, past: past.into(), scope: "/t" }
}

#[derive(Clone, Default)]
pub struct Request {
    pub is_admin: bool,
    pub line: String,
    pub headers: String,
    pub body: Vec<u8>,
    /// A `Content-Length` other than the body's.
    pub length: Option<usize>,
    /// A stalled request uses HTTP/1 regardless.
    pub transport: Option<Transport>,
    /// Its content is invalid.
    pub may_fail: bool,
}

pub fn client(line: &str) -> Request {
    Request { line: line.into(), ..Request::default() }
}

pub fn admin(line: &str) -> Request {
    Request { is_admin: true, ..client(line) }
}

impl Request {
    pub fn body(self, body: impl Into<Vec<u8>>) -> Request {
        Request { body: body.into(), ..self }
    }

    pub fn header(self, name: &str, value: &str) -> Request {
        Request { headers: format!("{}{name}: {value}\r\n", self.headers), ..self }
    }

    pub fn head(&self, token: &str) -> String {
        let (Request { line, headers, .. }, length) = (self, self.length.unwrap_or(self.body.len()));
        format!(
            "{line} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\nContent-Length: {length}\r\n{headers}\r\n"
        )
    }
}
