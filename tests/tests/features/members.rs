//! Adds, removes and replaces members while clients write.

use std::ffi::OsString;
use std::fs;
use std::process::Command;
use std::time::Duration;

use raftlet_tests::cluster::Options;
use raftlet_tests::launcher::Launcher;
use raftlet_tests::node::Node;
use raftlet_tests::ports::Reserved;
use raftlet_tests::process::{Finished, Signal, run};
use raftlet_tests::{Client, Cluster, Load, prerequisites, seed, wait, wall_clock};
use serde_json::Value;

const COMMAND_TIMEOUT: Duration = wait::LONG;
const PROGRESS_TIMEOUT: Duration = wait::LONG;

fn start(nodes: u64) -> Cluster {
    let args: Vec<OsString> =
        ["--admin-listen", "127.0.0.1:0", "--snapshot-log-bytes", "256KiB"].iter().map(Into::into).collect();
    Cluster::start_with(nodes, Options { args, ..Options::default() })
}

/// `raftlet node ...` through the admin listener of this node.
fn node(cluster: &Cluster, via: u64, command: &[&str]) -> Finished {
    let status: Value = cluster.client(via).get("/_/status").expect("a status").json();
    let admin = status["admin_address"].as_str().expect("an admin listener").to_owned();
    run(&[&["node"], command, &["--admin", &admin]].concat(), COMMAND_TIMEOUT)
}

#[track_caller]
fn assert_success(finished: Finished) -> String {
    assert!(finished.status.success(), "{}", finished.stderr);
    finished.stdout
}

#[track_caller]
fn assert_fails(finished: &Finished, reason: &str) {
    assert!(!finished.status.success() && finished.stderr.contains(reason), "{reason}: {finished:?}");
}

fn invitation(printed: &str) -> String {
    printed.split_whitespace().last().expect("an invitation").to_owned()
}

/// Id and state of each member.
fn members(cluster: &Cluster, via: u64) -> Vec<(u64, String)> {
    let list = assert_success(node(cluster, via, &["list", "--json"]));
    let list: Value = serde_json::from_str(&list).expect("JSON");
    let one = |member: &Value| (member["id"].as_u64().unwrap(), member["state"].as_str().unwrap().to_owned());
    list.as_array().expect("an array").iter().map(one).collect()
}

fn voters(cluster: &Cluster, via: u64) -> Vec<u64> {
    let votes = |state: &str| state == "voter" || state == "leader";
    members(cluster, via).into_iter().filter(|(_, state)| votes(state)).map(|(id, _)| id).collect()
}

#[test]
fn a_dead_node_is_replaced_with_two_commands_while_clients_write() {
    let mut rng = seed::rng("a_dead_node_is_replaced");
    let mut cluster = start(3);
    let load = Load::start(&cluster, 6, &mut rng);
    load.wait_for_more(100, PROGRESS_TIMEOUT);
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("its directory");
    let printed = assert_success(node(&cluster, 1, &["replace", "3"]));
    let mut new = Node::join(&cluster, "new", &invitation(&printed));
    new.wait_ready();
    wait::until("the dead node is gone", PROGRESS_TIMEOUT, || {
        (members(&cluster, 2).iter().map(|(id, _)| *id).eq([1, 2, 4])).then_some(())
    });
    load.wait_for_more(100, PROGRESS_TIMEOUT);
    let ledger = load.stop();
    ledger.verify_on(&cluster, &[1, 2]);
    new.assert_same(cluster.address(1));
    // It votes: with it, two of three are enough.
    cluster.kill(1);
    let put = wait::until("a write without the node that founded the cluster", PROGRESS_TIMEOUT, || {
        new.client().put("/kv/after", b"x").ok().filter(|put| put.is_success())
    });
    assert!(put.is_success());
    // It finds everything in its directory when it comes back.
    new.process().kill();
    new.run(&[]);
    new.wait_ready();
    assert_eq!(new.client().get("/kv/after").expect("an answer").body, b"x");
}

