//! Authentication and authorization on real nodes: TLS with the cluster's certificates, tokens, and anonymous access.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftlet_client::{Client, Error};
use raftlet_tests::node::Node;
use raftlet_tests::ports::Reserved;
use raftlet_tests::process::{Finished, Process, Signal, run};
use raftlet_tests::{paths, prerequisites, wait};

const TIMEOUT: Duration = wait::LONG;

/// A cluster of one node.
struct SingleNode {
    node: Node,
    directory: tempfile::TempDir,
}

impl SingleNode {
    fn start(host: &str, more: &[&str]) -> SingleNode {
        let directory = tempfile::tempdir().expect("a directory");
        let mut node = Node::new(directory.path(), "node");
        node.host = host.parse().expect("an IP address");
        node.run(&[&["--bootstrap", &format!("--admin-listen={host}:0")], more].concat());
        let node = SingleNode { node, directory };
        wait::until("the node is ready", TIMEOUT, || {
            let status = node.raftlet(&["cluster", "status", "--json"]);
            // The CA certificate is written during the bootstrap.
            (status.stdout.contains("\"role\":\"leader\"") && node.dir().join("ca.pem").exists()).then_some(())
        });
        node
    }

    fn address(&self) -> std::net::SocketAddr {
        self.node.listen.address()
    }

    fn dir(&self) -> std::path::PathBuf {
        self.directory.path().join("node")
    }

    /// A command that finds the node by its directory.
    fn raftlet(&self, command: &[&str]) -> Finished {
        let dir: &Path = &self.dir();
        run(&[command, &["--dir", dir.to_str().expect("a plain path")]].concat(), TIMEOUT)
    }

    fn client(&self, token: &str) -> Client {
        let authority = fs::read(self.dir().join("ca.pem")).expect("the authority");
        let client = Client::builder([format!("https://{}", self.address())]).authorities(authority);
        let client = if token.is_empty() { client } else { client.token(token) };
        client.deadline(wait::blocking()).build().expect("a client")
    }
}

fn status(response: Result<raftlet_client::Reply, Error>) -> u16 {
    match response {
        Ok(reply) => reply.status(),
        Err(Error::Rejected(rejection)) => rejection.status.unwrap_or(0),
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn a_token_grants_its_role_and_path_until_it_is_revoked() {
    let node = SingleNode::start("127.0.0.1", &["--tls", "--tokens"]);
    let made = node.raftlet(&["token", "create", "--name", "ci", "--role", "write", "--path", "/kv/ci/"]);
    let token = made.stdout.trim().to_owned();
    assert!(token.starts_with("raftlet_"), "{made:?}");
    let again = node.raftlet(&["token", "create", "--name", "ci", "--role", "read"]);
    assert!(!again.status.success() && again.stderr.contains("already"), "{again:?}");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let ci = node.client(&token);
        assert_eq!(status(ci.put("/kv/ci/a", "1").await), 201);
        assert_eq!(status(ci.get("/kv/ci/a").await), 200);
        assert_eq!(status(ci.put("/kv/other", "1").await), 403);
    });
    // Without a slash at its end, a path means whole segments all the same.
    let team = node.raftlet(&["token", "create", "--name", "team", "--role", "write", "--path", "/kv/team-1"]).stdout;
    runtime.block_on(async {
        let team = node.client(team.trim());
        assert_eq!(status(team.put("/kv/team-1", "1").await), 201);
        assert_eq!(status(team.put("/kv/team-1/a", "1").await), 201);
        assert_eq!(status(team.put("/kv/team-10", "1").await), 403);
    });
    let none =
        node.raftlet(&["token", "create", "--name", "none", "--role", "read", "--path", "/kv?prefix=a&role=admin"]);
    assert!(!none.status.success() && none.stderr.contains("can't contain '?'"), "{none:?}");
    let load = node.raftlet(&["token", "create", "--name", "load", "--role", "write"]).stdout;
    let (url, ca) = (format!("https://{}", node.address()), node.dir().join("ca.pem"));
    for client in ["batched", "direct"] {
        let secured = ["--token", load.trim(), "--ca", ca.to_str().expect("a plain path")];
        let bench = ["bench", "--url", &url, "--client", client, "--ops", "500", "--clients", "5", "--verify"];
        let done = run(&[&bench[..], &secured].concat(), TIMEOUT);
        assert!(done.status.success(), "{}", done.stderr);
    }
    // A client with the new file trusts nodes with old and with new certificates.
    let before = fs::read_to_string(&ca).expect("the authority");
    assert!(node.raftlet(&["node", "rekey"]).status.success());
    wait::until("the file has both authorities", TIMEOUT, || {
        let now = fs::read_to_string(&ca).ok()?;
        (now != before && now.matches("BEGIN CERTIFICATE").count() == 2).then_some(())
    });
    assert_eq!(status(runtime.block_on(async { node.client(&token).get("/kv/ci/a").await })), 200);
    for authorities in 3..5 {
        assert!(node.raftlet(&["node", "rekey"]).status.success());
        wait::until("the file has the new authority too", TIMEOUT, || {
            (fs::read_to_string(&ca).ok()?.matches("BEGIN CERTIFICATE").count() == authorities).then_some(())
        });
        assert_eq!(status(runtime.block_on(async { node.client(&token).get("/kv/ci/a").await })), 200);
    }
    let list = node.raftlet(&["token", "list"]).stdout;
    assert!(list.contains("/kv/ci/") && list.contains("/kv/team-1 ") && !list.contains(&token), "{list}");
    let backup = node.directory.path().join("backup");
    assert!(node.raftlet(&["snapshot", "save", backup.to_str().unwrap()]).status.success());
    assert!(node.raftlet(&["token", "revoke", "ci"]).status.success());
    runtime.block_on(async {
        assert_eq!(status(node.client(&token).put("/kv/ci/a", "2").await), 401);
        assert_eq!(status(node.client("").get("/kv/ci/a").await), 401);
    });
}

