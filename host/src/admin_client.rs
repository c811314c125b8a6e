//! How CLI commands reach a cluster: through `--admin` with `--token` and `--ca`, or by discovering a running node and
//! its credentials in `--dir`. Also sends admin API requests.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use clap::Args;
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Incoming;
use hyper::{HeaderMap, Method, Request};
use raftlet_client::http::Connection;
use raftlet_client::{Access, Url};
use raftlet_http::{CertificateAuthority, TOKEN_PREFIX};
use raftlet_raft::secret;
use serde_json::Value;

use super::cluster::start::DIR;
use super::node_status::status;
use super::outcome::Change;
use raftlet_node::Listening;

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How much of an error response is read.
const ERROR_BYTES_MAX: usize = 64 << 10;
/// Long enough for all nodes to compile their modules.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);
/// A deployment or restore is rehearsed first, which takes longer the more data the module has.
const MODULE_CHANGE_TIMEOUT: Duration = Duration::from_secs(3_600);

/// Selects the node whose admin API a command uses.
#[derive(Args, Debug)]
pub struct AdminArgs {
    /// Admin address (--admin-listen) of any node. Prefix it with `https://` for TLS [default: a node in --dir]
    #[arg(long, env = "RAFTLET_ADMIN", value_name = "HOST:PORT")]
    pub admin: Option<Url>,
    /// Data directory of a cluster or node that is running on this machine. The command finds the node's address and
    /// credentials there
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub access: AccessArgs,
}

/// Credentials for a node that is given by its address.
#[derive(Args, Debug, Clone, Default)]
pub struct AccessArgs {
    /// Access token from `raftlet token create`. Not needed for a node that is found through --dir
    #[arg(long, env = "RAFTLET_TOKEN", value_name = "TOKEN", hide_env_values = true)]
    pub token: Option<String>,
    /// CA certificate (PEM) for verifying the nodes, such as `ca.pem` from a node's data directory [default: the
    /// system's trusted CAs]
    #[arg(long, env = "RAFTLET_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
}

impl AccessArgs {
    /// Attaches these credentials to `url`.
    pub fn to(&self, url: &Url) -> anyhow::Result<Url> {
        let mut access = Access::default();
        if let Some(token) = &self.token {
            access = access.token(token)?;
        }
        if url.is_tls() {
            access = access.authorities(self.ca.as_deref().map(authorities).transpose()?.as_deref())?;
        }
        Ok(url.clone().with_access(&access))
    }
}

impl AdminArgs {
    pub async fn url(&self) -> anyhow::Result<Url> {
        if let Some(admin) = &self.admin {
            return self.access.to(admin);
        }
        let nodes = running(&self.dir).await;
        let Some(admin) = nodes.iter().find_map(|node| node.admin.clone()) else {
            bail!(
                "{}, or pass a node's admin address with --admin HOST:PORT",
                not_found_message(&self.dir, nodes.len())
            );
        };
        Ok(admin)
    }

    /// Sends a request to the admin API and returns the JSON response.
    pub async fn request(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Vec<u8>,
    ) -> anyhow::Result<Value> {
        let (status, body) = self.exchange(method, target, headers, body.into()).await?;
        match (status, serde_json::from_slice::<Value>(&body)) {
            (200, Ok(response)) => Ok(response),
            _ => Err(self.rejection(status, &body).await),
        }
    }

    /// Sends a request to the admin API and returns the status and the body of any response whose outcome is known.
    pub async fn exchange(
        &self,
        method: Method,
        target: &str,
        headers: HeaderMap,
        body: Bytes,
    ) -> anyhow::Result<(u16, Bytes)> {
        if target.contains(|c: char| !c.is_ascii_graphic() || c == '#') {
            bail!("names, paths and numbers can't contain spaces or special characters: {target:?}");
        }
        let changes_module = method != Method::GET && target.starts_with("/_/module");
        let timeout = if changes_module { MODULE_CHANGE_TIMEOUT } else { REQUEST_TIMEOUT };
        let (change, (admin, mut connection)) = (Change::of(&method, target), self.connect().await?);
        let mut request = Request::builder().method(method).uri(target).body(body.into())?;
        request.headers_mut().extend(headers);
        let response = tokio::time::timeout(timeout, connection.exchange(request)).await;
        let response =
            response.map_err(|_| change.unknown(format_args!("{admin} did not respond within {timeout:?}")))?;
        let response =
            response.map_err(|error| change.unknown(self.unreachable(format_args!("{admin}: {}", error.detail))))?;
        change.check_response(response.status, &response.body)?;
        Ok((response.status, response.body))
    }

    /// Sends a GET to the admin API, and passes the response's body to `on_chunk` as it arrives.
    pub async fn download(
        &self,
        target: &str,
        on_chunk: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.stream(Request::get(target).body(Full::default())?, on_chunk).await
    }

