//! Runs CLI commands as a user would, and checks their output and their errors.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use raftlet_tests::cluster::{Options, START_TIMEOUT, STOP_TIMEOUT};
use raftlet_tests::process::{self, Finished, Process, Signal, is_alive, run};
use raftlet_tests::{Client, Cluster, Launcher, paths, ports, prerequisites, wait};
use serde_json::Value;

const TIMEOUT: Duration = wait::LONG;
/// The memory of a node after the benchmark.
const RESIDENT_BYTES_MAX: u64 = 250 << 20;
const BENCH_TIMEOUT: Duration = wait::LONG;

#[test]
fn cluster_start_restarts_nodes_stops_and_keeps_its_data() {
    let mut launcher = Launcher::new(3);
    launcher.start(&[]);
    assert_shows_urls_and_commands(&launcher);
    let put = launcher.client(1).put("/kv/a", b"hello").expect("an answer");
    assert!(put.is_success(), "{put}");
    assert_eq!(launcher.client(3).get("/kv/a").expect("an answer").body, b"hello");

    let before = launcher.pids();
    kill_and_wait_for_restart(&mut launcher, 2, before[&2]);
    assert_eq!(launcher.client(2).get("/kv/a").expect("an answer").body, b"hello");
    let status = launcher.stop_with(|process| process.signal(Signal::TERM));
    assert_eq!(status.code(), Some(0), "SIGTERM: {status}");

    launcher.start(&[]);
    assert_eq!(launcher.client(2).get("/kv/a").expect("an answer").body, b"hello", "the same directory, the same data");
    assert_shows_status(&launcher);
    let dir = launcher.dir();
    let status = launcher.stop_with(|_| {
        let stop = run(&["cluster".into(), "stop".into(), "--dir".into(), dir.into_os_string()], TIMEOUT);
        assert!(stop.status.success(), "{stop:?}");
    });
    assert_eq!(status.code(), Some(0), "cluster stop: {status}");

    launcher.start(&["--no-restart"]);
    assert_not_restarted(&mut launcher, 3);
    // What Ctrl-C sends.
    let status = launcher.stop_with(|process| process.signal(Signal::INT));
    assert_eq!(status.code(), Some(0), "SIGINT: {status}");
}

/// Even if the resource limits allow core dumps, as they do in containers.
#[test]
fn no_command_writes_a_core_dump() {
    let directory = tempfile::tempdir().expect("a directory");
    // Nobody writes into the pipe, so the command runs until it is killed.
    let line = "mkfifo module && ulimit -S -c $(ulimit -H -c) && exec \"$0\" module check module";
    let args = ["-ec".into(), format!("cd '{}'; {line}", directory.path().display()).into(), paths::raftlet().into()];
    let shell = Process::start_binary(Path::new("/bin/sh"), "check", directory.path(), &args, &[], Signal::KILL);
    wait::until("the command runs, and may not dump core", TIMEOUT, || {
        let process = Path::new("/proc").join(shell.pid().to_string());
        let (name, limits) =
            (fs::read_to_string(process.join("comm")).ok()?, fs::read_to_string(process.join("limits")).ok()?);
        let core = limits.lines().find(|line| line.starts_with("Max core file size"))?;
        (name.trim() == "raftlet" && core.split_whitespace().nth(4) == Some("0")).then_some(())
    });
}

fn assert_shows_urls_and_commands(launcher: &Launcher) {
    let is_complete = |stdout: &str| {
        let urls = launcher.ids().all(|id| stdout.contains(&format!(":{}", launcher.port() + id as u16 - 1)));
        urls && stdout.lines().filter(|l| l.trim_start().trim_start_matches("$ ").starts_with("curl ")).count() >= 3
    };
    wait::until("the table and three curl lines are shown", TIMEOUT, || is_complete(&launcher.stdout()).then_some(()));
}

fn kill_and_wait_for_restart(launcher: &mut Launcher, id: u64, pid: u32) {
    let stdout_len = launcher.stdout().len();
    process::send(pid, Signal::KILL).expect("the node runs");
    wait::until("the node runs again", TIMEOUT, || launcher.pid(id).filter(|new| *new != pid && is_alive(*new)));
    launcher.wait_ready(id);
    for what in ["it was lost", "it is back"] {
        wait::until(&format!("an event line says that {what}"), TIMEOUT, || {
            let lines = launcher.stdout()[stdout_len..].lines().filter(|l| l.contains(&format!("node {id}"))).count();
            (lines >= if what == "it was lost" { 1 } else { 2 }).then_some(())
        });
    }
}

