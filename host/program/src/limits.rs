//! A module's resource limits. They affect responses, so they are replicated in the entry that activates the module,
//! and never come from a node's configuration.

use raftlet_contract::limits;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The highest allowed `memory_bytes_max`. The engine's pool has slots of this size.
pub const MEMORY_BYTES_CAP: u64 = 1 << 30;
/// The most headers in a response.
pub const RESPONSE_HEADERS_MAX: usize = 4_096;

/// A module's resource limits. One unit of fuel is about one Wasm instruction or one byte of a bulk copy, and 10⁹ units
/// take about a second.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Limits {
    /// Fuel of one command or query, imports included. Default 50 million: about 50 ms.
    pub fuel_per_command: u64,
    /// Fuel of all commands of a batch together, including failed ones, and of one migration step. Default 1 billion:
    /// about 1 s. Once it is spent, the remaining commands fail with `BatchBudget` and have no effect.
    pub fuel_per_batch: u64,
    /// Fuel for work outside any command. It is granted before the first `begin`, and again with the last command, for
    /// batch-wide writes and for serializing the responses. `describe` also runs on it. Default 200 million.
    pub fuel_frame: u64,
    /// Key accesses (reads, writes and deletes) of one command or query, counting repeats. Default 1 million.
    pub keys_per_command_max: u64,
    /// Bytes of one instance's linear memory. Default 256 MiB; at most [`MEMORY_BYTES_CAP`].
    pub memory_bytes_max: u64,
    /// Bytes of one key. Default 4 KiB, as the contract says.
    pub key_bytes_max: u32,
    /// Bytes of one value. Default 8 MiB and 64 KiB, as the contract says.
    pub value_bytes_max: u32,
    /// Bytes of a batch's archived replies. Default 64 MiB.
    pub reply_bytes_max: u32,
    /// The store quota, in bytes of keys and values. 0, the default, means unlimited. Requires feature level 3. Binary
    /// formats omit this field and store it separately, to stay compatible with older releases.
    #[serde(default, with = "only_text", skip_serializing_if = "is_none")]
    #[schemars(with = "u64")]
    pub store_bytes_max: u64,
    /// Whether the module is instrumented to count its call depth. Derived from the engine that it was activated for.
    #[serde(skip)]
    pub counts_depth: bool,
}

/// The suffix of engine identities that instrument modules to count their call depth.
pub const COUNTED_ENGINE_SUFFIX: &str = " counted";
/// An instrumented module gets 1/`COUNTING_FUEL_DIVISOR` more fuel than its limits say. Counting usually costs a twelfth, and up to
/// half in a module that does little but call small functions.
const COUNTING_FUEL_DIVISOR: u64 = 2;
/// Limits that only the cluster's operators may raise, because all modules share the node's memory.
pub const SHARED_LIMITS: [&str; 2] = ["reply_bytes_max", "memory_bytes_max"];

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
fn is_none(limit: &u64) -> bool {
    *limit == 0
}

/// Serializes a number in human-readable formats only.
mod only_text {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    #[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it")]
    pub fn serialize<S: Serializer>(limit: &u64, to: S) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() { limit.serialize(to) } else { ().serialize(to) }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        if from.is_human_readable() { u64::deserialize(from) } else { <()>::deserialize(from).map(|()| 0) }
    }
}

