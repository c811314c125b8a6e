//! Hashes, HMAC, Argon2id and signature verification. All of it is deterministic, and nothing here has a private key.
//!
//! With the cargo feature `host-crypto`, a module calls the host's interface `crypto` (`imports.rs`), which needs feature level 4. Without
//! it, and in native tests, the same functions are computed in place, by the code that the host runs too.
//!
//! ```
//! use raftlet_machine::crypto::{self, Hash};
//!
//! let tag = crypto::hmac(Hash::Sha256, b"key", b"message");
//! assert!(crypto::constant_time_eq(&tag[..4], &[0x6e, 0x9e, 0xf2, 0x9b]));
//! ```

#[cfg(all(target_arch = "wasm32", feature = "host-crypto"))]
mod imports;

// These take precedence over the functions of the same names below.
#[cfg(all(target_arch = "wasm32", feature = "host-crypto"))]
pub use imports::{argon2id, digest, hmac, verify_ecdsa, verify_ed25519, verify_rsa};
#[doc(inline)]
pub use raftlet_contract::crypto::*;
