//! Distributed locks for other applications. A lock expires unless its holder renews it. Each new holder gets a higher
//! fencing token. The protected resource should reject a token lower than the highest that it has seen, because its
//! sender has lost the lock without noticing.

use std::time::Duration;

use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Lock {
    name: String,
    holder: String,
    token: u64,
    renewed_ms: u64,
    seconds: u64,
}

impl Record for Lock {
    const TABLE: &'static str = "locks";
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl Lock {
    /// The expiry time. The lease restarts after an election, because it couldn't be renewed without a leader.
    fn expires_ms(&self, ctx: &Context) -> u64 {
        self.renewed_ms.max(ctx.leading_since_ms) + self.seconds * 1_000
    }
}

/// `PUT /locks/{name}?holder=ann&seconds=30`
#[derive(Deserialize)]
struct Acquire {
    holder: String,
    #[serde(default = "default_seconds")]
    seconds: u64,
}

fn default_seconds() -> u64 {
    30
}

/// Acquires the lock if it is free, or renews it for its holder.
async fn lock(
    mut store: Store,
    mut schedule: Schedule,
    ctx: Context,
    Path(name): Path<String>,
    Query(Acquire { holder, seconds }): Query<Acquire>,
) -> Result<Json<Lock>, Problem> {
    if !(1..=86_400).contains(&seconds) {
        return Err(Problem::bad_request("seconds must be from 1 to 86400"));
    }
    let held = store.load::<Lock>(name.clone()).filter(|lock| lock.expires_ms(&ctx) > ctx.time_ms);
    let token = match held {
        Some(lock) if lock.holder != holder => {
            return Err(Problem::conflict(format!("the lock is held by {}", lock.holder)));
        }
        Some(lock) => lock.token,
        None => ctx.command_number,
    };
    let lock = Lock { name, holder, token, renewed_ms: ctx.time_ms, seconds };
    schedule.after(Duration::from_secs(seconds), expiry(&lock.name));
    store.save(&lock)?;
    Ok(Json(lock))
}

fn expiry(name: &str) -> Request {
    Request::new(Method::Post, &format!("/locks/{}/expire", percent_encode(name.as_bytes())))
}

/// Deletes an expired lock. If an election has extended the lease, schedules another check instead.
async fn expire(_: Scheduled, mut store: Store, mut schedule: Schedule, ctx: Context, Path(name): Path<String>) {
    let Some(lock) = store.load::<Lock>(name.clone()) else { return };
    if lock.expires_ms(&ctx) > ctx.time_ms {
        schedule.at(lock.expires_ms(&ctx), expiry(&name));
    } else {
        store.remove::<Lock>(name);
    }
}

#[derive(Deserialize)]
struct Release {
    token: u64,
}

/// `DELETE /locks/{name}?token=7`
async fn unlock(
    mut store: Store,
    Path(name): Path<String>,
    Query(query): Query<Release>,
) -> Result<StatusCode, Problem> {
    if store.require::<Lock>(name.clone())?.token != query.token {
        return Err(Problem::conflict("the token is not the current holder's"));
    }
    store.remove::<Lock>(name);
    Ok(StatusCode::NO_CONTENT)
}

/// Returns the lock, or `null` if it is free. Subscribe to this to wait for the lock.
async fn show(store: Store, ctx: Context, Path(name): Path<String>) -> Json<Option<Lock>> {
    Json(store.load::<Lock>(name).filter(|lock| lock.expires_ms(&ctx) > ctx.time_ms))
}

fn router() -> Router {
    Router::new().route("/locks/{name}", get(show).put(lock).delete(unlock)).route("/locks/{name}/expire", post(expire))
}

raftlet_machine::serve!(router);

#[cfg(test)]
mod tests {
    use raftlet_machine::guest::TestHost;
    use serde_json::Value;

    use super::*;

    #[test]
    fn lock_is_exclusive_and_fencing_token_increases() {
        let mut host = TestHost::<Service>::default();
        let ann = host.call("PUT /locks/a%2Fb?holder=ann", ()).json();
        assert_eq!(host.call("PUT /locks/a%2Fb?holder=bob", ()).status(), 409);
        host.advance(Duration::from_secs(20));
        assert_eq!(host.call("PUT /locks/a%2Fb?holder=ann", ()).json()["token"], ann["token"]);
        host.advance(Duration::from_secs(29));
        assert_eq!(host.call("GET /locks/a%2Fb", ()).json()["holder"], "ann");
        host.advance(Duration::from_secs(1));
        assert_eq!(host.call("GET /locks/a%2Fb", ()).json(), Value::Null);
        let bob = host.call("PUT /locks/a%2Fb?holder=bob", ()).json();
        assert!(bob["token"].as_u64() > ann["token"].as_u64());
        let old = format!("DELETE /locks/a%2Fb?token={}", ann["token"]);
        assert_eq!(host.call(&old, ()).status(), 409);
    }

    #[test]
    fn election_extends_lease() {
        let mut host = TestHost::<Service>::default();
        host.call("PUT /locks/a?holder=ann", ());
        host.context.leading_since_ms = 25_000;
        host.advance(Duration::from_secs(54));
        assert_eq!(host.call("PUT /locks/a?holder=bob", ()).status(), 409);
        host.advance(Duration::from_secs(1));
        assert_eq!(host.call("PUT /locks/a?holder=bob", ()).status(), 200);
    }
}
