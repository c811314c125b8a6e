//! A new cluster acknowledges nothing until it is complete, and a member can restart and catch up however the membership has
//! changed meanwhile.

use std::ffi::OsString;
use std::fs;
use std::time::Duration;

use raftlet_tests::cluster::{LONG_TIMEOUTS, Options};
use raftlet_tests::node::{self, Node};
use raftlet_tests::process::run;
use raftlet_tests::snapshots::{assert_values, flip_byte, purged, usable_snapshots, write_until_purged};
use raftlet_tests::{Cluster, WriteOutcome, paths, released, wait};

/// How long to watch for what must not happen.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(2);

fn options() -> Options {
    let args = LONG_TIMEOUTS.iter().chain(&["--snapshot-log-bytes=256KiB", "--admin-listen=127.0.0.1:0"]);
    Options { args: args.map(Into::into).collect(), ..Options::default() }
}

/// The command line of a node that has no ID and no `--peers`.
fn args_without_id(cluster: &Cluster, id: u64, more: &str) -> Vec<OsString> {
    let line = node::command_line(&cluster.data(id), cluster.address(id), cluster.peer_address(id));
    [line, more.split_whitespace().map(Into::into).collect(), options().args].concat()
}

fn invitation(printed: &str) -> &str {
    printed.split_whitespace().last().expect("an invitation")
}

#[test]
fn no_node_is_ready_or_acknowledges_a_write_until_the_bootstrap_ends() {
    for with_seeds in [true, false] {
        let mut cluster = Cluster::prepare(3, options());
        let seeds = cluster.ids().map(|id| cluster.peer_address(id).to_string()).collect::<Vec<_>>().join(",");
        let start = |cluster: &mut Cluster, id| match with_seeds {
            true => cluster.restart_with_args(id, &args_without_id(cluster, id, &format!("--seeds {seeds}"))),
            false => cluster.restart(id),
        };
        let assert_not_serving = |cluster: &Cluster, id| {
            wait::never(&format!("node {id} serving (seeds: {with_seeds})"), OBSERVATION_PERIOD, || {
                let mut client = cluster.client(id).response_timeout(OBSERVATION_PERIOD);
                let ready = client.get("/_/ready").ok().filter(|ready| ready.status == 200);
                let write = client.put("/kv/early", b"1");
                (ready.is_some() || WriteOutcome::of(&write) == WriteOutcome::Acknowledged)
                    .then(|| format!("{ready:?} {write:?}"))
            });
        };
        // They die when they are about to join.
        let failpoint = if with_seeds { "log.create-begun=return" } else { "joining.joined=return" };
        [2, 3].into_iter().for_each(|id| cluster.set_env(id, "FAILPOINTS", failpoint));
        cluster.ids().for_each(|id| start(&mut cluster, id));
        cluster.wait_exit(2);
        assert_not_serving(&cluster, 1);
        if with_seeds {
            let created = cluster.try_cli(&["token", "create", "--name=early", "--role=read"]);
            assert!(created.stderr.contains("still starting; nothing has changed"), "{created:?}");
        }

        start(&mut cluster, 2);
        cluster.wait_exit(3);
        cluster.wait_for_log(1, 0, "the voters are now nodes 1, 2");
        assert_not_serving(&cluster, 2);

        start(&mut cluster, 3);
        cluster.wait_ready(2);
        assert!(cluster.client(1).put("/kv/first", b"1").expect("a response").is_success());
        cluster.wait_ready(3);
    }
}

#[test]
fn a_cluster_that_has_served_clients_keeps_serving_while_a_seed_is_missing() {
    // A bootstrap node of the last release serves clients itself.
    for first in [paths::raftlet()].into_iter().chain(released::can_run().then(released::binary)) {
        let mut cluster = Cluster::prepare(4, Options::with_admin());
        let seeds = cluster.ids().map(|id| cluster.peer_address(id).to_string()).collect::<Vec<_>>().join(",");
        let start = |cluster: &mut Cluster, id| {
            let mut args = args_without_id(cluster, id, &format!("--seeds {seeds}"));
            args.retain(|arg| !LONG_TIMEOUTS.iter().any(|flag| arg == flag));
            cluster.restart_with_args(id, &args);
        };
        let write = |cluster: &Cluster, id| {
            wait::until(&format!("node {id} accepts a write"), wait::LONG, || {
                (WriteOutcome::of(&cluster.client(id).put("/kv/key", b"1")) == WriteOutcome::Acknowledged).then_some(())
            });
        };
        cluster.set_binary(1, &first);
        cluster.set_env(4, "FAILPOINTS", "log.create-begun=return");
        cluster.ids().for_each(|id| start(&mut cluster, id));
        cluster.wait_exit(4);
        cluster.kill(1);
        write(&cluster, 2);
        cluster.set_binary(1, &paths::raftlet());
        // The second time, it is the leader before it restarts.
        for _ in 0..2 {
            start(&mut cluster, 1);
            [1, 2].into_iter().for_each(|id| write(&cluster, id));
            cluster.transfer_leadership(1);
            [1, 2].into_iter().for_each(|id| write(&cluster, id));
            cluster.kill(1);
        }
        [1, 4].into_iter().for_each(|id| start(&mut cluster, id));
        cluster.wait_ready(4);
        cluster.wait_for_log(1, 0, "bootstrap finished");
    }
}

