//! The streamed responses of the admin port: backups, exports, module logs and updates of the status page.

use std::convert::Infallible;
use std::io;

use axum::body::Body;
use axum::response::{IntoResponse, Json, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderMap, HeaderValue};
use serde::Serialize;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use super::{Backup, ModuleLines, Node, Operator};
use crate::endpoints::status_page;
use crate::problem::Problem;
use crate::requests::reply::{RAFTLET_INDEX, RAFTLET_TERM};
use crate::streaming::server_sent_events;
use crate::text::counted;

pub(super) const NDJSON: &str = "application/x-ndjson";
pub(super) const SQLITE: &str = "application/vnd.sqlite3";
/// Size of one read from the snapshot file.
const CHUNK_BYTES: usize = 256 << 10;

/// What the status page shows, as server-sent events.
pub(super) fn overview(node: Node, operator: Operator) -> Response {
    let render = move || {
        let (node, operator) = (node.clone(), operator.clone());
        async move {
            operator.check()?;
            Ok(node.overview().await)
        }
    };
    // The admin port has no graceful shutdown for streams, so this channel never fires.
    let (shutdown_tx, shutdown) = watch::channel(());
    let events = status_page::changes(render, shutdown).map(move |event| {
        let _open = &shutdown_tx;
        Ok::<_, Infallible>(event)
    });
    (server_sent_events::event_headers(), Body::from_stream(events)).into_response()
}

/// The lines that modules have logged. With `follow`, the response ends when the node stops or the client goes away.
pub(super) fn module_lines(node: &Node, operator: Operator, follow: bool) -> Response {
    let ModuleLines { recent, live } = node.module_lines();
    let (node, scope) = (node.clone(), operator.scope.clone());
    let is_visible = move |line: &[u8]| scope.as_ref().is_none_or(|scope| node.is_tenant_log_line(line, scope));
    let recent: Vec<Bytes> = recent.into_iter().filter(|line| is_visible(line)).collect();
    let live = stream::unfold(Some((live, operator, is_visible)), |reading| async move {
        let (mut live, operator, is_visible) = reading?;
        let next = loop {
            match live.recv().await {
                Ok(line) if !is_visible(&line) => {}
                next => break next,
            }
        };
        let line = match next {
            Ok(line) => line,
            Err(RecvError::Lagged(lines)) => {
                format!("(dropped {} because this client read too slowly)\n", counted(lines, "line")).into()
            }
            Err(RecvError::Closed) => return None,
        };
        match operator.check() {
            Ok(()) => Some((line, Some((live, operator, is_visible)))),
            Err(problem) => Some((format!("({})\n", problem.detail).into(), None)),
        }
    });
    let recent = stream::iter(recent);
    let lines = if follow { recent.chain(live).boxed() } else { recent.boxed() };
    ([(CONTENT_TYPE, "text/plain; charset=utf-8")], Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response()
}

/// The response to `POST /_/snapshot`.
#[derive(Serialize)]
struct SnapshotInfo {
    index: u64,
    term: u64,
    name: String,
    bytes: u64,
}

pub(super) async fn take_snapshot(node: Node) -> Result<Response, Problem> {
    let Backup { name, index, term, bytes, .. } = node.snapshot(None).await.map_err(Problem::not_ready)?;
    Ok(Json(SnapshotInfo { index, term, name, bytes }).into_response())
}

/// Streams a backup of the cluster, or only of the module at the path `module`. If reading the file fails, or the
/// operator's token is revoked meanwhile, the body ends short of its `Content-Length`.
pub(super) async fn snapshot(node: Node, operator: Operator, module: Option<&str>) -> Result<Response, Problem> {
    let backup = node.snapshot(module).await.map_err(Problem::not_ready)?;
    tracing::info!("streaming the snapshot {} ({} bytes) to an operator", backup.name, backup.bytes);
    let mut headers = HeaderMap::new();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    headers.insert(CONTENT_LENGTH, backup.bytes.into());
    headers.insert(RAFTLET_INDEX, backup.index.into());
    headers.insert(RAFTLET_TERM, backup.term.into());
    if let Ok(tag) = HeaderValue::from_str(&format!("\"{}\"", backup.name)) {
        headers.insert(ETAG, tag);
    }
    let chunks = (0..backup.bytes).step_by(CHUNK_BYTES);
    let chunks = stream::iter(chunks).then(move |at| {
        let (node, read, operator) = (node.clone(), backup.read.clone(), operator.clone());
        let length = (backup.bytes - at).min(CHUNK_BYTES as u64);
        async move {
            node.pace(length).await;
            operator.check().map_err(|problem| io::Error::other(problem.detail))?;
            let chunk = tokio::task::spawn_blocking(move || read(length as usize, at)).await?;
            chunk.inspect_err(|error| tracing::error!("a backup failed, because the snapshot can't be read: {error}"))
        }
    });
    Ok((headers, Body::from_stream(chunks)).into_response())
}

/// Streams an export. If the operator's token is revoked meanwhile, the response is aborted.
pub(super) fn export(
    node: Node,
    operator: Operator,
    content_type: &'static str,
    chunks: Box<dyn Iterator<Item = Bytes> + Send>,
) -> Response {
    let chunks = stream::try_unfold(chunks, move |mut chunks| {
        let (node, operator) = (node.clone(), operator.clone());
        async move {
            let next = tokio::task::spawn_blocking(move || chunks.next().map(|chunk| (chunk, chunks))).await?;
            node.pace(next.as_ref().map_or(0, |(chunk, _)| chunk.len() as u64)).await;
            operator.check().map_err(|problem| io::Error::other(problem.detail))?;
            Ok::<_, io::Error>(next)
        }
    });
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}
