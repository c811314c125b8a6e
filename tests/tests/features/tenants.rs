//! Modules of mutually distrusting tenants on a cluster that requires tokens: a tenant's access ends on every node when
//! it should, and no request is routed to another tenant's module.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use raftlet_tests::cluster::Options;
use raftlet_tests::process::run;
use raftlet_tests::{Client, Cluster, wait};
use serde_json::{Value, json};

fn start(more: &[&str]) -> Cluster {
    let args = [&["--tokens", "--admin-listen", "127.0.0.1:0"], more].concat();
    Cluster::start_with(3, Options { args: args.into_iter().map(Into::into).collect(), ..Options::default() })
}

/// Retries an operator's command until it succeeds, because the leader may just have changed.
fn cli(cluster: &Cluster, command: &[&str]) -> String {
    let dir = cluster.data(1);
    let command = [command, &["--dir", dir.to_str().expect("a plain path")]].concat();
    let mut last = None;
    let done = wait::poll(wait::LONG, || {
        let done = run(&command, wait::LONG);
        // An earlier attempt may have succeeded without a response.
        let is_done = done.status.success()
            || done.stderr.contains("there is no")
            || done.stderr.contains("no module is deployed at");
        let stdout = done.stdout.clone();
        last = Some(done);
        is_done.then_some(stdout)
    });
    done.unwrap_or_else(|| panic!("{command:?}: {last:?}"))
}

#[test]
fn log_lines_name_their_module() {
    let cluster = start(&[]);
    let hostile = raftlet_tests::paths::guest("hostile");
    for at in ["/team-a", "/team-b"] {
        cli(&cluster, &["module", "deploy", hostile.to_str().expect("text"), "--at", at]);
    }
    let token = cli(&cluster, &["token", "create", "--name", "a", "--role", "write"]);
    let access = format!("Bearer {}", token.trim());
    let response = cluster.client(1).request("POST", "/team-b/log", &[("authorization", &access)], b"the line of b");
    assert_eq!(response.expect("an answer").status, 204);
    let logs = cli(&cluster, &["module", "logs"]);
    let line = logs.lines().find(|line| line.contains("the line of b")).expect("it is there");
    assert!(line.contains("at=\"/team-b\""), "{line}");
}

/// A module's private values: two random numbers, a derived key and a seed.
fn private_values(cluster: &Cluster, node: u64, method: &str, path: &str) -> [String; 4] {
    let body = wait::until("the module answers", wait::LONG, || {
        let reply = cluster.client(node).request(method, path, &[], b"").ok()?;
        (reply.status == 200).then(|| String::from_utf8(reply.body).expect("text"))
    });
    let lines: Vec<String> = body.lines().map(Into::into).collect();
    lines.try_into().expect("four lines")
}

