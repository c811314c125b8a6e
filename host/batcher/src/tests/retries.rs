//! Tests that no order of proposal, rejection, apply and snapshot retries a batch that may have been logged.

use super::*;

#[tokio::test(start_paused = true)]
async fn apply_before_proposal_returns_completes_request() {
    let b = Fixture::new(|_| {});
    b.port.leader.send_replace(false);
    let task = b.submit(b"x");
    b.settle().await;
    let replies = BatchReplies::from_archive(Replies { replies: vec![reply(b"x")] }.to_bytes().into()).unwrap();
    b.pending.applied(b.pending.id(0), log_id(1, 5), replies);
    assert_eq!(body(task.await.unwrap()), b"x");
    b.port.leader.send_replace(true);
    tokio::time::sleep(10 * RETRY_PAUSE).await;
    assert!(b.sizes().is_empty(), "what was applied is not proposed again");
}

#[tokio::test(start_paused = true)]
async fn a_batch_with_an_unknown_outcome_is_never_proposed_again() {
    for unknown in [RequestError::Replaced, RequestError::InDoubt] {
        let b = Fixture::new(|_| {});
        let task = b.submit(b"x");
        b.settle().await;
        b.resolve(0, Err(unknown.clone()));
        assert_eq!(task.await.unwrap().unwrap_err(), unknown);
        tokio::time::sleep(10 * RETRY_PAUSE).await;
        assert_eq!(b.sizes(), [1]);
        b.pending.all_closed().await;
        let next = b.submit(b"y");
        b.settle().await;
        b.apply(1);
        assert_eq!(body(next.await.unwrap()), b"y");
    }
}

#[tokio::test(start_paused = true)]
async fn a_batch_that_is_always_rejected_never_ends_as_unknown() {
    for round_trip_ms in 1..40 {
        let b = Fixture::new(|_| {});
        let task = b.submit(b"x");
        while !task.is_finished() {
            tokio::time::sleep(Duration::from_millis(round_trip_ms)).await;
            b.port.held.lock().drain().for_each(|(_, lose)| _ = lose.send(Ok(())));
        }
        assert!(matches!(task.await.unwrap(), Err(RequestError::NoLeader { .. })), "{round_trip_ms} ms");
    }
}

#[tokio::test(start_paused = true)]
async fn every_client_has_a_response_after_a_drain() {
    let b = Fixture::new(|_| {});
    let task = b.submit(b"x");
    b.settle().await;
    b.batcher.drain(Duration::from_secs(1)).await;
    assert_eq!(task.await.unwrap().unwrap_err(), RequestError::Timeout { waited_ms: 1_000 });
}
