//! Watches. A client's message only changes its stream's list of watches (`watch_stream.rs`); `events.rs` produces the
//! responses.

use raftlet_machine::FeedPart;

use crate::call::{Call, Response};
use crate::errors::{COMPACTED, Failure};
use crate::events;
use crate::keys::View;
use crate::proto::pb::{self, WatchOp};
use crate::watch_stream::{Needed, Stream, Watch, position};

/// The id of a watch that could not be created.
const NO_ID: i64 = -1;

/// `Watch`: handles a client's message, or the host's poll for new events.
pub fn watch(view: &View, call: &Call) -> Result<Response, Failure> {
    let mut stream = Stream::of(call);
    if stream.is_poll {
        return Ok(events::response(view, stream));
    }
    let (before, mut output) = (stream.parts.clone().unwrap_or_default(), Vec::new());
    for message in call.messages::<pb::WatchRequest>()? {
        match handle_message(view, &mut stream, message) {
            Ok(response) => output.extend(response.map(|output| pb::WatchResponse { header: view.header(), ..output })),
            Err(Needed(name)) => return Ok(Response::needs(name)),
        }
    }
    let changed = stream.parts.iter().flatten().filter(|(number, cursor)| before.get(number) != Some(cursor));
    let parts = changed.map(|(number, cursor)| {
        FeedPart { name: &number.to_string(), cursor: &cursor.text(), ..FeedPart::default() }.to_string()
    });
    let parts = stream.parts.is_some().then(|| parts.collect());
    Ok(Response::several(&output).follow(stream.query()).parts(parts))
}

fn handle_message(
    view: &View,
    stream: &mut Stream,
    message: pb::WatchRequest,
) -> Result<Option<pb::WatchResponse>, Needed> {
    Ok(match message.watch_op {
        Some(WatchOp::CreateRequest(create)) => Some(add(view, stream, create)?),
        Some(WatchOp::CancelRequest(pb::WatchCancelRequest { watch_id })) => {
            let watches = stream.list_of(watch_id)?;
            let removed = position(watches, watch_id).map(|at| watches.remove(at));
            removed.map(|_| pb::WatchResponse { watch_id, canceled: true, ..Default::default() })
        }
        Some(WatchOp::ProgressRequest(_)) => {
            stream.cursor.asks_progress = true;
            None
        }
        None => None,
    })
}

fn add(view: &View, stream: &mut Stream, mut request: pb::WatchCreateRequest) -> Result<pb::WatchResponse, Needed> {
    if request.key.is_empty() {
        request.key = vec![0];
    }
    let exists = |stream: &mut Stream, id| stream.list_of(id).map(|watches| position(watches, id).is_some());
    let end = &*request.range_end;
    let rejection = if request.start_revision < 0 {
        Some(COMPACTED.text.into_owned())
    } else if let Err(error) = view.caller.may_read(&request.key, end) {
        Some(error.to_string())
    } else if !end.is_empty() && end != [0] && request.key.as_slice() >= end {
        Some("mvcc: watcher range is empty".into())
    } else if request.watch_id != 0 && exists(stream, request.watch_id)? {
        Some("mvcc: duplicate watch ID provided on the WatchStream".into())
    } else {
        None
    };
    if let Some(cancel_reason) = rejection {
        return Ok(pb::WatchResponse {
            watch_id: NO_ID,
            created: true,
            canceled: true,
            cancel_reason,
            ..Default::default()
        });
    }
    if request.watch_id == 0 {
        request.watch_id = stream.cursor.next_id;
        loop {
            match exists(stream, request.watch_id) {
                Ok(true) => request.watch_id += 1,
                Ok(false) => break,
                // The client has chosen these IDs itself, and may have taken many.
                Err(_) if request.watch_id > stream.cursor.next_id => return Err(Needed(FeedPart::ALL.into())),
                Err(needed) => return Err(needed),
            }
        }
        stream.cursor.next_id = request.watch_id + 1;
    }
    let is_lost = request.start_revision > 0 && request.start_revision < view.meta.compacted;
    if request.start_revision == 0 {
        request.start_revision = view.meta.revision + 1;
    }
    let watch_id = request.watch_id;
    let said_ms = if request.progress_notify {
        events::progress_time_ms(view, crate::settings::progress_ms(view.ctx))
    } else {
        0
    };
    stream.list_of(watch_id)?.push(Watch { request, said_ms, is_lost, compacted: view.meta.compacted });
    Ok(pb::WatchResponse { watch_id, created: true, ..Default::default() })
}
