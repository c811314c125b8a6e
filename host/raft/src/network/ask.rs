//! Small request-response RPCs to peers, over one cached connection per peer. If a cached connection fails, the request
//! is sent again on a new one, so every such request must be idempotent.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::network::message::{Call, Message, PeerReply};
use crate::network::{FrameReader, FrameWriter, Outgoing, Peers};
use raftlet_entry::NodeId;

/// Timeout for one RPC, including the handshake. A slower node is treated as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

pub type Open = (FrameReader, FrameWriter);

pub struct Calls {
    peers: Arc<Peers>,
    open: Mutex<BTreeMap<NodeId, Open>>,
}

impl Calls {
    pub fn new(peers: Arc<Peers>) -> Self {
        Calls { peers, open: Mutex::default() }
    }

    /// # Errors
    /// The peer is unreachable or doesn't respond within a second.
    pub async fn call(&self, node: NodeId, call: Call) -> io::Result<PeerReply> {
        // Take the connection out of the cache: a cancelled call then drops it, so that its response can't be mistaken
        // for a later call's.
        let kept = self.open.lock().expect("no code panics under this lock").remove(&node);
        let exchange = async {
            let asked = Instant::now();
            if let Some(open) = kept
                && let Ok(answered) = ask(open, call.clone()).await
            {
                if matches!(call, Call::Audit { .. }) {
                    self.peers.metrics.answered(node, asked.elapsed());
                }
                return Ok(answered);
            }
            ask(self.dial(node).await?, call).await
        };
        let (answer, open) =
            tokio::time::timeout(ANSWER_TIMEOUT, exchange).await.map_err(|_| io::ErrorKind::TimedOut)??;
        self.open.lock().expect("no code panics under this lock").insert(node, open);
        Ok(answer)
    }

    async fn dial(&self, node: NodeId) -> io::Result<Open> {
        let dialled = self.peers.dial(node, None).await;
        dialled.map(|(reader, writer, _)| (reader, writer)).map_err(io::Error::other)
    }
}

/// Performs one RPC, and returns the connection for reuse.
pub async fn ask((mut reader, mut writer): Open, call: Call) -> io::Result<(PeerReply, Open)> {
    let mut out = Outgoing::default();
    Message::Call(call).push_to(&mut out);
    writer.write(&mut out).await?;
    match Message::read(reader.next().await?)? {
        Message::Answer(answer) => Ok((answer, (reader, writer))),
        _ => Err(io::Error::other("the peer sent an unexpected message in response to a request")),
    }
}
