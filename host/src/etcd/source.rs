//! A gRPC client for the source cluster of a live migration.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use prost::Message;
use raftlet_client::Url;
use raftlet_etcd::grpc::{Channel, Messages, Rejection, tls};
use raftlet_etcd::messages::watch_request::WatchOp;
use raftlet_etcd::messages::{
    AuthRoleListResponse, AuthStatusResponse, AuthUserListResponse, AuthenticateRequest, AuthenticateResponse,
    ImportLease, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse, RangeRequest, RangeResponse,
    ResponseHeader, SnapshotResponse, StatusResponse, WatchCreateRequest, WatchRequest, WatchResponse,
};
use raftlet_etcd::snapshot::Snapshot;
use tokio::time::timeout;

use crate::progress::Progress;
use raftlet_backup::{TempFile, temp_dir, write_error};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// gRPC status codes: for a compacted or future revision, and for an unknown method.
const OUT_OF_RANGE: u16 = 11;
const UNIMPLEMENTED: u16 = 12;

/// Methods that are called on both sides.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
pub const LEASES: &str = "/etcdserverpb.Lease/LeaseLeases";
pub const USERS: &str = "/etcdserverpb.Auth/UserList";
pub const ROLES: &str = "/etcdserverpb.Auth/RoleList";
pub const AUTH_STATUS: &str = "/etcdserverpb.Auth/AuthStatus";

/// All keys, in a request's `key` and `range_end`.
const ALL: [u8; 1] = [0];

/// A request for all keys at this revision, or at the latest if it is 0.
pub fn all_keys(revision: i64) -> RangeRequest {
    RangeRequest { key: ALL.into(), range_end: ALL.into(), revision, ..RangeRequest::default() }
}

#[derive(Args, Debug)]
pub struct SourceArgs {
    /// Client URL of a member of the source etcd cluster: `http://HOST:PORT` or `https://HOST:PORT`
    #[arg(value_name = "URL")]
    pub url: Url,
    /// CA certificate (PEM) for verifying the source cluster [default: the system's trusted CAs]
    #[arg(long, value_name = "FILE")]
    pub cacert: Option<PathBuf>,
    /// Client certificate (PEM) for the source cluster
    #[arg(long, value_name = "FILE", requires = "key")]
    pub cert: Option<PathBuf>,
    /// Private key (PEM) for --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    pub key: Option<PathBuf>,
    /// etcd user with the root role. Required if authentication is enabled on the source cluster
    #[arg(long, value_name = "NAME", requires = "password_file")]
    pub user: Option<String>,
    /// File that contains the password for --user
    #[arg(long, value_name = "FILE", requires = "user")]
    pub password_file: Option<PathBuf>,
}

pub struct Source {
    pub url: Url,
    channel: Channel,
}

impl SourceArgs {
    pub async fn connect(&self) -> anyhow::Result<Source> {
        let read = |file: &Option<PathBuf>| {
            let read = |file: &PathBuf| fs::read(file).with_context(|| format!("can't read {}", file.display()));
            file.as_ref().map(read).transpose()
        };
        let (cacert, cert, key) = (read(&self.cacert)?, read(&self.cert)?, read(&self.key)?);
        let tls = self.url.is_tls().then(|| tls(cacert.as_deref(), cert.as_deref().zip(key.as_deref()))).transpose()?;
        let address = self.url.authority();
        let channel = Channel::connect(&self.url, tls.as_ref(), CONNECT_TIMEOUT).await.map_err(|error| {
            // A server without TLS hangs up on a TLS handshake.
            let has_hung_up = error.downcast_ref::<io::Error>().is_some_and(|error| {
                matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
            });
            match tls.is_some() && has_hung_up {
                true => anyhow!("{error:#}\nif the source cluster doesn't use TLS, pass http://{address}"),
                false => error,
            }
        })?;
        let source = Source { url: self.url.clone(), channel };
        // Without TLS, only a call reveals that the server expects it. Any gRPC status shows that it doesn't.
        if tls.is_none()
            && let Err(error) = source.revision().await
            && matches!(error.downcast_ref(), Some(Rejection { code: None, .. }))
        {
            bail!(
                "{}: {error}\nif the source cluster uses TLS, pass https://{address} and --cacert. The URL must \
                   have etcd's client port, usually 2379",
                self.url
            );
        }
        let (Some(name), Some(password)) = (&self.user, read(&self.password_file)?) else { return Ok(source) };
        let password = String::from_utf8(password)?.trim_end_matches(['\r', '\n']).to_owned();
        let login = AuthenticateRequest { name: name.clone(), password };
        let AuthenticateResponse { token, .. } = source.call("/etcdserverpb.Auth/Authenticate", &login).await?;
        Ok(Source { channel: source.channel.with_token(&token)?, ..source })
    }
}

impl Source {
    async fn call<M: Message + Default>(&self, method: &'static str, message: &impl Message) -> anyhow::Result<M> {
        let response = timeout(RESPONSE_TIMEOUT, self.channel.call(method, &message.encode_to_vec())).await;
        let response = response.with_context(|| format!("no response to {method} within {RESPONSE_TIMEOUT:?}"))?;
        M::decode(response.map_err(explain)?).with_context(|| format!("invalid response to {method}"))
    }

    pub async fn status(&self) -> anyhow::Result<StatusResponse> {
        self.call("/etcdserverpb.Maintenance/Status", &()).await
    }

    /// The cluster's ID and its current revision, by a linearizable read.
    pub async fn header(&self) -> anyhow::Result<ResponseHeader> {
        let RangeResponse { header, .. } = self.call(RANGE, &one_key(0)).await?;
        header.context("the response has no header")
    }

    pub async fn revision(&self) -> anyhow::Result<i64> {
        Ok(self.header().await?.revision)
    }

