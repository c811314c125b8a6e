//! `raftlet snapshot`: saves (`snapshot/save.rs`), lists, verifies and restores backups. `host/backup/src/lib.rs` stores
//! them, `host/node/src/restore.rs` creates a data directory from one, and `raftlet-state` defines the format.

mod save;

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use clap::{Args, Subcommand};
use serde_json::json;

use super::output::{counted, eprint_line, print_line, print_lines, table, time};
use raftlet_backup::{self as backup, BackupDir, Source, fetch_local};
use raftlet_node::restore::{Restore, ca_notice};
use raftlet_state::snapshot::{MountHeader, Summary, verify};

/// Selects and decrypts a backup.
#[derive(Args, Debug)]
pub struct BackupArgs {
    /// If a directory contains backups of several clusters, use the newest one of this cluster (see `raftlet snapshot
    /// list`)
    #[arg(long, alias = "of-cluster", value_name = "ID", value_parser = cluster_id)]
    pub cluster_id: Option<u64>,
    /// Identity (private key) file from age-keygen, to decrypt an encrypted backup
    #[arg(short, long, value_name = "FILE")]
    pub identity: Option<PathBuf>,
}

impl BackupArgs {
    pub fn of(self, location: PathBuf) -> Source {
        Source { location, cluster: self.cluster_id, identity: self.identity }
    }
}

fn cluster_id(text: &str) -> Result<u64, String> {
    let invalid = "expected 16 hexadecimal digits, as shown by `raftlet snapshot list`";
    u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16).ok_or_else(|| invalid.into())
}

#[derive(Subcommand, Debug)]
pub enum SnapshotCommand {
    Save(save::SaveArgs),
    List(ListArgs),
    Verify(VerifyArgs),
    Restore(RestoreArgs),
}

/// List the backups in a directory or S3 prefix, newest first for each cluster
///
/// Only backups that `raftlet snapshot save` has named automatically are listed.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet snapshot list s3://backups/raftlet")]
pub struct ListArgs {
    /// Local directory, or `s3://BUCKET/PREFIX`
    pub directory: PathBuf,
    /// List the backups of the module at this path, instead of those of the whole cluster
    #[arg(long, value_name = "PATH")]
    pub at: Option<String>,
}

/// Check the integrity of a backup and print a summary of its contents
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet snapshot verify monday.snapshot --json")]
pub struct VerifyArgs {
    /// Backup file, a snapshot from a node's data directory, or `s3://BUCKET/PREFIX/NAME`
    pub file: PathBuf,
    #[command(flatten)]
    pub key: BackupArgs,
    /// Print only the summary, as a JSON object
    #[arg(long)]
    pub json: bool,
}

/// Create the data directory of a new cluster's first node from a backup
///
/// The new cluster has the data of the backup, but a new cluster ID and key. The old cluster is not affected.
/// Afterwards start the node, and add others with `raftlet node invite`.
///
/// The cluster's CA is derived from its key, so TLS clients need the new `ca.pem`. Run the nodes with --tls-cert to
/// keep a certificate across restores.
#[derive(Args, Debug)]
#[command(
    after_help = "Example, the first of three machines:\n  raftlet snapshot restore monday.snapshot --id 1 --dir /var/lib/raftlet --address 10.0.0.1:9080\n  raftlet node start --dir /var/lib/raftlet --listen 10.0.0.1:8080 --peer-listen 10.0.0.1:9080 \\\n      --admin-listen 127.0.0.1:7080\n\nA local cluster:\n  raftlet cluster start --restore monday.snapshot --dir new"
)]
pub struct RestoreArgs {
    /// Backup file or `s3://BUCKET/PREFIX/NAME`. For a directory or S3 prefix, the newest backup is used
    pub file: PathBuf,
    #[command(flatten)]
    pub key: BackupArgs,
    /// Data directory to create. It must be empty or not exist
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    /// ID of the new node, 1 or higher
    #[arg(long, value_name = "N")]
    pub id: u64,
    /// Peer address at which other nodes will reach the new node
    #[arg(long, default_value = "127.0.0.1:9080", value_name = "HOST:PORT")]
    pub address: String,
    /// Replace the module at / with this one, which migrates the data [default: the module in the backup]
    #[arg(long, value_name = "FILE")]
    pub module: Option<PathBuf>,
    /// Reset the cluster's clock to this machine's time. Use it if the old cluster's clock was wrong. Timestamps that
    /// modules have stored are not changed
    #[arg(long)]
    pub reset_clock: bool,
}

