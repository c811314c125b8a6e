//! Runs nodes on stored data directories, on new ports. `--peers` overrides the stored peer addresses.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use raftlet_tests::cluster::{START_TIMEOUT, STOP_TIMEOUT, Status};
use raftlet_tests::node::Node;
use raftlet_tests::process::{Process, Signal};
use raftlet_tests::{Client, Response, paths, wait};
use tempfile::TempDir;

const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Nodes {
    nodes: BTreeMap<u64, Node>,
    /// Tokens, session cookies, idempotency keys and ids of tasks, by name.
    tokens: BTreeMap<String, String>,
    directory: TempDir,
    /// The cache of compiled modules, which all tests of released data share. With the other tests' modules, it would overflow.
    code: PathBuf,
}

impl Nodes {
    /// Nodes for what a release has left of this cluster. No node runs yet, and there are no directories.
    pub fn new(cluster: &Path, ids: &[u64]) -> Nodes {
        let tokens = fs::read_to_string(cluster.with_added_extension("tokens")).expect("the tokens can be read");
        let tokens =
            tokens.lines().filter_map(|line| line.split_once(' ')).map(|(name, token)| (name.into(), token.into()));
        let directory = tempfile::Builder::new().prefix("raftlet-test-").tempdir().expect("a temporary directory");
        let code = paths::target().join("code-released-data");
        let node = |id| (id, Node::new(directory.path(), &format!("node-{id}")));
        Nodes { nodes: ids.iter().copied().map(node).collect(), tokens: tokens.collect(), directory, code }
    }

    pub fn ids(&self) -> Vec<u64> {
        self.nodes.keys().copied().collect()
    }

