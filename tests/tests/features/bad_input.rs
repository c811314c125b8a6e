//! Invalid input from users and clients gets a clear message and the right exit status or HTTP status, and loses no
//! data.

use std::ffi::OsString;
use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::http::{Outcome, encode};
use raftlet_tests::ports::{self, Reserved};
use raftlet_tests::process::{Finished, Signal, run, send};
use raftlet_tests::{Client, Cluster, Process, Response, paths, wait};

const REJECTION_TIMEOUT: Duration = wait::LONG;
const BODY_BYTES_MAX: usize = 2 << 20;

/// Runs a command that must fail with these words on stderr.
#[track_caller]
fn assert_fails<A: Into<OsString> + Clone>(args: &[A], expected: &[&str]) -> Finished {
    let finished = run(args, REJECTION_TIMEOUT);
    let code = finished.status.code();
    assert!(code.is_some_and(|c| c != 0), "{} {}", finished.status, finished.stderr);
    let stderr = finished.stderr.to_lowercase();
    for word in expected {
        assert!(stderr.contains(&word.to_lowercase()), "no {word:?} in: {}", finished.stderr);
    }
    finished
}

/// A node that is only configured, with a module of these bytes.
fn with_module(bytes: &[u8]) -> (Cluster, Vec<OsString>) {
    let cluster = Cluster::prepare(1, Options::default());
    let file = cluster.directory().join("module.wasm");
    fs::write(&file, bytes).expect("the module can be written");
    let args = [cluster.arguments(1, true), vec!["--module".into(), file.into()]].concat();
    (cluster, args)
}

#[test]
fn unknown_arguments_are_rejected() {
    assert_fails(&["--no-such-flag"], &["--no-such-flag"]);
    assert_fails(&["node", "start", "--no-such-flag"], &["--no-such-flag"]);
    assert_fails(&["cluster", "start", "--nodes", "many"], &["many"]);
    assert_fails(&["dance"], &["dance"]);
    let known = run(&["--help"], REJECTION_TIMEOUT);
    assert!(known.status.success() && known.stdout.contains("cluster"), "{known:?}");
}

#[test]
fn error_names_missing_module_file() {
    let cluster = Cluster::prepare(1, Options::default());
    let missing: OsString = "/nowhere/missing.wasm".into();
    let args = [cluster.arguments(1, true), vec!["--module".into(), missing.clone()]].concat();
    assert_fails(&args, &["missing.wasm"]);
    assert!(!cluster.data(1).join("pid").exists());
    let dir = cluster.directory().join("data").into_os_string();
    assert_fails(
        &["cluster".into(), "start".into(), "--dir".into(), dir, "--module".into(), missing.clone()],
        &["missing"],
    );
    assert_fails(&["module".into(), "check".into(), missing], &["missing.wasm"]);
}