fn assert_not_restarted(launcher: &mut Launcher, id: u64) {
    const OBSERVATION_PERIOD: Duration = Duration::from_secs(3);
    let stdout_len = launcher.stdout().len();
    let pid = launcher.pids()[&id];
    process::send(pid, Signal::KILL).expect("the node runs");
    wait::until("an event line says that the node was lost", TIMEOUT, || {
        launcher.stdout()[stdout_len..].contains(&format!("node {id}")).then_some(())
    });
    wait::never("a restart", OBSERVATION_PERIOD, || {
        launcher.pid(id).filter(|p| is_alive(*p)).map(|p| format!("pid {p}"))
    });
    let put = launcher.client(1).put("/kv/b", b"two of three").expect("an answer");
    assert!(put.is_success() || put.problem_outcome().is_some(), "{put}");
}

fn assert_shows_status(launcher: &Launcher) {
    let url = format!("http://127.0.0.1:{}", launcher.port() + 1);
    let status = run(&["cluster", "status", "--url", &url, "--json"], TIMEOUT);
    assert!(status.status.success(), "{status:?}");
    let json: Value = serde_json::from_str(&status.stdout).unwrap_or_else(|e| panic!("{e}: {status:?}"));
    assert!(json.is_object() || json.is_array(), "{json}");
    assert!(status.stdout.contains("leader"), "{json}");
    let table = run(&["cluster", "status", "--url", &url], TIMEOUT);
    assert!(table.status.success() && table.stdout.contains("leader"), "{table:?}");
}

#[test]
fn bench_verifies_every_write_in_a_temporary_cluster() {
    // With the batching client several commands are one batch whatever the nodes do.
    for (batching, client) in [("on", "direct"), ("off", "direct"), ("on", "batched")] {
        let args = ["bench", "--ops", "500", "--clients", "10", "--verify", "--json", "--batching", batching];
        let args = args.into_iter().chain(["--client", client]).collect::<Vec<_>>();
        let finished = run(&args, BENCH_TIMEOUT);
        let result = bench_result(&finished);
        assert_eq!((&result["client"], &result["target"]), (&client.into(), &"raftlet".into()), "{result}");
        assert_eq!(result["ops"], 500, "{result}");
        assert_eq!(result["verified"], 500, "{result}");
        let mean_batch = result["mean_batch"].as_f64().expect("a number");
        match batching {
            "off" => assert!((mean_batch - 1.0).abs() < 1e-9, "a batch each, not {mean_batch}"),
            _ => assert!(mean_batch >= 1.0, "{mean_batch}"),
        }
        assert!(finished.leftover_files.is_empty(), "the temporary cluster left {:?}", finished.leftover_files);
    }
}

#[test]
fn bench_measures_a_running_cluster() {
    let cluster = Cluster::start(3);
    let urls = cluster.addresses().into_iter().flat_map(|a| ["--url".to_owned(), format!("http://{a}")]);
    let args = ["bench", "--ops", "5000", "--clients", "50", "--value-bytes", "500", "--read-percent", "30", "--json"];
    let args: Vec<OsString> = args.into_iter().map(Into::into).chain(urls.map(Into::into)).collect();
    let finished = run(&args, BENCH_TIMEOUT);
    assert_eq!(bench_result(&finished)["ops"], 5_000);
    cluster.wait_converged();
    for id in cluster.ids() {
        let resident = cluster.usage(id).resident_bytes;
        println!("node {id} holds {} MiB", resident >> 20);
        assert!(resident < RESIDENT_BYTES_MAX, "node {id} holds {resident} bytes");
    }
    let table_args: Vec<OsString> = args.into_iter().filter(|a| a != "--json").collect();
    let table = run(&table_args, BENCH_TIMEOUT);
    assert!(table.status.success() && table.stdout.contains("p99"), "{table:?}");
}

