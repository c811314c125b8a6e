//! The client against nodes that refuse, break off and hang as a test wants it.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use raftlet_client::{Consistency, Error, Method, Request, request, with_idempotency_key};
use server::{FakeCluster, Fault};

mod server;

const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

fn put(path: &str) -> Request {
    request(Method::Put, path, "v")
}

fn kind(error: &Error) -> &str {
    match error {
        Error::Rejected(failure) | Error::Unknown(failure) => &failure.kind,
        Error::Invalid(_) => "invalid",
    }
}

#[tokio::test]
async fn commands_and_queries_go_to_the_leader() {
    let fake = FakeCluster::start(3).await;
    fake.set_leader(Some(2));
    let client = fake.builder().build().unwrap();
    let written = client.put("/kv/a?x=1", "v").await.unwrap();
    assert_eq!((written.status(), written.index(), written.term()), (201, 7, 2));
    assert_eq!((written.body().as_ref(), written.header("etag")), (&b"/kv/a"[..], Some(&b"\"7\""[..])));
    assert_eq!(client.get("/kv/b").await.unwrap().body(), "/kv/b");
    client.delete("/kv/c").await.unwrap();
    let batch = client.command_batch(vec![put("/1"), put("/2")]).await.unwrap();
    let bodies: Vec<_> = batch.iter().map(|reply| reply.unwrap().body()).collect();
    assert_eq!(bodies, ["/1", "/2"]);
    assert!(fake.state().seen.iter().all(|(node, _)| *node == 2), "{:?}", fake.state().seen);
}

#[tokio::test]
async fn concurrent_calls_are_batched_and_get_their_own_replies() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().build().unwrap();
    let one = |n: usize| {
        let client = client.clone();
        async move {
            let path = format!("/kv/{n}");
            let reply = if n.is_multiple_of(3) { client.get(&path).await } else { client.put(&path, "v").await };
            assert_eq!(reply.unwrap().body(), path);
        }
    };
    join_all((0..3000).map(one)).await;
    let batches = fake.state().seen.len();
    assert!(batches < 30, "{batches} batches for what waited together");
    assert_eq!(fake.state().executed.len(), 3000);
    let limited = fake.builder().batch_limits(10, 1 << 20).build().unwrap();
    join_all((0..100).map(|_| limited.put("/l", "v"))).await;
    let longest = fake.state().seen[batches..].iter().map(|(_, paths)| paths.len()).max();
    assert_eq!(longest, Some(10));
    let before = fake.state().seen.len();
    let narrow = fake.builder().batch_limits(1000, 2000).build().unwrap();
    join_all((0..10).map(|_| narrow.put("/n", vec![0; 600]))).await;
    let longest = fake.state().seen[before..].iter().map(|(_, paths)| paths.len()).max();
    assert_eq!(longest, Some(3));
}

#[tokio::test]
async fn rejected_request_fails_over_to_new_leader() {
    let fake = FakeCluster::start(3).await;
    let client = fake.builder().build().unwrap();
    client.put("/a", "").await.unwrap();
    fake.set_leader(Some(1));
    fake.fault(0, Fault::Reject(503, "no-leader", "rejected"));
    client.put("/b", "").await.unwrap();
    assert_eq!(fake.state().seen.last().unwrap().0, 1);
    assert_eq!((fake.executed("/b"), client.stats().retries), (1, 1));
    // And in a later term, without having been refused: node 1 forwards what the next request shows.
    fake.set_leader(Some(2));
    client.put("/c", "").await.unwrap();
    client.put("/d", "").await.unwrap();
    assert_eq!(fake.state().seen.last().unwrap().0, 2);
}

#[tokio::test]
async fn overloaded_leader_is_retried() {
    let fake = FakeCluster::start(2).await;
    let client = fake.builder().build().unwrap();
    (0..3).for_each(|_| fake.fault(0, Fault::Reject(503, "overloaded", "rejected")));
    client.put("/a", "").await.unwrap();
    assert_eq!((fake.executed("/a"), fake.state().seen.len()), (1, 4));
    assert!(fake.state().seen.iter().all(|(node, _)| *node == 0));
}

