//! Encrypts module settings with the cluster key, so that neither the log nor a backup reveals them. The format is a
//! random nonce followed by XChaCha20-Poly1305 ciphertext. [`SealingCompiler`] wraps the compiler, because the state machine
//! asks the compiler for the settings when it loads a module.

mod oidc;

use std::path::PathBuf;
use std::sync::Arc;

use bytes::Bytes;
use chacha20poly1305::aead::Aead;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};
use raftlet_program::Rejection;
use raftlet_program::{CompiledModule, Compiler, Limits, Settings};
use raftlet_raft::secret::{self, Keys};

const NONCE_BYTES: usize = 24;
/// The prefix of the settings that the host itself provides.
const RESERVED: &str = "raftlet:";
/// Maximum size of the encrypted settings of all modules. A snapshot's header holds them for each module's active and
/// previous version, and 0.3.0 reads only 1 MiB of it (`Feature::LargeSnapshotHeaders`).
const CLUSTER_BYTES_MAX: usize = 384 << 10;
/// Maximum size of one module's encrypted settings.
const MODULE_BYTES_MAX: usize = 128 << 10;

pub struct SealingCompiler {
    pub compiler: Arc<dyn Compiler>,
    /// The data directory. The key is read on each use, because a joining node receives it after this is created.
    pub dir: PathBuf,
}

impl SealingCompiler {
    fn keys(&self) -> Result<Keys, Rejection> {
        let keys = secret::read(&self.dir).map_err(|e| format!("can't read the cluster key: {e}"))?;
        keys.ok_or_else(|| "this node has no cluster key; copy cluster-key.json from another member".into())
    }
}

impl Compiler for SealingCompiler {
    fn identity(&self, level: u32) -> &str {
        #[cfg(debug_assertions)]
        if raftlet_disk::failpoint_hit!("engine.other") {
            return "another engine, for a test";
        }
        self.compiler.identity(level)
    }

    fn runs_max(&self) -> usize {
        self.compiler.runs_max()
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        self.compiler.compile(module, limits)
    }

    fn prepare(&self, digest: &[u8; 32], limits: Limits, module: &dyn Fn() -> Option<Bytes>) -> bool {
        self.compiler.prepare(digest, limits, module)
    }

    fn declared(&self, module: &[u8]) -> raftlet_program::DeclaredMetadata {
        self.compiler.declared(module)
    }

    fn check(&self, module: &[u8], limits: Limits) -> Result<u32, Rejection> {
        self.compiler.check(module, limits)
    }

    fn seal(&self, settings: &Settings) -> Result<Vec<u8>, Rejection> {
        if settings.is_empty() { Ok(Vec::new()) } else { seal(&self.keys()?, settings) }
    }

    fn open(&self, sealed: &[u8]) -> Result<Settings, Rejection> {
        if sealed.is_empty() {
            return Ok(Settings::new());
        }
        let wrong =
            || "can't decrypt a module's settings: they were encrypted with a different cluster key".to_string();
        let (nonce, text) = sealed.split_at_checked(NONCE_BYTES).ok_or_else(wrong)?;
        let opened = |key| XChaCha20Poly1305::new(key).decrypt(XNonce::from_slice(nonce), text).ok();
        let text = self.keys()?.all().find_map(|key| opened(key.into())).ok_or_else(wrong)?;
        serde_json::from_slice(&text).map_err(|e| e.to_string().into())
    }
}

/// Merges `set` into `settings`. An empty value removes a setting.
///
/// # Errors
/// A name is reserved, or an OpenID Connect issuer's document is unusable.
pub fn merge_settings(mut settings: Settings, set: &Settings) -> Result<Settings, Rejection> {
    if let Some(name) = set.keys().find(|name| name.starts_with(RESERVED)) {
        return Err(format!(
            "{name:?} can't be set: the prefix {RESERVED} is reserved for the host, so choose another name"
        )
        .into());
    }
    settings.extend(set.clone());
    settings.retain(|_, value| !value.is_empty());
    oidc::check(&settings, set)?;
    oidc::compact(&mut settings);
    Ok(settings)
}

