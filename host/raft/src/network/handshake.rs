//! Both sides of the handshake that opens a peer connection: an HTTP upgrade inside TLS (`tls.rs`). Its headers name
//! the caller, the intended target and their cluster. Wrong, removed and incompatible nodes are all rejected here,
//! before the first frame.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Full, Limited};
use hyper::header::{CONNECTION, HOST, UPGRADE};
use hyper::{HeaderMap, Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::{Mutex, RwLock};
use tokio::sync::watch;
use tokio_rustls::{TlsConnector, TlsStream};

use crate::members::identity::Identity;
use crate::members::rekey::Rekey;
use crate::members::secret;
use crate::network::addresses::Learned;
use crate::network::builds::Builds;
use crate::network::frame::{FrameReader, FrameWriter};
use crate::network::message::PROTOCOL;
use crate::network::tls::{Tls, server_name};
use raftlet_entry::{Member, NodeId};
use raftlet_metrics::PeerMetrics;
use raftlet_platform::net::{self, Stream};
use raftlet_platform::thread;

const NODE: &str = "raftlet-node";
const TARGET: &str = "raftlet-target";
const IDENTITY: &str = "raftlet-identity";
const CLUSTER: &str = "raftlet-cluster";

/// Timeout for a whole handshake: far longer than a local round trip, and far shorter than a client's deadline.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The body of a rejection is read up to this length.
const REASON_BYTES_MAX: usize = 4096;

/// This node's identity and TLS configuration, and what it knows about its peers. Opens and admits peer connections.
pub struct Peers {
    pub dir: PathBuf,
    pub me: RwLock<Identity>,
    tls: RwLock<Arc<Tls>>,
    /// Signals that a key was retired. Incoming connections are then closed, so that peers authenticate again.
    pub key_retired: watch::Sender<()>,
    /// The new key of the rotation that has begun last. Locked while the keys are written.
    rotation: Mutex<Option<secret::Key>>,
    /// The addresses from `--peers`, including this node's.
    pub addresses: BTreeMap<NodeId, String>,
    /// The address that this node announces, if one is configured.
    pub advertised: Option<String>,
    pub learned: Learned,
    /// Looks a node up in the membership. Set once Raft runs.
    pub member: OnceLock<Box<dyn Fn(NodeId) -> Option<Member> + Send + Sync>>,
    /// Returns whether a node was removed from the cluster. Set together with `member`.
    pub removed: OnceLock<Box<dyn Fn(NodeId) -> bool + Send + Sync>>,
    pub builds: Builds,
    pub metrics: PeerMetrics,
    /// The cluster id that each peer reported.
    clusters: Mutex<BTreeMap<NodeId, Option<u64>>>,
    /// A human-readable reason why this node hasn't joined a cluster, or hasn't finished bootstrapping one.
    pub join_status: watch::Sender<String>,
    /// Set to a reason when this node must exit: it was removed, or it belongs to a different cluster than its peers.
    pub exit_reason: watch::Sender<Option<String>>,
    /// The node id and cluster id that a caller from another cluster last expected at this address.
    pub expected_member: watch::Sender<Option<(NodeId, u64)>>,
    /// The last error for each peer, so that a repeated error is logged once.
    last_errors: Mutex<BTreeMap<NodeId, String>>,
}

/// The identity that the other side of a handshake reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    pub node: NodeId,
    pub identity: u64,
    pub cluster: Option<u64>,
}

#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("node {0} has no known address")]
    NoAddress(NodeId),
    #[error("node {0} did not respond in time")]
    Timeout(NodeId),
    #[error("node {node} at {address}: {error}")]
    Io { node: NodeId, address: String, error: io::Error },
    #[error("node {node} at {address} does not speak {PROTOCOL}: {reason}")]
    Protocol { node: NodeId, address: String, reason: String },
    #[error("node {node} rejected the connection: {reason}")]
    Rejected { node: NodeId, reason: String },
    #[error("the server at {address} is not node {node} of this cluster: it has no valid certificate for that node")]
    InvalidCertificate { node: NodeId, address: String },
    /// The peer's release or architecture is incompatible.
    #[error("{0}")]
    Incompatible(String),
}

