//! Tests what a read waits for. Consensus and the state are test doubles, so that they can be paused between steps.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use parking_lot::Mutex;
use raftlet_contract::{Method, Replies, Reply};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::*;
use raftlet_program::{CommandReply, Failure};

const DEADLINE: Duration = Duration::from_secs(10);

/// A node whose read index and applied index the test controls.
struct MockPort {
    confirmed: watch::Sender<Option<u64>>,
    applied: watch::Sender<u64>,
    read_index_calls: AtomicUsize,
    /// What was run, with the index it was run at: the later runs of a batch see a newer state.
    runs: Mutex<Vec<(Run, u64)>>,
    reply: Reply,
    /// So many queries of a run are reached before its time is over.
    reached: usize,
}

impl ReadPort for MockPort {
    async fn read_index(&self) -> Option<u64> {
        self.read_index_calls.fetch_add(1, SeqCst);
        *self.confirmed.subscribe().wait_for(Option::is_some).await.unwrap()
    }

    async fn applied(&self, index: u64, _: &[&str]) {
        self.applied.subscribe().wait_for(|applied| *applied >= index).await.unwrap();
    }

    async fn run(&self, batch: Bytes, run: Run) -> Result<QueryResults, RequestError> {
        if Batch::access(&batch).is_ok_and(|batch| batch.commands[0].path == "/large") {
            if run.memory_bytes_max.is_some() {
                let replies = BatchReplies::Each(vec![CommandReply::Failed(Failure::OutOfMemory); run.positions.len()]);
                return Ok(QueryResults { index: 0, term: 1, replies, read_sets: Vec::new() });
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        let archive = Replies { replies: vec![self.reply.clone(); run.positions.len()] }.to_bytes().into();
        let index = *self.applied.borrow() + u64::from(run.positions.start > 0);
        let mut replies = BatchReplies::from_archive(archive).unwrap();
        if run.positions.len() > self.reached {
            let mut each = replies.into_each();
            each[self.reached..].fill(CommandReply::Failed(Failure::BatchBudget));
            replies = BatchReplies::Each(each);
            tokio::time::sleep(Duration::from_secs(2)).await;
        }
        self.runs.lock().push((run, index));
        Ok(QueryResults { index, term: 1, replies, read_sets: Vec::new() })
    }
}

struct Fixture {
    reads: Reads,
    port: Arc<MockPort>,
}

impl Fixture {
    fn new() -> Fixture {
        Fixture::with_replies(vec![])
    }

    fn with_reached(reached: usize) -> Fixture {
        Fixture::with(vec![], reached)
    }

    /// Each reply has this body.
    fn with_replies(body: Vec<u8>) -> Fixture {
        Fixture::with(body, usize::MAX)
    }

    fn with(body: Vec<u8>, reached: usize) -> Fixture {
        let port = Arc::new(MockPort {
            confirmed: watch::Sender::new(None),
            applied: watch::Sender::new(3),
            read_index_calls: AtomicUsize::new(0),
            runs: Mutex::default(),
            reply: Reply { status: 200, content_type: String::new(), headers: vec![], body },
            reached,
        });
        Fixture { reads: Reads::start(port.clone(), 1 << 20, DEADLINE, Arc::default()), port }
    }

    /// The index of the state that answers.
    fn query(&self, stale: bool) -> JoinHandle<Result<u64, RequestError>> {
        self.query_of(1, stale)
    }

    fn query_of(&self, client: u16, stale: bool) -> JoinHandle<Result<u64, RequestError>> {
        let reads = self.reads.clone();
        let (path, query) = ("/k".into(), String::new());
        let request = Request { method: Method::Get, path, query, headers: vec![], body: vec![] };
        tokio::spawn(async move {
            reads.query(([127, 0, 0, 1], client).into(), request, stale).await.map(|response| response.index)
        })
    }

    fn query_batch(&self, queries: usize, stale: bool) -> JoinHandle<Result<BatchResponse, RequestError>> {
        let reads = self.reads.clone();
        tokio::spawn(async move { reads.query_batch(Bytes::from_static(b"an archive"), queries, stale).await })
    }
}

/// Lets every task run until all wait.
async fn settle() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test(start_paused = true)]
async fn read_waits_for_read_index_then_for_apply() {
    let b = Fixture::new();
    let read = b.query(false);
    settle().await;
    assert_eq!((b.port.read_index_calls.load(SeqCst), read.is_finished()), (1, false), "no quorum has confirmed it");
    b.port.confirmed.send_replace(Some(7));
    settle().await;
    b.port.applied.send_replace(6);
    settle().await;
    assert!(!read.is_finished(), "the state lacks what was acknowledged");
    b.port.applied.send_replace(7);
    assert_eq!(read.await.unwrap(), Ok(7));
}

#[tokio::test(start_paused = true)]
async fn a_read_joins_no_round_that_began_before_it() {
    let b = Fixture::new();
    let first = b.query(false);
    settle().await;
    let (second, third) = (b.query(false), b.query(false));
    settle().await;
    assert_eq!(b.port.read_index_calls.load(SeqCst), 1, "the later ones wait for the first request");
    b.port.confirmed.send_replace(Some(3));
    for read in [first, second, third] {
        assert_eq!(read.await.unwrap(), Ok(3));
    }
    assert_eq!(b.port.read_index_calls.load(SeqCst), 2, "one round for the two that came later");
}

#[tokio::test(start_paused = true)]
async fn stale_read_skips_read_index() {
    let b = Fixture::new();
    assert_eq!(b.query(true).await.unwrap(), Ok(3));
    assert_eq!(b.port.read_index_calls.load(SeqCst), 0);
}

#[tokio::test(start_paused = true)]
async fn unexecuted_reads_are_retried_until_deadline() {
    for (reached, expected) in [(2, Ok(3)), (0, Err(RequestError::Timeout { waited_ms: DEADLINE.as_millis() as u64 }))]
    {
        let b = Fixture::with_reached(reached);
        let reads: Vec<_> = (0..15).map(|_| b.query(true)).collect();
        for read in reads {
            assert_eq!(read.await.unwrap(), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_with_one_read_does_not_wait_for_another_one_with_hundreds() {
    let b = Fixture::with_reached(10);
    let many: Vec<_> = (0..500).map(|_| b.query_of(1, true)).collect();
    settle().await;
    let one = b.query_of(2, true);
    assert_eq!(one.await.unwrap(), Ok(3));
    let completed = many.iter().filter(|read| read.is_finished()).count();
    assert!(completed < 100, "{completed} came first");
}

#[tokio::test(start_paused = true)]
async fn timed_out_read_reports_cause() {
    let b = Fixture::new();
    let waited_ms = DEADLINE.as_millis() as u64;
    assert_eq!(b.query(false).await.unwrap(), Err(RequestError::NoLeader { waited_ms }));
    b.port.confirmed.send_replace(Some(4));
    assert_eq!(b.query(false).await.unwrap(), Err(RequestError::Lagging { waited_ms }));
}

#[tokio::test(start_paused = true)]
async fn query_batch_waits_for_read_index_and_runs_in_slices() {
    let b = Fixture::new();
    let read = b.query_batch(10_000, false);
    settle().await;
    assert_eq!((b.port.read_index_calls.load(SeqCst), b.port.runs.lock().len()), (1, 0));
    b.port.confirmed.send_replace(Some(3));
    let response = read.await.unwrap().unwrap();
    let runs: Vec<_> = b.port.runs.lock().iter().map(|(run, index)| (run.positions.clone(), *index)).collect();
    assert_eq!(runs, [(0..4096, 3), (4096..8192, 4), (8192..10_000, 4)]);
    assert_eq!((response.index, response.replies.len()), (3, 10_000), "the oldest state that was read");
    // One that is small enough stays an archive, and a stale one asks nobody.
    let response = b.query_batch(4096, true).await.unwrap().unwrap();
    assert!(matches!(response.replies, BatchReplies::Whole(_)));
    assert_eq!(b.port.read_index_calls.load(SeqCst), 1);
}

#[tokio::test(start_paused = true)]
async fn timed_out_query_batch_reports_cause() {
    let b = Fixture::new();
    let waited_ms = DEADLINE.as_millis() as u64;
    assert_eq!(b.query_batch(1, false).await.unwrap().unwrap_err(), RequestError::NoLeader { waited_ms });
    b.port.confirmed.send_replace(Some(4));
    assert_eq!(b.query_batch(1, false).await.unwrap().unwrap_err(), RequestError::Lagging { waited_ms });
}

#[tokio::test(start_paused = true)]
async fn query_batch_response_size_is_bounded() {
    // A run of 4,096 reads 40 MiB.
    let b = Fixture::with_replies(vec![7; 10 << 10]);
    let response = b.query_batch(3 * 4096, true).await.unwrap().unwrap();
    assert_eq!(b.port.runs.lock().len(), 2, "the third part isn't run");
    let budget = |reply: &CommandReply| matches!(reply, CommandReply::Failed(Failure::BatchBudget));
    let replies = response.replies.into_each();
    assert_eq!((replies.len(), replies.iter().filter(|r| budget(r)).count()), (3 * 4096, 4096));
    assert!(replies[2 * 4096..].iter().all(budget));
}

#[tokio::test(start_paused = true)]
async fn equal_repeats_of_subscriptions_run_once() {
    let fixture = Fixture::new();
    let follow = |caller: &str, is_repeat| {
        let request = Request::new(Method::Get, "/k").with_header(raftlet_contract::CALLER, caller);
        let reads = fixture.reads.clone();
        tokio::spawn(
            async move { reads.follow(([127, 0, 0, 1], 1).into(), request, true, is_repeat).await.unwrap().id },
        )
    };
    let all = [("ann", true), ("bob", true), ("ann", false), ("ann", true), ("ann", false), ("bob", true)];
    let mut ids = Vec::new();
    for followed in all.map(|(caller, is_repeat)| follow(caller, is_repeat)) {
        ids.push(followed.await.unwrap());
    }
    assert_eq!(
        ids.iter().map(|id| ids.iter().position(|first| first == id).unwrap()).collect::<Vec<_>>(),
        [0, 1, 2, 0, 4, 1]
    );
    assert_eq!(fixture.port.runs.lock().iter().map(|(run, _)| run.positions.len()).sum::<usize>(), 4);
}

#[tokio::test(start_paused = true)]
async fn large_queries_run_one_at_a_time_and_hold_up_no_small_one() {
    let (fixture, began) = (Fixture::new(), Instant::now());
    let large = |_| {
        let (reads, request) = (fixture.reads.clone(), Request::new(Method::Get, "/large"));
        tokio::spawn(async move { reads.query(([127, 0, 0, 1], 1).into(), request, true).await })
    };
    let all: Vec<_> = (0..12).map(large).collect();
    settle().await;
    assert_eq!((fixture.query(true).await.unwrap(), began.elapsed()), (Ok(3), Duration::ZERO));
    for response in all {
        assert!(matches!(response.await.unwrap().unwrap().reply, CommandReply::Module(_)));
    }
    assert_eq!(began.elapsed().as_secs(), 12);
}
