//! The new node's side of `raftlet node start --join`. It presents its invitation at the members' peer ports until one
//! admits it, and then saves its identity and the cluster keys. After that it starts like any other member.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::{CONTENT_TYPE, HOST};
use hyper::{Request, StatusCode};
use hyper_util::rt::TokioIo;
use raftlet_disk::{create_durably, read_checked, write_checked};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::members::identity::{Identity, random};
use crate::members::invitation::Invitation;
use crate::members::secret;
use crate::network::Build;
use crate::network::tls::{Authority, pinned_client, server_name};
use raftlet_entry::NodeId;
use raftlet_platform::net;

/// The HTTP path on the peer port for join requests.
pub(crate) const PATH: &str = "/join";
/// Holds the random identity of a node that is joining, so that a retry after a restart doesn't add it twice.
const PENDING_IDENTITY: &str = "joining.json";
/// Holds the members' peer addresses, in every data directory.
const MEMBERS: &str = "members.json";
/// Timeout for a join request. Longer than the member's own timeout for a membership change.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);
/// How long to wait for unreachable members if another one has a different cluster key.
const STRANGER_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);
pub(crate) const BODY_BYTES_MAX: usize = 64 << 10;

/// The JSON body of a join request.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JoinRequest {
    pub invitation: String,
    /// The new node's peer address.
    pub address: String,
    /// The identity of its data directory.
    pub identity: u64,
}

/// The JSON body of a successful join response.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct JoinResponse {
    pub node: NodeId,
    pub members: BTreeMap<NodeId, String>,
    pub keys: secret::Keys,
}

/// Reads the members' peer addresses as this node last saw them.
pub fn members(dir: &Path) -> io::Result<BTreeMap<NodeId, String>> {
    Ok(read_checked(dir, MEMBERS)?.unwrap_or_default())
}

pub(crate) fn save_members(dir: &Path, members: &BTreeMap<NodeId, String>) -> io::Result<()> {
    write_checked(dir, MEMBERS, members)
}

/// Marks the directory as that of a joining node, unless it is already, and returns its identity.
pub fn begin(dir: &Path) -> io::Result<u64> {
    create_durably(dir)?;
    if let Some(identity) = read_checked(dir, PENDING_IDENTITY)? {
        return Ok(identity);
    }
    let identity = random();
    write_checked(dir, PENDING_IDENTITY, &identity).map(|()| identity)
}

/// Whether an attempt to join has begun in this directory, and hasn't succeeded.
pub fn has_begun(dir: &Path) -> bool {
    dir.join(PENDING_IDENTITY).exists()
}

/// Joins the cluster and initializes the data directory. Retries until a member admits or rejects the node. If there are
/// `seeds`, only those members are contacted.
///
/// # Errors
/// The invitation is invalid or was rejected, or the directory can't be written.
pub async fn join(dir: &Path, invitation: &str, address: &str, seeds: &[String]) -> anyhow::Result<()> {
    let Invitation { cluster, mut members, authority, .. } =
        Invitation::read(invitation).map_err(anyhow::Error::msg)?;
    members.retain(|member| seeds.is_empty() || seeds.contains(member));
    let identity = begin(dir)?;
    let join_request = JoinRequest { invitation: invitation.into(), address: address.into(), identity };
    let (mut last_logged, mut recognized_at) = (String::new(), Instant::now());
    let response = loop {
        let mut errors = Vec::new();
        let (mut response, mut strangers) = (None, Vec::new());
        for member in &members {
            match timeout(RESPONSE_TIMEOUT, send_join_request(member, authority, &join_request)).await {
                Ok(Ok(Ok(accepted))) => {
                    response = Some(accepted);
                    break;
                }
                Ok(Ok(Err(rejection))) => bail!("{member}: {rejection}"),
                Ok(Err(e)) => {
                    match e.downcast_ref::<io::Error>() {
                        Some(error) if is_unknown_issuer(error) => strangers.push(member),
                        Some(_) => {}
                        None => recognized_at = Instant::now(),
                    }
                    errors.push(format!("{member}: {e:#}"));
                }
                Err(_) => errors.push(format!("{member}: no response")),
            }
        }
        if let Some(response) = response {
            break response;
        }
        let is_hopeless = strangers.len() == members.len() || recognized_at.elapsed() > STRANGER_TIMEOUT;
        if let Some(member) = strangers.first().filter(|_| is_hopeless) {
            bail!(
                "{member} doesn't have the cluster key of this invitation: the key was rotated, or that node belongs to \
                 another cluster; create a new invitation with `raftlet node invite`"
            );
        }
        let text = errors.join("; ");
        if text != last_logged {
            tracing::warn!("no member has admitted this node yet: {text}");
            last_logged = text;
        }
        sleep(RETRY_DELAY).await;
    };
    save_members(dir, &response.members)?;
    secret::save(dir, &response.keys)?;
    // The identity is written last, because it marks the directory as a member's.
    Identity::member(response.node, identity, cluster).save(dir)?;
    std::fs::remove_file(dir.join(PENDING_IDENTITY)).context("can't remove joining.json from the data directory")?;
    tracing::info!("joined as node {} of cluster {cluster:016x}", response.node);
    Ok(())
}

fn is_unknown_issuer(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    matches!(cause, Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)))
}

/// Sends one join request. The inner error is a permanent rejection, and the outer one is worth a retry.
async fn send_join_request(
    member: &str,
    authority: Authority,
    join_request: &JoinRequest,
) -> anyhow::Result<Result<JoinResponse, String>> {
    let stream = net::connect(member).await?;
    let stream = TlsConnector::from(pinned_client(authority)).connect(server_name(None), stream).await?;
    let (mut send, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let mut request = Request::post(PATH).header(HOST, member).header(CONTENT_TYPE, "application/json");
    for (name, value) in Build::local().headers() {
        request = request.header(name, value);
    }
    let response = send.send_request(request.body(Full::<Bytes>::from(serde_json::to_vec(join_request)?))?).await?;
    let status = response.status();
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX)
        .collect()
        .await
        .map_err(anyhow::Error::from_boxed)?
        .to_bytes();
    connection.abort();
    let text = || String::from_utf8_lossy(&body).into_owned();
    match status {
        StatusCode::OK => Ok(Ok(serde_json::from_slice(&body)?)),
        StatusCode::FORBIDDEN => Ok(Err(text())),
        other => bail!("{other}: {}", text()),
    }
}
