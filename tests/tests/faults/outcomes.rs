//! Every write, a client's or an operator's, is applied at most once, and is reported as rejected only if it never is.

use std::thread;
use std::time::Duration;

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::process::{Finished, Signal, send};
use raftlet_tests::proxy::Flow;
use raftlet_tests::snapshots::write_until_purged;
use raftlet_tests::{Client, Cluster, paths, released, wait};

const UNKNOWN: &str = "the outcome is unknown";

fn start(args: &[&str], options: Options) -> Cluster {
    let args = args.iter().chain(&["--admin-listen=127.0.0.1:0"]).map(Into::into).collect();
    let cluster = Cluster::start_with(3, Options { args, proxied: true, ..options });
    cluster.transfer_leadership(1);
    cluster
}

fn last_index(cluster: &Cluster) -> u64 {
    wait::until("node 1 has a status", wait::LONG, || cluster.status(1)?.last_log_index)
}

#[track_caller]
fn assert_unknown(finished: &Finished, check: &str) {
    let stderr = &finished.stderr;
    assert!(finished.status.code() == Some(1) && stderr.contains(UNKNOWN) && stderr.contains(check), "{finished:?}");
    assert!(!stderr.to_lowercase().contains("nothing has changed"), "{stderr}");
}

/// The leader can't replicate a forwarded write, and meanwhile rejects more retries of other writes than it remembers. Then the
/// follower's connection breaks. Each side prevents the second proposal on its own, so the other runs the last release.
#[test]
fn a_forwarded_write_survives_many_rejections_and_a_broken_connection() {
    /// Over 2,000 attempts with this padding, twice as many as the leader remembers.
    const RETRIED_BYTES: u64 = 3 << 20;
    let (old, padding) = (released::can_run().then(released::binary), "x".repeat(1_000));
    for upgraded in [1, 2] {
        let options = Options { module: Some(paths::guest("counter")), binary: old.clone(), ..Options::default() };
        let mut cluster = start(&["--batching=off", "--request-timeout=5m"], options);
        cluster.kill(upgraded);
        cluster.set_binary(upgraded, &paths::raftlet());
        cluster.restart_all();
        cluster.transfer_leadership(1);
        let (network, log_len) = (cluster.network(), cluster.log(1).len());
        network.partition(&[1, 2], &[3]);
        let add = |name: &str| {
            let mut client = cluster.client(2).response_timeout(wait::blocking());
            client.request("POST", &format!("/counter/{name}?{padding}"), &[], b"1").expect("a response")
        };
        let count = |id, name: &str| cluster.client(id).get(&format!("/counter/{name}")).expect("a response").body;
        let wait_for_bytes = |bytes: u64| {
            let before = network.bytes_delivered();
            wait::until("the other writes are retried", wait::LONG, || {
                (network.bytes_delivered() > before + bytes).then_some(())
            });
        };
        assert!(add("warm").is_success());
        network.hold_outbound(1, 2);
        let response = thread::scope(|scope| {
            let payment = scope.spawn(|| add("payment"));
            cluster.wait_for_log(1, log_len, "lost contact with a quorum");
            (0..50).for_each(|_| drop(scope.spawn(|| add("other"))));
            wait_for_bytes(RETRIED_BYTES);
            network.reset(2, 1);
            // The retries resume after the leader has said which batches it lacks.
            wait_for_bytes(RETRIED_BYTES / 20);
            // With a quorum, the leader accepts every retry, while node 2 still learns of no commit.
            [(1, 3), (3, 1)].into_iter().for_each(|(from, to)| network.set_one_way(from, to, Flow::Open));
            for later in 1..=20 {
                scope.spawn(|| add("later"));
                let expected = format!("{later}\n").into_bytes();
                wait::until("a later write is applied", wait::LONG, || (count(1, "later") == expected).then_some(()));
            }
            network.heal();
            // If the reset has lost a rejection, its write waits for the end of the term.
            cluster.transfer_leadership(2);
            payment.join().expect("it doesn't panic")
        });
        assert!(response.is_success(), "{response}");
        assert_eq!([count(2, "payment"), count(2, "other")], [&b"1\n"[..], b"50\n"], "node {upgraded} runs this build");
    }
}

