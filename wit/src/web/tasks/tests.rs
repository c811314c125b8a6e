use std::time::Duration;

use axum::http::StatusCode;
use serde_json::{Value, json};

use super::worker::ClaimedTask;
use super::*;
use crate::guest::{Answer, KeyRange, TestHost};

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(10);
const MAIL: Tasks<String> = Tasks::new("/mail").max_attempts(3).lease(LEASE).backoff(SECOND, Duration::from_secs(60));

async fn send(mut store: Store, ctx: Context, texts: Json<Vec<String>>) -> Json<Vec<String>> {
    Json(texts.iter().map(|text| MAIL.add(&mut store, &ctx, text)).collect())
}

async fn sent(mut store: Store, Task { data, .. }: Task<String>, Json(by): Json<String>) -> Result<(), Problem> {
    let times = store.get(data.as_bytes()).map_or(0, |times| times.len());
    store.set(data.as_bytes(), &vec![b'x'; times + 1]);
    if by == "nobody" { Err(Problem::conflict("nobody sends nothing")) } else { Ok(()) }
}

async fn unsend(mut store: Store, Path(id): Path<String>) -> StatusCode {
    if MAIL.cancel(&mut store, &id) { StatusCode::NO_CONTENT } else { StatusCode::NOT_FOUND }
}

fn router() -> Router {
    let damage = async |mut store: Store, Json((id, value)): Json<(String, Option<String>)>| {
        let key = format!("raftlet-tasks\0/mail\0{id}\0").into_bytes();
        assert!(if let Some(value) = value { store.set(&key, value.as_bytes()) } else { store.delete(&key) });
    };
    Router::new()
        .route("/damage", post(damage))
        .route("/send", post(send))
        .route("/unsend/{id}", post(unsend))
        .merge(MAIL.router(sent))
}

crate::serve!(router);

struct Shop(TestHost<Service>);

impl Shop {
    fn with(texts: &[&str]) -> (Shop, Vec<String>) {
        let mut host = TestHost::<Service>::default();
        let ids = host.call("POST /send", texts).json();
        (Shop(host), serde_json::from_value(ids).unwrap())
    }

    fn claim(&mut self, worker: &str, most: usize) -> Vec<ClaimedTask> {
        self.0.caller = Some(worker.into());
        let claimed = self.0.call("POST /mail/claim", json!({ "most": most }));
        serde_json::from_value(claimed.json()["tasks"].take()).unwrap()
    }

    fn done(&mut self, task: &ClaimedTask) -> u16 {
        self.0.call(&format!("POST /mail/{}/done", task.id), "me").status()
    }

    /// `action`: failed, release
    fn report(&mut self, task: &ClaimedTask, action: &str) -> Answer {
        let by = &task.claim;
        self.0.call(&format!("POST /mail/{}/{action}?claim={by}", task.id), json!({ "error": "no route" }))
    }

    fn next(&mut self) -> Answer {
        self.0.call("GET /mail/next", ())
    }

    /// How often the handler has written that this was sent.
    fn sent(&self, text: &str) -> usize {
        self.0.store().get(text.as_bytes()).map_or(0, |times| times.len())
    }
}

fn texts(tasks: &[ClaimedTask]) -> Vec<&str> {
    tasks.iter().map(|task| task.data.get().trim_matches('"')).collect()
}

#[test]
fn workers_share_tasks_and_the_oldest_come_first() {
    let (mut shop, ids) = Shop::with(&["a", "b", "c", "d", "e"]);
    assert!(ids.is_sorted() && ids.iter().all(|id| id.len() == 32), "{ids:?}");
    let (one, two) = (shop.claim("one", 2), shop.claim("two", 2));
    assert_eq!((texts(&one), texts(&two)), (vec!["a", "b"], vec!["c", "d"]));
    assert_eq!(texts(&shop.claim("one", 100)), ["e"]);
    assert_eq!(shop.claim("two", 100).len(), 0);
    assert_eq!(shop.next().json(), Value::Null);
    assert_eq!((shop.done(&one[0]), shop.sent("a")), (200, 1));
    let open = shop.0.call("GET /mail", ()).json();
    assert_eq!(open["items"].as_array().unwrap().len(), 4);
    assert_eq!(open["items"][1]["worker"], "two");
    assert_eq!(<Service as crate::guest::Machine>::routes().len(), 12);
}