impl Peers {
    /// # Errors
    /// The node belongs to a cluster, and the cluster key can't be read.
    pub fn new(dir: PathBuf, me: Identity, addresses: BTreeMap<NodeId, String>) -> io::Result<Self> {
        let tls = match me.cluster {
            None => Tls::of_non_member(),
            Some(_) => Tls::of_member(&secret::of_member(&dir)?, me.node).map_err(io::Error::other)?,
        };
        Ok(Peers {
            dir,
            tls: RwLock::new(Arc::new(tls)),
            key_retired: watch::Sender::new(()),
            rotation: Mutex::default(),
            me: RwLock::new(me),
            addresses,
            advertised: None,
            learned: Learned::default(),
            member: OnceLock::new(),
            removed: OnceLock::new(),
            builds: Builds::default(),
            metrics: PeerMetrics::default(),
            clusters: Mutex::default(),
            join_status: watch::Sender::new("the node has only just started".into()),
            exit_reason: watch::Sender::new(None),
            expected_member: watch::Sender::new(None),
            last_errors: Mutex::default(),
        })
    }

    /// Durably joins a cluster or updates its keys, and switches to a member's TLS configuration.
    ///
    /// # Errors
    /// The keys or the identity can't be written.
    pub fn join(&self, cluster: u64, keys: &secret::Keys) -> io::Result<()> {
        let (_rotation, mut me) = (self.rotation.lock(), self.me.write());
        secret::save(&self.dir, keys)?;
        let tls = Tls::of_member(keys, me.node).map_err(io::Error::other)?;
        if me.cluster != Some(cluster) {
            me.join(&self.dir, cluster)?;
        }
        *self.tls.write() = Arc::new(tls);
        Ok(())
    }

    /// Durably performs one step of a key rotation.
    ///
    /// # Errors
    /// The keys can't be read or written, or the step is out of order.
    pub async fn rekey(self: Arc<Self>, step: Rekey) -> io::Result<()> {
        thread::spawn_blocking(move || self.save_step(&step)).await?
    }

    fn save_step(&self, step: &Rekey) -> io::Result<()> {
        let (mut rotation, me) = (self.rotation.lock(), self.identity());
        let before = secret::of_member(&self.dir)?;
        let is_latest = step.is_of_latest(&mut rotation);
        raftlet_platform::reached("rekey.step");
        let keys = step
            .applied_to(before.clone())
            .filter(|_| is_latest)
            .ok_or_else(|| io::Error::other("a restart or another rotation has interrupted this one"))?;
        if keys == before {
            return Ok(());
        }
        let tls = Tls::of_member(&keys, me.node).map_err(io::Error::other)?;
        secret::save(&self.dir, &keys)?;
        *self.tls.write() = Arc::new(tls);
        if matches!(step, Rekey::Forget(_)) {
            self.key_retired.send_replace(());
        }
        Ok(())
    }

    pub fn tls(&self) -> Arc<Tls> {
        self.tls.read().clone()
    }

    pub fn identity(&self) -> Identity {
        *self.me.read()
    }

    /// Opens an authenticated connection to `target`. For `known`, see [`Peers::address_of`].
    pub async fn dial(
        &self,
        target: NodeId,
        known: Option<&Member>,
    ) -> Result<(FrameReader, FrameWriter, Caller), DialError> {
        let address = self.address_of(target, known).ok_or(DialError::NoAddress(target))?;
        let identity = known.cloned().or_else(|| self.member(target)).map(|member| member.identity);
        self.dial_at(target, &address, identity).await.inspect_err(|_| self.learned.failed(target, &address))
    }

    /// The same for a node that may not be a member yet. `identity` is the expected one, if known.
    pub async fn dial_at(
        &self,
        target: NodeId,
        address: &str,
        identity: Option<u64>,
    ) -> Result<(FrameReader, FrameWriter, Caller), DialError> {
        let handshake = async {
            let handshake = self.upgrade(target, address, identity, self.tls().member_client()).await;
            if !matches!(handshake, Err(DialError::InvalidCertificate { .. })) {
                return handshake;
            }
            // Connect again without verification, only to learn which cluster the other node claims to belong to.
            let _ = self.upgrade(target, address, identity, None).await;
            handshake
        };
        let result = match tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await {
            Ok(result) => result,
            Err(_) => Err(DialError::Timeout(target)),
        };
        if let Err(DialError::Rejected { reason, .. }) = &result
            && reason.contains(REMOVED)
        {
            self.exit_reason.send_replace(Some(format!("node {target} reports: {reason}")));
        }
        match &result {
            Err(e @ (DialError::Io { .. } | DialError::Timeout(_))) => {
                self.metrics.unreachable(target);
                self.unreachable(target, e);
            }
            Err(e) => self.log_error_once(target, e.to_string()),
            Ok(_) => self.reachable(target),
        }
        result
    }

