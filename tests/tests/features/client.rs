//! The client crate on real nodes: the outcome that it reports for each command is the actual one, whatever happens to
//! the leader.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use raftlet_client::{Client, Consistency, Error, Method, Request, keyed, request};
use raftlet_tests::cluster::Options;
use raftlet_tests::{Cluster, paths, settings, wait};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const WRITERS: u64 = 100;
const TIMEOUT: Duration = wait::LONG;

fn urls(cluster: &Cluster) -> Vec<String> {
    cluster.addresses().iter().map(|address| format!("http://{address}")).collect()
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().expect("a runtime")
}

/// Runs `write` in this many tasks until it is stopped, and counts the acknowledged writes in `count`.
fn load<W, F>(
    runtime: &Runtime,
    stop: &Arc<AtomicBool>,
    count: &Arc<AtomicU64>,
    write: W,
) -> JoinSet<Vec<(u64, WriteOutcome)>>
where
    W: Fn(u64) -> F + Clone + Send + 'static,
    F: Future<Output = WriteOutcome> + Send,
{
    let _inside = runtime.enter();
    let mut tasks = JoinSet::new();
    for writer in 0..WRITERS {
        let (stop, count, write) = (stop.clone(), count.clone(), write.clone());
        tasks.spawn(async move {
            let mut outcomes = Vec::new();
            for number in 0.. {
                if stop.load(Ordering::Relaxed) {
                    break;
                }
                let id = number * WRITERS + writer;
                let outcome = write(id).await;
                count.fetch_add(u64::from(outcome == WriteOutcome::Acknowledged), Ordering::Relaxed);
                outcomes.push((id, outcome));
            }
            outcomes
        });
    }
    tasks
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteOutcome {
    Acknowledged,
    Rejected,
    Unknown,
}

impl WriteOutcome {
    fn of(result: Result<raftlet_client::Reply, Error>) -> WriteOutcome {
        match result {
            Ok(reply) if reply.is_success() => WriteOutcome::Acknowledged,
            Ok(reply) => panic!("the module said {}", reply.status()),
            Err(Error::Rejected(_)) => WriteOutcome::Rejected,
            Err(Error::Unknown(_)) => WriteOutcome::Unknown,
            Err(error) => panic!("{error}"),
        }
    }
}

/// Kills the leader twice under load. Writes must be acknowledged again after each kill.
/// Two, and for at least this long.
fn kill_leaders(cluster: &mut Cluster, acknowledged: &AtomicU64, min_duration: Duration) {
    let started = Instant::now();
    for kills in 0.. {
        if kills >= 2 && started.elapsed() >= min_duration {
            println!("{kills} leaders were killed");
            return;
        }
        let wait_for_progress = |what: &str| {
            let before = acknowledged.load(Ordering::Relaxed);
            wait::until(what, TIMEOUT, || (acknowledged.load(Ordering::Relaxed) > before + 2 * WRITERS).then_some(()));
        };
        wait_for_progress("writes are acknowledged");
        let leader = cluster.leader();
        cluster.kill(leader);
        wait_for_progress("writes are acknowledged without the old leader");
        cluster.restart(leader);
    }
}

#[test]
fn acknowledged_writes_are_present_and_rejected_ones_absent() {
    let mut cluster = Cluster::start(3);
    let runtime = runtime();
    let client =
        runtime.block_on(async { Client::builder(urls(&cluster)).deadline(wait::blocking()).build() }).unwrap();
    let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let writing = client.clone();
    let tasks = load(&runtime, &stop, &acknowledged, move |id| {
        let client = writing.clone();
        async move { WriteOutcome::of(client.put(&format!("/kv/{id}"), id.to_string()).await) }
    });
    kill_leaders(&mut cluster, &acknowledged, Duration::ZERO);
    stop.store(true, Ordering::Relaxed);
    let outcomes: Vec<(u64, WriteOutcome)> = runtime.block_on(tasks.join_all()).into_iter().flatten().collect();
    let stats = client.stats();
    println!(
        "{} writes, {} unknown; {stats:?}",
        outcomes.len(),
        outcomes.iter().filter(|(_, f)| *f == WriteOutcome::Unknown).count()
    );
    assert!(stats.http_requests < stats.requests / 4, "concurrent requests are batched: {stats:?}");
    runtime.block_on(async {
        for chunk in outcomes.chunks(1000) {
            let queries = chunk.iter().map(|(id, _)| request(Method::Get, &format!("/kv/{id}"), "")).collect();
            let replies = client.query_batch(queries, Consistency::Linearizable).await.expect("an answer");
            for ((id, outcome), reply) in chunk.iter().zip(replies.iter()) {
                let reply = reply.expect("an answer");
                let found = reply.status() == 200;
                assert!(!found || reply.body() == id.to_string(), "{id}: {:?}", reply.body());
                match outcome {
                    WriteOutcome::Acknowledged => assert!(found, "{id} was acknowledged and is lost"),
                    WriteOutcome::Rejected => assert!(!found, "{id} was rejected and happened"),
                    WriteOutcome::Unknown => {}
                }
            }
        }
    });
    cluster.restart_all();
    cluster.wait_converged();
}

#[test]
fn with_idempotency_keys_each_command_is_applied_once() {
    let module: Option<PathBuf> = Some(paths::guest("counter"));
    let mut cluster = Cluster::start_with(3, Options { module, ..Options::default() });
    let runtime = runtime();
    let builder = Client::builder(urls(&cluster)).deadline(wait::blocking()).idempotency_keys(true);
    let client = runtime.block_on(async { builder.build() }).unwrap();
    let (stop, acknowledged) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let counting = client.clone();
    let tasks = load(&runtime, &stop, &acknowledged, move |_| {
        let client = counting.clone();
        async move { WriteOutcome::of(client.command(request(Method::Post, "/counter/all", "")).await) }
    });
    kill_leaders(&mut cluster, &acknowledged, Duration::ZERO);
    stop.store(true, Ordering::Relaxed);
    let outcomes: Vec<(u64, WriteOutcome)> = runtime.block_on(tasks.join_all()).into_iter().flatten().collect();
    let lost = outcomes.iter().filter(|(_, outcome)| *outcome != WriteOutcome::Acknowledged).count();
    assert_eq!(lost, 0, "with a key nothing stays unknown");
    let total = runtime.block_on(client.get("/counter/all")).expect("an answer").body();
    let total: u64 = std::str::from_utf8(&total).expect("text").trim().parse().expect("a number");
    println!("{total} commands; {:?}", client.stats());
    assert_eq!(total, acknowledged.load(Ordering::Relaxed));
    assert!(client.stats().retries > 0, "a leader died, so a request was retried");
    // The next command acknowledges all others.
    runtime.block_on(client.command(request(Method::Post, "/counter/last", ""))).expect("an answer");
    let status = cluster.client(cluster.leader()).get("/_/status").expect("an answer").json();
    let table = &status["modules"][0]["idempotency"];
    assert_eq!((&table["client_sessions"], &table["keys"]), (&1.into(), &2.into()), "{table}");
    cluster.restart_all();
    cluster.wait_converged();
}

#[test]
fn a_client_starts_a_new_session_for_a_new_module() {
    let cluster = Cluster::start_with(1, Options::with_admin());
    let runtime = runtime();
    let builder = Client::builder(urls(&cluster)).deadline(wait::blocking()).idempotency_keys(true).retries(false);
    let client = runtime.block_on(async { builder.build() }).unwrap();
    let put = |path: &str| request(Method::Put, path, "");
    let batch = |paths: &[&str]| {
        let replies = runtime.block_on(client.command_batch(paths.iter().map(|path| put(path)).collect())).unwrap();
        assert!(replies.iter().all(|reply| reply.unwrap().status() == 201), "{paths:?}");
    };
    batch(&["/kv/0"]);
    cluster.cli(&["module", "deploy", "kv", "--at", "/a"]);
    assert_eq!(runtime.block_on(client.command(put("/a/kv/1"))).unwrap().status(), 201);
    cluster.cli(&["module", "deploy", "kv", "--at", "/b"]);
    batch(&["/b/kv/2", "/b/kv/3"]);
    assert_eq!(client.stats().retries, 2, "each new module has ended a session");
    // A batch for several modules has ordinary keys.
    batch(&["/a/kv/4", "/b/kv/5"]);
    let status = cluster.client(1).get("/_/status").expect("an answer").json();
    let keys = [0, 1, 2].map(|at| status["modules"][at]["idempotency"]["keys"].as_u64().expect("a number"));
    assert_eq!(keys, [2, 3, 4], "a session and its responses, and one key in /a and /b");
}

#[test]
fn responses_are_the_same_with_and_without_batching() {
    let cluster = Cluster::start(3);
    let runtime = runtime();
    runtime.block_on(async {
        for batching in [true, false] {
            let client = Client::builder(urls(&cluster)).batching(batching).deadline(wait::blocking()).build().unwrap();
            let path = format!("/kv/forms-{batching}");
            let put = |body: &str| keyed(request(Method::Put, &path, body), &format!("key-{batching}"));
            let first = client.command(put("one")).await.unwrap();
            assert_eq!((first.status(), first.is_replayed()), (201, false), "{first:?}");
            let etag = first.header("etag").expect("an ETag").to_vec();
            let again = client.command(put("one")).await.unwrap();
            assert_eq!((again.status(), again.is_replayed(), again.header("etag")), (201, true, Some(&etag[..])));
            assert!(again.index() > first.index() && again.term() >= first.term() && first.term() > 0);
            let reused = client.command(put("two")).await.unwrap_err();
            assert!(matches!(&reused, Error::Rejected(reason) if reason.kind == "idempotency-key-reused"), "{reused}");
            let read = client.get(&path).await.unwrap();
            assert_eq!((read.status(), read.body().as_ref(), read.header("etag")), (200, &b"one"[..], Some(&etag[..])));
            // Any node may serve it, including one that lags.
            let stale = || client.query(request(Method::Get, &path, ""), Consistency::Stale);
            while stale().await.unwrap().status() != 200 {}
            let head = client.query(request(Method::Head, &path, ""), Consistency::Linearizable).await.unwrap();
            assert_eq!(head.status(), 200);
            let missing: Request = request(Method::Delete, "/kv/nothing", "");
            assert_eq!(client.command(missing).await.unwrap().status(), 404);
        }
    });
}

/// `RAFTLET_FEED_SECONDS`: for how long.
#[test]
fn a_feed_subscriber_gets_each_change_once_and_in_order() {
    const LAST: &str = "fed-last";
    let mut cluster = Cluster::start(3);
    let runtime = runtime();
    let builder = Client::builder(urls(&cluster)).deadline(wait::blocking()).idempotency_keys(true);
    let client = runtime.block_on(async { builder.build() }).unwrap();
    let (stop, written) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let writing = (client.clone(), stop.clone(), written.clone());
    let writer = runtime.spawn(async move {
        let (client, stop, written) = writing;
        let mut keys = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let key = format!("fed{}", keys.len());
            client.put(&format!("/kv/{key}"), "x").await.expect("with a key nothing is unknown");
            client.put("/kv/other", "x").await.expect("with a key nothing is unknown");
            keys.push(key);
            written.fetch_add(WRITERS, Ordering::Relaxed);
        }
        client.put(&format!("/kv/{LAST}"), "x").await.expect("with a key nothing is unknown");
        keys.push(LAST.into());
        keys
    });
    let following = client.clone();
    let reader = runtime.spawn(async move {
        let mut changes = following.follow("/kv?changes&prefix=fed&limit=10").expect("a path");
        let mut keys: Vec<String> = Vec::new();
        while keys.last().is_none_or(|key| key != LAST) {
            let page = changes.next().await.expect("streams don't end").expect("a page");
            let page: Value = serde_json::from_slice(&page.body()).expect("JSON");
            let key = |change: &Value| change["key"].as_str().expect("text").to_owned();
            keys.extend(page["changes"].as_array().expect("changes").iter().map(key));
        }
        keys
    });
    kill_leaders(&mut cluster, &written, Duration::from_secs(settings::number("RAFTLET_FEED_SECONDS", 0)));
    stop.store(true, Ordering::Relaxed);
    let written: Vec<String> = runtime.block_on(writer).expect("the writer");
    let read = runtime.block_on(reader).expect("the reader");
    println!("{} changes", read.len());
    assert!(read == written, "{} were written, {} read: {read:?}", written.len(), read.len());
}
