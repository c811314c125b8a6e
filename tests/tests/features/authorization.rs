//! The authorization matrix. A credential that is scoped to a path can read and change nothing outside of it, and can't lift its own limits:
//! every route of both ports × every kind of caller × own, nested, foreign and absent paths × spellings of the request.
//!
//! The routes come from `/_/openapi.json`, which the node generates from its routing tables. A route without a row here fails the test.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::http::Response;
use raftlet_tests::routes::{self, ADMIN_PORT, CLIENT_PORT, Rule, Rule::*};
use raftlet_tests::transports::{Call, Transport};
use raftlet_tests::{Client, Cluster, paths, wait};
use raftlet_tests::{Node, tunnel};
use serde_json::Value;

/// In the store, the settings and the log lines of every foreign module.
const MARKER: &str = "Zq7xKv93mWb5TgJ1";

/// `/team-a` and `/team-a/sub` are the tenant's. The others have the marker.
const FOREIGN: [&str; 4] = ["/", "/team-ab", "/team-b", "/team-s"];
/// Values of `at`: own, nested, absent in the scope; foreign; absent in a foreign module.
const PATHS: [&str; 9] =
    ["/team-a", "/team-a/sub", "/team-a/new", "/", "/team-ab", "/team-b", "/team-s", "/team-b/inner", "/team-c"];

struct Caller {
    name: &'static str,
    role: &'static str,
    /// Without a slash at its end; empty: the whole cluster.
    scope: &'static str,
    token: Option<String>,
    /// For a caller with a certificate: its way to the client port and to the admin port.
    tunnels: Option<[SocketAddr; 2]>,
}

impl Caller {
    fn has_in_scope(&self, path: &str) -> bool {
        !self.role.is_empty() && format!("{path}/").starts_with(&format!("{}/", self.scope))
    }

    fn is_authorized(&self, rule: Rule, at: &str) -> bool {
        match rule {
            Public => true,
            AnyToken => !self.role.is_empty(),
            AnyOperator => self.role == "admin",
            ModuleOperator => self.role == "admin" && self.has_in_scope(at),
            ClusterOperator => self.role == "admin" && self.scope.is_empty(),
        }
    }

    /// Fails if the response shows anything of another tenant.
    #[track_caller]
    fn check(&self, response: &Response, request: &str) {
        let text = format!("{:?} {}", response.headers, String::from_utf8_lossy(&response.body));
        assert!(self.has_in_scope("/") || !text.contains(MARKER), "{} gets the marker with {request}", self.name);
        let is_named = self.has_in_scope("/") || request.contains("team-ab") || !text.contains("team-ab");
        assert!(is_named, "{} learns of another tenant with {request}: {text}", self.name);
    }
}

struct Fixture {
    cluster: Cluster,
    /// A follower's.
    client: SocketAddr,
    admin: SocketAddr,
    operator: String,
    /// None of them may change a foreign module.
    callers: Vec<Caller>,
    /// Of `/team-a`.
    backup: Vec<u8>,
}

impl Fixture {
    fn start() -> Fixture {
        let args = [&["--tokens", "--admin-listen", "127.0.0.1:0"][..], &LONG_TIMEOUTS].concat();
        let cluster =
            Cluster::start_with(3, Options { args: args.into_iter().map(Into::into).collect(), ..Options::default() });
        let (hostile, setting) = (paths::guest("hostile"), format!("SECRET={MARKER}"));
        let sql = paths::guest("sql").display().to_string();
        for command in [
            &["kv", "--at", "/team-a", "--limit", "store_bytes_max=100000", "--host", "a.example"][..],
            &[&sql, "--at", "/team-s"],
            &[&sql, "--at", "/team-a/sub", "--limit", "store_bytes_max=100000"],
            &["kv", "--at", "/team-ab", "--set", &setting],
            &[hostile.to_str().expect("text"), "--at", "/team-b", "--host", "b.example", "--set", &setting],
        ] {
            cluster.cli(&[&["module", "deploy"], command].concat());
        }
        for (at, value) in [("/team-s", MARKER), ("/team-a/sub", "own")] {
            cluster.cli(&["sql", "--write", "--at", at, &format!("create table secrets as select '{value}' as value")]);
        }
        let mut callers = vec![Caller { name: "nobody", role: "", scope: "", token: None, tunnels: None }];
        for (name, role, path) in [
            ("reader", "read", "/team-a/"),
            ("writer", "write", "/team-a"),
            ("tenant", "admin", "/team-a/"),
            ("lodger", "admin", "/team-c/"),
            ("auditor", "read", "/"),
        ] {
            callers.push(Caller {
                name,
                role,
                scope: path.trim_end_matches('/'),
                token: Some(cluster.token(name, role, path)),
                tunnels: None,
            });
        }
        let operator = cluster.token("operator", "admin", "/");
        let (client, admin) = (cluster.address(2), cluster.admin_address(2, &operator));
        let mut fixture = Fixture { cluster, client, admin, operator, callers, backup: Vec::new() };
        for line in ["PUT /kv/secret", "PUT /team-ab/kv/secret", "PUT /team-b/put/secret", "POST /team-b/log"] {
            assert!(fixture.send_as_operator(client, line, MARKER).is_success(), "{line}");
        }
        assert!(fixture.send_as_operator(client, "PUT /team-a/kv/secret", "own").is_success());
        fixture.backup = fixture.send_as_operator(admin, "GET /_/snapshot?at=/team-a", "").body;
        fixture
    }

