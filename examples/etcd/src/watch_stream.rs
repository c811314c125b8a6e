//! The watches of one stream. The host keeps them, as the cursor of the stream's subscription.
//!
//! If the host supports it, they are grouped by their ID into [`FeedPart`]s, so that a message or an event costs the same
//! however many watches the stream has. Otherwise all are in the query string.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message as _;
use raftlet_machine::{FOLLOW_PARTS, FeedPart};

use crate::call::Call;
use crate::proto::pb;

const PARAMETER: &str = "watches";
/// A larger part makes each of its events more expensive, and a smaller one an event for all watches.
const PART_WATCHES: i64 = 16;

/// The content of the query string. A part has only `watches`.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Cursor {
    #[prost(message, repeated, tag = "1")]
    pub watches: Vec<Watch>,
    #[prost(int64, tag = "2")]
    pub next_id: i64,
    /// The client has requested a progress notification.
    #[prost(bool, tag = "3")]
    pub asks_progress: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub struct Watch {
    /// The client's request, with `watch_id` set and `start_revision` advanced to where the watch continues.
    #[prost(message, required, tag = "1")]
    pub request: pb::WatchCreateRequest,
    /// With `progress_notify`: about when the client last received a response for this watch.
    #[prost(uint64, tag = "2")]
    pub said_ms: u64,
    /// The watch's start revision was already compacted.
    #[prost(bool, tag = "3")]
    pub is_lost: bool,
    /// The compacted revision when the watch started. Changes up to it have no previous values.
    #[prost(int64, tag = "4")]
    pub compacted: i64,
}

impl Cursor {
    /// An invalid cursor, which a client could have forged, has no watches.
    fn read(text: impl AsRef<[u8]>) -> Cursor {
        URL_SAFE_NO_PAD.decode(text).ok().and_then(|bytes| Cursor::decode(&*bytes).ok()).unwrap_or_default()
    }

    pub fn text(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.encode_to_vec())
    }
}

pub struct Stream {
    pub cursor: Cursor,
    /// The parts that the host has sent, by number. `None` if it doesn't support them.
    pub parts: Option<BTreeMap<i64, Cursor>>,
    /// The stream has no other parts.
    pub is_complete: bool,
    /// The request is the host's poll, and not a client's message.
    pub is_poll: bool,
}

/// The name of a part that the host has to send.
pub struct Needed(pub String);

impl Stream {
    pub fn of(call: &Call) -> Stream {
        let polled = call.parameter(PARAMETER);
        let last_cursor =
            call.last_cursor().and_then(|query| query.strip_prefix(PARAMETER)?.strip_prefix('=')?.split('&').next());
        let cursor = polled.as_deref().or(last_cursor.map(str::as_bytes)).map(Cursor::read).unwrap_or_default();
        let parts =
            call.request.header(FOLLOW_PARTS).and_then(|header| str::from_utf8(header).ok()).map(FeedPart::parse);
        let is_complete =
            parts.clone().is_none_or(|mut parts| parts.next().is_some_and(|part| part.name == FeedPart::ALL));
        let read = |part: FeedPart<'_>| Some((part.name.parse().ok()?, Cursor::read(part.cursor)));
        Stream {
            cursor,
            parts: parts.map(|parts| parts.filter_map(read).collect()),
            is_complete,
            is_poll: polled.is_some(),
        }
    }

    pub fn query(&self) -> String {
        format!("{PARAMETER}={}", self.cursor.text())
    }

    /// The list that has the watch with this ID, or would have it.
    pub fn list_of(&mut self, id: i64) -> Result<&mut Vec<Watch>, Needed> {
        let number = id.div_euclid(PART_WATCHES);
        match &mut self.parts {
            // A stream that began with an earlier version of the module has watches in its query string.
            Some(parts) if position(&self.cursor.watches, id).is_none() => {
                if !self.is_complete && !parts.contains_key(&number) {
                    return Err(Needed(number.to_string()));
                }
                Ok(&mut parts.entry(number).or_default().watches)
            }
            _ => Ok(&mut self.cursor.watches),
        }
    }

    pub fn lists(&mut self) -> impl Iterator<Item = &mut Vec<Watch>> {
        std::iter::once(&mut self.cursor)
            .chain(self.parts.iter_mut().flat_map(BTreeMap::values_mut))
            .map(|own| &mut own.watches)
    }
}

pub fn position(watches: &[Watch], id: i64) -> Option<usize> {
    watches.iter().position(|watch| watch.request.watch_id == id)
}