#[tokio::test]
async fn retry_after_is_obeyed_unless_leader_changes() {
    for batching in [true, false] {
        let fake = FakeCluster::start(2).await;
        fake.state().retry_after = Some(3600);
        let client = fake.builder().batching(batching).deadline(SHORT_TIMEOUT).build().unwrap();
        (0..100).for_each(|_| fake.fault(0, Fault::Reject(503, "overloaded", "rejected")));
        let rejected = client.put("/a", "").await.unwrap_err();
        assert!(matches!(&rejected, Error::Rejected(_)) && kind(&rejected) == "deadline", "{rejected}");
        assert_eq!(fake.state().seen.len(), 1);
        let client = fake.builder().batching(batching).build().unwrap();
        fake.state().faults[0] = [Fault::Reject(503, "shutting-down", "rejected")].into();
        let (written, ()) = tokio::join!(client.put("/b", ""), async {
            while fake.state().seen.len() < 2 {
                tokio::task::yield_now().await;
            }
            fake.set_leader(Some(1));
        });
        written.unwrap();
        assert_eq!(fake.state().seen.last().unwrap().0, 1);
    }
}

#[tokio::test]
async fn proxy_response_is_not_a_module_response() {
    for batching in [true, false] {
        let fake = FakeCluster::start(1).await;
        let client = fake.builder().batching(batching).build().unwrap();
        fake.fault(0, Fault::Proxy(301));
        let moved = client.put("/a", "").await.unwrap_err();
        assert!(matches!(&moved, Error::Rejected(failure) if failure.detail.contains("https://elsewhere/")), "{moved}");
        for status in [502, 503] {
            fake.fault(0, Fault::Proxy(status));
            let unknown = client.put("/a", "").await.unwrap_err();
            assert!(matches!(&unknown, Error::Unknown(failure) if failure.status == Some(status)), "{unknown}");
            fake.fault(0, Fault::Proxy(status));
            assert_eq!(client.get("/b").await.unwrap().body(), "/b", "a query may be retried");
        }
        assert_eq!(fake.executed("/a"), 0);
    }
}

#[tokio::test]
async fn rejection_is_returned_immediately_without_retries() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().retries(false).build().unwrap();
    fake.fault(0, Fault::Reject(503, "overloaded", "rejected"));
    let rejected = client.put("/a", "").await.unwrap_err();
    assert!(matches!(&rejected, Error::Rejected(failure) if failure.status == Some(503)), "{rejected}");
    fake.fault(0, Fault::Disconnect);
    let broken = client.get("/a").await.unwrap_err();
    assert!(matches!(&broken, Error::Rejected(_)), "a query changes nothing: {broken}");
}

#[tokio::test]
async fn only_safe_requests_are_retried_after_disconnect() {
    for fault in [Fault::Disconnect, Fault::Garble] {
        let fake = FakeCluster::start(2).await;
        let client = fake.builder().build().unwrap();
        fake.fault(0, fault.clone());
        let unknown = client.put("/once", "").await.unwrap_err();
        assert!(matches!(&unknown, Error::Unknown(_)), "{unknown}");
        assert_eq!(fake.executed("/once"), 1, "{fault:?}");
        fake.fault(0, fault.clone());
        client.command(with_idempotency_key(put("/keyed"), "k")).await.unwrap();
        assert_eq!(fake.executed("/keyed"), 2, "sent again with its key, which is the node's to see");
        fake.fault(0, fault.clone());
        client.get("/query").await.unwrap();
        fake.fault(0, fault.clone());
        let batch = vec![with_idempotency_key(put("/both"), "a"), put("/both")];
        assert!(matches!(client.command_batch(batch).await, Err(Error::Unknown(_))), "one of them has no key");
    }
}

#[tokio::test]
async fn unknown_outcome_from_node_is_propagated() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().build().unwrap();
    fake.fault(0, Fault::Reject(504, "timeout", "unknown"));
    let unknown = client.put("/a", "").await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(failure) if failure.kind == "timeout"), "{unknown}");
    fake.fault(0, Fault::Reject(504, "timeout", "unknown"));
    client.command(with_idempotency_key(put("/b"), "k")).await.unwrap();
}

