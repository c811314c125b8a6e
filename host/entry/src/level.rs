//! The feature level of a cluster, and the log entry that raises it. From that entry on, older binaries are rejected. What each level adds
//! to the state machine is listed in `program/src/feature.rs`.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

/// The feature level of data that doesn't specify one.
pub const FIRST_LEVEL: u32 = 1;
/// The highest feature level that this binary supports. New clusters start at it.
pub const LEVEL: u32 = 5;

/// The payload of [`Kind::Upgrade`](crate::Kind::Upgrade).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upgrade {
    /// The feature level from this entry on.
    pub level: u32,
    /// The WebAssembly engine version of all nodes, which is recorded for every active module. If empty, the modules
    /// keep their recorded versions.
    pub engine: String,
    /// The cluster's new secret, encrypted, or empty to keep the current one. From feature level 3 it is appended after
    /// the other fields.
    #[serde(skip)]
    pub secret: Vec<u8>,
}

impl Upgrade {
    pub fn to_bytes(&self) -> Bytes {
        let mut bytes = postcard::to_allocvec(self).expect("numbers and text can be encoded");
        bytes.extend(&self.secret);
        bytes.into()
    }

    /// Returns `None` if the bytes are not a valid upgrade entry.
    pub fn read(bytes: &[u8]) -> Option<Upgrade> {
        let (upgrade, secret): (Upgrade, _) = postcard::take_from_bytes(bytes).ok()?;
        Some(Upgrade { secret: secret.to_vec(), ..upgrade })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Kind;
    use crate::testing::{assert_golden, case};

    #[test]
    fn upgrade_matches_golden_bytes() {
        let mut upgrade = Upgrade { level: 2, engine: "engine".into(), secret: Vec::new() };
        let line = case("upgrade", &upgrade, Upgrade::to_bytes, |bytes| Upgrade::read(bytes).unwrap());
        assert_golden("upgrade", [format!("kind {}", Kind::Upgrade as u8), line]);
        upgrade.secret = vec![1, 2, 3];
        assert_eq!(Upgrade::read(&upgrade.to_bytes()), Some(upgrade));
    }
}
