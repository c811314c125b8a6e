//! `raftlet log inspect` and `raftlet log verify`: print the contents and integrity of a stopped node's Raft log as
//! JSON lines. `host/log/src/inspect.rs` does the reading. Nothing is repaired.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use openraft::EntryPayload;
use raftlet_contract::{ArchivedRequest, Batch, Method};
use serde_json::{Value, json};

use super::output::{counted, print_line, time};
use raftlet_entry::{Entry, Kind, LogId, Upgrade};
use raftlet_log::{EntryLayout, LogItem, Report, inspect};
use raftlet_state::{Activation, DataChangePayload, RestorePayload, Step, TrackWritesPayload};

/// Opening the log may make sled write a snapshot of its own into the directory.
const INSPECT: &str = "The node must be stopped. Nothing is repaired, but opening a log may write to its directory: to preserve it exactly, inspect a copy.\n\nExample:\n  raftlet log inspect --dir /var/lib/raftlet --from 4711 --to 4711 --commands";
const VERIFY: &str = "The node must be stopped.\n\nExample:\n  raftlet log verify --dir /var/lib/raftlet";

#[derive(Subcommand, Debug)]
pub enum LogCommand {
    Inspect(InspectArgs),
    /// Check the integrity of a stopped node's Raft log
    ///
    /// Lists missing or damaged entries and exits with status 1 if there are any. A node doesn't start with such a log.
    #[command(after_help = VERIFY)]
    Verify {
        /// Data directory of the node, or its `raft-log` subdirectory
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
    },
}

/// Print a stopped node's Raft log as JSON lines: one per entry, then a summary
///
/// Reports damage and continues past it. Exits with status 1 if there is any.
#[derive(Args, Debug)]
#[command(after_help = INSPECT)]
pub struct InspectArgs {
    /// Data directory of the node, or its `raft-log` subdirectory
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Index of the first entry to print
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    from: u64,
    /// Index of the last entry to print [default: the end of the log]
    #[arg(long, value_name = "INDEX")]
    to: Option<u64>,
    /// Maximum number of entries to print. All entries in the range are still counted and checked
    #[arg(long, value_name = "N", default_value_t = 1000)]
    limit: u64,
    /// Print the method, path and body size of each command in a batch
    #[arg(long)]
    commands: bool,
}

impl LogCommand {
    pub fn run(self) -> anyhow::Result<()> {
        // sled panics on damaged files. `inspect` catches that and reports it as damage.
        std::panic::set_hook(Box::new(|_| {}));
        let report = match self {
            LogCommand::Verify { dir } => inspect(&log_dir(&dir)?, 0..u64::MAX, |_| {})?,
            LogCommand::Inspect(InspectArgs { dir, from, to, limit, commands }) => {
                let mut left = limit;
                let range = from..to.map_or(u64::MAX, |to| to.saturating_add(1));
                inspect(&log_dir(&dir)?, range, |found| match found {
                    LogItem::Damage(damage) => print_line(json!({ "damage": damage.to_string() })),
                    LogItem::Entry { entry, bytes, layout } if left > 0 => {
                        left -= 1;
                        print_line(describe(&entry, bytes, layout, commands));
                    }
                    LogItem::Entry { .. } => {}
                })?
            }
        };
        print_line(summary(&report));
        if report.damage.is_empty() {
            return Ok(());
        }
        bail!("the log is damaged in {}; the node won't start with it", counted(report.damage.len() as u64, "place"))
    }
}

fn log_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    let inner = dir.join(raftlet_group::LOG_DIR);
    let dir = if inner.is_dir() { inner } else { dir.to_owned() };
    dir.metadata().with_context(|| format!("can't open {}; check --dir", dir.display()))?;
    raftlet_disk::make_files_for_owner(&dir);
    Ok(dir)
}

