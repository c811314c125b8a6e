//! Tests the sealing rules under paused time, and batches that are rejected, lost or late. Consensus is a test double,
//! because a real one can't produce such faults on demand.

mod admission;
mod bulk;
mod retries;

use std::collections::HashMap;
use std::pin::Pin;
use std::time::Duration;

use parking_lot::Mutex;
use raftlet_contract::{Batch, Method, Replies, Reply};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::sealer::RETRY_PAUSE;
use super::*;
use raftlet_config::Batching;
use raftlet_entry::codec::log_id;
use raftlet_program::{BatchReplies, CommandReply, Failure, RequestId};

const DEADLINE: Duration = Duration::from_secs(10);

/// Takes batches while there is a leader, and keeps them.
struct Port {
    leader: watch::Sender<bool>,
    taken: Mutex<Vec<(u64, Bytes)>>,
    /// Batches that were taken and not lost.
    held: Mutex<HashMap<u64, oneshot::Sender<Result<(), RequestError>>>>,
}

impl Propose for Port {
    type Lost = Pin<Box<dyn Future<Output = Result<(), RequestError>> + Send>>;

    async fn propose(&self, sequence: u64, batch: Bytes, _: u64) -> Result<Self::Lost, RequestError> {
        self.leader.subscribe().wait_for(|there| *there).await.unwrap();
        self.taken.lock().push((sequence, batch));
        let (lose, lost) = oneshot::channel();
        self.held.lock().insert(sequence, lose);
        Ok(Box::pin(async { lost.await.unwrap() }))
    }
}

struct Fixture {
    batcher: Batcher,
    pending: Arc<PendingBatches>,
    port: Arc<Port>,
    metrics: Arc<Metrics>,
}

impl Fixture {
    fn new(change: impl FnOnce(&mut BatchingConfig)) -> Fixture {
        Fixture::with_queue(1 << 20, change)
    }

    fn with_queue(queue_bytes_max: usize, change: impl FnOnce(&mut BatchingConfig)) -> Fixture {
        let mut config = BatchingConfig {
            mode: Batching::Adaptive,
            max_ops: 10,
            max_bytes: 100_000,
            max_delay: Duration::from_millis(2),
        };
        change(&mut config);
        let pending = PendingBatches::new(1, 7, Arc::default());
        let port = Arc::new(Port { leader: watch::Sender::new(true), taken: Mutex::default(), held: Mutex::default() });
        let metrics = Arc::new(Metrics::new());
        let batcher = Batcher::start(config, queue_bytes_max, DEADLINE, port.clone(), pending.clone(), metrics.clone());
        Fixture { batcher, pending, port, metrics }
    }

    fn submit(&self, body: &[u8]) -> JoinHandle<Result<ModuleResponse, RequestError>> {
        let batcher = self.batcher.clone();
        let request = request(body);
        tokio::spawn(async move { batcher.submit(request, None, 0).await })
    }

    /// Lets every task run until all wait.
    async fn settle(&self) {
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }

    /// Number of commands in each batch so far.
    fn sizes(&self) -> Vec<usize> {
        let taken = self.port.taken.lock();
        taken.iter().map(|(_, b)| Batch::access(b).unwrap().commands.len()).collect()
    }

    /// Makes it certain that the batch wasn't logged.
    fn lose(&self, sequence: u64) {
        self.resolve(sequence, Ok(()));
    }

    fn resolve(&self, sequence: u64, resolution: Result<(), RequestError>) {
        let resolve = self.port.held.lock().remove(&sequence).expect("it was taken");
        // Nobody may wait any more.
        let _ = resolve.send(resolution);
    }

    fn apply(&self, sequence: u64) {
        let taken = self.port.taken.lock();
        let (_, batch) = taken.iter().rev().find(|(s, _)| *s == sequence).expect("it was proposed");
        let commands = &Batch::access(batch).unwrap().commands;
        let replies = commands.iter().map(|c| reply(&c.body)).collect();
        let archive = Replies { replies }.to_bytes().into();
        self.pending.applied(self.pending.id(sequence), log_id(1, 5), BatchReplies::from_archive(archive).unwrap());
    }

