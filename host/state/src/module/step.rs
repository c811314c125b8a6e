//! What migration steps, maintenance steps and an operator's changes have in common: each is one transaction on the store,
//! outside of any batch.

use std::any::Any;

use raftlet_program::{CommandStore, Feature, LocalFault, Randomness, Secrets, StepContext, Stepped};

use super::Mount;
use crate::EntryContext;
use crate::overlay::{Overlay, Writes};

impl Mount {
    /// Steps with different numbers get different random bytes.
    pub(super) fn step_context(&self, now: &EntryContext, number: u64) -> StepContext {
        let of_step = |own: Secrets| match own.randomness {
            Randomness::None => own,
            _ => Secrets { randomness: Randomness::Seeded(own.key.derive(&[b"step", &number.to_le_bytes()])), ..own },
        };
        let time_ms = now.has(Feature::StrictMigrations).then_some(now.time_ms);
        StepContext { time_ms, own: now.secrets_of(self).map(of_step) }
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

    /// Keeps the writes of `run`, unless it fails or makes the store larger than `bytes_max`.
    pub(super) fn step<T>(
        &mut self,
        bytes_max: u64,
        run: impl FnOnce(Box<dyn CommandStore>) -> Stepped<T>,
    ) -> Result<Result<(T, Writes), String>, LocalFault> {
        let (result, store) = run(Box::new(Overlay::new(self.map.clone())))?;
        let store: Box<dyn Any> = store;
        let overlay: Box<Overlay> =
            store.downcast().map_err(|_| LocalFault("a step returned a different store".into()))?;
        let (map, writes) = overlay.finish();
        Ok(result.and_then(|result| {
            if map.bytes() > bytes_max {
                let quota = self.module.active.activation.limits.store_bytes_max;
                return Err(format!("the store would exceed its quota of {quota} bytes; raise store_bytes_max"));
            }
            self.map = map;
            Ok((result, writes))
        }))
    }
}
