//! Tests `window.rs` and its use by the sealer.

use super::*;

/// Submits one client batch for each number to a module that is one of several.
fn submit_batches(b: &Fixture, module: u64, count: usize) -> Vec<JoinHandle<Result<BatchResponse, RequestError>>> {
    let submit = |_| {
        let (batcher, archive) = (b.batcher.clone(), Batch { commands: vec![request(b"a")] }.to_bytes());
        tokio::spawn(async move { batcher.submit_batch(archive.into(), 1, Some(module), 0).await })
    };
    (0..count).map(submit).collect()
}

#[tokio::test(start_paused = true)]
async fn a_slow_module_has_one_batch_in_flight_and_none_times_out() {
    let b = Fixture::new(|_| {});
    let clients = submit_batches(&b, 1, 50);
    b.settle().await;
    let mut applied = 0;
    while applied < b.sizes().len() {
        assert!(b.sizes().len() - applied <= 2, "one, and one for the batch that has just completed");
        tokio::time::sleep(Duration::from_secs(1)).await;
        b.apply(applied as u64);
        applied += 1;
        b.settle().await;
    }
    let mut served = 0;
    for client in clients {
        match client.await.unwrap() {
            Ok(_) => served += 1,
            Err(rejection) => assert!(matches!(rejection, RequestError::ModuleBusy), "{rejection}"),
        }
    }
    assert!(served == applied && served >= 5, "{served} were served, {applied} applied");
}

#[tokio::test(start_paused = true)]
async fn a_full_window_delays_no_other_module() {
    let b = Fixture::new(|_| {});
    let _clients = [1, 2].map(|module| submit_batches(&b, module, 10));
    b.settle().await;
    assert_eq!(b.sizes().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_window_of_a_fast_module_grows_up_to_a_limit_and_shrinks_when_it_is_idle() {
    let b = Fixture::new(|_| {});
    let _clients = submit_batches(&b, 1, 255);
    let (mut applied, mut in_flight) = (0, Vec::new());
    while applied < 255 {
        tokio::time::sleep(Duration::from_millis(5)).await;
        let proposed = b.sizes().len();
        in_flight.push(proposed - applied);
        (applied..proposed).for_each(|sequence| b.apply(sequence as u64));
        applied = proposed;
    }
    assert_eq!(in_flight, [1, 2, 4, 8, 16, 32, 64, 64, 64]);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let _clients = submit_batches(&b, 1, 10);
    b.settle().await;
    assert_eq!(b.sizes().len(), 256);
}

#[tokio::test(start_paused = true)]
async fn requests_outlast_a_long_election_and_fail_as_leaderless_after_their_deadline() {
    for (election, is_served) in [(DEADLINE * 9 / 10, true), (DEADLINE * 2, false)] {
        let b = Fixture::new(|_| {});
        b.port.leader.send_replace(false);
        let clients = submit_batches(&b, 1, 10);
        tokio::time::sleep(election).await;
        b.port.leader.send_replace(true);
        for sequence in (0..10).filter(|_| is_served) {
            tokio::time::sleep(Duration::from_millis(5)).await;
            b.apply(sequence);
        }
        for client in clients {
            let response = client.await.unwrap();
            assert!(if is_served { response.is_ok() } else { matches!(response, Err(RequestError::NoLeader { .. })) });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn freeing_a_queue_ends_its_task() {
    let b = Fixture::new(|_| {});
    let tasks = || tokio::runtime::Handle::current().metrics().num_alive_tasks();
    let before = tasks();
    let _clients = submit_batches(&b, 1, 1);
    b.settle().await;
    b.apply(0);
    b.settle().await;
    assert_eq!((b.batcher.queue_keys(), tasks()), (vec![1], before + 1));
    b.batcher.free_queue(1);
    b.settle().await;
    assert_eq!((b.batcher.queue_keys(), tasks()), (vec![], before));
}
