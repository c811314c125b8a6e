//! Runs the nginx configuration of `docs/operations/nginx.md` in front of three nodes that require TLS and tokens. Only its
//! addresses and file paths are replaced. The client is curl, which neither retries nor adds idempotency keys.

use std::ffi::OsString;
use std::fs;
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::ports::Reserved;
use raftlet_tests::{Cluster, Process, paths, prerequisites, wait};
use rustix::process::Signal;
use serde_json::Value;

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/operations/nginx.md");
/// The proxy's host name on that page.
const NAME: &str = "shop.example.com";
/// Stands in for the distribution's `nginx.conf`: a single foreground process that needs no privileges. It never
/// changes its user; `user` only keeps nginx, if root starts it, from looking up the group `nobody`, which Debian lacks.
const MAIN_CONFIG: &str = "
    user root;
    daemon off;
    master_process off;
    pid nginx.pid;
    error_log stderr;
    events {}
    http {
        access_log off;
        client_body_temp_path tmp;
        fastcgi_temp_path tmp;
        proxy_temp_path tmp;
        scgi_temp_path tmp;
        uwsgi_temp_path tmp;
        include raftlet.conf;
    }";

/// Three nodes that run the `counter` module, on which every duplicate write shows.
struct Nodes {
    cluster: Cluster,
    token: String,
}

impl Nodes {
    fn start(timers: &[&str]) -> Nodes {
        prerequisites::require(&[prerequisites::CURL, prerequisites::NGINX, prerequisites::OPENSSL]);
        let flags = ["--tls", "--tokens", "--admin-listen=127.0.0.1:0", "--allowed-hosts", NAME];
        let args = flags.iter().chain(timers).map(Into::into).collect();
        let options = Options { module: Some(paths::guest("counter")), args, proxied: true, ..Options::default() };
        let mut cluster = Cluster::prepare(3, options);
        cluster.ids().for_each(|id| cluster.restart(id));
        let mut nodes = Nodes { cluster, token: String::new() };
        nodes.wait_for_all("/_/ready");
        nodes.token = nodes.cluster.cli(&["token", "create", "--name", "app", "--role", "write"]);
        nodes.wait_for_all("/_/status");
        nodes
    }

    fn wait_for_all(&self, path: &str) {
        for id in self.cluster.ids() {
            wait::until(&format!("node {id} serves {path}"), wait::LONG, || self.get(id, path));
        }
    }

    /// Bypasses the proxy. Returns `None` unless the request succeeds.
    fn get(&self, id: u64, path: &str) -> Option<String> {
        self.send(id, path, &[])
    }

    fn send(&self, id: u64, path: &str, options: &[&str]) -> Option<String> {
        let mut curl = Command::new("curl");
        curl.args(["-q", "--silent", "--fail", "--noproxy", "*", "--cacert"]).arg(self.cluster.data(id).join("ca.pem"));
        curl.args(options);
        if !self.token.is_empty() {
            curl.args(["--oauth2-bearer", &self.token]);
        }
        let output = curl.arg(format!("https://{}{path}", self.cluster.address(id))).output().expect("curl starts");
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The value of a counter, by a linearizable read.
    fn counter(&self, id: u64, name: &str) -> u64 {
        let value = wait::until("the counter is read", wait::LONG, || self.get(id, &format!("/counter/{name}")));
        value.trim().parse().expect("a number")
    }

    fn leader_and_follower(&self) -> (u64, u64) {
        let leader = wait::until("there is a leader", wait::LONG, || {
            serde_json::from_str::<Value>(&self.get(1, "/_/status")?).expect("JSON")["leader_id"].as_u64()
        });
        (leader, leader % 3 + 1)
    }
}

struct Proxy {
    nginx: Process,
    port: Reserved,
    token: String,
    directory: tempfile::TempDir,
}

impl Proxy {
    fn start(nodes: &Nodes) -> Proxy {
        let directory = tempfile::tempdir().expect("a temporary directory");
        let root = directory.path();
        let port = Reserved::any().expect("a free port");
        let config = config(root, port.address(), &nodes.cluster.addresses());
        fs::write(root.join("raftlet.conf"), config).expect("written");
        fs::write(root.join("nginx.conf"), MAIN_CONFIG).expect("written");
        fs::copy(nodes.cluster.data(1).join("ca.pem"), root.join("raftlet-ca.pem")).expect("copied");
        let request = format!(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={NAME} \
             -addext subjectAltName=DNS:{NAME} -keyout shop.key -out shop.crt"
        );
        let created = Command::new("openssl").args(request.split(' ')).current_dir(root).output().expect("it starts");
        assert!(created.status.success(), "{created:?}");

        let args: [OsString; 6] =
            ["-e".into(), "stderr".into(), "-p".into(), root.into(), "-c".into(), root.join("nginx.conf").into()];
        let binary = prerequisites::binary(prerequisites::NGINX, "nginx");
        let mut nginx = Process::start_binary(&binary, "nginx", root, &args, &[], Signal::KILL);
        wait::until("nginx listens", wait::LONG, || {
            assert!(nginx.exited().is_none(), "{}", nginx.stderr());
            TcpStream::connect(port.address()).ok()
        });
        Proxy { nginx, port, token: nodes.token.clone(), directory }
    }

