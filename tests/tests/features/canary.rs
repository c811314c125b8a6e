//! The canary test. No credential reaches a Raft log, a snapshot, a backup or a log line: marked credentials are sent through every entrance,
//! with and without an idempotency key, to routes that exist and that don't. Then every file is searched for them.

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use fastrand::Rng;
use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::http::Response;
use raftlet_tests::process::run;
use raftlet_tests::routes::{self, ADMIN_PORT, CLIENT_PORT};
use raftlet_tests::transports::{Call, Transport};
use raftlet_tests::{Cluster, paths, seed, wait};
use serde_json::json;

/// `{"sub":"ann","exp":4102444800}`, signed with HS256 and the secret `s3cret`.
const JWT: &str =
    "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4iLCJleHAiOjQxMDI0NDQ4MDB9.0mbOC-nZbzvoWxaGfJREoVIC-DwyVT15KRwIlG2N_iU";
/// Credentials are searched by their last characters: a session's id, which comes before them, is no secret.
const TAIL: usize = 20;

struct Canaries {
    cluster: Cluster,
    random: Rng,
    /// What must be found nowhere, and what it is.
    secrets: Vec<(String, String)>,
}

impl Canaries {
    fn marker(&mut self) -> String {
        (0..32).map(|_| self.random.alphanumeric()).collect()
    }

    fn watch(&mut self, what: &str, secret: &str) {
        let secret = secret.trim_end_matches('=');
        // The last character of base64 depends on what follows.
        self.secrets.push((what.into(), secret[secret.len() - TAIL..secret.len() - 1].into()));
    }

    /// Sends the call through every entrance, on random nodes, without and with an idempotency key. Returns the responses over HTTP/1.
    fn send(&mut self, call: &Call) -> Vec<Response> {
        let mut responses = Vec::new();
        for (transport, has_key) in Transport::ALL
            .into_iter()
            .chain(Transport::SUBSCRIPTIONS)
            .flat_map(|transport| [(transport, false), (transport, true)])
        {
            let mut call = call.clone().with_header("content-type", "application/json");
            if has_key {
                call = call.with_header("idempotency-key", self.marker());
            }
            let response = transport.send(self.cluster.address(self.random.u64(1..=3)), &call);
            self.watch_issued(&format!("{} by {transport:?}", call.target), &response);
            responses.extend((transport == Transport::Http1).then_some(response));
        }
        responses
    }

    /// Credentials that a response issues are secrets, too.
    fn watch_issued(&mut self, what: &str, response: &Response) {
        if let Some(cookie) = cookie(response).filter(|cookie| !cookie.ends_with('=')) {
            self.watch(&format!("the cookie of {what}"), cookie);
        }
        let body = String::from_utf8_lossy(&response.body);
        for start in ["\"access_token\":\"", "\"token\":\""] {
            if let Some(token) = body.split(start).nth(1).and_then(|rest| rest.split('"').next()) {
                self.watch(&format!("the token of {what}"), token);
            }
        }
    }

    fn sessions(&mut self, module: &str, operator: &str) {
        let password = self.marker();
        self.watch("a password", &password);
        let account = json!({ "name": "ann", "password": password });
        let post = |path: &str| Call::new(&format!("POST {module}{path}"), &account).with_token(Some(operator));
        assert_eq!(self.send(&post("/signup"))[0].status, 201);
        let cookie = cookie(&self.send(&post("/login"))[1]).expect("a session").to_owned();
        let bearer = self.send(&post("/token"))[1].json()["access_token"].as_str().expect("a token").to_owned();
        for line in [
            "POST /login/",
            "POST //login",
            "POST /Login",
            "POST /l%6fgin",
            "POST /signin",
            "PUT /login",
            "POST /me/login",
        ] {
            let call = Call::new(&line.replacen(' ', &format!(" {module}"), 1), &account).with_token(Some(operator));
            assert!(self.send(&call).iter().all(|response| matches!(response.status, 404 | 405)), "{line}");
        }

        let value = cookie.split_once('=').expect("a name and a value").1;
        for (name, value, is_valid) in [
            ("cookie", cookie.clone(), true),
            ("cookie", format!("city=München;{cookie} ;;a"), true),
            ("cookie", format!("a=1, {cookie}"), false),
            ("cookie", format!("{}\"", cookie.replace('=', " = \"")), false),
            ("cookie", format!("renamed={value}"), false),
            ("authorization", format!("Bearer {bearer}"), true),
            ("authorization", bearer.clone(), false),
        ] {
            let me = |path: &str| {
                Call::new(&format!("POST {path}"), "{}").with_header(name, &value).with_token(Some(operator))
            };
            for response in self.send(&me(&format!("{module}/me"))) {
                assert_eq!(response.status, if is_valid { 200 } else { 401 }, "{value}: {response}");
            }
            // Another tenant's module, which requests the same headers.
            self.send(&me("/other/me"));
        }

        let own =
            Call::new(&format!("POST {module}/api/echo/1"), "{}").with_header("authorization", format!("Bearer {JWT}"));
        assert_eq!(self.send(&own.with_token(Some(operator)))[0].json()["user"], "ann");
        self.watch("a JWT that a hook has replaced", JWT);
    }

