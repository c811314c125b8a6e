//! The parts of a stream's subscription ([`FeedPart`]): their cursors, and which of them are due. They outlive the
//! [`Subscription`](crate::streaming::subscription::Subscription), which each message of the client replaces.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::future::poll_fn;
use std::task::{Context, Poll};

use futures_util::future::{AbortHandle, Abortable, BoxFuture, abortable};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::{FOLLOW_PARTS, FeedPart, Header, NEEDS_PARTS};
use raftlet_program::{Changed, CommandReply};

use crate::problem::Problem;
use crate::streaming::subscription::changed_or_due;

/// The memory that the parts of one stream may take.
const BYTES_MAX: usize = 32 << 20;
/// What a part takes besides its name and its cursor.
const PART_BYTES: usize = 512;
/// How often one query may ask for more parts.
const REPEATS_MAX: u32 = 8;

#[derive(Default)]
pub(crate) struct FeedParts(Mutex<Parts>);

#[derive(Default)]
struct Parts {
    /// Each part's cursor and, unless it is due, its place in `waits`.
    all: BTreeMap<String, (String, Option<AbortHandle>)>,
    bytes: usize,
    due: BTreeSet<String>,
    /// A part is due because its time has come.
    is_timed: bool,
    /// Each resolves with a part's name, and whether its time has come.
    waits: FuturesUnordered<Abortable<BoxFuture<'static, (String, bool)>>>,
    /// The parts that the client's last message has set.
    recent: BTreeSet<String>,
}

/// The parts that go with a query.
pub(crate) struct Selection {
    names: BTreeSet<String>,
    repeats: u32,
}

impl Selection {
    /// Adds the parts that a response asks for. Returns whether it does, and so has to be repeated.
    pub(crate) fn extend(&mut self, reply: &CommandReply) -> Result<bool, Problem> {
        let Some(names) = reply.header(NEEDS_PARTS) else { return Ok(false) };
        if self.repeats == REPEATS_MAX {
            return Err(Problem::stream_ended("the module keeps asking for parts of this stream's subscription"));
        }
        self.repeats += 1;
        self.names.extend(names.split(',').take(BYTES_MAX / PART_BYTES).map(String::from));
        Ok(true)
    }
}

impl FeedParts {
    fn lock(&self) -> MutexGuard<'_, Parts> {
        self.0.lock()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.lock().all.is_empty()
    }

    pub(crate) fn len(&self) -> usize {
        self.lock().all.len()
    }

    /// The name and the cursor of each part.
    pub(crate) fn cursors(&self) -> Vec<(String, String)> {
        self.lock().all.iter().map(|(name, (cursor, _))| (name.clone(), cursor.clone())).collect()
    }

    /// Moves the parts out.
    pub(crate) fn take(&self) -> FeedParts {
        let mut parts = self.lock();
        let rest = Parts { recent: std::mem::take(&mut parts.recent), ..Parts::default() };
        FeedParts(Mutex::new(std::mem::replace(&mut parts, rest)))
    }

    /// Replaces all parts. The new ones are due.
    pub(crate) fn restore(&self, cursors: &[(String, String)]) {
        drop(self.take());
        let mut parts = self.lock();
        cursors.iter().for_each(|(name, cursor)| parts.set(FeedPart { name, cursor, ..FeedPart::default() }, None));
    }

    pub(crate) fn clear(&self) {
        *self.lock() = Parts::default();
    }

    /// Resolves when a part is due.
    pub(crate) async fn any_due(&self) {
        poll_fn(|cx| self.lock().poll_due(cx)).await;
    }

    /// The parts for the host's next query, and whether the time of one has come. They stay due until its response is
    /// applied.
    pub(crate) async fn due(&self) -> (Selection, bool) {
        poll_fn(|cx| {
            let mut parts = self.lock();
            let _ = parts.poll_due(cx);
            Poll::Ready((Selection { names: parts.due.clone(), repeats: 0 }, parts.is_timed))
        })
        .await
    }

    /// The parts for a client's message.
    pub(crate) fn recent(&self) -> Selection {
        Selection { names: self.lock().recent.clone(), repeats: 0 }
    }

    pub(crate) fn header(&self, Selection { names, .. }: &Selection) -> Header {
        let (parts, mut value) = (self.lock(), String::new());
        let mut add = |name, cursor| _ = write!(value, "{}", FeedPart { name, cursor, ..FeedPart::default() });
        if names.contains(FeedPart::ALL) || parts.all.keys().all(|name| names.contains(name)) {
            add(FeedPart::ALL, "");
            parts.all.iter().for_each(|(name, (cursor, _))| add(name, cursor));
        } else {
            names.iter().for_each(|name| add(name, parts.all.get(name).map_or("", |(cursor, _)| cursor)));
        }
        Header { name: FOLLOW_PARTS.into(), value: value.into_bytes() }
    }

    /// Applies the response to a client's message.
    pub(crate) fn set(&self, reply: &CommandReply) -> Result<(), Problem> {
        let mut parts = self.lock();
        let listed = FeedPart::parse(reply.header(FOLLOW_PARTS).unwrap_or_default());
        parts.recent = listed.clone().map(|part| part.name.into()).collect();
        listed.for_each(|part| parts.set(part, None));
        parts.check_size()
    }

    /// Applies the response to the host's query. `changes` are those of `SubscriptionResponse::parts`.
    pub(crate) fn advance(
        &self,
        selection: Selection,
        reply: &CommandReply,
        changes: Vec<Changed>,
    ) -> Result<(), Problem> {
        let (mut parts, mut unlisted, mut changes) = (self.lock(), selection.names, changes.into_iter());
        if unlisted.contains(FeedPart::ALL) {
            unlisted.extend(parts.all.keys().cloned());
        }
        for part in FeedPart::parse(reply.header(FOLLOW_PARTS).unwrap_or_default()) {
            unlisted.remove(part.name);
            parts.set(part, part.changes_with.and_then(|_| changes.next()));
        }
        unlisted.iter().for_each(|name| parts.set(FeedPart { name, ..FeedPart::default() }, None));
        parts.is_timed = false;
        parts.check_size()
    }
}

impl Parts {
    fn poll_due(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while let Poll::Ready(Some(ended)) = self.waits.poll_next_unpin(cx) {
            if let Ok((name, is_timed)) = ended {
                self.due.insert(name);
                self.is_timed |= is_timed;
            }
        }
        if self.due.is_empty() { Poll::Pending } else { Poll::Ready(()) }
    }

    fn set(&mut self, FeedPart { name, cursor, changes_at_ms, .. }: FeedPart<'_>, changed: Option<Changed>) {
        self.due.remove(name);
        if let Some((old, wait)) = self.all.remove(name) {
            self.bytes -= PART_BYTES + name.len() + old.len();
            wait.iter().for_each(AbortHandle::abort);
        }
        if cursor.is_empty() || name == FeedPart::ALL {
            return;
        }
        let wait = changed.map(|changed| {
            let name = name.to_owned();
            let (wait, handle) =
                abortable(changed_or_due(changed, changes_at_ms).map(|is_timed| (name, is_timed)).boxed());
            self.waits.push(wait);
            handle
        });
        if wait.is_none() {
            self.due.insert(name.into());
        }
        self.bytes += PART_BYTES + name.len() + cursor.len();
        self.all.insert(name.into(), (cursor.into(), wait));
    }

    fn check_size(&self) -> Result<(), Problem> {
        if self.bytes <= BYTES_MAX {
            return Ok(());
        }
        Err(Problem::stream_ended(&format!("the cursors of this stream exceed {BYTES_MAX} bytes; use several streams")))
    }
}
