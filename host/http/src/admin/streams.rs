//! The streamed responses of the admin port: backups, exports, module logs and updates of the status page.

use std::convert::Infallible;
use std::io;

use axum::body::Body;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, StreamExt};
use hyper::header::{CONTENT_LENGTH, CONTENT_TYPE, ETAG, HeaderMap, HeaderValue};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::watch;

use super::{Backup, Chunks, ModuleLines, Operator, to_json};
use crate::endpoints::status_page;
use crate::listener::backpressure;
use crate::requests::reply::{RAFTLET_INDEX, RAFTLET_TERM};
use crate::streaming::server_sent_events;
use crate::text::counted;

/// Size of one read from the snapshot file.
const CHUNK_BYTES: usize = 256 << 10;

/// What the status page shows, as server-sent events.
pub(super) fn overview(operator: Operator) -> Response {
    let render = move || {
        let operator = operator.clone();
        async move {
            operator.check()?;
            Ok(to_json(operator.port.node.overview().await))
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
pub(super) fn module_lines(operator: Operator, follow: bool) -> Response {
    let ModuleLines { recent, live } = operator.port.node.module_lines();
    let (node, scope) = (operator.port.node.clone(), operator.scope.clone());
    let is_visible = move |line: &[u8]| scope.as_ref().is_none_or(|scope| node.is_tenant_log_line(line, scope));
    let recent: Vec<Bytes> = recent.into_iter().filter(|line| is_visible(line)).collect();
    let live = stream::unfold(Some((live, operator, is_visible)), |reading| async move {
        let (mut live, operator, is_visible) = reading?;
        let _connected = backpressure::disconnect_guard();
        let next = operator.while_authorized(async {
            loop {
                match live.recv().await {
                    Ok(line) if !is_visible(&line) => {}
                    next => break next,
                }
            }
        });
        let next = match next.await {
            Ok(next) => next,
            Err(problem) => return Some((format!("({})\n", problem.detail).into(), None)),
        };
        let line = match next {
            Ok(line) => line,
            Err(RecvError::Lagged(lines)) => {
                format!("(dropped {} because this client read too slowly)\n", counted(lines, "line")).into()
            }
            Err(RecvError::Closed) => return None,
        };
        Some((line, Some((live, operator, is_visible))))
    });
    let recent = stream::iter(recent);
    let lines = if follow { recent.chain(live).boxed() } else { recent.boxed() };
    ([(CONTENT_TYPE, "text/plain; charset=utf-8")], Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response()
}

/// Streams a backup. If reading the file fails, or the
/// operator's token is revoked meanwhile, the body ends short of its `Content-Length`.
pub(super) fn backup(operator: Operator, backup: Backup) -> Response {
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
        let (read, operator) = (backup.read.clone(), operator.clone());
        let length = (backup.bytes - at).min(CHUNK_BYTES as u64);
        async move {
            operator.port.node.pace(length).await;
            operator.check().map_err(|problem| io::Error::other(problem.detail))?;
            let chunk = tokio::task::spawn_blocking(move || read(length as usize, at)).await?;
            chunk.inspect_err(|error| tracing::error!("a backup failed, because the snapshot can't be read: {error}"))
        }
    });
    (headers, Body::from_stream(chunks)).into_response()
}

/// Streams an export. If the operator's token is revoked meanwhile, the response is aborted.
pub(super) fn export(operator: Operator, content_type: &'static str, chunks: Chunks) -> Response {
    let chunks = stream::try_unfold(chunks, move |mut chunks| {
        let operator = operator.clone();
        async move {
            let next = tokio::task::spawn_blocking(move || chunks.next().map(|chunk| (chunk, chunks))).await?;
            // A query's result doesn't wait for backups.
            if content_type != crate::endpoints::openapi::JSON {
                operator.port.node.pace(next.as_ref().map_or(0, |(chunk, _)| chunk.len() as u64)).await;
            }
            operator.check().map_err(|problem| io::Error::other(problem.detail))?;
            Ok::<_, io::Error>(next)
        }
    });
    ([(CONTENT_TYPE, content_type)], Body::from_stream(chunks)).into_response()
}
