//! Services with mistakes that are easily made. Each must be found with any seed, and told in few lines.

use std::cell::{Cell, OnceCell};
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;
use crate::web::prelude::*;

const SEEDS: Range<u64> = 0..5;

/// The lines of the test that shows it, and what is wrong.
fn failures<M: Machine>(
    host: &TestHost<M>,
    requests: &[&str],
    mut invariant: impl FnMut(&mut TestHost<M>),
) -> Vec<(Vec<String>, String)> {
    let failure = |seed| {
        let failure =
            host.find_failure(requests, &mut invariant, seed).unwrap_or_else(|| panic!("seed {seed} finds nothing"));
        println!("seed {seed}: {failure}\n");
        let (code, reason) = failure.split_once(":\n\n").unwrap().1.split_once("\n\n").unwrap();
        (code.lines().map(|line| line.trim().to_owned()).collect(), reason.to_owned())
    };
    SEEDS.map(failure).collect()
}

#[derive(Debug, Serialize, Deserialize)]
struct Seat {
    number: u32,
    customer: String,
    held_until_ms: u64,
    is_sold: bool,
}

impl Record for Seat {
    const TABLE: &'static str = "seats";
    type Key = u32;

    fn key(&self) -> u32 {
        self.number
    }
}

#[derive(Deserialize)]
struct By {
    customer: String,
}

type SeatParams = (Path<u32>, Query<By>);

async fn hold(
    (mut store, ctx, mut schedule): (Store, Context, Schedule),
    (Path(number), Query(By { customer })): SeatParams,
) -> Result<Json<Seat>, Problem> {
    if store.load::<Seat>(number).is_some_and(|seat| seat.is_sold || seat.held_until_ms > ctx.time_ms) {
        return Err(Problem::conflict("this seat is taken"));
    }
    let seat = Seat { number, customer, held_until_ms: ctx.time_ms + 120_000, is_sold: false };
    store.save(&seat)?;
    schedule.at(seat.held_until_ms, Request::new(Method::Delete, &format!("/seats/{number}")));
    Ok(Json(seat))
}

/// Forgets that the hold may have ended, and somebody else may have the seat.
async fn buy(mut store: Store, (Path(number), Query(By { customer })): SeatParams) -> Result<Json<Seat>, Problem> {
    let seat = Seat { customer, is_sold: true, ..store.require(number)? };
    store.save(&seat)?;
    Ok(Json(seat))
}

async fn free(_: Scheduled, mut store: Store, Path(number): Path<u32>) {
    if store.load::<Seat>(number).is_some_and(|seat| !seat.is_sold) {
        store.remove::<Seat>(number);
    }
}

mod seats {
    use super::*;

    fn router() -> Router {
        Router::new().route("/seats/{number}", post(hold).put(buy).delete(free))
    }

    crate::serve!(router);
}

const SEATS: [&str; 2] = ["POST /seats/{1-3}?customer={ann|bob}", "PUT /seats/{1-3}?customer={ann|bob}"];

#[test]
fn finds_seat_sold_twice() {
    let host = TestHost::<seats::Service>::default();
    let bought_stays = |host: &mut TestHost<seats::Service>| {
        for (line, response) in host.history().iter().filter(|(line, _)| line.starts_with("PUT")) {
            let Some(bought) = response.as_ref().filter(|response| response.status() == 200) else { continue };
            let seat: Seat = host.store().load(bought.json()["number"].as_u64().unwrap() as u32).unwrap();
            assert!(line.ends_with(&seat.customer), "{line}, but now {} has it", seat.customer);
        }
    };
    for (code, reason) in failures(&host, &SEATS, bought_stays) {
        assert_eq!(code.len(), 3, "hold, buy, buy");
        assert!(code.iter().all(|line| line.ends_with("// 200")));
        assert!(reason.contains("but now") && reason.contains("tests.rs:"), "{reason}");
    }
}