#[test]
fn only_one_of_several_invited_nodes_replaces_a_voter() {
    let mut cluster = start(3);
    cluster.kill(3);
    let invitations: Vec<String> =
        (0..3).map(|_| invitation(&assert_success(node(&cluster, 1, &["replace", "3"])))).collect();
    let mut both = ["one", "other"].map(|name| Node::join(&cluster, name, &invitations[usize::from(name == "one")]));
    let late = wait::until("one of them comes too late", PROGRESS_TIMEOUT, || {
        both.iter_mut().position(|new| new.process().exited().is_some())
    });
    let stderr = both[late].process().stderr();
    assert!(
        stderr.contains("was removed from this cluster") || stderr.contains("has already replaced node 3"),
        "{stderr}"
    );
    both[1 - late].wait_ready();
    assert_eq!(voters(&cluster, 1).len(), 3);
    let mut third = Node::join(&cluster, "third", &invitations[2]);
    assert!(!third.process().wait(PROGRESS_TIMEOUT).success());
    assert!(third.process().stderr().contains("has already replaced node 3"), "{}", third.process().stderr());
    // Even without a leader, a node knows which peers are alive.
    cluster.kill(2);
    both[1 - late].process().kill();
    let is_reachable = |member: &Value| member["answers"].as_bool();
    wait::until("the dead ones are called dead", PROGRESS_TIMEOUT, || {
        let listed: Value =
            serde_json::from_str(&assert_success(node(&cluster, 1, &["list", "--json"]))).expect("JSON");
        listed.as_array()?.iter().map(is_reachable).eq([Some(true), Some(false), Some(false)]).then_some(())
    });
}

#[test]
fn node_removed_before_its_first_entry_detects_removal() {
    let cluster = start(3);
    let invitation = invitation(&assert_success(node(&cluster, 1, &["invite"])));
    let mut new = Node::new(cluster.directory(), "new");
    // It creates its log before it requests to join, and dies when it opens the log afterwards.
    new.environment = vec![("FAILPOINTS".into(), "log.open=return".into())];
    new.run(&["--join", &invitation]);
    assert!(!new.process().wait(PROGRESS_TIMEOUT).success());
    assert_success(node(&cluster, 1, &["remove", "4"]));
    new.environment.clear();
    new.run(&[]);
    assert!(!new.process().wait(PROGRESS_TIMEOUT).success());
    assert!(new.process().stderr().contains("was removed from this cluster"), "{}", new.process().stderr());
}

#[test]
fn a_stolen_directory_grants_no_access_after_a_key_rotation() {
    let mut rng = seed::rng("a_stolen_directory");
    let mut cluster = start(3);
    let victim = cluster.follower();
    assert!(cluster.terminate(victim).success());
    let stolen = cluster.directory().join("stolen");
    let copied = Command::new("cp").arg("-r").args([&cluster.data(victim), &stolen]).status();
    assert!(copied.expect("cp runs").success());
    let via = 6 - victim - cluster.leader();
    wait::until("the leader misses it", PROGRESS_TIMEOUT, || {
        let rejection = node(&cluster, via, &["rekey"]);
        assert!(!rejection.status.success(), "{}", rejection.stdout);
        rejection.stderr.contains("did not accept the new key: it can't be reached").then_some(())
    });
    cluster.restart_all();

    let load = Load::start(&cluster, 6, &mut rng);
    load.wait_for_more(100, PROGRESS_TIMEOUT);
    let outdated = invitation(&assert_success(node(&cluster, via, &["invite"])));
    std::thread::scope(|scope| {
        for (via, cluster) in cluster.ids().zip([&cluster; 3]) {
            scope.spawn(move || assert_success(node(cluster, via, &["rekey"])));
        }
    });
    load.wait_for_more(100, PROGRESS_TIMEOUT);
    load.stop().verify(&cluster);
    let mut late = Node::join(&cluster, "late", &outdated);
    wait::until("it gives up", PROGRESS_TIMEOUT, || {
        late.process().stderr().contains("the key was rotated").then_some(())
    });

    // The thief starts it in the node's place.
    cluster.kill(victim);
    let mut arguments = cluster.arguments(victim, false);
    let directory = arguments.iter_mut().find(|argument| **argument == *cluster.data(victim)).expect("its directory");
    *directory = stolen.into();
    cluster.restart_with_args(victim, &arguments);
    let leader = cluster.leader();
    wait::until("it is a stranger to the leader, and the leader to it", PROGRESS_TIMEOUT, || {
        [leader, victim].iter().all(|id| cluster.log(*id).contains("it has no valid certificate")).then_some(())
    });
    assert_ne!(cluster.client(victim).get("/kv/a").expect("an answer").status, 200);
    cluster.kill(victim);

    cluster.restart_all();
    cluster.wait_converged();
    let mut new = Node::join(&cluster, "new", &invitation(&assert_success(node(&cluster, 1, &["invite"]))));
    new.wait_ready();
}

