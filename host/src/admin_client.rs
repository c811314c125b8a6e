//! How CLI commands reach a cluster: through `--admin` with `--token` and `--ca`, or by discovering a running node and
//! its credentials in `--dir`.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;
use raftlet_client::{Access, Url};
use raftlet_http::{CertificateAuthority, TOKEN_PREFIX};
use raftlet_raft::secret;

use super::cluster::start::DIR;
use super::node_status::status;
use crate::hints::Name;
use raftlet_admin::{Client, ClientError};
use raftlet_node::Listening;

const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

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

    /// Makes a request, and adds hints to its error.
    pub async fn call<T>(&self, request: impl AsyncFnOnce(Client) -> Result<T, ClientError>) -> anyhow::Result<T> {
        match request(Client::new(self.url().await?)).await {
            Ok(response) => Ok(response),
            Err(error) => Err(self.explain(error).await),
        }
    }

    /// Like [`AdminArgs::call`]. If the request is rejected and `name` doesn't exist, the error lists the valid names.
    pub async fn call_on<T>(
        &self,
        name: Name<'_>,
        request: impl AsyncFnOnce(Client) -> Result<T, ClientError>,
    ) -> anyhow::Result<T> {
        self.with_valid_names(name, self.call(request).await).await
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
