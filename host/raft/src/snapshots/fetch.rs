//! The receiving side of a snapshot transfer. It downloads a snapshot from a peer into a partial file, resumes after a
//! broken connection or a crash, verifies the complete file, and stores it durably. Installing it is up to the caller:
//! `install.rs`, `reload.rs` or `suspended.rs`.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::network::message::{Call, Message, PeerResponse, invalid};
use crate::network::rpc::send_request;
use crate::network::{FrameReader, FrameWriter, Outgoing, Peers};
use crate::snapshots::serving::{CHUNK_BYTES_MAX, Offer};
use raftlet_entry::{NodeId, SnapshotFile};
use raftlet_platform::limit;
use raftlet_platform::thread;
use raftlet_state::snapshot::{self, Incoming, SnapshotError, Snapshots};

/// How many chunks may be requested ahead. This limits the memory and the data in flight to 1 MiB.
const CHUNKS_AHEAD: usize = 4;
/// Timeout for one chunk. Even the lowest configurable bandwidth, shared by a few transfers, is faster than this.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for an offer. The peer may have to build the snapshot first.
const OFFER_TIMEOUT: Duration = Duration::from_secs(15);
/// Delay before resuming an interrupted transfer.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// The transfer fails after this many consecutive attempts without progress.
const STALLED_ATTEMPTS_MAX: u32 = 10;
/// The file is synced after this many bytes, so that the final sync doesn't occupy the disk for seconds.
const SYNC_BYTES: u64 = 1 << 20;
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// A peer to fetch from.
#[derive(Clone)]
pub struct Source {
    pub peers: Arc<Peers>,
    pub node: NodeId,
}

#[derive(Debug, thiserror::Error)]
pub enum FetchError {
    #[error("node {0} no longer has the snapshot; a newer one has replaced it")]
    Gone(NodeId),
    #[error("node {0} rejected the request: {1}")]
    Refused(NodeId, String),
    #[error("the snapshot {name} from node {node} is damaged: {reason}")]
    Damaged { node: NodeId, name: String, reason: String },
    #[error("node {0} can't be reached: {1}")]
    Unreachable(NodeId, String),
    #[error("the snapshot can't be stored: {0}")]
    Local(String),
}

/// Reports the number of bytes received.
pub type Progress = watch::Sender<u64>;

impl Source {
    /// Asks the peer for its newest snapshot, which must include the entry `at_least`.
    pub async fn offer(&self, at_least: u64) -> Result<Offer, FetchError> {
        let exchange = async {
            let open = self.dial().await?;
            send_request(open, Call::OfferSnapshot { at_least }).await
        };
        let response = timeout(OFFER_TIMEOUT, exchange).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
        match response {
            Ok((PeerResponse::SnapshotOffered(offer), _)) => Ok(*offer),
            Ok((PeerResponse::Refused(reason), _)) => Err(FetchError::Refused(self.node, reason)),
            Ok(_) => Err(FetchError::Unreachable(self.node, "it sent an unexpected response".into())),
            Err(e) => Err(FetchError::Unreachable(self.node, e.to_string())),
        }
    }

    /// Fetches what was offered, verifies it and makes it durable.
    pub async fn fetch(
        &self,
        snapshots: &Arc<Snapshots>,
        offer: &Offer,
        progress: &Progress,
    ) -> Result<SnapshotFile, FetchError> {
        let incoming = self.receive(snapshots, offer, progress).await?;
        self.check_cluster(&incoming)?;
        raftlet_disk::failpoint!("transfer.before-adopt");
        let (snapshots, name) = (snapshots.clone(), offer.name.clone());
        let adopted = thread::spawn_blocking(move || snapshots.adopt(incoming)).await;
        let file = match adopted {
            Ok(Ok(file)) => file,
            Ok(Err(SnapshotError::Io { error, .. })) => return Err(FetchError::Local(error.to_string())),
            Ok(Err(e @ SnapshotError::Obsolete { .. })) => return Err(FetchError::Local(e.to_string())),
            Ok(Err(e)) => return Err(FetchError::Damaged { node: self.node, name, reason: e.to_string() }),
            Err(e) => return Err(FetchError::Local(e.to_string())),
        };
        raftlet_disk::failpoint!("transfer.after-adopt");
        if file.meta != offer.meta {
            let reason = format!(
                "the snapshot was offered as ending at {:?}, but ends at {:?}",
                offer.meta.last_log_id, file.meta.last_log_id
            );
            return Err(FetchError::Refused(self.node, reason));
        }
        tracing::info!("the snapshot {name} from node {} was received and verified", self.node);
        Ok(file)
    }

    /// Rejects a snapshot of another cluster before it is added to the snapshot directory.
    fn check_cluster(&self, incoming: &Incoming) -> Result<(), FetchError> {
        // `adopt` detects and reports a damaged file.
        let Ok(header) = snapshot::header(&incoming.path) else { return Ok(()) };
        // The state has no cluster id before the first module is activated.
        if header.cluster == 0 || Some(header.cluster) == self.peers.identity().cluster {
            return Ok(());
        }
        std::fs::remove_file(&incoming.path).map_err(|e| FetchError::Local(e.to_string()))?;
        Err(FetchError::Refused(self.node, format!("its snapshot belongs to cluster {:016x}", header.cluster)))
    }