/// Parses the JSON result, and checks that it has all fields, no errors and ordered quantiles.
#[track_caller]
fn bench_result(finished: &Finished) -> Value {
    assert!(finished.status.success(), "{finished:?}");
    let result: Value = serde_json::from_str(&finished.stdout).unwrap_or_else(|e| panic!("{e}: {finished:?}"));
    for member in ["ops", "errors", "seconds", "ops_per_second", "latency_us", "mean_batch", "verified"] {
        assert!(result.get(member).is_some(), "no member {member} in {result}");
    }
    assert_eq!(result["errors"], 0, "{result}");
    assert!(result["seconds"].as_f64() > Some(0.0) && result["ops_per_second"].as_f64() > Some(0.0), "{result}");
    let latency: BTreeMap<String, f64> =
        serde_json::from_value(result["latency_us"].clone()).unwrap_or_else(|e| panic!("{e}: {result}"));
    let quantiles = ["p50", "p90", "p99", "p999", "max"].map(|q| latency[q]);
    assert!(quantiles[0] > 0.0 && quantiles.is_sorted(), "{latency:?}");
    assert!(latency["mean"] > 0.0 && latency["mean"] <= latency["max"], "{latency:?}");
    result
}

/// Whether the command line of any process has these words.
fn is_in_any_cmdline(words: &str) -> bool {
    let processes = fs::read_dir("/proc").expect("a list").map_while(Result::ok);
    let mut lines = processes.filter_map(|process| fs::read(process.path().join("cmdline")).ok());
    lines.any(|line| String::from_utf8_lossy(&line).contains(words))
}

#[test]
fn settings_reach_local_cluster_module_without_appearing_in_command_lines() {
    let mut launcher = Launcher::new(1);
    let (module, secret) = (paths::guest("counter2"), launcher.dir().with_extension("secret"));
    let value = format!("precious-{}", std::process::id());
    fs::write(&secret, &value).expect("written");
    let from_file = format!("token={}", secret.display());
    launcher.start(&["--module", module.to_str().expect("a plain path"), "--set-file", &from_file]);
    let response = launcher.client(1).get("/setting/token").expect("an answer");
    assert_eq!(String::from_utf8_lossy(&response.body).trim(), value);
    assert!(is_in_any_cmdline("--set-by-parent") && !is_in_any_cmdline(&value));
    launcher.stop_with(|process| process.signal(Signal::TERM));
}

