//! A seeded model test of the invariants in `tasks.rs`, with tasks of any size, full stores, elections, rollbacks to
//! release 0.3.0, and workers that crash, hang and restart. `wit/js/tests/tasks-model.test.js` is the same test.
//!
//! To repeat a run, set `RAFTLET_SEED` to the seed that it has printed.

mod released;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};

use proptest::prelude::RngExt as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::worker::{Claimed, ClaimedTask};
use super::*;
use crate::guest::{Answer, KeyRange, TestHost};

const ATTEMPTS_MAX: u32 = 2;
const LEASE_MS: u64 = 9_000;
const TIMEOUT_MS: u64 = 40_000;
const SLOTS: usize = 4;
const JOBS: Tasks<Box<RawValue>> = Tasks::new("/jobs")
    .max_attempts(ATTEMPTS_MAX)
    .lease(Duration::from_millis(LEASE_MS))
    .timeout(Duration::from_millis(TIMEOUT_MS));

fn router() -> Router {
    let add = async |mut store: Store, ctx: Context, Json(data): Json<String>| {
        JOBS.add(&mut store, &ctx, &RawValue::from_string(data).unwrap())
    };
    let done = async |mut store: Store, task: Task<Box<RawValue>>| {
        assert!(!store.set(format!("done/{}", task.id).as_bytes(), b""), "a result was handled twice");
        task.data.get().to_owned()
    };
    Router::new()
        .route("/add", post(add))
        .route("/cancel", post(async |mut store: Store, Json(id): Json<String>| Json(JOBS.cancel(&mut store, &id))))
        .route("/released/add", post(released::add))
        .route("/released/work", post(released::work))
        .merge(JOBS.router(done))
}

crate::serve!(router);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    Succeeds,
    FailsOnce,
    Fails,
    Crashes,
    Hangs,
}

struct Expected {
    kind: Kind,
    data: String,
    /// Its reported failures, its timeouts, and the crashes of workers that ran nothing else.
    own_failures: u32,
    /// Release 0.3.0 forgets that a task is isolated, so it may get extra attempts.
    was_rolled_back: bool,
    is_removed: bool,
}

#[derive(Default)]
struct Worker {
    /// With the time of the claim.
    running: Vec<(ClaimedTask, u64)>,
    is_alone: bool,
    /// The last claim was empty, so it waits until the response of `/next` differs from `known_next`.
    is_waiting: bool,
    known_next: String,
}

struct Model {
    rng: TestRng,
    host: TestHost<Service>,
    tasks: BTreeMap<String, Expected>,
    workers: [Worker; 3],
    /// The tasks of crashed workers, whose reports may still be in flight.
    abandoned: Vec<ClaimedTask>,
    is_full: bool,
}

impl Model {
    fn below(&mut self, end: usize) -> usize {
        self.rng.random_range(0..end)
    }

    fn store_bytes(&self) -> usize {
        let entries = self.host.store().scan(&KeyRange::all(), u32::MAX, u32::MAX);
        entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum()
    }

    /// Sends a command. In a full store, other writers take whatever space a command frees.
    fn post(&mut self, target: &str, body: Value) -> Answer {
        let quota = self.is_full.then(|| self.store_bytes() + self.below(2) * self.below(200));
        self.host.settings.clear();
        self.host.settings.extend(quota.map(|max| ("raftlet:room".into(), format!("{}/{max}", self.store_bytes()))));
        let response = self.host.call(&format!("POST {target}"), body);
        assert!(matches!(response.status(), 200 | 409 | 410), "{target}: {}", response.text());
        assert!(quota.is_none_or(|quota| self.store_bytes() <= quota), "{target} needs space in a full store");
        response
    }

    fn add(&mut self) {
        use Kind::*;
        let kind = [Succeeds, Succeeds, Succeeds, Succeeds, FailsOnce, Fails, Crashes, Hangs][self.below(8)];
        let data = match self.below(40) {
            0 => format!("\"{}\"", "x".repeat(200_000 + self.below(400_000))),
            1..8 => format!("\"{}\"", "é".repeat(8_000 + self.below(400))),
            8..11 => "[".repeat(500) + &"]".repeat(500),
            11..16 => r#"{"data":18446744073709551615,"attempts":7,"error":",\"attempts\":"}"#.into(),
            _ => self.below(1_000).to_string(),
        };
        let target = if self.below(3) == 0 { "/released/add" } else { "/add" };
        let id = self.post(target, json!(data)).text();
        let task = Expected { kind, data, own_failures: 0, was_rolled_back: false, is_removed: false };
        assert!(self.tasks.insert(id, task).is_none());
    }

