//! The SDK's loop and the store of its test host, through a machine that is nothing but a probe.
#![cfg(feature = "guest")]

mod allocations;

use std::ops::Range;
use std::time::Duration;

use allocations::ALLOCATIONS;
use raftlet_machine::guest::bindings::{Guest, raftlet::machine::types};
use raftlet_machine::guest::{Context, KeyRange, Machine, Route, Schedule, Store, StoreView, TestHost};
use raftlet_machine::{ArchivedRequest, Batch, Method, Replies, Reply, Request};

struct Probe;

impl Machine for Probe {
    const NAME: &'static str = "probe";
    const VERSION: &'static str = "1.2.3";
    const SCHEMA: u32 = 4;

    fn routes() -> &'static [Route] {
        const ROUTES: &[Route] = &[Route::new(Method::Patch, "/x", "probes")];
        ROUTES
    }

    fn apply(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        let key = request.path().as_bytes();
        store.set(key, request.body());
        match request.query.as_str() {
            "rollback" => store.rollback(),
            "later" => Schedule::new(ctx, store).after(Duration::from_secs(1), put(request.path())),
            "delete" => assert!(store.delete(key) && !store.delete(key)),
            "clear" => return Reply::text(200, store.delete_range(&KeyRange::prefix(b"/a"))),
            _ => {}
        }
        Reply::text(200, ctx.command_number)
    }

    fn query(_: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        let kind = format!("{:?}", request.method());
        let keys = |range: &KeyRange, limit, bytes_max| {
            let keys = store.scan(range, limit, bytes_max).into_iter().map(|e| String::from_utf8(e.key).unwrap());
            keys.collect::<Vec<_>>().join(" ")
        };
        match request.query.as_str() {
            "all" => Reply::text(200, keys(&KeyRange::all(), 100, 1000)),
            "back" => Reply::text(200, keys(&KeyRange::all().reversed(), 2, 1000)),
            "small" => Reply::text(200, keys(&KeyRange::all().after(b"/a"), 100, 1)),
            _ => Reply::text(200, kind),
        }
    }
}

fn put(target: &str) -> Request {
    Request::new(Method::Put, target).with_body("value")
}

fn texts(replies: &[Reply]) -> Vec<&str> {
    replies.iter().map(|r| std::str::from_utf8(&r.body).unwrap().trim_end()).collect()
}

#[test]
fn run_selects_positions_and_empty_run_selects_all() {
    let batch = Batch { commands: vec![put("/a"), put("/b"), put("/c")] }.to_bytes();
    let run = |run: &[u32]| {
        let ctx = types::Context { log_index: 1, term: 1, time_ms: 0, leading_since_ms: 0, first_command: 10, seed: 0 };
        let replies = Replies::from_bytes(&probe(ctx, batch.clone(), run.to_vec())).unwrap().replies;
        texts(&replies).join(" ")
    };
    assert_eq!(run(&[]), "10 11 12");
    assert_eq!(run(&[2]), "12");
    assert_eq!(run(&[0, 2]), "10 12");
}

/// Runs a batch as `Guest::apply` does, but over a store in memory.
fn probe(ctx: types::Context, batch: Vec<u8>, run: Vec<u32>) -> Vec<u8> {
    <Probe as Guest>::apply(ctx, batch, run)
}

#[test]
fn an_empty_batch_has_no_replies() {
    assert_eq!(TestHost::<Probe>::default().apply(Vec::new()), Vec::new());
}

#[test]
fn rollback_undoes_one_command_and_only_that() {
    let mut host = TestHost::<Probe>::default();
    host.apply(vec![put("/a"), put("/b?rollback"), put("/c"), put("/d?delete")]);
    assert_eq!(texts(&host.query(vec![Request::new(Method::Get, "/?all")])), ["/a /c"]);
    assert_eq!(host.store().get(b"/a").as_deref(), Some(&b"value"[..]));
}

#[test]
fn scans_go_both_ways_and_always_give_one_entry() {
    let mut host = TestHost::<Probe>::default();
    host.apply(["/a", "/a1", "/b", "/c"].map(put).to_vec());
    let mut send = |query: &str| texts(&[host.send(Request::new(Method::Get, query))])[0].to_string();
    assert_eq!(send("/?all"), "/a /a1 /b /c");
    assert_eq!(send("/?back"), "/c /b");
    assert_eq!(send("/?small"), "/a1");
    assert_eq!(texts(&host.apply(vec![put("/z?clear")])), ["2"]);
    assert_eq!(texts(&[host.send(Request::new(Method::Get, "/?all"))]), ["/b /c /z"]);
}

#[test]
fn a_range_is_counted_and_the_heads_of_its_values_are_read() {
    let mut host = TestHost::<Probe>::default();
    host.apply(["/a", "/a1", "/b", "/c"].map(put).to_vec());
    let (store, some) = (host.store(), KeyRange::prefix(b"/a"));
    let ranges = [&KeyRange::all(), &some, &KeyRange::prefix(b"/x")];
    assert_eq!(ranges.map(|range| store.count(range)), [4, 2, 0]);
    let heads = |bytes_max| -> Vec<_> {
        store.scan_heads(&some, 10, bytes_max, 2).into_iter().map(|entry| [entry.key, entry.value].concat()).collect()
    };
    // Only what is returned counts.
    assert_eq!(heads(9), [b"/ava".to_vec(), b"/a1va".to_vec()]);
    assert_eq!(heads(8), [b"/ava"]);
}

#[test]
fn a_query_sees_whether_it_is_a_head() {
    let mut host = TestHost::<Probe>::default();
    let kinds = [Method::Get, Method::Head].map(|method| host.send(Request::new(method, "/")));
    assert_eq!(texts(&kinds), ["Get", "Head"]);
}

#[test]
fn the_description_and_the_default_migration_come_from_the_constants() {
    let description = <Probe as Guest>::describe();
    assert_eq!((description.name.as_str(), description.version.as_str(), description.schema), ("probe", "1.2.3", 4));
    assert_eq!((description.routes[0].method.as_str(), description.routes[0].path.as_str()), ("PATCH", "/x"));
    assert_eq!(<Probe as Guest>::migrate(4, Vec::new()), Ok(None));
    assert_eq!(<Probe as Guest>::migrate(3, Vec::new()), Err("probe has no migration from schema 3 to 4".into()));
}

#[test]
fn request_cost_is_independent_of_store_size() {
    let mut host = TestHost::<Probe>::default();
    let mut cost = |keys: Range<u32>| {
        keys.for_each(|key| drop(host.send(put(&format!("/{key}?later")))));
        let before = ALLOCATIONS.get();
        for request in [put("/1"), put("/1?later"), put("/1?rollback"), Request::new(Method::Get, "/?back")] {
            host.send(request);
        }
        ALLOCATIONS.get() - before
    };
    let (few, many) = (cost(0..10), cost(10..1_000));
    assert!(many < 2 * few, "{few} allocations with 10 keys, {many} with 1,000");
}
