//! A project created by the last release works with the current binary and its original SDK: it builds, runs under
//! `raftlet dev`, passes `module test` and deploys. New projects with a worker behave as their README says.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use raftlet_tests::cluster::{START_TIMEOUT, STOP_TIMEOUT};
use raftlet_tests::ports::{self, Reserved};
use raftlet_tests::process::{Process, Signal, run, run_binary};
use raftlet_tests::{Client, paths, prerequisites, released, wait};

const TIMEOUT: Duration = wait::LONG;
/// cargo compiles all crates the first time, and waits if another test builds modules.
const BUILD_TIMEOUT: Duration = Duration::from_secs(1800);
const TASK: &str = r#"{"text":"write it down"}"#;

/// A project under `raftlet dev`.
struct Project {
    directory: PathBuf,
    dev: Process,
    port: u16,
    _held: Vec<Reserved>,
}

impl Project {
    /// The released binary creates it, and the current one runs it.
    fn start(directory: &Path, name: &str, language: &str, prepare: impl FnOnce(&Path)) -> Project {
        Self::start_created_by(&released::binary(), directory, &[name, "--lang", language], prepare)
    }

    /// `args`: the project's name, and more arguments.
    fn start_created_by(binary: &Path, directory: &Path, new_args: &[&str], prepare: impl FnOnce(&Path)) -> Project {
        let project = directory.join(new_args[0]);
        let dir = project.to_str().expect("a plain path");
        let made = run_binary(binary, &[&["module", "new"], new_args, &["--dir", dir]].concat(), TIMEOUT);
        assert!(made.status.success(), "{made:?}");
        prepare(&project);
        let (port, held) = ports::for_launcher(1);
        Project { dev: Self::dev(&project, port), directory: project, port, _held: held }
    }

    /// What it prints goes into the project, as people do it with `> dev.log`.
    fn dev(project: &Path, port: u16) -> Process {
        let mut args: Vec<OsString> = ["dev", "--project"].map(Into::into).into();
        args.extend([project.into(), "--port".into(), port.to_string().into()]);
        let environment = [("CARGO_TARGET_DIR".into(), build_dir().display().to_string())];
        Process::start_in("dev", project, &args, &environment, Signal::TERM)
    }

    /// Waits until it has printed these words.
    #[track_caller]
    fn wait_for_output(&self, words: &str) {
        wait::until(&format!("`raftlet dev` says {words:?}"), BUILD_TIMEOUT, || {
            (self.dev.stdout() + &self.dev.stderr()).contains(words).then_some(())
        });
    }

    /// Waits until it is built and adds a task.
    #[track_caller]
    fn add_task(&mut self) {
        let added = wait::until("the project answers", BUILD_TIMEOUT, || {
            let ended = self.dev.exited();
            assert!(ended.is_none(), "raftlet dev ended: {ended:?}\n{}", self.dev.stderr());
            let json = [("Content-Type", "application/json")];
            let is_announced = self.dev.stdout().contains(" is running at ");
            let response = self.client().request("POST", "/tasks", &json, TASK.as_bytes()).ok()?;
            let is_bootstrapping = response.status == 503 && response.json()["type"] == "/_/problems/founding";
            assert!(!(is_announced && is_bootstrapping), "the module was announced too early");
            (response.status != 503).then_some(response)
        });
        assert!(added.status == 201 && added.json()["text"] == "write it down", "{added}\n{}", self.dev.stderr());
    }

    fn client(&self) -> Client {
        Client::new(([127, 0, 0, 1], self.port).into())
    }

    /// Deploys this file to the node, at another path.
    #[track_caller]
    fn deploy(&self, module: &Path) {
        let admin = format!("127.0.0.1:{}", self.port - 1000);
        let module = module.to_str().expect("a plain path");
        let done = run(&["module", "deploy", module, "--at", "/again", "--admin", &admin], START_TIMEOUT);
        assert!(done.status.success(), "{done:?}");
        let tasks = self.client().get("/again/tasks").expect("an answer");
        assert_eq!(tasks.status, 200, "{tasks}");
    }

    fn end(&mut self) {
        self.dev.signal(Signal::TERM);
        self.dev.wait(STOP_TIMEOUT);
    }
}

