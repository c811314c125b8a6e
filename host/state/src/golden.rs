//! Compares entry payloads and scheduled requests with the bytes in the logs and snapshots of released versions.

use raftlet_contract::{Method, Request};
use raftlet_entry::testing::{assert_golden, case};
use raftlet_program::schedule::{self, Failed, ScheduleKey, ScheduledRequest};
use raftlet_program::{Access, Caller, Limits};

use crate::idempotency::IdempotencyLimits;
use crate::map::Map;
use crate::overlay::Overlay;
use crate::{Activation, Exposure, ScheduleChange, Step, TokenChange};

const SCHEDULE_KEY: ScheduleKey = ScheduleKey { time_ms: 1_700_000_000_123, number: 4 };

pub fn activation() -> Activation {
    let limits = Limits {
        fuel_per_command: 1_000,
        fuel_per_batch: 2_000,
        fuel_frame: 3_000,
        keys_per_command_max: 4_000,
        memory_bytes_max: 5_000,
        key_bytes_max: 600,
        value_bytes_max: 700,
        reply_bytes_max: 800,
        store_bytes_max: 0,
        counts_depth: false,
    };
    Activation {
        path: "/shop".into(),
        cluster: 0xc1,
        digest: [7; 32],
        bytes: 300,
        limits,
        idempotency: IdempotencyLimits { window_ms: 10, keys_max: 20, bytes_max: 30 },
        settings: vec![1, 2, 3],
        engine: "engine".into(),
    }
}

#[test]
fn payloads_match_golden_bytes() {
    let create = |access| TokenChange::Create([1; 32], Caller::new("ci", access, "/shop/").unwrap());
    let tokens = [Access::Read, Access::Write, Access::Admin].map(create).into_iter().chain([
        TokenChange::Revoke("ci".into()),
        TokenChange::Used(vec![([1; 32], 500)]),
        TokenChange::RevokeInvitation(7, 900),
    ]);
    let schedule = [
        ScheduleChange::Resume,
        ScheduleChange::Run("/shop".into(), SCHEDULE_KEY),
        ScheduleChange::Drop("/".into(), SCHEDULE_KEY),
    ];
    let step = Step { path: "/shop".into(), steps: 300 };
    let modules = [
        case("activation", &activation(), Activation::to_bytes, |bytes| Activation::read(bytes).unwrap()),
        case("step", &step, Step::to_bytes, |bytes| Step::read(bytes).unwrap()),
    ];
    let tokens =
        tokens.map(|change| case("tokens", &change, TokenChange::to_bytes, |bytes| TokenChange::read(bytes).unwrap()));
    let schedule = schedule.map(|change| {
        case("schedule", &change, ScheduleChange::to_bytes, |bytes| postcard::from_bytes(bytes).unwrap())
    });
    assert_golden("payloads", modules.into_iter().chain(tokens).chain(schedule));
}

#[test]
fn activation_with_host_names_matches_golden_bytes() {
    let reach = Exposure::of(&["a.example", "b.example"], true);
    let payload = (activation(), Some(reach));
    let write = |payload: &(Activation, Option<Exposure>)| payload.0.to_payload(payload.1.as_ref());
    let line = case("activation", &payload, write, |bytes| {
        Activation::read_payload(bytes).map(|read| (read.0, read.1)).unwrap()
    });
    assert_golden("activation-2", [line]);
}

#[test]
fn scheduled_requests_match_golden_bytes() {
    let scheduled = |name: &str| {
        let request = Request {
            method: Method::Post,
            path: "/shop/orders".into(),
            query: String::new(),
            headers: Vec::new(),
            body: b"hello".to_vec(),
        };
        ScheduledRequest::new(name.into(), request)
    };
    let mut store = Overlay::new(Map::new());
    let failed = Failed { scheduled: scheduled("failed"), reason: "404 not found".into() };
    schedule::fail(&mut store, SCHEDULE_KEY, &failed);
    // The second one takes the place of the first.
    for time_ms in [5, 1_700_000_000_456] {
        schedule::put(&mut store, time_ms, &scheduled("due"));
    }
    let (map, _) = store.finish();
    let due = ScheduleKey { time_ms: 1_700_000_000_456, number: 1 };
    assert_eq!(schedule::pending(&map).collect::<Vec<_>>(), [(due, scheduled("due"))]);
    assert_eq!(schedule::failed(&map).collect::<Vec<_>>(), [(SCHEDULE_KEY, failed)]);
    let line = |key: &[u8], value: &[u8]| format!("{}: {}", key.escape_ascii(), value.escape_ascii());
    assert_golden("requests-for-later", map.iter().map(|entry| line(entry.key(), entry.value())));
}
