//! The implementation of the interface `crypto`, in portable Rust. What it accepts is a rule of consensus: `tests/vectors.json` pins it,
//! and a change needs a new feature level. No input makes it panic, and a failed allocation never becomes a verdict. That is
//! why the host doesn't use its TLS library here, which reports one like an invalid signature.

use argon2::{Algorithm, Argon2, Block, Params, Version};
use hmac::digest::KeyInit;
use hmac::{Hmac, Mac};
use p256::ecdsa::signature::hazmat::PrehashVerifier;
use rsa::{BoxedUint, Pkcs1v15Sign, Pss, PublicKey};
use sha1::Sha1;
use sha2::{Digest as _, Sha256, Sha384, Sha512};

use super::{Argon2Error, Argon2Params, Curve, Hash, RSA_BITS, RsaPadding, Verdict};

#[inline]
pub fn digest(hash: Hash, data: &[u8]) -> Vec<u8> {
    match hash {
        Hash::Sha1 => Sha1::digest(data).to_vec(),
        Hash::Sha256 => Sha256::digest(data).to_vec(),
        Hash::Sha384 => Sha384::digest(data).to_vec(),
        Hash::Sha512 => Sha512::digest(data).to_vec(),
    }
}

#[inline]
pub fn hmac(hash: Hash, key: &[u8], data: &[u8]) -> Vec<u8> {
    fn tag<M: Mac + KeyInit>(key: &[u8], data: &[u8]) -> Vec<u8> {
        let mac = <M as Mac>::new_from_slice(key).expect("an HMAC key may have any length");
        mac.chain_update(data).finalize().into_bytes().to_vec()
    }
    match hash {
        Hash::Sha1 => tag::<Hmac<Sha1>>(key, data),
        Hash::Sha256 => tag::<Hmac<Sha256>>(key, data),
        Hash::Sha384 => tag::<Hmac<Sha384>>(key, data),
        Hash::Sha512 => tag::<Hmac<Sha512>>(key, data),
    }
}

/// The arguments have passed [`Argon2Params::check`].
pub fn argon2id(password: &[u8], salt: &[u8], params: Argon2Params) -> Result<Vec<u8>, Argon2Error> {
    const CHECKED: &str = "the contract's limits are within Argon2's";
    let mut output = vec![0; params.output_bytes as usize];
    let params = Params::new(params.memory_kib, params.passes, params.lanes, Some(output.len())).expect(CHECKED);
    let mut memory = Vec::new();
    memory.try_reserve_exact(params.block_count()).map_err(|_| Argon2Error::OutOfMemory)?;
    memory.resize(params.block_count(), Block::default());
    let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
    argon2.hash_password_into_with_memory(password, salt, &mut output, memory).expect(CHECKED);
    Ok(output)
}

#[inline]
pub fn verify_rsa(
    hash: Hash,
    padding: RsaPadding,
    modulus: &[u8],
    exponent: &[u8],
    message: &[u8],
    signature: &[u8],
) -> Verdict {
    // The crate has another major version of sha2 than the workspace.
    use rsa::sha2::{Sha256, Sha384, Sha512};

    let Some(key) = rsa_key(modulus, exponent) else { return Verdict::InvalidKey };
    let hashed = digest(hash, message);
    let result = match (padding, hash) {
        (_, Hash::Sha1) => return Verdict::Invalid,
        (RsaPadding::Pkcs1v15, Hash::Sha256) => key.verify(Pkcs1v15Sign::new::<Sha256>(), &hashed, signature),
        (RsaPadding::Pkcs1v15, Hash::Sha384) => key.verify(Pkcs1v15Sign::new::<Sha384>(), &hashed, signature),
        (RsaPadding::Pkcs1v15, Hash::Sha512) => key.verify(Pkcs1v15Sign::new::<Sha512>(), &hashed, signature),
        (RsaPadding::Pss { salt_bytes }, Hash::Sha256) => {
            key.verify(Pss::<Sha256>::new_with_salt(salt_bytes as usize), &hashed, signature)
        }
        (RsaPadding::Pss { salt_bytes }, Hash::Sha384) => {
            key.verify(Pss::<Sha384>::new_with_salt(salt_bytes as usize), &hashed, signature)
        }
        (RsaPadding::Pss { salt_bytes }, Hash::Sha512) => {
            key.verify(Pss::<Sha512>::new_with_salt(salt_bytes as usize), &hashed, signature)
        }
    };
    verdict(result.is_ok())
}

fn rsa_key(modulus: &[u8], exponent: &[u8]) -> Option<PublicKey> {
    // Lengths are checked first, so that no arithmetic is done on a huge number.
    let number = |bytes: &[u8], bytes_max: usize| {
        let digits = &bytes[bytes.iter().position(|byte| *byte != 0)?..];
        (digits.len() <= bytes_max).then(|| BoxedUint::from_be_slice_vartime(digits))
    };
    PublicKey::new_with_size_limits(number(modulus, RSA_BITS.end() / 8)?, number(exponent, 5)?, RSA_BITS).ok()
}

#[inline]
pub fn verify_ecdsa(curve: Curve, hash: Hash, key: &[u8], message: &[u8], signature: &[u8]) -> Verdict {
    fn verify<S>(key: Option<impl PrehashVerifier<S>>, hash: Hash, message: &[u8], signature: Option<S>) -> Verdict {
        let Some(key) = key else { return Verdict::InvalidKey };
        let signature = signature.filter(|_| hash != Hash::Sha1);
        verdict(signature.is_some_and(|signature| key.verify_prehash(&digest(hash, message), &signature).is_ok()))
    }
    // The library also reads the nonstandard compact form, whose tag is 5.
    if !matches!(key.first(), Some(2..=4)) {
        return Verdict::InvalidKey;
    }
    match curve {
        Curve::P256 => {
            use p256::ecdsa::{Signature, VerifyingKey};
            verify(VerifyingKey::from_sec1_bytes(key).ok(), hash, message, Signature::from_slice(signature).ok())
        }
        Curve::P384 => {
            use p384::ecdsa::{Signature, VerifyingKey};
            verify(VerifyingKey::from_sec1_bytes(key).ok(), hash, message, Signature::from_slice(signature).ok())
        }
    }
}

pub fn verify_ed25519(key: &[u8], message: &[u8], signature: &[u8]) -> Verdict {
    use ed25519_dalek::{Signature, VerifyingKey};

    // The library reduces a y coordinate that is too large, so compare the key with its canonical encoding.
    let is_allowed = |point: &VerifyingKey| !point.is_weak() && point.to_edwards().compress().as_bytes() == key;
    let Some(key) = VerifyingKey::try_from(key).ok().filter(is_allowed) else { return Verdict::InvalidKey };
    verdict(Signature::from_slice(signature).is_ok_and(|signature| key.verify_strict(message, &signature).is_ok()))
}

fn verdict(is_valid: bool) -> Verdict {
    if is_valid { Verdict::Valid } else { Verdict::Invalid }
}
