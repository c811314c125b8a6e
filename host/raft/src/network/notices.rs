//! Decides when a follower learns that entries are committed.
//!
//! openraft makes an empty append for each commit, here called a *notice*. It is sent at once only if somebody on the follower waits:
//! a client for its write, a read for its read index, or a subscriber. Otherwise the next append carries the commit, or a notice
//! does after [`DELAY_MAX`]. Appends announce at most one commit per [`INTERVAL_MIN`], so that the follower applies several fast
//! rounds together.
//!
//! A follower that knows of fewer commits is always safe. Nothing here makes up a response.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::time::Duration;

use futures_util::stream::Fuse;
use futures_util::{Stream, StreamExt};
use openraft::EntryPayload;
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, Sleep, sleep};

use crate::network::message::Message;
use raftlet_entry::{Entry, Kind, LogId, NodeId, TypeConfig};
use raftlet_platform::limit;

const INTERVAL_MIN: Duration = Duration::from_millis(4);
const DELAY_MAX: Duration = Duration::from_millis(8);
/// After a read, more are expected for this many entries. They shouldn't find entries that have yet to be applied.
const READ_AHEAD: u64 = 16;

/// The leader's knowledge of who waits on each follower.
#[derive(Default)]
pub struct Followers(Mutex<BTreeMap<NodeId, Waiters>>);

/// Who waits on one follower.
#[derive(Clone, Default)]
pub struct Waiters(watch::Sender<Awaited>);

#[derive(Default)]
struct Awaited {
    index: u64,
    has_subscribers: bool,
}

impl Followers {
    pub fn waiters(&self, node: NodeId) -> Waiters {
        self.0.lock().entry(node).or_default().clone()
    }
}

impl Waiters {
    /// Somebody waits until the follower has applied this entry.
    fn add(&self, index: u64) {
        self.0.send_if_modified(|awaited| {
            let is_newer = index > awaited.index;
            awaited.index = awaited.index.max(index);
            is_newer
        });
    }

    pub fn add_reader(&self, read_index: u64) {
        self.add(read_index + limit!(READ_AHEAD));
    }

    pub fn set_subscribers(&self, any: bool) {
        self.0.send_if_modified(|awaited| std::mem::replace(&mut awaited.has_subscribers, any) != any);
    }
}

/// Turns openraft's requests for one follower into messages.
pub struct Requests<S> {
    input: Fuse<S>,
    follower: NodeId,
    /// None if the follower's release doesn't know notices.
    waiters: Option<Waiters>,
    has_begun: bool,
    /// The commit in the last message, and when it was new.
    announced: Option<LogId>,
    announced_at: Instant,
    /// The notice of a later commit, and since when there has been one.
    held: Option<(AppendEntriesRequest<TypeConfig>, Instant)>,
    /// Reused, because starting a short timer costs a system call, and extending one doesn't.
    timer: Pin<Box<Sleep>>,
}

impl<S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> Requests<S> {
    pub fn new(input: S, follower: NodeId, waiters: Option<Waiters>) -> Self {
        let timer = Box::pin(sleep(DELAY_MAX));
        Requests {
            input: input.fuse(),
            follower,
            waiters,
            has_begun: false,
            announced: None,
            announced_at: Instant::now(),
            held: None,
            timer,
        }
    }

    /// Waits until a message is due. The first request is never a notice: if it is empty, it is a heartbeat or a probe.
    pub async fn next(&mut self) -> Option<Message> {
        let Some(waiters) = &self.waiters else { return self.input.next().await.map(Message::Append) };
        let (is_first, announced) = (!std::mem::replace(&mut self.has_begun, true), self.announced);
        let is_urgent =
            |awaited: &Awaited| awaited.has_subscribers || announced.is_none_or(|last| last.index < awaited.index);
        let request = loop {
            let next = tokio::select! {
                biased;
                next = self.input.next() => next,
                () = async { drop(waiters.0.subscribe().wait_for(is_urgent).await) }, if self.held.is_some() => None,
                () = self.timer.as_mut(), if self.held.is_some() => None,
            };
            let held = self.held.take();
            let Some(request) = next else { break held?.0 };
            if let Some(entry) = request.entries.iter().rfind(|entry| is_awaited(entry, self.follower)) {
                waiters.add(entry.log_id.index);
            }
            let (now, has_entries) = (Instant::now(), !request.entries.is_empty());
            let since = held.map_or(now, |(_, since)| since);
            let is_due = has_entries && now >= self.announced_at + INTERVAL_MIN || is_urgent(&waiters.0.borrow());
            if is_due || request.leader_commit <= announced {
                break request;
            }
            raftlet_platform::reached("notice.held");
            let prev_log_id = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
            self.held = Some((AppendEntriesRequest { prev_log_id, entries: Vec::new(), ..request }, since));
            self.timer.as_mut().reset(since + DELAY_MAX);
            if has_entries {
                break AppendEntriesRequest { leader_commit: announced, ..request };
            }
        };
        if request.leader_commit != announced {
            (self.announced, self.announced_at) = (request.leader_commit, Instant::now());
        }
        Some(if request.entries.is_empty() && !is_first { Message::Notice(request) } else { Message::Append(request) })
    }
}

/// Only other nodes' batches can wait. All else is rare, and changes what the follower accepts.
fn is_awaited(entry: &Entry, follower: NodeId) -> bool {
    let EntryPayload::Normal(proposal) = &entry.payload else { return true };
    proposal.header.kind != Kind::Batch || proposal.header.id.node == follower
}