    /// Downloads the rest of the snapshot into the partial file, reconnecting as needed.
    async fn receive(
        &self,
        snapshots: &Arc<Snapshots>,
        offer: &Offer,
        progress: &Progress,
    ) -> Result<Incoming, FetchError> {
        let local = |e: io::Error| FetchError::Local(e.to_string());
        // Both opening and discarding can delete a large file, for which Raft's thread must not wait.
        let (files, partial) = (snapshots.clone(), offer.name.clone());
        let incoming = thread::spawn_blocking(move || files.incoming(&partial)).await;
        let incoming = incoming.map_err(io::Error::from).flatten().map_err(local)?;
        let file = Arc::new(incoming.file.try_clone().map_err(local)?);
        let mut have = incoming.have;
        if have > offer.bytes {
            // The partial file is longer than the snapshot, so it can't be a prefix of it.
            file.set_len(0).map_err(local)?;
            have = 0;
        }
        let (name, node, bytes) = (&offer.name, self.node, offer.bytes);
        snapshots.check_space(bytes - have).map_err(local)?;
        if have == 0 {
            tracing::info!("fetching the snapshot {name} from node {node}: {bytes} bytes");
        } else {
            tracing::info!("fetching the snapshot {name} from node {node}: resuming at {have} of {bytes} bytes");
        }
        let mut stalled_attempts = 0;
        while have < offer.bytes {
            let before = have;
            let transport_error = match self.session(&file, offer, &mut have, progress).await {
                Ok(()) => break,
                Err(FetchError::Unreachable(_, reason)) => reason,
                Err(other @ FetchError::Local(_)) => {
                    // The disk is probably full, so free the space of the partial file.
                    let (files, partial) = (snapshots.clone(), name.clone());
                    drop((file, incoming));
                    let discarded = thread::spawn_blocking(move || files.discard_incoming(&partial)).await;
                    discarded.map_err(io::Error::from).flatten().map_err(local)?;
                    return Err(other);
                }
                Err(other) => return Err(other),
            };
            stalled_attempts = if have > before { 0 } else { stalled_attempts + 1 };
            if stalled_attempts >= STALLED_ATTEMPTS_MAX {
                return Err(FetchError::Unreachable(node, transport_error));
            }
            sleep(RETRY_DELAY).await;
            if have > before {
                tracing::info!(
                    "fetching the snapshot {name} from node {node} was interrupted ({transport_error}); resuming at {have} \
                     of {bytes} bytes"
                );
            }
        }
        Ok(incoming)
    }

    /// Downloads over one connection, with a few chunk requests in flight.
    async fn session(
        &self,
        file: &Arc<File>,
        offer: &Offer,
        have: &mut u64,
        progress: &Progress,
    ) -> Result<(), FetchError> {
        let transport_error = |e: io::Error| FetchError::Unreachable(self.node, e.to_string());
        let (mut reader, mut writer) = self.dial().await.map_err(transport_error)?;
        let mut requested = *have;
        let mut expected = VecDeque::with_capacity(limit!(CHUNKS_AHEAD));
        let (mut synced, mut logged) = (*have, Instant::now());
        loop {
            while expected.len() < limit!(CHUNKS_AHEAD) && requested < offer.bytes {
                let bytes = (offer.bytes - requested).min(u64::from(limit!(CHUNK_BYTES_MAX, 256))) as u32;
                let call = Call::SnapshotChunk { name: offer.name.clone(), offset: requested, bytes };
                send(&mut writer, call).await.map_err(transport_error)?;
                expected.push_back(bytes);
                requested += u64::from(bytes);
            }
            let Some(bytes) = expected.pop_front() else { return Ok(()) };
            let frame = timeout(CHUNK_TIMEOUT, reader.next()).await;
            let frame = frame.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())).map_err(transport_error)?;
            let chunk = match Message::read(frame).map_err(transport_error)? {
                Message::Chunk(chunk) if chunk.len() == bytes as usize => chunk,
                Message::Response(PeerResponse::SnapshotGone) => return Err(FetchError::Gone(self.node)),
                Message::Response(PeerResponse::Refused(reason)) => return Err(FetchError::Refused(self.node, reason)),
                _ => {
                    return Err(transport_error(invalid(
                        "the peer sent an unexpected message instead of a snapshot chunk".into(),
                    )));
                }
            };
            let sync = *have + u64::from(bytes) - synced >= SYNC_BYTES;
            write_at(file, *have, chunk, sync).await.map_err(|e| FetchError::Local(e.to_string()))?;
            *have += u64::from(bytes);
            if sync {
                synced = *have;
            }
            progress.send_replace(*have);
            if logged.elapsed() >= PROGRESS_LOG_INTERVAL {
                logged = Instant::now();
                let percent = percent(*have, offer.bytes);
                tracing::info!("fetching the snapshot {} from node {}: {percent} %", offer.name, self.node);
            }
        }
    }

    async fn dial(&self) -> io::Result<(FrameReader, FrameWriter)> {
        let dialled = self.peers.dial(self.node, None).await;
        dialled.map(|(reader, writer, _)| (reader, writer)).map_err(io::Error::other)
    }
}

pub fn percent(have: u64, bytes: u64) -> u64 {
    have.saturating_mul(100).checked_div(bytes).unwrap_or(100)
}

async fn send(writer: &mut FrameWriter, call: Call) -> io::Result<()> {
    let mut out = Outgoing::default();
    Message::Call(call).push_to(&mut out);
    writer.write(&mut out).await
}

async fn write_at(file: &Arc<File>, offset: u64, chunk: Bytes, sync: bool) -> io::Result<()> {
    let file = file.clone();
    let written = thread::spawn_blocking(move || {
        file.write_all_at(&chunk, offset)?;
        raftlet_disk::failpoint!("transfer.chunk", io);
        if sync { file.sync_data() } else { Ok(()) }
    });
    written.await.map_err(io::Error::other)?
}