    /// Connects to a node that isn't a member yet: unauthenticated, or with the cluster key that it was given.
    pub async fn dial_non_member(
        &self,
        key: Option<secret::Key>,
        target: NodeId,
        address: &str,
    ) -> Result<(FrameReader, FrameWriter, Caller), DialError> {
        let keys = key.map(|key| secret::Keys { valid: vec![key], old: Vec::new() });
        let tls = keys.and_then(|keys| Tls::of_member(&keys, self.identity().node).ok());
        let handshake = tokio::time::timeout(
            HANDSHAKE_TIMEOUT,
            self.upgrade(target, address, None, tls.and_then(|tls| tls.member_client())),
        )
        .await;
        handshake.unwrap_or(Err(DialError::Timeout(target)))
    }

    /// The cluster id that a node reported when it was last dialled.
    pub fn cluster_of(&self, node: NodeId) -> Option<u64> {
        self.clusters.lock().get(&node).copied().flatten()
    }

    async fn upgrade(
        &self,
        target: NodeId,
        address: &str,
        identity: Option<u64>,
        authenticated: Option<Arc<rustls::ClientConfig>>,
    ) -> Result<(FrameReader, FrameWriter, Caller), DialError> {
        let address_owned = || address.to_owned();
        let io = |error| DialError::Io { node: target, address: address_owned(), error };
        let protocol = |reason: String| DialError::Protocol { node: target, address: address_owned(), reason };
        let stream = net::connect(address).await.map_err(io)?;
        let config = authenticated.unwrap_or_else(|| self.tls().unauthenticated_client());
        let connected = TlsConnector::from(config).connect(server_name(Some(target)), stream).await;
        let stream =
            connected.map_err(|error| match error.get_ref().and_then(|e| e.downcast_ref::<rustls::Error>()) {
                Some(rustls::Error::InvalidCertificate(_)) => {
                    DialError::InvalidCertificate { node: target, address: address_owned() }
                }
                Some(other) => protocol(other.to_string()),
                None => io(error),
            })?;
        let stream = TlsStream::from(stream);
        let (mut send, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.map_err(|e| protocol(e.to_string()))?;
        tokio::spawn(connection.with_upgrades());
        let me = self.identity();
        let mut request = Request::get("/raft")
            .header(HOST, address)
            .header(CONNECTION, "upgrade")
            .header(UPGRADE, PROTOCOL)
            .header(NODE, me.node)
            .header(TARGET, target)
            .header(IDENTITY, hex(me.identity))
            .header(CLUSTER, me.cluster.map_or("none".into(), hex));
        for (name, value) in self.builds.headers().chain(self.announcement()) {
            request = request.header(name, value);
        }
        let request = request.body(Empty::<Bytes>::new()).map_err(|e| protocol(e.to_string()))?;
        // Only a parse error indicates another protocol. A broken connection is a network error.
        let request_error =
            |e: hyper::Error| if e.is_parse() { protocol(e.to_string()) } else { io(io::Error::other(e)) };
        let response = send.send_request(request).await.map_err(request_error)?;
        let caller = read_caller(response.headers());
        if let Some(caller) = caller.filter(|c| c.node == target) {
            self.compare_clusters(caller);
        }
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let status = response.status();
            let body = Limited::new(response.into_body(), REASON_BYTES_MAX).collect().await;
            let text = body.map(|b| String::from_utf8_lossy(&b.to_bytes()).into_owned()).unwrap_or_default();
            return Err(DialError::Rejected { node: target, reason: format!("{status}: {text}") });
        }
        let caller = caller.ok_or_else(|| protocol("its response lacks the raftlet headers".into()))?;
        if caller.node != target {
            let reason = format!("found node {} at {address} instead; check --peers", caller.node);
            return Err(DialError::Rejected { node: target, reason });
        }
        if identity.is_some_and(|i| i != caller.identity) {
            return Err(DialError::Rejected { node: target, reason: replaced_message(target) });
        }
        self.builds.record(target, response.headers()).map_err(DialError::Incompatible)?;
        let upgraded = hyper::upgrade::on(response).await.map_err(|e| protocol(e.to_string()))?;
        let (reader, writer) = self.split(upgraded, target).map_err(protocol)?;
        Ok((reader, writer, caller))
    }

