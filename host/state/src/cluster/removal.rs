//! The entry that removes a module. Tokens outlive a module, so its limits do, too: they apply to the next module at its path.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use raftlet_program::Limits;
use serde::{Deserialize, Serialize};

use crate::State;
use crate::idempotency::IdempotencyLimits;
use crate::module::schedule::REQUESTS_PER_TICK_MAX;

/// The restrictions of removed modules, by path, until a module is deployed there again. Replicated (`Feature::RetainedLimits`).
pub type RetainedLimits = Arc<BTreeMap<String, Retained>>;

/// The restrictions of a removed module.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retained {
    limits: Limits,
    /// The binary form of `limits` lacks it.
    store_bytes_max: u64,
    pub idempotency: IdempotencyLimits,
    /// Whether it was only reachable by its host names, which kept its pages off the origin of other tenants.
    pub was_by_host_only: bool,
}

impl Retained {
    pub fn new(limits: Limits, idempotency: IdempotencyLimits, was_by_host_only: bool) -> Retained {
        Retained {
            limits: limits.without_store(),
            store_bytes_max: limits.store_bytes_max,
            idempotency,
            was_by_host_only,
        }
    }

    pub fn limits(&self) -> Limits {
        Limits { store_bytes_max: self.store_bytes_max, ..self.limits }
    }
}

/// An upper bound on a module's command number, which the router can evaluate without waiting for the module
/// (`Feature::NumberBounds`).
///
/// Client commands advance the cluster's number at least as much as the module's. So the module's can gain on it only
/// through scheduled requests, of which an entry runs a limited number, or through a restore or an import, after which the leader
/// rejects the removal as outdated (`changes.rs`).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NumberBound {
    /// The last entry that the module had applied when its removal was proposed.
    pub index: u64,
    /// The module's number minus the cluster's, at that entry.
    excess: i64,
}

impl NumberBound {
    /// The bound for the module with exactly this path.
    pub fn of(state: &State, path: &str) -> Option<NumberBound> {
        let (mount, applied) = (state.mount(path)?, state.find_context(path)?);
        let excess = mount.first_command.wrapping_sub(applied.first_command).cast_signed();
        Some(NumberBound { index: applied.log_id.index, excess })
    }

    /// How far the module's number can be above the cluster's when the entry `removal` is applied.
    pub(crate) fn excess_at(self, removal: u64) -> u64 {
        let entries_between = removal.saturating_sub(self.index).saturating_sub(1);
        entries_between.saturating_mul(REQUESTS_PER_TICK_MAX as u64).saturating_add_signed(self.excess)
    }
}

/// The payload of [`raftlet_entry::Kind::RemoveModule`]: the path in UTF-8. From feature level 4, a zero byte and the
/// other fields follow (postcard). They are in the entry because the module may still be busy with earlier entries when
/// this one is routed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Removal {
    pub path: String,
    pub retained: Option<Retained>,
    pub bound: Option<NumberBound>,
}

impl Removal {
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = self.path.as_bytes().to_vec();
        if self.retained.is_some() || self.bound.is_some() {
            bytes.push(0);
            bytes.extend(postcard::to_allocvec(&(self.retained, self.bound)).expect("numbers can be encoded"));
        }
        bytes.into()
    }

    pub fn read(bytes: &[u8]) -> Removal {
        let mut parts = bytes.splitn(2, |byte| *byte == 0);
        let path = String::from_utf8_lossy(parts.next().unwrap_or_default()).into_owned();
        let (retained, bound) = parts.next().and_then(|rest| postcard::from_bytes(rest).ok()).unwrap_or_default();
        Removal { path, retained, bound }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_without_limits_has_the_released_bytes() {
        let mut removal = Removal { path: "/a".into(), retained: None, bound: None };
        assert_eq!((&removal.to_bytes()[..], Removal::read(b"/a")), (&b"/a"[..], removal.clone()));
        let limits = Limits { store_bytes_max: 7, fuel_frame: 0, ..Limits::default() };
        removal.retained = Some(Retained::new(limits, IdempotencyLimits::for_quota(7), true));
        removal.bound = Some(NumberBound { index: 9, excess: -3 });
        assert_eq!(Removal::read(&removal.to_bytes()), removal);
    }
}
