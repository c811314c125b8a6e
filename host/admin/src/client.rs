//! The client of the admin API. It never retries, and its errors say whether a change may have taken effect.

use std::io;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::{Body, Incoming};
use raftlet_client::Url;
use raftlet_client::http::Connection;
use raftlet_contract::problems::ProblemType;
use raftlet_program::{Caller, Outcome};
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::*;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a download may pause.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const ERROR_BYTES_MAX: usize = 1 << 20;
/// The largest SQL result, if JSON escapes each of its bytes.
const JSON_BYTES_MAX: usize = 256 << 20;
/// How many characters of a response that is not a problem document are quoted.
const QUOTED_MAX: usize = 200;

type Result<T> = std::result::Result<T, ClientError>;

pub struct Client {
    url: Url,
    /// Kept only between calls of a module. For other changes, a connection that has gone stale would leave the outcome unknown.
    idle: Mutex<Option<Connection>>,
}

impl Client {
    pub fn new(url: Url) -> Client {
        Client { url, idle: Mutex::default() }
    }

    pub async fn overview(&self) -> Result<Overview> {
        self.json(Operation::Overview { as_events: false }, Bytes::new()).await
    }

    pub async fn upgrade(&self) -> Result<Upgraded> {
        self.json(Operation::Upgrade, Bytes::new()).await
    }

    pub async fn modules(&self) -> Result<Vec<ModuleStatus>> {
        self.json(Operation::ListModules, Bytes::new()).await
    }

    pub async fn deploy(&self, at: &str, spec: ModuleSpec) -> Result<ModuleChanged> {
        self.json(Operation::Deploy { at: at.into(), spec, is_dry_run: false }, Bytes::new()).await
    }

    pub async fn dry_run(&self, at: &str, spec: ModuleSpec) -> Result<DryRunReport> {
        self.json(Operation::Deploy { at: at.into(), spec, is_dry_run: true }, Bytes::new()).await
    }

    pub async fn roll_back(&self, at: &str) -> Result<ModuleChanged> {
        self.json(Operation::Rollback { at: at.into() }, Bytes::new()).await
    }

    pub async fn remove(&self, at: &str, revoke_tokens: bool) -> Result<ModuleChanged> {
        self.json(Operation::Remove { at: at.into(), revoke_tokens }, Bytes::new()).await
    }

    pub async fn nodes(&self) -> Result<Vec<Node>> {
        self.json(Operation::ListNodes, Bytes::new()).await
    }

    /// For any change but an invitation.
    pub async fn change_nodes(&self, change: NodeChange) -> Result<Vec<Node>> {
        self.json(Operation::ChangeNodes(change), Bytes::new()).await
    }

    pub async fn invite(&self, expires_in: Duration, is_learner: bool, replaces: Option<u64>) -> Result<Invitation> {
        self.json(Operation::ChangeNodes(NodeChange::Invite { expires_in, is_learner, replaces }), Bytes::new()).await
    }

    pub async fn tokens(&self) -> Result<Vec<Token>> {
        self.json(Operation::ListTokens, Bytes::new()).await
    }

    pub async fn create_token(
        &self,
        caller: Caller,
        certificate_name: Option<String>,
        certificate_issuer: Option<String>,
        pem: Bytes,
    ) -> Result<TokenChanged> {
        self.json(Operation::CreateToken { caller, certificate_name, certificate_issuer }, pem).await
    }

    pub async fn revoke_token(&self, name: &str) -> Result<TokenChanged> {
        self.json(Operation::RevokeToken(name.into()), Bytes::new()).await
    }

    pub async fn schedule(&self) -> Result<Schedule> {
        self.json(Operation::ListSchedule, Bytes::new()).await
    }

    pub async fn change_schedule(&self, request: ScheduleRequest) -> Result<ScheduleChanged> {
        self.json(Operation::ChangeSchedule(request), Bytes::new()).await
    }

    /// For [`DataRequest::List`].
    pub async fn list_data(&self, at: &str, request: DataRequest) -> Result<DataPage> {
        self.json(Operation::Data { at: at.into(), request }, Bytes::new()).await
    }

    /// For [`DataRequest::Import`] and [`DataRequest::Delete`].
    pub async fn change_data(&self, at: &str, request: DataRequest) -> Result<DataChanged> {
        self.json(Operation::Data { at: at.into(), request }, Bytes::new()).await
    }

