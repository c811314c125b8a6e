//! Encrypts recorded responses that may contain credentials, because idempotency records are in every snapshot and backup. The key is
//! derived from the module's, which no backup contains. All replicas must produce the same bytes, so the nonce is a keyed hash of the
//! plaintext: ChaCha20-Poly1305 with a synthetic nonce.

use chacha20poly1305::aead::Aead as _;
use chacha20poly1305::{ChaCha20Poly1305, KeyInit as _};
use memchr::memmem;
use raftlet_contract::{ArchivedHeader, ArchivedReply, SESSION_TOKEN_PREFIX};
use raftlet_program::Secret;

const NONCE_BYTES: usize = 12;
/// The nonce and the authentication tag.
pub(super) const OVERHEAD_BYTES: usize = NONCE_BYTES + 16;

/// Whether a response issues a credential, or says that it must not be stored (as RFC 6749 §5.1 requires of responses with tokens). This
/// decides replicated bytes: a change needs a new feature level.
pub(super) fn is_sensitive(reply: &ArchivedReply) -> bool {
    let has = |bytes: &[u8], text: &str| memmem::find(bytes, text.as_bytes()).is_some();
    let is_sensitive = |header: &ArchivedHeader| {
        let is = |name: &str| header.name.eq_ignore_ascii_case(name);
        is("set-cookie")
            || is("authorization")
            || is("cache-control") && has(&header.value.to_ascii_lowercase(), "no-store")
            || has(&header.value, SESSION_TOKEN_PREFIX)
    };
    reply.headers.iter().any(is_sensitive) || has(&reply.body, SESSION_TOKEN_PREFIX)
}

pub(super) fn seal(module_key: &Secret, plain: &[u8]) -> Vec<u8> {
    let nonce = &module_key.derive(&[b"idempotency nonce", plain]).0[..NONCE_BYTES];
    let encrypted = cipher(module_key).encrypt(nonce.into(), plain).expect("a response is shorter than 256 GiB");
    [nonce, &encrypted].concat()
}

/// Returns None if the bytes were encrypted with another key.
pub(super) fn open(module_key: &Secret, sealed: &[u8]) -> Option<Vec<u8>> {
    let (nonce, encrypted) = sealed.split_at_checked(NONCE_BYTES)?;
    cipher(module_key).decrypt(nonce.into(), encrypted).ok()
}

fn cipher(module_key: &Secret) -> ChaCha20Poly1305 {
    ChaCha20Poly1305::new(&module_key.derive(&[b"idempotency key"]).0.into())
}
