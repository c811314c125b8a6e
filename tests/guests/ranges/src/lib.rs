//! Counts its keys, and reads truncated values. Requires feature level 2.
//!
//! | request | what it does |
//! |---|---|
//! | `PUT /{key}` | stores the body; returns the number of keys |
//! | `DELETE /{prefix}` | deletes all keys with this prefix; returns the number of remaining keys |
//! | `GET /count/{prefix}` | the number of keys with this prefix |
//! | `GET /heads/{prefix}` | `key=head` for the first three keys with this prefix, with three bytes of each value |

use raftlet_machine::guest::{Context, KeyRange, Machine, Store, StoreView};
use raftlet_machine::{ArchivedRequest, Method, Reply};

struct Ranges;

impl Machine for Ranges {
    const NAME: &'static str = "ranges";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");

    fn apply(_: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        let key = &request.path().as_bytes()[1..];
        if request.method() == Method::Delete {
            store.delete_range(&KeyRange::prefix(key));
        } else {
            store.set(key, request.body());
        }
        Reply::text(200, store.count(&KeyRange::all()))
    }

    fn query(_: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        if let Some(prefix) = request.path().strip_prefix("/count/") {
            return Reply::text(200, store.count(&KeyRange::prefix(prefix.as_bytes())));
        }
        let Some(prefix) = request.path().strip_prefix("/heads/") else { return Reply::not_found() };
        let found = store.scan_heads(&KeyRange::prefix(prefix.as_bytes()), 3, 1 << 10, 3);
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        let pairs = found.iter().map(|entry| format!("{}={}", text(&entry.key), text(&entry.value)));
        Reply::text(200, pairs.collect::<Vec<_>>().join(" "))
    }
}

raftlet_machine::export!(Ranges);
