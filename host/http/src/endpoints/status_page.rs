//! Serves the status page at `/_/` and the event stream that updates it.
//!
//! The page is one self-contained document, concatenated from the files in `status_page/`. It has no build step and contacts only
//! this node. It contains no data itself, so the authorization of `/_/overview` and `/_/metrics` decides what a caller sees.

use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt as _};
use hyper::StatusCode;
use hyper::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderMap, HeaderValue, X_FRAME_OPTIONS};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::problem::Problem;
use crate::requests::reply::{self, Reply};
use crate::streaming::server_sent_events::last_event;

pub(crate) const PAGE: &str = "/_/";
/// The data that the page shows, as JSON or as server-sent events.
pub(crate) const OVERVIEW: &str = "/_/overview";
const HTML: &str = concat!(
    "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n",
    "<meta name=\"viewport\" content=\"width=device-width\">\n",
    "<title>Raftlet</title>\n<link rel=\"icon\" href=\"data:,\">\n<style>\n",
    include_str!("status_page/page.css"),
    "</style>\n",
    include_str!("status_page/page.html"),
    "<script>\n'use strict';\n",
    include_str!("status_page/dom.js"),
    include_str!("status_page/chart.js"),
    include_str!("status_page/health.js"),
    include_str!("status_page/explore.js"),
    include_str!("status_page/main.js"),
    "</script>\n</html>\n",
);
/// The content security policy: the page loads no other resources, and no other page may frame it.
const POLICY: &str = "default-src 'none'; style-src 'unsafe-inline'; script-src 'unsafe-inline'; img-src data:; \
                      connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";
/// How often an event stream checks for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) fn page(mut headers: HeaderMap, is_head: bool) -> Reply {
    for (name, value) in [
        (CONTENT_TYPE, "text/html; charset=utf-8"),
        (CONTENT_SECURITY_POLICY, POLICY),
        (X_FRAME_OPTIONS, "DENY"),
        (CACHE_CONTROL, "no-cache"),
    ] {
        headers.insert(name, HeaderValue::from_static(value));
    }
    reply::build(StatusCode::OK, headers, Bytes::from_static(HTML.as_bytes()), is_head)
}

/// Server-sent events with the single-line JSON document from `render`: one immediately, and one whenever it changes. An
/// error ends the stream.
pub(crate) fn changes<F, R>(render: F, shutdown: watch::Receiver<()>) -> BoxStream<'static, Bytes>
where
    F: Fn() -> R + Send + 'static,
    R: Future<Output = Result<Vec<u8>, Problem>> + Send,
{
    let first = Some((render, shutdown, None));
    let events = stream::unfold(first, |state| async move {
        let (render, mut shutdown, last_sent) = state?;
        loop {
            if last_sent.is_some() {
                tokio::select! {
                    _ = shutdown.changed() => {
                        return Some((last_event(Problem::stream_ended("this node is shutting down")), None));
                    }
                    () = sleep(POLL_INTERVAL) => {}
                }
            }
            match render().await {
                Err(problem) => return Some((last_event(problem), None)),
                Ok(now) if last_sent.as_ref() != Some(&now) => {
                    let event = [b"data: ", &now[..], b"\n\n"].concat();
                    return Some((event.into(), Some((render, shutdown, Some(now)))));
                }
                Ok(_) => {}
            }
        }
    });
    events.boxed()
}