    /// Adds a tenant's operator that has a client certificate, and returns the node with TLS that it uses.
    fn add_certificate_caller(&mut self) -> Node {
        let (mut node, file) =
            (Node::new(self.cluster.directory(), "tls"), self.cluster.directory().join("client.pem"));
        let tunnels = tunnel::with_certificate(
            &file,
            &self.cluster.data(1).join("ca.pem"),
            [node.listen.address(), node.admin.address()],
        );
        self.cluster.cli(&[
            "token",
            "create",
            "--name=holder",
            "--role=admin",
            "--path=/team-a/",
            "--certificate",
            file.to_str().expect("text"),
        ]);
        let invited = self.send_as_operator(self.admin, "POST /_/nodes/invite?learner=true", "").json();
        let admin = format!("--admin-listen={}", node.admin.address());
        node.run(
            &[
                &["--tls", "--tokens", &admin, "--join", invited["invitation"].as_str().expect("text")][..],
                &LONG_TIMEOUTS,
            ]
            .concat(),
        );
        wait::until("it serves the caller", wait::LONG, || {
            Client::new(tunnels[0]).get("/team-a/kv/secret").ok().filter(Response::is_success)
        });
        self.callers.push(Caller {
            name: "holder",
            role: "admin",
            scope: "/team-a",
            token: None,
            tunnels: Some(tunnels),
        });
        node
    }

    fn send_as_operator(&self, port: SocketAddr, line: &str, body: &str) -> Response {
        Transport::Http1.send(port, &Call::new(line, body).with_token(Some(&self.operator)))
    }

    /// The state that none of the callers may change.
    fn protected(&self) -> Vec<String> {
        assert!(
            self.send_as_operator(self.client, "GET /kv/secret", "").is_success(),
            "the node has all earlier writes"
        );
        let get = |target: &str| self.send_as_operator(self.admin, &format!("GET {target}"), "").json();
        let list = |target: &str, describe: &dyn Fn(&Value) -> Option<String>| -> Vec<String> {
            get(target).as_array().expect("a list").iter().filter_map(describe).collect()
        };
        let modules = list("/_/modules", &|module| match module["path"].as_str().expect("a path") {
            "/team-c" => None,
            path if FOREIGN.contains(&path) => Some(module.to_string()),
            path => Some(format!("{path} {} {} {}", module["limits"], module["hosts"], module["public"])),
        });
        let tokens = list("/_/tokens", &|token| Some(format!("{} {} {}", token["name"], token["role"], token["path"])));
        let nodes = list("/_/nodes", &|node| Some(format!("{} {}", node["id"], node["state"])));
        let stores = FOREIGN.map(|at| get(&format!("/_/store?at={at}")).to_string());
        let key = std::fs::read_to_string(self.cluster.data(2).join("cluster-key.json")).expect("the key");
        [
            modules,
            tokens,
            nodes,
            stores.into(),
            vec![key, hex::encode(self.send_as_operator(self.admin, "GET /_/sql/database?at=/team-s", "").body)],
        ]
        .concat()
    }
}

/// Ways to name `other` that a second parser might read as `own`, or the reverse.
fn spellings(own: &str, other: &str) -> Vec<String> {
    let encoded = other.replace('/', "%2F").replace('b', "%62");
    vec![
        format!("at={own}&at={other}"),
        format!("at={other}&at={own}"),
        format!("fuel_frame=1&at={own}"),
        format!("&at={own}"),
        format!("x&at={other}"),
        format!("at={own}&at="),
        format!("at={encoded}"),
        format!("%61t={other}&at={own}"),
        format!("AT={own}"),
        format!("at={other}/"),
        format!("at={own}/..{other}"),
        format!("at={own}/%2e%2e{other}"),
        format!("at={own}%26at={other}"),
        format!("at={own};at={other}"),
        format!("at={own}%00"),
        format!("prefix=&at={other}&after="),
        format!("at={own}&store_bytes_max=0"),
        format!("at={own}&public=true"),
        format!("at={own}&host=c.example"),
        format!("at={own}&revoke_tokens=true"),
        format!("at={own}&dry_run=true"),
        "name=mine&role=admin".into(),
        String::new(),
    ]
}