/// A limit is outside its valid range.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InvalidLimits {
    #[error("the limit {name} is 0, but it must be at least 1")]
    Zero { name: &'static str },
    #[error("the limit {name} is {value}, but it must be at most {max}")]
    TooLarge { name: &'static str, value: u64, max: u64 },
}

impl Default for Limits {
    fn default() -> Self {
        Limits {
            fuel_per_command: 50_000_000,
            fuel_per_batch: 1_000_000_000,
            fuel_frame: 200_000_000,
            keys_per_command_max: 1_000_000,
            memory_bytes_max: 256 << 20,
            key_bytes_max: limits::KEY_BYTES_MAX as u32,
            value_bytes_max: limits::VALUE_BYTES_MAX as u32,
            reply_bytes_max: limits::REPLIES_BYTES_MAX as u32,
            store_bytes_max: 0,
            counts_depth: false,
        }
    }
}

/// The sum of two fuel amounts must fit in wasmtime's signed counter.
const FUEL_MAX: u64 = i64::MAX as u64 / 4;

impl Limits {
    /// The effective limits with which a module is compiled for this engine. They exclude the store quota, which is
    /// passed with each run.
    pub fn of_engine(self, engine: &str) -> Limits {
        let limits = self.without_store();
        if !engine.ends_with(COUNTED_ENGINE_SUFFIX) {
            return limits;
        }
        let more = |fuel: u64| (fuel + fuel / COUNTING_FUEL_DIVISOR).min(FUEL_MAX);
        Limits {
            fuel_per_command: more(self.fuel_per_command),
            fuel_per_batch: more(self.fuel_per_batch),
            fuel_frame: more(self.fuel_frame),
            counts_depth: true,
            ..limits
        }
    }

    /// Raises the limits to what the module declares that it needs (`Description::limits`), except for those that the
    /// operator has `chosen`. `fuel_per_batch` is never raised, because that would delay other modules.
    #[must_use]
    pub fn at_least(mut self, needs: &[(String, u64)], chosen: &[String]) -> Limits {
        for (name, need) in needs.iter().filter(|(name, _)| !chosen.contains(name)) {
            match &**name {
                "fuel_per_command" => {
                    self.fuel_per_command = self.fuel_per_command.max((*need).min(self.fuel_per_batch))
                }
                "keys_per_command_max" => self.keys_per_command_max = self.keys_per_command_max.max(*need),
                "reply_bytes_max" => {
                    self.reply_bytes_max = self.reply_bytes_max.max(u32::try_from(*need).unwrap_or(u32::MAX))
                }
                "memory_bytes_max" => self.memory_bytes_max = self.memory_bytes_max.max((*need).min(MEMORY_BYTES_CAP)),
                _ => {}
            }
        }
        self
    }

    /// How much memory the host spends on one request's writes, and on one batch's responses (`Feature::HostBounds`).
    pub fn host_bytes_max(&self) -> u64 {
        self.memory_bytes_max.max(64 << 20)
    }

    pub fn without_store(self) -> Limits {
        Limits { store_bytes_max: 0, ..self }
    }

    /// Checks that each limit is in the range that every node can enforce.
    pub fn validate(&self) -> Result<(), InvalidLimits> {
        let bounds = [
            ("fuel_per_command", self.fuel_per_command, FUEL_MAX),
            ("fuel_per_batch", self.fuel_per_batch, FUEL_MAX),
            ("fuel_frame", self.fuel_frame, FUEL_MAX),
            ("keys_per_command_max", self.keys_per_command_max, u64::MAX),
            ("memory_bytes_max", self.memory_bytes_max, MEMORY_BYTES_CAP),
            ("key_bytes_max", u64::from(self.key_bytes_max), u64::from(u32::MAX)),
            ("value_bytes_max", u64::from(self.value_bytes_max), u64::from(u32::MAX)),
            ("reply_bytes_max", u64::from(self.reply_bytes_max), u64::from(u32::MAX)),
        ];
        for (name, value, max) in bounds {
            if value == 0 {
                return Err(InvalidLimits::Zero { name });
            }
            if value > max {
                return Err(InvalidLimits::TooLarge { name, value, max });
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_bounds_are_enforced() {
        let limits = Limits::default();
        assert_eq!(limits.validate(), Ok(()));
        assert_eq!(Limits { memory_bytes_max: MEMORY_BYTES_CAP, ..limits }.validate(), Ok(()));
        assert!(Limits { memory_bytes_max: MEMORY_BYTES_CAP + 1, ..limits }.validate().is_err());
        assert!(Limits { fuel_per_command: 0, ..limits }.validate().is_err());
        assert!(Limits { fuel_frame: u64::MAX, ..limits }.validate().is_err());
    }

    #[test]
    fn store_quota_is_serialized_only_in_text_formats() {
        let limits = Limits { store_bytes_max: 7, ..Limits::default() };
        let bytes = postcard::to_allocvec(&limits).unwrap();
        assert_eq!(bytes, postcard::to_allocvec(&Limits::default()).unwrap());
        assert_eq!(postcard::from_bytes::<Limits>(&bytes), Ok(limits.without_store()));
        let text = serde_json::to_string(&limits).unwrap();
        assert_eq!(serde_json::from_str::<Limits>(&text).unwrap(), limits);
        assert!(
            !serde_json::to_string(&Limits::default()).unwrap().contains("store_bytes_max"),
            "older programs know all"
        );
    }
}
