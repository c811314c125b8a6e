//! Supervises the child process of one local node: restarts it with backoff and stops it on request. `launcher.rs` runs
//! one supervisor per node.

use std::ffi::OsString;
use std::os::unix::process::ExitStatusExt as _;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use raftlet_config::BootstrapOptions;
use raftlet_guest::native::{FUNCTIONS, exit_with_parent};
use raftlet_raft::REMOVED;
use rustix::process::{Pid, Signal, getpid, getppid, kill_process};
use tokio::process::{Child, Command};
use tokio::sync::{mpsc, watch};

use super::dir::ClusterDir;
use super::ports::Ports;
use crate::module::settings::to_child;

/// How long a node may drain after SIGTERM before it gets SIGKILL. Longer than the default request timeout.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// The delay before the first restart. It doubles with each restart.
const BACKOFF_FIRST: Duration = Duration::from_millis(500);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// The backoff is reset if a node ran for this long before it exited.
const BACKOFF_RESET: Duration = Duration::from_secs(60);

/// What is needed to start a node.
#[derive(Debug, Clone)]
pub struct NodeSpec {
    pub id: u64,
    pub executable: PathBuf,
    pub cluster_dir: ClusterDir,
    pub ports: Ports,
    pub bootstrap: bool,
    /// The invitation with which the node joins an existing cluster.
    pub join: Option<String>,
    /// The value of `--peers`.
    pub peers: String,
    pub module: Option<PathBuf>,
    pub bootstrap_options: BootstrapOptions,
    /// Flags that are common to all nodes.
    pub shared: Vec<OsString>,
    /// Whether to restart the process when it exits.
    pub restart: bool,
}

/// The state that the launcher wants all nodes to be in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DesiredState {
    Run,
    /// SIGTERM, then wait for [`DRAIN_TIMEOUT`].
    Drain,
    /// SIGKILL.
    Kill,
}

/// What became of a node's process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The process exited unexpectedly. It is restarted after `restart_in`, if that is set.
    Exited { id: u64, description: String, restart_in: Option<Duration> },
    /// The process couldn't be spawned. Another attempt follows after `restart_in`, if that is set.
    SpawnFailed { id: u64, reason: String, restart_in: Option<Duration> },
    /// The node was removed from the cluster and is not restarted.
    Removed { id: u64 },
    /// The process didn't exit in time after SIGTERM and got SIGKILL.
    Killed { id: u64 },
}

/// Runs the node until the launcher stops it, it is removed from the cluster, or it exits with restarts disabled.
pub async fn supervise_node(
    spec: NodeSpec,
    mut desired: watch::Receiver<DesiredState>,
    events: mpsc::UnboundedSender<Event>,
) {
    let mut backoff = BACKOFF_FIRST;
    loop {
        let id = spec.id;
        let restart_in = spec.restart.then_some(backoff);
        let started_at = Instant::now();
        let event = match spawn(&spec) {
            Ok(mut child) => {
                let status = tokio::select! {
                    status = child.wait() => Some(status),
                    _ = desired.wait_for(|w| *w != DesiredState::Run) => None,
                };
                let Some(status) = status else { return stop_child(&spec, child, desired, &events).await };
                spec.cluster_dir.remove_pid(id);
                if spec.cluster_dir.log_tail(id, 1).contains(REMOVED) {
                    drop(events.send(Event::Removed { id }));
                    return;
                }
                let description = status.map_or_else(|e| e.to_string(), describe);
                let was_stable = started_at.elapsed() >= BACKOFF_RESET;
                backoff = if was_stable { BACKOFF_FIRST } else { backoff };
                Event::Exited { id, description, restart_in: spec.restart.then_some(backoff) }
            }
            Err(error) => Event::SpawnFailed { id, reason: format!("{error:#}"), restart_in },
        };
        // The receiver is gone only while the launcher is shutting down.
        drop(events.send(event));
        if !spec.restart {
            return;
        }
        tokio::select! {
            () = tokio::time::sleep(backoff) => backoff = next_backoff(backoff),
            _ = desired.wait_for(|w| *w != DesiredState::Run) => return,
        }
    }
}

fn next_backoff(backoff: Duration) -> Duration {
    (backoff * 2).min(BACKOFF_MAX)
}

