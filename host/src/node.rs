//! `raftlet node`: sets up logging, the runtime and signal handling for `start`, and implements the offline repair
//! commands. The node itself is assembled in `host/node/src/lib.rs`.

use std::path::PathBuf;

use anyhow::{Context as _, anyhow, bail};
use clap::{Args, Subcommand};
use indicatif::HumanBytes;
use raftlet_admin::NodeChange;
use raftlet_log::SledLog;
use tracing::Level;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::FilterExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::prelude::*;

use super::config_sources::cores;
use super::health::HealthArgs;
use super::log_fields::EscapedFields;
use super::module::read_module_file;
use super::module::settings::BootstrapArgs;
use super::output::{counted, print_line, time};
use super::signals::ShutdownSignals;
use super::snapshot::BackupArgs;
use super::{block_on, journal, members};
use crate::log_budget::LogBudget;
use raftlet_backup::Source;
use raftlet_config::{ConfigError, NodeConfig};
use raftlet_disk::make_files_for_owner;
use raftlet_node::recover::Survivor;
use raftlet_node::{Health, Lines, Logs, Node, bootstraps, prepare};

/// How many log lines may be queued for standard error before lines are dropped.
const LINES_MAX: usize = 10_000;

#[derive(Subcommand, Debug)]
pub enum NodeCommand {
    /// Start one node and run it until Ctrl-C or SIGTERM
    ///
    /// Start the first node of a cluster with --bootstrap, and each further node with --join and an invitation from
    /// `raftlet node invite`. A node that is already a member needs neither flag.
    #[command(
        args_override_self = true,
        after_help = "Example, the first of three machines:\n  raftlet node start --dir /var/lib/raftlet --listen 10.0.0.1:8080 --peer-listen 10.0.0.1:9080 \\\n      --admin-listen 127.0.0.1:7080 --bootstrap\n\nThe node logs to standard error. RAFTLET_LOG sets the log level: error, warn, info (default), debug, trace."
    )]
    Start(Box<StartArgs>),
    Rejoin(RejoinArgs),
    Compact(CompactArgs),
    Recover(RecoverArgs),
    Invite(members::InviteArgs),
    List(members::ListArgs),
    Health(HealthArgs),
    Replace(members::ReplaceArgs),
    /// Remove a node from the cluster
    ///
    /// Rejected if the remaining nodes would have no quorum. The node's ID is never reused.
    #[command(after_help = "Example:\n  raftlet node remove 3")]
    Remove(members::NodeIdArgs),
    /// Promote a learner to a voter once it has caught up
    #[command(after_help = "Example:\n  raftlet node promote 4")]
    Promote(members::NodeIdArgs),
    /// Demote a voter to a learner, which still replicates the log and serves clients but doesn't vote
    #[command(after_help = "Example:\n  raftlet node demote 4")]
    Demote(members::NodeIdArgs),
    TransferLeadership(members::TransferArgs),
    Rekey(members::RekeyArgs),
}

#[derive(Args, Debug)]
pub struct StartArgs {
    #[command(flatten)]
    pub config: NodeConfig,
    // Deliberately not available as a variable or file key: a node that lost its disk would silently create a second
    // cluster.
    /// Create a new cluster from this backup file, or from the newest backup in this directory or S3 prefix. Ignored if
    /// the node is already a member; remove the flag after the first start
    #[arg(long, value_name = "FILE", conflicts_with = "join", help_heading = "New cluster")]
    pub restore: Option<PathBuf>,
    #[command(flatten, next_help_heading = "New cluster")]
    pub bootstrap_options: BootstrapArgs,
    #[command(flatten)]
    pub key: BackupArgs,
    /// With --restore, reset the cluster's clock to this machine's time. Use it if the old cluster's clock was wrong
    #[arg(long, requires = "restore")]
    pub reset_clock: bool,
}

/// Mark a stopped node to resynchronize from a peer's snapshot at its next start
///
/// Use it for a node that is quarantined or has damaged snapshots. The node remains a member and keeps its vote and its
/// log.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node rejoin --dir /var/lib/raftlet")]
pub struct RejoinArgs {
    /// Data directory of the stopped node
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR")]
    pub dir: PathBuf,
}

/// Rewrite the Raft log of a stopped node to reclaim disk space
///
/// The log file doesn't shrink while the node runs. At startup it is rewritten automatically if that frees at least 256
/// MiB and three quarters of the file. Needs free space for a copy of the log's entries.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node compact --dir /var/lib/raftlet")]
pub struct CompactArgs {
    /// Data directory of the stopped node
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR")]
    pub dir: PathBuf,
}