impl SnapshotCommand {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            SnapshotCommand::Save(args) => super::block_on(args.run()),
            SnapshotCommand::List(args) => super::block_on(list(args)),
            SnapshotCommand::Verify(args) => super::block_on(show(args)),
            SnapshotCommand::Restore(args) => super::block_on(restore(args)),
        }
    }
}

async fn list(args: ListArgs) -> anyhow::Result<()> {
    let backups = BackupDir::of(&args.directory, args.at.as_deref())?.list().await?;
    if backups.is_empty() && args.at.is_none() {
        super::output::eprint_line("note: there is no backup of the whole cluster; --at PATH lists those of a module");
    }
    let row = |(name, bytes): (backup::Name, u64)| {
        [
            name.time(),
            name.position.index.to_string(),
            format!("{:016x}", name.cluster),
            bytes.to_string(),
            name.to_string(),
        ]
    };
    print_lines(table(["time", "entry", "cluster", "bytes", "name"], backups.into_iter().map(row)));
    Ok(())
}

async fn show(args: VerifyArgs) -> anyhow::Result<()> {
    let backup = fetch_local(&args.key.of(args.file), &backup::temp_dir()).await?;
    // In errors, show the backup's name instead of the temporary file that it was downloaded or decrypted to.
    let with_original_path =
        |text: String| text.replace(&*backup.path.to_string_lossy(), &backup.original_path.to_string_lossy());
    let summary = verify(&backup.path).map_err(|e| anyhow!(with_original_path(e.to_string())))?;
    if args.json {
        print_line(to_json(&backup.original_path, &summary));
    } else {
        print_line(format_args!("{} is intact: {}", backup.original_path.display(), describe(&summary)));
        print_lines(format_args!("{:#}", to_json(&backup.original_path, &summary)));
    }
    Ok(())
}

fn describe(summary: &Summary) -> String {
    let Summary { header, keys, bytes, file_bytes, .. } = summary;
    let (keys, bytes) = (counted(*keys, "key"), counted(*bytes, "byte"));
    format!("{keys} with {bytes} up to entry {}, in a file of {file_bytes} bytes", header.last.index)
}

fn to_json(file: &Path, summary: &Summary) -> serde_json::Value {
    let header = &summary.header;
    let members: Vec<_> = header.membership.nodes().collect();
    let members: Vec<_> =
        members.into_iter().map(|(id, member)| json!({ "id": id, "peer_address": member.address })).collect();
    let module = |m: &MountHeader| json!({ "path": m.activation.path, "digest": hex::encode(m.activation.digest), "keys": m.keys, "idempotency_keys": m.idempotency_keys });
    let modules: Vec<_> = header.mounts.iter().map(module).collect();
    json!({
        "file": file.display().to_string(),
        "file_bytes": summary.file_bytes,
        "index": header.last.index,
        "term": header.last.leader_id.term,
        "time": time(header.time_ms),
        "time_ms": header.time_ms,
        "cluster_id": format!("{:016x}", header.cluster),
        "members": members,
        "modules": modules,
        "first_command": header.first_command,
        "keys": summary.keys,
        "bytes": summary.bytes,
        "idempotency_keys": summary.idempotency_keys,
        "digest": hex::encode(summary.digest),
    })
}

async fn restore(args: RestoreArgs) -> anyhow::Result<()> {
    let RestoreArgs { file, key, dir, id, address, module, reset_clock } = args;
    raftlet_disk::make_files_for_owner(&dir);
    let (source, bootstrap_options) = (key.of(file), Default::default());
    let restore = Restore {
        source,
        dir: dir.clone(),
        node: id,
        address: address.clone(),
        module,
        bootstrap_options,
        reset_clock,
        code_dir: None,
    };
    let restored = restore.run().await?;
    print_line(format_args!("restored {}: {}", restored.backup.display(), describe(&restored.summary)));
    restored.warnings.iter().for_each(|warning| eprint_line(format_args!("warning: {warning}")));
    print_line(ca_notice(&dir));
    print_line(&restored.next_steps);
    let (dir, cluster) = (dir.display(), restored.cluster);
    print_line(format_args!(
        "{dir} is node {id} of the new cluster {cluster:016x}. Start it, then add nodes with `raftlet node invite`:"
    ));
    print_line(format_args!(
        "  raftlet node start --dir {dir} --listen IP:8080 --peer-listen {address} --admin-listen 127.0.0.1:7080"
    ));
    Ok(())
}
