//! `raftlet module restore`: finds the backup, streams it to a node, and shows the progress.

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context as _, anyhow, ensure};
use bytes::Bytes;
use clap::Args;
use hyper::header::ACCEPT;
use hyper::{Method, Request};
use raftlet_http::ModuleStatus;
use raftlet_http::text::one_line;
use serde_json::Value;

use super::{request, revoke_tokens_parameter};
use crate::admin_client::AdminArgs;
use crate::config_sources::ValueSources;
use crate::outcome::Change;
use crate::output::eprint_line;
use crate::progress::Progress;
use crate::snapshot::BackupArgs;
use raftlet_backup::{self as backup, BackupDir, LocalBackup, fetch_local};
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
    pub async fn run(self) -> anyhow::Result<Value> {
        let RestoreArgs { sources, file, at, key, revoke_tokens, node } = self;
        raftlet_state::check_path(&at).map_err(anyhow::Error::msg)?;
        let backup = fetch_local(&key.of(resolve_location(file, &at).await?), &backup::temp_dir()).await?;
        let content = mapped(&backup).with_context(|| format!("can't read {}", backup.original_path.display()))?;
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
            let modules: Vec<ModuleStatus> = serde_json::from_value(request(&node, Method::GET, "").await?)?;
            let path = one_line(&saved.activation.path);
            ensure!(
                modules.iter().all(|module| module.path != at),
                "this is a backup of {path}; restore it there with --at {path}, or replace the data at / with --at /"
            );
        }
        upload(
            &node,
            (Method::POST, &format!("/_/modules/restore?at={at}{}", revoke_tokens_parameter(revoke_tokens))),
            content,
        )
        .await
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

fn mapped(backup: &LocalBackup) -> std::io::Result<Bytes> {
    let file = File::open(&backup.path)?;
    if !file.metadata()?.is_file() {
        return std::fs::read(&backup.path).map(Into::into);
    }
    // SAFETY: the bytes are only copied to a socket. If the file changes meanwhile, the node rejects it as damaged.
    unsafe { memmap2::Mmap::map(&file) }.map(Bytes::from_owner)
}

/// Sends a backup or a database, and shows the progress of its restore.
pub async fn upload(node: &AdminArgs, (method, target): (Method, &str), backup: Bytes) -> anyhow::Result<Value> {
    let (progress, total, mut last_line) = (Progress::new(), backup.len() as u64, Vec::new());
    let change = Change::of(&method, target);
    let request =
        Request::builder().method(method).uri(target).header(ACCEPT, "application/x-ndjson").body(backup.into())?;
    let take = |chunk: &[u8]| {
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            last_line.extend_from_slice(part);
            let line: Value = serde_json::from_slice(&last_line).unwrap_or_default();
            if let Some(phase) = line["phase"].as_str().filter(|_| part.ends_with(b"\n")) {
                progress.show(&one_line(phase), line["bytes"].as_u64().map(|bytes| (bytes, total)));
                last_line.clear();
            }
        }
        Ok(())
    };
    node.stream(request, take).await?;
    let mut last: Value =
        serde_json::from_slice(&last_line).map_err(|_| change.unknown("the response is incomplete"))?;
    if let Some(reason) = last["error"].as_str().map(one_line) {
        return Err(if last["outcome"] == "unknown" { change.unknown(reason) } else { anyhow!(reason) });
    }
    if let Some(result) = last.get_mut("result") {
        return Ok(result.take());
    }
    // A node of 0.3.0 sends only the result.
    eprint_line(format_args!(
        "warning: the module was not told about the restore, because the node is older than 0.4.0. {COUNTERS_ROLLED_BACK}. To \
         prevent that, upgrade the cluster and the module, and restore again"
    ));
    Ok(last)
}
