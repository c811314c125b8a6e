//! Rate limits for other applications, exact across the whole cluster. Each key (for example a customer or an IP
//! address) has a token bucket that refills at a constant rate. Only the time at which the bucket will be full again is
//! stored: this is the generic cell rate algorithm (ITU-T I.371).

use raftlet_machine::axum::http::header::RETRY_AFTER;
use raftlet_machine::axum::response::{IntoResponse, Response};
use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

/// `PUT /limits/{name}`
#[derive(Serialize, Deserialize)]
struct Limit {
    #[serde(default)]
    name: String,
    per_minute: u64,
    /// The bucket's capacity, in tokens.
    burst: u64,
}

impl Record for Limit {
    const TABLE: &'static str = "limits";
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl Limit {
    /// The time to refill one token, in microseconds.
    fn token_us(&self) -> u64 {
        60_000_000 / self.per_minute
    }
}

/// A token bucket. A key without a record has a full bucket.
#[derive(Serialize, Deserialize)]
struct Bucket {
    limit: String,
    key: String,
    full_at_us: u64,
}

impl Record for Bucket {
    const TABLE: &'static str = "buckets";
    type Key = (String, String);

    fn key(&self) -> (String, String) {
        (self.limit.clone(), self.key.clone())
    }
}

async fn define(mut store: Store, Path(name): Path<String>, Json(limit): Json<Limit>) -> Result<Json<Limit>, Problem> {
    if !(1..=60_000_000).contains(&limit.per_minute) || !(1..=1_000_000).contains(&limit.burst) {
        return Err(Problem::bad_request("per_minute must be from 1 to 60000000, and burst from 1 to 1000000"));
    }
    let limit = Limit { name, ..limit };
    store.save(&limit)?;
    Ok(Json(limit))
}

#[derive(Deserialize)]
struct Cost {
    #[serde(default = "one")]
    cost: u64,
}

fn one() -> u64 {
    1
}

#[derive(Serialize)]
struct Left {
    left: u64,
}

/// `POST /limits/{name}/{key}?cost=1`: 200, or 429 with the seconds to wait.
async fn take(
    mut store: Store,
    mut schedule: Schedule,
    ctx: Context,
    Path((limit, key)): Path<(String, String)>,
    Query(Cost { cost }): Query<Cost>,
) -> Result<Response, Problem> {
    let rule: Limit = store.require(limit.clone())?;
    if !(1..=rule.burst).contains(&cost) {
        return Err(Problem::bad_request(format!("cost must be from 1 to {}", rule.burst)));
    }
    let (now_us, full_us) = (ctx.time_ms * 1_000, rule.burst * rule.token_us());
    let bucket = store.load::<Bucket>((limit.clone(), key.clone()));
    if bucket.is_none() {
        schedule.at((now_us + full_us) / 1_000 + 1, filled(&limit, &key));
    }
    let full_at_us = bucket.map_or(now_us, |bucket| bucket.full_at_us.max(now_us)) + cost * rule.token_us();
    let missing_us = full_at_us.saturating_sub(now_us + full_us);
    if missing_us > 0 {
        let seconds = missing_us.div_ceil(1_000_000).to_string();
        return Ok(
            ([(RETRY_AFTER, seconds)], Problem::new(429, "rate limit exceeded; see Retry-After")).into_response()
        );
    }
    store.save(&Bucket { limit, key, full_at_us })?;
    Ok(Json(Left { left: (now_us + full_us - full_at_us) / rule.token_us() }).into_response())
}

fn filled(limit: &str, key: &str) -> Request {
    let [limit, key] = [limit, key].map(|part| percent_encode(part.as_bytes()));
    Request::new(Method::Post, &format!("/limits/{limit}/{key}/filled"))
}

/// Deletes the bucket if it has refilled, or schedules another check.
async fn forget(
    _: Scheduled,
    mut store: Store,
    mut schedule: Schedule,
    ctx: Context,
    Path(id): Path<(String, String)>,
) {
    let Some(bucket) = store.load::<Bucket>(id.clone()) else { return };
    if bucket.full_at_us > ctx.time_ms * 1_000 {
        schedule.at(bucket.full_at_us / 1_000 + 1, filled(&bucket.limit, &bucket.key));
    } else {
        store.remove::<Bucket>(id);
    }
}

fn router() -> Router {
    Router::new()
        .route("/limits/{name}", put(define))
        .route("/limits/{name}/{key}", post(take))
        .route("/limits/{name}/{key}/filled", post(forget))
}

raftlet_machine::serve!(router);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raftlet_machine::guest::{KeyRange, TestHost};
    use serde_json::json;

    use super::*;

    #[test]
    fn allows_burst_then_refill_rate() {
        let mut host = TestHost::<Service>::default();
        assert_eq!(host.call("PUT /limits/mail", json!({ "per_minute": 6, "burst": 3 })).status(), 200);
        assert_eq!(host.call("POST /limits/mail/ann?cost=2", ()).json(), json!({ "left": 1 }));
        assert_eq!(host.call("POST /limits/mail/ann", ()).status(), 200);
        let rejected = host.call("POST /limits/mail/ann", ());
        assert_eq!((rejected.status(), rejected.0.headers[0].value.as_slice()), (429, b"10".as_slice()));
        assert_eq!(host.call("POST /limits/mail/bob", ()).status(), 200);
        host.advance(Duration::from_secs(10));
        assert_eq!(host.call("POST /limits/mail/ann", ()).status(), 200);
        assert_eq!(host.call("POST /limits/mail/ann", ()).status(), 429);
    }

    #[test]
    fn full_buckets_are_deleted() {
        let mut host = TestHost::<Service>::default();
        host.call("PUT /limits/mail", json!({ "per_minute": 6, "burst": 3 }));
        host.call("POST /limits/mail/ann", ());
        assert_eq!(host.store().scan(&KeyRange::all(), 10, 1_000).len(), 2);
        host.advance(Duration::from_secs(61));
        assert_eq!(host.store().scan(&KeyRange::all(), 10, 1_000).len(), 1);
    }
}