    /// The server side of the handshake. Returns the caller, or the response that rejects it. `is_certified` says
    /// whether the caller presented a certificate of this cluster.
    #[expect(clippy::result_large_err, reason = "once per connection, and the response is sent immediately")]
    pub fn admit<B>(&self, request: &Request<B>, is_certified: bool) -> Result<Caller, Response<Full<Bytes>>> {
        let me = self.identity();
        let reject = |status, reason: String| {
            let mut response = Response::new(Full::from(reason));
            *response.status_mut() = status;
            describe(&me, &self.builds, response.headers_mut());
            response
        };
        let headers = request.headers();
        let protocol = headers.get(UPGRADE).and_then(|v| v.to_str().ok());
        if protocol != Some(PROTOCOL) {
            let reason =
                format!("this is a raftlet peer port, which speaks only {PROTOCOL}; clients must use the client port");
            return Err(reject(StatusCode::UPGRADE_REQUIRED, reason));
        }
        let (Some(caller), Some(target)) = (read_caller(headers), number(headers, TARGET, 10)) else {
            return Err(reject(StatusCode::BAD_REQUEST, "the raftlet headers are missing or malformed".into()));
        };
        if let Some(peer_cluster) = caller.cluster.filter(|peer_cluster| Some(*peer_cluster) != me.cluster) {
            self.expected_member.send_replace(Some((target, peer_cluster)));
        }
        if target != me.node {
            let reason = format!("this is node {}, not node {target}; check --peers", me.node);
            return Err(reject(StatusCode::MISDIRECTED_REQUEST, reason));
        }
        if self.member(caller.node).is_some_and(|m| m.identity != caller.identity) {
            self.log_error_once(caller.node, replaced_message(caller.node));
            return Err(reject(StatusCode::FORBIDDEN, replaced_message(caller.node)));
        }
        match (me.cluster, caller.cluster) {
            (_, None) => {
                let reason = format!("node {} has not joined a cluster", caller.node);
                return Err(reject(StatusCode::FORBIDDEN, reason));
            }
            (Some(own_cluster), Some(peer_cluster)) if own_cluster != peer_cluster => {
                let reason = format!(
                    "node {} belongs to cluster {own_cluster:016x}, but the caller belongs to cluster {peer_cluster:016x}",
                    me.node
                );
                return Err(reject(StatusCode::FORBIDDEN, reason));
            }
            // After the cluster check, because node ids of another cluster mean nothing here.
            _ if self.is_removed(caller.node) => {
                return Err(reject(StatusCode::FORBIDDEN, format!("node {} {REMOVED}", caller.node)));
            }
            _ => {}
        }
        // A node without a cluster can't authenticate callers, and must accept the bootstrap node.
        if !is_certified && me.cluster.is_some() {
            let reason = "only members of this cluster may connect, and they must present a certificate";
            return Err(reject(StatusCode::FORBIDDEN, reason.into()));
        }
        // Last, because it records the caller's build, which only an authenticated peer may set.
        if let Err(reason) = self.builds.record(caller.node, headers) {
            self.log_error_once(caller.node, reason.clone());
            return Err(reject(StatusCode::FORBIDDEN, reason));
        }
        if is_certified {
            self.learned.announced(caller.node, headers);
        }
        Ok(caller)
    }

    /// Splits an upgraded connection into a reader and a writer that count their bytes in the peer's metrics.
    pub(crate) fn split(
        &self,
        upgraded: hyper::upgrade::Upgraded,
        node: NodeId,
    ) -> Result<(FrameReader, FrameWriter), String> {
        let (mut reader, mut writer) = halves(upgraded)?;
        [reader.bytes_counter, writer.bytes_counter] = self.metrics.bytes(node);
        Ok((reader, writer))
    }

    /// Whether the node was removed from the cluster.
    pub fn is_removed(&self, node: NodeId) -> bool {
        self.removed.get().is_some_and(|removed| removed(node))
    }

    /// The response that completes the upgrade.
    pub fn upgrade_response(&self) -> Response<Full<Bytes>> {
        let mut response = Response::new(Full::default());
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        describe(&self.identity(), &self.builds, response.headers_mut());
        response
    }

    /// Stops this node if a majority of its peers belong to one other cluster. With fewer, it is those peers that are
    /// misconfigured, and they see the majority themselves. Only responses from addresses that this node dials count,
    /// because an incoming caller can claim anything.
    fn compare_clusters(&self, caller: Caller) {
        let mut clusters = self.clusters.lock();
        clusters.insert(caller.node, caller.cluster);
        let (Some(own_cluster), Some(peer_cluster)) = (self.identity().cluster, caller.cluster) else { return };
        let peers_in_cluster = clusters.values().filter(|cluster| **cluster == Some(peer_cluster)).count();
        if own_cluster != peer_cluster && peers_in_cluster > self.addresses.len() / 2 {
            let text = format!(
                "{} belongs to cluster {own_cluster:016x}, but a majority of the peers belong to cluster {peer_cluster:016x}; \
                 check --dir and --peers",
                self.dir.display()
            );
            self.exit_reason.send_replace(Some(text));
        }
    }

