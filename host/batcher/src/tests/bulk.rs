//! Tests batches that clients have assembled, alongside single commands.

use super::*;

impl Fixture {
    fn submit_batch(&self, bodies: &[&[u8]]) -> JoinHandle<Result<BatchResponse, RequestError>> {
        let (batcher, count) = (self.batcher.clone(), bodies.len());
        let archive = Batch { commands: bodies.iter().map(|body| request(body)).collect() }.to_bytes();
        tokio::spawn(async move { batcher.submit_batch(archive.into(), count, None, 0).await })
    }
}

fn bodies(response: BatchResponse) -> Vec<Vec<u8>> {
    assert!(matches!(response.replies, BatchReplies::Whole(_)), "nothing was taken apart");
    let each = response.replies.into_each().into_iter();
    each.map(|reply| {
        body(Ok(ModuleResponse { index: 0, term: 0, id: RequestId::of_commands(0), reply, read_set: None }))
    })
    .collect()
}

#[tokio::test(start_paused = true)]
async fn client_batch_is_proposed_immediately_and_unchanged() {
    let b = Fixture::new(|c| (c.mode, c.max_ops, c.max_bytes) = (Batching::Off, 1, 1024));
    let _busy = b.submit(b"");
    b.settle().await;
    let archive = Batch { commands: vec![request(&[7; 900]); 30] }.to_bytes();
    let (batcher, sent) = (b.batcher.clone(), Bytes::from(archive));
    let given = sent.clone();
    let task = tokio::spawn(async move { batcher.submit_batch(given, 30, None, 0).await });
    b.settle().await;
    assert_eq!(b.sizes(), [1, 30]);
    assert_eq!(b.port.taken.lock()[1].1.as_ptr(), sent.as_ptr(), "not a byte was copied");
    assert!(b.sealed_by("Bulk"));
    b.apply(1);
    let response = task.await.unwrap().unwrap();
    assert_eq!((response.index, response.term, bodies(response).len()), (5, 1, 30));
}

#[tokio::test(start_paused = true)]
async fn client_batch_does_not_affect_sealing_of_single_commands() {
    let b = Fixture::new(|c| c.max_delay = Duration::from_millis(100));
    let _bulk = b.submit_batch(&[b"1", b"2", b"3"]);
    b.settle().await;
    // The pipe is idle for it: nothing that was gathered is on its way.
    let _one = b.submit(b"");
    b.settle().await;
    assert_eq!(b.sizes(), [3, 1]);
    let _two: Vec<_> = (0..2).map(|_| b.submit(b"")).collect();
    b.settle().await;
    b.apply(1);
    b.settle().await;
    assert_eq!(b.sizes(), [3, 1, 2]);
    tokio::time::advance(Duration::from_millis(8)).await;
    b.apply(2);
    // Two were just answered, and both are waited for, whatever becomes of batches meanwhile.
    b.apply(0);
    let _other = b.submit_batch(&[&b""[..]; 9]);
    let _back = b.submit(b"");
    b.settle().await;
    assert_eq!(b.sizes(), [3, 1, 2, 9]);
    let _last = b.submit(b"");
    b.settle().await;
    assert_eq!(b.sizes(), [3, 1, 2, 9, 2]);
    // Its many answers were no clients that come back one by one.
    b.apply(4);
    b.apply(3);
    let _pair: Vec<_> = (0..2).map(|_| b.submit(b"")).collect();
    b.settle().await;
    assert_eq!(b.sizes(), [3, 1, 2, 9, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn client_batch_counts_toward_queue_limit_until_completed() {
    let b = Fixture::with_queue(2000, |_| {});
    let first = b.submit_batch(&[&[0; 1000]]);
    b.settle().await;
    assert!(b.batcher.queue_bytes() > 1000);
    let rejected = b.submit_batch(&[&[0; 1000]]).await.unwrap().unwrap_err();
    assert!(matches!(rejected, RequestError::Overloaded { limit_bytes: 2000, .. }), "{rejected}");
    assert!(matches!(b.submit(&[0; 1000]).await.unwrap(), Err(RequestError::Overloaded { .. })));
    b.apply(0);
    first.await.unwrap().unwrap();
    assert_eq!(b.batcher.queue_bytes(), 0);
}

#[tokio::test(start_paused = true)]
async fn drain_waits_for_client_batch() {
    let b = Fixture::new(|_| {});
    let task = b.submit_batch(&[b"1"]);
    b.settle().await;
    let batcher = b.batcher.clone();
    let drain = tokio::spawn(async move { batcher.drain(DEADLINE).await });
    b.settle().await;
    assert_eq!(b.submit_batch(&[b"2"]).await.unwrap().unwrap_err(), RequestError::ShuttingDown);
    assert!(!drain.is_finished());
    b.apply(0);
    drain.await.unwrap();
    assert_eq!(bodies(task.await.unwrap().unwrap()), [b"1"]);
}

#[tokio::test(start_paused = true)]
async fn client_batch_is_retried_only_if_certainly_lost() {
    // Lost: it goes again.
    let b = Fixture::new(|_| {});
    let task = b.submit_batch(&[b"x", b"y"]);
    b.settle().await;
    b.lose(0);
    tokio::time::sleep(2 * RETRY_PAUSE).await;
    assert_eq!(b.sizes(), [2, 2]);
    b.apply(0);
    assert_eq!(bodies(task.await.unwrap().unwrap()), [b"x", b"y"]);

    // In a snapshot, or applied in doubt: never.
    for rejection in [RequestError::Replaced, RequestError::InDoubt] {
        let b = Fixture::new(|_| {});
        let task = b.submit_batch(&[b"x"]);
        b.settle().await;
        b.resolve(0, Err(rejection.clone()));
        assert_eq!(task.await.unwrap().unwrap_err(), rejection);
        tokio::time::sleep(10 * RETRY_PAUSE).await;
        assert_eq!(b.sizes(), [1], "{rejection}");
    }

    // Nothing is heard of it.
    let b = Fixture::new(|_| {});
    let waited_ms = DEADLINE.as_millis() as u64;
    assert_eq!(b.submit_batch(&[b"x"]).await.unwrap().unwrap_err(), RequestError::Timeout { waited_ms });
    b.port.leader.send_replace(false);
    assert_eq!(b.submit_batch(&[b"x"]).await.unwrap().unwrap_err(), RequestError::NoLeader { waited_ms });
}

#[tokio::test(start_paused = true)]
async fn split_replies_are_returned_as_one_batch_response() {
    let b = Fixture::new(|_| {});
    let task = b.submit_batch(&[b"x", b"y"]);
    b.settle().await;
    let failed = CommandReply::Failed(raftlet_program::Failure::OutOfFuel);
    b.pending.applied(b.pending.id(0), log_id(1, 5), BatchReplies::Each(vec![failed.clone(), failed]));
    assert_eq!(task.await.unwrap().unwrap().replies.len(), 2);
}
