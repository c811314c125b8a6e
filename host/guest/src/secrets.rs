//! Provides random bytes and derived keys to modules, as settings whose names begin with [`RESERVED`]. Using the
//! existing settings import lets the same module run on older clusters, where these settings are simply absent.

use std::io::Read as _;

use raftlet_program::{Randomness, Secret, Secrets};

use super::fault::{HostError, contract_violation};

/// Operators can't set names with this prefix.
pub(super) const RESERVED: &str = "raftlet:";
/// Maximum number of random bytes per call.
const RANDOM_BYTES_MAX: usize = 4 << 10;

/// The keys and the random streams of one run.
pub(super) struct SecretSource {
    module_secrets: Option<Secrets>,
    /// The number of the batch's first command. None for queries, whose randomness comes from the operating system.
    first_command: Option<u64>,
    /// The position of the current request, and its random stream.
    randomness: Option<(u32, blake3::OutputReader)>,
}

impl SecretSource {
    pub fn new(module_secrets: Option<Secrets>, first_command: Option<u64>) -> Self {
        SecretSource { module_secrets, first_command, randomness: None }
    }

    /// Returns a reserved setting in hexadecimal. `name` excludes the prefix, and `position` is that of the calling
    /// request.
    pub fn get(&mut self, name: &str, position: u32) -> Result<Option<String>, HostError> {
        let Some(module_secrets) = self.module_secrets else { return Ok(None) };
        if module_secrets.randomness == Randomness::None && !name.starts_with("key/") {
            return Ok(None);
        }
        let bytes = match name.split_once('/') {
            Some(("random", count)) => {
                let count = count.parse().ok().filter(|count| *count <= RANDOM_BYTES_MAX);
                let mut bytes =
                    vec![0; count.ok_or_else(|| contract_violation("one call gives at most 4096 random bytes"))?];
                self.stream(&module_secrets, position).read_exact(&mut bytes).expect("it never ends");
                bytes
            }
            Some(("key", name)) => module_secrets.named(name).0.to_vec(),
            None if name == "seed" => self.source(&module_secrets).derive(&[b"seed"]).0[..16].to_vec(),
            _ => return Ok(None),
        };
        Ok(Some(hex::encode(bytes)))
    }

    /// An unpredictable value for the context's seed. JavaScript modules built with older SDKs derive all randomness
    /// from that seed.
    pub fn seed(&mut self) -> Option<u64> {
        let module_secrets =
            self.module_secrets.filter(|module_secrets| module_secrets.randomness != Randomness::None)?;
        let number = self.first_command.unwrap_or(0).to_le_bytes();
        let seed = self.source(&module_secrets).derive(&[b"batch", &number]).0;
        Some(u64::from_le_bytes(*seed.first_chunk().expect("it is longer")))
    }

    /// Seeds SQLite's generator for the request at this position. It doesn't advance the module's own stream.
    pub fn seed_sqlite(&mut self, position: u32, seed: &mut [u8]) {
        let Some(module_secrets) = self.module_secrets else { return seed.fill(0) };
        let number = self.first_command.unwrap_or(0) + u64::from(position);
        let source = if module_secrets.randomness == Randomness::None {
            module_secrets.key
        } else {
            self.source(&module_secrets)
        };
        source.stream(&[b"sqlite", &number.to_le_bytes()]).fill(seed);
    }

    /// The secret from which all randomness of this run is derived.
    fn source(&mut self, module_secrets: &Secrets) -> Secret {
        match (module_secrets.randomness, self.first_command) {
            (Randomness::Seeded(seed), _) => seed,
            (_, Some(_)) => module_secrets.key,
            (_, None) => {
                // Queries need fresh randomness, or two logins on the same state would get the same session token.
                let generated = Secret::generate();
                self.module_secrets = Some(Secrets { randomness: Randomness::Seeded(generated), ..*module_secrets });
                generated
            }
        }
    }

    /// The random stream of the request at this position. It continues across that request's calls.
    fn stream(&mut self, module_secrets: &Secrets, position: u32) -> &mut blake3::OutputReader {
        if self.randomness.as_ref().is_none_or(|(of, _)| *of != position) {
            let number = self.first_command.unwrap_or(0) + u64::from(position);
            let stream = self.source(module_secrets).stream(&[b"random", &number.to_le_bytes()]);
            self.randomness = Some((position, stream));
        }
        &mut self.randomness.as_mut().expect("it was just made").1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECRETS: Option<Secrets> = Some(Secrets { key: Secret([5; 32]), randomness: Randomness::Derived });

    fn get(secrets: &mut SecretSource, name: &str, position: u32) -> String {
        secrets.get(name, position).ok().unwrap().unwrap()
    }

    #[test]
    fn each_command_has_its_own_reproducible_randomness() {
        let mut secrets = SecretSource::new(SECRETS, Some(40));
        let (first, second) = (get(&mut secrets, "random/16", 0), get(&mut secrets, "random/16", 0));
        assert_eq!((first.len(), first == second), (32, false));
        let next = get(&mut secrets, "random/32", 1);
        assert_eq!(
            get(&mut SecretSource::new(SECRETS, Some(41)), "random/32", 0),
            next,
            "however they are cut into batches"
        );
        assert!(!next.starts_with(&first));
        assert_eq!(
            get(&mut SecretSource::new(SECRETS, Some(40)), "random/32", 0),
            first + &second,
            "however it is asked for"
        );
        assert!(secrets.get("random/4097", 0).is_err() && secrets.get("random/x", 0).is_err());
    }

    #[test]
    fn queries_get_fresh_randomness_and_the_same_keys() {
        let [mut one, mut other, mut command] = [None, None, Some(40)].map(|first| SecretSource::new(SECRETS, first));
        let generated = [&mut one, &mut other, &mut command].map(|secrets| get(secrets, "random/16", 0));
        assert!(generated[0] != generated[1] && generated[1] != generated[2]);
        assert_ne!(get(&mut one, "random/16", 1), generated[0]);
        let keys = [&mut one, &mut other, &mut command].map(|secrets| get(secrets, "key/sessions", 0));
        assert!(keys.iter().all(|key| *key == keys[0]));
        assert_ne!(get(&mut one, "key/cookies", 0), keys[0]);
    }

    #[test]
    fn reserved_settings_are_absent_without_secret() {
        assert_eq!(SecretSource::new(None, Some(1)).get("key/sessions", 0).ok(), Some(None));
        assert_eq!(
            SecretSource::new(SECRETS, Some(1)).get("later", 0).ok(),
            Some(None),
            "a newer module may ask for more"
        );
        let keys_alone = Some(Secrets { randomness: Randomness::None, ..SECRETS.unwrap() });
        let mut secrets = SecretSource::new(keys_alone, Some(1));
        assert_eq!((secrets.get("random/8", 0).ok(), secrets.seed()), (Some(None), None));
        assert_eq!(get(&mut secrets, "key/a", 0), get(&mut SecretSource::new(SECRETS, None), "key/a", 0));
    }
}