    pub async fn sql(&self, at: &str, statements: String, may_write: bool) -> Result<SqlRows> {
        self.json(Operation::Data { at: at.into(), request: DataRequest::Sql { statements, may_write } }, Bytes::new())
            .await
    }

    /// Returns the status and the body of any response, which may be the module's or the host's.
    pub async fn call_module(&self, at: &str, to: &str, body: Bytes) -> Result<(u16, Vec<u8>)> {
        let (operation, mut received) = (Operation::CallModule { at: at.into(), to: to.into() }, Vec::new());
        let error = self.exchange(&operation, body, &mut |chunk, _| collect(&mut received, chunk)).await?;
        Ok(error.unwrap_or((200, received)))
    }

    /// Streams a backup, an export or logs. `on_chunk` also gets the total size, if that is known.
    pub async fn download(
        &self,
        operation: Operation,
        mut on_chunk: impl FnMut(&[u8], Option<u64>) -> io::Result<()>,
    ) -> Result<()> {
        self.send(&operation, Bytes::new(), &mut on_chunk).await
    }

    /// Sends the file of a restore or a database import. Also returns false if the node is too old to report progress.
    pub async fn upload(
        &self,
        operation: Operation,
        file: Bytes,
        on_progress: impl Fn(RestoreProgress),
    ) -> Result<(ModuleChanged, bool)> {
        let mut line = Vec::new();
        let mut on_chunk = |chunk: &[u8], _| {
            for part in chunk.split_inclusive(|byte| *byte == b'\n') {
                collect(&mut line, part)?;
                if part.ends_with(b"\n")
                    && let Ok(RestoreLine::Progress(progress)) = serde_json::from_slice(&line)
                {
                    on_progress(progress);
                    line.clear();
                }
            }
            Ok(())
        };
        self.send(&operation, file, &mut on_chunk).await?;
        match serde_json::from_slice(&line) {
            Ok(RestoreLine::Done { result }) => Ok((*result, true)),
            Ok(RestoreLine::Failed { error, outcome: Some(Outcome::Unknown) }) => Err(unknown(&operation, error)),
            Ok(RestoreLine::Failed { error, .. }) => Err(ClientError::Rejected {
                status: ProblemType::NotDeployed.status(),
                cause: Default::default(),
                detail: error,
            }),
            Ok(RestoreLine::Progress(_)) => Err(unknown(&operation, "the response is incomplete".into())),
            Err(_) => parse(&operation, &line).map(|result| (result, false)),
        }
    }

    async fn json<T: DeserializeOwned>(&self, operation: Operation, body: Bytes) -> Result<T> {
        let mut received = Vec::new();
        self.send(&operation, body, &mut |chunk, _| collect(&mut received, chunk)).await?;
        parse(&operation, &received)
    }

    async fn send(
        &self,
        operation: &Operation,
        body: Bytes,
        on_chunk: &mut impl FnMut(&[u8], Option<u64>) -> io::Result<()>,
    ) -> Result<()> {
        self.exchange(operation, body, on_chunk)
            .await?
            .map_or(Ok(()), |(status, body)| Err(error_of(operation, status, &body)))
    }