#[test]
fn unhostable_module_is_rejected_with_reason() {
    let core = wat::parse_str(r#"(module (import "env" "launch_missiles" (func)) (memory (export "memory") 1))"#)
        .expect("valid text");
    let component =
        wat::parse_str(r#"(component (import "wasi:cli/environment@0.2.0" (instance)))"#).expect("valid text");
    let empty = wat::parse_str("(component)").expect("valid text");
    let cases: [(&str, &[u8], &[&str]); 5] = [
        ("random bytes", b"this is not WebAssembly at all", &[]),
        ("a cut file", &component[..component.len() - 7], &[]),
        ("a core module with a foreign import", &core, &["imports", "env"]),
        ("a component with a foreign import", &component, &["wasi:cli/environment"]),
        ("a component without the exports", &empty, &[]),
    ];
    for (what, bytes, expected) in cases {
        println!("{what}");
        let (cluster, args) = with_module(bytes);
        assert_fails(&args, expected);
        let file = cluster.directory().join("module.wasm").into_os_string();
        assert_fails(&["module".into(), "check".into(), file], expected);
    }
}

#[test]
fn error_names_port_in_use() {
    let cluster = Cluster::prepare(1, Options::default());
    let taken = TcpListener::bind(cluster.address(1)).expect("the port is ours");
    let port = cluster.address(1).port().to_string();
    assert_fails(&cluster.arguments(1, true), &[&port]);
    drop(taken);

    let (base, _held) = ports::for_launcher(3);
    let _taken = TcpListener::bind(("127.0.0.1", base + 1)).expect("the port is ours");
    let dir = cluster.directory().join("data").into_os_string();
    let start = ["cluster".into(), "start".into(), "--dir".into(), dir, "--port".into(), base.to_string().into()];
    assert_fails(&start, &[&(base + 1).to_string()]);
    assert!(!cluster.directory().join("data").exists(), "it left a directory behind");
}

#[test]
fn directory_of_another_node_is_rejected_and_unchanged() {
    let mut cluster = Cluster::start(3);
    let put = cluster.client(1).put("/kv/kept", b"here").expect("an answer");
    assert!(put.is_success(), "{put}");
    assert!(cluster.terminate(2).success() && cluster.terminate(3).success());
    let swapped: Vec<OsString> = cluster.arguments(3, false).iter().map(|a| replace(a, &cluster, 3, 2)).collect();
    assert_fails(&swapped, &["node"]);
    cluster.restart_all();
    cluster.wait_converged();
    assert_eq!(cluster.client(2).get("/kv/kept").expect("an answer").body, b"here");
}

fn replace(arg: &OsString, cluster: &Cluster, directory_of: u64, by: u64) -> OsString {
    if Path::new(arg) == cluster.data(directory_of) { cluster.data(by).into() } else { arg.clone() }
}

#[test]
fn directory_in_use_is_rejected() {
    let cluster = Cluster::start(1);
    let mut args = cluster.arguments(1, false);
    // Other ports, so that the directory is the only reason.
    let (listen, peer) = (Reserved::any().expect("a port"), Reserved::any().expect("a port"));
    for (flag, address) in [("--listen", listen.address()), ("--peer-listen", peer.address())] {
        let at = args.iter().position(|a| a == flag).expect("the flag is given");
        args[at + 1] = address.to_string().into();
    }
    assert_fails(&args, &["node-1"]);
    assert!(cluster.client(1).put("/kv/a", b"1").expect("an answer").is_success());
}

#[test]
fn body_over_limit_is_rejected_and_body_at_limit_is_stored() {
    let cluster = Cluster::start(3);
    let full: Vec<u8> = (0..BODY_BYTES_MAX).map(|i| (i * 31 % 251) as u8).collect();
    let over = [full.as_slice(), b"!"].concat();
    for node in cluster.ids() {
        let mut client = cluster.client(node);
        let put = client.put("/kv/full", &full).expect("an answer");
        assert!(put.is_success(), "{put}");
        assert_too_large(client.put("/kv/over", &over).expect("an answer"));

        // RFC 9110 §10.1.1: the final status comes before the body is sent.
        let mut client = cluster.client(node);
        let head = format!(
            "PUT /kv/over HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: {}\r\n\r\n",
            over.len()
        );
        client.send(head.as_bytes()).expect("sent");
        assert_too_large(client.receive(false).expect("an answer"));

        // Nobody knows the length of a chunked body before its end.
        let mut client = cluster.client(node);
        let head = format!(
            "PUT /kv/over HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n",
            over.len()
        );
        // The node may close before it has read all.
        let _ = client.send(&[head.as_bytes(), &over, b"\r\n0\r\n\r\n"].concat());
        assert_too_large(client.receive(false).expect("an answer"));
    }
    for node in cluster.ids() {
        let mut client = cluster.client(node);
        assert!(client.get("/kv/full").expect("an answer").body == full, "node {node} has other bytes");
        assert_eq!(client.get("/kv/over").expect("an answer").status, 404);
    }
    cluster.wait_converged();
}

#[track_caller]
fn assert_too_large(reply: Response) {
    assert_eq!((reply.status, reply.problem_outcome()), (413, Some(Outcome::Rejected)), "{reply}");
}

#[test]
fn malformed_requests_get_a_client_error() {
    let cluster = Cluster::start(1);
    let long = "x".repeat(200_000);
    let cases = [
        encode("GET", "/kv/a", &[("X-Long", &long)], b""),
        encode("GET", &format!("/kv/{long}"), &[], b""),
        encode("PUT", "/kv/%zz", &[], b"1"),
        encode("BREW", "/kv/a", &[], b""),
        encode("PUT", "/kv/a", &[("Content-Length", "1"), ("Content-Length", "2")], b"12"),
        encode("GET", "/kv?limit=none", &[], b""),
        b"\x16\x03\x01 this is TLS, not HTTP\r\n\r\n".to_vec(),
        b"GET\r\n\r\n".to_vec(),
    ];
    for bytes in cases {
        let mut client = cluster.client(1);
        // The node may respond and close before it has read everything.
        let _ = client.send(&bytes);
        let preview = String::from_utf8_lossy(&bytes[..bytes.len().min(60)]).into_owned();
        let reply = client.receive(false).unwrap_or_else(|e| panic!("{preview:?}: {e:?}"));
        assert!((400..500).contains(&reply.status), "{preview:?}: {reply}");
    }
    assert_eq!(cluster.client(1).get("/kv/a").expect("an answer").status, 404, "nothing was stored");
}

#[test]
fn a_client_that_sends_its_headers_too_slowly_is_disconnected() {
    let options = Options { args: vec!["--idle-timeout=1s".into()], ..Options::default() };
    let cluster = Cluster::start_with(1, options);
    let mut slow: Vec<Client> = (0..20).map(|_| cluster.client(1).response_timeout(wait::blocking())).collect();
    for client in &mut slow {
        client.send(b"GET /kv/a HTTP/1.1\r\nHos").expect("sent");
    }
    for client in &mut slow {
        assert!(client.is_closed_by_server());
    }
}

#[test]
fn cluster_in_use_is_rejected_and_missing_cluster_is_reported() {
    let directory = tempfile::tempdir().expect("a directory");
    let dir = directory.path().join("data").into_os_string();
    let status = assert_fails(&["cluster", "status", "--url", &format!("http://{}", unused())], &["127.0.0.1"]);
    assert!(status.stdout.is_empty(), "{status:?}");
    let stop = run(&["cluster".into(), "stop".into(), "--dir".into(), dir.clone()], REJECTION_TIMEOUT);
    println!("stop without a cluster: {stop:?}");

    let (base, _held) = ports::for_launcher(1);
    let start = |port: u16| -> Vec<OsString> {
        let args = ["cluster", "start", "--nodes", "1", "--port"].map(Into::into);
        [args.as_slice(), &[port.to_string().into(), "--dir".into(), dir.clone()]].concat()
    };
    let mut first = Process::start("first", directory.path(), &start(base), Signal::TERM);
    let mut client = Client::new(([127, 0, 0, 1], base).into());
    raftlet_tests::wait::until("the cluster is ready", REJECTION_TIMEOUT, || {
        client.get("/_/ready").ok().filter(|r| r.status == 200)
    });
    let (other, _also) = ports::for_launcher(1);
    assert_fails(&start(other), &["data"]);
    first.signal(Signal::TERM);
    assert!(first.wait(REJECTION_TIMEOUT).success());
}

fn unused() -> String {
    Reserved::any().expect("a port").address().to_string()
}

/// Standard error is a full pipe. The node keeps serving, counts the dropped lines, and exits when it is stopped.
#[test]
fn a_blocked_stderr_neither_stalls_a_node_nor_delays_its_exit() {
    let cluster = Cluster::prepare(1, Options::default());
    let mut command = Command::new(paths::raftlet());
    command.args(cluster.arguments(1, true)).env("RAFTLET_LOG", "trace").stdout(Stdio::null()).stderr(Stdio::piped());
    let mut node = command.spawn().expect("the node starts");
    let mut client = cluster.client(1);
    let dropped = || {
        let metrics = cluster.client(1).get("/_/metrics").ok()?.body;
        let metrics = String::from_utf8_lossy(&metrics);
        let lines = metrics.lines().find_map(|line| line.strip_prefix("raftlet_log_lines_dropped "))?;
        lines.parse::<u64>().ok().filter(|lines| *lines > 0)
    };
    let outcome = wait::poll(REJECTION_TIMEOUT, || {
        let _ = client.put("/kv/a", b"1");
        dropped()
    });
    let written = client.put("/kv/b", b"2").map(|reply| reply.status);
    send(node.id(), Signal::TERM).expect("it runs");
    let ended = wait::poll(REJECTION_TIMEOUT, || node.try_wait().expect("it is ours"));
    if ended.is_none() {
        let _ = node.kill();
    }
    assert!(outcome.is_some(), "no line was dropped");
    assert!(matches!(written, Ok(200..300)), "{written:?}");
    assert!(ended.is_some_and(|status| status.success()), "{ended:?}");
}

#[test]
fn a_nodes_files_are_accessible_only_to_their_owner() {
    fn check(directory: &Path) {
        for file in fs::read_dir(directory).expect("a directory") {
            let file = file.expect("an entry");
            let mode = file.metadata().expect("it is there").permissions().mode();
            assert_eq!(mode & 0o077, 0, "{} has the mode {mode:o}", file.path().display());
            if file.path().is_dir() {
                check(&file.path());
            }
        }
    }
    let mut cluster = Cluster::start(1);
    assert!(cluster.client(1).put("/kv/a", b"1").is_ok());
    assert!(cluster.terminate(1).success());
    let directory = cluster.data(1);
    assert_eq!(fs::metadata(&directory).expect("it is there").permissions().mode() & 0o777, 0o700);
    check(&directory);
}

#[test]
fn a_burst_of_connections_is_accepted() {
    let system = fs::read_to_string("/proc/sys/net/core/somaxconn").expect("a number");
    let many = system.trim().parse().map_or(500, |most: usize| most.min(500));
    let mut cluster = Cluster::start(1);
    cluster.pause(1);
    // The node isn't accepting yet. A connection that doesn't fit into the backlog would be retried after a second.
    let connect = |_| TcpStream::connect_timeout(&cluster.address(1), Duration::from_millis(900));
    let waiting: Result<Vec<TcpStream>, _> = (0..many).map(connect).collect();
    cluster.resume(1);
    assert_eq!(waiting.expect("room for all").len(), many);
    cluster.wait_ready(1);
}
