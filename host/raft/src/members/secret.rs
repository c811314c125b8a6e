//! The cluster key. Peer certificates and invitations derive from it, and it encrypts module settings in the log, in
//! snapshots and in backups.
//!
//! It is stored only in the members' data directories. The bootstrap node generates it, and each node receives it when
//! it joins. `rekey.rs` rotates it.

use std::io;
use std::path::Path;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use raftlet_disk::{read_checked, write_checked};

const FILE: &str = "cluster-key.json";

pub type Key = [u8; 32];

/// The contents of a member's key file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// The keys that authenticate a member. The first is in use. There are several only during a rotation.
    pub valid: Vec<Key>,
    /// Retired keys, which may still be needed to decrypt module settings.
    pub old: Vec<Key>,
}

impl Keys {
    /// Generates the keys of a new cluster.
    pub fn generate() -> Keys {
        Keys { valid: vec![generate()], old: Vec::new() }
    }

    pub fn in_use(&self) -> &Key {
        self.valid.first().expect("there is always one")
    }

    pub fn all(&self) -> impl Iterator<Item = &Key> {
        self.valid.iter().chain(&self.old)
    }
}

pub fn generate() -> Key {
    let mut key = Key::default();
    getrandom::fill(&mut key).expect("the kernel's random generator answers");
    key
}

/// The context for `blake3::derive_key`.
const OPERATOR: &str = "raftlet 2026-12-18 token of operators on the machine";

/// Derives the token of local operators: anyone who can read the data directory can compute it. `prefix` is the common
/// prefix of all tokens.
pub fn operator_token(key: &Key, prefix: &str) -> String {
    prefix.to_owned() + &URL_SAFE_NO_PAD.encode(blake3::derive_key(OPERATOR, key))
}

/// Returns `None` if the directory doesn't belong to a cluster yet.
pub fn read(dir: &Path) -> io::Result<Option<Keys>> {
    read_checked(dir, FILE)
}

/// Reads a member's keys. The error says how to restore a missing or damaged file.
pub fn of_member(dir: &Path) -> io::Result<Keys> {
    let help = "every member's data directory has the same file: copy it from another member";
    let keys = read(dir).map_err(|e| io::Error::new(e.kind(), format!("{e}; {help}")))?;
    let missing =
        || io::Error::new(io::ErrorKind::NotFound, format!("{} is missing; {help}", dir.join(FILE).display()));
    keys.ok_or_else(missing)
}

/// The time since the key file was last written, or `None` if that can't be determined.
pub fn age(dir: &Path) -> Option<Duration> {
    std::fs::metadata(dir.join(FILE)).ok()?.modified().ok()?.elapsed().ok()
}

/// Writes the keys durably.
pub fn save(dir: &Path, keys: &Keys) -> io::Result<()> {
    write_checked(dir, FILE, keys)
}