#[tokio::test]
async fn later_rejections_do_not_settle_unknown_outcome() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().deadline(SHORT_TIMEOUT).build().unwrap();
    fake.fault(0, Fault::Disconnect);
    (0..100).for_each(|_| fake.fault(0, Fault::Reject(503, "overloaded", "rejected")));
    let unknown = client.command(with_idempotency_key(put("/a"), "k")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)), "{unknown}");
    assert!(unknown.to_string().contains("overloaded"), "{unknown}");
    let rejected = client.put("/b", "").await.unwrap_err();
    assert!(matches!(&rejected, Error::Rejected(_)), "{rejected}");
    fake.state().faults[0] = [Fault::Disconnect, Fault::Reject(422, "idempotency-key-reused", "rejected")].into();
    let unknown = client.command(with_idempotency_key(put("/c"), "k")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)), "{unknown}");
}

#[tokio::test]
async fn any_node_may_be_down() {
    let fake = FakeCluster::start(2).await;
    fake.set_leader(Some(1));
    let closed_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let urls = [vec![format!("http://{closed_address}")], fake.urls()].concat();
    let client = raftlet_client::Client::new(urls).unwrap();
    client.put("/a", "").await.unwrap();
    client.query(request(Method::Get, "/b", ""), Consistency::Stale).await.unwrap();
    assert!(fake.state().heads.last().unwrap().starts_with("post /_/batch?consistency=stale "));
    let alone =
        raftlet_client::Client::builder([format!("http://{closed_address}")]).deadline(SHORT_TIMEOUT).build().unwrap();
    let rejected = alone.put("/c", "").await.unwrap_err();
    assert!(matches!(&rejected, Error::Rejected(failure) if failure.kind == "deadline"), "{rejected}");
}

#[tokio::test]
async fn hung_node_is_abandoned_for_new_leader() {
    let fake = FakeCluster::start(3).await;
    let client = fake.builder().connect_timeout(Duration::from_millis(500)).build().unwrap();
    client.put("/a", "").await.unwrap();
    fake.state().hung.push(0);
    fake.set_leader(Some(1));
    let begun = Instant::now();
    client.command(with_idempotency_key(put("/b"), "k")).await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
    assert_eq!(fake.executed("/b"), 1);
}

#[tokio::test]
async fn slow_node_is_not_abandoned() {
    let fake = FakeCluster::start(2).await;
    let client = fake.builder().deadline(Duration::from_secs(3)).build().unwrap();
    client.put("/a", "").await.unwrap();
    fake.fault(0, Fault::Hang);
    let slow = client.put("/b", "");
    let moved = async { fake.set_leader(Some(1)) };
    let (slow, ()) = tokio::join!(slow, moved);
    assert_eq!(kind(&slow.unwrap_err()), "deadline", "it still says how it is");
}

#[tokio::test]
async fn subscription_survives_disconnects_during_long_polls() {
    let fake = FakeCluster::start(1).await;
    fake.state().disconnect_delay = Duration::from_millis(1_200);
    let client = fake.builder().deadline(Duration::from_secs(3)).build().unwrap();
    (0..3).for_each(|_| fake.fault(0, Fault::Disconnect));
    let response = client.subscribe("/a").unwrap().next().await.unwrap();
    assert_eq!(response.expect("nodes have listened most of the time").status(), 201);
    (0..60).for_each(|_| fake.fault(0, Fault::Reject(503, "no-leader", "rejected")));
    let rejected = client.subscribe("/a").unwrap().next().await.unwrap();
    assert_eq!(kind(&rejected.unwrap_err()), "no-leader");
}

#[tokio::test]
async fn slow_batch_does_not_block_other_requests() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().build().unwrap();
    fake.fault(0, Fault::Hang);
    let hanging = client.clone();
    let hanging = tokio::spawn(async move { join_all((0..3).map(|_| hanging.put("/hangs", ""))).await });
    while fake.state().seen.is_empty() {
        tokio::task::yield_now().await;
    }
    assert_eq!(fake.state().seen[0].1.len(), 3);
    tokio::time::timeout(SHORT_TIMEOUT, client.put("/a", "")).await.expect("one isn't held back by three").unwrap();
    hanging.abort();
}

#[tokio::test]
async fn deadline_error_distinguishes_sent_from_unsent() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().deadline(SHORT_TIMEOUT).connections(1).build().unwrap();
    fake.fault(0, Fault::Hang);
    let (first, second) = tokio::join!(client.put("/sent", ""), async {
        while fake.state().seen.is_empty() {
            tokio::task::yield_now().await;
        }
        client.put("/not-sent", "").await
    });
    let (first, second) = (first.unwrap_err(), second.unwrap_err());
    assert!(matches!(&first, Error::Unknown(_)) && kind(&first) == "deadline", "{first}");
    assert!(matches!(&second, Error::Rejected(_)) && kind(&second) == "deadline", "{second}");
    assert_eq!(fake.state().seen.len(), 1);
}