#[test]
fn a_public_module_needs_no_token() {
    let node = SingleNode::start("127.0.0.1", &["--tokens"]);
    let put_status =
        |target: &str| raftlet_tests::Client::new(node.address()).put(target, b"1").expect("an answer").status;
    assert_eq!(put_status("/kv/a"), 401);
    wait::until("the node is ready", TIMEOUT, || {
        let ready = raftlet_tests::Client::new(node.address()).get("/_/ready").ok()?;
        (ready.status == 200).then_some(())
    });
    let deploy = |more: &[&str]| {
        let deployed = node.raftlet(&[&["module", "deploy", "kv"], more].concat());
        assert!(deployed.status.success(), "{deployed:?}");
    };
    deploy(&["--at", "/open", "--public", "--host", "open.example"]);
    assert_eq!([put_status("/open/kv/a"), put_status("http://open.example/kv/b")], [201, 201]);
    assert_eq!([put_status("/kv/a"), put_status("/_/batch")], [401, 401]);
    assert!(node.raftlet(&["module", "list"]).stdout.contains("/open is public"));
    let client = |module: &str| {
        let response = raftlet_tests::Client::new(node.address()).get(&format!("{module}/_/client.js"));
        response.expect("an answer").status
    };
    assert_eq!([client("/open"), client("http://open.example"), client("")], [200, 200, 401]);
    deploy(&["--public"]);
    assert_eq!([client(""), put_status("/_/batch")], [200, 401]);
    deploy(&["--public=false"]);
    deploy(&["--at", "/open", "--public=false"]);
    assert_eq!([put_status("/open/kv/a"), put_status("http://open.example/kv/b")], [401, 401]);
}

/// Certificates as openssl makes them.
fn openssl(directory: &Path, arguments: &str) {
    prerequisites::require(&[prerequisites::OPENSSL]);
    let made =
        Command::new("openssl").args(arguments.split(' ')).current_dir(directory).output().expect("openssl starts");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
}

#[test]
fn a_client_may_renew_its_certificate() {
    prerequisites::require(&[prerequisites::CURL]);
    let files = tempfile::tempdir().expect("a directory");
    let directory = files.path();
    let key = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    openssl(directory, &format!("req -x509 {key} -keyout ca.key -out ca.pem -subj /CN=ours -days 30"));
    let sign = |file: &str, name: &str| {
        let subject = format!("-subj /O=example/CN={name} -addext subjectAltName=DNS:{file}.example");
        openssl(directory, &format!("req {key} -keyout {file}.key -out {file}.csr {subject}"));
        let signed = "-CA ca.pem -CAkey ca.key -copy_extensions copyall -days 7";
        openssl(directory, &format!("x509 -req -in {file}.csr -out {file}.pem {signed}"));
    };
    let node = SingleNode::start(
        "127.0.0.1",
        &["--tls", "--tokens", "--client-ca", directory.join("ca.pem").to_str().expect("plain")],
    );
    let status = |file: &str, path: &str| {
        let url = format!("https://{}{path}", node.address());
        let authority = node.dir().join("ca.pem");
        let output = Command::new("curl")
            .args(["--silent", "--output", "/dev/null", "--write-out", "%{http_code}", "--upload-file", "ca.pem"])
            .args(["--cert", &format!("{file}.pem"), "--key", &format!("{file}.key"), &url])
            .arg("--cacert")
            .arg(authority)
            .current_dir(directory)
            .output();
        String::from_utf8(output.expect("curl starts").stdout).expect("digits")
    };
    sign("first", "app");
    assert_eq!(status("first", "/kv/app/a"), "401", "the authority alone lets nobody in");
    let create =
        ["token", "create", "--name", "app", "--role", "write", "--path", "/kv/app", "--certificate-name", "app"];
    let made = node.raftlet(&create);
    assert!(made.status.success(), "{made:?}");
    sign("renewed", "app");
    sign("other", "other");
    assert_eq!(["first", "renewed", "other"].map(|file| status(file, "/kv/app/a")), ["201", "204", "401"]);
    assert_eq!(status("renewed", "/kv/apple"), "403");
    assert!(node.raftlet(&["token", "revoke", "app"]).status.success());
    assert_eq!(status("renewed", "/kv/app/a"), "401");
}

