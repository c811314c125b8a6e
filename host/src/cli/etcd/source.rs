//! A gRPC client for the source cluster of `raftlet etcd mirror`.

use std::fs;
use std::io::{self, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use prost::Message;
use raftlet_client::Url;
use raftlet_etcd::grpc::{Channel, Messages, Refused, tls};
use raftlet_etcd::messages::{
    AuthStatus, Lease, LeaseId, LeaseTime, Leases, Login, RangeRequest, RangeResponse, SnapshotPart, Token,
    WatchCreate, WatchRequest,
};
use tempfile::TempPath;

const CONNECTED_WITHIN: Duration = Duration::from_secs(10);
/// The gRPC status code for an unknown method.
const UNIMPLEMENTED: u16 = 12;

/// All keys, in a request's `key` and `range_end`.
pub const ALL: [u8; 1] = [0];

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
        let channel = Channel::connect(&self.url, tls.as_ref(), CONNECTED_WITHIN).await.map_err(|error| {
            // A server without TLS hangs up on a TLS handshake.
            let has_hung_up = error.downcast_ref::<io::Error>().is_some_and(|error| {
                matches!(error.kind(), io::ErrorKind::UnexpectedEof | io::ErrorKind::ConnectionReset)
            });
            match tls.is_some() && has_hung_up {
                true => anyhow!("{error:#}\nif the source cluster doesn't use TLS, pass http://{address}"),
                false => error,
            }
        })?;
        let source = Source { channel };
        // Without TLS, only a call reveals that the server expects it. Any gRPC status shows that it doesn't.
        if tls.is_none()
            && let Err(error) = source.revision().await
            && matches!(error.downcast_ref(), Some(Refused { code: None, .. }))
        {
            bail!("{}: {error}\nif the source cluster uses TLS, pass https://{address} and --cacert", self.url);
        }
        let (Some(name), Some(password)) = (&self.user, read(&self.password_file)?) else { return Ok(source) };
        let password = String::from_utf8(password)?.trim_end_matches(['\r', '\n']).to_owned();
        let login = Login { name: name.clone(), password };
        let Token { token } = source.call("/etcdserverpb.Auth/Authenticate", &login).await?;
        Ok(Source { channel: source.channel.with_token(&token)? })
    }
}

impl Source {
    async fn call<M: Message + Default>(&self, method: &'static str, message: &impl Message) -> anyhow::Result<M> {
        let answer = self.channel.call(method, &message.encode_to_vec()).await?;
        M::decode(answer).with_context(|| format!("invalid response to {method}"))
    }

    /// The current revision.
    pub async fn revision(&self) -> anyhow::Result<i64> {
        let one = RangeRequest { key: ALL.into(), limit: 1, keys_only: true, ..RangeRequest::default() };
        let RangeResponse { header, .. } = self.call("/etcdserverpb.KV/Range", &one).await?;
        Ok(header.unwrap_or_default().revision)
    }

    /// All keys as they are at this revision, without their values.
    pub async fn keys(&self, revision: i64) -> anyhow::Result<RangeResponse> {
        let all = RangeRequest { key: ALL.into(), range_end: ALL.into(), revision, keys_only: true, limit: 0 };
        self.call("/etcdserverpb.KV/Range", &all).await
    }

    /// All changes from this revision on.
    pub async fn watch(&self, start_revision: i64) -> anyhow::Result<Messages> {
        let create = WatchCreate { key: ALL.into(), range_end: ALL.into(), start_revision };
        let message = WatchRequest { create: Some(create) }.encode_to_vec();
        Ok(self.channel.stream("/etcdserverpb.Watch/Watch", &message).await?)
    }

    pub async fn leases(&self) -> anyhow::Result<Vec<i64>> {
        let Leases { leases } = self.call("/etcdserverpb.Lease/LeaseLeases", &()).await?;
        Ok(leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Returns the lease with its granted TTL. A lease that has just expired gets a short TTL, because the deletion of
    /// its keys is still to be mirrored.
    pub async fn lease(&self, id: i64) -> anyhow::Result<Lease> {
        const ENDED: i64 = 60;
        let LeaseTime { granted, .. } = self.call("/etcdserverpb.Lease/LeaseTimeToLive", &LeaseId { id }).await?;
        Ok(Lease { id, ttl: if granted > 0 { granted } else { ENDED } })
    }

    pub async fn auth(&self) -> anyhow::Result<AuthStatus> {
        self.call("/etcdserverpb.Auth/AuthStatus", &()).await.map_err(|error| match error.downcast_ref() {
            Some(Refused { code: Some(UNIMPLEMENTED), .. }) => error.context(
                "--cutover needs etcd 3.5 or later; upgrade the source cluster, or stop its writers and use \
                 `raftlet etcd import` with a snapshot",
            ),
            _ => error,
        })
    }

    /// Downloads a snapshot to a temporary file.
    pub async fn snapshot(&self) -> anyhow::Result<TempPath> {
        let (mut file, path) = tempfile::NamedTempFile::new()?.into_parts();
        let mut parts = self.channel.stream("/etcdserverpb.Maintenance/Snapshot", &[]).await?;
        let mut bytes = 0;
        while let Some(part) = parts.next().await? {
            let SnapshotPart { blob, .. } = SnapshotPart::decode(part)?;
            bytes += blob.len();
            file.write_all(&blob).with_context(|| format!("can't write {}", path.display()))?;
        }
        ensure!(bytes > 0, "the snapshot is empty");
        Ok(path)
    }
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