/// Checks that a module's sealed settings may change from `before` to `after` bytes, while other modules have `others`. They may always shrink.
pub(super) fn check_size(before: usize, after: usize, others: usize) -> Result<(), Rejection> {
    if after <= before {
        Ok(())
    } else if after > MODULE_BYTES_MAX {
        Err(format!(
            "the module's settings would take {after} bytes, but the limit is {MODULE_BYTES_MAX}; remove some with \
             --set NAME="
        )
        .into())
    } else if after + others > CLUSTER_BYTES_MAX {
        Err(format!(
            "the settings of all modules together would exceed {CLUSTER_BYTES_MAX} bytes; remove some with --set NAME="
        )
        .into())
    } else {
        Ok(())
    }
}

/// Encrypts settings with the current cluster key.
///
/// # Errors
/// The plaintext is too long for the cipher.
pub fn seal(keys: &Keys, settings: &Settings) -> Result<Vec<u8>, Rejection> {
    let mut nonce = [0; NONCE_BYTES];
    getrandom::fill(&mut nonce).expect("the kernel's random generator answers");
    let text = serde_json::to_vec(settings).expect("text can be written as JSON");
    let cipher = XChaCha20Poly1305::new(keys.in_use().into());
    let sealed = cipher.encrypt(XNonce::from_slice(&nonce), text.as_slice());
    Ok([&nonce[..], &sealed.map_err(|e| e.to_string())?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    struct NoCompiler;

    impl Compiler for NoCompiler {
        fn identity(&self, _: u32) -> &str {
            ""
        }
        fn compile(&self, _: &[u8], _: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
            Err("not here".into())
        }
    }

    #[test]
    fn only_the_clusters_nodes_can_read_settings() {
        let dir = tempfile::tempdir().unwrap();
        let sealing = SealingCompiler { compiler: Arc::new(NoCompiler), dir: dir.path().into() };
        let settings = Settings::from([("token".into(), "s3cret".into())]);
        assert!(sealing.seal(&settings).is_err(), "there is no key yet");
        secret::save(dir.path(), &Keys::generate()).unwrap();
        let sealed = sealing.seal(&settings).unwrap();
        assert!(!sealed.windows(6).any(|part| part == b"s3cret"));
        assert_ne!(sealed, sealing.seal(&settings).unwrap());
        assert_eq!(sealing.open(&sealed), Ok(settings));
        for at in 0..sealed.len() {
            let mut other = sealed.clone();
            other[at] ^= 1;
            assert!(sealing.open(&other).is_err(), "byte {at}");
        }
        assert_eq!(sealing.open(&sealing.seal(&Settings::new()).unwrap()), Ok(Settings::new()));
        secret::save(dir.path(), &Keys::generate()).unwrap();
        assert!(sealing.open(&sealed).is_err());
    }

    #[test]
    fn settings_may_grow_up_to_their_limits_and_always_shrink() {
        let others = CLUSTER_BYTES_MAX - MODULE_BYTES_MAX;
        assert_eq!(check_size(0, MODULE_BYTES_MAX, others), Ok(()));
        assert!(check_size(0, MODULE_BYTES_MAX + 1, 0).unwrap_err().to_string().contains("the module's settings"));
        assert!(check_size(0, MODULE_BYTES_MAX, others + 1).unwrap_err().to_string().contains("all modules"));
        assert_eq!(check_size(CLUSTER_BYTES_MAX, CLUSTER_BYTES_MAX, CLUSTER_BYTES_MAX), Ok(()));
    }

    #[test]
    fn settings_encrypted_by_released_version_are_readable() {
        let dir = tempfile::tempdir().unwrap();
        secret::save(dir.path(), &Keys { valid: vec![[7; 32]], old: Vec::new() }).unwrap();
        let sealing = SealingCompiler { compiler: Arc::new(NoCompiler), dir: dir.path().into() };
        let settings = Settings::from([("token".into(), "s3cret".into())]);
        let sealed =
            b"\x08\x99\xc1\xbe\xd4Uk\x16:L\xc2x\xb4\xb9T&\xe9\xaf!\xc0Q\xff85'\xb4\x97\xd2^\r\xfc\x19\x80\xea\x9cn\
            \x7fo\xcfs\xc4\xae?\x17\x99\xfc\xab\xf2Q\0\xa17MK\xfb\xeag\n";
        assert_eq!(sealing.open(sealed), Ok(settings));
    }
}