#[tokio::test]
async fn dropped_call_is_never_sent() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().connections(1).response_timeout(SHORT_TIMEOUT).build().unwrap();
    fake.fault(0, Fault::Hang);
    let hangs = client.put("/hangs", "");
    let drops = async {
        while fake.state().seen.is_empty() {
            tokio::task::yield_now().await;
        }
        let dropped = tokio::time::timeout(Duration::from_millis(20), client.put("/dropped", "")).await;
        assert!(dropped.is_err());
        client.put("/after", "").await.unwrap();
    };
    let (hung, ()) = tokio::join!(hangs, drops);
    assert!(matches!(hung, Err(Error::Unknown(_))));
    assert_eq!((fake.executed("/dropped"), fake.executed("/after")), (0, 1));
}

#[tokio::test]
async fn pending_bytes_are_bounded() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().waiting_bytes_max(10_000).build().unwrap();
    let results = join_all((0..20).map(|_| client.put("/a", vec![0; 900]))).await;
    let full = results.iter().filter_map(|result| result.as_ref().err()).filter(|error| kind(error) == "client-full");
    assert_eq!(full.count(), 10, "{results:?}");
    client.put("/large", vec![0; 20_000]).await.unwrap();
}

#[tokio::test]
async fn bad_request_does_not_fail_its_batch() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().build().unwrap();
    let paths = ["/a", "/bad", "/b", "/c"];
    let results = join_all(paths.map(|path| client.put(path, ""))).await;
    for (path, result) in paths.iter().zip(&results) {
        assert_eq!(result.is_err(), *path == "/bad", "{path}: {result:?}");
        assert_eq!(fake.executed(path), usize::from(*path != "/bad"));
    }
    assert!(matches!(&results[1], Err(Error::Rejected(failure)) if failure.kind == "bad-request"));
    let before = fake.state().seen.len();
    let results = join_all((0..200).map(|n| client.put(if n == 77 { "/bad" } else { "/good" }, ""))).await;
    assert_eq!((results.iter().filter(|result| result.is_err()).count(), fake.executed("/good")), (1, 199));
    let requests = fake.state().seen.len() - before;
    assert!(requests < 40, "{requests} requests to find one among 200");
}

#[tokio::test]
async fn individually_rejected_request_is_retried_alone() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().build().unwrap();
    fake.fault(0, Fault::RejectFirst);
    let results = join_all(["/a", "/b"].map(|path| client.put(path, ""))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!((fake.executed("/a"), fake.executed("/b")), (1, 1));
    fake.fault(0, Fault::RejectFirst);
    let replies = client.command_batch(vec![put("/c"), put("/d")]).await.unwrap();
    assert!(matches!(replies.get(0), Err(Error::Rejected(failure)) if failure.kind == "batch-budget"));
    assert!(replies.get(1).is_ok());
}

#[tokio::test]
async fn withheld_reply_is_retried_only_with_idempotency_key() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().deadline(SHORT_TIMEOUT).build().unwrap();
    fake.fault(0, Fault::WithholdFirst);
    client.command(with_idempotency_key(put("/a"), "k")).await.unwrap();
    assert_eq!((fake.executed("/a"), fake.state().seen.len()), (1, 2));
    fake.fault(0, Fault::WithholdFirst);
    let unknown = client.put("/b", "").await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)) && kind(&unknown) == "replay-budget", "{unknown}");
    assert_eq!(fake.executed("/b"), 0, "without a key it isn't retried");
    fake.fault(0, Fault::WithholdFirst);
    (0..100).for_each(|_| fake.fault(0, Fault::Reject(503, "overloaded", "rejected")));
    let unknown = client.command(with_idempotency_key(put("/c"), "k")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)) && kind(&unknown) == "deadline", "the doubt stays: {unknown}");
}

