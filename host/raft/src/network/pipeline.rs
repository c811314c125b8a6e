//! Tracks the pipelined appends to one follower, and decides which responses openraft may see. Used by `client.rs`.
//!
//! openraft treats a response as acknowledging every request that ends at or before the entry that it names, and as
//! confirming its leadership at the time those requests were sent. That is wrong for a later request without entries,
//! which ends at the same entry. A response that was delayed in the network would confirm a leader that the follower
//! has since abandoned, and that leader could serve a stale read. So such a response is withheld, and openraft sees the
//! later one instead.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures_util::{Stream, StreamExt};
use openraft::entry::RaftEntry;
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use parking_lot::{Mutex, MutexGuard};

use raftlet_entry::{LogId, TypeConfig};

/// State shared by the request stream and the response stream.
#[derive(Clone, Default)]
pub(crate) struct Pipeline(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    /// The previous and the last log id of each request that has no response yet, oldest first.
    in_flight: VecDeque<(Option<LogId>, Option<LogId>)>,
    /// openraft is processing a response. No request may be created meanwhile, or it could be counted as acknowledged.
    is_delivering: bool,
    /// openraft has dropped the response stream, so its request source now belongs to the next stream.
    closed: bool,
    sender: Option<Waker>,
}

/// Ends the request stream when the response stream is dropped. Aborting the sending task isn't enough, because it may
/// be running at that moment. openraft's streams share one request source, so the task would take a request from the
/// next stream, and those entries would never be sent.
pub(crate) struct CloseGuard(pub Pipeline);

impl Drop for CloseGuard {
    fn drop(&mut self) {
        self.0.lock().closed = true;
    }
}

impl Pipeline {
    /// Records that openraft is polling for the next response, and so has processed the previous one.
    pub(crate) fn polled(&self) {
        let mut state = self.lock();
        state.is_delivering = false;
        if let Some(sender) = state.sender.take() {
            sender.wake();
        }
    }

    /// Records the response to the oldest request. Returns false if it must be withheld; a later response then covers
    /// it.
    pub(crate) fn on_response(&self, result: &StreamAppendResult<TypeConfig>) -> bool {
        let mut state = self.lock();
        state.in_flight.pop_front();
        let next = state.in_flight.front();
        state.is_delivering = match result {
            Ok(matching) => next.is_none_or(|(prev, end)| prev >= matching && end > matching),
            // An error ends the stream and confirms nothing.
            Err(_) => true,
        };
        state.is_delivering
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// Wraps openraft's request stream, and records each request in the [`Pipeline`].
pub(crate) struct Requests<S> {
    input: S,
    pipeline: Pipeline,
}

impl<S> Requests<S> {
    pub(crate) fn new(input: S, pipeline: Pipeline) -> Self {
        Requests { input, pipeline }
    }
}

impl<S> Stream for Requests<S>
where
    S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin,
{
    type Item = AppendEntriesRequest<TypeConfig>;

    fn poll_next(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        let mut state = this.pipeline.lock();
        if state.closed {
            return Poll::Ready(None);
        }
        if state.is_delivering {
            state.sender = Some(cx.waker().clone());
            return Poll::Pending;
        }
        // Poll under the lock, because openraft records a request and its send time while producing it.
        let next = this.input.poll_next_unpin(cx);
        if let Poll::Ready(Some(request)) = &next {
            let end = request.entries.last().map(RaftEntry::log_id).or(request.prev_log_id);
            state.in_flight.push_back((request.prev_log_id, end));
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::stream;

    use super::*;
    use raftlet_entry::Vote;
    use raftlet_entry::codec::log_id;
    use raftlet_entry::testing::entries;

    /// A request of one term: entries after `prev`, up to `last`.
    fn request(prev: u64, last: u64) -> AppendEntriesRequest<TypeConfig> {
        let vote = Vote::new_committed(1, 1);
        let entries = entries(1, prev + 1..last + 1, 10);
        AppendEntriesRequest { vote, prev_log_id: Some(log_id(1, prev)), entries, leader_commit: None }
    }

    fn requests(
        pipeline: &Pipeline,
        ends: &[(u64, u64)],
    ) -> Requests<impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Unpin> {
        let requests: Vec<_> = ends.iter().map(|(prev, last)| request(*prev, *last)).collect();
        Requests::new(stream::iter(requests), pipeline.clone())
    }

    fn matching(index: u64) -> StreamAppendResult<TypeConfig> {
        Ok(Some(log_id(1, index)))
    }

    #[test]
    fn response_never_acknowledges_later_empty_request() {
        let pipeline = Pipeline::default();
        let mut requests = requests(&pipeline, &[(0, 5), (5, 5), (5, 5), (5, 9), (9, 9)]);
        for _ in 0..5 {
            assert!(requests.next().now_or_never().flatten().is_some());
        }
        assert!(!pipeline.on_response(&matching(5)), "two that end at 5 have no answer");
        assert!(!pipeline.on_response(&matching(5)));
        assert!(pipeline.on_response(&matching(5)), "the last that ends at 5; the next ends at 9");
        pipeline.polled();
        assert!(!pipeline.on_response(&matching(9)));
        assert!(pipeline.on_response(&matching(9)));
    }

    #[test]
    fn response_matching_beyond_its_request_is_withheld() {
        for more in [7, 9] {
            let pipeline = Pipeline::default();
            let mut requests = requests(&pipeline, &[(0, 5), (5, 9)]);
            while requests.next().now_or_never().flatten().is_some() {}
            assert!(!pipeline.on_response(&matching(more)), "{more}");
            assert!(pipeline.on_response(&matching(9)));
        }
    }

    #[test]
    fn rejection_is_delivered_immediately() {
        let pipeline = Pipeline::default();
        let mut requests = requests(&pipeline, &[(0, 5), (5, 5)]);
        for _ in 0..2 {
            assert!(requests.next().now_or_never().flatten().is_some());
        }
        let rejection = openraft::raft::StreamAppendError::HigherVote(Vote::new_committed(2, 2));
        assert!(pipeline.on_response(&Err(rejection)));
    }

    #[test]
    fn requests_are_created_under_pipeline_lock() {
        let pipeline = Pipeline::default();
        let lock = pipeline.clone();
        let input = stream::iter([request(0, 5)]).inspect(move |_| assert!(lock.0.try_lock().is_none()));
        let mut requests = Requests::new(input, pipeline);
        assert!(requests.next().now_or_never().flatten().is_some());
    }

    #[test]
    fn no_request_is_created_after_response_stream_is_dropped() {
        let pipeline = Pipeline::default();
        let mut requests = requests(&pipeline, &[(0, 5), (5, 9)]);
        assert!(requests.next().now_or_never().flatten().is_some());
        drop(CloseGuard(pipeline.clone()));
        assert!(matches!(requests.next().now_or_never(), Some(None)), "it would be taken from the next stream");
        assert!(requests.input.next().now_or_never().flatten().is_some(), "it is still there");
    }

    #[tokio::test]
    async fn no_request_is_created_while_openraft_processes_response() {
        let pipeline = Pipeline::default();
        let mut requests = requests(&pipeline, &[(0, 5), (5, 5)]);
        assert!(requests.next().now_or_never().flatten().is_some());
        assert!(pipeline.on_response(&matching(5)));
        assert!(requests.next().now_or_never().is_none(), "it would be counted as answered");
        let polled = async { pipeline.polled() };
        let (next, ()) = tokio::join!(requests.next(), polled);
        assert!(next.is_some(), "it is woken");
    }
}