    /// Claims like a real worker, so that a lost wake-up stalls the queue.
    fn claim(&mut self, at: usize) {
        let worker = &mut self.workers[at];
        let running = worker.running.len();
        if running == SLOTS || worker.is_alone && running > 0 {
            return;
        }
        if worker.is_waiting {
            let next = self.host.call("GET /jobs/next", ()).text();
            if std::mem::replace(&mut worker.known_next, next.clone()) == next || next == "null" {
                return;
            }
        }
        let body = self.post("/jobs/claim", json!({ "most": SLOTS - running, "running": running })).0.body;
        let Claimed { tasks } = serde_json::from_slice(&body).unwrap();
        let fields: BTreeMap<&str, &RawValue> = serde_json::from_slice(&body).unwrap();
        let [alone, drain] = ["alone", "drain"].map(|name| fields[name].get() == "true");
        assert!(tasks.len() <= SLOTS - running && (tasks.len() == 1 || body.len() < 520 << 10), "a claim is too large");
        assert!(!alone || tasks.len() + running == 1);
        (self.workers[at].is_alone, self.workers[at].is_waiting) = (alone, tasks.is_empty() && !drain);
        for task in tasks {
            let expected = &self.tasks[&task.id];
            assert!(!expected.is_removed && task.data.get() == expected.data, "{} has changed", task.id);
            assert!(expected.own_failures < ATTEMPTS_MAX || expected.was_rolled_back, "{} runs too often", task.id);
            let mut held = self.workers.iter().flat_map(|worker| &worker.running);
            assert!(held.all(|(other, _)| other.id != task.id), "two live workers hold {}", task.id);
            self.workers[at].running.push((task, self.host.context.time_ms));
        }
    }

    fn report_result(&mut self, task: &ClaimedTask) {
        let response = self.post(&format!("/jobs/{}/done?claim={}", task.id, task.claim), json!("ok"));
        let expected = self.tasks.get_mut(&task.id).unwrap();
        assert_eq!(response.status(), if expected.is_removed { 410 } else { 200 });
        assert!(expected.is_removed || response.text() == expected.data);
        expected.is_removed = true;
    }

    /// Lets one of a worker's tasks reach its end.
    fn execute(&mut self, at: usize) {
        let which = self.below(SLOTS);
        let Some((task, _)) = self.workers[at].running.get(which) else { return };
        let expected = self.tasks.get_mut(&task.id).unwrap();
        match (expected.kind, expected.own_failures) {
            (Kind::Hangs, _) => {}
            (Kind::Crashes, _) => self.crash(at),
            (Kind::Fails, _) | (Kind::FailsOnce, 0) => {
                expected.own_failures += 1;
                let (task, _) = self.workers[at].running.remove(which);
                let error = "é\n\"😀".repeat(self.below(400));
                self.post(&format!("/jobs/{}/failed?claim={}", task.id, task.claim), json!({ "error": error }));
            }
            (Kind::Succeeds | Kind::FailsOnce, _) => {
                let (task, _) = self.workers[at].running.remove(which);
                self.report_result(&task);
            }
        }
    }

    fn crash(&mut self, at: usize) {
        let Worker { running, is_alone, .. } = std::mem::take(&mut self.workers[at]);
        for (task, _) in running {
            self.tasks.get_mut(&task.id).unwrap().own_failures += u32::from(is_alone);
            self.abandoned.push(task);
        }
    }

    fn shut_down(&mut self, at: usize) {
        for (task, _) in std::mem::take(&mut self.workers[at]).running {
            self.post(&format!("/jobs/{}/release?claim={}", task.id, task.claim), Value::Null);
        }
    }

    /// Advances the clock by a third of a lease, and renews all leases.
    fn tick(&mut self) {
        let idle = self.host.call("GET /jobs/next", ());
        self.host.advance(Duration::from_millis(LEASE_MS / 3));
        let now = self.host.context.time_ms;
        if idle.text() == "null" && self.host.call("GET /jobs/next", ()).text() != "null" {
            assert!(idle.header(crate::CHANGES_AT).is_some_and(|ms| ms.parse::<u64>().unwrap() <= now), "no wake-up");
        }
        for at in 0..self.workers.len() {
            let mut running = std::mem::take(&mut self.workers[at].running);
            let held = running.iter().map(|(task, _)| json!({ "id": task.id, "claim": task.claim })).collect();
            let lost: Vec<String> = serde_json::from_value(self.post("/jobs/renew", held).json()).unwrap();
            for (task, began_ms) in running.extract_if(.., |(task, _)| lost.contains(&task.id)) {
                let expected = self.tasks.get_mut(&task.id).unwrap();
                assert!(expected.is_removed || now - began_ms > TIMEOUT_MS, "a live worker has lost {}", task.id);
                expected.own_failures += 1;
            }
            self.workers[at].running = running;
        }
    }

