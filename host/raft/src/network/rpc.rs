//! Small request-response RPCs to peers, over one cached connection per peer. If a cached connection fails, the request
//! is sent again on a new one, so every such request must be idempotent.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::network::message::{Call, Message, PeerResponse};
use crate::network::{FrameReader, FrameWriter, Outgoing, Peers};
use raftlet_entry::NodeId;

/// Timeout for one RPC, including the handshake. A slower node is treated as down.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

pub type Connection = (FrameReader, FrameWriter);

pub struct RpcClient {
    peers: Arc<Peers>,
    open: Mutex<BTreeMap<NodeId, Connection>>,
}

impl RpcClient {
    pub fn new(peers: Arc<Peers>) -> Self {
        RpcClient { peers, open: Mutex::default() }
    }

    /// # Errors
    /// The peer is unreachable or doesn't respond within a second.
    pub async fn call(&self, node: NodeId, call: Call) -> io::Result<PeerResponse> {
        // Take the connection out of the cache: a cancelled call then drops it, so that its response can't be mistaken
        // for a later call's.
        let cached = self.open.lock().remove(&node);
        let exchange = async {
            let started = Instant::now();
            if let Some(open) = cached
                && let Ok(round_trip) = send_request(open, call.clone()).await
            {
                if matches!(call, Call::Audit { .. }) {
                    self.peers.metrics.round_trip(node, started.elapsed());
                }
                return Ok(round_trip);
            }
            send_request(self.dial(node).await?, call).await
        };
        let (response, open) =
            tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|_| io::ErrorKind::TimedOut)??;
        self.open.lock().insert(node, open);
        Ok(response)
    }

    async fn dial(&self, node: NodeId) -> io::Result<Connection> {
        let dialled = self.peers.dial(node, None).await;
        dialled.map(|(reader, writer, _)| (reader, writer)).map_err(io::Error::other)
    }
}

/// Performs one RPC, and returns the connection for reuse.
pub async fn send_request((mut reader, mut writer): Connection, call: Call) -> io::Result<(PeerResponse, Connection)> {
    let mut out = Outgoing::default();
    Message::Call(call).push_to(&mut out);
    writer.write(&mut out).await?;
    match Message::read(reader.next().await?)? {
        Message::Response(response) => Ok((response, (reader, writer))),
        _ => Err(io::Error::other("the peer sent an unexpected message in response to a request")),
    }
}
