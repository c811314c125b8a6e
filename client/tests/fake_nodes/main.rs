//! The client against nodes that refuse, break off and hang as a test wants it.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::future::join_all;
use raftlet_client::{Consistency, Error, Method, Request, request, with_idempotency_key};
use server::{Fake, Fault};

mod server;

const SOON: Duration = Duration::from_millis(300);

fn put(path: &str) -> Request {
    request(Method::Put, path, "v")
}

fn kind(error: &Error) -> &str {
    match error {
        Error::Rejected(refusal) | Error::Unknown(refusal) => &refusal.kind,
        Error::Invalid(_) => "invalid",
    }
}

#[tokio::test]
async fn commands_and_queries_go_to_the_leader() {
    let fake = Fake::start(3).await;
    fake.lead(Some(2));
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
async fn callers_share_requests_and_get_each_their_own_reply() {
    let fake = Fake::start(1).await;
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
async fn a_refused_request_finds_the_new_leader() {
    let fake = Fake::start(3).await;
    let client = fake.builder().build().unwrap();
    client.put("/a", "").await.unwrap();
    fake.lead(Some(1));
    fake.fault(0, Fault::Refuse(503, "no-leader", "rejected"));
    client.put("/b", "").await.unwrap();
    assert_eq!(fake.state().seen.last().unwrap().0, 1);
    assert_eq!((fake.executed("/b"), client.stats().retries), (1, 1));
    // And in a later term, without having been refused: node 1 forwards what the next request shows.
    fake.lead(Some(2));
    client.put("/c", "").await.unwrap();
    client.put("/d", "").await.unwrap();
    assert_eq!(fake.state().seen.last().unwrap().0, 2);
}

#[tokio::test]
async fn an_overloaded_leader_is_asked_again() {
    let fake = Fake::start(2).await;
    let client = fake.builder().build().unwrap();
    (0..3).for_each(|_| fake.fault(0, Fault::Refuse(503, "overloaded", "rejected")));
    client.put("/a", "").await.unwrap();
    assert_eq!((fake.executed("/a"), fake.state().seen.len()), (1, 4));
    assert!(fake.state().seen.iter().all(|(node, _)| *node == 0));
}

#[tokio::test]
async fn a_node_is_left_alone_for_as_long_as_it_says_but_another_one_is_asked() {
    for batching in [true, false] {
        let fake = Fake::start(2).await;
        fake.state().retry_after = Some(3600);
        let client = fake.builder().batching(batching).deadline(SOON).build().unwrap();
        (0..100).for_each(|_| fake.fault(0, Fault::Refuse(503, "overloaded", "rejected")));
        let refused = client.put("/a", "").await.unwrap_err();
        assert!(matches!(&refused, Error::Rejected(_)) && kind(&refused) == "deadline", "{refused}");
        assert_eq!(fake.state().seen.len(), 1);
        let client = fake.builder().batching(batching).build().unwrap();
        fake.state().faults[0] = [Fault::Refuse(503, "shutting-down", "rejected")].into();
        let (written, ()) = tokio::join!(client.put("/b", ""), async {
            while fake.state().seen.len() < 2 {
                tokio::task::yield_now().await;
            }
            fake.lead(Some(1));
        });
        written.unwrap();
        assert_eq!(fake.state().seen.last().unwrap().0, 1);
    }
}

#[tokio::test]
async fn what_a_proxy_says_is_no_answer() {
    for batching in [true, false] {
        let fake = Fake::start(1).await;
        let client = fake.builder().batching(batching).build().unwrap();
        fake.fault(0, Fault::Proxy(301));
        let moved = client.put("/a", "").await.unwrap_err();
        assert!(matches!(&moved, Error::Rejected(refusal) if refusal.detail.contains("https://elsewhere/")), "{moved}");
        for status in [502, 503] {
            fake.fault(0, Fault::Proxy(status));
            let unknown = client.put("/a", "").await.unwrap_err();
            assert!(matches!(&unknown, Error::Unknown(refusal) if refusal.status == Some(status)), "{unknown}");
            fake.fault(0, Fault::Proxy(status));
            assert_eq!(client.get("/b").await.unwrap().body(), "/b", "a query may be retried");
        }
        assert_eq!(fake.executed("/a"), 0);
    }
}

#[tokio::test]
async fn without_retries_a_refusal_is_told_at_once() {
    let fake = Fake::start(1).await;
    let client = fake.builder().retries(false).build().unwrap();
    fake.fault(0, Fault::Refuse(503, "overloaded", "rejected"));
    let refused = client.put("/a", "").await.unwrap_err();
    assert!(matches!(&refused, Error::Rejected(refusal) if refusal.status == Some(503)), "{refused}");
    fake.fault(0, Fault::BreakOff);
    let broken = client.get("/a").await.unwrap_err();
    assert!(matches!(&broken, Error::Rejected(_)), "a query changes nothing: {broken}");
}

#[tokio::test]
async fn only_what_is_safe_is_sent_again_after_a_broken_connection() {
    for fault in [Fault::BreakOff, Fault::Garble] {
        let fake = Fake::start(2).await;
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
async fn a_nodes_own_doubt_is_passed_on() {
    let fake = Fake::start(1).await;
    let client = fake.builder().build().unwrap();
    fake.fault(0, Fault::Refuse(504, "timeout", "unknown"));
    let unknown = client.put("/a", "").await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(refusal) if refusal.kind == "timeout"), "{unknown}");
    fake.fault(0, Fault::Refuse(504, "timeout", "unknown"));
    client.command(with_idempotency_key(put("/b"), "k")).await.unwrap();
}

#[tokio::test]
async fn a_doubt_isnt_settled_by_later_refusals() {
    let fake = Fake::start(1).await;
    let client = fake.builder().deadline(SOON).build().unwrap();
    fake.fault(0, Fault::BreakOff);
    (0..100).for_each(|_| fake.fault(0, Fault::Refuse(503, "overloaded", "rejected")));
    let unknown = client.command(with_idempotency_key(put("/a"), "k")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)), "{unknown}");
    assert!(unknown.to_string().contains("overloaded"), "{unknown}");
    let rejected = client.put("/b", "").await.unwrap_err();
    assert!(matches!(&rejected, Error::Rejected(_)), "{rejected}");
    fake.state().faults[0] = [Fault::BreakOff, Fault::Refuse(422, "idempotency-key-reused", "rejected")].into();
    let unknown = client.command(with_idempotency_key(put("/c"), "k")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)), "{unknown}");
}