    /// Logs an unreachable peer once per outage, however many attempts fail.
    fn unreachable(&self, node: NodeId, error: &DialError) {
        let mut last_errors = self.last_errors.lock();
        last_errors.entry(node).or_insert_with(|| {
            tracing::warn!(peer = node, "peer is unreachable: {error}");
            error.to_string()
        });
    }

    fn reachable(&self, node: NodeId) {
        if self.last_errors.lock().remove(&node).is_some() {
            tracing::info!(peer = node, "peer is reachable again");
        }
    }

    fn log_error_once(&self, node: NodeId, text: String) {
        let mut last_errors = self.last_errors.lock();
        if last_errors.get(&node) != Some(&text) {
            tracing::warn!(peer = node, "{text}");
            last_errors.insert(node, text);
        }
    }
}

/// Extracts the TLS stream from an upgraded connection and splits it.
fn halves(upgraded: hyper::upgrade::Upgraded) -> Result<(FrameReader, FrameWriter), String> {
    let parts = upgraded.downcast::<TokioIo<TlsStream<Stream>>>().map_err(|_| "not a TLS connection".to_string())?;
    let (read, write) = tokio::io::split(parts.io.into_inner());
    Ok((FrameReader::new(read, parts.read_buf), FrameWriter::new(write)))
}

/// Part of the rejection of a node whose data directory has changed. Released nodes match this text, so it must not
/// change.
pub const REPLACED: &str = "came back with another identity";

/// Part of the rejection of a removed node, and of the last line that it logs. Released nodes and the local cluster
/// launcher match this text, so it must not change.
pub const REMOVED: &str = "was removed from this cluster; a new member starts on an empty folder, with an invitation";

fn replaced_message(node: NodeId) -> String {
    format!(
        "node {node} {REPLACED}: its data directory was lost or replaced. It may have lost votes and entries, so it \
         can't resume its membership; start it with the data directory that it last used, or replace it with \
         `raftlet node replace {node}`"
    )
}

fn describe(me: &Identity, builds: &Builds, headers: &mut HeaderMap) {
    let mut put = |name: &'static str, value: String| {
        headers.insert(name, value.parse().expect("digits and URLs make a header value"));
    };
    put("connection", "upgrade".into());
    put("upgrade", PROTOCOL.into());
    put(NODE, me.node.to_string());
    put(IDENTITY, hex(me.identity));
    put(CLUSTER, me.cluster.map_or("none".into(), hex));
    builds.headers().for_each(|(name, value)| put(name, value));
}

fn read_caller(headers: &HeaderMap) -> Option<Caller> {
    let cluster = match headers.get(CLUSTER)?.to_str().ok()? {
        "none" => None,
        _ => Some(number(headers, CLUSTER, 16)?),
    };
    Some(Caller { node: number(headers, NODE, 10)?, identity: number(headers, IDENTITY, 16)?, cluster })
}

fn number(headers: &HeaderMap, name: &str, radix: u32) -> Option<u64> {
    u64::from_str_radix(headers.get(name)?.to_str().ok()?, radix).ok()
}

fn hex(number: u64) -> String {
    format!("{number:016x}")
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn broken_connection_is_not_reported_as_protocol_error() {
        let mut me = Identity::bootstrap_node(1, 7);
        me.cluster = None;
        let peers = Peers::new(PathBuf::from("unused"), me, BTreeMap::new()).unwrap();
        // A closed connection, a TLS alert, and another protocol.
        for (response, other_protocol) in
            [(&b""[..], false), (b"\x15\x03\x03\0\x02\x02\x28", true), (b"SSH-2.0-x\r\n", true)]
        {
            let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let (result, ()) = tokio::join!(peers.dial_at(2, &address, None), async {
                let (mut stream, _) = listener.accept().await.unwrap();
                // Read the whole ClientHello: closing with unread data would send a reset.
                let mut header = [0; 5];
                stream.read_exact(&mut header).await.unwrap();
                let mut hello = vec![0; usize::from(u16::from_be_bytes([header[3], header[4]]))];
                stream.read_exact(&mut hello).await.unwrap();
                stream.write_all(response).await.unwrap();
            });
            let error = result.err().expect("nobody answered as a node does");
            assert_eq!(matches!(error, DialError::Protocol { .. }), other_protocol, "{error}");
            assert!(matches!(error, DialError::Protocol { .. } | DialError::Io { .. }), "{error}");
        }
    }
}
