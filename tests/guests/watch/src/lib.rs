//! A module for the tests of subscriptions, and of the headers that the host passes to queries.
//!
//! | request | what it does |
//! |---|---|
//! | `PUT /{key}` | writes the key |
//! | `GET /count/{key}` | how many keys there are; changes with this one only |
//! | `POST /wait/{key}` | returns the value once the key is written |
//! | `POST /hear/` | each value, as it is written |
//! | `GET /reads`, `GET /reads?then={path}` | the number of earlier reads; triggers a deferred write to the path |
//! | `GET /cluster` | the header `raftlet-cluster` |
//! | `GET /number`, `POST /number` | the cluster's number. The POST fails if it gets `raftlet-cluster` |

use raftlet_machine::guest::{Context, KeyRange, Machine, Store, StoreView, changes_with};
use raftlet_machine::{AGAIN, ArchivedRequest, CHANGES_WITH, CLUSTER, FOLLOW, Reply, STREAM, THEN};

/// Before the number under which a value is the newest.
const NEWEST: &[u8] = b"\0newest";
const READS: &[u8] = b"\0reads";

struct Watch;

impl Machine for Watch {
    const NAME: &'static str = "watch";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");
    const REQUEST_HEADERS: &'static [&'static str] = &[CLUSTER];

    fn apply(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        match request.path() {
            "/number" if request.header(CLUSTER).is_none() => Reply::text(200, ctx.cluster),
            "/reads" if request.header(AGAIN).is_none() => Reply::status(403),
            "/reads" => {
                let before = store.get(READS).map_or(0, |reads| reads[0]);
                store.set(READS, &[before + 1]);
                Reply::status(204)
            }
            path if path.starts_with("/wait/") => {
                Reply::status(204).with_header(FOLLOW, "waits").with_header(STREAM, "")
            }
            "/hear/" => {
                let newest = store.get(NEWEST).map_or(0, |newest| newest[0]);
                Reply::text(200, "begun").with_header(FOLLOW, format!("after={newest}")).with_header(STREAM, "")
            }
            path => {
                let newest = store.get(NEWEST).map_or(0, |newest| newest[0]) + 1;
                store.set(&path.as_bytes()[1..], request.body());
                store.set(NEWEST, &[newest]);
                store.set(&[NEWEST, &[newest]].concat(), request.body());
                Reply::status(204)
            }
        }
    }

    fn query(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        let text = |value: &[u8]| Reply::text(200, String::from_utf8_lossy(value));
        match request.path().split_at(request.path().rfind('/').unwrap_or_default() + 1) {
            ("/count/", key) => {
                let all = store.scan(&KeyRange::all().after(&[1]), 1_000, 1 << 20);
                let end = Some([key.as_bytes(), &[0]].concat());
                let only = KeyRange { start: Some(key.into()), end, descending: false };
                Reply::text(200, all.len()).with_header(CHANGES_WITH, changes_with(&[only]))
            }
            ("/wait/", key) => match store.get(key.as_bytes()) {
                None => Reply::status(204).with_header(FOLLOW, "waits"),
                Some(value) => text(&value).with_header(FOLLOW, ""),
            },
            ("/hear/", _) => {
                let after: u8 = request.query.as_str().trim_start_matches("after=").parse().unwrap_or_default();
                match store.get(&[NEWEST, &[after + 1]].concat()) {
                    None => Reply::status(204).with_header(FOLLOW, request.query.as_str()),
                    Some(value) => text(&value).with_header(FOLLOW, format!("after={}", after + 1)),
                }
            }
            ("/", "reads") => {
                let then = request.query.as_str().strip_prefix("then=").unwrap_or("/reads?by=host");
                Reply::text(200, store.get(READS).map_or(0, |reads| reads[0])).with_header(THEN, then)
            }
            ("/", "cluster") => text(request.header(CLUSTER).unwrap_or_default()),
            ("/", "number") => Reply::text(200, ctx.cluster),
            _ => Reply::not_found(),
        }
    }
}

raftlet_machine::export!(Watch);
