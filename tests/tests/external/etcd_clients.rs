//! Third-party etcd applications work on the `etcd` module while nodes are killed.

use std::ffi::OsString;
use std::net::{SocketAddr, UdpSocket};
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::ports::{self, Reserved};
use raftlet_tests::process::{Signal, tail};
use raftlet_tests::{Client, Cluster, Process, etcd, paths, prerequisites, wait};

const TIMEOUT: Duration = wait::LONG;

/// Prints the program's output if its test fails.
struct ThirdPartyProcess(Process);

impl ThirdPartyProcess {
    fn start(binary: &Path, directory: &Path, args: &[&str], environment: &[(String, String)]) -> ThirdPartyProcess {
        let name = binary.file_name().expect("a program").to_string_lossy().into_owned();
        let args: Vec<OsString> = args.iter().map(Into::into).collect();
        ThirdPartyProcess(Process::start_binary(binary, &name, directory, &args, environment, Signal::TERM))
    }
}

impl Drop for ThirdPartyProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("--- the end of what it said\n{}\n{}", tail(&self.0.stdout(), 30), tail(&self.0.stderr(), 30));
        }
    }
}

/// An election may take long on a busy machine. Not all of these programs try again.
fn start() -> Cluster {
    etcd::start(3, Options { args: vec!["--request-timeout=5m".into()], ..Options::default() })
}

fn endpoints(cluster: &Cluster, before_each: &str) -> String {
    cluster.addresses().iter().map(|address| format!("{before_each}{address}")).collect::<Vec<_>>().join(",")
}

/// As with etcd, a request in flight to a node that is killed fails. This one is safe to retry.
fn put(cluster: &Cluster, key: &str, value: &str) {
    wait::until("a key is written", TIMEOUT, || {
        let mut etcdctl = Command::new(etcd::bin_dir().join("etcdctl"));
        let done = etcdctl.args(["--endpoints", &endpoints(cluster, ""), "put", key, value]).output();
        done.expect("it was built").status.success().then_some(())
    });
}

/// Does something while each node in turn is gone.
fn with_each_node_down(cluster: &mut Cluster, mut work: impl FnMut(&Cluster, u64)) {
    for id in cluster.ids() {
        cluster.kill(id);
        work(cluster, id);
        cluster.restart(id);
        cluster.wait_ready(id);
    }
}

#[test]
fn traefik_receives_changed_routes() {
    let traefik = prerequisites::binary(prerequisites::TRAEFIK, "traefik");
    let mut cluster = start();
    let reserved = Reserved::any().expect("a free port");
    let web = reserved.address();
    // `ping` stands for a service.
    let rule = |path: &str| format!("Path(`/{path}`)");
    put(&cluster, "traefik/http/routers/ping/service", "ping@internal");
    put(&cluster, "traefik/http/routers/ping/rule", &rule("0"));
    let args = [
        "--global.checknewversion=false",
        "--global.sendanonymoususage=false",
        "--providers.providersthrottleduration=100ms",
        "--ping.manualrouting=true",
        &format!("--providers.etcd.endpoints={}", endpoints(&cluster, "")),
        &format!("--entrypoints.web.address={web}"),
    ];
    let _traefik = ThirdPartyProcess::start(&traefik, cluster.directory(), &args, &[]);
    let status = |path: &str| Some(Client::new(web).get(&format!("/{path}")).ok()?.status);
    wait::until("Traefik has the route", TIMEOUT, || (status("0") == Some(200)).then_some(()));
    with_each_node_down(&mut cluster, |cluster, id| {
        let path = id.to_string();
        wait::until("Traefik has the changed route", TIMEOUT, || {
            // It reads its keys before it watches them: what changes between is seen with the next change.
            put(cluster, "traefik/http/routers/ping/rule", &rule(&path));
            wait::poll(Duration::from_secs(1), || (status(&path) == Some(200)).then_some(()))
        });
    });
    assert_eq!(status("0"), Some(404));
}

#[test]
fn coredns_serves_changed_records() {
    let mut cluster = start();
    let reserved = Reserved::any().expect("a free port");
    let address = reserved.address();
    let config = cluster.directory().join("Corefile");
    let (ip, port, nodes) = (address.ip(), address.port(), endpoints(&cluster, " http://").replace(',', ""));
    let text = format!("example.local:{port} {{\n bind {ip}\n etcd {{\n  endpoint{nodes}\n }}\n}}\n");
    std::fs::write(&config, text).expect("the directory is there");
    let args = ["-conf", config.to_str().expect("a plain path")];
    let _coredns = ThirdPartyProcess::start(&etcd::bin_dir().join("coredns"), cluster.directory(), &args, &[]);
    with_each_node_down(&mut cluster, |cluster, id| {
        put(cluster, "/skydns/local/example/www", &format!(r#"{{"host":"127.0.0.{id}"}}"#));
        wait::until("CoreDNS has the record", TIMEOUT, || {
            (resolve(address, b"\x03www\x07example\x05local\0") == Some([127, 0, 0, id as u8])).then_some(())
        });
    });
}

/// The IPv4 address that a DNS server has for a name, which has the form that it has in a message (RFC 1035).
fn resolve(server: SocketAddr, name: &[u8]) -> Option<[u8; 4]> {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("a port");
    socket.set_read_timeout(Some(Duration::from_secs(5))).expect("a time");
    socket.connect(server).expect("an address of this machine");
    socket.send(&[&[0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0], name, &[0, 1, 0, 1]].concat()).ok()?;
    let mut response = [0; 512];
    let length = socket.recv(&mut response).ok()?;
    // The number of answers. The last one ends with the address.
    (response[7] > 0).then(|| response[..length].last_chunk().copied())?
}

#[test]
fn pythons_client_works() {
    prerequisites::require(&[prerequisites::PYTHON_ETCD]);
    let mut cluster = start();
    with_each_node_down(&mut cluster, |cluster, id| {
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("etcd/client.py");
        let port = cluster.address(id % 3 + 1).port().to_string();
        let done = Command::new("/usr/bin/python3").arg(script).arg(port).output().expect("Python is installed");
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
    });
}

/// The short form of what `kubernetes/apiserver.sh` does.
#[test]
fn kubernetes_loses_no_object() {
    kubernetes("apiserver.sh");
}

#[test]
fn kubernetes_migrates_from_etcd_and_back() {
    kubernetes("move.sh");
}

fn kubernetes(script: &str) {
    prerequisites::require(&[
        prerequisites::KUBERNETES,
        prerequisites::GO,
        prerequisites::OPENSSL,
        prerequisites::CURL,
    ]);
    let directory = tempfile::tempdir().expect("a temporary directory");
    let (port, _held) = ports::for_launcher(10);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("kubernetes").join(script);
    let path = format!("{}:{}", etcd::bin_dir().display(), prerequisites::search_path(&paths::target()).display());
    let environment = [
        ("PATH", path),
        ("GOFLAGS", etcd::GOFLAGS.to_owned()),
        ("RAFTLET", paths::raftlet().display().to_string()),
        ("RAFTLET_PORT", port.to_string()),
        ("OBJECTS", "300".to_owned()),
    ];
    let environment = environment.map(|(name, value)| (name.to_owned(), value));
    let mut process = ThirdPartyProcess::start(&script, directory.path(), &[], &environment);
    assert!(process.0.wait(TIMEOUT).success());
}