#[test]
fn finds_bug_caused_by_late_schedule() {
    let host = TestHost::<seats::Service>::default();
    let holds_end = |host: &mut TestHost<seats::Service>| {
        let is_over = |seat: &Seat| !seat.is_sold && seat.held_until_ms < host.context.time_ms;
        assert!(!host.store().list::<Seat>().all().iter().any(is_over), "a hold is over, and still there");
    };
    for (code, _) in failures(&host, &SEATS[..1], holds_end) {
        let wait = "host.context.time_ms += 300000; // 5 minutes later, and scheduled requests are late";
        assert_eq!(code, [r#"host.call("POST /seats/1?customer=ann", ()); // 200"#, wait]);
    }
}

mod tickets {
    use super::*;

    async fn buy(mut store: Store, ctx: Context) -> String {
        store.set(&ctx.command_number.to_be_bytes(), b"");
        "sold".into()
    }

    fn router() -> Router {
        Router::new().route("/tickets", post(buy))
    }

    crate::serve!(router);
}

#[test]
fn only_idempotency_key_prevents_duplicates() {
    let host = TestHost::<tickets::Service>::default();
    let nobody_has_more = |host: &mut TestHost<tickets::Service>| {
        let sold = host.store().scan(&crate::guest::KeyRange::all(), 1_000, u32::MAX).len();
        assert!(sold <= host.history().len(), "{sold} tickets are sold");
    };
    for (code, reason) in failures(&host, &["POST /tickets"], nobody_has_more) {
        let call = r#"host.call("POST /tickets", ()); // 200"#;
        assert_eq!(code, [call.to_owned(), format!("{call}, sent twice")]);
        assert!(reason.starts_with("2 tickets are sold"), "{reason}");
    }
    for seed in SEEDS {
        let with_key = ["POST /tickets\nidempotency-key:"];
        assert_eq!(host.find_failure(&with_key, nobody_has_more, seed), None);
    }
}

mod forgetful {
    use super::*;

    static SOLD: AtomicU64 = AtomicU64::new(0);

    thread_local! {
        static PRICE: OnceCell<String> = const { OnceCell::new() };
        static LAST: Cell<u64> = const { Cell::new(0) };
    }

    async fn sell() -> String {
        SOLD.fetch_add(1, Relaxed).to_string()
    }

    async fn set(mut store: Store, price: String) {
        store.set(b"price", price.as_bytes());
    }

    async fn price(store: Store) -> String {
        let read = || String::from_utf8(store.get(b"price").unwrap_or_default()).unwrap();
        PRICE.with(|price| price.get_or_init(read).clone())
    }

    async fn note(mut store: Store, ctx: Context) {
        store.set(b"last", &LAST.replace(ctx.command_number).to_be_bytes());
    }

    async fn fail() {
        panic!("this isn't written yet");
    }

    fn router() -> Router {
        let router = Router::new().route("/sold", post(sell)).route("/price", get(price).put(set));
        router.route("/note", post(note)).route("/fail", get(fail))
    }

    crate::serve!(router);
}

#[test]
fn finds_hidden_state_and_panics_without_invariant() {
    let host = TestHost::<forgetful::Service>::default();
    for (requests, lines, expected) in [
        (&["POST /sold"][..], 1, "outside the store"),
        (&["PUT /price {1-2}", "GET /price"], 2, "GET /price returned"),
        (&["POST /note"], 1, "produced different data"),
        (&["GET /fail"], 1, "the module panicked: this isn't written yet (wit/src/guest/simulation/tests.rs:"),
    ] {
        for (code, reason) in failures(&host, requests, |_| {}) {
            assert!(code.len() <= lines && reason.contains(expected), "{reason}");
        }
    }
}

mod polite {
    use super::*;

    async fn greet(caller: Option<Caller>, headers: axum::http::HeaderMap) -> String {
        let has_cookie = headers.contains_key("cookie");
        let name = caller.map_or("you".to_owned(), |Caller(name)| name);
        assert!(name != "bob" && !has_cookie, "{name} isn't welcome");
        name
    }

    fn router() -> Router {
        Router::new().route("/", get(greet)).route("/in", post(async || [("set-cookie", "a=b")]))
    }

    crate::serve!(router, headers = ["cookie"]);
}

#[test]
fn template_selects_browser_and_caller() {
    let mut host = TestHost::<polite::Service>::default();
    host.browser("ann").call("POST /in", ());
    for (code, _) in failures(&host, &["{cid|ann}: GET /"], |_| {}) {
        assert_eq!(code, [r#"host.browser("ann").call("GET /", ()); // 500"#]);
    }
    for (code, _) in failures(&host, &["GET /\nraftlet-caller: {ann|bob}"], |_| {}) {
        assert_eq!(code, [r#"host.caller = Some("bob".into());"#, r#"host.call("GET /", ()); // 500"#]);
    }
}

mod newer {
    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Priced {
        number: u32,
        is_sold: bool,
        price: u32,
    }

    impl Record for Priced {
        const TABLE: &'static str = Seat::TABLE;
        type Key = u32;

        fn key(&self) -> u32 {
            self.number
        }
    }

    /// Forgets the seats that are held.
    fn migrate(_: u32, cursor: &[u8], store: &mut Store) -> Result<Option<Vec<u8>>, String> {
        store.convert(cursor, |seat: Seat| {
            assert!(seat.is_sold, "seat {} isn't sold", seat.number);
            Priced { number: seat.number, is_sold: true, price: 0 }
        })
    }

    async fn buy(mut store: Store, Path(number): Path<u32>) -> Result<(), Problem> {
        Ok(store.save(&Priced { number, is_sold: true, price: 10 })?)
    }

    fn router() -> Router {
        Router::new().route("/seats/{number}", post(async || ()).put(buy))
    }

    crate::serve!(router, schema = 2, migrate = migrate);
}

#[test]
fn finds_failing_migration() {
    let host: TestHost<newer::Service> = TestHost::<seats::Service>::default().upgrade().unwrap();
    for (code, reason) in failures(&host, &SEATS, |_| {}) {
        let upgrade = "let mut host: TestHost<Service> = host.upgrade().unwrap(); // new version";
        assert_eq!(code, [r#"host.call("POST /seats/1?customer=ann", ()); // 200"#, upgrade]);
        assert!(reason.starts_with("The migration to the new version failed: seat 1 isn't sold"), "{reason}");
    }
}

mod clock {
    use super::*;

    async fn tick(mut store: Store, mut schedule: Schedule, ctx: Context) {
        store.set(b"ticks", &ctx.time_ms.to_be_bytes());
        schedule.after(Duration::from_secs(1), Request::new(Method::Post, "/tick"));
    }

    fn router() -> Router {
        Router::new().route("/tick", post(tick))
    }

    crate::serve!(router);
}

#[test]
fn wait_is_bounded_by_scheduled_requests() {
    let few = |host: &mut TestHost<clock::Service>| {
        let events = 2 * u64::from(STEPS_MAX);
        assert!(host.context.first_command <= events * u64::from(DUE_MAX), "{}", host.context.first_command);
    };
    assert_eq!(TestHost::<clock::Service>::default().find_failure(&["POST /tick"], few, 1), None);
}

#[test]
fn correct_service_passes_and_host_is_unchanged() {
    let mut host = TestHost::<tickets::Service>::default();
    host.call("POST /tickets", json!({}));
    host.simulate(&["POST /tickets", "POST /nowhere/{id}"], |host| {
        assert!(host.store().get(&1_u64.to_be_bytes()).is_some())
    });
    assert_eq!(host.store().scan(&crate::guest::KeyRange::all(), 9, u32::MAX).len(), 1);
}
