//! The interface `crypto`: its fuel prices and its limits. The algorithms, and the rules for what they accept, are in
//! `raftlet_contract::crypto`. Each function is paid for before it reads its arguments, and reads them in place.
//!
//! The prices decide replicated results, so changing one needs a new feature level. They are rounded up from the nanoseconds that
//! `wit/examples/crypto_costs.rs` measures.

use raftlet_contract::crypto::{self, Argon2Params, Curve, Hash, INPUT_BYTES_MAX, RSA_BITS, RsaPadding, Verdict};
use wasmtime::component::{ComponentType, Lift, Linker, Lower, WasmList};

use super::fault::HostError;
use super::host::{self, Caller, HostState};
use super::interfaces::CRYPTO;

/// For each call. It covers the fixed blocks of an HMAC.
const FUEL_CALL: u64 = 2_000;
/// For each byte of all arguments. It leaves room for processors without SHA instructions.
const FUEL_BYTE: u64 = 4;
/// For each KiB of Argon2's memory: once per pass, and once more for allocating it.
const FUEL_ARGON2_KIB: u64 = 800;
/// For the first blocks of each lane.
const FUEL_ARGON2_LANE: u64 = 20_000;
/// For 8,192 blocks of Salsa20/8.
const FUEL_LEGACY_SCRYPT: u64 = 2_000_000;
/// Times the square of the modulus's length in bytes.
const FUEL_RSA: u64 = 3;
const FUEL_P256: u64 = 400_000;
const FUEL_P384: u64 = 1_200_000;
const FUEL_ED25519: u64 = 100_000;

type Bytes = WasmList<u8>;

#[derive(ComponentType, Lift, Clone, Copy)]
#[component(enum)]
#[repr(u8)]
#[expect(dead_code, reason = "made by Lift, out of a discriminant")]
enum WasmHash {
    #[component(name = "sha1")]
    Sha1,
    #[component(name = "sha256")]
    Sha256,
    #[component(name = "sha384")]
    Sha384,
    #[component(name = "sha512")]
    Sha512,
}

#[derive(ComponentType, Lift, Clone, Copy)]
#[component(enum)]
#[repr(u8)]
#[expect(dead_code, reason = "made by Lift, out of a discriminant")]
enum WasmCurve {
    #[component(name = "p256")]
    P256,
    #[component(name = "p384")]
    P384,
}

#[derive(ComponentType, Lower, Clone, Copy)]
#[component(enum)]
#[repr(u8)]
enum WasmVerdict {
    #[component(name = "valid")]
    Valid,
    #[component(name = "invalid")]
    Invalid,
    #[component(name = "invalid-key")]
    InvalidKey,
}

impl From<WasmHash> for Hash {
    fn from(hash: WasmHash) -> Self {
        match hash {
            WasmHash::Sha1 => Hash::Sha1,
            WasmHash::Sha256 => Hash::Sha256,
            WasmHash::Sha384 => Hash::Sha384,
            WasmHash::Sha512 => Hash::Sha512,
        }
    }
}

impl From<Verdict> for WasmVerdict {
    fn from(verdict: Verdict) -> Self {
        match verdict {
            Verdict::Valid => WasmVerdict::Valid,
            Verdict::Invalid => WasmVerdict::Invalid,
            Verdict::InvalidKey => WasmVerdict::InvalidKey,
        }
    }
}

pub(super) fn link(linker: &mut Linker<HostState>) -> wasmtime::Result<()> {
    let mut interface = linker.instance(CRYPTO)?;
    interface.func_wrap("digest", digest)?;
    interface.func_wrap("hmac", hmac)?;
    interface.func_wrap("argon2id", argon2id)?;
    interface.func_wrap("legacy-scrypt", legacy_scrypt)?;
    interface.func_wrap("verify-rsa", verify_rsa)?;
    interface.func_wrap("verify-ecdsa", verify_ecdsa)?;
    interface.func_wrap("verify-ed25519", verify_ed25519)
}

/// Charges a call, and only then gives access to its arguments. `fuel` is the price of the algorithm itself.
fn charge_and_read<'a, const N: usize>(
    caller: &'a mut Caller<'_>,
    fuel: u64,
    arguments: [&Bytes; N],
) -> wasmtime::Result<[&'a [u8]; N]> {
    let bytes: u64 = arguments.iter().map(|list| list.len() as u64).sum();
    if bytes > INPUT_BYTES_MAX as u64 {
        let reason = format!("the arguments of a call to crypto have {bytes} bytes, {INPUT_BYTES_MAX} are allowed");
        return Err(HostError::Contract(reason).into());
    }
    host::charge(caller, FUEL_CALL + fuel + FUEL_BYTE * bytes)?;
    let caller = &*caller;
    Ok(arguments.map(|list| list.as_le_slice(caller)))
}