#[tokio::test]
async fn generated_keys_belong_to_a_session_from_level_4() {
    for level in [3, 4] {
        let fake = FakeCluster::start(1).await;
        fake.state().level = level;
        let client = fake.builder().idempotency_keys(true).build().unwrap();
        client.command_batch(vec![put("/a"), put("/b")]).await.unwrap();
        client.command(put("/c")).await.unwrap();
        client.command(with_idempotency_key(put("/d"), "own")).await.unwrap();
        let keys: Vec<String> = fake.state().executed.iter().map(|(_, key)| key.clone().unwrap()).collect();
        let ends = if level == 4 { [".0.0", ".1.0", ".2.2"] } else { ["-0", "-1", "-2"] };
        for (key, end) in keys.iter().zip(ends) {
            assert!(key.starts_with("rlseq.c1.0.") == (level == 4) && key.ends_with(end), "{keys:?}");
        }
        assert_eq!(keys[3], "own");
    }
}

#[tokio::test]
async fn a_command_moves_to_a_new_session_only_if_it_was_never_applied() {
    let fake = FakeCluster::start(1).await;
    fake.state().level = 4;
    let client = fake.builder().idempotency_keys(true).build().unwrap();
    fake.fault(0, Fault::ExpireFirst);
    client.command(put("/a")).await.unwrap();
    assert!(fake.state().executed[0].1.as_ref().unwrap().starts_with("rlseq.c1.1."));
    fake.fault(0, Fault::Disconnect);
    fake.fault(0, Fault::ExpireFirst);
    let unknown = client.command(put("/b")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)) && kind(&unknown) == "client-session-expired", "{unknown}");
    fake.fault(0, Fault::ExpireFirst);
    let partial = client.command_batch(vec![put("/c"), put("/d")]).await.unwrap();
    assert!(matches!(partial.get(0), Err(Error::Unknown(_))) && partial.get(1).is_ok());
    assert_eq!(["/a", "/b", "/c", "/d"].map(|path| fake.executed(path)), [1, 1, 0, 1]);
}

/// The session, and `SEQUENCE.ACKNOWLEDGED`, of each execution of a path.
fn session_keys(fake: &FakeCluster, path: &str) -> Vec<(String, String)> {
    let split = |key: &str| {
        let fields: Vec<&str> = key.split('.').collect();
        (fields[..4].join("."), fields[4..].join("."))
    };
    let state = fake.state();
    state.executed.iter().filter(|(own, _)| own == path).map(|(_, key)| split(key.as_ref().unwrap())).collect()
}

#[tokio::test]
async fn a_retry_in_doubt_acknowledges_again_once_the_table_is_full() {
    let fake = FakeCluster::start(1).await;
    fake.state().level = 4;
    let client = fake.builder().idempotency_keys(true).connections(1).build().unwrap();
    // Both commands share a lease and are in doubt. The first completes, and the second finds the table full.
    fake.fault(0, Fault::Disconnect);
    let (first, second) = (client.command(put("/a")), client.command(put("/b")));
    fake.fault(0, Fault::FullLast);
    assert!(join_all([first, second]).await.iter().all(Result::is_ok));
    let numbers: Vec<String> = session_keys(&fake, "/b").into_iter().map(|(_, numbers)| numbers).collect();
    assert_eq!(numbers, ["1.0", "1.1"]);
    fake.fault(0, Fault::FullLast);
    let own = client.command(with_idempotency_key(put("/c"), "rlseq.c1.0.1.1.0")).await.unwrap_err();
    assert_eq!(kind(&own), "idempotency-keys-full", "only the caller can update its own key");
}

#[tokio::test]
async fn each_module_has_its_own_session_for_half_of_its_window() {
    let fake = FakeCluster::start(1).await;
    fake.state().level = 4;
    fake.state().modules = vec![("/", 600_000), ("/stuck", 600_000), ("/short", 1)];
    fake.state().retry_after = Some(60);
    let client = fake.builder().idempotency_keys(true).connections(1).build().unwrap();
    fake.fault(0, Fault::Reject(503, "module-busy", "rejected"));
    let others = async {
        while fake.state().seen.is_empty() {
            tokio::task::yield_now().await;
        }
        for path in ["/a", "/short/a", "/a", "/short/a"] {
            client.command(put(path)).await.unwrap();
        }
    };
    tokio::select! {
        stuck = client.command(put("/stuck/a")) => panic!("{stuck:?}"),
        () = others => {}
    }
    let (root, short) = (session_keys(&fake, "/a"), session_keys(&fake, "/short/a"));
    assert_eq!((&root[0].0, &root[0].1[..], &root[1].1[..]), (&root[1].0, "0.0", "1.1"));
    assert!(short[0].0 != short[1].0 && short[0].0 != root[0].0, "{short:?}");
}