/// What an author sees while writing, in one terminal.
fn assert_dev_shows_errors(project: &Project) {
    let source = project.directory.join("src/lib.rs");
    let good = fs::read_to_string(&source).expect("the module's source");
    fs::write(&source, format!("{good}\nfn x( {{\n")).expect("it can be written");
    project.wait_for_output("--> src/lib.rs");
    project.wait_for_output("the previous version keeps running");
    let panics = "// The command number is unique";
    assert!(good.contains(panics));
    let words = source.with_file_name("words.txt");
    fs::write(&words, "nothing to do").expect("it can be written");
    let check = "assert!(!new.text.is_empty(), \"{}\", include_str!(\"words.txt\"));";
    fs::write(&source, good.replace(panics, &format!("{check}\n{panics}"))).expect("it can be written");
    let versions = || project.dev.stdout().matches(" is running at ").count();
    let fails_with = |version, words: &str| {
        wait::until("the new version answers", BUILD_TIMEOUT, || (versions() >= version).then_some(()));
        let json = [("Content-Type", "application/json")];
        let failed = project.client().request("POST", "/tasks", &json, br#"{"text":""}"#).expect("an answer");
        assert_eq!(failed.status, 500, "{failed}");
        project.wait_for_output(words);
    };
    fails_with(2, "nothing to do");
    fs::write(&words, "an empty task").expect("it can be written");
    fails_with(3, "an empty task");
    assert_eq!(versions(), 3, "what it prints into the project is no change");
}

/// Where the crates of modules are built: all projects of tests have most of them in common.
fn build_dir() -> PathBuf {
    paths::target().join("tutorial-build")
}

#[test]
fn a_released_rust_project_still_works() {
    if !released::can_run() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let mut project = Project::start(directory.path(), "released", "rust", |_| ());
    project.add_task();
    assert_dev_shows_errors(&project);
    let module = build_dir().join("wasm32-unknown-unknown/debug/released.wasm");
    project.deploy(&module);
    project.end();
    // Where 0.1.0 had the data.
    let target = project.directory.join("target");
    fs::create_dir_all(&target).expect("a directory");
    fs::rename(project.directory.join(".raftlet-dev"), target.join("raftlet-dev")).expect("the data can be moved");
    project.dev = Project::dev(&project.directory, project.port);
    wait::until("the task is still there", BUILD_TIMEOUT, || {
        let tasks = project.client().get("/tasks").ok().filter(|tasks| tasks.status == 200)?;
        (tasks.json()["items"][0]["text"] == "write it down").then_some(())
    });
    project.end();
    let requests = directory.path().join("released/requests.http");
    let test: [OsString; 4] = ["module".into(), "test".into(), module.into(), requests.into()];
    let recorded = run_binary(&released::binary(), &[&test[..], &["--bless".into()]].concat(), TIMEOUT);
    assert!(recorded.status.success(), "{recorded:?}");
    let compared = run(&test, TIMEOUT);
    assert!(compared.status.success() && compared.stdout.contains("as recorded"), "{compared:?}");
}

#[test]
fn a_released_javascript_project_still_works() {
    if !released::can_run() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let mut project = Project::start(directory.path(), "released-js", "js", install);
    project.add_task();
    project.deploy(&directory.path().join("released-js/dist/released-js.wasm"));
    assert!(!project.directory.join("node_modules/raftlet-dev").exists(), "`npm ci` would delete the data");
    project.end();
}

fn install(project: &Path) {
    prerequisites::require(&[prerequisites::NODE]);
    assert_success(Command::new("npm").args(["install", "--no-audit", "--no-fund"]).current_dir(project));
}

fn assert_success(command: &mut Command) {
    let done = command.output().expect("it runs");
    assert!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&[done.stdout, done.stderr].concat()));
}

