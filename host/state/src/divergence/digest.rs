//! Digests for detecting divergence. The digest chain is a running hash of all writes and responses: two replicas with
//! the same digest at the same index have the same state and gave the same responses. The content digest hashes a whole
//! state. Every variable-length part is length-prefixed, so different histories never produce the same input.

use std::sync::Arc;

use crate::overlay::Writes;
use crate::store::writes::OpenHash;
use crate::{Activation, ConsistentState};
use raftlet_program::{BatchReplies, Failure, Feature, ReplyView};

/// One link of the digest chain.
#[derive(Clone)]
pub enum Link {
    /// The digest of a module's writes and responses, or of an operator's change. It is all zeros for the removal of a
    /// module.
    Digest([u8; 32]),
    /// A module's writes and responses themselves, below feature level 3.
    Whole(Arc<Writes>, BatchReplies),
}

impl Link {
    /// The link for a module's writes and responses. A migration step has no responses.
    pub fn of(level: u32, writes: &Arc<Writes>, replies: &BatchReplies) -> Link {
        if !Feature::ResultDigests.is_enabled_at(level) {
            return Link::Whole(writes.clone(), replies.clone());
        }
        Link::Digest(hash_results(Chain::new(), writes, replies))
    }

    /// Extends the chain `previous` with this link.
    pub fn after(&self, previous: &[u8; 32], index: u64) -> [u8; 32] {
        match self {
            Link::Digest(digest) => {
                let mut chain = Chain::new();
                chain.raw(previous);
                chain.number(index);
                chain.bytes(digest);
                chain.finish()
            }
            Link::Whole(writes, replies) => link(previous, index, writes, replies),
        }
    }

    /// The heap memory that this link holds.
    pub fn bytes(&self) -> usize {
        match self {
            Link::Digest(_) => 0,
            Link::Whole(writes, replies) => writes.bytes() + replies.bytes(),
        }
    }
}

/// Extends the chain with one batch, below feature level 3: BLAKE3 of the previous digest, the index, the writes and
/// the responses.
pub fn link(previous: &[u8; 32], index: u64, writes: &Writes, replies: &BatchReplies) -> [u8; 32] {
    let mut chain = Chain::new();
    chain.raw(previous);
    chain.number(index);
    hash_results(chain, writes, replies)
}

/// How many bytes a link's hash has before the writes.
pub(crate) fn prefix_bytes(level: u32) -> usize {
    if Feature::ResultDigests.is_enabled_at(level) { 8 } else { 32 + 8 + 8 }
}

/// Adds a module's writes and responses to the hash, and finishes it.
fn hash_results(mut chain: Chain, writes: &Writes, replies: &BatchReplies) -> [u8; 32] {
    chain.number(writes.count());
    chain.open = writes.hash().map(|hash| Box::new((std::mem::take(&mut chain.buffer), hash.clone())));
    chain.raw(writes.buffer());
    chain.number(replies.len() as u64);
    for reply in replies.iter() {
        chain.reply(reply);
    }
    chain.finish()
}

/// The metadata that a content digest covers in addition to store entries and idempotency records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DigestMetadata {
    /// The index of the last applied entry.
    pub index: u64,
    pub time_ms: u64,
    pub first_command: u64,
    pub cluster: u64,
    /// The digest chain.
    pub chain: [u8; 32],
    /// The digest that [`modules`] makes.
    pub modules: [u8; 32],
}

/// Computes the digest of a whole state incrementally: first the store entries in key order, and then, after
/// [`Content::begin_idempotency_records`], the idempotency records. It detects what the chain can't, such as a flipped
/// bit in a value that is never read.
pub struct Content(Chain);

impl Content {
    pub fn new(metadata: &DigestMetadata) -> Self {
        let mut chain = Chain::new();
        for number in [metadata.index, metadata.time_ms, metadata.first_command, metadata.cluster] {
            chain.number(number);
        }
        chain.bytes(&metadata.chain);
        chain.bytes(&metadata.modules);
        Content(chain)
    }

