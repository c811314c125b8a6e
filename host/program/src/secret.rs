//! Secrets that only the cluster's nodes know, and the keys and randomness that modules derive from them.

use std::fmt;

/// A 256-bit secret. Its `Debug` output is redacted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Secret(pub [u8; 32]);

/// The key and the source of randomness for one run of a module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Secrets {
    /// Different for each module.
    pub key: Secret,
    pub randomness: Randomness,
}

impl Secrets {
    /// Derives the key that `ctx.secret(name)` returns.
    pub fn named(&self, name: &str) -> Secret {
        self.key.derive(&[b"key", name.as_bytes()])
    }
}

/// The source of a module's random numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Randomness {
    /// Derived from the module's key in commands, and from the operating system in queries.
    Derived,
    /// Derived from this seed, in queries too.
    Seeded(Secret),
    /// The host provides none, as below feature level 3. This keeps recorded test responses reproducible.
    None,
}

impl Secret {
    /// Generates a secret with the operating system's random number generator.
    pub fn generate() -> Secret {
        let mut key = [0; 32];
        getrandom::fill(&mut key).expect("the kernel's random generator answers");
        Secret(key)
    }

    /// Derives an independent secret for each list of names. The result reveals nothing about this one.
    pub fn derive(&self, names: &[&[u8]]) -> Secret {
        Secret(*self.hash(names).finalize().as_bytes())
    }

    /// Derives an unlimited stream of pseudorandom bytes.
    pub fn stream(&self, names: &[&[u8]]) -> blake3::OutputReader {
        self.hash(names).finalize_xof()
    }

    fn hash(&self, names: &[&[u8]]) -> blake3::Hasher {
        let mut hasher = blake3::Hasher::new_keyed(&self.0);
        for name in names {
            hasher.update(&(name.len() as u64).to_le_bytes()).update(name);
        }
        hasher
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn derived_secrets_are_distinct_per_name() {
        let secret = Secret([7; 32]);
        let lists: [&[&[u8]]; 6] = [&[], &[b""], &[b"a"], &[b"ab"], &[b"a", b"b"], &[b"b", b"a"]];
        let all = lists.map(|names| secret.derive(names).0);
        for (at, one) in all.iter().enumerate() {
            assert!(!all[..at].contains(one) && *one != secret.0, "{at}");
        }
        assert_eq!(secret.derive(&[b"a"]), secret.derive(&[b"a"]));
        assert_eq!(format!("{secret:?}"), "Secret(..)");
    }
}
