//! `raftlet cluster stop`: sends SIGTERM to the launcher that holds a directory's lock, and waits for it to exit.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use clap::Args;
use rustix::io::Errno;
use rustix::process::Signal;

use super::dir::ClusterDir;
use super::process::DRAIN_TIMEOUT;
use super::start::DIR;
use crate::output::print_line;

/// Longer than the launcher waits for its nodes.
const STOP_TIMEOUT: Duration = DRAIN_TIMEOUT.saturating_add(Duration::from_secs(5));
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Stop a local cluster that was started with `raftlet cluster start`
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet cluster stop --dir /var/lib/raftlet")]
pub struct StopArgs {
    /// Data directory of the cluster
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
}

pub async fn run(args: StopArgs) -> anyhow::Result<()> {
    let cluster_dir = ClusterDir::new(&args.dir);
    let dir = args.dir.display();
    if !signal_launcher(&cluster_dir)? {
        bail!(
            "no `raftlet cluster start` is running in {dir}; pass the --dir that it was started with. To stop a node \
             that `raftlet node start` runs, send it SIGTERM"
        );
    }
    let started = Instant::now();
    while cluster_dir.launcher()?.is_some() {
        if started.elapsed() > STOP_TIMEOUT {
            bail!("the cluster in {dir} is still running {} s after SIGTERM", STOP_TIMEOUT.as_secs());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    print_line(format_args!("The cluster in {dir} has stopped."));
    Ok(())
}

/// False if nobody holds the lock.
#[cfg(not(target_os = "linux"))]
fn signal_launcher(cluster_dir: &ClusterDir) -> anyhow::Result<bool> {
    let Some(pid) = cluster_dir.launcher()? else { return Ok(false) };
    match rustix::process::kill_process(pid, Signal::TERM) {
        Ok(()) => Ok(true),
        Err(Errno::SRCH) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("can't signal process {}", pid.as_raw_nonzero())),
    }
}

/// False if nobody holds the lock.
#[cfg(target_os = "linux")]
fn signal_launcher(cluster_dir: &ClusterDir) -> anyhow::Result<bool> {
    use rustix::process::{PidfdFlags, pidfd_open, pidfd_send_signal};

    let Some(pid) = cluster_dir.launcher()? else { return Ok(false) };
    let handle = match pidfd_open(pid, PidfdFlags::empty()) {
        Ok(handle) => handle,
        Err(Errno::SRCH) => return Ok(false),
        Err(error) => return Err(error).context("can't reach the launcher's process"),
    };
    // A pidfd always refers to the same process. Check the lock again, because the PID could have been reused before
    // the pidfd was opened.
    if cluster_dir.launcher()? != Some(pid) {
        return Ok(false);
    }
    match pidfd_send_signal(&handle, Signal::TERM) {
        Ok(()) => Ok(true),
        Err(Errno::SRCH) => Ok(false),
        Err(error) => Err(error).with_context(|| format!("can't signal process {}", pid.as_raw_nonzero())),
    }
}