#[test]
fn dev_uses_settings_of_latest_start() {
    prerequisites::require(&[prerequisites::NODE]);
    let directory = tempfile::tempdir().expect("a directory");
    let project = directory.path();
    // It is built already.
    fs::write(project.join("package.json"), r#"{ "name": "counter2", "scripts": { "build": "true" } }"#)
        .expect("written");
    fs::create_dir(project.join("dist")).expect("a directory");
    fs::copy(paths::guest("counter2"), project.join("dist/counter2.wasm")).expect("it can be copied");
    let (port, _held) = ports::for_launcher(1);
    for colour in ["red", "blue"] {
        let set = format!("colour={colour}");
        let args =
            ["dev", "--project", project.to_str().expect("a plain path"), "--port", &port.to_string(), "--set", &set];
        let mut dev = Process::start_in("dev", project, &args.map(OsString::from), &[], Signal::TERM);
        wait::until("the module has the setting", START_TIMEOUT, || {
            let mut client = Client::new(([127, 0, 0, 1], port).into());
            let response =
                client.get("/setting/colour").ok().filter(|response| [200, 404].contains(&response.status))?;
            let is = |colour: &str| response.body.trim_ascii() == colour.as_bytes();
            assert!(colour == "blue" || is("red"), "it has it from the first answer on: {response}");
            is(colour).then_some(())
        });
        dev.signal(Signal::TERM);
        dev.wait(STOP_TIMEOUT);
    }
}

/// Runs a command line that must fail, and asserts that its error contains each of `expected`. Returns the error.
#[track_caller]
fn fails(line: &str, expected: &[&str]) -> String {
    let finished = run(&line.split(' ').collect::<Vec<_>>(), TIMEOUT);
    assert!(!finished.status.success(), "{line}: {finished:?}");
    for text in expected {
        assert!(finished.stderr.contains(text), "{line}: no {text:?} in: {}", finished.stderr);
    }
    finished.stderr
}

/// Runs a command line that must succeed, and returns its output.
#[track_caller]
fn succeeds(line: &str) -> String {
    let finished = run(&line.split(' ').collect::<Vec<_>>(), TIMEOUT);
    assert!(finished.status.success(), "{line}: {finished:?}");
    finished.stdout
}

/// All checks share one default cluster, because starting it takes longer than they do.
#[test]
fn mistakes_on_a_running_cluster_are_explained() {
    let mut launcher = Launcher::new(1);
    launcher.start(&[]);
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let scratch = scratch.path().to_str().expect("a plain path");
    let status = succeeds(&format!("cluster status --json --dir {}", launcher.dir().display()));
    let status: Value = serde_json::from_str(&status).expect("JSON");
    let admin = status["nodes"][0]["status"]["admin_address"].as_str().expect("the admin API is enabled");
    let client = format!("127.0.0.1:{}", launcher.port());
    let peer = status["members"][0]["peer_address"].as_str().expect("an address");

    wrong_ports_are_recognized(admin, &client, peer, scratch);
    wrong_names_list_the_valid_ones(admin, scratch);

    let table = succeeds(&format!("cluster status --admin {admin}"));
    assert!(table.contains(&client) && table.contains("leader"), "{table}");
    assert!(table.contains("engine wasmtime ") && !table.contains("settings-"), "{table}");

    let status_with = |variable: &str, flags: &[&str]| {
        let mut command = Command::new(paths::raftlet());
        command.args(["cluster", "status"]).args(flags).env("RAFTLET_ADMIN", variable).current_dir(scratch);
        command.output().expect("raftlet runs").status.success()
    };
    assert!(status_with(admin, &[]), "RAFTLET_ADMIN selects the node");
    assert!(status_with(peer, &["--url", &client]), "--url takes precedence");
    assert!(status_with(peer, &["--dir", &launcher.dir().display().to_string()]), "so does --dir");

    succeeds(&format!("module deploy --limit store_bytes_max=1GiB --admin {admin}"));
    let modules: Value = serde_json::from_str(&succeeds(&format!("module list --json --admin {admin}"))).expect("JSON");
    assert_eq!(modules[0]["limits"]["store_bytes_max"], 1 << 30);
    let list = succeeds(&format!("module list --admin {admin}"));
    assert!(list.split_whitespace().collect::<Vec<_>>().ends_with(&["0B", "1.00GiB"]), "{list}");
    fails(&format!("module deploy --limit memory_bytes_max=64 --admin {admin}"), &["memory_bytes_max is 64"]);
    fails(&format!("etcd cancel --admin {admin}"), &["the module at / is kv", "deploy etcd"]);

    succeeds(&format!("snapshot save {scratch} --keep 1 --admin {admin}"));
    let cluster_id = status["nodes"][0]["status"]["cluster_id"].as_str().expect("an ID");
    for flag in ["--cluster-id", "--of-cluster"] {
        fails(&format!("snapshot verify {scratch} {flag} 0000000000000001"), &[&format!("--cluster-id {cluster_id}")]);
    }
    let restored = succeeds(&format!("snapshot restore {scratch} --id 1 --dir {scratch}/new"));
    assert!(
        ["new CA", "new/ca.pem", "--tls-cert", "deploy --set", "schedule resume"]
            .iter()
            .all(|text| restored.contains(text)),
        "{restored}"
    );

    succeeds(&format!("module deploy kv --at /tenant --admin {admin}"));
    // Storing a value beyond this limit fails, and the failure is logged.
    succeeds(&format!("module deploy --at /tenant --limit value_bytes_max=1 --admin {admin}"));
    assert_eq!(launcher.client(1).put("/tenant/kv/a", b"too long").expect("a response").status, 500);
    let logs = |at: &str| succeeds(&format!("module logs --at {at} --admin {admin}"));
    wait::until("the failure is logged", wait::LONG, || logs("/tenant").contains("/kv/a").then_some(()));
    assert_eq!(logs("/"), "");
    succeeds(&format!("snapshot save {scratch}/tenant.backup --at /tenant --admin {admin}"));
    let restore = format!("module restore {scratch}/tenant.backup --admin {admin}");
    fails(&restore, &["a backup of /tenant", "--at /tenant"]);
    succeeds(&format!("{restore} --at /"));

    // A small module stands in for etcd, which is rejected in the same way but takes long to compile.
    let deploy = format!("module deploy {} --admin {admin}", paths::guest("counter").display());
    fails(&deploy, &["add --at", "`raftlet module remove --at /`", "cluster start --module"]);
    succeeds(&format!("module remove --at / --admin {admin}"));
    succeeds(&deploy);
    launcher.stop_with(|process| process.signal(Signal::TERM));
}

fn wrong_ports_are_recognized(admin: &str, client: &str, peer: &str, scratch: &str) {
    let save = format!("snapshot save {scratch}/a.snapshot");
    for command in ["node list", "node remove 7", "module logs", "etcd cancel", &save] {
        fails(&format!("{command} --admin {client}"), &["is a client port", "--admin-listen"]);
        fails(&format!("{command} --admin {peer}"), &["check that --admin"]);
    }
    fails(&format!("cluster status --url {admin}"), &["use --admin"]);
}

fn wrong_names_list_the_valid_ones(admin: &str, scratch: &str) {
    succeeds(&format!("token create --name ci --role read --admin {admin}"));
    let modules = "modules for --at: / (kv)";
    for (command, valid) in [
        ("node remove 7", "members: 1"),
        ("node promote 7", "members: 1"),
        ("node demote 7", "members: 1"),
        ("node replace 7", "members: 1"),
        ("token revoke cd", "tokens: ci"),
        ("token create --name cd --role root", "read, write, admin"),
        ("module deploy kw", "kv and etcd"),
        ("module deploy --limit store=1GiB", "store_bytes_max"),
        ("module deploy --at /shop", modules),
        ("module rollback --at /shop", modules),
        ("module remove --at /shop", modules),
        ("module client --at /shop", modules),
        ("module logs --at /shop", modules),
        ("etcd cancel --at /shop", modules),
        ("schedule run 1-1 --at /shop", modules),
        ("schedule drop 1-1", "failed requests: none"),
        (&format!("snapshot save {scratch}/a.snapshot --at /shop"), modules),
    ] {
        fails(&format!("{command} --admin {admin}"), &[valid]);
    }
    // The name is valid here, so a list would mislead.
    let error = fails(&format!("module rollback --admin {admin}"), &["no previous version"]);
    assert!(!error.contains(modules), "{error}");
}

#[test]
fn startup_errors_suggest_the_relevant_flag() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let config = scratch.path().join("node.toml");
    fs::write(&config, "batch-max-op = 1").expect("written");
    let start =
        format!("node start --dir {}/node --listen 127.0.0.1:0 --peer-listen 127.0.0.1:0", scratch.path().display());
    for (flags, expected) in [
        ("", &["add --bootstrap", "--join"][..]),
        (" --id 2", &["add --bootstrap", "--join"]),
        (" --bootstrap", &["--advertise"]),
        (" --bootstrap --advertise host", &["--advertise must be HOST:PORT"]),
        (" --admin-listen localhost:7080", &["--admin-listen", "an IP address and a port"]),
        (" --bootstrap --module kw", &["kv and etcd"]),
        (" --id 2 --peers 1=127.0.0.1:1", &["--peers", "--id"]),
        (&format!(" --config {}", config.display()), &["valid keys:", "batch-max-ops"]),
    ] {
        let error = fails(&format!("{start}{flags}"), expected);
        assert!(!error.contains("node 0"), "{error}");
    }
}