#[test]
fn random_numbers_and_derived_keys_differ_between_modules() {
    let mut cluster = Cluster::start_with(
        3,
        Options { args: vec!["--admin-listen".into(), "127.0.0.1:0".into()], ..Options::default() },
    );
    let hostile = raftlet_tests::paths::guest("hostile");
    let deploy = |at| cli(&cluster, &["module", "deploy", hostile.to_str().expect("text"), "--at", at]);
    deploy("/team-a");
    deploy("/team-b");
    let [a, b, again] =
        ["/team-a/own", "/team-b/own", "/team-a/own"].map(|path| private_values(&cluster, 1, "POST", path));
    let random_values: BTreeSet<&String> = [&a, &b, &again]
        .into_iter()
        .flat_map(|private_values| [&private_values[0], &private_values[1], &private_values[3]])
        .collect();
    assert_eq!(random_values.len(), 9, "{random_values:?}");
    assert!(a[2] == again[2] && a[2] != b[2]);
    for node in cluster.ids() {
        let stored = cluster.client(node).get("/team-a/get/own").expect("an answer");
        assert_eq!(
            String::from_utf8_lossy(&stored.body).trim_end(),
            again.join("\n"),
            "node {node} has computed the same"
        );
        let [queried, other] = [(); 2].map(|()| private_values(&cluster, node, "GET", "/team-a/own"));
        assert!(
            queried[0] != other[0] && queried[0] != again[0] && queried[3] != other[3],
            "node {node}: {queried:?} {other:?}"
        );
        assert_eq!(queried[2], a[2], "node {node}");
    }
    // The key differs for the next tenant, and for all modules after a rotation of the cluster key.
    cli(&cluster, &["module", "remove", "--at", "/team-b"]);
    deploy("/team-b");
    assert_ne!(private_values(&cluster, 2, "GET", "/team-b/own")[2], b[2]);
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(private_values(&cluster, 3, "GET", "/team-a/own")[2], a[2], "after a restart");
    cli(&cluster, &["node", "rekey"]);
    let renewed: Vec<String> = cluster
        .ids()
        .map(|node| {
            wait::until("the node has the new secret", wait::LONG, || {
                Some(private_values(&cluster, node, "GET", "/team-a/own")[2].clone()).filter(|key| *key != a[2])
            })
        })
        .collect();
    assert!(renewed.iter().all(|key| *key == renewed[0]));
    cluster.wait_converged();
    let backup = cluster.data(1).with_extension("backup").to_str().expect("text").to_owned();
    cli(&cluster, &["snapshot", "save", &backup]);
    let mut restored = Cluster::prepare(1, Options::default());
    let mut args = restored.arguments(1, false);
    args.extend(["--restore", &backup].map(Into::into));
    restored.restart_with_args(1, &args);
    restored.wait_ready(1);
    assert_ne!(private_values(&restored, 1, "GET", "/team-a/own")[2], renewed[0]);
}

