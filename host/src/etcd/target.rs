//! A client for the module that receives an etcd migration, through the admin API of any node. Failed requests are
//! retried, which is safe because the module skips revisions that it already has.

use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use hyper::StatusCode;
use prost::Message;
use raftlet_admin::ModuleStatus;
use raftlet_admin::{Client, ClientError, ProblemDocument};
use raftlet_contract::problems::ProblemType;
use raftlet_etcd::messages::{ImportRequest, ImportResponse};
use raftlet_http::text::one_line;
use tokio::time::sleep;

use super::ModuleArgs;
use crate::hints::{Name, Rejected};
use crate::output::eprint_line;

/// How long to retry. Longer than an election or the restart of a node.
const RETRY_TIMEOUT: Duration = Duration::from_secs(120);
/// Retries are reported after this time.
const REPORT_RETRIES_AFTER: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The method that receives imported data.
const IMPORT: &str = "/raftlet.Import/Take";
/// Part of the module's error for an import into a store that is in use. etcd's protocol identifies errors by their text.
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
    client: Option<Client>,
    /// Whether a node has ever responded. If not, errors are returned without retrying.
    has_responded: bool,
    /// Whether the module is closed to clients, as far as is known.
    is_importing: bool,
}

impl Target {
    pub fn new(module: ModuleArgs) -> Target {
        Target { module, client: None, has_responded: false, is_importing: false }
    }

    pub fn at(&self) -> &str {
        &self.module.at
    }

    /// Returns None if no node reports it at once.
    pub async fn status(&self) -> Option<ModuleStatus> {
        self.module.node.module_at(self.at()).await
    }

    /// Adds to an error that the module stays closed, if it does.
    pub fn with_recovery_hint<T>(&self, result: anyhow::Result<T>) -> anyhow::Result<T> {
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

    pub async fn take(&mut self, import: &ImportRequest) -> anyhow::Result<ImportResponse> {
        loop {
            let progress: ImportResponse = self.call(IMPORT, import).await?;
            self.is_importing = progress.importing;
            if !progress.again {
                return Ok(progress);
            }
        }
    }

    /// Calls a gRPC method of the module, such as `/etcdserverpb.KV/Range`.
    pub async fn call<M: Message + Default>(&mut self, method: &str, message: &impl Message) -> anyhow::Result<M> {
        let (body, started) = (Bytes::from(message.encode_to_vec()), Instant::now());
        let mut has_warned = false;
        loop {
            let cause = match self.exchange(method, body.clone()).await {
                Ok(response) if response.status == 200 => {
                    return M::decode(response.body).context("invalid response from the module");
                }
                Ok(response) if response.problem.as_ref().is_some_and(|problem| problem.is(ProblemType::StoreFull)) => {
                    let at = &self.module.at;
                    return Err(StoreFull(at.clone()).into());
                }
                Ok(response) if is_final(&response) => return self.explain(&response).await,
                Ok(response) => anyhow!("{}", reason(&response)),
                Err(cause) => {
                    self.client = None;
                    cause
                }
            };
            if !self.has_responded || started.elapsed() > RETRY_TIMEOUT {
                return Err(cause);
            }
            if !has_warned && started.elapsed() > REPORT_RETRIES_AFTER {
                has_warned = true;
                eprint_line(format_args!(
                    "the module at {}: {cause:#}; retrying for up to {RETRY_TIMEOUT:?}",
                    self.at()
                ));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Turns a final error response into an error with hints.
    async fn explain<M>(&self, response: &Response) -> anyhow::Result<M> {
        let ModuleArgs { at, node } = &self.module;
        node.check_admin_port(response.status).await?;
        if let Some(module) = node.module_at(at).await
            && module.routes.iter().all(|route| route.path != IMPORT)
        {
            bail!(
                "the module at {at} is {}, which can't import etcd data\n\
                 select an etcd module with --at, or create one with `raftlet module deploy etcd --at PATH`",
                one_line(&module.name)
            );
        }
        let reason = reason(response);
        if reason.contains(NOT_EMPTY) {
            return Err(self.not_empty());
        }
        let error = Rejected {
            status: response.status,
            cause: Default::default(),
            message: format!("the module at {at}: {}", reason.trim_end()),
        };
        node.with_valid_names(Name::Module(at), Err(error.into())).await
    }

    async fn exchange(&mut self, method: &str, body: Bytes) -> anyhow::Result<Response> {
        let ModuleArgs { at, node } = &self.module;
        let client = match &mut self.client {
            Some(client) => client,
            none => none.insert(Client::new(node.url().await?)),
        };
        // A node in --dir has just responded, but --admin may be a wrong address.
        self.has_responded |= node.admin.is_none();
        let (status, body) = client.call_module(at, method, body).await.map_err(|error| match error {
            ClientError::Unknown { reason, .. } => node.unreachable(reason),
            other => node.unreachable(other),
        })?;
        self.has_responded = true;
        Ok(Response { status, problem: serde_json::from_slice(&body).ok(), body: body.into() })
    }
}

struct Response {
    status: u16,
    body: Bytes,
    /// If it is an error of the host.
    problem: Option<ProblemDocument>,
}

/// Whether a retry would fail in the same way.
fn is_final(response: &Response) -> bool {
    response.status < 500 && response.status != StatusCode::TOO_MANY_REQUESTS.as_u16()
}

/// The error text: plain from the module, or the `detail` of the host's problem document.
fn reason(response: &Response) -> String {
    response
        .problem
        .as_ref()
        .map_or_else(|| String::from_utf8_lossy(&response.body).into(), |problem| problem.detail.clone())
}
