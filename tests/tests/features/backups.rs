//! Backups to a directory and to an S3-compatible store: saving, retention, lookup, and store failures.

use std::fs;
use std::time::Duration;

use raftlet_tests::cluster::{Options, START_TIMEOUT};
use raftlet_tests::object_store::{BUCKET, Store};
use raftlet_tests::process::{Process, Signal, assert_no_panic, run};
use raftlet_tests::proxy::Flow;
use raftlet_tests::{Cluster, wait, wall_clock};
use serde_json::Value;

const TIMEOUT: Duration = START_TIMEOUT;
/// So that a backup is sent in two parts. They are random, and can't be compressed.
const VALUES: u64 = 22;
const VALUE_BYTES: usize = 900_000;
/// A key pair of `age-keygen`, for this test only.
const RECIPIENT: &str = "age1jnf2ekaedf6337kpz7yrlqnvdu66x2xcmvm5pmajy9ycyk0hkgtqkdp94j";
const IDENTITY: &str = "AGE-SECRET-KEY-1AVC2P4SK0NEK6EEW89EZX6TEK6XEYH5HCKJJJDHHQX983PEZD2EQAAPE9V\n";
/// An upload would take 40 s, so after 2 s it is still in progress.
const SLOW: Flow = Flow::Slow { latency: Duration::ZERO, bytes_per_second: 512 << 10 };

fn value(number: u64) -> Vec<u8> {
    let mut value = vec![0; VALUE_BYTES];
    fastrand::Rng::with_seed(number).fill(&mut value);
    value
}

fn start() -> Cluster {
    let args = ["--admin-listen=127.0.0.1:0".into()].into_iter().chain(Options::long_timeouts().args).collect();
    Cluster::start_with(1, Options { args, ..Options::default() })
}

fn write(cluster: &Cluster) {
    let mut client = cluster.client(1);
    for number in 0..VALUES {
        let written = client.put(&format!("/kv/k{number}"), &value(number)).expect("an answer");
        assert!(written.is_success(), "{written}");
    }
}

fn destination(directory: &str) -> String {
    format!("s3://{BUCKET}/{directory}")
}

