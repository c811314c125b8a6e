//! Hashes, HMAC, Argon2id and signature verification. All of it is deterministic, and nothing here has a private key.
//!
//! The host runs this code for the interface `crypto`, and a module without the SDK's feature `host-crypto` contains it, so both give
//! the same results.

mod software;

use std::fmt;

use subtle::ConstantTimeEq as _;

/// The maximum total size of the arguments of one call to the host. A larger call traps.
pub const INPUT_BYTES_MAX: usize = 64 << 20;
/// Sizes of RSA keys. RFC 7518 allows no shorter ones.
pub const RSA_BITS: std::ops::RangeInclusive<usize> = 2_048..=8_192;

/// A hash function. The order is that of the WIT contract.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hash {
    /// For digests and HMACs of older protocols. No signature is valid with it.
    Sha1,
    Sha256,
    Sha384,
    Sha512,
}

/// An elliptic curve for ECDSA. The order is that of the WIT contract.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Curve {
    P256,
    P384,
}

/// The signature scheme of an RSA key (RFC 8017).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RsaPadding {
    Pkcs1v15,
    /// With MGF1 over the message's hash function. JSON Web Tokens use a salt that is as long as the hash.
    Pss {
        salt_bytes: u32,
    },
}

/// The result of verifying a signature.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub enum Verdict {
    Valid,
    Invalid,
    /// The public key is malformed or not allowed, whatever the signature is.
    InvalidKey,
}

/// The cost of an Argon2id hash, and its length.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Argon2Params {
    /// The memory cost in KiB: from 8 per lane to 65,536.
    pub memory_kib: u32,
    /// The number of iterations: 1 to 10.
    pub passes: u32,
    /// The degree of parallelism: 1 to 16.
    pub lanes: u32,
    /// The length of the hash: 4 to 64.
    pub output_bytes: u32,
}

/// Why an Argon2id hash was not computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Argon2Error {
    /// An argument is outside of its limits.
    OutOfRange { name: &'static str, value: u64, min: u64, max: u64 },
    /// The memory could not be allocated. With `host-crypto`, a module never sees this: the host treats it as a node
    /// fault.
    OutOfMemory,
}

impl fmt::Display for Argon2Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // This text is part of replicated responses, so it never changes.
            Self::OutOfRange { name, value, min, max } => {
                write!(f, "argon2id: {name} is {value}, and must be from {min} to {max}")
            }
            Self::OutOfMemory => f.write_str("argon2id: its memory could not be allocated"),
        }
    }
}

impl std::error::Error for Argon2Error {}

impl Argon2Params {
    /// Checks the parameters, and the lengths of a password and a salt, against the limits of the WIT contract.
    ///
    /// # Errors
    /// The first argument that is out of range.
    pub fn check(&self, password_bytes: usize, salt_bytes: usize) -> Result<(), Argon2Error> {
        let limits = [
            ("the length of the password", password_bytes as u64, 0, 64 << 10),
            ("the length of the salt", salt_bytes as u64, 8, 64),
            ("the length of the output", self.output_bytes.into(), 4, 64),
            ("the number of passes", self.passes.into(), 1, 10),
            ("the number of lanes", self.lanes.into(), 1, 16),
            ("the memory in KiB", self.memory_kib.into(), 8 * u64::from(self.lanes), 64 << 10),
        ];
        limits.into_iter().try_for_each(|(name, value, min, max)| {
            if (min..=max).contains(&value) { Ok(()) } else { Err(Argon2Error::OutOfRange { name, value, min, max }) }
        })
    }
}

// All of these are inlined, so that a module without `host-crypto` contains only the algorithms that it names.

/// Returns the hash of `data`.
#[inline]
pub fn digest(hash: Hash, data: &[u8]) -> Vec<u8> {
    software::digest(hash, data)
}

/// Returns the HMAC of `data`. Compare it with [`constant_time_eq`].
#[inline]
pub fn hmac(hash: Hash, key: &[u8], data: &[u8]) -> Vec<u8> {
    software::hmac(hash, key, data)
}

/// Computes Argon2id, version 0x13 (RFC 9106).
///
/// # Errors
/// An argument fails [`Argon2Params::check`], or there is no memory.
#[inline]
pub fn argon2id(password: &[u8], salt: &[u8], params: Argon2Params) -> Result<Vec<u8>, Argon2Error> {
    params.check(password.len(), salt.len())?;
    software::argon2id(password, salt, params)
}

/// Verifies an RSA signature.
///
/// `modulus` and `exponent` are big-endian, and leading zeros are ignored. The modulus must be odd and have
/// [`RSA_BITS`]; the exponent must be odd, at least 3, and below 2³³. The signature must be exactly as long as the
/// modulus, and less than it.
#[inline]
pub fn verify_rsa(
    hash: Hash,
    padding: RsaPadding,
    modulus: &[u8],
    exponent: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Verdict {
    software::verify_rsa(hash, padding, modulus, exponent, message, signature)
}

/// Verifies an ECDSA signature.
///
/// `key` is a compressed or uncompressed SEC 1 point. `signature` is r followed by s, each as long as the curve's order
/// (not DER). Both s and its negative are valid, so don't use a signature as an identifier.
#[inline]
pub fn verify_ecdsa(curve: Curve, hash: Hash, key: &[u8], message: &[u8], signature: &[u8]) -> Verdict {
    software::verify_ecdsa(curve, hash, key, message, signature)
}

/// Verifies an Ed25519 signature, with the cofactorless equation. The key and the signature must be encoded
/// canonically, and neither the key nor R may have small order.
#[inline]
pub fn verify_ed25519(key: &[u8], message: &[u8], signature: &[u8]) -> Verdict {
    software::verify_ed25519(key, message, signature)
}

/// Compares secrets in a time that depends only on their lengths.
pub fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    one.ct_eq(other).into()
}