    fn sealed_by(&self, reason: &str) -> bool {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.metrics.registry).unwrap();
        let value = text.split(&format!("reason=\"{reason}\"}} ")).nth(1).expect("every reason is there");
        !value.starts_with("0\n")
    }
}

fn request(body: &[u8]) -> Request {
    Request { method: Method::Put, path: "/k".into(), query: String::new(), headers: vec![], body: body.to_vec() }
}

fn reply(body: &[u8]) -> Reply {
    Reply { status: 200, content_type: String::new(), headers: vec![], body: body.to_vec() }
}

fn body(result: Result<ModuleResponse, RequestError>) -> Vec<u8> {
    match result.unwrap().reply.original() {
        CommandReply::Module(reply) => reply.body().to_vec(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn idle_pipe_seals_immediately() {
    let b = Fixture::new(|_| {});
    let start = Instant::now();
    let one = b.submit(b"|BATCH|\0\xff");
    b.settle().await;
    assert_eq!((b.sizes(), start.elapsed()), (vec![1], Duration::ZERO));
    assert!(!one.is_finished(), "a batch that was proposed is not committed yet");
    b.apply(0);
    assert_eq!(body(one.await.unwrap()), b"|BATCH|\0\xff");
    assert!(b.sealed_by("Idle"));
}

#[tokio::test(start_paused = true)]
async fn commands_accumulate_while_pipe_is_busy_and_get_their_own_replies() {
    let b = Fixture::new(|_| {});
    let first = b.submit(b"first");
    b.settle().await;
    let rest: Vec<_> = (0..5).map(|i| b.submit(format!("{i}").as_bytes())).collect();
    b.settle().await;
    assert_eq!(b.sizes(), [1]);
    b.apply(0);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 5]);
    b.apply(1);
    assert_eq!(body(first.await.unwrap()), b"first");
    for (i, task) in rest.into_iter().enumerate() {
        assert_eq!(body(task.await.unwrap()), format!("{i}").as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn commands_over_batch_budget_are_requeued() {
    let b = Fixture::new(|_| {});
    let first = b.submit(b"");
    b.settle().await;
    let [ran, out_of_fuel] = [b.submit(b"ran"), b.submit(b"cut off")];
    b.settle().await;
    b.apply(0);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 2]);
    let reply = CommandReply::split(Replies { replies: vec![reply(b"ran")] }.to_bytes().into()).unwrap().remove(0);
    let replies = vec![reply, CommandReply::Failed(Failure::BatchBudget)];
    b.pending.applied(b.pending.id(1), log_id(1, 5), BatchReplies::Each(replies));
    b.settle().await;
    assert_eq!((body(ran.await.unwrap()), out_of_fuel.is_finished()), (b"ran".to_vec(), false));
    tokio::time::advance(Duration::from_millis(50)).await;
    b.settle().await;
    assert_eq!(b.sizes(), [1, 2, 1]);
    // Not for ever.
    tokio::time::advance(DEADLINE / 2).await;
    b.pending.applied(
        b.pending.id(2),
        log_id(1, 6),
        BatchReplies::Each(vec![CommandReply::Failed(Failure::BatchBudget)]),
    );
    let response = out_of_fuel.await.unwrap().expect("an answer");
    assert!(matches!(response.reply, CommandReply::Failed(Failure::BatchBudget)));
    drop(first.await);
}

#[tokio::test(start_paused = true)]
async fn client_batch_is_requeued_if_no_command_ran() {
    let b = Fixture::new(|_| {});
    let (archive, batcher) =
        (Bytes::from(Batch { commands: vec![request(b"a"), request(b"b")] }.to_bytes()), b.batcher.clone());
    let client_batch = tokio::spawn(async move { batcher.submit_batch(archive, 2, None, 0).await });
    b.settle().await;
    let out_of_fuel = || CommandReply::Failed(Failure::BatchBudget);
    b.pending.applied(b.pending.id(0), log_id(1, 5), BatchReplies::Each(vec![out_of_fuel(), out_of_fuel()]));
    b.settle().await;
    tokio::time::advance(Duration::from_millis(50)).await;
    b.settle().await;
    assert_eq!((b.sizes(), client_batch.is_finished()), (vec![2, 2], false));
    b.apply(1);
    assert_eq!(client_batch.await.unwrap().expect("an answer").replies.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn sealing_waits_at_most_two_commit_times_for_returning_clients() {
    let b = Fixture::new(|c| c.max_delay = Duration::from_millis(100));
    let _first = b.submit(b"");
    b.settle().await;
    let _three: Vec<_> = (0..3).map(|_| b.submit(b"")).collect();
    b.settle().await;
    b.apply(0);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 3]);
    // The running mean of a commit becomes 1 ms: an eighth of this one.
    tokio::time::advance(Duration::from_millis(8)).await;
    b.apply(1);
    let _back = b.submit(b"");
    b.settle().await;
    assert_eq!(b.sizes(), [1, 3]);
    tokio::time::advance(Duration::from_millis(1)).await;
    b.settle().await;
    assert_eq!(b.sizes(), [1, 3]);
    tokio::time::advance(Duration::from_millis(1)).await;
    b.settle().await;
    assert_eq!(b.sizes(), [1, 3, 1]);
    b.apply(2);
    // As many as were answered: nobody else is expected.
    let _alone = b.submit(b"");
    b.settle().await;
    assert_eq!(b.sizes(), [1, 3, 1, 1]);
}

#[tokio::test(start_paused = true)]
async fn second_batch_is_pipelined_when_half_of_commands_wait() {
    let b = Fixture::new(|c| {
        c.max_ops = 1_000;
        c.max_delay = Duration::from_secs(1);
    });
    let mut tasks = vec![b.submit(b"")];
    b.settle().await;
    tasks.extend((0..15).map(|_| b.submit(b"")));
    b.settle().await;
    assert_eq!(b.sizes(), [1], "so few are better served by one commit after the other");
    b.apply(0);
    b.settle().await;
    tasks.extend((0..17).map(|_| b.submit(b"")));
    b.settle().await;
    assert_eq!(b.sizes(), [1, 15, 17], "as soon as sixteen and no fewer than on their way wait");
    assert!(b.sealed_by("Overlap"));
    tasks.extend((0..49).map(|_| b.submit(b"")));
    b.settle().await;
    assert_eq!(b.sizes(), [1, 15, 17], "two batches fill the pipe");
    b.apply(1);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 15, 17, 49], "room in the pipe is seen without a new command");
    tasks.extend((0..48).map(|_| b.submit(b"")));
    b.apply(2);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 15, 17, 49], "fewer than on their way");
    b.apply(3);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 15, 17, 49, 48]);
    b.apply(4);
    for task in tasks {
        task.await.unwrap().unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_batch_is_sealed_while_the_pipe_is_busy() {
    let b = Fixture::new(|_| {});
    let _tasks: Vec<_> = (0..1).map(|_| b.submit(b"x")).collect();
    b.settle().await;
    let _more: Vec<_> = (0..25).map(|_| b.submit(b"x")).collect();
    b.settle().await;
    assert_eq!(b.sizes(), [1, 10, 10]);
    assert!(b.sealed_by("Ops"));
}

#[tokio::test(start_paused = true)]
async fn max_bytes_seals_batch_and_large_command_goes_alone() {
    let b = Fixture::new(|c| c.max_bytes = 1000);
    let _one = b.submit(b"");
    b.settle().await;
    let _large = b.submit(&[0; 5000]);
    b.settle().await;
    let _more: Vec<_> = (0..2).map(|_| b.submit(&[0; 300])).collect();
    b.settle().await;
    assert_eq!(b.sizes(), [1, 1, 2]);
    assert!(b.sealed_by("Bytes"));
}

#[tokio::test(start_paused = true)]
async fn max_delay_counts_from_oldest_command() {
    let b = Fixture::new(|_| {});
    let _first = b.submit(b"");
    b.settle().await;
    let start = Instant::now();
    let _second = b.submit(b"");
    b.settle().await;
    tokio::time::advance(Duration::from_millis(1)).await;
    let _third = b.submit(b"");
    b.settle().await;
    assert_eq!(b.sizes(), [1]);
    tokio::time::advance(Duration::from_millis(1)).await;
    b.settle().await;
    assert_eq!((b.sizes(), start.elapsed()), (vec![1, 2], Duration::from_millis(2)));
    assert!(b.sealed_by("Delay"));
}

#[tokio::test(start_paused = true)]
async fn without_batching_each_command_goes_alone() {
    let b = Fixture::new(|c| c.mode = Batching::Off);
    let _tasks: Vec<_> = (0..4).map(|_| b.submit(b"")).collect();
    b.settle().await;
    assert_eq!(b.sizes(), [1; 4]);
}

#[tokio::test(start_paused = true)]
async fn fixed_batches_wait_for_their_size_or_the_delay() {
    let b = Fixture::new(|c| (c.mode, c.max_ops) = (Batching::Fixed, 3));
    let _tasks: Vec<_> = (0..5).map(|_| b.submit(b"")).collect();
    b.settle().await;
    assert_eq!(b.sizes(), [3], "two wait although nothing else is to do");
    tokio::time::advance(Duration::from_millis(3)).await;
    b.settle().await;
    assert_eq!(b.sizes(), [3, 2]);
}

#[tokio::test(start_paused = true)]
async fn command_cancelled_before_sealing_is_dropped() {
    let b = Fixture::new(|_| {});
    let _first = b.submit(b"");
    b.settle().await;
    let leaver = b.submit(b"never logged");
    let stayer = b.submit(b"stays");
    b.settle().await;
    let before = b.batcher.queue_bytes();
    leaver.abort();
    b.settle().await;
    b.apply(0);
    b.settle().await;
    assert_eq!(b.sizes(), [1, 1]);
    b.apply(1);
    assert_eq!(body(stayer.await.unwrap()), b"stays");
    assert!(b.batcher.queue_bytes() < before);
    assert_eq!(b.batcher.queue_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn full_queue_rejects_commands_until_space_is_freed() {
    let b = Fixture::with_queue(2000, |_| {});
    let one = b.submit(&[0; 1000]);
    b.settle().await;
    let rejected = b.submit(&[0; 1000]).await.unwrap().unwrap_err();
    assert!(matches!(rejected, RequestError::Overloaded { limit_bytes: 2000, .. }), "{rejected}");
    b.apply(0);
    one.await.unwrap().unwrap();
    let again = b.submit(&[0; 1000]);
    b.settle().await;
    b.apply(1);
    again.await.unwrap().unwrap();
    assert_eq!(b.batcher.queue_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn drain_completes_queued_commands_and_rejects_new_ones() {
    let b = Fixture::new(|_| {});
    let first = b.submit(b"1");
    b.settle().await;
    let second = b.submit(b"2");
    b.settle().await;
    let batcher = b.batcher.clone();
    let drain = tokio::spawn(async move { batcher.drain(DEADLINE).await });
    b.settle().await;
    assert_eq!(b.sizes(), [1, 1]);
    assert_eq!(b.submit(b"3").await.unwrap().unwrap_err(), RequestError::ShuttingDown);
    assert!(!drain.is_finished());
    b.apply(0);
    b.apply(1);
    drain.await.unwrap();
    assert_eq!((body(first.await.unwrap()), body(second.await.unwrap())), (b"1".to_vec(), b"2".to_vec()));
}

#[tokio::test(start_paused = true)]
async fn without_a_leader_the_command_is_rejected_at_the_deadline() {
    let b = Fixture::new(|_| {});
    b.port.leader.send_replace(false);
    let rejection = b.submit(b"").await.unwrap().unwrap_err();
    assert_eq!(rejection, RequestError::NoLeader { waited_ms: DEADLINE.as_millis() as u64 });
    b.pending.all_closed().await;
}

#[tokio::test(start_paused = true)]
async fn unresolved_proposal_times_out_with_unknown_outcome() {
    let b = Fixture::new(|_| {});
    let rejection = b.submit(b"").await.unwrap().unwrap_err();
    assert_eq!(rejection, RequestError::Timeout { waited_ms: DEADLINE.as_millis() as u64 });
    // It is applied after all: nobody waits, nothing breaks.
    b.apply(0);
}

#[tokio::test(start_paused = true)]
async fn lost_batch_is_proposed_again_each_time() {
    let b = Fixture::new(|_| {});
    let task = b.submit(b"x");
    for times in 1..4 {
        b.settle().await;
        assert_eq!(b.sizes(), vec![1; times]);
        tokio::time::sleep(10 * RETRY_PAUSE).await;
        assert_eq!(b.sizes(), vec![1; times], "nothing is known of it");
        b.lose(0);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    b.settle().await;
    b.apply(0);
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn batches_of_other_nodes_and_earlier_boots_are_ignored() {
    let b = Fixture::new(|_| {});
    let task = b.submit(b"x");
    b.settle().await;
    let ours = b.pending.id(0);
    b.pending.applied(raftlet_entry::BatchId { boot: ours.boot + 1, ..ours }, log_id(1, 5), BatchReplies::Each(vec![]));
    b.pending.applied(raftlet_entry::BatchId { node: 2, ..ours }, log_id(1, 5), BatchReplies::Each(vec![]));
    b.settle().await;
    assert!(!task.is_finished());
    b.apply(0);
    task.await.unwrap().unwrap();
}

#[tokio::test(start_paused = true)]
async fn one_module_cannot_exhaust_shared_queue_budget() {
    let b = Fixture::with_queue(10_000, |_| {});
    let submit = |module: u64, bytes| {
        let (batcher, request) = (b.batcher.clone(), request(&vec![0; bytes]));
        tokio::spawn(async move { batcher.submit(request, Some(module << 32), 0).await })
    };
    // The third would leave less free than its module has.
    let greedy = [1, 1, 1].map(|module| submit(module, 2_000));
    let other = submit(2, 2_000);
    b.settle().await;
    let [first, second, third] = greedy;
    assert!(matches!(third.await.unwrap(), Err(RequestError::Overloaded { .. })));
    assert!([first, second, other].iter().all(|task| !task.is_finished()));
    // Whatever is alone in the queue may fill it.
    let large = Fixture::with_queue(10_000, |_| {});
    let task = tokio::spawn(async move { large.batcher.submit(request(&[0; 9_000]), Some(1), 0).await });
    b.settle().await;
    assert!(!task.is_finished());
}

#[tokio::test(start_paused = true)]
async fn single_commands_are_batched_when_commits_queue_up_but_not_for_a_slow_network() {
    for (service_ms, is_batched) in [(0, false), (2, true)] {
        let b = Fixture::new(|c| c.max_delay = Duration::from_millis(4));
        // When each batch completes: they are served one after the other, and then take 20 ms.
        let (mut completions, mut free_at, mut tasks) = (Vec::new(), 0, Vec::new());
        for now in 0..400 {
            tasks.push(b.submit(b""));
            b.settle().await;
            completions.resize_with(b.port.taken.lock().len(), || {
                free_at = free_at.max(now) + service_ms;
                free_at + 20
            });
            (0..).zip(&completions).filter(|(_, at)| **at == now).for_each(|(sequence, _)| b.apply(sequence));
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        assert_eq!(b.sizes()[50..].iter().any(|size| *size > 1), is_batched);
        assert!(free_at < 420, "the queue has grown to {free_at}");
    }
}