#[test]
fn a_tenants_operator_can_access_only_its_own_module() {
    let cluster = start(&[]);
    let etcd = |at| cli(&cluster, &["module", "deploy", "etcd", "--at", at]);
    etcd("/team-b");
    let token = |role, path, name| {
        let made = cli(&cluster, &["token", "create", "--name", name, "--role", role, "--path", path]);
        made.trim().to_owned()
    };
    let operator_token = token("admin", "/team-a/", "a-boss");
    let status = wait::until("the node knows the token", wait::LONG, || {
        let headers = [("authorization", &*format!("Bearer {operator_token}"))];
        cluster.client(1).request("GET", "/_/status", &headers, b"").ok().filter(|page| page.status == 200)
    });
    let admin = status.json()["admin_address"].as_str().expect("it has one").to_owned();
    let tenant_cli =
        |command: &[&str]| run(&[command, &["--admin", &admin, "--token", &operator_token]].concat(), wait::LONG);
    let assert_succeeds = |command: &[&str]| {
        wait::until("it is done", wait::LONG, || {
            Some(tenant_cli(command)).filter(|assert_succeeds| assert_succeeds.status.success())
        })
        .stdout
    };
    let assert_fails = |command: &[&str], reason: &str| {
        let assert_fails = tenant_cli(command);
        assert!(
            !assert_fails.status.success() && assert_fails.stderr.contains(reason),
            "{command:?}: {assert_fails:?}"
        );
    };
    assert_succeeds(&["module", "deploy", "kv", "--at", "/team-a"]);
    assert_succeeds(&["module", "deploy", "kv", "--at", "/team-a", "--set", "A=b"]);
    for (command, reason) in [
        (&["module", "deploy", "kv", "--at", "/team-b"][..], "--at /team-a"),
        (&["module", "deploy", "kv"], "--at /team-a"),
        (&["module", "deploy", "kv", "--at", "/team-a/more"], "only the cluster's operators"),
        (&["module", "deploy", "kv", "--at", "/team-a", "--public"], "operators of the whole cluster"),
        (
            &["module", "deploy", "kv", "--at", "/team-a", "--limit", "fuel_per_command=1"],
            "operators of the whole cluster",
        ),
        (&["module", "remove", "--at", "/team-a"], "operators of the whole cluster"),
        (&["token", "list"], "operators of the whole cluster"),
        (&["node", "rekey"], "operators of the whole cluster"),
        (&["snapshot", "save", "never.snapshot"], "--at /team-a"),
        (&["snapshot", "save", "never.snapshot", "--at", "/team-b"], "--at /team-a"),
    ] {
        assert_fails(command, reason);
    }
    assert_fails(&["cluster", "status"], "--url");
    let removal = tenant_cli(&["module", "remove", "--at", "/team-a/absent"]);
    assert!(!removal.stderr.contains("modules for --at"), "no other path would help: {removal:?}");
    let writer = token("write", "/", "writer");
    put(&cluster, &writer, "/team-a/kv/a", "as it was");
    let file = cluster.data(1).with_extension("of-a").to_str().expect("text").to_owned();
    assert_succeeds(&["snapshot", "save", &file, "--at", "/team-a", "--force"]);
    let as_cluster = run(&["snapshot", "restore", &file, "--id", "1", "--dir", &format!("{file}.cluster")], wait::LONG);
    assert!(as_cluster.stdout.contains("a backup of the module at /team-a only"), "{as_cluster:?}");
    assert!(!fs::read(&file).expect("it is saved").windows(7).any(|part| part == b"/team-b"));
    put(&cluster, &writer, "/team-a/kv/a", "a mistake");
    put(&cluster, &writer, "/team-a/kv/b", "a mistake");
    assert_succeeds(&["module", "restore", &file, "--at", "/team-a"]);
    assert_fails(&["module", "restore", &file, "--at", "/team-b"], "--at /team-a");
    let rejection = run(
        &["module", "restore", &file, "--at", "/team-b", "--dir", cluster.data(1).to_str().expect("text")],
        wait::LONG,
    );
    assert!(
        rejection.stderr.contains("the backup belongs to") && rejection.stderr.contains("\"etcd\""),
        "{rejection:?}"
    );
    cli(&cluster, &["module", "restore", &file, "--at", "/copy"]);
    for node in cluster.ids() {
        let mut client = cluster.client(node);
        let mut get = |path: &str| {
            wait::until("it is answered", wait::LONG, || {
                let headers = [("authorization", &*format!("Bearer {writer}"))];
                client.request("GET", path, &headers, b"").ok().filter(|reply| reply.status < 500)
            })
        };
        assert_eq!(get("/team-a/kv/a").body, b"as it was", "node {node}");
        assert_eq!((get("/team-a/kv/b").status, get("/copy/kv/a").body), (404, b"as it was".to_vec()), "node {node}");
    }
    let modules: Value = serde_json::from_str(&assert_succeeds(&["module", "list", "--json"])).expect("JSON");
    assert_eq!(modules.as_array().map(Vec::len), Some(1), "{modules}");
    let reader = token("read", "/team-b/", "b-reader");
    for path in ["/_/status", "/_/metrics", "/_/openapi.json", "/_/overview"] {
        let page = wait::until("the node knows the token", wait::LONG, || {
            let headers = [("authorization", &*format!("Bearer {reader}"))];
            cluster.client(2).request("GET", path, &headers, b"").ok().filter(|page| page.status == 200)
        });
        let text = String::from_utf8_lossy(&page.body);
        assert!(text.contains("/team-b") && !text.contains("/team-a"), "{path}: {text}");
    }
}