#[tokio::test]
async fn without_batching_each_request_is_a_plain_one() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().batching(false).connections(4).build().unwrap();
    let results = join_all((0..20).map(|_| client.put("/kv/a", "v"))).await;
    assert!(results.iter().all(|result| result.as_ref().is_ok_and(|reply| reply.index() == 7)), "{results:?}");
    client.command(with_idempotency_key(put("/kv/b"), "k,1")).await.unwrap();
    let seen = fake.state().seen.clone();
    assert!(seen.len() == 21 && seen.iter().all(|(_, paths)| paths.len() == 1 && paths[0].starts_with("/kv/")));
    assert!(fake.state().heads.last().unwrap().contains("idempotency-key: \"k,1\"\r\n"));
    fake.fault(0, Fault::Reject(500, "module-trap", "rejected"));
    assert_eq!(kind(&client.put("/kv/c", "").await.unwrap_err()), "module-trap");
    fake.fault(0, Fault::Disconnect);
    assert!(matches!(client.put("/kv/d", "").await, Err(Error::Unknown(_))));
}

#[tokio::test]
async fn generated_keys_are_unique() {
    let fake = FakeCluster::start(1).await;
    for _ in 0..2 {
        let client = fake.builder().idempotency_keys(true).build().unwrap();
        join_all((0..50).map(|_| client.put("/a", ""))).await;
        fake.fault(0, Fault::Disconnect);
        client.put("/b", "").await.unwrap();
    }
    let state = fake.state();
    let keys = |path: &str| {
        let of = state.executed.iter().filter(|(executed, _)| executed == path);
        of.map(|(_, key)| key.clone().expect("a key")).collect::<Vec<_>>()
    };
    let distinct: std::collections::BTreeSet<_> = keys("/a").into_iter().collect();
    assert_eq!(distinct.len(), 100);
    let [first, again, ..] = &keys("/b")[..] else { panic!("sent twice") };
    assert_eq!(first, again, "a repetition has the same key");
}

#[tokio::test]
async fn invalid_requests_and_options_are_rejected_locally() {
    let fake = FakeCluster::start(1).await;
    let client = fake.builder().build().unwrap();
    assert_eq!(kind(&client.put("kv", "").await.unwrap_err()), "invalid");
    assert_eq!(kind(&client.command(request(Method::Get, "/a", "")).await.unwrap_err()), "invalid");
    assert_eq!(kind(&client.query(put("/a"), Consistency::Linearizable).await.unwrap_err()), "invalid");
    assert_eq!(kind(&client.command_batch(Vec::new()).await.unwrap_err()), "invalid");
    let mixed = vec![put("/a"), request(Method::Get, "/a", "")];
    assert_eq!(kind(&client.command_batch(mixed).await.unwrap_err()), "invalid");
    assert!(fake.state().seen.is_empty());
    for wrong in
        [fake.builder().connections(0), fake.builder().batch_limits(65_537, 1), raftlet_client::Client::builder([""])]
    {
        assert!(matches!(wrong.build(), Err(Error::Invalid(_))));
    }
}

#[tokio::test]
#[deny(deprecated)]
async fn the_names_of_release_0_3_still_work() {
    use raftlet_client::{Access, Client, Figures, Url, keyed};

    let fake = FakeCluster::start(1).await;
    let client = fake.builder().connections(1).bulk(1, 1 << 20).answer_timeout(SHORT_TIMEOUT).build().unwrap();
    fake.fault(0, Fault::Hang);
    let (first, second) = tokio::join!(client.command(keyed(put("/a"), "a")), client.command(keyed(put("/b"), "b")));
    assert!(first.is_ok() && second.is_ok());
    let Figures { exchanges, requests, again } = client.figures();
    assert!(again >= 1 && exchanges == 2 + again && requests == exchanges, "{:?}", client.figures());
    assert_eq!(client.follow("/a").unwrap().next().await.unwrap().unwrap().status(), 201);

    assert_eq!(Url::new("a", 1).https().elsewhere("b", 2).to_string(), "https://b:2");
    let without_certificates = Access::default().authorities(Some(b"")).unwrap_err();
    assert_eq!(Client::builder(["https://127.0.0.1:1"]).authorities("").build().unwrap_err(), without_certificates);
}
