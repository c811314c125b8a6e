//! What migration steps, maintenance steps and an operator's changes have in common: each is one transaction on the store,
//! outside of any batch.

use std::any::Any;

use raftlet_program::Rejection;
use raftlet_program::{CommandStore, Feature, LocalFault, Randomness, Secrets, StepContext, StepResult};
use raftlet_program::{MEMORY_FULL, cleanup_reserve};

use super::Mount;
use crate::EntryContext;
use crate::map::Map;
use crate::overlay::{Overlay, Writes};

impl Mount {
    /// `number` tells apart the steps of a rehearsal, which have no entries of their own.
    pub(super) fn step_context(&self, now: &EntryContext, number: u64) -> StepContext {
        let is_strict = now.has(Feature::StrictMigrations);
        let (number, index) = (number.to_le_bytes(), now.log_id.index.to_le_bytes());
        let parts: [&[u8]; 3] = [b"step", &number, &index];
        let of_step = |secrets: Secrets| match secrets.randomness {
            Randomness::None => secrets,
            _ => Secrets {
                randomness: Randomness::Seeded(secrets.key.derive(&parts[..2 + usize::from(is_strict)])),
                ..secrets
            },
        };
        StepContext {
            time_ms: is_strict.then_some(now.time_ms),
            secrets: now.secrets_of(self).map(of_step),
            is_local: false,
            is_unbounded: !now.has(Feature::HostBounds),
        }
    }

    /// How large a step may make the store: its present size plus `growth`, or its quota plus `excess`.
    pub(super) fn bytes_max(&self, now: &EntryContext, growth: u64, excess: u64) -> u64 {
        match self.module.active.activation.limits.store_bytes_max {
            quota @ 1.. if now.has(Feature::StrictMigrations) => {
                quota.saturating_add(excess).max(self.map.bytes() + growth)
            }
            _ => u64::MAX,
        }
    }

    /// Whether this may replace the store. Operators can use the reserve, because a deployment or a deletion may need it.
    pub(super) fn check_alarm(&self, now: &EntryContext, new: &Map) -> Result<(), Rejection> {
        let bytes_max = self.alarm_bytes(now.alarm_since).map_or(u64::MAX, |bytes| bytes + cleanup_reserve(bytes));
        if new.bytes() > bytes_max.max(self.map.bytes()) { Err(MEMORY_FULL.into()) } else { Ok(()) }
    }

    /// Keeps the writes of `run`, unless it fails or makes the store larger than `bytes_max`.
    pub(super) fn step<T>(
        &mut self,
        now: &EntryContext,
        bytes_max: u64,
        run: impl FnOnce(Box<dyn CommandStore>) -> StepResult<T>,
    ) -> Result<Result<(T, Writes), Rejection>, LocalFault> {
        let (result, store) = run(Box::new(Overlay::at_level(self.map.clone(), now.level)))?;
        let store: Box<dyn Any> = store;
        let overlay: Box<Overlay> =
            store.downcast().map_err(|_| LocalFault("a step returned a different store".into()))?;
        let (map, writes) = overlay.finish();
        Ok(result.and_then(|result| {
            if map.bytes() > bytes_max {
                let quota = self.module.active.activation.limits.store_bytes_max;
                return Err(format!("the store would exceed its quota of {quota} bytes; raise store_bytes_max").into());
            }
            self.check_alarm(now, &map)?;
            self.map = map;
            Ok((result, writes))
        }))
    }
}