    fn etcd(&mut self, operator: &str) {
        let wrong = format!("raftlet_{}{}", self.marker(), self.marker());
        let put =
            || Call::new("POST /etcd/v3/kv/put", json!({ "key": "YQ==", "value": "Yg==" })).with_token(Some(operator));
        for token in [operator, &wrong] {
            let basic = STANDARD.encode(format!("anybody:{token}"));
            self.watch("a cluster token", token);
            self.watch("a cluster token as a password", &basic);
            for value in [format!("Bearer {token}"), format!("Basic {basic}"), token.into()] {
                assert_eq!(self.send(&put().with_header("authorization", value))[0].status, 200);
            }
            for name in ["token", "if-match", "if-none-match", "accept"] {
                self.send(&put().with_header(name, token));
            }
            for transport in Transport::ALL {
                transport.send(self.cluster.address(1), &put().with_header("idempotency-key", format!("{token}-1")));
            }
        }
        let password = self.marker();
        self.watch("an etcd password", &password);
        let user = json!({ "name": "root", "password": password });
        for path in ["/v3/auth/user/add", "/v3/auth/user/add/", "/v3/auth/user/changepw", "/v3/auth/authenticate"] {
            self.send(&Call::new(&format!("POST /etcd{path}"), &user).with_token(Some(operator)));
        }
    }

    /// Every built-in route, with a valid and with an invalid request.
    fn routes(&mut self, operator: &str) {
        let (client, admin) = (self.cluster.address(2), self.cluster.admin_address(2, operator));
        for (port, rows) in [(client, CLIENT_PORT), (admin, ADMIN_PORT)] {
            routes::check(port, operator, rows);
            for ((route, _), more) in rows.iter().flat_map(|row| [(row, ""), (row, "&at=%")]) {
                let (method, path, query) =
                    routes::example(route, if *route == "DELETE /_/modules" { "/absent" } else { "/library" });
                let call = Call::new(&format!("{method} {path}?{query}{more}"), "").with_token(Some(operator));
                self.watch_issued(route, &Transport::Http1.send(port, &call));
            }
        }
    }