/// Recover from permanent loss of quorum by making a stopped node the only member of its cluster
///
/// Without --accept-loss, the command only reports what the node has and changes nothing.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet node recover --dir /var/lib/raftlet")]
pub struct RecoverArgs {
    /// Data directory of the stopped node
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR")]
    pub dir: PathBuf,
    /// Perform the recovery. Writes that only the other nodes had are lost, and those nodes can never rejoin
    #[arg(long)]
    pub accept_loss: bool,
}

impl NodeCommand {
    pub fn run(self) -> anyhow::Result<()> {
        let StartArgs { mut config, restore, bootstrap_options, key, reset_clock } = match self {
            NodeCommand::Start(args) => *args,
            NodeCommand::Rejoin(args) => return rejoin(&args),
            NodeCommand::Compact(args) => return compact(&args),
            NodeCommand::Recover(args) => return block_on(recover(args)),
            NodeCommand::Invite(args) => return args.run(),
            NodeCommand::List(args) => return args.run(),
            NodeCommand::Health(args) => return block_on(args.run()),
            NodeCommand::Replace(args) => return args.run(),
            NodeCommand::Remove(args) => return args.run(NodeChange::Remove),
            NodeCommand::Promote(args) => return args.run(NodeChange::Promote),
            NodeCommand::Demote(args) => return args.run(NodeChange::Demote),
            NodeCommand::TransferLeadership(args) => return args.run(),
            NodeCommand::Rekey(args) => return args.run(),
        };
        // Must run before any other thread is started.
        make_files_for_owner(&config.dir);
        config.validate_input()?;
        if let Some(module) = config.module.as_deref().filter(|_| config.bootstrap) {
            read_module_file(module)?;
        }
        // Only when bootstrapping: at later starts the files of --set-file may be gone.
        if bootstraps(&config, restore.is_some()) {
            config.bootstrap_options = bootstrap_options.read()?;
        }
        let source = restore.map(|backup| (key.of(backup), reset_clock));
        let log = log_to_stderr(config.settings.module_log_bytes_max)?;
        let threads = Some(config.settings.worker_threads).filter(|threads| *threads > 0).unwrap_or_else(cores);
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(threads).enable_all().build();
        // Spawned, because the main thread's stack size depends on the shell's limit.
        runtime
            .context("can't start the runtime")?
            .block_on(async { tokio::spawn(serve(config, source, log)).await })?
    }
}

fn rejoin(args: &RejoinArgs) -> anyhow::Result<()> {
    make_files_for_owner(&args.dir);
    let node = raftlet_node::mark_for_rejoin(&args.dir)?;
    print_line(format_args!("node {node} is marked for resynchronization. At its next start it"));
    for line in [
        "renames its snapshots to damaged-*, for later analysis,",
        "downloads and verifies the newest snapshot of a peer,",
        "leaves quarantine once that snapshot is on disk, and",
        "applies its log from there. It keeps its vote and its log.",
    ] {
        print_line(format_args!("  - {line}"));
    }
    print_line("It serves no requests until then; /_/ready reports the progress. At least one peer must be running.");
    Ok(())
}

fn compact(args: &CompactArgs) -> anyhow::Result<()> {
    make_files_for_owner(&args.dir);
    let (before, after) = SledLog::compact(&args.dir.join(raftlet_group::LOG_DIR))?;
    match after < before {
        true => {
            print_line(format_args!("The log file was reduced from {} to {}.", HumanBytes(before), HumanBytes(after)))
        }
        false => print_line(format_args!("The log file is already compact ({}).", HumanBytes(after))),
    }
    Ok(())
}

async fn recover(args: RecoverArgs) -> anyhow::Result<()> {
    make_files_for_owner(&args.dir);
    let survivor = Survivor::read(&args.dir)?;
    let Survivor { node, last, time_ms, in_doubt, .. } = &survivor;
    print_line(format_args!("node {node} has everything up to entry {} of term {}.", last.index, last.leader_id.term));
    if *time_ms > 0 {
        print_line(format_args!("  - Its newest command is from {}. Later writes will be lost.", time(*time_ms)));
    }
    print_line(format_args!(
        "  - {} that may not have been acknowledged will be applied.",
        counted(*in_doubt, "command")
    ));
    let others = survivor.others().await;
    let named = |reachable: bool| {
        let ids = others.iter().filter(|(_, is_reachable)| **is_reachable == reachable).map(|(id, _)| id.to_string());
        ids.collect::<Vec<_>>().join(", ")
    };
    if survivor.is_majority(&others) {
        bail!(
            "nothing has changed: this node has a quorum with the reachable voters ({}); start it normally",
            named(true)
        );
    }
    print_line(format_args!("  - Unreachable voters: {}. They can never rejoin.", named(false)));
    print_line(match survivor.notifies_modules {
        true => {
            "  - Modules are told as after a restore. An etcd module that was built before 0.4.0 reuses the revisions of lost writes."
        }
        false => {
            "  - Below feature level 4, the revisions, ETags and IDs of lost writes are reused. Restart all etcd clients."
        }
    });
    if !args.accept_loss {
        print_line(
            "If other nodes have survived, run this command on each, and choose the one with the highest term, then \
             the highest entry.",
        );
        bail!("nothing has changed; to continue with this node alone, add --accept-loss");
    }
    survivor.recover().await?;
    print_line(format_args!("node {node} is now the only member. Start it, and add nodes with `raftlet node invite`."));
    Ok(())
}

