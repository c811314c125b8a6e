//! The limits of a module's idempotency table, and the usage that they bound.

use std::ops::{AddAssign, SubAssign};

use raftlet_contract::limits::REPLIES_BYTES_MAX;
use raftlet_program::Rejection;
use serde::{Deserialize, Serialize};

/// By default, a module with a store quota may use this fraction of it for each share of its table.
const QUOTA_DIVISOR: u64 = 4;
/// The lowest default, so that a module with a tiny quota can still record a few thousand responses.
const DEFAULT_BYTES_MIN: u64 = 1 << 20;

/// The table's retention time and capacity. Replicated in the entry that activates the module.
///
/// With `Feature::IdempotencyLimits`, anonymous and authenticated callers each have this capacity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyLimits {
    /// A key, or a session after its last accepted command, is kept at least this long by the replicated clock.
    /// Default 10 minutes.
    pub window_ms: u64,
    /// Maximum number of keys. Default 1 million.
    pub keys_max: u64,
    /// No new key is accepted once keys and records have this total size. Default 256 MiB. One batch can exceed it,
    /// because the sizes of its responses aren't known in advance.
    pub bytes_max: u64,
}

/// How much of the table is in use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// A client session counts as one key, and so does each response that is recorded for it.
    pub keys: u64,
    pub bytes: u64,
}

impl Default for IdempotencyLimits {
    fn default() -> Self {
        IdempotencyLimits { window_ms: 600_000, keys_max: 1_000_000, bytes_max: 256 << 20 }
    }
}

impl IdempotencyLimits {
    /// The names by which operators set the limits.
    pub const NAMES: [&str; 3] = ["idempotency_window_ms", "idempotency_keys_max", "idempotency_bytes_max"];

    /// The defaults for a new module with this store quota. 0 means that it has no quota.
    pub fn for_quota(store_bytes_max: u64) -> Self {
        let defaults = Self::default();
        if store_bytes_max == 0 {
            return defaults;
        }
        let bytes_max = (store_bytes_max / QUOTA_DIVISOR).clamp(DEFAULT_BYTES_MIN, defaults.bytes_max);
        IdempotencyLimits { keys_max: defaults.keys_max * bytes_max / defaults.bytes_max, bytes_max, ..defaults }
    }

    /// The limits for a command that its client session is waiting for. A session holds at most one such response, so
    /// their number needs no limit. Their size does, and it has to allow for the batch that has filled the table.
    pub(super) fn for_blocking_command(self) -> Self {
        let bytes_max = self.bytes_max.saturating_add(2 * REPLIES_BYTES_MAX as u64);
        IdempotencyLimits { keys_max: u64::MAX, bytes_max, ..self }
    }

    /// Replaces the limits that `set` names, and ignores other names.
    ///
    /// # Errors
    /// A value is 0.
    pub fn with(mut self, set: &[(String, u64)]) -> Result<Self, Rejection> {
        for (name, value) in set {
            let Some(at) = Self::NAMES.iter().position(|known| known == name) else { continue };
            if *value == 0 {
                return Err(format!("the limit {name} is 0, but it must be at least 1").into());
            }
            *[&mut self.window_ms, &mut self.keys_max, &mut self.bytes_max][at] = *value;
        }
        Ok(self)
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Usage) {
        *self = Usage { keys: self.keys + other.keys, bytes: self.bytes + other.bytes };
    }
}

impl SubAssign for Usage {
    fn sub_assign(&mut self, other: Usage) {
        *self = Usage { keys: self.keys - other.keys, bytes: self.bytes - other.bytes };
    }
}