#[test]
fn a_node_announces_its_new_address() {
    let cluster = start(3);
    let printed = assert_success(node(&cluster, 1, &["invite"]));
    let mut new = Node::join(&cluster, "new", &invitation(&printed));
    new.wait_ready();
    new.process().kill();
    new.peer = Reserved::any().expect("a free port");
    let address = new.peer.address().to_string();
    new.run(&[]);
    new.wait_ready();
    wait::until("the others know where it is", PROGRESS_TIMEOUT, || {
        assert_success(node(&cluster, 2, &["list"])).contains(&address).then_some(())
    });
    assert!(cluster.client(1).put("/kv/a", b"1").expect("an answer").is_success());
    new.assert_same(cluster.address(1));
}

#[test]
fn a_revoked_invitation_admits_no_node() {
    let cluster = start(1);
    let invitation = invitation(&assert_success(node(&cluster, 1, &["invite"])));
    assert_success(node(&cluster, 1, &["invite", "--revoke", &invitation]));
    let mut new = Node::join(&cluster, "new", &invitation);
    assert!(!new.process().wait(COMMAND_TIMEOUT).success());
    assert!(new.process().stderr().contains("has been revoked"), "{}", new.process().stderr());
}

#[test]
fn a_node_retries_until_there_is_a_quorum() {
    let mut cluster = start(3);
    let invitation = invitation(&assert_success(node(&cluster, 1, &["invite"])));
    // The remaining node has no quorum.
    let survivor = cluster.follower();
    cluster.ids().filter(|id| *id != survivor).for_each(|id| cluster.kill(id));
    let mut new = Node::join(&cluster, "new", &invitation);
    wait::until("it is told that this isn't the moment", PROGRESS_TIMEOUT, || {
        let ended = new.process().exited();
        assert!(ended.is_none(), "it ended with {ended:?}: {}", new.process().stderr());
        new.process().stderr().contains("no member has admitted this node yet").then_some(())
    });
    cluster.restart_all();
    new.wait_ready();
    assert_eq!(voters(&cluster, 1), [1, 2, 3, 4]);
}

#[test]
fn cluster_grows_to_five_nodes_and_shrinks_to_three() {
    let cluster = start(3);
    assert!(cluster.client(1).put("/kv/a", b"1").expect("an answer").is_success());
    let mut new: Vec<Node> = ["four", "five"]
        .iter()
        .map(|name| {
            let mut new = Node::join(&cluster, name, &invitation(&assert_success(node(&cluster, 2, &["invite"]))));
            new.wait_ready();
            new
        })
        .collect();
    assert_eq!(voters(&cluster, 1), [1, 2, 3, 4, 5]);
    assert_eq!(new[1].client().get("/kv/a").expect("an answer").body, b"1");
    // The leader is removed too, and its id is never reused.
    let leader = cluster.leader();
    let other = if leader == 1 { 2 } else { 1 };
    assert_success(node(&cluster, other, &["demote", &leader.to_string()]));
    assert!(!voters(&cluster, other).contains(&leader));
    assert_success(node(&cluster, other, &["promote", &leader.to_string()]));
    assert!(voters(&cluster, other).contains(&leader));
    for id in ["5", "4"] {
        assert_success(node(&cluster, other, &["remove", id]));
    }
    assert_eq!(voters(&cluster, 1), [1, 2, 3]);
    assert_fails(&node(&cluster, 1, &["remove", "9"]), "node 9 is not a member");
    let mut removed = new.remove(1);
    assert!(!removed.process().wait(PROGRESS_TIMEOUT).success());
    assert!(removed.process().stderr().contains("was removed from this cluster"), "{}", removed.process().stderr());
    let mut six = Node::join(&cluster, "six", &invitation(&assert_success(node(&cluster, 1, &["invite"]))));
    six.wait_ready();
    assert_eq!(voters(&cluster, 1), [1, 2, 3, 6]);
}

#[test]
fn a_change_that_would_lose_the_quorum_is_rejected() {
    let mut cluster = start(3);
    let dead = cluster.follower();
    cluster.kill(dead);
    let leader = cluster.leader();
    let third = 6 - dead - leader;
    let reason = format!("{dead} can't be reached");
    wait::until("the leader knows that it is dead", PROGRESS_TIMEOUT, || {
        let rejection = node(&cluster, leader, &["remove", &third.to_string()]);
        assert!(!rejection.status.success(), "{}", rejection.stdout);
        rejection.stderr.contains(&reason).then_some(())
    });
    assert!(cluster.client(leader).put("/kv/a", b"1").expect("an answer").is_success());
    // The dead one may go.
    assert_success(node(&cluster, third, &["remove", &dead.to_string()]));
    assert_eq!(voters(&cluster, leader).len(), 2);
}

