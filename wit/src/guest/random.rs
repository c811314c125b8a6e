//! Random numbers and derived keys. The host provides them as reserved settings, because older clusters have that
//! import too. Those return nothing, and random numbers are then derived from the command number, which makes them
//! predictable.

use std::cell::{Cell, OnceCell};

use super::Context;

/// The maximum number of random bytes per host call.
const CALL_BYTES_MAX: usize = 4 << 10;

thread_local! {
    /// The key from which command seeds are derived. `None` below feature level 3.
    static SEED_KEY: OnceCell<Option<[u8; 16]>> = const { OnceCell::new() };
    /// The state of the fallback generator: the current command's seed, and how many numbers it has drawn.
    static FALLBACK: Cell<(u64, u64)> = const { Cell::new((0, 0)) };
}

/// Derives a command's seed from its number.
pub(super) fn seed(cluster: u64, number: u64) -> u64 {
    let seed = match SEED_KEY.with(|key| *key.get_or_init(|| from_host("seed"))) {
        Some(key) => keyed_hash(key, number),
        None => mix(cluster ^ mix(number)),
    };
    // A test may execute a command again, and must get the same numbers.
    #[cfg(any(not(target_arch = "wasm32"), feature = "getrandom"))]
    FALLBACK.set((seed, 0));
    seed
}

/// A keyed hash, so that known seeds don't reveal others.
fn keyed_hash(key: [u8; 16], number: u64) -> u64 {
    use std::hash::Hasher as _;
    let half = |at: usize| u64::from_le_bytes(key[at..at + 8].try_into().expect("8 bytes"));
    #[expect(deprecated, reason = "what replaces it draws its own keys, and has no fixed result")]
    let mut hasher = std::hash::SipHasher::new_with_keys(half(0), half(8));
    hasher.write_u64(number);
    hasher.finish()
}

pub(super) fn fill(ctx: &Context, bytes: &mut [u8]) {
    if FALLBACK.get().0 != ctx.seed {
        FALLBACK.set((ctx.seed, 0));
    }
    fill_for_current(bytes);
}

/// Draws from the generator of the command that is running.
pub(super) fn fill_for_current(bytes: &mut [u8]) {
    for part in bytes.chunks_mut(CALL_BYTES_MAX) {
        match host_setting(&format!("random/{}", part.len())) {
            Some(text) => decode_hex(&text, part).expect("the host returns the requested number of bytes"),
            None => part.chunks_mut(8).for_each(|part| part.copy_from_slice(&next().to_le_bytes()[..part.len()])),
        }
    }
}

/// The module's limits on the size of a key and of a value. `None` below feature level 4.
#[cfg(feature = "axum")]
pub(crate) fn sizes_max() -> Option<(usize, usize)> {
    #[cfg(target_arch = "wasm32")]
    let text = host_setting("sizes")?;
    #[cfg(not(target_arch = "wasm32"))]
    let text = super::test_host::SETTINGS.with_borrow(|settings| settings.get("raftlet:sizes").cloned());
    #[cfg(not(target_arch = "wasm32"))]
    let text = text.unwrap_or_else(|| format!("{}/{}", crate::limits::KEY_BYTES_MAX, crate::limits::VALUE_BYTES_MAX));
    let (key, value) = text.split_once('/')?;
    key.parse().ok().zip(value.parse().ok())
}

pub(super) fn key(name: &str) -> Option<[u8; 32]> {
    #[cfg(not(target_arch = "wasm32"))]
    return Some(test_key(name));
    #[cfg(target_arch = "wasm32")]
    from_host(&format!("key/{name}"))
}

/// In tests, keys are always available.
#[cfg(not(target_arch = "wasm32"))]
fn test_key(name: &str) -> [u8; 32] {
    let mut key = [0; 32];
    let mut state = name.bytes().fold(1, |state, byte| mix(state ^ u64::from(byte)));
    for part in key.chunks_mut(8) {
        state = mix(state);
        part.copy_from_slice(&state.to_le_bytes());
    }
    key
}

fn from_host<const N: usize>(name: &str) -> Option<[u8; N]> {
    let mut bytes = [0; N];
    decode_hex(&host_setting(name)?, &mut bytes)?;
    Some(bytes)
}

#[cfg(target_arch = "wasm32")]
fn host_setting(name: &str) -> Option<String> {
    super::bindings::raftlet::machine::settings::get(&format!("raftlet:{name}"))
}

/// Tests use the deterministic fallback.
#[cfg(not(target_arch = "wasm32"))]
fn host_setting(_: &str) -> Option<String> {
    None
}

/// Decodes hexadecimal text of exactly the length of `bytes`.
fn decode_hex(text: &str, bytes: &mut [u8]) -> Option<()> {
    let digit = |digit: u8| char::from(digit).to_digit(16).map(|digit| digit as u8);
    let (pairs, _) = text.as_bytes().as_chunks::<2>();
    for (byte, pair) in bytes.iter_mut().zip(pairs) {
        *byte = digit(pair[0])? << 4 | digit(pair[1])?;
    }
    (pairs.len() == bytes.len()).then_some(())
}

fn next() -> u64 {
    let (seed, generated) = FALLBACK.get();
    FALLBACK.set((seed, generated + 1));
    mix(seed ^ mix(generated + 1))
}

/// The finalizer of SplitMix64 (Steele, Lea, Flood 2014): neighbouring inputs give unrelated outputs.
pub(super) fn mix(x: u64) -> u64 {
    let x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hex_is_decoded_only_at_exact_length() {
        let mut bytes = [0; 2];
        assert_eq!((decode_hex("0aff", &mut bytes), bytes), (Some(()), [10, 255]));
        for invalid in ["", "0a", "0aff00", "0axy"] {
            assert_eq!(decode_hex(invalid, &mut [0; 2]), None, "{invalid}");
        }
    }

    #[test]
    fn seeds_depend_on_key_and_number() {
        assert_eq!(keyed_hash([0; 16], 1), keyed_hash([0; 16], 1));
        assert_ne!(keyed_hash([0; 16], 1), keyed_hash([1; 16], 1));
        assert_ne!(keyed_hash([0; 16], 1), keyed_hash([0; 16], 2));
        assert_ne!(test_key("a"), test_key("b"));
    }
}
