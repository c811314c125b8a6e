//! The log entry that activates a module. Everything that affects responses is in this entry, not in a node's
//! configuration: the module's path, the digest of its bytes (which were uploaded before), its limits, and the engine
//! that runs it.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_contract::sql::Rows;
use serde::{Deserialize, Serialize};

use crate::Exposure;
use crate::idempotency::IdempotencyLimits;
use raftlet_entry::BatchId;
use raftlet_program::Limits;
use raftlet_program::Rejection;

/// The path of the module that serves all paths that belong to no other module.
pub const ROOT: &str = "/";
pub(crate) const PATH_BYTES_MAX: usize = 128;

/// Validates a module path: `/`, or segments of letters, digits and `-._~`, each after a `/`. A module at `/shop`
/// serves that path and all that begin with `/shop/`. `/_` is reserved for the host.
///
/// # Errors
/// The path is invalid or reserved.
pub fn check_path(path: &str) -> Result<(), Rejection> {
    let is_valid_segment = |part: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
        !part.is_empty() && part != "." && part != ".." && part.bytes().all(is_allowed)
    };
    let is_allowed = path == ROOT || path.strip_prefix('/').is_some_and(|rest| rest.split('/').all(is_valid_segment));
    if !is_allowed || path.len() > PATH_BYTES_MAX {
        return Err(format!(
            "invalid module path {path:?}; use a path such as /shop, with at most {PATH_BYTES_MAX} characters, only \
             letters, digits and -._~ between the slashes, and no trailing slash"
        )
        .into());
    }
    if path == "/_" || path.starts_with("/_/") {
        return Err("/_ is reserved for built-in endpoints; choose another path".into());
    }
    Ok(())
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Activation {
    /// The module's path: see [`check_path`].
    pub path: String,
    /// The cluster's id, from which the seed in a module's context is derived.
    pub cluster: u64,
    /// BLAKE3 of the module's bytes.
    pub digest: [u8; 32],
    pub bytes: u64,
    pub limits: Limits,
    /// Limits of idempotency keys.
    pub idempotency: IdempotencyLimits,
    /// The module's encrypted settings ([`raftlet_program::Compiler::seal`]). Empty if it has none.
    pub settings: Vec<u8>,
    /// The engine identity of the proposing node. A replica with another engine may run out of fuel or stack at
    /// different points.
    pub engine: String,
}

/// An activation with its module's bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Active {
    pub activation: Activation,
    pub module: Bytes,
}

/// The result of an operator's change that this node has applied. Not replicated.
#[derive(Debug, Clone, PartialEq)]
pub struct ChangeResult {
    /// The id of the change's entry.
    pub id: BatchId,
    pub index: u64,
    /// An error means that the change was rejected and had no effect.
    pub result: Result<Change, Rejection>,
}

impl ChangeResult {
    /// Logs the result. A rejection at or before the index `last_index_at_start` is only being replayed, and isn't logged again.
    pub(crate) fn logged(self, last_index_at_start: u64) -> ChangeResult {
        let index = self.index;
        match &self.result {
            Ok(done) => tracing::info!(index, "{done}"),
            Err(reason) if index > last_index_at_start => tracing::warn!(index, "nothing has changed: {reason}"),
            Err(_) => {}
        }
        self
    }
}

/// Describes a successful change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Change {
    /// A message for the operator.
    pub message: String,
    /// How many keys the first step of a migration has set or deleted.
    pub keys_migrated: u64,
    /// The result of an operator's SQL statement, or the names of the applied SQL migrations.
    pub rows: Arc<Rows>,
}

impl std::fmt::Display for Change {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}", self.message)
    }
}

impl Activation {
    /// The activation of a module at `/`.
    pub fn of(module: &[u8], cluster: u64, limits: Limits, engine: &str) -> Self {
        let digest = *blake3::hash(module).as_bytes();
        Activation {
            path: ROOT.into(),
            cluster,
            digest,
            bytes: module.len() as u64,
            limits,
            idempotency: IdempotencyLimits::default(),
            settings: Vec::new(),
            engine: engine.into(),
        }
    }

    pub fn to_bytes(&self) -> Bytes {
        postcard::to_allocvec(self).expect("numbers and text can be encoded").into()
    }

    pub fn read(bytes: &[u8]) -> Result<Self, Rejection> {
        postcard::from_bytes(bytes).map_err(unreadable)
    }

    /// Encodes the entry's payload: the activation, then `reach` (from feature level 2), then the store quota (from
    /// feature level 3).
    pub fn to_payload(&self, reach: Option<&Exposure>) -> Bytes {
        self.to_rehearsed_payload(reach, &[])
    }

    /// From feature level 4, the result of the proposer's rehearsal follows.
    pub fn to_rehearsed_payload(&self, reach: Option<&Exposure>, rehearsal: &[u8]) -> Bytes {
        let mut bytes = self.to_bytes().to_vec();
        if let Some(reach) = reach {
            bytes.extend(reach.to_bytes());
            if self.limits.store_bytes_max > 0 || !rehearsal.is_empty() {
                bytes.extend(self.limits.store_bytes_max.to_le_bytes());
            }
            bytes.extend(rehearsal);
        }
        bytes.into()
    }

    pub(crate) fn read_payload(bytes: &[u8]) -> Result<(Self, Option<Exposure>, &[u8]), Rejection> {
        let (mut activation, rest): (Activation, _) = postcard::take_from_bytes(bytes).map_err(unreadable)?;
        if rest.is_empty() {
            return Ok((activation, None, rest));
        }
        let (reach, rest) = postcard::take_from_bytes(rest).map_err(unreadable)?;
        let (quota, rehearsal) = rest.split_first_chunk().unwrap_or((&[0; 8], &[]));
        activation.limits.store_bytes_max = u64::from_le_bytes(*quota);
        Ok((activation, Some(reach), rehearsal))
    }
}

fn unreadable(reason: postcard::Error) -> Rejection {
    format!("the log entry is not a valid module activation: {reason}").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn activation_payload_round_trips() {
        let mut limits = Limits::default();
        for (reach, store_bytes_max) in [(None, 0), (Some(Exposure::default()), 0), (Some(Exposure::default()), 7)] {
            limits.store_bytes_max = store_bytes_max;
            let activation = Activation::of(b"module", 1, limits, "engine");
            for rehearsal in [&b""[..], b"cursor"].into_iter().take(1 + reach.iter().len()) {
                let payload = activation.to_rehearsed_payload(reach.as_ref(), rehearsal);
                assert_eq!(Activation::read_payload(&payload), Ok((activation.clone(), reach.clone(), rehearsal)));
            }
        }
    }

    #[test]
    fn module_paths_are_validated() {
        for path in ["/", "/shop", "/a/b-c_d.e~", "/_x"] {
            assert_eq!(check_path(path), Ok(()), "{path}");
        }
        let long = format!("/{}", "x".repeat(128));
        for path in ["", "shop", "/shop/", "//", "/a//b", "/a b", "/a%20", "/é", "/_", "/_/x", "/a/../b", "/.", &long]
        {
            assert!(check_path(path).is_err(), "{path}");
        }
    }
}