    /// The admin operations that export a module's data or replicate a change to it.
    fn admin(&mut self, module: &str) {
        let token = self.cluster.token("tenant", "admin", module);
        self.watch("the token of a tenant's operator", &token);
        let [database, records, backup] = ["export.db", "export.ndjson", "export.snapshot"]
            .map(|name| self.cluster.directory().join(name).display().to_string());
        fs::write(&records, r#"{"key":"a","value":"b"}"#).expect("it is written");
        for command in [
            &["sql", "--write", "insert into books values (1, 'Emma', 'Jane Austen')"][..],
            &["sql", "select * from books"],
            &["sql", "export", &database],
            &["sql", "import", &database],
            &["data", "import", &records],
            &["data", "export", &format!("{records}.copy")],
            &["data", "delete", "a"],
            &["snapshot", "save", &backup],
            &["module", "restore", &backup],
        ] {
            let admin = self.cluster.admin_address(self.random.u64(1..=3), &token).to_string();
            let done = run(&[command, &["--at", module, "--admin", &admin, "--token", &token]].concat(), wait::LONG);
            assert!(done.status.success(), "{command:?}: {done:?}");
        }
    }
}

fn cookie(response: &Response) -> Option<&str> {
    response.header("set-cookie")?.split(';').next()
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).expect("a directory").map(|entry| entry.expect("an entry").path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

/// The bytes of a file, and those of a snapshot decompressed (`host/state/src/snapshot/block.rs`).
fn content(path: &Path) -> Vec<u8> {
    let bytes = fs::read(path).expect("a readable file");
    if !bytes.starts_with(b"raftletS") {
        return bytes;
    }
    let number = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes")) as usize;
    let mut at = 20 + number(12);
    let mut plain = bytes[..at].to_vec();
    while at + 24 < bytes.len() {
        let data = &bytes[at + 24..][..number(at + 8)];
        plain.extend(if bytes[at + 1] == 1 {
            lz4_flex::decompress(data, number(at + 4)).expect("LZ4")
        } else {
            data.into()
        });
        at += 24 + data.len();
    }
    plain
}

#[test]
fn no_credential_is_in_any_file() {
    let args = [&["--tokens", "--admin-listen", "127.0.0.1:0"][..], &LONG_TIMEOUTS].concat();
    let mut cluster =
        Cluster::prepare(3, Options { args: args.into_iter().map(Into::into).collect(), ..Options::default() });
    for id in cluster.ids() {
        cluster.set_env(id, "RAFTLET_LOG", "raftlet=debug,module=debug");
    }
    cluster.restart_all();
    let mut canaries = Canaries { cluster, random: seed::rng("canary"), secrets: Vec::new() };
    let (setting, control) = (canaries.marker(), canaries.marker());
    canaries.watch("a module's setting", &setting);
    let (members, setting) = (paths::guest("members"), format!("MAIL_TOKEN={setting}"));
    let members = members.to_str().expect("text");
    let library = paths::guest("library").display().to_string();
    let modules = [(members, "/shop"), (members, "/other"), ("etcd", "/etcd"), (&library, "/library")];
    for (module, at) in modules {
        let deploy =
            ["module", "deploy", module, "--at", at, "--public", "--set", "JWT_SECRET=s3cret", "--set", &setting];
        canaries.cluster.cli(&deploy);
    }
    let operator = canaries.cluster.token("operator", "admin", "/");

    canaries.sessions("/shop", &operator);
    canaries.etcd(&operator);
    canaries.admin("/library");
    canaries.routes(&operator);
    canaries.send(&Call::new("PUT /kv/control", &control).with_token(Some(&operator)));

    let Canaries { mut cluster, secrets, .. } = canaries;
    for (name, at) in modules.iter().map(|(_, at)| (&at[1..], *at)).chain([("root", "/")]) {
        cluster.cli(&["snapshot", "save", cluster.directory().join(name).to_str().expect("text"), "--at", at]);
    }
    for id in cluster.ids() {
        let backup = Transport::Http1
            .send(cluster.admin_address(id, &operator), &Call::new("GET /_/snapshot", "").with_token(Some(&operator)));
        fs::write(cluster.directory().join(format!("backup-{id}")), backup.body).expect("it is written");
    }
    cluster.kill_all();
    let mut with_control = Vec::new();
    for path in files(cluster.directory()) {
        let content = content(&path);
        for (what, secret) in &secrets {
            assert!(memchr::memmem::find(&content, secret.as_bytes()).is_none(), "{what} is in {}", path.display());
        }
        with_control.extend(memchr::memmem::find(&content, control.as_bytes()).map(|_| path.display().to_string()));
    }
    // The search finds what an ordinary write leaves.
    for place in ["node-1/raft-log", "node-3/raft-log", "node-2/snapshots", "backup-1", "root"] {
        assert!(with_control.iter().any(|path| path.contains(place)), "{place}: {with_control:?}");
    }
    assert!(secrets.len() > 20, "credentials were issued: {secrets:?}");
}
