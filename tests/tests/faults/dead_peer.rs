//! A node that is down costs its peers almost nothing, however long it is down and with or without writes: few
//! connection attempts, little CPU time and few log lines. It catches up as soon as it returns.

use std::io::Read;
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use raftlet_tests::cluster::{ELECTION_TIMEOUT, Options};
use raftlet_tests::{Cluster, Response, seed, wait};

const OBSERVATION_PERIOD: Duration = Duration::from_secs(3);
/// Until what was going on when the node died has failed.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// The leader has three links to it and tries each up to ten times per second; the other node tries occasionally.
const DIALS_PER_SECOND_MAX: f64 = 40.0;
/// Percent of one core for both survivors together, in a dev build. A busy loop would take a whole core.
const CORE_PERCENT_MAX: u32 = 30;
const LINES_PER_SECOND_MAX: f64 = 2.0;
/// A write every so often while it is watched under load.
const PACE: Duration = Duration::from_millis(50);
/// The time from a restarted node's first response until it has caught up.
const CATCH_UP_TIMEOUT: Duration = wait::LONG;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

#[test]
fn dead_peer_costs_little_and_catches_up_after_restart() {
    let mut rng = seed::rng("dead_peer");
    let mut cluster = Cluster::start_with(3, Options::long_timeouts());
    for _ in 0..2 {
        let down = rng.u64(1..=3);
        let role = if cluster.leader() == down { "leader" } else { "follower" };
        cluster.kill(down);
        let leader = cluster.leader();
        println!("node {down}, a {role}, is down; node {leader} leads");
        sleep(SETTLE_TIME);
        assert_low_overhead(&cluster, leader, down, None, "nobody listens there");
        let fake_peer = FakePeer::open(cluster.peer_address(down));
        assert_low_overhead(&cluster, leader, down, Some(&fake_peer), "connections end at once");
        drop(fake_peer);
        restart_and_catch_up(&mut cluster, leader, down);
    }
}

/// The survivors for a while, at rest and with writes.
fn assert_low_overhead(cluster: &Cluster, leader: u64, down: u64, fake_peer: Option<&FakePeer>, what: &str) {
    for writes in [false, true] {
        let survivors = || cluster.ids().filter(|id| *id != down);
        let cpu = || survivors().map(|id| cluster.usage(id).cpu).sum::<Duration>();
        let lines = || survivors().map(|id| cluster.log(id).lines().count()).sum::<usize>();
        let dials = || fake_peer.map_or(0, |fake_peer| fake_peer.connections.load(Ordering::Relaxed));
        let (cpu_before, lines_before, dials_before, started) = (cpu(), lines(), dials(), Instant::now());
        while started.elapsed() < OBSERVATION_PERIOD {
            if writes {
                write(cluster, leader);
            }
            sleep(PACE);
        }
        let observed = started.elapsed();
        let seconds = observed.as_secs_f64();
        let (used, log_lines, connections) = (cpu() - cpu_before, lines() - lines_before, dials() - dials_before);
        println!(
            "    {what}, writes: {writes}: {used:?} of CPU, {log_lines} lines, {connections} dials in {seconds:.1} s"
        );
        assert!(used < observed * CORE_PERCENT_MAX / 100, "two nodes used {used:?} in {seconds:.1} s");
        assert!((log_lines as f64) < LINES_PER_SECOND_MAX * seconds, "{log_lines} lines in {seconds:.1} s");
        assert!((connections as f64) < DIALS_PER_SECOND_MAX * seconds, "{connections} dials in {seconds:.1} s");
        if fake_peer.is_some() {
            assert!(connections > 0, "nobody tries to reach it any more");
        }
    }
}

fn write(cluster: &Cluster, leader: u64) {
    let reply = cluster.client(leader).put("/kv/dead-peer", b"x");
    assert!(reply.as_ref().is_ok_and(Response::is_success), "two of three acknowledge: {reply:?}");
}

fn restart_and_catch_up(cluster: &mut Cluster, leader: u64, down: u64) {
    cluster.restart(down);
    let first = wait::until("the node answers", ELECTION_TIMEOUT, || cluster.status(down).map(|_| Instant::now()));
    let goal = cluster.status(leader).and_then(|s| s.applied_index).expect("the leader has applied something");
    wait::until("the node has what it missed", CATCH_UP_TIMEOUT, || {
        (cluster.status(down)?.applied_index? >= goal).then_some(())
    });
    println!("    caught up {:?} after its first answer", first.elapsed());
    cluster.wait_ready(down);
}

/// Takes connections at the address of a node that is down, and closes each when the first bytes have come.
struct FakePeer {
    connections: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl FakePeer {
    fn open(address: SocketAddr) -> FakePeer {
        const POLL_INTERVAL: Duration = Duration::from_millis(1);
        let listener = TcpListener::bind(address).expect("the node is down");
        listener.set_nonblocking(true).expect("a listener that is polled");
        let (connections, stop) = (Arc::new(AtomicU64::new(0)), Arc::new(AtomicBool::new(false)));
        let (count, end) = (connections.clone(), stop.clone());
        let thread = std::thread::spawn(move || {
            while !end.load(Ordering::Relaxed) {
                match listener.accept() {
                    Ok((mut stream, _)) => {
                        count.fetch_add(1, Ordering::Relaxed);
                        // Read first, so that closing doesn't send a reset. The content is irrelevant.
                        let _ = stream.set_nonblocking(false);
                        let _ = stream.set_read_timeout(Some(RESPONSE_TIMEOUT));
                        let _ = stream.read(&mut [0; 1024]);
                    }
                    Err(_) => sleep(POLL_INTERVAL),
                }
            }
        });
        FakePeer { connections, stop, thread: Some(thread) }
    }
}

impl Drop for FakePeer {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}
