//! The cluster secret (feature level 3), from which modules' keys and randomness are derived. It arrives in an upgrade
//! entry, encrypted like module settings, so neither the log nor a backup reveals it. `raftlet node rekey` and a
//! restore replace it, so stored data must not depend on it.

use crate::State;
use raftlet_program::{Compiler, LocalFault, Randomness, Secret, Secrets, Settings};

const NAME: &str = "secret";

/// The cluster secret, in encrypted and decrypted form.
#[derive(Debug, Clone, Default)]
pub struct ClusterSecret {
    /// Empty if the cluster has no secret.
    pub(crate) sealed: Vec<u8>,
    pub(crate) open: Option<Secrets>,
    /// The index of the entry that set it, or 0 if it came from a snapshot. Not replicated.
    pub since: u64,
}

/// Generates a secret, in the form of settings that are ready to be encrypted.
pub fn generate_secret() -> Settings {
    let text = hex::encode(Secret::generate().0);
    Settings::from([(NAME.into(), text)])
}

impl ClusterSecret {
    /// # Errors
    /// This node lacks the cluster key. It must stop, or its modules would diverge.
    pub(crate) fn open(compiler: &dyn Compiler, sealed: Vec<u8>) -> Result<Self, LocalFault> {
        if sealed.is_empty() {
            return Ok(ClusterSecret::default());
        }
        let unreadable =
            |reason: String| LocalFault(format!("the cluster's secret can't be read on this node: {reason}"));
        let text =
            compiler.open(&sealed).map_err(|reason| unreadable(reason.message))?.remove(NAME).unwrap_or_default();
        let byte = |at: usize| text.get(2 * at..2 * at + 2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        let bytes: Option<Vec<u8>> = (0..32).map(byte).collect();
        let bytes =
            bytes.and_then(|bytes| bytes.try_into().ok()).ok_or_else(|| unreadable("it is malformed".into()))?;
        Ok(ClusterSecret {
            sealed,
            open: Some(Secrets { key: Secret(bytes), randomness: Randomness::Derived }),
            since: 0,
        })
    }

    /// Derives all further randomness from this seed instead of the cluster secret: see [`Randomness::Seeded`].
    pub fn replace_randomness(&mut self, randomness: Secret) {
        self.open = self.open.map(|secrets| Secrets { randomness: Randomness::Seeded(randomness), ..secrets });
    }

    /// For `raftlet module test`: fixed keys, and randomness as on a cluster without a secret.
    pub fn for_tests() -> Self {
        ClusterSecret {
            open: Some(Secrets { key: Secret([1; 32]), randomness: Randomness::None }),
            ..ClusterSecret::default()
        }
    }
}

impl State {
    pub fn has_secret(&self) -> bool {
        self.secret.open.is_some()
    }

    /// Returns the index of the module whose `ctx.secret(name)` begins with this signature. The module at `first` is
    /// tried first.
    pub fn signer(&self, first: usize, name: &str, signature: u128) -> Option<usize> {
        let cluster = self.secret.open?;
        let has_signed = |at: &usize| {
            let secret = of_module(cluster, self.mounts[*at].path(), self.mounts[*at].key_epoch).named(name);
            secret.0.first_chunk().copied().map(u128::from_be_bytes) == Some(signature)
        };
        // A signature doesn't name its module, so all must be tried. A client sends the same cookies again and again.
        Some(first).filter(has_signed).or_else(|| {
            let hash = cluster.key.derive(&[b"signer", name.as_bytes(), &signature.to_le_bytes()]);
            self.mounts.signer(hash.0, || (0..self.mounts.len()).find(has_signed))
        })
    }
}

/// Derives a module's secrets from the cluster's. They depend on the entry `key_epoch`, so a later module at the same path
/// gets different ones.
pub(crate) fn of_module(cluster: Secrets, path: &str, key_epoch: u64) -> Secrets {
    Secrets { key: cluster.key.derive(&[b"module", path.as_bytes(), &key_epoch.to_le_bytes()]), ..cluster }
}