/// Describes an entry: its kind, the header of a proposal, and the commands of a batch.
fn describe(entry: &Entry, bytes: usize, layout: EntryLayout, commands: bool) -> Value {
    let mut object = json!({ "index": entry.log_id.index, "term": entry.log_id.leader_id.term, "bytes": bytes });
    match layout {
        EntryLayout::Group(entries) => object["group_of_entries"] = json!(entries),
        EntryLayout::Chunks(chunks) => object["pieces"] = json!(chunks),
    }
    let proposal = match &entry.payload {
        EntryPayload::Blank => {
            object["kind"] = json!("blank");
            return object;
        }
        EntryPayload::Membership(members) => {
            object["kind"] = json!("membership");
            object["voters"] = members.voter_ids().collect();
            return object;
        }
        EntryPayload::Normal(proposal) => proposal,
    };
    let header = &proposal.header;
    object["kind"] = json!(match header.kind {
        Kind::Batch => "batch",
        Kind::ModuleChunk => "module-piece",
        Kind::ActivateModule => "activation",
        Kind::MigrateModule => "migration",
        Kind::RemoveModule => "removal",
        Kind::ChangeTokens => "tokens",
        Kind::Checkpoint => "checkpoint",
        Kind::Tick => "tick",
        Kind::ChangeSchedule => "schedule",
        Kind::Upgrade => "upgrade",
        Kind::RestoreModule | Kind::CreateFromBackup => "restored-module",
        Kind::ChangeData => "data",
        Kind::TrackWrites => "tracking",
        Kind::Recovery => "recovery",
        Kind::MemoryAlarm => "memory-alarm",
    });
    object["batch"] = json!(header.id.to_string());
    object["time"] = json!(time(header.time_ms));
    if header.kind == Kind::Batch {
        match Batch::access(&proposal.bytes) {
            Ok(batch) if commands => {
                let command = |c: &ArchivedRequest| json!({ "method": Method::from(c.method).name(), "path": c.path.as_str(), "body_bytes": c.body.len() });
                object["commands"] = batch.commands.iter().map(command).collect();
            }
            Ok(batch) => object["commands"] = json!(batch.commands.len()),
            Err(e) => object["unreadable"] = json!(e.to_string()),
        }
    }
    match header.kind {
        Kind::ActivateModule | Kind::CreateFromBackup => match Activation::read(&proposal.bytes) {
            Ok(activation) => {
                let digest = hex::encode(activation.digest);
                object["module"] = json!({ "path": activation.path, "digest": digest, "limits": activation.limits });
            }
            Err(e) => object["unreadable"] = json!(e.to_string()),
        },
        Kind::MigrateModule => object["module"] = json!({ "path": Step::read(&proposal.bytes).map(|step| step.path) }),
        Kind::RemoveModule => object["module"] = json!({ "path": String::from_utf8_lossy(&proposal.bytes) }),
        Kind::RestoreModule => {
            object["module"] = json!({ "path": RestorePayload::read(&proposal.bytes).map(|order| order.path) });
        }
        Kind::ChangeData => {
            object["module"] = json!({ "path": DataChangePayload::head(&proposal.bytes).map(|head| head.0) })
        }
        Kind::TrackWrites => {
            object["module"] = json!({ "path": TrackWritesPayload::read(&proposal.bytes).map(|order| order.path) })
        }
        Kind::Upgrade => object["level"] = json!(Upgrade::read(&proposal.bytes).map(|upgrade| upgrade.level)),
        Kind::Batch
        | Kind::ModuleChunk
        | Kind::Checkpoint
        | Kind::ChangeTokens
        | Kind::Tick
        | Kind::ChangeSchedule
        | Kind::MemoryAlarm
        | Kind::Recovery => {}
    }
    object
}

fn summary(report: &Report) -> Value {
    let id = |id: Option<LogId>| id.map(|id| json!({ "term": id.leader_id.term, "index": id.index }));
    let bounds = report.bounds.map(|b| {
        let vote = b
            .vote
            .map(|v| json!({ "term": v.leader_id.term, "node": v.leader_id.voted_for, "committed": v.committed }));
        json!({
            "sequence": b.sequence, "purged": id(b.purged), "first": b.first, "last": id(b.last),
            "committed": id(b.committed), "vote": vote,
        })
    });
    json!({
        "bounds": bounds, "entries": report.entries, "bytes": report.bytes, "groups": report.groups,
        "pieces": report.chunks, "purged_values": report.purged_values, "values_beyond": report.values_beyond,
        "damage": report.damage,
    })
}