/// Installs the logger. Returns a guard that flushes it when dropped, and the log buffers for the admin API.
fn log_to_stderr(module_bytes_max: usize) -> Result<(WorkerGuard, Logs), ConfigError> {
    // openraft logs its internals at info level, and several warnings per second for each peer that is down. Raftlet
    // logs what matters to operators itself.
    let filter = std::env::var("RAFTLET_LOG").unwrap_or_else(|_| "info,openraft=error".into());
    let filter: Targets = filter.parse().map_err(|e| {
        ConfigError(format!("invalid RAFTLET_LOG={filter:?}: {e}; use error, warn, info, debug or trace"))
    })?;
    // It logs each failed attempt of a membership change as an error. Raftlet retries those, and reports the result.
    let without_attempts = |filter: Targets| filter.with_target("openraft::raft::api::management", LevelFilter::OFF);
    let filter = without_attempts(filter);
    // Drop lines rather than block the node when the pipe is full.
    let (stderr, guard) = NonBlockingBuilder::default().buffered_lines_limit(LINES_MAX).finish(std::io::stderr());
    let filter = filter.and(LogBudget::new(module_bytes_max, stderr.clone()));
    let dropped = stderr.error_counter();
    std::panic::set_hook(Box::new(|panic| tracing::error!("{panic}")));
    // It would report a closed standard error on standard error, which panics.
    let lines =
        tracing_subscriber::fmt::layer().fmt_fields(EscapedFields).with_writer(stderr).log_internal_errors(false);
    let terminal = std::io::IsTerminal::is_terminal(&std::io::stderr());
    let lines = if journal::is_connected() {
        lines.with_ansi(false).event_format(journal::Line::default()).boxed()
    } else {
        lines.with_ansi(terminal).boxed()
    };
    let logs = Logs { modules: Lines::default(), problems: Lines::default(), dropped };
    let buffer_layer = |lines: &Lines, filter: Targets| {
        let lines = lines.clone();
        let layer = tracing_subscriber::fmt::layer().fmt_fields(EscapedFields);
        layer.with_writer(move || lines.clone()).with_ansi(false).with_filter(filter)
    };
    let modules = buffer_layer(&logs.modules, Targets::new().with_target("module", Level::DEBUG));
    let problems = Targets::new().with_default(Level::WARN).with_target("openraft", Level::ERROR);
    let problems = buffer_layer(&logs.problems, without_attempts(problems));
    tracing_subscriber::registry().with(lines.with_filter(filter)).with(modules.and_then(problems)).init();
    Ok((guard, logs))
}

/// Runs the node until it gets a signal or fails.
async fn serve(
    config: NodeConfig,
    source: Option<(Source, bool)>,
    (_log, logs): (WorkerGuard, Logs),
) -> anyhow::Result<()> {
    let mut signals = ShutdownSignals::new()?;
    let health = std::sync::Arc::new(Health::default());
    let _probes = health.listen(&config)?;
    let started = async {
        let config = prepare(config, source, &health).await?;
        let id = config.id;
        let node = Node::start(config, crate::version::COMMIT, logs, &health)
            .await
            .with_context(|| format!("node {id} can't start"))?;
        anyhow::Ok((id, node))
    };
    let (id, node) = tokio::select! {
        started = started => started?,
        // Exiting here is safe: nothing was acknowledged, and the next start recovers as after a crash.
        signal = signals.next() => {
            raftlet_guest::native::cancel_all();
            bail!("interrupted by {signal} while the node was starting")
        }
    };
    let fault = tokio::select! {
        signal = signals.next() => {
            tracing::info!(signal, "shutting down");
            let _ = sd_notify::notify(&[sd_notify::NotifyState::Stopping]);
            raftlet_guest::native::cancel_all();
            None
        }
        fault = node.failed() => Some(fault),
    };
    match fault {
        None => {
            tokio::select! {
                () = node.shutdown() => Ok(()),
                signal = signals.next() => bail!("second {signal}: exiting without draining"),
            }
        }
        // Don't drain: nothing may be written after a fatal error.
        Some(fault) => Err(anyhow!("node {id} stopped after a fatal error: {fault}")),
    }
}