#[test]
fn change_received_in_snapshot_is_not_proposed_again() {
    let cluster = start(&[&LONG_TIMEOUTS[..], &["--snapshot-log-bytes=256KiB"]].concat(), Options::default());
    let deploy = || cluster.cli(&["module", "deploy", "kv", "--at=/shop"]);
    deploy();
    cluster.wait_converged();
    let network = cluster.network();
    [1, 2].into_iter().for_each(|from| network.hold_outbound(from, 3));
    let [removed, created] = thread::scope(|scope| {
        let commands = [&["module", "remove", "--at=/shop"][..], &["token", "create", "--name=ci", "--role=read"]];
        let running = commands.map(|command| scope.spawn(|| cluster.try_cli_on(3, command)));
        let has = |command: &str, name: &str| cluster.cli(&[command, "list", "--json"]).contains(name);
        wait::until("the others have applied both", wait::LONG, || {
            (!has("module", "/shop") && has("token", "ci")).then_some(())
        });
        deploy();
        assert!(cluster.client(1).put("/shop/kv/order", b"paid").expect("a response").is_success());
        cluster.cli(&["token", "revoke", "ci"]);
        write_until_purged(&cluster, 3, 1, 0);
        cluster.transfer_leadership(2);
        // The held connections of node 1 still contain the entries.
        network.set_one_way(2, 3, Flow::Open);
        running.map(|command| command.join().expect("it doesn't panic"))
    });
    network.heal();
    cluster.wait_converged();
    assert_eq!(cluster.client(3).get("/shop/kv/order").expect("a response").body, b"paid");
    assert_eq!(cluster.cli(&["token", "list", "--json"]), "[]");
    assert_unknown(&removed, "raftlet module list");
    assert_unknown(&created, "raftlet token list");
}

/// Cuts the leader off while it still accepts proposals, and sends each request once the one before is in its log.
fn log_without_quorum<T: Send>(cluster: &Cluster, requests: &[&(dyn Fn() -> T + Sync)], then: impl FnOnce()) -> Vec<T> {
    cluster.wait_converged();
    cluster.network().partition(&[1], &[2, 3]);
    thread::scope(|scope| {
        let mut running = Vec::new();
        for request in requests {
            let before = last_index(cluster);
            running.push(scope.spawn(request));
            wait::until("the change is logged", wait::LONG, || (last_index(cluster) > before).then_some(()));
        }
        then();
        running.into_iter().map(|request| request.join().expect("it doesn't panic")).collect()
    })
}

/// Node 1 remains the leader without a quorum, and logs nothing of its own accord.
fn start_without_elections() -> Cluster {
    let cluster = start(&["--election-min=10m", "--election-max=11m", "--checkpoint-interval=1h"], Options::default());
    cluster.cli(&["module", "deploy", "kv", "--at=/shop"]);
    cluster.cli(&["token", "create", "--name=old", "--role=read"]);
    cluster
}

#[test]
fn a_logged_change_that_times_out_is_not_reported_as_rejected() {
    let cluster = start_without_elections();
    let admin = cluster.client(1).get("/_/status").expect("a status").json()["admin_address"].take();
    let admin = admin.as_str().and_then(|address| address.parse().ok()).expect("an admin port");
    let request = |method: &'static str, target: &'static str| {
        move || Client::new(admin).response_timeout(Duration::from_secs(300)).request(method, target, &[], b"")
    };
    let requests: [&(dyn Fn() -> _ + Sync); 5] = [
        &request("DELETE", "/_/modules?at=/shop"),
        &request("POST", "/_/tokens?name=new&role=read"),
        &request("DELETE", "/_/tokens/old"),
        &request("POST", "/_/schedule/resume"),
        &request("POST", "/_/nodes/3/demote"),
    ];
    // A membership change is rejected before it is logged if it would lose the quorum.
    let (logged, rejected) = requests.split_at(4);
    let outcome = |response: Result<raftlet_tests::Response, _>| response.expect("a response").json()["outcome"].take();
    let responses = log_without_quorum(&cluster, logged, || assert_eq!(outcome(rejected[0]()), "rejected"));
    assert_eq!(responses.into_iter().map(outcome).collect::<Vec<_>>(), ["unknown"; 4]);
    cluster.network().heal();
    cluster.wait_converged();
    let tokens = cluster.cli(&["token", "list", "--json"]);
    assert!(tokens.contains("new") && !tokens.contains("old"), "they were applied after all: {tokens}");
    assert!(!cluster.cli(&["node", "list"]).contains("learner"));
}

#[test]
fn cli_explains_how_to_check_outcome_when_its_node_dies() {
    let cluster = start_without_elections();
    let commands = [
        (&["module", "remove", "--at=/shop"][..], "raftlet module list"),
        (&["token", "revoke", "old"], "raftlet token list"),
        (&["schedule", "resume"], "raftlet schedule list"),
    ];
    let runs = commands.map(|(command, _)| || cluster.try_cli(command));
    let requests = runs.each_ref().map(|run| run as &(dyn Fn() -> _ + Sync));
    let finished = log_without_quorum(&cluster, &requests, || send(cluster.pid(1), Signal::KILL).expect("it runs"));
    finished.iter().zip(commands).for_each(|(finished, (_, check))| assert_unknown(finished, check));
    // A request that was never sent has had no effect.
    assert!(!cluster.try_cli(&["token", "revoke", "old"]).stderr.contains(UNKNOWN));
}