    /// Adds an entry. `mount` is the index of its module.
    pub fn entry(&mut self, mount: usize, key: &[u8], value: &[u8]) {
        self.0.number(1 + mount as u64);
        self.0.bytes(key);
        self.0.bytes(value);
    }

    /// Separates the store entries from the idempotency records.
    pub fn begin_idempotency_records(&mut self) {
        self.0.number(0);
    }

    pub fn finish(self) -> [u8; 32] {
        self.0.finish()
    }
}

/// The content digest of a state. Reads all of it: about a second for a gigabyte.
pub fn content(state: &ConsistentState) -> [u8; 32] {
    let mut content = Content::new(&DigestMetadata::of(state));
    for (at, mount) in state.mounts.iter().enumerate() {
        mount.map.iter().for_each(|entry| content.entry(at, entry.key(), entry.value()));
    }
    content.begin_idempotency_records();
    for (at, mount) in state.mounts.iter().enumerate() {
        mount.idempotency.records().iter().for_each(|entry| content.entry(at, entry.key(), entry.value()));
    }
    content.finish()
}

/// One digest for all active modules; zeros if there is none.
pub fn modules<'a>(active: impl Iterator<Item = &'a Activation>) -> [u8; 32] {
    active.fold([0; 32], |before, activation| {
        let mut chain = Chain::new();
        chain.raw(&before);
        chain.bytes(activation.path.as_bytes());
        chain.raw(&activation.digest);
        chain.finish()
    })
}

impl DigestMetadata {
    pub fn of(state: &ConsistentState) -> Self {
        DigestMetadata {
            index: state.applied_index(),
            time_ms: state.time_ms,
            first_command: state.first_command,
            cluster: state.cluster_id,
            chain: state.digest,
            modules: modules(state.mounts.iter().map(|mount| &mount.module.active.activation)),
        }
    }
}

/// A buffered hasher. BLAKE3 is several times faster on a few KiB at once than field by field.
struct Chain {
    hasher: blake3::Hasher,
    buffer: Vec<u8>,
    /// The first bytes and the hash of the rest, in the place of the other fields.
    open: Option<Box<(Vec<u8>, OpenHash)>>,
}

/// BLAKE3 hashes up to 16 complete 1 KiB chunks in parallel.
const BUFFER_BYTES: usize = 16 << 10;

impl Chain {
    fn new() -> Self {
        Chain { hasher: blake3::Hasher::new(), buffer: Vec::with_capacity(BUFFER_BYTES), open: None }
    }

    fn raw(&mut self, mut bytes: &[u8]) {
        if let Some(open) = &mut self.open {
            return open.1.update(bytes);
        }
        let missing = BUFFER_BYTES - self.buffer.len();
        if bytes.len() >= missing {
            // Chunks are aligned to the start of the input, so each update must be a multiple of the buffer size.
            let (filling, remainder) = bytes.split_at(missing);
            self.buffer.extend_from_slice(filling);
            self.hasher.update(&self.buffer);
            self.buffer.clear();
            let (aligned, rest) = remainder.split_at(remainder.len() / BUFFER_BYTES * BUFFER_BYTES);
            self.hasher.update(aligned);
            bytes = rest;
        }
        self.buffer.extend_from_slice(bytes);
    }

    fn finish(mut self) -> [u8; 32] {
        if let Some(open) = self.open {
            return open.1.finish(&open.0);
        }
        self.hasher.update(&self.buffer);
        *self.hasher.finalize().as_bytes()
    }

    fn number(&mut self, n: u64) {
        self.raw(&n.to_le_bytes());
    }

    fn bytes(&mut self, bytes: &[u8]) {
        self.number(bytes.len() as u64);
        self.raw(bytes);
    }

