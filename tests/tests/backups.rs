//! Backups to a directory and to an S3-compatible store: saving, retention, lookup, and store failures.

use std::fs;
use std::time::Duration;

use raftlet_tests::cluster::{Options, START_WITHIN};
use raftlet_tests::process::{Process, Signal, assert_no_panic, run};
use raftlet_tests::proxy::Flow;
use raftlet_tests::store::{BUCKET, Store};
use raftlet_tests::{Cluster, clocks, wait};
use serde_json::Value;

const WITHIN: Duration = START_WITHIN;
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
    let args = ["--admin-listen=127.0.0.1:0".into()].into_iter().chain(Options::calm().args).collect();
    Cluster::start_with(1, Options { args, ..Options::default() })
}

fn write(cluster: &Cluster) {
    let mut client = cluster.client(1);
    for number in 0..VALUES {
        let written = client.put(&format!("/kv/k{number}"), &value(number)).expect("an answer");
        assert!(written.is_success(), "{written}");
    }
}

fn place(directory: &str) -> String {
    format!("s3://{BUCKET}/{directory}")
}

/// `raftlet snapshot ARGS`, which finds the cluster by its directory.
fn begin(cluster: &Cluster, args: &[&str], environment: &[(String, String)]) -> Process {
    static NUMBER: std::sync::atomic::AtomicUsize = std::sync::atomic::AtomicUsize::new(0);
    let name = format!("command-{}", NUMBER.fetch_add(1, std::sync::atomic::Ordering::Relaxed));
    let args = ["snapshot"].iter().chain(args).map(Into::into).collect::<Vec<_>>();
    let mut environment = environment.to_vec();
    environment.push(("RAFTLET_DIR".into(), cluster.data(1).to_str().expect("text").into()));
    Process::start_in(&name, cluster.directory(), &args, &environment, Signal::KILL)
}

#[track_caller]
fn done(cluster: &Cluster, args: &[&str], environment: &[(String, String)]) -> String {
    let mut process = begin(cluster, args, environment);
    let status = process.wait(WITHIN);
    assert!(status.success(), "{args:?}: {status} {}", process.stderr());
    process.stdout()
}

#[track_caller]
fn refused(cluster: &Cluster, args: &[&str], environment: &[(String, String)], words: &[&str]) {
    let mut process = begin(cluster, args, environment);
    let (status, said) = (process.wait(WITHIN), process.stderr());
    assert_no_panic("raftlet", &said);
    assert_eq!(status.code(), Some(1), "{args:?}: {said}");
    assert!(words.iter().all(|word| said.contains(word)), "{args:?}: no {words:?} in {said}");
}

/// Waits until a part of a backup has been sent.
#[track_caller]
fn half_way(store: &Store, before: u64) {
    wait::until("a backup is half way", WITHIN, || (store.line().carried() > before + (1 << 20)).then_some(()));
}