    /// Returns None if the revision is compacted.
    pub async fn range(&self, request: &RangeRequest) -> anyhow::Result<Option<RangeResponse>> {
        none_if_code(OUT_OF_RANGE, self.call(RANGE, request).await)
    }

    /// The compacted revision, if it is later than `known`, and otherwise that.
    pub async fn compacted_since(&self, known: i64) -> anyhow::Result<i64> {
        if self.range(&one_key(known.max(1))).await?.is_some() {
            return Ok(known);
        }
        // Only the cancellation of a watch names it.
        let mut responses = self.watch(1, false).await?;
        while let Some(response) = timeout(RESPONSE_TIMEOUT, responses.next()).await?? {
            let WatchResponse { canceled, compact_revision, events, .. } = WatchResponse::decode(response)?;
            if canceled || !events.is_empty() {
                return Ok(compact_revision.max(known));
            }
        }
        bail!("the source closed the watch")
    }

    /// All changes from this revision on.
    pub async fn watch(&self, start_revision: i64, prev_kv: bool) -> anyhow::Result<Messages> {
        let create = WatchCreateRequest {
            key: ALL.into(),
            range_end: ALL.into(),
            start_revision,
            prev_kv,
            ..Default::default()
        };
        let message = WatchRequest { watch_op: Some(WatchOp::CreateRequest(create)) }.encode_to_vec();
        timeout(RESPONSE_TIMEOUT, self.channel.stream("/etcdserverpb.Watch/Watch", &message)).await?.map_err(explain)
    }

    pub async fn leases(&self) -> anyhow::Result<Vec<i64>> {
        let LeaseLeasesResponse { leases, .. } = self.call(LEASES, &()).await?;
        Ok(leases.into_iter().map(|lease| lease.id).collect())
    }

    /// `granted` is 0 if the lease has ended.
    pub async fn lease_time(&self, id: i64) -> anyhow::Result<LeaseTimeToLiveResponse> {
        self.call("/etcdserverpb.Lease/LeaseTimeToLive", &LeaseTimeToLiveRequest { id, keys: false }).await
    }

    /// Returns the lease with its granted TTL. A lease that has just expired gets a short TTL, because the deletion of
    /// its keys is still to be mirrored.
    pub async fn lease(&self, id: i64) -> anyhow::Result<ImportLease> {
        const ENDED: i64 = 60;
        let LeaseTimeToLiveResponse { granted_ttl: granted, .. } = self.lease_time(id).await?;
        Ok(ImportLease { id, ttl: if granted > 0 { granted } else { ENDED } })
    }

    /// Returns None for etcd 3.4, which lacks this call.
    pub async fn auth(&self) -> anyhow::Result<Option<AuthStatusResponse>> {
        none_if_code(UNIMPLEMENTED, self.call(AUTH_STATUS, &()).await)
    }

    /// Whether there are users or roles. With authentication, this needs the root role, as a snapshot does.
    pub async fn has_users(&self) -> anyhow::Result<bool> {
        let (users, roles): (AuthUserListResponse, AuthRoleListResponse) =
            (self.call(USERS, &()).await?, self.call(ROLES, &()).await?);
        Ok(!users.users.is_empty() || !roles.roles.is_empty())
    }

    /// Downloads a snapshot to a temporary file, and validates it.
    pub async fn snapshot(&self) -> anyhow::Result<Snapshot> {
        let temp_file = TempFile::anonymous(&temp_dir()).map_err(write_error(&temp_dir()))?;
        let download = async {
            let mut parts = self.channel.stream("/etcdserverpb.Maintenance/Snapshot", &[]).await.map_err(explain)?;
            let (progress, mut bytes) = (Progress::new(), 0);
            while let Some(part) = timeout(RESPONSE_TIMEOUT, parts.next()).await?.map_err(explain)? {
                let SnapshotResponse { blob, remaining_bytes, .. } = SnapshotResponse::decode(part)?;
                bytes += blob.len() as u64;
                progress.show("downloading the snapshot", Some((bytes, bytes + remaining_bytes)));
                temp_file.file().write_all(&blob).map_err(write_error(&temp_file.directory))?;
            }
            ensure!(bytes > 0, "the snapshot is empty");
            super::open(&temp_file.path()).await
        };
        download.await.context("can't download the source's snapshot")
    }
}

fn one_key(revision: i64) -> RangeRequest {
    RangeRequest { key: ALL.into(), revision, count_only: true, ..RangeRequest::default() }
}

/// Turns an error with this gRPC status code into None.
fn none_if_code<T>(code: u16, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if error.downcast_ref().is_some_and(|status_error: &Rejection| status_error.code == Some(code)) => {
            Ok(None)
        }
        other => other.map(Some),
    }
}

/// Adds the remedy to etcd's errors about authentication.
fn explain(status_error: Rejection) -> anyhow::Error {
    let remedy = match &*status_error.detail {
        "etcdserver: user name is empty" | "etcdserver: user name not found" | "etcdserver: permission denied" => {
            "; pass an etcd user with the root role, with --user and --password-file"
        }
        "etcdserver: authentication is not enabled" => "; leave out --user",
        _ => "",
    };
    Rejection { detail: format!("{}{remedy}", status_error.detail), ..status_error }.into()
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_server_that_hangs_up_suggests_the_other_scheme() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                drop(stream.readable().await);
            }
        });
        for (given, other) in [("https", "http"), ("http", "https")] {
            let url = format!("{given}://{address}").parse().unwrap();
            let args = SourceArgs { url, cacert: None, cert: None, key: None, user: None, password_file: None };
            let error = args.connect().await.map(drop).unwrap_err().to_string();
            assert!(error.contains(&format!("pass {other}://{address}")), "{error}");
        }
    }
}