/// `raftlet snapshot ARGS`, which finds the cluster by its directory.
fn spawn_snapshot_command(cluster: &Cluster, args: &[&str], environment: &[(String, String)]) -> Process {
    static NUMBER: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    let name = format!("command-{}", NUMBER.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    let args = ["snapshot"].iter().chain(args).map(Into::into).collect::<Vec<_>>();
    let mut environment = environment.to_vec();
    environment.push(("RAFTLET_DIR".into(), cluster.data(1).to_str().expect("text").into()));
    Process::start_in(&name, cluster.directory(), &args, &environment, Signal::KILL)
}

#[track_caller]
fn assert_succeeds(cluster: &Cluster, args: &[&str], environment: &[(String, String)]) -> String {
    let mut process = spawn_snapshot_command(cluster, args, environment);
    let status = process.wait(TIMEOUT);
    assert!(status.success(), "{args:?}: {status} {}", process.stderr());
    process.stdout()
}

#[track_caller]
fn assert_fails(cluster: &Cluster, args: &[&str], environment: &[(String, String)], expected: &[&str]) {
    let mut process = spawn_snapshot_command(cluster, args, environment);
    let (status, stderr) = (process.wait(TIMEOUT), process.stderr());
    assert_no_panic("raftlet", &stderr);
    assert_eq!(status.code(), Some(1), "{args:?}: {stderr}");
    assert!(expected.iter().all(|word| stderr.contains(word)), "{args:?}: no {expected:?} in {stderr}");
}

/// Waits until a part of a backup has been sent.
#[track_caller]
fn wait_for_partial_transfer(store: &Store, before: u64) {
    wait::until("a backup is half way", TIMEOUT, || {
        (store.network().bytes_delivered() > before + (1 << 20)).then_some(())
    });
}

#[test]
fn new_cluster_is_restored_from_newest_backup_in_object_store() {
    let (store, cluster) = (Store::start(), start());
    let environment = store.environment();
    let destination = destination("one");
    cluster.client(1).put("/kv/k0", b"older").expect("an answer");
    assert_succeeds(&cluster, &["save", &destination], &environment);
    write(&cluster);
    let saved = assert_succeeds(&cluster, &["save", &destination, "--recipient", RECIPIENT], &environment);
    let names = store.names("one");
    assert!(names.len() == 2 && saved.contains(&names[1]) && names[1].ends_with(".snapshot.age"), "{names:?} {saved}");
    let listed = assert_succeeds(&cluster, &["list", &destination], &environment);
    assert!(listed.find(&names[1]) < listed.find(&names[0]), "{listed}");
    assert_eq!(store.unfinished_uploads(), 0);

    let identity = cluster.directory().join("key.txt");
    fs::write(&identity, IDENTITY).expect("it can be written");
    let identity = identity.to_str().expect("text");
    assert_fails(
        &cluster,
        &["verify", &format!("{destination}/{}", names[1])],
        &environment,
        &["encrypted", "--identity"],
    );
    let one = format!("{destination}/{}", names[0]);
    let older = assert_succeeds(&cluster, &["verify", &one, "--json"], &environment);
    let older: Value = serde_json::from_str(&older).expect("JSON");
    assert!(older["bytes"].as_u64().expect("a number") < 1_000, "{older}");

    let mut new = Cluster::prepare(1, Options::default());
    let mut args = new.arguments(1, true);
    args.extend(["--restore", &destination, "--identity", identity].map(Into::into));
    let start = |new: &mut Cluster, environment: &[(String, String)]| {
        environment.iter().for_each(|(name, value)| new.set_env(1, name, value));
        new.restart_with_args(1, &args);
    };
    // If it is killed during the download, it starts again.
    for signal in [Signal::KILL, Signal::TERM] {
        store.network().set_one_way(2, 1, SLOW);
        let before = store.network().bytes_delivered();
        start(&mut new, &environment);
        wait_for_partial_transfer(&store, before);
        new.signal(1, signal);
        assert!(!new.wait_exit(1).success());
        store.network().heal();
    }
    // The second start finds the directory, and needs no backup.
    for environment in [&*environment, &[]] {
        start(&mut new, environment);
        new.wait_ready(1);
        let mut client = new.client(1);
        for number in 0..VALUES {
            let found = client.get(&format!("/kv/k{number}")).expect("an answer");
            assert!(found.status == 200 && found.body == value(number), "key {number}: {}", found.status);
        }
        new.kill(1);
    }
    assert_eq!(
        fs::read_dir(new.data(1).join("snapshots")).expect("a directory").count(),
        1,
        "what was fetched is gone"
    );
}

#[test]
fn a_module_is_restored_from_its_own_newest_backup_in_a_store() {
    let (store, cluster) = (Store::start(), start());
    let (mut environment, destination) = (store.environment(), destination("modules"));
    cluster.cli(&["module", "deploy", "kv", "--at", "/a"]);
    for value in [b"1", b"2", b"3"] {
        assert!(cluster.client(1).put("/a/kv/k", value).expect("an answer").is_success());
        assert_succeeds(
            &cluster,
            &["save", &destination, "--at=/a", "--keep=2", "--recipient", RECIPIENT],
            &environment,
        );
    }
    cluster.client(1).put("/a/kv/k", b"lost").expect("an answer");
    assert_succeeds(&cluster, &["save", &destination, "--keep=1"], &environment);
    assert_eq!(
        assert_succeeds(&cluster, &["list", &destination, "--at=/a"], &environment).matches(".snapshot.age").count(),
        2
    );

    let identity = cluster.directory().join("key.txt");
    fs::write(&identity, IDENTITY).expect("it can be written");
    environment.push(("RAFTLET_DIR".into(), cluster.data(1).display().to_string()));
    let args =
        ["module", "restore", &destination, "--at=/a", "--identity", identity.to_str().expect("text")].map(Into::into);
    let mut restore = Process::start_in("restore", cluster.directory(), &args, &environment, Signal::KILL);
    assert!(restore.wait(TIMEOUT).success(), "{}", restore.stderr());
    assert_eq!(cluster.client(1).get("/a/kv/k").expect("an answer").body, b"3");
}

#[test]
fn an_interrupted_upload_leaves_no_partial_backup_and_the_next_one_succeeds() {
    let (mut store, cluster) = (Store::start(), start());
    let environment = store.environment();
    let destination = destination("two");
    assert_succeeds(&cluster, &["save", &destination], &environment);
    let first = store.names("two");
    write(&cluster);

    store.network().set_one_way(1, 2, SLOW);
    let before = store.network().bytes_delivered();
    let mut saving =
        spawn_snapshot_command(&cluster, &["save", &destination, "--every", "1s", "--keep", "1"], &environment);
    wait_for_partial_transfer(&store, before);
    store.kill();
    store.network().heal();
    wait::until("the failure is told", TIMEOUT, || saving.stderr().contains("retrying in").then_some(()));
    assert_eq!(store.names("two"), first, "there is no half backup, and the old one is still there");
    store.restart();
    wait::until("the next attempt succeeds", TIMEOUT, || saving.stdout().contains("1 older deleted").then_some(()));
    saving.signal(Signal::TERM);
    assert!(saving.wait(TIMEOUT).success(), "{}", saving.stderr());
    let names = store.names("two");
    assert!(names.len() == 1 && names != first, "{names:?}");
    assert_eq!(store.unfinished_uploads(), 0, "what the store had of the first attempt is deleted");

    // A broken connection is retried.
    store.network().set_one_way(1, 2, SLOW);
    let before = store.network().bytes_delivered();
    let mut saving = spawn_snapshot_command(&cluster, &["save", &destination], &environment);
    wait_for_partial_transfer(&store, before);
    store.network().reset(1, 2);
    store.network().heal();
    assert!(saving.wait(TIMEOUT).success(), "{}", saving.stderr());
    assert_succeeds(&cluster, &["verify", &format!("{destination}/{}", store.names("two")[1])], &environment);

    // A command that is stopped gracefully leaves nothing behind.
    store.network().set_one_way(1, 2, SLOW);
    let before = store.network().bytes_delivered();
    let mut saving = spawn_snapshot_command(&cluster, &["save", &destination], &environment);
    wait_for_partial_transfer(&store, before);
    saving.signal(Signal::INT);
    store.network().heal();
    assert!(!saving.wait(TIMEOUT).success());
    assert_eq!((store.names("two").len(), store.unfinished_uploads()), (2, 0));

    // A command that is killed leaves no state on this machine.
    store.network().set_one_way(1, 2, SLOW);
    let before = store.network().bytes_delivered();
    let mut saving = spawn_snapshot_command(&cluster, &["save", &destination, "--recipient", RECIPIENT], &environment);
    wait_for_partial_transfer(&store, before);
    saving.signal(Signal::KILL);
    saving.wait(TIMEOUT);
    let partial_files =
        fs::read_dir(cluster.directory()).expect("a directory").map(|entry| entry.expect("a file").file_name());
    let partial_files: Vec<_> = partial_files.filter(|name| name.to_string_lossy().ends_with(".partial")).collect();
    assert!(partial_files.is_empty(), "{partial_files:?}");
}

#[test]
fn a_failed_backup_names_its_cause() {
    let (store, cluster) = (Store::start(), start());
    let destination = destination("three");
    let environment_with = |name: &str, value: &str| {
        let mut environment = store.environment();
        environment.iter_mut().filter(|(known, _)| known == name).for_each(|(_, known)| *known = value.to_owned());
        environment
    };
    let closed_port = raftlet_tests::ports::Reserved::any().expect("a free port");
    let closed_port = format!("http://{}", closed_port.address());
    for (environment, expected) in [
        (environment_with("AWS_SECRET_ACCESS_KEY", "wrong"), ["SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"]),
        (environment_with("AWS_ACCESS_KEY_ID", "wrong"), ["InvalidAccessKeyId", "AWS_ACCESS_KEY_ID"]),
        (environment_with("AWS_ACCESS_KEY_ID", ""), ["AWS_ACCESS_KEY_ID", "must be set"]),
        (environment_with("AWS_ENDPOINT_URL", &closed_port), ["can't connect", &closed_port]),
    ] {
        assert_fails(&cluster, &["save", &destination], &environment, &expected);
    }
    // A short outage of the store doesn't delay the backup by a whole interval.
    let saving = spawn_snapshot_command(
        &cluster,
        &["save", &destination, "--every", "1h"],
        &environment_with("AWS_ENDPOINT_URL", &closed_port),
    );
    wait::until("it says when it tries again", TIMEOUT, || saving.stderr().contains("retrying in 1m").then_some(()));
    drop(saving);
    for (hours, expected) in [(3, "ahead of the store's"), (-3, "behind the store's")] {
        wall_clock::set(cluster.directory(), 2, hours * 3_600_000);
        let environment = [store.environment(), wall_clock::environment(cluster.directory(), 2).into()].concat();
        assert_fails(&cluster, &["save", &destination], &environment, &["this machine's clock is", expected]);
    }
    let environment = store.environment();
    assert_fails(&cluster, &["save", &format!("{destination}/a.snapshot")], &environment, &["give a directory"]);
    assert_fails(&cluster, &["save", "s3://nowhere/a"], &environment, &["s3://nowhere/a", "NoSuchBucket"]);
    assert_fails(&cluster, &["verify", &destination], &environment, &["contains no backup"]);
}

#[test]
fn a_directory_keeps_the_newest_backups() {
    let cluster = start();
    let directory = cluster.directory().join("backups");
    let destination = directory.to_str().expect("text");
    assert_fails(&cluster, &["save", destination, "--keep", "2"], &[], &["the directory doesn't exist"]);
    fs::create_dir(&directory).expect("a directory");
    let mut saving = spawn_snapshot_command(&cluster, &["save", destination, "--every", "1s", "--keep", "2"], &[]);
    wait::until("the first is deleted", TIMEOUT, || saving.stdout().contains("1 older deleted").then_some(()));
    saving.signal(Signal::TERM);
    assert!(saving.wait(TIMEOUT).success(), "{}", saving.stderr());
    assert!(saving.stdout().matches("saved ").count() >= 3, "{}", saving.stdout());
    let listed = assert_succeeds(&cluster, &["list", destination], &[]);
    assert_eq!(listed.lines().count(), 3, "a header and two: {listed}");
    let verified = run(&["snapshot", "verify", destination], TIMEOUT);
    assert!(verified.status.success(), "{verified:?}");
}