#[test]
fn sizes_accept_units_in_flags_environment_and_config() {
    let scratch = tempfile::tempdir().expect("a temporary directory");
    let config = scratch.path().join("node.toml");
    fs::write(&config, "queue-bytes-max = \"1MiB\"").expect("written");
    let start = || {
        let mut command = Command::new(paths::raftlet());
        command.args(["node", "start", "--id=1", "--peers=1=127.0.0.1:1", "--dir"]).arg(scratch.path().join("node"));
        command
    };
    for command in [
        start().arg("--queue-bytes-max=1MiB"),
        start().env("RAFTLET_QUEUE_BYTES_MAX", "1MiB"),
        start().arg("--config").arg(&config),
    ] {
        // The queue is too small, and the error shows the value as it was parsed.
        let output = command.output().expect("raftlet runs");
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(2) && error.contains("--queue-bytes-max (1048576)"),
            "{command:?}: {error}"
        );
    }
}

#[test]
fn a_member_warns_that_it_ignores_restore_and_another_clusters_invitation() {
    let options = || Options { args: vec!["--admin-listen=127.0.0.1:0".into()], ..Options::default() };
    let mut cluster = Cluster::start_with(1, options());
    let other = Cluster::start_with(1, options());
    let invitation = succeeds(&format!("node invite --dir {}", other.data(1).display()));
    let invitation = invitation.split_whitespace().last().expect("an invitation");
    for (flag, value) in [("--restore", "monday.snapshot"), ("--join", invitation)] {
        cluster.kill(1);
        cluster.restart_with_args(1, &[cluster.arguments(1, false), vec![flag.into(), value.into()]].concat());
        cluster.wait_for_log(1, 0, &format!("ignoring {flag}"));
        cluster.wait_ready(1);
    }
}