#[test]
fn full_module_can_be_emptied_without_affecting_others() {
    const QUOTA_BYTES: usize = 200_000;
    let cluster = start(&[]);
    let limit = format!("store_bytes_max={QUOTA_BYTES}");
    for (module, at) in [("kv", "/team-a"), ("etcd", "/team-e")] {
        cli(&cluster, &["module", "deploy", module, "--at", at, "--public", "--limit", &limit]);
    }
    cli(&cluster, &["module", "deploy", "kv", "--at", "/team-b", "--public"]);
    let request = |method: &str, path: &str, body: &str| {
        wait::until("it is answered", wait::LONG, || {
            let reply = cluster.client(1).request(method, path, &[], body.as_bytes()).ok()?;
            (reply.status != 503).then_some(reply)
        })
    };
    let value = "v".repeat(QUOTA_BYTES / 10);
    let fill =
        |path: &str| (0..20).map(|at| request("PUT", &format!("{path}/kv/{at}"), &value).status).collect::<Vec<_>>();
    let filled = fill("/team-a");
    assert!(filled[0] < 300 && filled[19] == 507, "{filled:?}");
    let rejected = request("PUT", "/team-a/kv/19", &value).json();
    assert_eq!((&rejected["type"], &rejected["outcome"]), (&json!("/_/problems/store-full"), &json!("rejected")));
    assert!(fill("/team-b").iter().all(|status| *status < 300));
    assert!(request("DELETE", "/team-a/kv/0", "").is_success() && request("PUT", "/team-a/kv/0", "small").is_success());

    let etcd = |call: &str, body: Value| request("POST", &format!("/team-e/v3/kv/{call}"), &body.to_string());
    let responses = (0..20).map(|at| etcd("put", json!({ "key": format!("a{at:03}"), "value": value })));
    let rejected = responses.filter(|reply| reply.status != 200).collect::<Vec<_>>();
    let last = rejected.last().expect("it is full");
    assert!(last.json()["code"] == 8, "not gRPC's RESOURCE_EXHAUSTED: {last}");
    let deleted = etcd("deleterange", json!({ "key": "AA==", "range_end": "AA==" }));
    assert_eq!(deleted.status, 200, "deletions have room: {deleted}");
    let revision = deleted.json()["header"]["revision"].clone();
    assert_eq!(etcd("compaction", json!({ "revision": revision, "physical": true })).status, 200);
    wait::until("there is room again", wait::LONG, || {
        (etcd("put", json!({ "key": "AAAA", "value": value })).status == 200).then_some(())
    });
    // The limit stays with the path.
    cli(&cluster, &["module", "deploy", "kv", "--at", "/team-a", "--set", "A=b"]);
    let modules: Value = serde_json::from_str(&cli(&cluster, &["module", "list", "--json"])).expect("JSON");
    let limits: Vec<&Value> =
        modules.as_array().expect("a list").iter().map(|module| &module["limits"]["store_bytes_max"]).collect();
    assert_eq!(limits, [&Value::Null, &json!(QUOTA_BYTES), &Value::Null, &json!(QUOTA_BYTES)]);
}

/// Whether a file in this directory has these bytes.
fn any_file_contains(directory: &Path, text: &str) -> bool {
    let has = |path: &Path| fs::read(path).is_ok_and(|bytes| memchr::memmem::find(&bytes, text.as_bytes()).is_some());
    let mut directories: Vec<PathBuf> = vec![directory.into()];
    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).expect("it is there").flatten() {
            let path = entry.path();
            if path.is_dir() {
                directories.push(path);
            } else if has(&path) {
                return true;
            }
        }
    }
    false
}