/// Must be called on the process's main thread: the child dies with the *thread* that started it.
fn spawn(spec: &NodeSpec) -> anyhow::Result<Child> {
    let log = spec.cluster_dir.open_log(spec.id)?;
    let (bootstrap_options, stdin) = to_child(&spec.bootstrap_options)?;
    let mut command = Command::new(&spec.executable);
    command.args(arguments(spec)).args(bootstrap_options);
    // The launcher has already turned its environment into flags. A variable such as RAFTLET_MODULE must not reach
    // every node.
    for (name, _) in std::env::vars_os() {
        if name.to_string_lossy().starts_with("RAFTLET_") && name != "RAFTLET_LOG" && name != FUNCTIONS {
            command.env_remove(name);
        }
    }
    command.stdin(stdin).stdout(log.try_clone()?).stderr(log);
    // In its own process group, the child doesn't get Ctrl-C directly. The launcher shuts it down.
    command.process_group(0).kill_on_drop(true);
    let launcher = getpid();
    // SAFETY: the closure runs between fork and exec; it only makes two system calls and allocates nothing.
    unsafe {
        command.pre_exec(move || {
            exit_with_parent(Signal::KILL)?;
            // If the launcher died before that call, no signal will ever come.
            if getppid() == Some(launcher) { Ok(()) } else { Err(rustix::io::Errno::SRCH.into()) }
        });
    }
    let child = command.spawn().with_context(|| format!("can't start {}", spec.executable.display()))?;
    if let Some(pid) = child.id() {
        let written = spec.cluster_dir.write_pid(spec.id, pid);
        written.with_context(|| format!("can't write {}", spec.cluster_dir.pid_file(spec.id).display()))?;
    }
    Ok(child)
}

fn arguments(spec: &NodeSpec) -> Vec<OsString> {
    let mut all: Vec<OsString> = ["node", "start"].map(Into::into).into();
    match &spec.join {
        Some(invitation) => all.extend(["--join".into(), invitation.into()]),
        None => all.extend(["--id".into(), spec.id.to_string().into(), format!("--peers={}", spec.peers).into()]),
    }
    all.extend(["--dir".into(), spec.cluster_dir.node(spec.id).into()]);
    all.extend(["--code-dir".into(), spec.cluster_dir.code().into()]);
    all.extend(["--listen".into(), format!("127.0.0.1:{}", spec.ports.client).into()]);
    all.extend(["--peer-listen".into(), format!("127.0.0.1:{}", spec.ports.peer).into()]);
    if let Some(admin) = spec.ports.admin {
        all.extend(["--admin-listen".into(), format!("127.0.0.1:{admin}").into()]);
    }
    all.extend(spec.shared.iter().cloned());
    if spec.bootstrap {
        all.push("--bootstrap".into());
    }
    if let Some(module) = &spec.module {
        all.extend(["--module".into(), module.into()]);
    }
    all
}

/// Stops a child with SIGTERM, and with SIGKILL after the drain timeout or on request.
async fn stop_child(
    spec: &NodeSpec,
    mut child: Child,
    mut desired: watch::Receiver<DesiredState>,
    events: &mpsc::UnboundedSender<Event>,
) {
    // `id` returns `None` once the child has been reaped, so the PID can't belong to another process.
    if let Some(pid) = child.id().and_then(|pid| Pid::from_raw(pid as i32)) {
        // An error means that it has just ended.
        let _ = kill_process(pid, Signal::TERM);
    }
    let in_time = tokio::select! {
        _ = child.wait() => true,
        () = tokio::time::sleep(DRAIN_TIMEOUT) => false,
        _ = desired.wait_for(|w| *w == DesiredState::Kill) => false,
    };
    if !in_time {
        drop(child.kill().await);
        drop(events.send(Event::Killed { id: spec.id }));
    }
    spec.cluster_dir.remove_pid(spec.id);
}

