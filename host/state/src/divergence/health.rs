//! The conditions that stop a node from applying entries or serving requests. These are plain data: `gate.rs` stores
//! and enforces them, `raft/src/audit/mod.rs` decides most of them, and `host/node/src/service.rs` reports them to clients.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::divergence::ring::ShortDigest;

/// Which digest was compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum DigestKind {
    /// The chain: all writes and replies so far.
    Chain,
    /// The whole content, at a checkpoint.
    Content,
}

/// This node's state has diverged from the majority's. Only a snapshot from a peer ends the quarantine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Quarantine {
    pub what: DigestKind,
    /// Log index at which the digests were compared.
    pub index: u64,
    /// Hexadecimal, this node's.
    pub ours: String,
    /// Hexadecimal, the majority's.
    pub theirs: String,
    /// This machine's clock, milliseconds since the Unix epoch.
    pub time_ms: u64,
}

/// Digests differ, and it isn't known yet which node is correct. The audit resolves it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DigestMismatch {
    pub what: DigestKind,
    /// Only a comparison at this index or a later one can resolve it.
    pub index: u64,
    pub reason: MismatchCause,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MismatchCause {
    /// The leader of `term` had a different digest at that index.
    Stamp { term: u64, ours: ShortDigest, theirs: ShortDigest },
    /// The voters differ, and no digest has a majority.
    NoMajority { digests: String },
    /// This node is the leader and has diverged. It serves nothing while it transfers leadership.
    Outvoted,
}

/// An entry that has crashed this node repeatedly.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poison {
    pub index: u64,
    pub checksum: Checksum,
    pub crashes: u32,
    /// The checksum of a `--skip-entry` for this index that didn't match.
    pub rejected_skip: Option<Checksum>,
}

/// The first bytes of an entry's BLAKE3 hash, the same on all nodes. It guards against skipping the wrong entry.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum(pub [u8; 8]);

/// The node is healthy if no field is set.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Health {
    pub quarantine: Option<Quarantine>,
    pub mismatch: Option<DigestMismatch>,
    pub poison: Option<Poison>,
}

impl Health {
    /// Whether entries may be applied.
    pub fn is_open(&self) -> bool {
        self.is_trusted() && self.poison.is_none()
    }

    /// Whether the node may serve its state in responses, reads and snapshots. The state of a node that is blocked by a
    /// poison entry is old but correct.
    pub fn is_trusted(&self) -> bool {
        self.quarantine.is_none() && self.mismatch.is_none()
    }
}

impl fmt::Display for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for Checksum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for DigestKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            DigestKind::Chain => "digest chain",
            DigestKind::Content => "content digest",
        })
    }
}

impl fmt::Display for Quarantine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Quarantine { what, index, ours, theirs, .. } = self;
        write!(
            f,
            "its {what} at index {index} is {ours}, but the majority's is {theirs}; use another node, and \
             resynchronize this one with `raftlet node rejoin`"
        )
    }
}

impl fmt::Display for DigestMismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let DigestMismatch { what, index, reason } = self;
        match reason {
            MismatchCause::Stamp { term, ours, theirs } => write!(
                f,
                "its {what} at index {index} is {}, but the leader of term {term} has {}; waiting for the divergence \
                 check to decide which is correct",
                hex::encode(ours),
                hex::encode(theirs)
            ),
            MismatchCause::NoMajority { digests } => {
                write!(f, "the voters' {what}s at index {index} differ ({digests}) and no majority agrees; ")?;
                f.write_str("start the missing voters")
            }
            MismatchCause::Outvoted => {
                write!(f, "its {what} at index {index} differs from the majority's; it is transferring leadership")
            }
        }
    }
}

impl fmt::Display for Poison {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Poison { index, checksum, crashes, rejected_skip } = self;
        write!(
            f,
            "this node crashed {crashes} times while applying entry {index}:{checksum} and will not apply it again; "
        )?;
        if let Some(given) = rejected_skip {
            write!(f, "--skip-entry {index}:{given} has the wrong checksum; ")?;
        }
        write!(
            f,
            "if no node has applied it, restart all nodes with --skip-entry {index}:{checksum} to skip it; to retry \
             it, stop this node, delete the file `applying` in its data directory and start it again"
        )
    }
}