#[test]
fn password_is_never_stored_in_plain_text() {
    let cluster = start(&[]);
    cli(&cluster, &["module", "deploy", "etcd", "--at", "/team-a", "--public"]);
    let json = [("content-type", "application/json")];
    let post = |node: u64, path: &str, headers: &[(&str, &str)], body: String| {
        wait::until("it is answered", wait::LONG, || {
            let reply = cluster.client(node).request("POST", path, headers, body.as_bytes()).ok()?;
            (reply.status < 500).then_some(reply)
        })
    };
    let password = "Correct-Horse-Battery-77";
    let add = |name: &str| json!({ "name": name, "password": password }).to_string();
    let keyed = [json[0], ("idempotency-key", "first")];
    for node in cluster.ids() {
        let reply = post(node, "/team-a/v3/auth/user/add", &keyed, add("ann"));
        assert_eq!(
            reply.status, 200,
            "a repetition gets the first answer, though each step makes another hash: {reply}"
        );
    }
    assert_eq!(post(1, "/team-a/v3/auth/user/add", &json, add("ann")).status, 400, "there is one");
    let line = |path: &str, body: String| json!({ "method": "POST", "path": path, "body": body }).to_string() + "\n";
    let lines = line("/team-a/v3/auth/user/add", "no JSON".into())
        + &line("/team-a/v3/auth/user/add", add("bob"))
        + &line("/team-a/v3/kv/put", json!({ "key": "a2V5", "value": "bWFya2Vk" }).to_string());
    let token = cli(&cluster, &["token", "create", "--name", "a", "--role", "write"]);
    let access = format!("Bearer {}", token.trim());
    let batch = post(2, "/_/batch", &[("content-type", "application/x-ndjson"), ("authorization", &access)], lines);
    let text = String::from_utf8_lossy(&batch.body);
    let statuses: Vec<u64> = text
        .lines()
        .map(|line| serde_json::from_str::<Value>(line).expect("JSON")["status"].as_u64().expect("one"))
        .collect();
    assert_eq!(statuses, [400, 200, 200], "{text}");
    cli(&cluster, &["snapshot", "save", cluster.data(1).with_extension("saved").to_str().expect("text")]);
    for node in cluster.ids() {
        wait::until("the log can be read so", wait::LONG, || {
            any_file_contains(&cluster.data(node), "bWFya2Vk").then_some(())
        });
        assert!(!any_file_contains(&cluster.data(node), password), "node {node}");
    }
}

/// Server-sent events from one node.
struct Events(BufReader<TcpStream>);

impl Events {
    fn follow(node: SocketAddr, path: &str, token: &str) -> Events {
        let mut socket = TcpStream::connect(node).expect("the node is there");
        socket.set_read_timeout(Some(wait::blocking())).expect("a socket has one");
        let authorization = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
        write!(socket, "GET {path} HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n{authorization}\r\n")
            .expect("it is sent");
        let mut events = Events(BufReader::new(socket));
        events.until("data: ");
        events
    }

    /// The next line with this prefix.
    fn until(&mut self, begin: &str) -> String {
        loop {
            let mut line = String::new();
            let read = self.0.read_line(&mut line).expect("something comes");
            assert!(read > 0, "it ended before {begin:?}");
            if line.starts_with(begin) {
                return line;
            }
        }
    }
}

fn put(cluster: &Cluster, token: &str, path: &str, value: &str) {
    wait::until("it is written", wait::LONG, || {
        let headers = [("authorization", &*format!("Bearer {token}"))];
        let reply = cluster.client(1).request("PUT", path, &headers, value.as_bytes()).ok()?;
        reply.is_success().then_some(())
    });
}

#[test]
fn open_connections_close_on_every_node_when_access_ends() {
    let cluster = start(&[]);
    cli(&cluster, &["module", "deploy", "kv", "--at", "/team-a", "--public"]);
    let token = |name: &str| cli(&cluster, &["token", "create", "--name", name, "--role", "write"]).trim().to_owned();
    let (alice, operator_token) = (token("alice"), token("boss"));
    let follow = |token: &str| -> Vec<Events> {
        cluster.ids().map(|node| Events::follow(cluster.client(node).address(), "/team-a/kv/a", token)).collect()
    };
    for id in cluster.ids() {
        // Until then the public module would admit the caller as anonymous.
        wait::until("the node knows the new token", wait::LONG, || {
            let headers = [("authorization", &*format!("Bearer {alice}"))];
            (cluster.client(id).request("GET", "/kv", &headers, b"").ok()?.status == 200).then_some(())
        });
    }
    put(&cluster, &operator_token, "/team-a/kv/a", "nothing");
    let (authenticated_streams, anonymous_streams) = (follow(&alice), follow(""));
    cli(&cluster, &["token", "revoke", "alice"]);
    put(&cluster, &operator_token, "/team-a/kv/a", "first");
    for mut events in authenticated_streams {
        assert_eq!(events.until("event: "), "event: end\n");
        assert!(events.until("data: ").contains("/_/problems/unknown-caller"));
    }
    let mut anonymous_streams = anonymous_streams;
    anonymous_streams.iter_mut().for_each(|events| assert_eq!(events.until("data: "), "data: first\n"));

    cli(&cluster, &["module", "remove", "--at", "/team-a"]);
    cli(&cluster, &["module", "deploy", "kv", "--at", "/team-a", "--public=false"]);
    put(&cluster, &operator_token, "/team-a/kv/a", "secret");
    for mut events in anonymous_streams {
        let last = loop {
            let line = events.until("");
            assert!(!line.contains("secret"), "{line}");
            if line.starts_with("event: end") {
                break events.until("data: ");
            }
        };
        assert!(last.contains("is gone") || last.contains("no module"), "{last}");
    }
}