#[test]
fn expired_lease_requeues_task_and_first_result_wins() {
    let (mut shop, ids) = Shop::with(&["a"]);
    let lost = shop.claim("one", 1).remove(0);
    shop.0.advance(LEASE - SECOND);
    assert!(shop.claim("two", 1).is_empty());
    let until = shop.next().header("raftlet-changes-at").unwrap().to_owned();
    assert_eq!(until, shop.0.context.time_ms.saturating_add(1_000).to_string());
    shop.0.advance(SECOND);
    assert_eq!(shop.next().json()["id"], ids[0]);
    let again = shop.claim("two", 1).remove(0);
    assert_eq!((&again.id, again.attempts), (&lost.id, 2));
    // Only the present holder can say what is to become of it.
    assert_eq!((shop.report(&lost, "failed").status(), shop.report(&lost, "release").status()), (409, 409));
    assert_eq!((shop.done(&again), shop.done(&lost)), (200, 410));
    assert_eq!(shop.sent("a"), 1);
    assert_eq!(shop.report(&lost, "failed").status(), 410);
}

#[test]
fn a_renewed_lease_lasts_longer() {
    let (mut shop, _) = Shop::with(&["a", "b"]);
    let held = shop.claim("one", 2);
    for _ in 0..5 {
        shop.0.advance(LEASE / 2);
        let renewed = shop.0.call("POST /mail/renew", json!([{ "id": held[0].id, "claim": held[0].claim }]));
        assert_eq!(renewed.json(), json!([]));
    }
    let taken = shop.claim("two", 2);
    assert_eq!(texts(&taken), ["b"]);
    let held: Vec<Value> = held.iter().map(|task| json!({ "id": task.id, "claim": task.claim })).collect();
    assert_eq!(shop.0.call("POST /mail/renew", held).json(), json!([taken[0].id]));
}

#[test]
fn no_lease_ends_while_there_is_no_leader() {
    let (mut shop, _) = Shop::with(&["a"]);
    shop.claim("one", 1);
    shop.0.advance(LEASE * 3);
    shop.0.context.leading_since_ms = shop.0.context.time_ms;
    assert!(shop.claim("two", 1).is_empty());
    let until = shop.0.context.time_ms + LEASE.as_millis() as u64;
    assert_eq!(shop.next().header("raftlet-changes-at"), Some(&*until.to_string()));
    shop.0.advance(LEASE);
    assert_eq!(shop.claim("two", 1).len(), 1);
}

#[test]
fn failed_task_is_retried_with_backoff_until_attempts_run_out() {
    let (mut shop, ids) = Shop::with(&["a"]);
    for pause in [SECOND, SECOND * 2] {
        let task = shop.claim("one", 1).remove(0);
        assert_eq!(shop.report(&task, "failed").status(), 200);
        shop.0.advance(pause - Duration::from_millis(1));
        assert!(shop.claim("one", 1).is_empty());
        shop.0.advance(Duration::from_millis(1));
    }
    // Only the third expiry counts, when the task has run alone.
    for _ in 0..3 {
        assert_eq!(shop.claim("one", 1).len(), 1);
        shop.0.advance(LEASE);
    }
    assert_eq!(shop.0.call("GET /mail/failed", ()).json()["items"], json!([]));
    assert!(shop.claim("one", 1).is_empty());
    shop.0.advance(Duration::from_secs(3_600));
    assert!(shop.claim("one", 1).is_empty());
    let failed = shop.0.call("GET /mail/failed", ()).json()["items"][0].clone();
    assert_eq!((&failed["id"], &failed["attempts"]), (&json!(ids[0]), &json!(5)));
    assert!(failed["error"].as_str().unwrap().contains("lease"), "{failed}");
    assert_eq!(shop.0.call(&format!("POST /mail/{}/retry", ids[0]), ()).status(), 200);
    let again = shop.claim("one", 1).remove(0);
    assert_eq!((&again.id, again.attempts), (&ids[0], 1));
    assert_eq!(shop.0.call(&format!("POST /mail/{}/retry", ids[0]), ()).status(), 409);
}

#[test]
fn result_and_task_removal_are_atomic() {
    let (mut shop, ids) = Shop::with(&["a"]);
    let task = shop.claim("one", 1).remove(0);
    let rejected = shop.0.call(&format!("POST /mail/{}/done", ids[0]), "nobody");
    assert_eq!((rejected.status(), shop.sent("a")), (409, 0));
    assert_eq!((shop.done(&task), shop.done(&task), shop.sent("a")), (200, 410, 1));
}