/// Describes an exit status.
fn describe(status: ExitStatus) -> String {
    match (status.code(), status.signal()) {
        (Some(code), _) => format!("exited with code {code}"),
        (None, Some(9)) => "killed (SIGKILL)".into(),
        (None, Some(signal)) => format!("killed by signal {signal}"),
        (None, None) => "exited".into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A "node" that is a shell script: it gets the same arguments.
    fn spec(script: &str, restart: bool) -> (tempfile::TempDir, NodeSpec) {
        use std::os::unix::fs::PermissionsExt as _;
        let temporary = tempfile::tempdir().unwrap();
        let executable = temporary.path().join("node.sh");
        std::fs::write(&executable, format!("#!/bin/sh\n{script}\n")).unwrap();
        std::fs::set_permissions(&executable, std::fs::Permissions::from_mode(0o755)).unwrap();
        let spec = NodeSpec {
            id: 2,
            executable,
            cluster_dir: ClusterDir::new(temporary.path()),
            ports: Ports { client: 8081, peer: 9081, admin: Some(7081) },
            bootstrap: false,
            join: None,
            peers: "1=127.0.0.1:9080,2=127.0.0.1:9081".into(),
            module: None,
            bootstrap_options: BootstrapOptions::default(),
            shared: vec!["--batching=on".into()],
            restart,
        };
        (temporary, spec)
    }

    /// Waits until the script has printed `line`.
    async fn printed(cluster_dir: &ClusterDir, line: &str) {
        tokio::time::timeout(Duration::from_secs(20), async {
            while !std::fs::read_to_string(cluster_dir.log_file(2)).unwrap_or_default().contains(line) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await
        .unwrap_or_else(|_| panic!("no {line:?} in the log"));
    }

    #[test]
    fn a_child_gets_everything_as_flags() {
        let (_temporary, mut spec) = spec("", false);
        let text = |spec: &NodeSpec| {
            let all: Vec<_> = arguments(spec).into_iter().map(|a| a.into_string().unwrap()).collect();
            all.join(" ")
        };
        let plain = text(&spec);
        assert!(plain.starts_with("node start --id 2 --peers=1=127.0.0.1:9080,2=127.0.0.1:9081 --dir "), "{plain}");
        assert!(plain.contains(
            "--listen 127.0.0.1:8081 --peer-listen 127.0.0.1:9081 --admin-listen 127.0.0.1:7081 --batching=on"
        ));
        assert!(!plain.contains("--bootstrap") && !plain.contains("--module"));
        spec.bootstrap = true;
        spec.module = Some("m.wasm".into());
        assert!(text(&spec).ends_with("--bootstrap --module m.wasm"));
        spec.join = Some("please".into());
        assert!(text(&spec).starts_with("node start --join please --dir "));
    }

    #[tokio::test]
    async fn exited_child_is_reported_and_restarted() {
        let (_temporary, spec) = spec("echo run; exit 7", true);
        let cluster_dir = spec.cluster_dir.clone();
        let (desired, desired_rx) = watch::channel(DesiredState::Run);
        let (events, mut queue) = mpsc::unbounded_channel();
        let supervisor = tokio::spawn(supervise_node(spec, desired_rx, events));
        let died = |restart_in| Event::Exited {
            id: 2,
            description: "exited with code 7".into(),
            restart_in: Some(restart_in),
        };
        assert_eq!(queue.recv().await, Some(died(BACKOFF_FIRST)));
        assert_eq!(queue.recv().await, Some(died(BACKOFF_FIRST * 2)));
        assert_eq!(std::fs::read_to_string(cluster_dir.log_file(2)).unwrap(), "run\nrun\n");
        desired.send(DesiredState::Drain).unwrap();
        supervisor.await.unwrap();
        assert!(!cluster_dir.pid_file(2).exists());
    }

    #[tokio::test]
    async fn supervisor_stops_after_exit_if_restart_is_disabled() {
        let (_temporary, spec) = spec("kill -9 $$", false);
        let (_desired, desired_rx) = watch::channel(DesiredState::Run);
        let (events, mut queue) = mpsc::unbounded_channel();
        supervise_node(spec, desired_rx, events).await;
        assert_eq!(
            queue.recv().await,
            Some(Event::Exited { id: 2, description: "killed (SIGKILL)".into(), restart_in: None })
        );
        assert_eq!(queue.recv().await, None);
    }

    #[tokio::test]
    async fn draining_waits_for_the_child_and_killing_does_not() {
        let polite = "trap 'echo drained; exit 0' TERM; echo up; while :; do sleep 0.02; done";
        let stubborn = "trap '' TERM; echo up; while :; do sleep 0.02; done";
        for (script, last_desired, events_expected) in
            [(polite, DesiredState::Drain, vec![]), (stubborn, DesiredState::Kill, vec![Event::Killed { id: 2 }])]
        {
            let (_temporary, spec) = spec(script, true);
            let cluster_dir = spec.cluster_dir.clone();
            let (desired, desired_rx) = watch::channel(DesiredState::Run);
            let (events, mut queue) = mpsc::unbounded_channel();
            let supervisor = tokio::spawn(supervise_node(spec, desired_rx, events));
            printed(&cluster_dir, "up").await;
            assert!(cluster_dir.pid_file(2).exists());
            desired.send(DesiredState::Drain).unwrap();
            if last_desired == DesiredState::Kill {
                desired.send(DesiredState::Kill).unwrap();
            }
            supervisor.await.unwrap();
            let mut events = Vec::new();
            while let Some(event) = queue.recv().await {
                events.push(event);
            }
            assert_eq!(events, events_expected);
            assert_eq!(script == polite, std::fs::read_to_string(cluster_dir.log_file(2)).unwrap().contains("drained"));
            assert!(!cluster_dir.pid_file(2).exists());
        }
    }

    #[test]
    fn backoff_doubles_up_to_maximum() {
        assert_eq!(next_backoff(BACKOFF_FIRST), Duration::from_secs(1));
        assert_eq!(next_backoff(BACKOFF_MAX), BACKOFF_MAX);
    }

    #[tokio::test]
    async fn missing_executable_is_reported() {
        let (_temporary, mut spec) = spec("", false);
        spec.executable = "/nowhere/raftlet".into();
        let (_desired, desired_rx) = watch::channel(DesiredState::Run);
        let (events, mut queue) = mpsc::unbounded_channel();
        supervise_node(spec, desired_rx, events).await;
        let Some(Event::SpawnFailed { id: 2, reason, restart_in: None }) = queue.recv().await else {
            panic!("no event")
        };
        assert!(reason.contains("can't start /nowhere/raftlet"), "{reason}");
    }
}