/// The etcd member URLs that a client gets when it connects with this URL.
fn members(node: &mut Client, url: &str) -> Vec<String> {
    let reply = wait::until("there is an answer", wait::LONG, || {
        let reply = node.request("POST", url, &[("content-type", "application/json")], b"{}").ok()?;
        reply.is_success().then(|| reply.json())
    });
    // Nodes learn each other's addresses when they meet.
    let member = |member: &Value| member["clientURLs"][0].as_str().unwrap_or_default().to_owned();
    reply["members"].as_array().expect("members").iter().map(member).collect()
}

#[test]
fn etcd_member_urls_match_the_url_that_the_client_used() {
    let cluster = start(&[]);
    for (path, name) in [("/team-a", "a.example"), ("/team-b", "b.example")] {
        cli(&cluster, &["module", "deploy", "etcd", "--at", path, "--public", "--host", name]);
    }
    for id in cluster.ids() {
        let mut node = cluster.client(id);
        let node_urls = cluster.addresses().iter().map(|node| format!("http://{node}/team-b")).collect();
        for (url, expected) in [
            ("http://a.example:2379/v3/cluster/member/list", vec!["http://a.example:2379".to_owned(); 3]),
            ("http://b.example/v3/cluster/member/list", vec!["http://b.example".to_owned(); 3]),
            ("/team-b/v3/cluster/member/list", node_urls),
        ] {
            wait::until("all members are known", wait::LONG, || (members(&mut node, url) == expected).then_some(()));
        }
    }
}

#[test]
fn a_node_accepts_the_host_name_of_its_client_url() {
    let cluster = start(&["--client-url", "http://node.example:8080"]);
    let status = |host: &str| cluster.client(1).get(&format!("http://{host}/_/health")).expect("an answer").status;
    assert_eq!([status("node.example"), status("node.example.:8080"), status("other.example")], [200, 200, 403]);
}

#[test]
fn host_only_module_is_not_served_by_path() {
    let cluster = start(&[]);
    let deploy = ["module", "deploy", "kv", "--at", "/own", "--public", "--host", "own.example", "--host-only"];
    cli(&cluster, &deploy);
    for id in cluster.ids() {
        let mut node = cluster.client(id);
        let mut status = |target: &str| node.get(target).expect("an answer").status;
        wait::until("the node has the module", wait::LONG, || (status("http://own.example/kv") == 200).then_some(()));
        assert_eq!(status("/own/kv"), 403);
    }
    assert!(cli(&cluster, &["module", "list"]).contains("/own is served only through its host name"));
    let listed: Value = serde_json::from_str(&cli(&cluster, &["module", "list", "--json"])).expect("JSON");
    let own = listed.as_array().expect("modules").iter().find(|module| module["path"] == "/own").expect("it is there");
    assert_eq!((&own["hosts"], &own["host_only"]), (&json!(["own.example"]), &json!(true)));
}