    fn reply(&mut self, reply: ReplyView<'_>) {
        match reply {
            ReplyView::Module(reply) => {
                self.number(u64::from(reply.status.to_native()));
                self.bytes(reply.content_type.as_bytes());
                self.number(reply.headers.len() as u64);
                for header in reply.headers.iter() {
                    self.bytes(header.name.as_bytes());
                    self.bytes(&header.value);
                }
                self.bytes(&reply.body);
            }
            ReplyView::Replayed(first) => self.reply(first.view()),
            // Only the kind of failure is hashed. Its text is still replicated, because idempotency records store it.
            ReplyView::Failed(failure) => self.number(match failure {
                Failure::Trap(_) => 1001,
                Failure::OutOfFuel => 1002,
                Failure::OutOfMemory => 1003,
                Failure::BatchBudget => 1004,
                Failure::InvalidReply(_) => 1005,
                Failure::NoModule => 1006,
                Failure::KeyReused => 1007,
                Failure::KeysFull => 1008,
                Failure::Skipped => 1009,
                Failure::ReplayBudget => 1010,
                Failure::StoreFull => 1011,
                Failure::KeyUnverifiable => 1012,
                Failure::SessionExpired => 1013,
                Failure::IndexNotReady(_) => 1014,
                Failure::MemoryFull => 1015,
                Failure::QueryTimeout | Failure::NoRoute => unreachable!("no logged command fails like this"),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Header, Replies, Reply};

    use super::*;
    use crate::map::Map;
    use crate::overlay::Overlay;
    use raftlet_program::CommandReply;

    /// Buffering must not change the hash, which is defined as that of the fields in order.
    #[test]
    fn buffering_does_not_change_hash() {
        let sizes = [0, 1, 300, 5_000, BUFFER_BYTES - 8, BUFFER_BYTES, BUFFER_BYTES + 1, 70_000, 3];
        let (mut chain, mut plain) = (Chain::new(), blake3::Hasher::new());
        for (turn, size) in sizes.into_iter().cycle().take(40).enumerate() {
            let bytes = vec![turn as u8; size];
            chain.bytes(&bytes);
            plain.update(&(size as u64).to_le_bytes());
            plain.update(&bytes);
        }
        assert_eq!(chain.finish(), *plain.finalize().as_bytes());
    }

    #[test]
    fn link_covers_previous_digest_index_and_replies() {
        let (_, writes) = Overlay::new(Map::default()).finish();
        let failed = |failure| BatchReplies::Each(vec![CommandReply::Failed(failure)]);
        let link = |previous: u8, index, replies: &BatchReplies| super::link(&[previous; 32], index, &writes, replies);
        let one = link(1, 7, &failed(Failure::OutOfFuel));
        assert_eq!(one, link(1, 7, &failed(Failure::OutOfFuel)));
        assert_ne!(one, link(2, 7, &failed(Failure::OutOfFuel)));
        assert_ne!(one, link(1, 8, &failed(Failure::OutOfFuel)));
        assert_ne!(one, link(1, 7, &failed(Failure::OutOfMemory)));
        assert_ne!(one, link(1, 7, &BatchReplies::Each(Vec::new())));
    }

    #[test]
    fn each_failure_kind_has_distinct_digest() {
        use Failure::*;
        let all = [
            Trap(String::new()),
            OutOfFuel,
            OutOfMemory,
            BatchBudget,
            InvalidReply(String::new()),
            NoModule,
            KeyReused,
            KeysFull,
            Skipped,
            ReplayBudget,
        ];
        let (_, writes) = Overlay::new(Map::default()).finish();
        let count = all.len();
        let link = |failure| link(&[0; 32], 1, &writes, &BatchReplies::Each(vec![CommandReply::Failed(failure)]));
        assert_eq!(all.map(link).into_iter().collect::<std::collections::BTreeSet<_>>().len(), count);
    }

    #[test]
    fn link_is_equal_for_archived_and_split_replies() {
        let (_, writes) = Overlay::new(Map::default()).finish();
        let header = Header { name: "etag".into(), value: b"1".to_vec() };
        let reply = |body: &[u8]| Reply {
            status: 201,
            content_type: "text/plain".into(),
            headers: vec![header.clone()],
            body: body.to_vec(),
        };
        let archive = Replies { replies: vec![reply(b"a"), reply(b"")] }.to_bytes();
        let from_archive = BatchReplies::from_archive(archive.into()).unwrap();
        let each = BatchReplies::Each(from_archive.clone().into_each());
        assert_eq!(link(&[1; 32], 7, &writes, &from_archive), link(&[1; 32], 7, &writes, &each));
    }
}