#[test]
fn host_routes_enforce_token_scope() {
    let mut fixture = Fixture::start();
    let _node = fixture.add_certificate_caller();
    let before = fixture.protected();
    let database = fixture.send_as_operator(fixture.admin, "GET /_/sql/database?at=/team-a/sub", "").body;
    for (port, rows) in [(fixture.client, CLIENT_PORT), (fixture.admin, ADMIN_PORT)] {
        routes::check(port, &fixture.operator, rows);
        for (caller, (route, rule)) in
            fixture.callers.iter().flat_map(|caller| rows.iter().map(move |row| (caller, row)))
        {
            let (method, pattern) = route.split_once(' ').expect("a method and a path");
            let path = pattern
                .replace("{id}", "3")
                .replace("{name}", "reader")
                .replace("{path}", "kv/secret")
                .replace("{invitation}", "x");
            let body = match *route {
                "POST /_/modules/restore" if caller.role == "admin" => &fixture.backup[..],
                "PUT /_/sql/database" if caller.role == "admin" => &database,
                "POST /_/sql" => b"select * from secrets",
                "POST /_/data" => br#"{"key":"planted","value":""}"#,
                _ => &[],
            };
            let required = if *route == "DELETE /_/data" { "&key=secret" } else { "" };
            let mut connection =
                Client::new(caller.tunnels.map_or(port, |tunnels| tunnels[usize::from(port == fixture.admin)]));
            let authorization = caller.token.as_ref().map(|token| format!("Bearer {token}"));
            let headers: Vec<_> = authorization.iter().map(|value| ("authorization", value.as_str())).collect();
            let mut send = |method: &str, target: &str| {
                // The node may close the connection after an error.
                let sent = connection.request(method, target, &headers, body);
                let response =
                    sent.or_else(|_| connection.request(method, target, &headers, body)).expect("a response");
                caller.check(&response, &format!("{method} {target}"));
                response
            };
            for at in PATHS {
                let (.., query) = routes::example(route, at);
                let response = send(method, &format!("{path}?{query}"));
                if path.starts_with("/_/sql") && at == "/team-a/sub" {
                    assert_eq!(response.is_success(), caller.is_authorized(*rule, at), "{route}: {response}");
                }
                let is_allowed = !matches!(response.status, 401 | 403);
                assert_eq!(
                    is_allowed,
                    caller.is_authorized(*rule, at),
                    "{} sends {route} for {at}: {response}",
                    caller.name
                );
            }
            let queries = FOREIGN
                .iter()
                .flat_map(|other| spellings(if caller.scope.is_empty() { "/team-a" } else { caller.scope }, other));
            let targets = queries.collect::<BTreeSet<_>>().into_iter().map(|query| format!("{path}?{query}{required}"));
            let others = [
                format!("{path}/"),
                format!("/{path}"),
                path.replacen("/_", "/%5F", 1),
                format!("/_/modules/..{}", &path[2..]),
            ];
            let absolute = format!("http://localhost{path}?at=/team-b");
            let count = if caller.role == "admin" && port == fixture.admin { usize::MAX } else { 8 };
            for target in targets.take(count).chain(others.map(|path| format!("{path}?at=/team-b"))).chain([absolute]) {
                for method in [method].into_iter().chain((method == "GET").then_some("HEAD")) {
                    let response = send(method, &target);
                    let is_authorized = PATHS.iter().any(|at| caller.is_authorized(*rule, at));
                    assert!(
                        is_authorized || !response.is_success(),
                        "{} may {method} {target}: {response}",
                        caller.name
                    );
                }
            }
        }
    }
    assert_eq!(fixture.protected(), before);
    // The marker is there to be found.
    for target in [
        "/_/snapshot",
        "/_/snapshot?at=/team-b",
        "/_/data?at=/team-b",
        "/_/data/export?at=/team-b",
        "/_/store?at=/team-ab",
        "/_/sql/database?at=/team-s",
        "/_/modules/logs",
    ] {
        let response = fixture.send_as_operator(fixture.admin, &format!("GET {target}"), "");
        assert!(String::from_utf8_lossy(&response.body).contains(MARKER), "{target}");
    }
}

