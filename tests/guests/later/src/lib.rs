//! Schedules requests, and counts how often each one runs.
//!
//! | request | what it does |
//! |---|---|
//! | `POST /later/{n}?ms=` | schedules a request that increments the counter `n` |
//! | `POST /fail?ms=` | schedules a request that fails with 409 |
//! | `GET /total` | how many counters there are, and the highest of them |
//! | `GET /late` | by how many ms the requests were late: the median, the 99th percentile, the most. Time without a leader doesn't count |

use std::time::Duration;

use raftlet_machine::guest::{Context, KeyRange, Machine, Schedule, Store, StoreView};
use raftlet_machine::{ArchivedRequest, Method, Reply, Request, SCHEDULED};

struct Later;

impl Machine for Later {
    const NAME: &'static str = "later";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");

    fn apply(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        let delay =
            request.parameter("ms").and_then(Result::ok).and_then(|ms| String::from_utf8(ms).ok()?.parse().ok());
        let delay = Duration::from_millis(delay.unwrap_or(0));
        let mut schedule = Schedule::new(ctx, store);
        match request.path().split_once('/').map(|(_, path)| path.split_once('/').unwrap_or((path, ""))) {
            Some(("later", name)) => {
                let due = ctx.time_ms + delay.as_millis() as u64;
                schedule.at(due, Request::new(Method::Post, &format!("/count/{name}/{due}")));
                Reply::text(200, "later")
            }
            Some(("fail", _)) => {
                schedule.after(delay, Request::new(Method::Post, "/no-luck"));
                Reply::text(200, "later")
            }
            Some(("count", name)) if request.header(SCHEDULED).is_some() => {
                let (name, due) = name.split_once('/').expect("it was made here");
                let due: u64 = due.parse().expect("it was made here");
                let late = ctx.time_ms - due.max(ctx.leading_since_ms).min(ctx.time_ms);
                let count = store.get(name.as_bytes()).map_or(0, |count| count[0]) + 1;
                store.set(name.as_bytes(), &[&[count][..], &(late as u32).to_le_bytes()].concat());
                Reply::status(204)
            }
            Some(("no-luck", _)) => Reply::text(409, "no luck"),
            _ => Reply::not_found(),
        }
    }

    fn query(_: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        let counts = store.scan(&KeyRange::all(), 10_000, 1 << 20);
        if request.path() == "/late" {
            let late = |value: &[u8]| u32::from_le_bytes(value[1..].try_into().expect("four bytes"));
            let mut late: Vec<u32> = counts.iter().map(|entry| late(&entry.value)).collect();
            late.sort_unstable();
            let part = |percent| late.get(late.len() * percent / 100).or(late.last()).copied().unwrap_or(0);
            return Reply::text(200, format_args!("{} {} {}", part(50), part(99), part(100)));
        }
        let most = counts.iter().map(|entry| entry.value[0]).max().unwrap_or(0);
        Reply::text(200, format_args!("{} {most}", counts.len()))
    }
}

raftlet_machine::export!(Later);