/// Buys something, and starts the worker, which charges for it.
fn assert_worker_charges_order(mut project: Project, worker: &Path, args: &[OsString]) {
    let bought = wait::until("the project answers", BUILD_TIMEOUT, || {
        let ended = project.dev.exited();
        assert!(ended.is_none(), "raftlet dev ended: {ended:?}\n{}", project.dev.stderr());
        let json = [("Content-Type", "application/json")];
        project
            .client()
            .request("POST", "/orders", &json, br#"{"cents":500}"#)
            .ok()
            .filter(|response| response.status != 503)
    });
    assert_eq!(bought.status, 201, "{bought}");
    let data = project.directory.join(".raftlet-dev");
    let create = ["token", "create", "--name", "worker", "--role", "write", "--path", "/charges", "--dir"];
    let made = run(&[&create[..], &[data.to_str().expect("a plain path")]].concat(), TIMEOUT);
    assert!(made.status.success(), "{made:?}");
    let nodes = ("RAFTLET_NODES".into(), format!("http://localhost:{}", project.port));
    let environment = [nodes, ("RAFTLET_TOKEN".into(), made.stdout.trim().to_owned())];
    let mut worker = Process::start_binary(worker, "worker", &project.directory, args, &environment, Signal::KILL);
    wait::until("the order is paid", TIMEOUT, || {
        assert!(worker.exited().is_none(), "{}", worker.stderr());
        let orders = project.client().get("/orders").ok().filter(|orders| orders.status == 200)?.json();
        // A page in Rust, a list in JavaScript.
        let order = orders.get("items").unwrap_or(&orders)[0].clone();
        order["payment"].is_string().then_some(())
    });
    worker.signal(Signal::TERM);
    assert!(worker.wait(TIMEOUT).success(), "{}", worker.stderr());
    project.end();
}

#[test]
fn a_new_project_in_rust_has_a_worker() {
    let directory = tempfile::tempdir().expect("a directory");
    let cargo = |project: &Path, args: &[&str]| {
        assert_success(Command::new("cargo").args(args).current_dir(project).env("CARGO_TARGET_DIR", build_dir()));
    };
    let project = Project::start_created_by(&paths::raftlet(), directory.path(), &["paid", "--worker"], |project| {
        cargo(project, &["test"]);
        cargo(project, &["build", "--package", "paid-worker"]);
    });
    assert_worker_charges_order(project, &build_dir().join("debug/paid-worker"), &[]);
}

#[test]
fn a_new_project_in_javascript_has_a_worker() {
    let directory = tempfile::tempdir().expect("a directory");
    let args = ["paid-js", "--worker", "--lang", "js"];
    let project = Project::start_created_by(&paths::raftlet(), directory.path(), &args, |project| {
        install(project);
        assert_success(Command::new("npm").arg("test").current_dir(project));
    });
    let script = project.directory.join("worker.mjs").into();
    assert_worker_charges_order(project, Path::new("node"), &[script]);
}

/// Creates a project with the last release, runs `prepare` in it, and then updates its SDK as `docs/reference/releases.md` says.
fn released_project_with_new_sdk(
    directory: &Path,
    args: &[&str],
    sdk: &[&str],
    prepare: impl FnOnce(&Path),
) -> PathBuf {
    let [old, new] = [("old", released::binary()), ("new", paths::raftlet())].map(|(name, binary)| {
        let project = directory.join(name);
        let created = run_binary(
            &binary,
            &[&["module", "new", "updated", "--dir", project.to_str().expect("text")], args].concat(),
            TIMEOUT,
        );
        assert!(created.status.success(), "{created:?}");
        project
    });
    prepare(&old);
    for copy in sdk {
        fs::remove_dir_all(old.join(copy)).expect("the project has a copy");
        fs::rename(new.join(copy), old.join(copy)).expect("it can be replaced");
    }
    old
}

#[test]
fn a_released_rust_project_builds_with_the_new_sdk() {
    if !released::can_run() {
        return;
    }
    let cargo = |project: &Path, args: &str| {
        assert_success(
            Command::new("cargo").args(args.split(' ')).current_dir(project).env("CARGO_TARGET_DIR", build_dir()),
        );
    };
    for (flag, sdk) in [("--worker", &["raftlet-machine", "raftlet-client"][..]), ("--sql", &["raftlet-machine"])] {
        let directory = tempfile::tempdir().expect("a directory");
        let project = released_project_with_new_sdk(directory.path(), &[flag], sdk, |project| {
            cargo(project, "generate-lockfile")
        });
        cargo(&project, "test");
        cargo(
            &project,
            if flag == "--worker" { "build --package updated-worker" } else { "build --target wasm32-unknown-unknown" },
        );
    }
}

#[test]
fn a_released_javascript_project_builds_with_the_new_sdk() {
    if !released::can_run() {
        return;
    }
    let directory = tempfile::tempdir().expect("a directory");
    let project = released_project_with_new_sdk(directory.path(), &["--lang", "ts", "--sql"], &["raftlet"], install);
    install(&project);
    for args in [&["test"][..], &["run", "build"]] {
        assert_success(Command::new("npm").args(args).current_dir(&project));
    }
}
