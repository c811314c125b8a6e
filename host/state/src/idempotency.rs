//! The idempotency table: maps each idempotency key to the response of its command, so that a retry is applied exactly
//! once.
//!
//! The table is replicated state and part of every snapshot. Records expire by the replicated clock, and only while a
//! batch is applied, so the table depends on the log alone. `idempotency/plan.rs` decides which commands of a batch
//! run, and `idempotency/record.rs` defines the record format.

mod plan;
mod record;
pub(crate) mod retries;
mod sealed;

#[cfg(test)]
mod tests;

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use self::record::{Fingerprint, Record};
use super::map::{Entry, Map};
use raftlet_program::{CommandReply, Secret};

/// The table's retention time and capacity. Replicated in the entry that activates the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyLimits {
    /// A key is kept for at least this long, in milliseconds of the replicated clock. Default 10 minutes.
    pub window_ms: u64,
    /// Maximum number of keys. Default 1 million.
    pub keys_max: u64,
    /// No new key is accepted once keys and records have this total size. Default 256 MiB. One batch can exceed it,
    /// because the sizes of its responses aren't known in advance.
    pub bytes_max: u64,
}

impl Default for IdempotencyLimits {
    fn default() -> Self {
        IdempotencyLimits { window_ms: 600_000, keys_max: 1_000_000, bytes_max: 256 << 20 }
    }
}

impl IdempotencyLimits {
    fn is_expired(&self, then_ms: u64, now_ms: u64) -> bool {
        then_ms.saturating_add(self.window_ms) < now_ms
    }
}

/// The rules for records that depend on the feature level and the module.
#[derive(Debug, Clone, Copy, Default)]
pub struct RecordRules {
    /// Whether the header `raftlet-before` is known to come from the host (`Feature::HostHeaders`).
    pub has_marks: bool,
    /// The module's key, if responses with credentials are encrypted (`Feature::SealedResponses`).
    pub key: Option<Secret>,
}

/// Whether any of these records is encrypted.
pub(super) fn has_sealed(records: &Map) -> bool {
    records.iter().any(|entry| Record::read(entry.value()).is_ok_and(|record| record.is_sealed()))
}

/// Each batch evicts at most this many expired keys, plus [`FORGET_PER_COMMAND`] per command. That is more than a batch
/// can add, so expired keys never crowd out new ones.
const FORGET_PER_BATCH: usize = 64;
const FORGET_PER_COMMAND: usize = 2;

/// Returns the record with its timestamp clamped to `time_ms`.
pub(super) fn clamp_time(record: &[u8], time_ms: u64) -> Cow<'_, [u8]> {
    match Record::read(record) {
        Ok(found) if found.time_ms > time_ms => record::with_time(record, time_ms).into(),
        // An invalid record is reported when the snapshot is loaded.
        _ => record.into(),
    }
}

/// One module's idempotency records. Cloning is O(1).
#[derive(Debug, Clone, Default)]
pub struct IdempotencyTable {
    /// Idempotency key to encoded record.
    records: Map,
    /// An index for expiry, derived from `records`: time and command number (big-endian) to idempotency key.
    by_age: Map,
}

impl IdempotencyTable {
    /// The encoded records by key, as a snapshot stores them.
    pub fn records(&self) -> &Map {
        &self.records
    }

    /// Number of keys.
    pub fn keys(&self) -> u64 {
        self.records.len()
    }

    /// Bytes of keys and records.
    pub fn bytes(&self) -> u64 {
        self.records.bytes()
    }

    /// Rebuilds the table from a snapshot's records.
    ///
    /// # Errors
    /// A key or a record is invalid.
    pub fn restore(records: Map) -> Result<IdempotencyTable, String> {
        let mut by_age = Map::new();
        for entry in records.iter() {
            let of = |why: String| format!("the idempotency key {:?}: {why}", entry.key().escape_ascii().to_string());
            if !plan::is_key(entry.key()) {
                return Err(of("it is not a valid key".into()));
            }
            let record = Record::read(entry.value()).and_then(|r| r.check().map(|()| r)).map_err(of)?;
            let age = age(record.time_ms, record.number);
            if by_age.insert(Entry::new(&age, entry.key())) {
                return Err(of(format!("command {} already has another key", record.number)));
            }
        }
        Ok(IdempotencyTable { records, by_age })
    }

    /// Evicts a bounded number of expired keys, oldest first. Later batches evict the rest.
    fn forget_expired(&mut self, now_ms: u64, limits: &IdempotencyLimits, commands: usize) {
        for _ in 0..FORGET_PER_BATCH + FORGET_PER_COMMAND * commands {
            // Usually the table is empty or its oldest key is still valid, and the loop ends here.
            let Some(oldest) = (!self.by_age.is_empty()).then(|| self.by_age.iter().next()).flatten() else { return };
            let time: [u8; 8] = oldest.key()[..8].try_into().expect("an age has 16 bytes");
            if !limits.is_expired(u64::from_be_bytes(time), now_ms) {
                return;
            }
            let (age, key) = (oldest.key().to_vec(), oldest.value().to_vec());
            self.by_age.remove(&age);
            self.records.remove(&key);
        }
    }

    /// When the command with this key was applied, by the replicated clock.
    pub fn recorded_ms(&self, key: &[u8]) -> Option<u64> {
        Some(Record::read(self.records.get(key)?.value()).ok()?.time_ms)
    }

    /// Returns the fingerprint and the response that were recorded for this key. An expired record is evicted instead.
    fn look_up(
        &mut self,
        key: &[u8],
        now_ms: u64,
        limits: &IdempotencyLimits,
        rules: RecordRules,
    ) -> Option<(Fingerprint, CommandReply)> {
        let found = self.records.get(key)?;
        let record = Record::read(found.value()).expect("records are checked when they come in");
        if !limits.is_expired(record.time_ms, now_ms) {
            return Some((record.fingerprint, record.reply(rules.key.as_ref())));
        }
        let age = age(record.time_ms, record.number);
        self.by_age.remove(&age);
        self.records.remove(key);
        None
    }

    /// Records the response to a command with a new key. Returns false if this kind of response is not recorded.
    fn keep(
        &mut self,
        key: &[u8],
        time_ms: u64,
        number: u64,
        fingerprint: &Fingerprint,
        reply: &CommandReply,
        seal_with: Option<&Secret>,
    ) -> bool {
        let Some(record) = record::encode(time_ms, number, fingerprint, reply, seal_with) else { return false };
        let known = self.records.insert(Entry::new(key, &record));
        assert!(!known, "a key that is known isn't run again");
        self.by_age.insert(Entry::new(&age(time_ms, number), key));
        true
    }
}

/// Orders by time, then by command number.
fn age(time_ms: u64, number: u64) -> [u8; 16] {
    let mut age = [0; 16];
    age[..8].copy_from_slice(&time_ms.to_be_bytes());
    age[8..].copy_from_slice(&number.to_be_bytes());
    age
}