    /// Like [`AdminArgs::download`], for any request.
    pub async fn stream(
        &self,
        request: Request<Full<Bytes>>,
        mut on_chunk: impl FnMut(&[u8]) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let (admin, mut connection) = self.connect().await?;
        let change = Change::of(request.method(), &request.uri().to_string());
        let read = async |mut response: hyper::Response<Incoming>| {
            if !response.status().is_success() {
                let body = Limited::new(response.body_mut(), ERROR_BYTES_MAX).collect().await;
                let body = body.map(|body| body.to_bytes()).unwrap_or_default();
                return Ok(Ok(Some((response.status().as_u16(), body))));
            }
            while let Some(frame) = response.frame().await {
                let frame = frame.map_err(|e| format!("the response was interrupted: {e}"))?;
                if let Err(error) = on_chunk(&frame.into_data().unwrap_or_default()) {
                    return Ok(Err(error));
                }
            }
            Ok(Ok(None))
        };
        let broken = |detail| change.unknown(self.unreachable(format_args!("{admin}: {detail}")));
        match connection.exchange_with(request, read).await.map_err(|error| broken(error.detail))?? {
            Some((status, body)) => {
                change.check_response(status, &body)?;
                Err(self.rejection(status, &body).await)
            }
            None => Ok(()),
        }
    }

    async fn connect(&self) -> anyhow::Result<(Url, Connection)> {
        let admin = self.url().await?;
        let connection =
            Connection::connect(&admin, CONNECT_TIMEOUT).await.map_err(|reason| self.unreachable(reason))?;
        Ok((admin, connection))
    }
}

/// The client URL of any running node in `dir`. `ca` is trusted in addition, for connections to the other members.
pub async fn any(dir: &Path, ca: Option<&Path>) -> anyhow::Result<Url> {
    let Some(node) = running(dir).await.into_iter().next() else {
        bail!("{}, or pass a node's client URL with --url", not_found_message(dir, 0))
    };
    let Some(ca) = ca else { return Ok(node.clients) };
    let access = node.clients.access().clone().authorities(Some(&authorities(ca)?))?;
    Ok(node.clients.with_access(&access))
}

fn authorities(file: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(file).with_context(|| format!("can't read {}", file.display()))
}

fn not_found_message(dir: &Path, running: usize) -> String {
    let dir = dir.display();
    match running {
        0 => format!("no node is running in {dir}; pass the --dir that it was started with, or use --admin"),
        _ => format!("the admin API of the nodes in {dir} is disabled; restart one with --admin-listen"),
    }
}

/// A node that runs on this machine.
struct LocalNode {
    clients: Url,
    admin: Option<Url>,
}

/// Derives an operator token and the trusted certificates from the cluster key in a node's data directory.
fn access(directory: &Path, record: &Listening) -> Option<Access> {
    let keys = secret::read(directory).ok()??;
    let access = Access::default().token(&secret::operator_token(keys.in_use(), TOKEN_PREFIX)).ok()?;
    // After a key rotation, a node keeps presenting its old certificate for a while.
    let authorities: String =
        keys.all().filter_map(|key| Some(CertificateAuthority::of(key).ok()?.pem().to_owned())).collect();
    let access = access.authorities(Some(authorities.as_bytes())).ok()?;
    let pinned = record.certificates();
    if pinned.is_empty() {
        return Some(access);
    }
    // The other nodes' certificates may come from a CA that the system trusts.
    access.certificates(pinned.as_bytes()).ok()?.authorities(None).ok()
}

async fn running(dir: &Path) -> Vec<LocalNode> {
    let mut directories = vec![dir.to_owned()];
    let mut nodes: Vec<PathBuf> = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path()).collect();
    nodes.sort();
    directories.extend(nodes);
    let mut found = Vec::new();
    for directory in directories {
        let Some(record) = Listening::read(&directory) else { continue };
        let access = access(&directory, &record).unwrap_or_default();
        let Listening { address, tls, boot_id, .. } = record;
        let url = |mut address: SocketAddr, tls: bool| {
            if address.ip().is_unspecified() {
                address.set_ip(Ipv4Addr::LOCALHOST.into());
            }
            let url = address.to_string().parse::<Url>().expect("an address and a port").with_access(&access);
            if tls { url.https() } else { url }
        };
        let clients = url(address, tls[0]);
        let Ok(status) = status(&clients, STATUS_TIMEOUT).await else { continue };
        if status.boot_id == boot_id {
            let admin = status.admin_address.and_then(|admin| admin.parse().ok()).map(|admin| url(admin, tls[1]));
            found.push(LocalNode { clients, admin });
        }
    }
    found
}