    fn origin(&self) -> String {
        format!("https://{NAME}:{}", self.port.address().port())
    }

    /// Starts a request, or one for each number if `path` has a range such as `[1-3]`.
    fn spawn_curl(&self, path: &str, options: &[&str]) -> Process {
        let root = self.directory.path();
        let resolve = format!("{NAME}:{}:127.0.0.1", self.port.address().port());
        let (certificate, url) = (root.join("shop.crt").display().to_string(), self.origin() + path);
        let common = ["-q", "--no-progress-meter", "--no-buffer", "--noproxy", "*", "--resolve", &resolve];
        let credentials = ["--cacert", &certificate, "--oauth2-bearer", &self.token];
        let args: Vec<OsString> =
            [&common[..], &credentials, options, &[&url]].concat().iter().map(Into::into).collect();
        let name = format!("curl-{}", fastrand::u64(..));
        Process::start_binary(Path::new("curl"), &name, root, &args, &[], Signal::KILL)
    }

    /// Waits for curl to exit, and returns its output.
    #[track_caller]
    fn finish(&self, mut curl: Process) -> String {
        // nginx retries for longer than `wait::LONG` while no node responds.
        assert!(curl.wait(4 * wait::LONG).success(), "{}\n{}", curl.stderr(), self.nginx.stderr());
        curl.stdout()
    }

