//! Sends through the Rust client: all benchmark clients share a few connections, and concurrent requests are batched.

use std::ops::Range;
use std::time::Duration;

use anyhow::anyhow;
use bytes::BytesMut;
use raftlet_client::{Client, Error, Method, Reply, Request, request};

use super::clients::{RequestError, Retry};
use super::workload::Workload;
use raftlet_client::Url;

/// The deadline without `--retry`. Longer than a node's default request timeout.
const DEADLINE: Duration = Duration::from_secs(30);

#[derive(Clone)]
pub struct Batched {
    client: Client,
    workload: Workload,
    path: String,
    value: BytesMut,
}

impl Batched {
    pub fn new(urls: &[Url], connections: usize, workload: Workload, retry: Option<Retry>) -> anyhow::Result<Batched> {
        let mut builder = Client::builder(urls.iter().map(Url::to_string)).connections(connections);
        if let Some(url) = urls.first() {
            builder = builder.access(url.access().clone());
        }
        let deadline = if retry.is_some() { Retry::TIMEOUT } else { DEADLINE };
        let builder = builder.retries(retry.is_some()).idempotency_keys(retry.is_some());
        // No client-side queue limit: the benchmark measures the cluster's.
        let client = builder.deadline(deadline).waiting_bytes_max(usize::MAX).build()?;
        Ok(Batched { client, workload, path: String::new(), value: BytesMut::new() })
    }

    /// The number of retries of all clients that share these connections.
    pub fn retries(&self) -> u64 {
        self.client.figures().again
    }

    /// A single operation is batched automatically; several are sent as an explicit batch.
    pub async fn write(&mut self, ops: Range<u64>) -> Result<(), RequestError> {
        let workload = self.workload;
        if ops.end - ops.start == 1 {
            let command = self.command(ops.start);
            let done = succeeded(self.client.command(command).await);
            return done.map_err(|failed| failed.context(|| format!("PUT {}", workload.path_of(ops.start))));
        }
        let commands = ops.clone().map(|op| self.command(op)).collect();
        let replies = self.client.command_batch(commands).await?;
        for (op, reply) in ops.zip(replies.iter()) {
            succeeded(reply).map_err(|failed| failed.context(|| format!("PUT {}", workload.path_of(op))))?;
        }
        Ok(())
    }

    pub async fn read(&mut self, op: u64) -> Result<(), RequestError> {
        self.workload.path(op, &mut self.path);
        let reply = self.client.get(&self.path).await;
        let reply = reply.map_err(|error| RequestError::from(error).context(|| format!("GET {}", self.path)))?;
        if reply.status() != 200 || reply.body() != self.workload.value(op, &mut self.value) {
            return Err(anyhow!("GET {}: status {}, not the value that was written", self.path, reply.status()).into());
        }
        Ok(())
    }

    fn command(&mut self, op: u64) -> Request {
        self.workload.path(op, &mut self.path);
        let value = Vec::from(self.workload.value(op, &mut self.value));
        request(Method::Put, &self.path, value)
    }
}

fn succeeded(reply: Result<Reply, Error>) -> Result<(), RequestError> {
    let reply = reply?;
    if !reply.is_success() {
        return Err(anyhow!("status {} {}", reply.status(), String::from_utf8_lossy(&reply.body())).into());
    }
    Ok(())
}

impl From<Error> for RequestError {
    fn from(error: Error) -> RequestError {
        match error {
            Error::Rejected(rejection) if rejection.status == Some(503) => {
                RequestError::Rejection(rejection.to_string())
            }
            error => RequestError::Other(error.into()),
        }
    }
}