#[test]
fn the_newest_backup_of_a_store_becomes_a_new_cluster() {
    let (store, cluster) = (Store::start(), start());
    let environment = store.environment();
    let place = place("one");
    cluster.client(1).put("/kv/k0", b"older").expect("an answer");
    done(&cluster, &["save", &place], &environment);
    write(&cluster);
    let saved = done(&cluster, &["save", &place, "--recipient", RECIPIENT], &environment);
    let names = store.names("one");
    assert!(names.len() == 2 && saved.contains(&names[1]) && names[1].ends_with(".snapshot.age"), "{names:?} {saved}");
    let listed = done(&cluster, &["list", &place], &environment);
    assert!(listed.find(&names[1]) < listed.find(&names[0]), "{listed}");
    assert_eq!(store.unfinished(), 0);

    let identity = cluster.directory().join("key.txt");
    fs::write(&identity, IDENTITY).expect("it can be written");
    let identity = identity.to_str().expect("text");
    refused(&cluster, &["verify", &format!("{place}/{}", names[1])], &environment, &["encrypted", "--identity"]);
    let one = format!("{place}/{}", names[0]);
    let older = done(&cluster, &["verify", &one, "--json"], &environment);
    let older: Value = serde_json::from_str(&older).expect("JSON");
    assert!(older["bytes"].as_u64().expect("a number") < 1_000, "{older}");

    let mut new = Cluster::prepare(1, Options::default(), None);
    let mut args = new.arguments(1, true);
    args.extend(["--restore", &place, "--identity", identity].map(Into::into));
    let start = |new: &mut Cluster, environment: &[(String, String)]| {
        environment.iter().for_each(|(name, value)| new.set_variable(1, name, value));
        new.restart_as(1, &args);
    };
    // If it is killed during the download, it starts again.
    for signal in [Signal::KILL, Signal::TERM] {
        store.line().set_one_way(2, 1, SLOW);
        let before = store.line().carried();
        start(&mut new, &environment);
        half_way(&store, before);
        new.signal(1, signal);
        assert!(!new.wait_exit(1).success());
        store.line().heal();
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
    let (mut environment, place) = (store.environment(), place("modules"));
    cluster.cli(&["module", "deploy", "kv", "--at", "/a"]);
    for value in [b"1", b"2", b"3"] {
        assert!(cluster.client(1).put("/a/kv/k", value).expect("an answer").is_success());
        done(&cluster, &["save", &place, "--at=/a", "--keep=2", "--recipient", RECIPIENT], &environment);
    }
    cluster.client(1).put("/a/kv/k", b"lost").expect("an answer");
    done(&cluster, &["save", &place, "--keep=1"], &environment);
    assert_eq!(done(&cluster, &["list", &place, "--at=/a"], &environment).matches(".snapshot.age").count(), 2);

    let identity = cluster.directory().join("key.txt");
    fs::write(&identity, IDENTITY).expect("it can be written");
    environment.push(("RAFTLET_DIR".into(), cluster.data(1).display().to_string()));
    let args = ["module", "restore", &place, "--at=/a", "--identity", identity.to_str().expect("text")].map(Into::into);
    let mut restore = Process::start_in("restore", cluster.directory(), &args, &environment, Signal::KILL);
    assert!(restore.wait(WITHIN).success(), "{}", restore.stderr());
    assert_eq!(cluster.client(1).get("/a/kv/k").expect("an answer").body, b"3");
}

#[test]
fn an_interrupted_upload_leaves_no_partial_backup_and_the_next_one_succeeds() {
    let (mut store, cluster) = (Store::start(), start());
    let environment = store.environment();
    let place = place("two");
    done(&cluster, &["save", &place], &environment);
    let first = store.names("two");
    write(&cluster);

    store.line().set_one_way(1, 2, SLOW);
    let before = store.line().carried();
    let mut saving = begin(&cluster, &["save", &place, "--every", "1s", "--keep", "1"], &environment);
    half_way(&store, before);
    store.kill();
    store.line().heal();
    wait::until("the failure is told", WITHIN, || saving.stderr().contains("retrying in").then_some(()));
    assert_eq!(store.names("two"), first, "there is no half backup, and the old one is still there");
    store.restart();
    wait::until("the next attempt succeeds", WITHIN, || saving.stdout().contains("1 older deleted").then_some(()));
    saving.signal(Signal::TERM);
    assert!(saving.wait(WITHIN).success(), "{}", saving.stderr());
    let names = store.names("two");
    assert!(names.len() == 1 && names != first, "{names:?}");
    assert_eq!(store.unfinished(), 0, "what the store had of the first attempt is deleted");

    // A broken connection is retried.
    store.line().set_one_way(1, 2, SLOW);
    let before = store.line().carried();
    let mut saving = begin(&cluster, &["save", &place], &environment);
    half_way(&store, before);
    store.line().reset(1, 2);
    store.line().heal();
    assert!(saving.wait(WITHIN).success(), "{}", saving.stderr());
    done(&cluster, &["verify", &format!("{place}/{}", store.names("two")[1])], &environment);

    // A command that is stopped gracefully leaves nothing behind.
    store.line().set_one_way(1, 2, SLOW);
    let before = store.line().carried();
    let mut saving = begin(&cluster, &["save", &place], &environment);
    half_way(&store, before);
    saving.signal(Signal::INT);
    store.line().heal();
    assert!(!saving.wait(WITHIN).success());
    assert_eq!((store.names("two").len(), store.unfinished()), (2, 0));

    // A command that is killed leaves no state on this machine.
    store.line().set_one_way(1, 2, SLOW);
    let before = store.line().carried();
    let mut saving = begin(&cluster, &["save", &place, "--recipient", RECIPIENT], &environment);
    half_way(&store, before);
    saving.signal(Signal::KILL);
    saving.wait(WITHIN);
    let left = fs::read_dir(cluster.directory()).expect("a directory").map(|entry| entry.expect("a file").file_name());
    let left: Vec<_> = left.filter(|name| name.to_string_lossy().ends_with(".partial")).collect();
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn a_failed_backup_names_its_cause() {
    let (store, cluster) = (Store::start(), start());
    let place = place("three");
    let with = |name: &str, value: &str| {
        let mut environment = store.environment();
        environment.iter_mut().filter(|(known, _)| known == name).for_each(|(_, known)| *known = value.to_owned());
        environment
    };
    let nobody = raftlet_tests::ports::Reserved::any().expect("a free port");
    let nobody = format!("http://{}", nobody.address());
    for (environment, words) in [
        (with("AWS_SECRET_ACCESS_KEY", "wrong"), ["SignatureDoesNotMatch", "AWS_SECRET_ACCESS_KEY"]),
        (with("AWS_ACCESS_KEY_ID", "wrong"), ["InvalidAccessKeyId", "AWS_ACCESS_KEY_ID"]),
        (with("AWS_ACCESS_KEY_ID", ""), ["AWS_ACCESS_KEY_ID", "must be set"]),
        (with("AWS_ENDPOINT_URL", &nobody), ["can't connect", &nobody]),
    ] {
        refused(&cluster, &["save", &place], &environment, &words);
    }
    // A short outage of the store doesn't delay the backup by a whole interval.
    let saving = begin(&cluster, &["save", &place, "--every", "1h"], &with("AWS_ENDPOINT_URL", &nobody));
    wait::until("it says when it tries again", WITHIN, || saving.stderr().contains("retrying in 1m").then_some(()));
    drop(saving);
    for (hours, words) in [(3, "ahead of the store's"), (-3, "behind the store's")] {
        clocks::set(cluster.directory(), 2, hours * 3_600_000);
        let environment = [store.environment(), clocks::environment(cluster.directory(), 2).into()].concat();
        refused(&cluster, &["save", &place], &environment, &["this machine's clock is", words]);
    }
    let environment = store.environment();
    refused(&cluster, &["save", &format!("{place}/a.snapshot")], &environment, &["give a directory"]);
    refused(&cluster, &["save", "s3://nowhere/a"], &environment, &["s3://nowhere/a", "NoSuchBucket"]);
    refused(&cluster, &["verify", &place], &environment, &["contains no backup"]);
}

#[test]
fn a_directory_keeps_the_newest_backups() {
    let cluster = start();
    let directory = cluster.directory().join("backups");
    let place = directory.to_str().expect("text");
    refused(&cluster, &["save", place, "--keep", "2"], &[], &["the directory doesn't exist"]);
    fs::create_dir(&directory).expect("a directory");
    let mut saving = begin(&cluster, &["save", place, "--every", "1s", "--keep", "2"], &[]);
    wait::until("the first is deleted", WITHIN, || saving.stdout().contains("1 older deleted").then_some(()));
    saving.signal(Signal::TERM);
    assert!(saving.wait(WITHIN).success(), "{}", saving.stderr());
    assert!(saving.stdout().matches("saved ").count() >= 3, "{}", saving.stdout());
    let listed = done(&cluster, &["list", place], &[]);
    assert_eq!(listed.lines().count(), 3, "a header and two: {listed}");
    let verified = run(&["snapshot", "verify", place], WITHIN);
    assert!(verified.status.success(), "{verified:?}");
}