    /// Returns the response with its headers, in lower case.
    #[track_caller]
    fn request(&self, path: &str, options: &[&str]) -> String {
        self.finish(self.spawn_curl(path, &[&["--include"], options].concat())).to_lowercase()
    }
}

/// The page's configuration, with the files in `root` and with these addresses.
fn config(root: &Path, listen: SocketAddr, nodes: &[SocketAddr]) -> String {
    let page = fs::read_to_string(PAGE).expect("the page can be read");
    let (_, block) = page.split_once("```nginx\n").expect("the page has a configuration");
    let (block, _) = block.split_once("```").expect("the code block ends");
    let mut config = block.replace("/etc/nginx", root.to_str().expect("a UTF-8 path"));
    let servers = (1..).zip(nodes).map(|(id, node)| (format!("server 10.0.0.{id}:8080"), format!("server {node}")));
    for (documented, actual) in servers.chain([("listen 443".into(), format!("listen {listen}"))]) {
        assert!(config.contains(&documented), "the page no longer says {documented:?}");
        config = config.replace(&documented, &actual);
    }
    assert_eq!(config.matches("\n    server ").count(), nodes.len(), "nginx must reach only the test's nodes");
    config
}

#[track_caller]
fn assert_status(response: &str, status: u16) {
    assert!(response.starts_with(&format!("http/1.1 {status} ")), "expected {status}: {response}");
}

#[track_caller]
fn wait_for_output(curl: &mut Process, text: &str) {
    wait::until(&format!("curl prints {text:?}"), wait::LONG, || {
        let exited = curl.exited().is_some();
        let found = curl.stdout().contains(text);
        assert!(found || !exited, "no {text:?} in {}{}", curl.stdout(), curl.stderr());
        found.then_some(())
    });
}

#[test]
fn a_write_whose_response_is_lost_is_applied_once() {
    let mut nodes = Nodes::start(&LONG_TIMEOUTS);
    let proxy = Proxy::start(&nodes);
    let (leader, follower) = nodes.leader_and_follower();

    let mut attempts = 0..;
    let (name, writes) = wait::until("the follower forwards a write", wait::LONG, || {
        // It connects to the leader for its first write, which it can't do once responses are cut off.
        nodes.send(follower, "/counter/first", &["-d", "1"])?;
        // It still forwards writes, but never learns their results. Round robin sends it one of these three.
        nodes.cluster.network().cut_one_way(leader, follower);
        let name = format!("c{}", attempts.next()?);
        let writes = [(); 3].map(|()| proxy.spawn_curl(&format!("/counter/{name}"), &["--include", "-d", "1"]));
        if wait::poll(Duration::from_secs(15), || (nodes.counter(leader, &name) >= 3).then_some(())).is_some() {
            return Some((name, writes));
        }
        // On a slow machine, it has closed the silent connection before the write arrived.
        nodes.cluster.network().heal();
        drop(writes.map(|write| proxy.finish(write)));
        None
    });
    nodes.cluster.kill(follower);

    let responses = writes.map(|write| proxy.finish(write).to_lowercase());
    responses.iter().for_each(|response| assert_status(response, 200));
    assert_eq!(nodes.counter(leader, &name), 3, "{responses:#?}");
    let replayed = responses.iter().filter(|response| response.contains("idempotent-replayed: true"));
    assert_eq!(replayed.count(), 1, "{responses:#?}");
}

#[test]
fn no_write_fails_or_is_duplicated_when_the_leader_is_killed() {
    const WRITES: u64 = 600;
    let mut nodes = Nodes::start(&["--request-timeout=1m"]);
    let proxy = Proxy::start(&nodes);
    let (leader, follower) = nodes.leader_and_follower();

    let options = ["--fail", "--fail-early", "--parallel", "--parallel-max", "12", "-d", "1"];
    let mut writes = proxy.spawn_curl(&format!("/counter/a?[1-{WRITES}]"), &options);
    wait_for_output(&mut writes, "30\n");
    nodes.cluster.kill(leader);

    // Each response is the counter's new value.
    let mut values: Vec<u64> = proxy.finish(writes).lines().map(|line| line.parse().expect("a number")).collect();
    values.sort_unstable();
    assert_eq!(values, Vec::from_iter(1..=WRITES));
    assert_eq!(nodes.counter(follower, "a"), WRITES);
}

#[test]
fn keys_streams_and_browser_checks_pass_through() {
    let mut nodes = Nodes::start(&LONG_TIMEOUTS);
    let proxy = Proxy::start(&nodes);

    let mut events = proxy.spawn_curl("/counter/a", &["-H", "Accept: text/event-stream"]);
    let upgrade = ["-H", "Connection: Upgrade", "-H", "Upgrade: websocket", "-H", "Sec-WebSocket-Version: 13"];
    let nonce = ["-H", "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==", "--include"];
    let mut socket = proxy.spawn_curl("/counter/a", &[&upgrade[..], &nonce].concat());
    wait_for_output(&mut events, "data: 0");
    wait_for_output(&mut socket, "HTTP/1.1 101 ");

    let keyed = ["-H", "Idempotency-Key: mine", "-d", "4711"];
    assert_status(&proxy.request("/counter/a", &keyed), 200);
    let retried = proxy.request("/counter/a", &keyed);
    assert!(retried.contains("idempotent-replayed: true") && retried.ends_with("\n4711\n"), "{retried}");
    wait_for_output(&mut events, "data: 4711");
    wait_for_output(&mut socket, "4711\n");

    let batch = ["-H", "Content-Type: application/x-ndjson", "-d", r#"{"method":"POST","path":"/counter/b"}"#];
    assert_status(&proxy.request("/_/batch", &batch), 200);

    assert_status(&proxy.request("/counter/b", &["-H", &format!("Origin: {}", proxy.origin()), "-d", "1"]), 200);
    for (header, problem) in
        [("Origin: https://other.example", "foreign-origin"), ("Host: other.example", "unknown-host")]
    {
        let response = proxy.request("/counter/b", &["-H", header, "-d", "1"]);
        assert!(response.contains(problem), "{response}");
    }
    assert_eq!(nodes.counter(1, "b"), 2);

    nodes.cluster.kill_all();
    let assert_unknown = || {
        let failed = proxy.request("/counter/b", &["-d", "1"]);
        assert_status(&failed, 504);
        assert!(failed.contains("\nidempotency-key: ") && failed.ends_with(r#""outcome":"unknown"}"#), "{failed}");
    };
    assert_unknown();

    // Now the disks count as full, so the nodes respond with 503 and the outcome `rejected`.
    for id in nodes.cluster.ids() {
        let args = [nodes.cluster.arguments(id, false), vec!["--disk-free-min=1000000GiB".into()]].concat();
        nodes.cluster.restart_with_args(id, &args);
    }
    nodes.wait_for_all("/_/status");
    assert_unknown();
}