#[test]
fn an_invitation_is_single_use_and_expires() {
    let cluster = start(1);
    let token = invitation(&assert_success(node(&cluster, 1, &["invite", "--learner"])));
    let mut learner = Node::join(&cluster, "learner", &token);
    learner.wait_ready();
    assert_eq!(members(&cluster, 1), [(1, "leader".into()), (2, "learner".into())]);
    // It takes writes and reads like any other.
    assert!(learner.client().put("/kv/a", b"1").expect("an answer").is_success());
    assert_eq!(learner.client().get("/kv/a").expect("an answer").body, b"1");
    let late = invitation(&assert_success(node(&cluster, 1, &["invite", "--expires-in", "0s"])));
    let mut forged = token.clone();
    forged.replace_range(20..21, if &token[20..21] == "A" { "B" } else { "A" });
    for (name, token, reason) in [
        ("second", &token, "node 2 has used this invitation"),
        ("late", &late, "has expired"),
        ("forged", &forged, "invitation"),
    ] {
        let mut uninvited = Node::join(&cluster, name, token);
        assert!(!uninvited.process().wait(PROGRESS_TIMEOUT).success());
        assert!(uninvited.process().stderr().contains(reason), "{reason}: {}", uninvited.process().stderr());
    }
    assert_eq!(members(&cluster, 1).len(), 2);
    assert_success(node(&cluster, 1, &["remove", "2"]));
    let mut again = Node::join(&cluster, "again", &token);
    wait::until("it is rejected", PROGRESS_TIMEOUT, || {
        assert_eq!(members(&cluster, 1).len(), 1, "the invitation has admitted a second node");
        again.process().exited()
    });
    assert!(again.process().stderr().contains("was used by a node that has been removed"));
}

#[test]
fn launcher_adds_nodes_to_its_cluster() {
    let mut launcher = Launcher::new(5);
    launcher.set_nodes(3);
    launcher.start(&[]);
    assert!(launcher.client(1).put("/kv/a", b"1").expect("an answer").is_success());
    launcher.stop_with(|process| process.signal(Signal::TERM));
    launcher.set_nodes(5);
    launcher.start(&[]);
    assert!(launcher.stdout().contains("node 5 has joined"), "{}", launcher.stdout());
    assert_eq!(launcher.client(5).get("/kv/a").expect("an answer").body, b"1");
    launcher.stop_with(|process| process.signal(Signal::TERM));
    launcher.start(&[]);
    assert_eq!(launcher.client(4).get("/kv/a").expect("an answer").body, b"1");
    // A removed node stays down, also at the next start.
    let dir = launcher.dir().to_string_lossy().into_owned();
    assert_success(run(&["node", "remove", "5", "--dir", &dir], COMMAND_TIMEOUT));
    wait::until("the launcher says so", PROGRESS_TIMEOUT, || {
        launcher.output().contains("node 5 was removed from the cluster").then_some(())
    });
    launcher.stop_with(|process| process.signal(Signal::TERM));
    launcher.set_nodes(4);
    launcher.start(&[]);
    assert_eq!(launcher.client(4).get("/kv/a").expect("an answer").body, b"1");
    launcher.stop_with(|process| process.signal(Signal::TERM));
}

#[test]
fn an_unauthenticated_peer_learns_only_the_nodes_identity() {
    prerequisites::require(&[prerequisites::CURL]);
    let cluster = start(3);
    let status: Value = cluster.client(1).get("/_/status").expect("a status").json();
    let members = status["members"].as_array().expect("members");
    let url = format!("https://{}/raft", members[0]["peer_address"].as_str().expect("an address"));
    // As a node would call that has just joined, but without a certificate.
    let call = |known: &str| {
        let mut curl = Command::new("curl");
        curl.args([
            "-sik",
            "--max-time",
            "10",
            "--http1.1",
            &url,
            "-H",
            "connection: upgrade",
            "-H",
            "upgrade: raftlet/2",
        ]);
        for (name, value) in [("node", "4"), ("target", "1"), ("identity", "9"), ("cluster", known)] {
            curl.arg("-H").arg(format!("raftlet-{name}: {value}"));
        }
        String::from_utf8(curl.output().expect("curl runs").stdout).expect("text")
    };
    let response = call("none");
    assert!(response.starts_with("HTTP/1.1 403"), "{response}");
    let known = response.lines().find_map(|line| line.strip_prefix("raftlet-cluster: ")).expect("its cluster");
    let response = call(known);
    assert!(response.starts_with("HTTP/1.1 403") && response.contains("must present a certificate"), "{response}");
    assert!(call("1").contains("belongs to cluster"));
    let plain = Client::new(url[8..].trim_end_matches("/raft").parse().expect("an address"));
    assert!(plain.response_timeout(wait::blocking()).get("/raft").is_err(), "it speaks TLS only");
}