#[tokio::test]
async fn any_node_may_be_down() {
    let fake = Fake::start(2).await;
    fake.lead(Some(1));
    let nobody = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let urls = [vec![format!("http://{nobody}")], fake.urls()].concat();
    let client = raftlet_client::Client::new(urls).unwrap();
    client.put("/a", "").await.unwrap();
    client.query(request(Method::Get, "/b", ""), Consistency::Stale).await.unwrap();
    assert!(fake.state().heads.last().unwrap().starts_with("post /_/batch?consistency=stale "));
    let alone = raftlet_client::Client::builder([format!("http://{nobody}")]).deadline(SOON).build().unwrap();
    let rejected = alone.put("/c", "").await.unwrap_err();
    assert!(matches!(&rejected, Error::Rejected(refusal) if refusal.kind == "deadline"), "{rejected}");
}

#[tokio::test]
async fn a_node_that_hangs_is_left_when_another_one_leads() {
    let fake = Fake::start(3).await;
    let client = fake.builder().connect_timeout(Duration::from_millis(500)).build().unwrap();
    client.put("/a", "").await.unwrap();
    fake.state().hung.push(0);
    fake.lead(Some(1));
    let begun = Instant::now();
    client.command(with_idempotency_key(put("/b"), "k")).await.unwrap();
    assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
    assert_eq!(fake.executed("/b"), 1);
}

#[tokio::test]
async fn a_node_that_is_only_slow_is_waited_for() {
    let fake = Fake::start(2).await;
    let client = fake.builder().deadline(Duration::from_secs(3)).build().unwrap();
    client.put("/a", "").await.unwrap();
    fake.fault(0, Fault::Hang);
    let slow = client.put("/b", "");
    let moved = async { fake.lead(Some(1)) };
    let (slow, ()) = tokio::join!(slow, moved);
    assert_eq!(kind(&slow.unwrap_err()), "deadline", "it still says how it is");
}

#[tokio::test]
async fn who_follows_goes_on_while_nodes_listen_and_die() {
    let fake = Fake::start(1).await;
    fake.state().kept = Duration::from_millis(1_200);
    let client = fake.builder().deadline(Duration::from_secs(3)).build().unwrap();
    (0..3).for_each(|_| fake.fault(0, Fault::BreakOff));
    let answer = client.subscribe("/a").unwrap().next().await.unwrap();
    assert_eq!(answer.expect("nodes have listened most of the time").status(), 201);
    (0..60).for_each(|_| fake.fault(0, Fault::Refuse(503, "no-leader", "rejected")));
    let refused = client.subscribe("/a").unwrap().next().await.unwrap();
    assert_eq!(kind(&refused.unwrap_err()), "no-leader");
}

