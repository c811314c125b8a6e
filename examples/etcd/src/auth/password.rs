//! Password hashes. Passwords are verified in queries and hashed in a pre-replication hook, because both are slow and
//! passwords must stay out of the Raft log.

use base64::Engine as _;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD};
use blowfish::Blowfish;
use raftlet_machine::guest::Context;
use sha2::Sha256;

const SALT_BYTES: usize = 16;
/// The bcrypt cost: 2^8 rounds. etcd's default is four times as many, which would take half a second per login in a
/// module.
const COST: u32 = 8;
/// The length of the prefix before the salt: `$2a$08$`.
const HEAD_BYTES: usize = 7;
const SALT_LETTERS: usize = 22;
const BASE64: GeneralPurpose = GeneralPurpose::new(&BCRYPT, NO_PAD);
/// PBKDF2 has as many rounds as a command's fuel allows.
const ROUNDS: u32 = 10_000;

/// Hashes a password in etcd's format. This needs more fuel than a command has.
pub fn hash(ctx: &Context, password: &str) -> Vec<u8> {
    bcrypt(COST, &ctx.random(), password).into_bytes()
}

/// Hashes a password inside a command, for requests that weren't hashed by the hook (below feature level 3).
pub fn hash_logged(ctx: &Context, password: &str) -> Vec<u8> {
    pbkdf2(&ctx.random::<SALT_BYTES>(), password)
}

/// Verifies a password. `stored` is the stored hash, or empty for an unknown user, which takes as long as a wrong
/// password with either algorithm.
pub fn verify(ctx: &Context, stored: &[u8], password: &str) -> bool {
    let salt = stored.get(..SALT_BYTES).unwrap_or(&[0; SALT_BYTES]);
    let matches_pbkdf2 = pbkdf2(salt, password) == stored;
    if !ctx.has_secret() {
        return matches_pbkdf2;
    }
    let (cost, salt) = cost_and_salt(stored).unwrap_or((COST, [0; SALT_BYTES]));
    bcrypt(cost, &salt, password).as_bytes() == stored || matches_pbkdf2
}

fn pbkdf2(salt: &[u8], password: &str) -> Vec<u8> {
    let key = pbkdf2::pbkdf2_hmac_array::<Sha256, 32>(password.as_bytes(), salt, ROUNDS);
    [salt, &key].concat()
}

/// Returns `None` if this is not a bcrypt hash.
fn cost_and_salt(stored: &[u8]) -> Option<(u32, [u8; SALT_BYTES])> {
    let stored = std::str::from_utf8(stored).ok()?;
    let cost = stored.strip_prefix("$2a$")?.get(..2)?.parse().ok().filter(|cost| *cost < 32)?;
    let salt = BASE64.decode(stored.get(HEAD_BYTES..HEAD_BYTES + SALT_LETTERS)?).ok()?;
    Some((cost, salt.try_into().ok()?))
}

/// Returns the prefix (such as `$2a$10$`), the salt, and the hash of the first 72 bytes of the zero-terminated
/// password.
fn bcrypt(cost: u32, salt: &[u8; SALT_BYTES], password: &str) -> String {
    const TEXT: [u32; 6] = [0x4f72_7068, 0x6561_6e42, 0x6568_6f6c, 0x6465_7253, 0x6372_7944, 0x6f75_6274];
    const HASH_BYTES: usize = 23;
    let key = [password.as_bytes(), &[0]].concat();
    let mut state = Blowfish::bc_init_state();
    state.salted_expand_key(salt, &key);
    for _ in 0..1_u32 << cost {
        state.bc_expand_key(&key);
        state.bc_expand_key(salt);
    }
    let (pairs, _) = TEXT.as_chunks::<2>();
    let hash = pairs.iter().flat_map(|pair| (0..64).fold(*pair, |pair, _| state.bc_encrypt(pair)));
    let hash: Vec<u8> = hash.flat_map(u32::to_be_bytes).take(HASH_BYTES).collect();
    format!("$2a${cost:02}${}{}", BASE64.encode(salt), BASE64.encode(hash))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected hashes come from Go's bcrypt, which etcd uses.
    #[test]
    fn bcrypt_matches_etcd() {
        let longest = "0123456789".repeat(7) + "ab";
        for (password, stored) in [
            ("a secret", "$2a$10$oHw6rd5E5dmBi0ePKnCf1.FJNoTIgznPiWLk0.eagIZrd9SGGZtpK"),
            ("", "$2a$10$f/Ny80vEMCXtFXY1/F9RPusldSgGumWqmxhB.zfiD590CF9WA1iJC"),
            (&longest, "$2a$10$QX4aMzNl19SrdIsqN1cpQewjeIWpnSBoo12XTZckbuud5/lJf5y06"),
        ] {
            let (cost, salt) = cost_and_salt(stored.as_bytes()).unwrap();
            assert_eq!(bcrypt(cost, &salt, password), stored);
        }
    }

    #[test]
    fn malformed_bcrypt_hashes_are_rejected() {
        for stored in
            ["", "$2a$", "$2a$10$short", "$2a$99$oHw6rd5E5dmBi0ePKnCf1.FJ", "$2a$10$oHw6rd5E5dmBi0ePKnC\u{e9}1.FJ"]
        {
            assert_eq!(cost_and_salt(stored.as_bytes()), None, "{stored}");
        }
    }
}