    /// What all nodes have their directories in.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub fn data(&self, id: u64) -> PathBuf {
        self.directory().join(format!("node-{id}"))
    }

    pub fn peer_address(&self, id: u64) -> String {
        self.nodes[&id].peer.address().to_string()
    }

    /// Starts a node, and doesn't wait. All of them keep native code in one directory, whichever program they run.
    pub fn start(&mut self, id: u64, binary: &Path) {
        self.start_with(id, binary, &["--tokens".into()]);
    }

    /// Starts a node that speaks TLS and trusts the client CA of the stored cluster. Only [`Nodes::get_with_certificate`] can reach it.
    pub fn start_with_client_ca(&mut self, id: u64, binary: &Path) {
        let ca = self.directory().join("certificates/ca.pem");
        self.start_with(id, binary, &["--tokens".into(), "--tls".into(), "--client-ca".into(), ca.into()]);
    }

    /// Starts the only node of a new cluster, which needs no tokens.
    pub fn bootstrap(&mut self, id: u64, binary: &Path) {
        self.start_with(id, binary, &["--bootstrap".into()]);
    }

    fn start_with(&mut self, id: u64, binary: &Path, more: &[OsString]) {
        let peers: Vec<String> = self.nodes.keys().map(|id| format!("{id}={}", self.peer_address(*id))).collect();
        let code = self.code.clone();
        let node = self.node(id);
        let flags = [
            format!("--id={id}"),
            format!("--admin-listen={}", node.admin.address()),
            format!("--peers={}", peers.join(",")),
        ];
        node.args = [&flags.map(Into::into)[..], &["--code-dir".into(), code.into()], more].concat();
        node.binary = binary.into();
        node.run(&[]);
    }

    /// Waits until it serves clients.
    #[track_caller]
    pub fn wait_ready(&mut self, id: u64) {
        self.wait(id, "it is ready", |nodes| {
            (nodes.request(id, "GET", "/_/ready", "-", None, b"")?.status == 200).then_some(())
        });
    }

    /// Waits until a node has applied all of its log, and says how far that is and which state it has then.
    #[track_caller]
    pub fn wait_state(&mut self, id: u64) -> String {
        self.wait(id, "it has applied its log", |nodes| {
            let status = nodes
                .request(id, "GET", "/_/status", "operator", None, b"")
                .filter(|response| response.status == 200)?;
            let status: Status = serde_json::from_slice(&status.body).expect("the status has its form");
            let applied = status.applied_index.filter(|applied| status.last_log_index == Some(*applied))?;
            // It has none while modules are at work.
            let digest = status.state_digest.filter(|digest| !digest.is_empty())?;
            Some(format!("{applied} {digest}"))
        })
    }

    /// Waits for a value from a node.
    #[track_caller]
    pub fn wait<T>(&mut self, id: u64, what: &str, mut probe: impl FnMut(&Nodes) -> Option<T>) -> T {
        wait::until(&format!("node {id}: {what}"), START_TIMEOUT, || {
            let ended = self.process(id).exited();
            assert!(ended.is_none(), "node {id} ended: {ended:?}");
            probe(self)
        })
    }

    /// Stops it as an operator does.
    #[track_caller]
    pub fn stop(&mut self, id: u64) {
        self.process(id).signal(Signal::TERM);
        let status = self.process(id).wait(STOP_TIMEOUT);
        assert!(status.success(), "node {id}: {status}");
        self.node(id).kill();
    }

    pub fn kill(&mut self, id: u64) {
        self.node(id).kill();
    }

    /// Sends `METHOD PATH TOKEN BODY`, and returns the status and the body. Built-in endpoints are requested on the
    /// admin port.
    #[track_caller]
    pub fn send(&self, id: u64, request: &str) -> String {
        let mut parts = request.splitn(4, ' ');
        let mut next = || parts.next().unwrap_or_default();
        let (method, path, token, body) = (next(), next(), next(), next());
        let fill = |path: String, (name, value): (&String, &String)| path.replace(&format!("{{{name}}}"), value);
        let path = self.tokens.iter().fold(path.to_owned(), fill);
        let response = self.retry_request(id, method, &path, token, body.as_bytes());
        let cookie = response.header("set-cookie").filter(|_| token.contains('+')).unwrap_or_default();
        format!("{} {} {cookie}", response.status, String::from_utf8_lossy(&response.body)).trim_end().to_owned()
    }

    /// Sends `PATH NAME` as a GET with the stored client certificate of that name, and gives what [`Nodes::send`] does.
    #[track_caller]
    pub fn get_with_certificate(&mut self, id: u64, request: &str) -> String {
        raftlet_tests::prerequisites::require(&[raftlet_tests::prerequisites::CURL]);
        let (path, name) = request.split_once(' ').expect("a path and a name");
        let mut curl = Command::new("curl");
        curl.current_dir(self.directory().join("certificates")).arg("--cacert").arg(self.data(id).join("ca.pem"));
        curl.args(["--silent", "--noproxy", "*", "--write-out", "%{stderr}%{http_code}"]);
        curl.args(["--cert", &format!("{name}.pem"), "--key", &format!("{name}.key")]);
        curl.arg(format!("https://{}{path}", self.nodes[&id].listen.address()));
        self.wait(id, &format!("GET {request} is answered"), |_| {
            let output = curl.output().expect("curl starts");
            let (status, body) = (String::from_utf8_lossy(&output.stderr), String::from_utf8_lossy(&output.stdout));
            let has_response = output.status.success() && !matches!(&*status, "503" | "504");
            has_response.then(|| format!("{status} {body}").trim_end().to_owned())
        })
    }

    /// Sends many queries at once, as lines of JSON, and gives the lines that come back.
    #[track_caller]
    pub fn batch(&self, id: u64, lines: &str) -> Vec<String> {
        let response = self.retry_request(id, "POST", "/_/batch", "writer", lines.as_bytes());
        assert_eq!(response.status, 200, "{response}");
        String::from_utf8(response.body).expect("text").lines().map(str::to_owned).collect()
    }

    /// Retries until the node accepts it, because a busy machine can lose its leader at any time.
    #[track_caller]
    pub fn retry_request(&self, id: u64, method: &str, path: &str, token: &str, body: &[u8]) -> Response {
        static SENT: AtomicU64 = AtomicU64::new(0);
        // A command happens once, however often it is retried.
        let (token, key) = match token.split_once('+') {
            Some((token, key)) => (token, self.tokens[key].clone()),
            None => (token, format!("test-{}", SENT.fetch_add(1, Ordering::Relaxed))),
        };
        let key = (method != "GET" && !path.starts_with("/_/")).then_some(&*key);
        wait::until(&format!("{method} {path} is answered"), START_TIMEOUT, || {
            self.request(id, method, path, token, key, body).filter(|response| !matches!(response.status, 503 | 504))
        })
    }

    /// None while the node doesn't respond.
    fn request(
        &self,
        id: u64,
        method: &str,
        path: &str,
        token: &str,
        key: Option<&str>,
        body: &[u8],
    ) -> Option<Response> {
        let is_admin = path.starts_with("/_/") && !matches!(path, "/_/batch" | "/_/ready" | "/_/status");
        let node = &self.nodes[&id];
        let port = if is_admin { &node.admin } else { &node.listen };
        let mut client = Client::new(port.address());
        if path == "/_/status" || path == "/_/ready" {
            client = client.response_timeout(STATUS_TIMEOUT);
        }
        let credential = self.tokens.get(token).map(|value| match value.contains('=') {
            true => ("Cookie", value.clone()),
            false => ("Authorization", format!("Bearer {value}")),
        });
        let form = if path == "/_/batch" { "application/x-ndjson" } else { "application/json" };
        // The stored keys were sent by curl. A request's fingerprint covers these headers, in this order.
        let mut headers: Vec<_> = key.map(|_| ("Accept", "*/*")).into_iter().collect();
        headers.push(("Content-Type", form));
        headers.extend(credential.as_ref().map(|(name, value)| (*name, &**value)));
        headers.extend(key.map(|key| ("Idempotency-Key", key)));
        client.request(method, path, &headers, body).ok()
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("it is one of them")
    }

    fn process(&mut self, id: u64) -> &mut Process {
        self.node(id).process()
    }
}