    /// Release 0.3.0 runs for a while. It checks the store, and claims, fails or completes the due tasks.
    fn roll_back(&mut self) {
        (0..self.workers.len()).for_each(|at| self.crash(at));
        self.is_full = false;
        let seed = self.below(1_000);
        let changed = self.post("/released/work", json!(seed)).json();
        for (id, is_removed) in serde_json::from_value::<Vec<(String, bool)>>(changed).unwrap() {
            let expected = self.tasks.get_mut(&id).unwrap();
            (expected.is_removed, expected.was_rolled_back) = (is_removed, true);
            // It counts every attempt, also an unfinished earlier one.
            expected.own_failures += 2;
        }
    }

    fn step(&mut self) {
        let at = self.below(self.workers.len());
        match self.below(100) {
            0..12 if !self.is_full => self.add(),
            0..40 => self.claim(at),
            40..76 => self.execute(at),
            76..88 => self.tick(),
            88..90 => self.crash(at),
            90..92 => self.shut_down(at),
            92..95 => self.is_full = !self.is_full,
            95 => {
                // There is no leader for a while, and a claim arrives before the renewals.
                self.host.advance(Duration::from_millis(LEASE_MS * 2));
                self.host.context.leading_since_ms = self.host.context.time_ms;
                self.claim(at);
            }
            96 => self.roll_back(),
            97 => {
                let which = self.below(self.tasks.len() + 1);
                let Some(id) = self.tasks.keys().nth(which).cloned() else { return };
                let was_removed = std::mem::replace(&mut self.tasks.get_mut(&id).unwrap().is_removed, true);
                assert_eq!(self.post("/cancel", json!(id)).json(), !was_removed);
            }
            _ => self.abandoned.pop().iter().for_each(|task| self.report_result(task)),
        }
    }

    /// The IDs on all pages of a list.
    fn list(&mut self, path: &str) -> Vec<String> {
        #[derive(Deserialize)]
        struct Item {
            id: String,
        }
        #[derive(Deserialize)]
        struct Page {
            items: Vec<Item>,
            next: Option<String>,
        }
        let (mut ids, mut after) = (Vec::new(), Some(String::new()));
        while let Some(cursor) = after {
            let body = self.host.call(&format!("GET {path}?limit=5&after={cursor}"), ()).0.body;
            let Page { items, next } = serde_json::from_slice(&body).unwrap();
            ids.extend(items.into_iter().map(|item| item.id));
            after = next;
        }
        ids
    }

    /// One worker is left, and only tasks make it crash.
    fn finish(&mut self) {
        (1..self.workers.len()).for_each(|at| self.crash(at));
        for round in 0.. {
            if round % 20 == 0 && self.list("/jobs").is_empty() {
                break;
            }
            assert!(round < 2_000, "the queue has stalled");
            self.claim(0);
            (0..SLOTS).for_each(|_| self.execute(0));
            self.tick();
        }
        let failed = self.list("/jobs/failed");
        for (id, task) in &self.tasks {
            assert_ne!(task.is_removed, failed.contains(id), "{id} must be either done or failed");
            assert!(task.is_removed || task.own_failures >= ATTEMPTS_MAX, "{id} ({:?}) has failed unfairly", task.kind);
        }
        released::tasks(self.host.store());
    }
}

#[test]
fn a_queue_keeps_its_invariants() {
    let fixed_seed = std::env::var("RAFTLET_SEED").ok().map(|seed| seed.parse::<u64>().expect("a number"));
    for run in 0..fixed_seed.map_or(20, |_| 1) {
        let seed = fixed_seed.unwrap_or_else(|| RandomState::new().hash_one(run));
        println!("RAFTLET_SEED={seed}");
        let mut host = TestHost::<Service>::default();
        (host.caller, host.context.time_ms) = (Some("worker".repeat(10)), 1_800_000_000_000);
        let rng = TestRng::from_seed(RngAlgorithm::ChaCha, &seed.to_le_bytes().repeat(4));
        let (tasks, workers, abandoned) = Default::default();
        let mut model = Model { rng, host, tasks, workers, abandoned, is_full: false };
        (0..400).for_each(|_| model.step());
        model.finish();
    }
}
