//! Receives a module's backup or database into a temporary file, and reports the progress of its restore or import.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use hyper::header::CONTENT_TYPE;
use raftlet_disk::ScratchFile;
use raftlet_program::RestoreProgress;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;

use super::streams::NDJSON;
use super::{BackupFile, IDLE_TIMEOUT, ModuleChange, Node, Operator};
use crate::problem::Problem;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How much is collected for one write to the file.
const WRITE_BYTES: usize = 1 << 20;

/// `change` gets the file and [`BackupFile::replaces`]. With `reports_progress`,
/// the response is a line for each [`RestoreProgress`], and a last one with `result`, or with `error` and `outcome`.
pub(super) async fn response(
    node: Node,
    operator: Operator,
    (at, reports_progress): (String, bool),
    body: Incoming,
    change: impl FnOnce(Bytes, Option<u64>, watch::Sender<RestoreProgress>) -> ModuleChange + Send + 'static,
) -> Result<Response, Problem> {
    let file = node.backup_file(&at, operator.scope.as_ref()).await.map_err(Problem::not_deployed)?;
    let replaces = file.replaces;
    let (progress, progress_rx) = watch::channel(RestoreProgress { phase: "receiving", bytes: Some(0) });
    let restore = Box::pin(async move {
        let backup = receive(body, file, &progress).await.map_err(Problem::not_deployed)?;
        progress.send_replace(RestoreProgress { phase: "verifying", bytes: None });
        operator.change(&node, &at, change(backup, replaces, progress)).await
    });
    if !reports_progress {
        return restore.await.map(super::json);
    }
    let lines = stream::unfold(Some((restore, progress_rx)), async |running| {
        let (mut restore, progress_rx) = running?;
        let (line, running) = match timeout(PROGRESS_INTERVAL, &mut restore).await {
            Ok(Ok(result)) => (json!({ "result": serde_json::from_slice::<Value>(&result).ok() }), None),
            Ok(Err(problem)) => (json!({ "error": problem.detail, "outcome": problem.outcome() }), None),
            Err(_) => {
                let line = json!(*progress_rx.borrow());
                (line, Some((restore, progress_rx)))
            }
        };
        Some((Ok::<_, Infallible>(format!("{line}\n")), running))
    });
    Ok(([(CONTENT_TYPE, NDJSON)], Body::from_stream(lines)).into_response())
}

/// Writes the body to the file, and maps that into memory.
async fn receive(
    mut body: Incoming,
    BackupFile { file, bytes_max, remedy, .. }: BackupFile,
    progress: &watch::Sender<RestoreProgress>,
) -> Result<Bytes, String> {
    let (file, mut bytes, mut pending) = (Arc::new(file), 0, Vec::new());
    let store_error = |error: io::Error| format!("this node can't store the backup: {error}");
    loop {
        let frame = timeout(IDLE_TIMEOUT, body.frame()).await.map_err(|_| "the backup has stopped arriving")?;
        let frame = frame.transpose().map_err(|error| format!("failed to receive the backup: {error}"))?;
        let data = frame.as_ref().and_then(|frame| frame.data_ref()).map_or(&[][..], |data| data);
        bytes += data.len() as u64;
        // Beyond the limit it is only counted: a client that is still sending may not get an earlier response.
        if bytes + body.size_hint().lower() <= bytes_max {
            pending.extend_from_slice(data);
        }
        if pending.len() >= WRITE_BYTES || frame.is_none() {
            let (file, chunk) = (file.clone(), std::mem::take(&mut pending));
            // Synced at once, or the kernel would later write the whole file in a burst that stalls the log's syncs.
            let write = move || (&**file).write_all(&chunk).and_then(|()| file.sync_data());
            let written = tokio::task::spawn_blocking(write).await;
            written.map_err(io::Error::other).flatten().map_err(store_error)?;
        }
        progress.send_replace(RestoreProgress { phase: "receiving", bytes: Some(bytes) });
        if frame.is_none() {
            break;
        }
    }
    if bytes > bytes_max {
        return Err(format!("the backup has {bytes} bytes, but the limit is {bytes_max}; {remedy}"));
    }
    // SAFETY: the file has no name, so nothing else can change it, and it is truncated only after the map is dropped.
    let map = unsafe { memmap2::Mmap::map(&**file) }.map_err(store_error)?;
    Ok(Bytes::from_owner(Mapped { map, _file: file }))
}

/// The fields are dropped in this order.
struct Mapped {
    map: memmap2::Mmap,
    _file: Arc<ScratchFile>,
}

impl AsRef<[u8]> for Mapped {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}