#[tokio::test]
async fn what_takes_long_holds_nobody_back() {
    let fake = Fake::start(1).await;
    let client = fake.builder().build().unwrap();
    fake.fault(0, Fault::Hang);
    let hanging = client.clone();
    let hanging = tokio::spawn(async move { join_all((0..3).map(|_| hanging.put("/hangs", ""))).await });
    while fake.state().seen.is_empty() {
        tokio::task::yield_now().await;
    }
    assert_eq!(fake.state().seen[0].1.len(), 3);
    tokio::time::timeout(SOON, client.put("/a", "")).await.expect("one isn't held back by three").unwrap();
    hanging.abort();
}

#[tokio::test]
async fn the_deadline_says_what_is_known() {
    let fake = Fake::start(1).await;
    let client = fake.builder().deadline(SOON).connections(1).build().unwrap();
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
async fn a_dropped_call_that_was_not_sent_never_is() {
    let fake = Fake::start(1).await;
    let client = fake.builder().connections(1).response_timeout(SOON).build().unwrap();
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
async fn what_waits_is_bounded() {
    let fake = Fake::start(1).await;
    let client = fake.builder().waiting_bytes_max(10_000).build().unwrap();
    let results = join_all((0..20).map(|_| client.put("/a", vec![0; 900]))).await;
    let full = results.iter().filter_map(|result| result.as_ref().err()).filter(|error| kind(error) == "client-full");
    assert_eq!(full.count(), 10, "{results:?}");
    client.put("/large", vec![0; 20_000]).await.unwrap();
}

#[tokio::test]
async fn one_bad_request_spoils_no_other() {
    let fake = Fake::start(1).await;
    let client = fake.builder().build().unwrap();
    let paths = ["/a", "/bad", "/b", "/c"];
    let results = join_all(paths.map(|path| client.put(path, ""))).await;
    for (path, result) in paths.iter().zip(&results) {
        assert_eq!(result.is_err(), *path == "/bad", "{path}: {result:?}");
        assert_eq!(fake.executed(path), usize::from(*path != "/bad"));
    }
    assert!(matches!(&results[1], Err(Error::Rejected(refusal)) if refusal.kind == "bad-request"));
    let before = fake.state().seen.len();
    let results = join_all((0..200).map(|n| client.put(if n == 77 { "/bad" } else { "/good" }, ""))).await;
    assert_eq!((results.iter().filter(|result| result.is_err()).count(), fake.executed("/good")), (1, 199));
    let requests = fake.state().seen.len() - before;
    assert!(requests < 40, "{requests} requests to find one among 200");
}

#[tokio::test]
async fn what_is_refused_by_itself_waits_again_by_itself() {
    let fake = Fake::start(1).await;
    let client = fake.builder().build().unwrap();
    fake.fault(0, Fault::RefuseFirst);
    let results = join_all(["/a", "/b"].map(|path| client.put(path, ""))).await;
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!((fake.executed("/a"), fake.executed("/b")), (1, 1));
    fake.fault(0, Fault::RefuseFirst);
    let replies = client.command_batch(vec![put("/c"), put("/d")]).await.unwrap();
    assert!(matches!(replies.get(0), Err(Error::Rejected(refusal)) if refusal.kind == "batch-budget"));
    assert!(replies.get(1).is_ok());
}

#[tokio::test]
async fn a_reply_that_a_node_withholds_is_asked_for_again_with_the_key() {
    let fake = Fake::start(1).await;
    let client = fake.builder().deadline(SOON).build().unwrap();
    fake.fault(0, Fault::WithholdFirst);
    client.command(with_idempotency_key(put("/a"), "k")).await.unwrap();
    assert_eq!((fake.executed("/a"), fake.state().seen.len()), (1, 2));
    fake.fault(0, Fault::WithholdFirst);
    let unknown = client.put("/b", "").await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)) && kind(&unknown) == "replay-budget", "{unknown}");
    assert_eq!(fake.executed("/b"), 0, "without a key it isn't retried");
    fake.fault(0, Fault::WithholdFirst);
    (0..100).for_each(|_| fake.fault(0, Fault::Refuse(503, "overloaded", "rejected")));
    let unknown = client.command(with_idempotency_key(put("/c"), "k")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)) && kind(&unknown) == "deadline", "the doubt stays: {unknown}");
}

