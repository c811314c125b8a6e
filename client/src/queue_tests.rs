//! The queue alone: order, limits, and callers that go away.

use futures_util::FutureExt as _;
use raftlet_contract::Method;

use super::*;
use crate::request::request;

const LIMITS: BatchLimits = BatchLimits { requests: 100, bytes: 1 << 20 };

fn queue() -> Arc<Queue> {
    Arc::new(Queue::new(1 << 20, LIMITS))
}

fn push(queue: &Arc<Queue>, path: &str) -> Waiting {
    queue.push(Payload::One(request(Method::Put, path, "")), Kind::Command, false).unwrap()
}

/// What may leave now. It lands at once.
fn take(queue: &Arc<Queue>) -> Vec<Item> {
    let mut items = Vec::new();
    drop(queue.take(&[Kind::Command], &mut items));
    items
}

async fn next(queue: &Arc<Queue>, previous: Option<InFlightBatch>) -> (usize, InFlightBatch) {
    let mut items = Vec::new();
    queue.due(&[Kind::Command], previous).await;
    let (_, flight) = queue.take(&[Kind::Command], &mut items).unwrap();
    (items.len(), flight)
}

fn paths(items: &[Item]) -> Vec<&str> {
    items.iter().map(|item| item.payload.requests()[0].path.as_str()).collect()
}

fn failure() -> Refusal {
    Refusal::local("test", "")
}

#[test]
fn requeued_items_go_to_front_in_order() {
    let queue = queue();
    let _callers: Vec<_> = ["/a", "/b", "/c"].map(|path| push(&queue, path)).into();
    let items = take(&queue);
    let _later = push(&queue, "/d");
    queue.requeue(queue.park(items.into_iter(), &failure(), false));
    assert_eq!(paths(&take(&queue)), ["/a", "/b", "/c", "/d"]);
    assert!(take(&queue).is_empty() && !queue.has(&[Kind::Command]));
}

#[test]
fn dropped_call_frees_its_request_and_bytes() {
    let queue = queue();
    for _ in 0..10_000 {
        drop(push(&queue, "/gone"));
    }
    assert_eq!(queue.depth(), (0, 0));
    let left = queue.lock().fifos[Kind::Command as usize].tickets.len();
    assert!(left < 200, "{left} tickets of nobody");
    let kept = push(&queue, "/kept");
    drop(push(&queue, "/gone"));
    assert_eq!(paths(&take(&queue)), ["/kept"]);
    // In flight: its place is free at once, and the answer finds nobody.
    drop(kept);
    assert_eq!(queue.depth(), (0, 0));
}

#[test]
fn response_does_not_reach_next_user_of_slot() {
    let queue = queue();
    let first = push(&queue, "/first");
    let items = take(&queue);
    drop(first);
    let mut second = push(&queue, "/second");
    let rejected = items.into_iter().map(|item| (item, Err(Error::Rejected(failure()))));
    queue.finish(rejected, &mut Vec::new());
    assert!((&mut second).now_or_never().is_none());
    let items = take(&queue);
    assert_eq!(paths(&items), ["/second"]);
    queue.finish(items.into_iter().map(|item| (item, Err(Error::Rejected(failure())))), &mut Vec::new());
    assert!(matches!(second.now_or_never(), Some(Err(Error::Rejected(_)))));
    assert_eq!(queue.depth(), (0, 0));
}

#[test]
fn explicit_batches_and_bisected_requests_are_sent_alone() {
    let queue = queue();
    let many = || Payload::Many(vec![request(Method::Put, "/m", ""), request(Method::Put, "/m", "")]);
    let _callers = (push(&queue, "/a"), queue.push(many(), Kind::Command, false).unwrap(), push(&queue, "/b"));
    assert_eq!(paths(&take(&queue)), ["/a"]);
    assert_eq!(paths(&take(&queue)), ["/m"]);
    let mut items = take(&queue);
    items.iter_mut().for_each(|item| item.batch_max = 1);
    queue.requeue(queue.park(items.into_iter(), &failure(), false));
    let _later = push(&queue, "/c");
    assert_eq!(paths(&take(&queue)), ["/b"]);
    assert_eq!(paths(&take(&queue)), ["/c"]);
}