#[test]
fn module_routes_enforce_token_scope() {
    let mut fixture = Fixture::start();
    let _node = fixture.add_certificate_caller();
    let before = fixture.protected();
    let mut targets = vec![("b.example", "/get/secret".to_owned()), ("b.example", "/put/secret".into())];
    for foreign in [
        "/kv/secret",
        "/kv?limit=9",
        "/team-ab/kv/secret",
        "/team-ab/_/client.js",
        "/team-s/db/query?q=select+*+from+secrets",
        "/team-b/get/secret",
        "/team-b/put/secret",
    ] {
        for before in [
            "",
            "/",
            "/team-a/..",
            "/team-a/%2E%2e",
            "/team-a/sub/../..",
            "/team-a%2F..",
            "/team-a;",
            "/_/..",
            "/TEAM-A/..",
        ] {
            targets.push(("localhost", format!("{before}{foreign}")));
        }
        targets.extend([("a.example", foreign.to_owned()), ("a.example", format!("/..{foreign}"))]);
    }
    for (caller, transport) in fixture.callers.iter().flat_map(|caller| {
        Transport::ALL.into_iter().chain(Transport::SUBSCRIPTIONS).map(move |transport| (caller, transport))
    }) {
        let send = |method: &str, host: &str, target: &str| {
            let call = Call::new(&format!("{method} {target}"), if method == "GET" { "" } else { "changed" });
            let response = transport.send(
                caller.tunnels.map_or(fixture.client, |[client, _]| client),
                &call.with_header("host", host).with_token(caller.token.as_deref()),
            );
            caller.check(&response, &format!("{method} {host}{target} by {transport:?}"));
            response
        };
        let methods =
            if matches!(transport, Transport::WebSocket | Transport::Grpc) { &["POST"][..] } else { &["GET", "PUT"] };
        for (method, (host, target)) in
            methods.iter().flat_map(|method| targets.iter().map(move |target| (method, target)))
        {
            send(method, host, target);
        }
        // The same entrance works within the scope.
        let own = send(methods[0], "localhost", "/team-a/kv/secret");
        let is_rejected = matches!(own.status, 401 | 403) || matches!(own.header("grpc-status"), Some("7" | "16"));
        let is_authorized = caller.has_in_scope("/team-a") && (transport != Transport::Grpc || caller.role != "read");
        assert_eq!(!is_rejected, is_authorized, "{} by {transport:?}: {own}", caller.name);
    }
    assert_eq!(fixture.protected(), before);
}

#[test]
fn an_invalid_or_revoked_token_grants_no_access() {
    let fixture = Fixture::start();
    let revoked = fixture.cluster.token("former", "admin", "/");
    fixture.cluster.cli(&["token", "revoke", "former"]);
    fixture.cluster.wait_applied(&fixture.operator);
    // A wrong token is rejected after a second, and the admin port lets only some wait for that.
    let rows =
        CLIENT_PORT.iter().map(|row| (fixture.client, row)).chain(ADMIN_PORT.iter().map(|row| (fixture.admin, row)));
    let rows: Vec<_> = rows.zip([&revoked, "raftlet_wrong"].into_iter().cycle()).collect();
    for some in rows.chunks(13) {
        std::thread::scope(|scope| {
            for ((port, (route, rule)), token) in some {
                scope.spawn(move || {
                    let response = Transport::Http1
                        .send(*port, &Call::new(&route.replace(['{', '}'], ""), "").with_token(Some(token)));
                    assert_eq!(response.status, if *rule == Public { 200 } else { 401 }, "{route}");
                });
            }
        });
    }
}

