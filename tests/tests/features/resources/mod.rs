//! No request can take a node down. `matrix.rs` tries each row of `rows.rs`, `jobs.rs` the cancellation of operators' work, and
//! `alarm.rs` the memory alarm.

mod alarm;
mod jobs;
mod matrix;
mod rows;

use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use raftlet_tests::cluster::{Cluster, LONG_TIMEOUTS, Options};
use raftlet_tests::http::{Client, Response};
use raftlet_tests::{paths, wait};

const MIB: usize = 1 << 20;

/// One node. The tenant has `bulky` at `/t` and `sql` at `/t/db`, and its neighbor has `kv` at `/other`.
struct Fixture {
    cluster: Cluster,
    admin: SocketAddr,
    operator: String,
    neighbor: String,
}

fn module(name: &str) -> Vec<u8> {
    fs::read(paths::guest(name)).expect("the module")
}

impl Fixture {
    fn start() -> Fixture {
        let flags = [
            "--tokens",
            "--admin-listen=127.0.0.1:0",
            "--replies-bytes-max=32MiB",
            "--queue-bytes-max=32MiB",
            "--subscription-bytes-max=8MiB",
            "--module-log-bytes-max=256KiB",
        ];
        let cluster = Cluster::start_with(
            1,
            Options { args: flags.iter().chain(&LONG_TIMEOUTS).map(Into::into).collect(), ..Options::default() },
        );
        let (operator, neighbor) =
            (cluster.token("operator", "admin", "/"), cluster.token("neighbor", "admin", "/other"));
        let fixture = Fixture { admin: cluster.admin_address(1, &operator), cluster, operator, neighbor };
        for (name, at) in [("bulky", "/t"), ("sql", "/t/db"), ("kv", "/other")] {
            let limits = "store_bytes_max=4MiB&memory_bytes_max=32MiB&fuel_per_command=1000000000";
            fixture.operate(&format!("POST /_/modules?at={at}&{limits}"), &module(name));
        }
        fixture
    }

    /// Sends a request that must succeed. Paths under `/_/` go to the admin port.
    #[track_caller]
    fn send(&self, token: &str, line: &str, body: &[u8]) -> Response {
        let (method, target) = line.split_once(' ').expect("a method and a target");
        let mut client = Client::new(if target.starts_with("/_/") { self.admin } else { self.cluster.address(1) });
        let response =
            client.request(method, target, &[("authorization", &format!("Bearer {token}"))], body).expect(line);
        assert!(response.is_success(), "{line}: {response}");
        response
    }

    #[track_caller]
    fn operate(&self, line: &str, body: &[u8]) -> Response {
        self.send(&self.operator, line, body)
    }

    /// Creates the token `tenant`.
    fn token(&self, path: &str) -> String {
        self.operate(&format!("POST /_/tokens?name=tenant&role=admin&path={path}"), b"").json()["token"]
            .as_str()
            .expect("a token")
            .into()
    }

    /// The neighbor can write, read and manage its module.
    fn check_neighbor(&self) {
        self.send(&self.neighbor, "PUT /other/kv/a", &[1; 100_000]);
        assert_eq!(self.send(&self.neighbor, "GET /other/kv/a", b"").body.len(), 100_000);
        self.send(&self.neighbor, "GET /_/data?at=/other&display=true", b"");
        self.send(&self.neighbor, "POST /_/modules?at=/other", b"");
    }
}

/// A process's memory without the page cache.
fn memory(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the node runs");
    let kib =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB")?.parse::<u64>().ok());
    kib.expect("the node runs") << 10
}

/// Its peak during `work`.
fn peak_memory(pid: u32, work: impl FnOnce()) -> u64 {
    let (peak, is_done) = (AtomicU64::new(memory(pid)), AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&is_done);
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                peak.fetch_max(memory(pid), Relaxed);
                std::thread::sleep(Duration::from_millis(5));
            }
        });
        work();
    });
    peak.into_inner()
}