#[tokio::test(start_paused = true)]
async fn later_requests_wait_for_batch_in_flight_up_to_linger() {
    let queue = queue();
    let mut callers = vec![push(&queue, "/a")];
    let (count, first) = next(&queue, None).await;
    assert_eq!(count, 1);
    callers.extend([push(&queue, "/b"), push(&queue, "/c")]);
    let early = tokio::time::timeout(LINGER / 2, next(&queue, None)).await;
    assert!(early.is_err(), "one is on its way");
    let (count, second) = next(&queue, Some(first)).await;
    assert_eq!(count, 2);
    let left = Instant::now();
    callers.push(push(&queue, "/d"));
    let (count, third) = next(&queue, None).await;
    assert_eq!((count, left.elapsed() >= LINGER), (1, true));
    // The third holds back as well, whatever becomes of the second.
    drop(second);
    callers.push(push(&queue, "/e"));
    assert!(take(&queue).is_empty());
    drop(third);
    assert_eq!(take(&queue).len(), 1);
}

#[tokio::test(start_paused = true)]
async fn full_batch_is_sent_immediately() {
    let queue = queue();
    let _first = push(&queue, "/a");
    let (_, _flight) = next(&queue, None).await;
    let mut callers: Vec<_> = (1..LIMITS.requests).map(|_| push(&queue, "/b")).collect();
    assert!(take(&queue).is_empty());
    callers.push(push(&queue, "/b"));
    assert_eq!(take(&queue).len(), LIMITS.requests);
}

#[tokio::test(start_paused = true)]
async fn explicit_batches_neither_delay_nor_are_delayed() {
    let queue = queue();
    let many = || queue.push(Payload::Many(vec![request(Method::Put, "/m", ""); 5]), Kind::Command, false).unwrap();
    let now = Instant::now();
    let _first = many();
    let (_, _explicit) = next(&queue, None).await;
    let _second = push(&queue, "/a");
    let (_, _flight) = next(&queue, None).await;
    let _third = many();
    let (_, _another) = next(&queue, None).await;
    let waits = push(&queue, "/b");
    let _fourth = many();
    assert!(take(&queue).is_empty(), "it isn't in front");
    drop(waits);
    assert_eq!(next(&queue, None).await.0, 1);
    assert_eq!(now.elapsed(), Duration::ZERO);
}

#[test]
fn deadline_reports_whether_outcome_is_unknown() {
    let queue = queue();
    let waited = Duration::from_secs(1);
    assert!(matches!(push(&queue, "/waits").give_up(waited), Err(Error::Rejected(_))));
    let taken = push(&queue, "/taken");
    let items = take(&queue);
    assert!(matches!(taken.give_up(waited), Err(Error::Unknown(_))));
    queue.requeue(queue.park(items.into_iter(), &failure(), true));
    assert!(take(&queue).is_empty(), "nobody waits for it");
    let in_doubt = push(&queue, "/doubtful");
    let items = take(&queue);
    queue.requeue(queue.park(items.into_iter(), &failure(), true));
    assert!(matches!(in_doubt.give_up(waited), Err(Error::Unknown(_))));
    let query = queue.push(Payload::One(request(Method::Get, "/q", "")), Kind::Query, true).unwrap();
    let mut items = Vec::new();
    let taken = queue.take(&[Kind::Command, Kind::Query], &mut items);
    assert_eq!(taken.map(|(kind, _)| kind), Some(Kind::Query));
    assert!(matches!(query.give_up(waited), Err(Error::Rejected(_))), "a query changes nothing");
    assert_eq!(queue.depth(), (0, 0));
}

#[tokio::test(start_paused = true)]
async fn requests_linger_only_while_that_enlarges_batches() {
    let (queue, mut in_flight) = (queue(), Vec::new());
    let mut delay_of = async |requests| {
        let (_callers, began) = (Vec::from_iter((0..requests).map(|_| push(&queue, "/"))), Instant::now());
        in_flight.push(next(&queue, None).await);
        began.elapsed()
    };
    for _ in 0..SMALL_BATCHES_MAX {
        delay_of(1).await;
    }
    assert_eq!(
        [delay_of(1).await, delay_of(SMALL_BATCH).await, delay_of(1).await],
        [Duration::ZERO, Duration::ZERO, LINGER]
    );
}