#[test]
fn a_cluster_that_serves_clients_rotates_its_key_without_locking_out_a_peer_that_is_joining() {
    let mut cluster = Cluster::prepare(4, Options::with_admin());
    for id in 1..=3 {
        let mut args = cluster.arguments(id, id == 1);
        args.retain(|arg| !LONG_TIMEOUTS.iter().any(|flag| arg == flag));
        cluster.restart_with_args(id, &args);
    }
    cluster.wait_for_log(1, 0, "the voters are now nodes 1, 2, 3");
    cluster.kill(1);
    cluster.wait_ready(2);
    cluster.restart(1);
    // It gets the key, but doesn't become a member.
    cluster.set_env(4, "FAILPOINTS", "joining.joined=return");
    cluster.restart(4);
    cluster.wait_exit(4);
    wait::until("the key is rotated", wait::LONG, || {
        cluster.try_cli(&["node", "rekey"]).status.success().then_some(())
    });
    cluster.restart(4);
    cluster.wait_ready(4);
}

#[test]
fn the_bootstrap_node_accepts_writes_after_a_recovery() {
    let mut cluster = Cluster::prepare(3, options());
    let seeds = cluster.ids().map(|id| cluster.peer_address(id).to_string()).collect::<Vec<_>>().join(",");
    let start = |cluster: &mut Cluster, id| {
        cluster.restart_with_args(id, &args_without_id(cluster, id, &format!("--seeds {seeds}")))
    };
    cluster.set_env(3, "FAILPOINTS", "log.create-begun=return");
    cluster.ids().for_each(|id| start(&mut cluster, id));
    cluster.wait_exit(3);
    cluster.kill_all();
    let directory = format!("--dir={}", cluster.data(1).display());
    let recovered = run(&["node", "recover", "--accept-loss", &directory], wait::LONG);
    assert!(recovered.status.success(), "{recovered:?}");
    start(&mut cluster, 1);
    cluster.wait_ready(1);
    assert!(cluster.client(1).put("/kv/first", b"1").expect("a response").is_success());
}

#[test]
fn a_member_restarts_while_another_is_being_replaced_at_its_address() {
    let mut cluster = Cluster::start_with(3, options());
    cluster.kill(3);
    fs::remove_dir_all(cluster.data(3)).expect("its directory");
    let join = format!("--join {}", invitation(&cluster.cli(&["node", "replace", "3"])));
    // The new node dies after it was admitted, so both stay members.
    cluster.set_env(3, "FAILPOINTS", "log.open=return");
    cluster.restart_with_args(3, &args_without_id(&cluster, 3, &join));
    cluster.wait_exit(3);
    wait::until("node 2 has stored the new member", wait::LONG, || {
        fs::read_to_string(cluster.data(2).join("members.json")).ok()?.contains("\"4\"").then_some(())
    });
    cluster.kill(2);
    cluster.restart_without_peers(2);
    cluster.wait_ready(2);
    cluster.restart_without_peers(3);
    cluster.wait_ready(3);
    assert!(cluster.client(3).put("/kv/a", b"1").expect("a response").is_success());
}

#[test]
fn a_follower_gets_the_snapshot_of_a_leader_that_has_moved() {
    for knows_new_address in [true, false] {
        let mut cluster = Cluster::start_with(3, options());
        if !knows_new_address {
            cluster.kill(3);
        }
        cluster.kill(2);
        cluster.move_peer_port(2);
        cluster.restart_without_peers(2);
        cluster.wait_ready(2);
        if knows_new_address {
            cluster.wait_converged();
            cluster.kill(3);
        }
        cluster.transfer_leadership(2);
        let count = write_until_purged(&cluster, 3, 2, 0);
        cluster.restart_all();
        cluster.wait_for_log(3, 0, "from node 2 is installed");
        assert_values(&mut cluster.client(3), count);
    }
}

