//! A client for the module that receives an etcd migration, through the admin API of any node. Failed requests are
//! retried, which is safe because the module skips revisions that it already has.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use hyper::{Request, StatusCode};
use prost::Message;
use raftlet_client::http::{Connection, Response};
use raftlet_etcd::messages::{Import, Taken};
use raftlet_http::ModuleStatus;
use raftlet_http::text::one_line;
use raftlet_machine::problems::ProblemType;
use serde_json::Value;
use tokio::time::{sleep, timeout};

use super::ModuleArgs;
use crate::cli::hints::{Name, Rejected};
use crate::cli::out::complain;

const CONNECTED_WITHIN: Duration = Duration::from_secs(10);
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// How long to retry. Longer than an election or the restart of a node.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Retries are reported after this time.
const SILENT_FOR: Duration = Duration::from_secs(2);
const RETRY: Duration = Duration::from_millis(500);
/// The method that receives imported data.
const IMPORT: &str = "/raftlet.Import/Take";
/// Part of the module's error for an import into a store that is in use.
const NOT_EMPTY: &str = "there are keys or users already";

/// The source has more data than the module's quota allows.
#[derive(Debug, thiserror::Error)]
#[error(
    "the store of the module at {0} is full; raise its quota with `raftlet module deploy --at {0} --limit \
     store_bytes_max=SIZE`, then run this command again"
)]
pub struct StoreFull(String);

pub struct Target {
    module: ModuleArgs,
    connection: Option<Connection>,
    /// Whether a node has ever responded. If not, errors are returned without retrying.
    is_known: bool,
    /// Whether the module is closed to clients, as far as is known.
    is_importing: bool,
}

impl Target {
    pub fn new(module: ModuleArgs) -> Target {
        Target { module, connection: None, is_known: false, is_importing: false }
    }

    pub fn at(&self) -> &str {
        &self.module.at
    }

    /// Returns None if no node reports it at once.
    pub async fn status(&self) -> Option<ModuleStatus> {
        self.module.node.module_at(self.at()).await
    }

    /// Adds to an error that the module stays closed, if it does.
    pub fn with_way_out<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
        let at = self.at();
        result.map_err(|error| match self.is_importing {
            true => anyhow!(
                "{error:#}\nthe module at {at} remains closed to clients; run the command again when the cause is fixed, or empty \
                 and reopen the module with `raftlet etcd cancel --at {at}`"
            ),
            false => error,
        })
    }

    /// The module's own text advises deleting its keys, which may be those of a finished migration.
    pub fn not_empty(&self) -> anyhow::Error {
        anyhow!(
            "the module at {} already has data and is open to clients; nothing was changed\n\
             if an earlier import or cutover has succeeded, the migration is complete\n\
             otherwise create an empty module with `raftlet module deploy etcd --at PATH`, and select it with --at",
            self.at()
        )
    }

    pub async fn take(&mut self, import: &Import) -> anyhow::Result<Taken> {
        loop {
            let taken: Taken = self.ask(IMPORT, import).await?;
            self.is_importing = taken.importing;
            if !taken.again {
                return Ok(taken);
            }
        }
    }

    /// Calls a gRPC method of the module, such as `/etcdserverpb.KV/Range`.
    pub async fn ask<M: Message + Default>(&mut self, method: &str, message: &impl Message) -> anyhow::Result<M> {
        let (body, started) = (Bytes::from(message.encode_to_vec()), Instant::now());
        let mut has_complained = false;
        loop {
            let why = match self.exchange(method, body.clone()).await {
                Ok(answer) if answer.status == 200 => {
                    return M::decode(answer.body).context("invalid response from the module");
                }
                Ok(answer) if is_store_full(&answer) => {
                    let at = &self.module.at;
                    return Err(StoreFull(at.clone()).into());
                }
                Ok(answer) if is_final(&answer) => return self.explain(&answer).await,
                Ok(answer) => anyhow!("{}", reason(&answer)),
                Err(why) => {
                    self.connection = None;
                    why
                }
            };
            if !self.is_known || started.elapsed() > RETRY_TIMEOUT {
                return Err(why);
            }
            if !has_complained && started.elapsed() > SILENT_FOR {
                has_complained = true;
                complain(format_args!("the module at {}: {why:#}; retrying for up to {RETRY_TIMEOUT:?}", self.at()));
            }
            sleep(RETRY).await;
        }
    }

    /// Turns a final error response into an error with hints.
    async fn explain<M>(&self, answer: &Response) -> anyhow::Result<M> {
        let ModuleArgs { at, node } = &self.module;
        node.check_admin_port(answer.status).await?;
        if let Some(module) = node.module_at(at).await
            && module.routes.iter().all(|route| route.path != IMPORT)
        {
            bail!(
                "the module at {at} is {}, which can't import etcd data\n\
                 select an etcd module with --at, or create one with `raftlet module deploy etcd --at PATH`",
                one_line(&module.name)
            );
        }
        let reason = reason(answer);
        if reason.contains(NOT_EMPTY) {
            return Err(self.not_empty());
        }
        let error = Rejected { status: answer.status, message: format!("the module at {at}: {}", reason.trim_end()) };
        node.with_valid_names(Name::Module(at), Err(error.into())).await
    }

    async fn exchange(&mut self, method: &str, body: Bytes) -> anyhow::Result<Response> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            none => {
                let admin = self.module.node.url().await?;
                let connected = Connection::connect(&admin, CONNECTED_WITHIN).await;
                // A node in --dir has just responded, but --admin may be a wrong address.
                self.is_known |= self.module.node.admin.is_none();
                none.insert(connected.map_err(|why| self.module.node.unreachable(why))?)
            }
        };
        let request = Request::post(format!("/_/modules/ask{method}?at={}", self.module.at)).body(body.into())?;
        let answer = timeout(ANSWER_WITHIN, connection.exchange(request)).await;
        let answer = answer.with_context(|| format!("no response within {ANSWER_WITHIN:?}"))?;
        let answer = answer.map_err(|broken| self.module.node.unreachable(broken.detail))?;
        self.is_known = true;
        Ok(answer)
    }
}

fn is_store_full(answer: &Response) -> bool {
    let problem = serde_json::from_slice::<Value>(&answer.body).unwrap_or_default();
    problem["type"].as_str().is_some_and(|kind| kind.ends_with(ProblemType::StoreFull.name()))
}

/// Whether a retry would fail in the same way.
fn is_final(answer: &Response) -> bool {
    answer.status < 500 && answer.status != StatusCode::TOO_MANY_REQUESTS.as_u16()
}

/// The error text: plain from the module, or the `detail` of the host's problem document.
fn reason(answer: &Response) -> String {
    let problem = serde_json::from_slice::<Value>(&answer.body).ok();
    let detail = problem.as_ref().and_then(|problem| problem["detail"].as_str());
    detail.map_or_else(|| String::from_utf8_lossy(&answer.body).into_owned(), Into::into)
}