#[test]
fn released_task_is_claimable_and_cancelled_task_is_gone() {
    let (mut shop, ids) = Shop::with(&["a", "b"]);
    let task = shop.claim("one", 1).remove(0);
    assert_eq!(shop.report(&task, "release").status(), 200);
    assert_eq!(shop.claim("two", 2).len(), 2);
    assert_eq!(shop.0.call(&format!("POST /unsend/{}", ids[1]), ()).status(), 204);
    assert_eq!(shop.0.call(&format!("POST /mail/{}/done", ids[1]), "two").status(), 410);
    assert_eq!(shop.sent("b"), 0);
}

#[test]
fn anonymous_callers_cannot_use_queue() {
    let (Shop(mut host), ids) = Shop::with(&["a"]);
    host.caller = None;
    let own =
        ["done", "failed?claim=1", "release?claim=1", "retry"].map(|action| format!("POST /mail/{}/{action}", ids[0]));
    let others = ["GET /mail", "GET /mail/next", "GET /mail/failed", "POST /mail/claim", "POST /mail/renew"];
    for line in others.into_iter().chain(own.iter().map(|line| &**line)) {
        assert_eq!(host.call(line, json!({ "most": 1, "error": "" })).status(), 401, "{line}");
    }
    assert_eq!(host.work("/mail", |task: Task<String>| if task.attempt == 1 { Err("busy") } else { Ok("me") }), 1);
    assert_eq!(host.caller, None);
    host.advance(SECOND);
    assert_eq!(host.work("/mail", |_: Task<String>| Ok::<_, String>("me")), 1);
}

#[test]
fn damaged_tasks_are_listed_as_failed() {
    let (mut shop, ids) = Shop::with(&["a", "b", "c"]);
    shop.0.caller = Some("operator".into());
    assert_eq!(shop.0.call("POST /damage", json!([ids[0], "{"])).status(), 200);
    assert_eq!(shop.0.call("POST /damage", json!([ids[1], null])).status(), 200);
    assert_eq!(shop.0.work("/mail", |_: Task<String>| Ok::<_, String>("me")), 1);
    let failed = shop.0.call("GET /mail/failed", ()).json()["items"].take();
    assert!(failed[0]["id"] == ids[0] && failed[0]["error"].as_str().unwrap().contains("damaged"), "{failed}");
    assert_eq!(shop.0.call(&format!("POST /unsend/{}", ids[0]), ()).status(), 204);
    assert_eq!(shop.0.store().count(&KeyRange::prefix(b"raftlet-")), 0);
}

#[test]
fn large_tasks_are_claimed_and_listed_in_parts_and_renewed_without_copying() {
    let (mut shop, _) = Shop::with(&["small"]);
    for _ in 0..6 {
        shop.0.call("POST /send", ["x".repeat(1 << 20)]);
    }
    let small = shop.claim("one", 16);
    assert_eq!((small.len(), shop.done(&small[0])), (1, 200));
    let held = shop.claim("one", 16);
    assert_eq!(held.len(), 1);
    let records = |shop: &Shop| shop.0.store().scan(&KeyRange::prefix(b"raftlet-tasks\0"), 1, 1).remove(0).value;
    let before = records(&shop);
    shop.0.advance(SECOND);
    assert_eq!(shop.0.call("POST /mail/renew", json!([{ "id": held[0].id, "claim": held[0].claim }])).text(), "[]");
    assert!(records(&shop) == before);
    let first = shop.0.call("GET /mail", ()).json();
    let rest = shop.0.call(&format!("GET /mail?after={}", first["next"].as_str().unwrap()), ()).json();
    assert_eq!([&first, &rest].map(|page| page["items"].as_array().unwrap().len()), [4, 2]);
    assert_eq!(rest["items"][1]["due_ms"], json!((SECOND + LEASE).as_millis()));
}

#[test]
fn a_task_does_not_grow_beyond_a_lowered_limit_on_values() {
    let (mut shop, _) = Shop::with(&["a"]);
    let largest = |shop: &Shop| {
        let entries = shop.0.store().scan(&crate::guest::KeyRange::all(), u32::MAX, u32::MAX);
        entries.iter().map(|entry| entry.value.len()).max().unwrap()
    };
    let bytes_max = largest(&shop) + 10;
    shop.0.settings.insert("raftlet:sizes".into(), format!("4096/{bytes_max}"));
    let task = shop.claim("one", 1).remove(0);
    shop.0.call(&format!("POST /mail/{}/failed?claim={}", task.id, task.claim), json!({ "error": "e".repeat(900) }));
    shop.0.advance(SECOND);
    assert_eq!((shop.claim("one", 1).len(), largest(&shop)), (1, bytes_max));
}