#[test]
fn a_node_that_has_moved_finds_a_leader_that_moved_in_its_absence() {
    let mut cluster = Cluster::start_with(3, options());
    cluster.kill(3);
    cluster.kill(2);
    cluster.move_peer_port(2);
    cluster.restart_without_peers(2);
    cluster.wait_ready(2);
    cluster.transfer_leadership(2);
    cluster.move_peer_port(3);
    cluster.restart_without_peers(3);
    // It asks the other members once its first announcement has timed out.
    wait::until("the leader has its address", 3 * wait::LONG, || {
        cluster.log(2).contains("the address of node 3 changed").then_some(())
    });
    cluster.wait_ready(3);
}

#[test]
fn a_follower_gets_the_snapshot_of_a_leader_that_joined_in_its_absence() {
    let mut cluster = Cluster::start_with(3, options());
    cluster.kill(3);
    let mut new = Node::new(cluster.directory(), "new");
    let printed = cluster.cli(&["node", "invite"]);
    let count = write_until_purged(&cluster, 3, 1, 0);
    // Its log begins with a snapshot, so node 3 needs one from it.
    new.run(&[&LONG_TIMEOUTS[..], &["--join", invitation(&printed)]].concat());
    new.wait_ready();
    wait::until("it leads", wait::LONG, || {
        cluster.try_cli(&["node", "transfer-leadership", "4"]).status.success().then_some(())
    });
    cluster.restart_all();
    cluster.wait_for_log(3, 0, "from node 4 is installed");
    assert_values(&mut cluster.client(3), count);
}

#[test]
fn a_node_reloads_its_state_from_peers_that_have_all_moved() {
    let mut cluster = Cluster::start_with(3, options());
    let count = write_until_purged(&cluster, 0, 1, 0);
    assert!(purged(&cluster, 3) > 0);
    cluster.kill(3);
    usable_snapshots(&cluster.data(3)).iter().for_each(|path| flip_byte(path));
    for id in [2, 1] {
        cluster.transfer_leadership(3 - id);
        cluster.kill(id);
        cluster.move_peer_port(id);
        cluster.restart_without_peers(id);
        cluster.wait_ready(id);
    }
    cluster.restart_all();
    cluster.wait_for_log(3, 0, "received the state up to entry");
    assert_values(&mut cluster.client(3), count);
}

#[test]
fn a_leader_replaces_a_snapshot_that_is_truncated_or_missing() {
    let mut cluster = Cluster::start_with(3, options());
    let truncate = |cluster: &Cluster| {
        for path in usable_snapshots(&cluster.data(1)) {
            // A snapshot that was still being written may have replaced it.
            drop(fs::File::options().write(true).open(path).and_then(|file| file.set_len(1_000)));
        }
    };
    let remove = |cluster: &Cluster| drop(fs::remove_dir_all(cluster.data(1).join("snapshots")));
    let mut count = 0;
    for damage in [&truncate as &dyn Fn(&Cluster), &remove] {
        cluster.kill(3);
        count = write_until_purged(&cluster, 3, 1, count);
        damage(&cluster);
        cluster.restart_all();
        assert_values(&mut cluster.client(3), count);
        assert!(!usable_snapshots(&cluster.data(1)).is_empty());
    }
    // A backup is the node's snapshot too, if nothing was logged since.
    let backup = cluster.directory().join("backup").display().to_string();
    for _ in 0..2 {
        cluster.cli(&["snapshot", "save", &backup, "--force"]);
        truncate(&cluster);
    }
}

#[test]
fn the_exit_of_a_removed_node_is_not_a_crash() {
    // It notices its removal after the election timeout.
    let mut cluster = Cluster::start_with(3, Options::with_admin());
    cluster.kill(3);
    cluster.set_env(3, "FAILPOINTS", "apply.stuck=return");
    cluster.restart_all();
    assert!(cluster.client(1).put("/kv/a", b"failpoint:stuck").expect("a response").is_success());
    let index = cluster.status(1).and_then(|status| status.last_log_index);
    wait::until("node 3 is stuck in the write", wait::LONG, || {
        let status = cluster.client(3).get("/_/status").ok()?.json();
        (status["commit_index"].as_u64() >= index).then_some(())
    });
    cluster.cli(&["node", "remove", "3"]);
    assert!(!cluster.wait_exit(3).success());
    cluster.restart(3);
    cluster.wait_exit(3);
    assert!(!cluster.log(3).contains("died while applying"), "{}", cluster.log(3));
}