#[tokio::test]
async fn generated_keys_belong_to_a_session_from_level_4() {
    for level in [3, 4] {
        let fake = Fake::start(1).await;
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
    let fake = Fake::start(1).await;
    fake.state().level = 4;
    let client = fake.builder().idempotency_keys(true).build().unwrap();
    fake.fault(0, Fault::ExpireFirst);
    client.command(put("/a")).await.unwrap();
    assert!(fake.state().executed[0].1.as_ref().unwrap().starts_with("rlseq.c1.1."));
    fake.fault(0, Fault::BreakOff);
    fake.fault(0, Fault::ExpireFirst);
    let unknown = client.command(put("/b")).await.unwrap_err();
    assert!(matches!(&unknown, Error::Unknown(_)) && kind(&unknown) == "client-session-expired", "{unknown}");
    fake.fault(0, Fault::ExpireFirst);
    let partial = client.command_batch(vec![put("/c"), put("/d")]).await.unwrap();
    assert!(matches!(partial.get(0), Err(Error::Unknown(_))) && partial.get(1).is_ok());
    assert_eq!(["/a", "/b", "/c", "/d"].map(|path| fake.executed(path)), [1, 1, 0, 1]);
}

/// The session, and `SEQUENCE.ACKNOWLEDGED`, of each execution of a path.
fn session_keys(fake: &Fake, path: &str) -> Vec<(String, String)> {
    let split = |key: &str| {
        let fields: Vec<&str> = key.split('.').collect();
        (fields[..4].join("."), fields[4..].join("."))
    };
    let state = fake.state();
    state.executed.iter().filter(|(own, _)| own == path).map(|(_, key)| split(key.as_ref().unwrap())).collect()
}

#[tokio::test]
async fn a_retry_in_doubt_acknowledges_again_once_the_table_is_full() {
    let fake = Fake::start(1).await;
    fake.state().level = 4;
    let client = fake.builder().idempotency_keys(true).connections(1).build().unwrap();
    // Both commands share a lease and are in doubt. The first completes, and the second finds the table full.
    fake.fault(0, Fault::BreakOff);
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
    let fake = Fake::start(1).await;
    fake.state().level = 4;
    fake.state().modules = vec![("/", 600_000), ("/stuck", 600_000), ("/short", 1)];
    fake.state().retry_after = Some(60);
    let client = fake.builder().idempotency_keys(true).connections(1).build().unwrap();
    fake.fault(0, Fault::Refuse(503, "module-busy", "rejected"));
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
    let fake = Fake::start(1).await;
    let client = fake.builder().batching(false).connections(4).build().unwrap();
    let results = join_all((0..20).map(|_| client.put("/kv/a", "v"))).await;
    assert!(results.iter().all(|result| result.as_ref().is_ok_and(|reply| reply.index() == 7)), "{results:?}");
    client.command(with_idempotency_key(put("/kv/b"), "k,1")).await.unwrap();
    let seen = fake.state().seen.clone();
    assert!(seen.len() == 21 && seen.iter().all(|(_, paths)| paths.len() == 1 && paths[0].starts_with("/kv/")));
    assert!(fake.state().heads.last().unwrap().contains("idempotency-key: \"k,1\"\r\n"));
    fake.fault(0, Fault::Refuse(500, "module-trap", "rejected"));
    assert_eq!(kind(&client.put("/kv/c", "").await.unwrap_err()), "module-trap");
    fake.fault(0, Fault::BreakOff);
    assert!(matches!(client.put("/kv/d", "").await, Err(Error::Unknown(_))));
}

#[tokio::test]
async fn the_clients_own_keys_are_all_different() {
    let fake = Fake::start(1).await;
    for _ in 0..2 {
        let client = fake.builder().idempotency_keys(true).build().unwrap();
        join_all((0..50).map(|_| client.put("/a", ""))).await;
        fake.fault(0, Fault::BreakOff);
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
async fn what_cant_be_sent_is_not() {
    let fake = Fake::start(1).await;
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

    let fake = Fake::start(1).await;
    let client = fake.builder().connections(1).bulk(1, 1 << 20).answer_timeout(SOON).build().unwrap();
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
