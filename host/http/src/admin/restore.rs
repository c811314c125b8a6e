//! Receives a module's backup or database into a temporary file, and reports the progress of its restore or import.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream;
use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use raftlet_admin::RestoreProgress;
use raftlet_admin::{Deployed, RestoreLine, routes::NDJSON};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{BackupFile, ModuleChange, Operator, to_json};
use crate::problem::Problem;
use crate::requests::body::{BodyError, BodyReader};
use crate::requests::module_request::body_problem;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// How much is collected for one write to the file.
const WRITE_BYTES: usize = 1 << 20;

/// `change` gets the file and [`BackupFile::replaces`]. With `reports_progress`,
/// the response is a line for each [`RestoreProgress`], and a last one with `result`, or with `error` and `outcome`.
pub(super) async fn response(
    operator: Operator,
    (at, reports_progress): (String, bool),
    body: Incoming,
    change: impl FnOnce(Bytes, Option<u64>, watch::Sender<RestoreProgress>) -> ModuleChange + Send + 'static,
) -> Result<Response, Problem> {
    let port = operator.port.clone();
    let file = port.node.backup_file(&at, operator.scope.as_ref()).await.map_err(Problem::not_deployed)?;
    let (replaces, reader) =
        (file.replaces, BodyReader::new(&body, file.bytes_max, &port.limits).map_err(|error| file.problem(error))?);
    let (progress, progress_rx) = watch::channel(RestoreProgress { phase: "receiving".into(), bytes: Some(0) });
    let restore = Box::pin(async move {
        let backup = operator.while_authorized(receive((body, reader), file, &progress)).await??;
        progress.send_replace(RestoreProgress { phase: "waiting".into(), bytes: None });
        operator.change(&at, change(backup, replaces, progress)).await
    });
    if !reports_progress {
        return restore.await.map(|done| port.json(done));
    }
    let lines = stream::unfold(Some((restore, progress_rx)), async |running| {
        let (mut restore, progress_rx) = running?;
        let (line, running) = match timeout(PROGRESS_INTERVAL, &mut restore).await {
            Ok(Ok(Deployed::Changed(result))) => (RestoreLine::Done { result }, None),
            Ok(Ok(Deployed::DryRun(_))) => unreachable!("a restore has no dry run"),
            Ok(Err(problem)) => (RestoreLine::Failed { error: problem.detail, outcome: Some(problem.outcome) }, None),
            Err(_) => {
                let line = RestoreLine::Progress(progress_rx.borrow().clone());
                (line, Some((restore, progress_rx)))
            }
        };
        Some((Ok::<_, Infallible>([to_json(line), vec![b'\n']].concat()), running))
    });
    Ok(([(CONTENT_TYPE, NDJSON)], Body::from_stream(lines)).into_response())
}

impl BackupFile {
    fn problem(&self, error: BodyError) -> Problem {
        let remedy = if let BodyError::TooLarge = error { format!("; {}", self.remedy) } else { String::new() };
        let mut problem = body_problem(error, self.bytes_max as usize);
        problem.detail += &remedy;
        problem
    }

    /// Syncs at once, or the kernel would later write the whole file in a burst that stalls the log's syncs.
    fn append(&self, bytes: &[u8]) -> io::Result<()> {
        (self.check_space)(bytes.len() as u64)?;
        (&*self.file).write_all(bytes).and_then(|()| self.file.sync_data())
    }
}

/// Writes the body to the file, and maps that into memory.
async fn receive(
    (mut body, mut reader): (Incoming, BodyReader),
    file: BackupFile,
    progress: &watch::Sender<RestoreProgress>,
) -> Result<Bytes, Problem> {
    let (file, mut bytes, mut pending) = (Arc::new(file), 0, Vec::new());
    let store_error = |error: io::Error| Problem::not_deployed(format!("this node can't store the backup: {error}"));
    loop {
        let chunk = reader.next(&mut body).await.map_err(|error| file.problem(error))?;
        pending.extend_from_slice(chunk.as_deref().unwrap_or_default());
        if pending.len() >= WRITE_BYTES || chunk.is_none() {
            let (file, pending) = (file.clone(), std::mem::take(&mut pending));
            let written = tokio::task::spawn_blocking(move || file.append(&pending)).await;
            written.map_err(io::Error::other).flatten().map_err(store_error)?;
        }
        let Some(chunk) = chunk else { break };
        bytes += chunk.len() as u64;
        progress.send_modify(|progress| progress.bytes = Some(bytes));
    }
    // SAFETY: the file has no name, so nothing else can change it, and it is truncated only after the map is dropped.
    let map = unsafe { memmap2::Mmap::map(&*file.file) }.map_err(store_error)?;
    Ok(Bytes::from_owner(Mapped { map, _file: file }))
}

/// The fields are dropped in this order.
struct Mapped {
    map: memmap2::Mmap,
    _file: Arc<BackupFile>,
}

impl AsRef<[u8]> for Mapped {
    fn as_ref(&self) -> &[u8] {
        &self.map
    }
}