    /// Passes the body of a success to `on_chunk`, and returns the status and the body of any other response.
    async fn exchange(
        &self,
        operation: &Operation,
        body: Bytes,
        on_chunk: &mut impl FnMut(&[u8], Option<u64>) -> io::Result<()>,
    ) -> Result<Option<(u16, Vec<u8>)>> {
        let (request, (head_timeout, idle_timeout)) = (operation.to_request(body)?.map(Full::new), timeouts(operation));
        let idle = || self.idle.lock().ok().filter(|_| matches!(operation, Operation::CallModule { .. }));
        let kept = idle().and_then(|mut idle| idle.take());
        let mut connection = match kept {
            Some(connection) => connection,
            None => Connection::connect(&self.url, CONNECT_TIMEOUT).await.map_err(ClientError::Unreachable)?,
        };
        let (has_head, head) = tokio::sync::oneshot::channel::<()>();
        let read = async |mut response: hyper::Response<Incoming>| {
            drop(has_head);
            let (status, total, mut error) = (response.status().as_u16(), response.size_hint().exact(), Vec::new());
            let paused = |_| format!("no data received for {idle_timeout:?}");
            while error.len() < ERROR_BYTES_MAX
                && let Some(frame) = timeout(idle_timeout, response.frame()).await.map_err(paused)?
            {
                let chunk =
                    frame.map_err(|e| format!("the response was interrupted: {e}"))?.into_data().unwrap_or_default();
                if status != 200 {
                    error.extend(chunk);
                } else if let Err(error) = on_chunk(&chunk, total) {
                    return Ok(Err(ClientError::Output(error)));
                }
            }
            Ok(Ok((status != 200).then_some((status, error))))
        };
        let result = tokio::select! {
            result = connection.exchange_with(request, read) => result.map_err(|broken| format!("{}: {}", self.url, broken.detail)),
            Err(_) = timeout(head_timeout, head) => Err(format!("{} did not respond within {head_timeout:?}", self.url)),
        };
        if let (Ok(Ok(None)), Some(mut idle)) = (&result, idle()) {
            *idle = Some(connection);
        }
        result.map_err(|reason| unknown(operation, reason))?
    }
}

/// How long to wait for the start of the response, and for each further part.
fn timeouts(operation: &Operation) -> (Duration, Duration) {
    use Operation::*;
    match operation {
        // They take longer the more data the module has, and may have to wait for their turn.
        Deploy { .. } | Rollback { .. } | Remove { .. } | Restore { .. } | ImportDatabase { .. } | Data { .. } => {
            (Duration::from_hours(1), Duration::from_hours(1))
        }
        DownloadCluster | DownloadModule { .. } => (Duration::from_mins(11), IDLE_TIMEOUT),
        ModuleLogs { .. } => (IDLE_TIMEOUT, Duration::MAX),
        CallModule { .. } => (IDLE_TIMEOUT, IDLE_TIMEOUT),
        // Long enough for all nodes to compile their modules.
        _ => (Duration::from_mins(5), IDLE_TIMEOUT),
    }
}

fn collect(received: &mut Vec<u8>, chunk: &[u8]) -> io::Result<()> {
    received.extend_from_slice(chunk);
    if received.len() > JSON_BYTES_MAX { Err(io::Error::other("the response is too large")) } else { Ok(()) }
}

fn parse<T: DeserializeOwned>(operation: &Operation, json: &[u8]) -> Result<T> {
    serde_json::from_slice(json)
        .map_err(|error| unknown(operation, format!("unexpected response, or an incomplete one: {error}")))
}

/// The error for a request that was sent, and whose result is not known.
fn unknown(operation: &Operation, reason: String) -> ClientError {
    match operation.how_to_check() {
        Some(check) => ClientError::Unknown { reason: reason.replace('\n', "; "), check },
        None => ClientError::Unreachable(reason),
    }
}

fn error_of(operation: &Operation, status: u16, body: &[u8]) -> ClientError {
    let is_change = operation.how_to_check().is_some();
    match serde_json::from_slice(body) {
        Ok(ProblemDocument { outcome: Outcome::Unknown, detail, .. }) if is_change => unknown(operation, detail),
        Ok(ProblemDocument { cause, detail, .. }) => ClientError::Rejected { status, cause, detail },
        // A proxy may have passed the request on.
        Err(_) if status >= 500 && is_change => unknown(operation, format!("unexpected response with status {status}")),
        Err(_) => ClientError::Unexpected {
            status,
            text: String::from_utf8_lossy(body).trim().chars().take(QUOTED_MAX).collect(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_that_was_not_rejected_has_an_unknown_outcome() {
        let problem = |outcome| format!(r#"{{"type":"t","title":"t","status":1,"detail":"d","outcome":"{outcome}"}}"#);
        for (status, body, is_unknown) in [
            (504, problem("unknown"), true),
            (503, problem("rejected"), false),
            (502, "<html>".into(), true),
            (404, "<html>".into(), false),
        ] {
            for may_write in [false, true] {
                let sql = Operation::Data {
                    at: "/".into(),
                    request: DataRequest::Sql { statements: String::new(), may_write },
                };
                let error = error_of(&sql, status, body.as_bytes());
                assert_eq!(matches!(error, ClientError::Unknown { .. }), is_unknown && may_write, "{status} {error}");
            }
        }
    }
}