#[test]
fn one_survivor_recovers_from_quorum_loss() {
    let mut cluster = start(3);
    for n in 0..20 {
        assert!(cluster.client(1).put(&format!("/kv/{n}"), b"1").expect("an answer").is_success());
    }
    cluster.wait_converged();
    let dir = cluster.data(3).to_str().expect("text").to_owned();
    let recover = |more: &[&str]| run(&[&["node", "recover", "--dir", &dir], more].concat(), COMMAND_TIMEOUT);
    assert_fails(&recover(&["--accept-loss"]), "in use");
    cluster.kill(3);
    assert_fails(&recover(&["--accept-loss"]), "has a quorum with the reachable voters (1, 2)");
    cluster.kill(1);
    cluster.kill(2);
    let dry_run = recover(&[]);
    assert_fails(&dry_run, "nothing has changed");
    assert!(dry_run.stdout.contains("Unreachable voters: 1, 2"), "{}", dry_run.stdout);
    assert_success(recover(&["--accept-loss"]));
    cluster.restart(3);
    cluster.wait_ready(3);
    for n in 0..20 {
        assert_eq!(cluster.client(3).get(&format!("/kv/{n}")).expect("an answer").body, b"1");
    }
    assert!(cluster.client(3).put("/kv/after", b"1").expect("an answer").is_success());
    assert_eq!(voters(&cluster, 3), [3]);
    // A removed node that comes back anyway is rejected, and serves no requests.
    cluster.restart(1);
    assert!(!cluster.wait_exit(1).success());
    let mut new = Node::join(&cluster, "new", &invitation(&assert_success(node(&cluster, 3, &["invite"]))));
    new.wait_ready();
    assert_eq!(voters(&cluster, 3), [3, 4]);
    new.assert_same(cluster.address(3));
}

/// A node's peer certificate doesn't expire while it is down.
#[test]
fn a_node_reconnects_with_a_wrong_clock() {
    const YEARS_MS: i64 = 3 * 365 * 24 * 3_600_000;
    let mut cluster = Cluster::prepare(3, Options { clocks: true, ..Options::default() });
    cluster.restart_all();
    for shift in [YEARS_MS, -YEARS_MS] {
        let down = cluster.follower();
        assert!(cluster.terminate(down).success());
        wall_clock::set(cluster.directory(), down, shift);
        cluster.restart(down);
        cluster.wait_ready(down);
        let put = cluster.client(down).put("/kv/a", b"x").expect("an answer");
        assert!(put.is_success(), "{put}");
        wall_clock::set(cluster.directory(), down, 0);
    }
}

#[test]
fn leadership_is_transferred_through_any_node_while_clients_write() {
    let mut options = Options::long_timeouts();
    options.args.push("--admin-listen=127.0.0.1:0".into());
    let mut cluster = Cluster::start_with(3, options);
    let load = Load::start(&cluster, 4, &mut seed::rng("leadership_is_transferred"));
    for (via, to) in [(1, 2), (1, 3), (2, 2), (2, 2)] {
        load.wait_for_more(20, PROGRESS_TIMEOUT);
        assert_success(node(&cluster, via, &["transfer-leadership", &to.to_string()]));
        assert_eq!(cluster.leader(), to);
    }
    load.stop();
    assert_fails(&node(&cluster, 1, &["transfer-leadership", "9"]), "node 9 is not a member");
    cluster.kill(3);
    wait::until("node 3 counts as down", PROGRESS_TIMEOUT, || {
        assert_success(node(&cluster, 2, &["list"])).contains("unreachable").then_some(())
    });
    assert_fails(&node(&cluster, 2, &["transfer-leadership", "3"]), "node 3 is unreachable; node 2 remains the leader");
    assert_success(node(&cluster, 1, &["transfer-leadership"]));
    assert_eq!(cluster.leader(), 1);
}

#[test]
fn a_join_with_a_fixed_id_leaves_no_dead_member() {
    let cluster = start(1);
    let invited = invitation(&assert_success(node(&cluster, 1, &["invite"])));
    let mut new = Node::new(cluster.directory(), "new");
    new.run(&["--join", &invited, "--id", "1"]);
    assert!(!new.process().wait(COMMAND_TIMEOUT).success() && new.process().stderr().contains("remove --id"));
    assert_eq!(members(&cluster, 1).len(), 1);
    // The cluster could assign this ID, but doesn't.
    new.run(&["--join", &invited, "--id", "7"]);
    new.wait_ready();
    assert_eq!(voters(&cluster, 1), [1, 2]);
}