#[test]
fn a_non_loopback_address_requires_tls_and_tokens_by_default() {
    let node = SingleNode::start("0.0.0.0", &[]);
    let plain = raftlet_tests::Client::new(node.address()).get("/kv/a").expect("an answer");
    assert!(plain.status == 400 && String::from_utf8_lossy(&plain.body).contains("HTTPS"), "{plain}");
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    assert_eq!(runtime.block_on(async { status(node.client("").get("/kv/a").await) }), 401);
    assert!(node.raftlet(&["module", "list"]).stdout.contains("kv"));
    let open = SingleNode::start("0.0.0.0", &["--insecure"]);
    wait::until("anybody can write", TIMEOUT, || {
        raftlet_tests::Client::new(open.address()).put("/kv/a", b"1").ok()?.is_success().then_some(())
    });
}

/// With the files of `examples/monitoring`, of which only the addresses are other ones.
#[test]
fn prometheus_scrapes_metrics_over_tls() {
    prerequisites::require(&[prerequisites::PROMETHEUS]);
    let node = SingleNode::start("127.0.0.1", &["--tls", "--tokens"]);
    let made = node.raftlet(&["token", "create", "--name", "prometheus", "--role", "read"]);
    let directory = node.directory.path();
    fs::write(directory.join("token"), made.stdout.trim()).expect("written");
    fs::copy(node.dir().join("ca.pem"), directory.join("ca.pem")).expect("copied");
    let examples = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/monitoring");
    fs::copy(examples.join("alerts.yml"), directory.join("alerts.yml")).expect("copied");
    let config = fs::read_to_string(examples.join("prometheus.yml")).expect("a file");
    let config = config
        .replace(r#""localhost:8080", "localhost:8081", "localhost:8082""#, "")
        .replace(r#""10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080""#, &format!("\"{}\"", node.address()));
    assert!(!config.contains(":808"), "it asks nobody but this node: {config}");
    fs::write(directory.join("prometheus.yml"), format!("global: {{ scrape_interval: 1s }}\n{config}"))
        .expect("written");
    let port = Reserved::any().expect("a free port");
    let args = [
        format!("--config.file={}", directory.join("prometheus.yml").display()),
        format!("--storage.tsdb.path={}", directory.join("metrics").display()),
        format!("--web.listen-address={}", port.address()),
    ];
    let _prometheus = Process::start_binary(
        Path::new("prometheus"),
        "prometheus",
        directory,
        &args.map(Into::into),
        &[],
        Signal::KILL,
    );
    wait::until("Prometheus has the node's metrics", TIMEOUT, || {
        let response = raftlet_tests::Client::new(port.address()).get("/api/v1/query?query=raftlet_ready").ok()?;
        // 503 while it starts.
        let metrics = (response.status == 200).then(|| response.json())?;
        let found = &metrics["data"]["result"][0];
        (found["metric"]["cluster"] == "shop" && found["value"][1] == "1").then_some(())
    });
}

#[test]
fn a_module_sees_the_groups_of_a_token() {
    let module = paths::guest("counter2");
    let node = SingleNode::start("127.0.0.1", &["--tokens", "--module", module.to_str().expect("a plain path")]);
    let create = |name: &str, groups: &[&str]| {
        node.raftlet(&[&["token", "create", "--name", name, "--role", "read"], groups].concat())
    };
    let made = create("ann", &["--group", "staff", "--group", "refunds"]);
    assert!(made.status.success(), "{made:?}");
    let rejected = create("bob", &["--group", "staff,refunds"]);
    assert!(!rejected.status.success() && rejected.stderr.contains("a group's name"), "{rejected:?}");
    let get_groups = || {
        let authorization = format!("Bearer {}", made.stdout.trim());
        let headers = [("authorization", &*authorization), ("raftlet-groups", "owners")];
        let response = raftlet_tests::Client::new(node.address()).request("GET", "/groups", &headers, b"");
        response
            .ok()
            .filter(|response| response.status == 200)
            .map(|response| String::from_utf8_lossy(&response.body).trim().to_owned())
    };
    assert_eq!(wait::until("the module answers", TIMEOUT, get_groups), "refunds staff");
    assert!(node.raftlet(&["token", "list"]).stdout.contains("refunds,staff"));
}