fn digest(mut caller: Caller<'_>, (hash, data): (WasmHash, Bytes)) -> wasmtime::Result<(Vec<u8>,)> {
    let [data] = charge_and_read(&mut caller, 0, [&data])?;
    Ok((crypto::digest(hash.into(), data),))
}

fn hmac(mut caller: Caller<'_>, (hash, key, data): (WasmHash, Bytes, Bytes)) -> wasmtime::Result<(Vec<u8>,)> {
    let [key, data] = charge_and_read(&mut caller, 0, [&key, &data])?;
    Ok((crypto::hmac(hash.into(), key, data),))
}

fn argon2id(
    mut caller: Caller<'_>,
    (password, salt, memory_kib, passes, lanes, output_bytes): (Bytes, Bytes, u32, u32, u32, u32),
) -> wasmtime::Result<(Vec<u8>,)> {
    let params = Argon2Params { memory_kib, passes, lanes, output_bytes };
    params.check(password.len(), salt.len()).map_err(|error| HostError::Contract(error.to_string()))?;
    // Not added to the module's own memory, whose size depends on the earlier commands of the batch.
    if u64::from(memory_kib) << 10 > caller.data().limits.memory_bytes_max {
        return Err(HostError::Memory.into());
    }
    let fuel = FUEL_ARGON2_KIB * u64::from(memory_kib) * u64::from(passes + 1) + FUEL_ARGON2_LANE * u64::from(lanes);
    let [password, salt] = charge_and_read(&mut caller, fuel, [&password, &salt])?;
    // The arguments were checked, so only this machine can fail here.
    Ok((crypto::argon2id(password, salt, params).map_err(|error| HostError::AllocationFailed(error.to_string()))?,))
}

/// The Rust SDK has never made such hashes, so this function is not in `raftlet_contract::crypto`.
fn legacy_scrypt(mut caller: Caller<'_>, (password, salt): (Bytes, Bytes)) -> wasmtime::Result<(Vec<u8>,)> {
    // It hashes the password twice, and the salt once for each of 32 blocks.
    let fuel = FUEL_LEGACY_SCRYPT + FUEL_BYTE * (password.len() as u64 + 31 * salt.len() as u64);
    let [password, salt] = charge_and_read(&mut caller, fuel, [&password, &salt])?;
    let mut output = vec![0; 32];
    let params = scrypt::Params::new(8, 8, 1, output.len()).expect("they are valid");
    scrypt::scrypt(password, salt, &params, &mut output).expect("the output is not empty");
    Ok((output,))
}

fn verify_rsa(
    mut caller: Caller<'_>,
    (hash, salt_bytes, modulus, exponent, message, signature): (WasmHash, Option<u32>, Bytes, Bytes, Bytes, Bytes),
) -> wasmtime::Result<(WasmVerdict,)> {
    // A longer modulus has leading zeros, or is rejected without any arithmetic.
    let fuel = FUEL_RSA * (modulus.len().min(RSA_BITS.end() / 8) as u64).pow(2);
    let [modulus, exponent, message, signature] =
        charge_and_read(&mut caller, fuel, [&modulus, &exponent, &message, &signature])?;
    let padding = salt_bytes.map_or(RsaPadding::Pkcs1v15, |salt_bytes| RsaPadding::Pss { salt_bytes });
    Ok((crypto::verify_rsa(hash.into(), padding, modulus, exponent, message, signature).into(),))
}

fn verify_ecdsa(
    mut caller: Caller<'_>,
    (curve, hash, key, message, signature): (WasmCurve, WasmHash, Bytes, Bytes, Bytes),
) -> wasmtime::Result<(WasmVerdict,)> {
    let (curve, fuel) = match curve {
        WasmCurve::P256 => (Curve::P256, FUEL_P256),
        WasmCurve::P384 => (Curve::P384, FUEL_P384),
    };
    let [key, message, signature] = charge_and_read(&mut caller, fuel, [&key, &message, &signature])?;
    Ok((crypto::verify_ecdsa(curve, hash.into(), key, message, signature).into(),))
}

fn verify_ed25519(
    mut caller: Caller<'_>,
    (key, message, signature): (Bytes, Bytes, Bytes),
) -> wasmtime::Result<(WasmVerdict,)> {
    let [key, message, signature] = charge_and_read(&mut caller, FUEL_ED25519, [&key, &message, &signature])?;
    Ok((crypto::verify_ed25519(key, message, signature).into(),))
}
