//! `raftlet module restore`: finds the backup, streams it to a node, and shows the progress.

use std::path::PathBuf;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use clap::Args;
use raftlet_http::text::one_line;

use crate::admin_client::AdminArgs;
use crate::config_sources::ValueSources;
use crate::input;
use crate::output::eprint_line;
use crate::progress::Progress;
use crate::snapshot::BackupArgs;
use raftlet_admin::{ModuleChanged, Operation, RestoreProgress};
use raftlet_backup::{self as backup, BackupDir, fetch_local};
use raftlet_node::restore::COUNTERS_ROLLED_BACK;

/// Replace one module's data with a backup of that module
///
/// Everything that the module has stored since the backup is lost. If its schema version has changed, it migrates the
/// restored data. If there is no module at the path, the one in the backup is deployed.
#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  raftlet module restore team-a.snapshot --at /team-a\n  raftlet module restore s3://backups/raftlet --at /team-a"
)]
pub struct RestoreArgs {
    #[command(flatten)]
    sources: ValueSources,
    /// Backup file from `raftlet snapshot save --at`, or `s3://BUCKET/PREFIX/NAME`. For a directory or S3 prefix, the newest
    /// backup of the module at --at is used
    pub file: PathBuf,
    /// Path of the module. Required to overwrite the module at `/` with a backup from another path
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub at: String,
    #[command(flatten)]
    pub key: BackupArgs,
    /// If no module is at PATH yet, first revoke the existing tokens for PATH, such as those of a removed tenant
    #[arg(long)]
    pub revoke_tokens: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

impl RestoreArgs {
    pub async fn run(self) -> anyhow::Result<ModuleChanged> {
        let RestoreArgs { sources, file, at, key, revoke_tokens, node } = self;
        raftlet_state::check_path(&at).map_err(anyhow::Error::msg)?;
        let backup = fetch_local(&key.of(resolve_location(file, &at).await?), &backup::temp_dir()).await?;
        let content =
            input::open(&backup.path).with_context(|| format!("can't read {}", backup.original_path.display()))?;
        // The node reports what is wrong with an unreadable backup.
        let saved = raftlet_state::snapshot::header(&backup.path).map(|header| header.mounts).unwrap_or_default();
        ensure!(
            saved.len() < 2,
            "the backup must contain exactly one module, but this is one of a whole cluster; create it with `raftlet snapshot \
             save --at PATH`"
        );
        if sources.is_default("at")
            && let [saved] = &saved[..]
            && saved.activation.path != at
        {
            let modules = node.call(async |admin| admin.modules().await).await?;
            let path = one_line(&saved.activation.path);
            ensure!(
                modules.iter().all(|module| module.path != at),
                "this is a backup of {path}; restore it there with --at {path}, or replace the data at / with --at /"
            );
        }
        upload(&node, Operation::Restore { at, revoke_tokens, reports_progress: true }, content).await
    }
}

/// Resolves the directory that was given to `snapshot save --at` to the module's own. Any other place is used as it is.
async fn resolve_location(given: PathBuf, at: &str) -> anyhow::Result<PathBuf> {
    if !given.is_dir() && (!backup::is_remote(&given) || backup::is_file(&given)) {
        return Ok(given);
    }
    let module_dir = backup::module_location(&given, at)?;
    if (backup::is_remote(&module_dir) || module_dir.is_dir()) && !BackupDir::at(&module_dir)?.list().await?.is_empty()
    {
        return Ok(module_dir);
    }
    // Another module's directory, from which a copy is restored.
    let is_module_dir = given.components().any(|part| part.as_os_str() == "modules");
    ensure!(
        is_module_dir,
        "{} has no backup of the module at {at}; `raftlet snapshot save --at` saves one",
        given.display()
    );
    Ok(given)
}

/// Sends a backup or a database, and shows the progress of its restore.
pub async fn upload(node: &AdminArgs, operation: Operation, backup: Bytes) -> anyhow::Result<ModuleChanged> {
    let (progress, total) = (Progress::new(), backup.len() as u64);
    let show = |RestoreProgress { phase, bytes }| progress.show(&one_line(phase), bytes.map(|bytes| (bytes, total)));
    let (result, is_current) = node.call(async |admin| admin.upload(operation, backup, show).await).await?;
    if is_current {
        return Ok(result);
    }
    eprint_line(format_args!(
        "warning: the module was not told about the restore, because the node is older than 0.4.0. {COUNTERS_ROLLED_BACK}. To \
         prevent that, upgrade the cluster and the module, and restore again"
    ));
    Ok(result)
}
