//! A module for the tests of workers: it adds a task (see `worker.mjs`) for each occurrence of a cron pattern.

use std::time::Duration;

use chrono::DateTime;
use croner::Cron;
use raftlet_machine::web::prelude::*;
use raftlet_machine::web::{Task, Tasks};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// `PUT /jobs/{name}` with `{"pattern": "*/5 * * * *", "url": "https://example.com/report"}`
#[derive(Serialize, Deserialize)]
struct Job {
    #[serde(default)]
    name: String,
    /// Minute, hour, day of the month, month, day of the week, in UTC. A sixth field before them names seconds.
    pattern: String,
    url: String,
    #[serde(default)]
    body: Value,
    /// How long a call may take.
    #[serde(default = "half_a_minute")]
    seconds: u32,
    /// The number of completed calls.
    #[serde(default)]
    calls: u64,
    /// The status of the last call.
    #[serde(default)]
    status: Option<u16>,
}

fn half_a_minute() -> u32 {
    30
}

impl Record for Job {
    const TABLE: &'static str = "jobs";
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl Job {
    fn schedule_next(&self, schedule: &mut Schedule, after_ms: u64) -> Result<(), Problem> {
        let pattern: Cron = self.pattern.parse().map_err(Problem::bad_request)?;
        let after = DateTime::from_timestamp_millis(after_ms as i64).expect("the present");
        let next = pattern.find_next_occurrence(&after, false).map_err(Problem::bad_request)?;
        schedule.at(next.timestamp_millis() as u64, self.run());
        Ok(())
    }

    fn run(&self) -> Request {
        Request::new(Method::Post, &format!("/jobs/{}/run", percent_encode(self.name.as_bytes())))
    }
}

/// What a worker is to call.
#[derive(Serialize, Deserialize)]
struct Call {
    job: String,
    url: String,
    body: Value,
    seconds: u32,
}

/// A lost worker is noticed soon, because nobody likes late calls.
const CALLS: Tasks<Call> = Tasks::new("/calls").lease(Duration::from_secs(10));

async fn define(
    (mut store, mut schedule, ctx): (Store, Schedule, Context),
    Path(name): Path<String>,
    Json(job): Json<Job>,
) -> Result<Json<Job>, Problem> {
    let before = store.load::<Job>(name.clone());
    let job = Job { name, calls: before.map_or(0, |before| before.calls), status: None, ..job };
    job.schedule_next(&mut schedule, ctx.time_ms)?;
    store.save(&job)?;
    Ok(Json(job))
}

async fn remove((mut store, mut schedule): (Store, Schedule), Path(name): Path<String>) -> Result<StatusCode, Problem> {
    let job = store.require::<Job>(name.clone())?;
    schedule.cancel(&format!("POST {}", job.run().path));
    store.remove::<Job>(name);
    Ok(StatusCode::NO_CONTENT)
}

async fn jobs(store: Store, paging: Query<Paging>) -> Result<Json<Page<Job>>, Problem> {
    store.list().page(&paging).map(Json)
}

/// The scheduler sends this request. A client can also send it to run the job immediately.
async fn run(
    (mut store, mut schedule, ctx): (Store, Schedule, Context),
    Path(name): Path<String>,
) -> Result<(), Problem> {
    let job: Job = store.require(name)?;
    job.schedule_next(&mut schedule, ctx.time_ms)?;
    let Job { name, url, body, seconds, .. } = job;
    CALLS.add(&mut store, &ctx, &Call { job: name, url, body, seconds });
    Ok(())
}

/// A worker reports the status of a call.
async fn called(mut store: Store, Task { data: call, .. }: Task<Call>, Json(status): Json<u16>) -> Result<(), Problem> {
    // The job may have been removed.
    let Some(job) = store.load::<Job>(call.job) else { return Ok(()) };
    Ok(store.save(&Job { calls: job.calls + 1, status: Some(status), ..job })?)
}

fn router() -> Router {
    Router::new()
        .route("/jobs", get(jobs))
        .route("/jobs/{name}", put(define).delete(remove))
        .route("/jobs/{name}/run", post(run))
        .merge(CALLS.router(called))
}

raftlet_machine::serve!(router);

#[cfg(test)]
mod tests {
    use raftlet_machine::guest::TestHost;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_job_is_called_once_per_occurrence() {
        let mut host = TestHost::<Service>::default();
        let job = json!({ "pattern": "*/5 * * * *", "url": "http://localhost/report" });
        assert_eq!(host.call("PUT /jobs/report", job).status(), 200);
        host.advance(Duration::from_secs(16 * 60));
        assert_eq!(host.work("/calls", |_: Task<Call>| Ok::<_, String>(204)), 3);
        let job = host.call("GET /jobs", ()).json()["items"][0].clone();
        assert_eq!((&job["calls"], &job["status"]), (&json!(3), &json!(204)));
        assert_eq!(host.call("DELETE /jobs/report", ()).status(), 204);
        host.advance(Duration::from_secs(16 * 60));
        assert_eq!(host.work("/calls", |_: Task<Call>| Ok::<_, String>(204)), 0);
    }

    #[test]
    fn an_invalid_pattern_is_rejected() {
        let mut host = TestHost::<Service>::default();
        let rejected = host.call("PUT /jobs/report", json!({ "pattern": "often", "url": "http://localhost/" }));
        assert_eq!(rejected.status(), 400, "{}", rejected.text());
        assert_eq!(host.call("GET /jobs", ()).json()["items"], json!([]));
    }
}