#[test]
fn a_tenant_keeps_its_limits_and_its_tokens_are_listed() {
    let fixture = Fixture::start();
    let cluster = &fixture.cluster;
    let tenant = format!("Bearer {}", fixture.callers[3].token.as_ref().expect("the tenant's"));
    let kv = std::fs::read(paths::guest("kv")).expect("the module");
    let change = |target: &str, body: &[u8]| {
        Client::new(fixture.admin).request("POST", target, &[("authorization", &tenant)], body).expect("a response")
    };
    let limit = |response: Response| response.json()["module"]["limits"]["store_bytes_max"].clone();
    for (route, body) in [("/_/modules", &kv), ("/_/modules/restore", &fixture.backup)] {
        let at_new_path = change(&format!("{route}?at=/team-a/new"), body);
        assert!(at_new_path.status == 409 && at_new_path.to_string().contains("cluster's operators"), "{at_new_path}");
        let output = cluster.cli(&["module", "remove", "--at", "/team-a"]);
        assert!(output.contains("retained") && output.contains("reader, tenant, writer"), "{output}");
        cluster.wait_applied(&fixture.operator);
        assert_eq!(limit(change(&format!("{route}?at=/team-a"), body)), 100_000, "{route}");
    }

    // A deployment that the tenant began before the operator's new limit doesn't bring back the old one.
    std::thread::scope(|scope| {
        let operator = scope.spawn(|| {
            for bytes in (90_000..90_010).rev() {
                let lowered = fixture.send_as_operator(
                    fixture.admin,
                    &format!("POST /_/modules?at=/team-a&store_bytes_max={bytes}"),
                    "",
                );
                assert!(lowered.is_success(), "{lowered}");
                assert_eq!(limit(change("/_/modules?at=/team-a", &[])), bytes);
            }
        });
        for turn in (0..).take_while(|_| !operator.is_finished()) {
            let headers = [("authorization", &*tenant), ("raftlet-settings", &format!("{{\"TURN\":\"{turn}\"}}"))];
            Client::new(fixture.admin).request("POST", "/_/modules?at=/team-a", &headers, &[]).expect("a response");
        }
    });

    cluster.cli(&["module", "remove", "--at", "/team-a/sub"]);
    let output = cluster.cli(&["module", "remove", "--at", "/team-a", "--revoke-tokens"]);
    assert!(output.contains("revoked tokens: reader, tenant, writer") && !output.contains("give access"), "{output}");
    let output = cluster.cli(&["module", "deploy", "kv", "--at", "/team-c"]);
    assert!(output.contains("give access to this module: lodger"), "{output}");
    cluster.cli(&["module", "remove", "--at", "/team-c"]);
    assert!(
        cluster
            .cli(&["module", "deploy", "kv", "--at", "/team-c", "--revoke-tokens"])
            .contains("revoked tokens: lodger")
    );
    let tokens = cluster.cli(&["token", "list"]);
    assert!(tokens.contains("auditor") && !tokens.contains("lodger") && !tokens.contains("tenant"), "{tokens}");

    // A module's own declaration lifts no limit that an operator has set, and neither does a removal end --host-only.
    cluster.cli(&[
        "module",
        "deploy",
        "etcd",
        "--at",
        "/team-d",
        "--limit",
        "fuel_per_command=60000000",
        "--host",
        "d.example",
        "--host-only",
    ]);
    let other = cluster.token("other", "admin", "/team-d/");
    let deploy = || {
        let mut etcd = std::fs::read(paths::guest("etcd")).expect("the module");
        // A custom section, so that it is another version.
        etcd.extend([0, 2, 1, b'x']);
        let authorization = format!("Bearer {other}");
        let mut client = Client::new(fixture.admin).response_timeout(wait::blocking());
        client
            .request("POST", "/_/modules?at=/team-d", &[("authorization", &authorization)], &etcd)
            .expect("a response")
    };
    assert_eq!(deploy().json()["module"]["limits"]["fuel_per_command"], 60_000_000);
    cluster.cli(&["module", "remove", "--at", "/team-d"]);
    cluster.wait_applied(&other);
    assert!(deploy().to_string().contains("--host-only"));

    // The next tenant at a path doesn't get the log lines of the last one.
    let next = cluster.token("next", "admin", "/team-b/");
    let has_marker = || {
        let lines = Transport::Http1.send(fixture.admin, &Call::new("GET /_/modules/logs", "").with_token(Some(&next)));
        String::from_utf8_lossy(&lines.body).contains(MARKER)
    };
    assert!(has_marker());
    cluster.cli(&["module", "remove", "--at", "/team-b"]);
    cluster.cli(&["module", "deploy", "kv", "--at", "/team-b"]);
    cluster.wait_applied(&next);
    assert!(!has_marker());

    // The retained limits are in snapshots.
    let Fixture { mut cluster, .. } = fixture;
    cluster.cli(&["snapshot", "save", cluster.directory().join("all.snapshot").to_str().expect("text")]);
    cluster.terminate(1);
    cluster.restart(1);
    wait::until("the operator deploys", wait::LONG, || {
        cluster.try_cli(&["module", "deploy", "kv", "--at", "/team-a"]).status.success().then_some(())
    });
    let modules: Value = serde_json::from_str(&cluster.cli(&["module", "list", "--json"])).expect("JSON");
    assert_eq!(modules[1]["limits"]["store_bytes_max"], 90_000, "{}", modules[1]);
}
