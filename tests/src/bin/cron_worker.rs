//! A worker for the `calls` module, equivalent to `tests/guests/calls/worker.mjs`. Usage: `cron_worker URL...`, with
//! the token in `RAFTLET_TOKEN`.

use std::time::Duration;

use raftlet_client::{Client, Error, Task};
use serde::Deserialize;
use serde_json::Value;

#[derive(Clone, Deserialize)]
struct Call {
    job: String,
    url: String,
    body: Value,
    seconds: u64,
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let token = std::env::var("RAFTLET_TOKEN").unwrap_or_default();
    let client = Client::builder(std::env::args().skip(1)).token(token).build()?;
    client.work("/calls", 16, async |task: Task<Call>| run_task(task).await).await
}

async fn run_task(task: Task<Call>) -> Result<u16, String> {
    let Task { id, data, .. } = task;
    let (key, call) = (id.clone(), data.clone());
    let status = tokio::task::spawn_blocking(move || post(&key, &call)).await.map_err(|error| error.to_string())??;
    assert!(status < 500, "{} answers with {status}", data.url);
    println!("{} {id}: {status}", data.job);
    Ok(status)
}

fn post(key: &str, Call { url, body, seconds, .. }: &Call) -> Result<u16, String> {
    let (address, path) = url.strip_prefix("http://").and_then(|url| url.split_once('/')).ok_or("no URL")?;
    let address = address.parse().map_err(|error| format!("{address}: {error}"))?;
    let mut site = raftlet_tests::Client::new(address).response_timeout(Duration::from_secs(*seconds));
    let headers = [("content-type", "application/json"), ("idempotency-key", key)];
    let response = site.request("POST", &format!("/{path}"), &headers, body.to_string().as_bytes());
    response.map(|response| response.status).map_err(|error| format!("{error:?}"))
}
