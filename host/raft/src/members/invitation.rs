//! Invitations: single-use join tokens.
//!
//! An invitation is authenticated with the cluster key, so any member can create and verify one without storing it. It
//! has an expiry time, and the membership records which node has used it (`change.rs`).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};

use crate::members::secret::Key;
use crate::network::tls::Authority;
use raftlet_entry::NodeId;
use raftlet_program::Rejection;

/// Makes an invitation recognizable, and keeps it from starting with a dash like a flag.
const PREFIX: &str = "raftlet-invite-";
/// Length of the MAC at its end, a truncated keyed BLAKE3 hash.
const MAC_BYTES: usize = 16;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Random.
    pub id: u64,
    pub cluster: u64,
    /// The hash of the cluster's CA certificate, with which the new node authenticates the members.
    pub authority: Authority,
    /// Peer addresses of members, `host:port`.
    pub members: Vec<String>,
    /// Milliseconds since the Unix epoch.
    pub expires_ms: u64,
    /// The new node stays a learner.
    pub is_learner: bool,
    /// The voter that the new node replaces.
    pub replaces: Option<NodeId>,
}

impl Invitation {
    pub fn seal(&self, key: &Key) -> String {
        let mut bytes = postcard::to_allocvec(self).expect("numbers and text can be encoded");
        let mac = blake3::keyed_hash(key, &bytes);
        bytes.extend(&mac.as_bytes()[..MAC_BYTES]);
        PREFIX.to_owned() + &URL_SAFE_NO_PAD.encode(bytes)
    }

    /// Parses an invitation without verifying it, for the invited node, which doesn't have the key yet.
    ///
    /// # Errors
    /// The text is not an invitation.
    pub fn read(text: &str) -> Result<Invitation, Rejection> {
        parts(text).map(|(invitation, ..)| invitation).map_err(Into::into)
    }

    /// Parses and verifies an invitation.
    ///
    /// # Errors
    /// The invitation is malformed, was not created with this key, or has expired.
    pub fn open(text: &str, key: &Key, now_ms: u64) -> Result<Invitation, Rejection> {
        let (invitation, bytes, mac) = parts(text)?;
        // `blake3::Hash` compares in constant time. The MAC is truncated, so pad it with the expected second half.
        let mut padded_mac = *blake3::keyed_hash(key, &bytes).as_bytes();
        let expected = blake3::Hash::from_bytes(padded_mac);
        padded_mac[..MAC_BYTES].copy_from_slice(&mac);
        if blake3::Hash::from_bytes(padded_mac) != expected {
            return Err("this invitation was not issued by this cluster, or its key has been rotated since".into());
        }
        if invitation.expires_ms < now_ms {
            return Err("this invitation has expired; create a new one with `raftlet node invite`".into());
        }
        Ok(invitation)
    }
}

fn parts(text: &str) -> Result<(Invitation, Vec<u8>, Vec<u8>), String> {
    let none = || "invalid invitation; create one with `raftlet node invite` on a member".to_string();
    let bytes = text.trim().strip_prefix(PREFIX).ok_or_else(none)?;
    let mut bytes = URL_SAFE_NO_PAD.decode(bytes).map_err(|_| none())?;
    let mac = bytes.split_off(bytes.len().checked_sub(MAC_BYTES).ok_or_else(none)?);
    let invitation = postcard::from_bytes(&bytes).map_err(|_| none())?;
    Ok((invitation, bytes, mac))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_authentic_unexpired_invitation_is_accepted() {
        let invitation = Invitation {
            id: 7,
            cluster: 9,
            authority: [3; 32],
            members: vec!["10.0.0.1:9080".into()],
            expires_ms: 1_000,
            is_learner: false,
            replaces: Some(3),
        };
        let key = [5; 32];
        let text = invitation.seal(&key);
        assert_eq!(Invitation::read(&text).as_ref(), Ok(&invitation));
        assert_eq!(Invitation::open(&text, &key, 1_000).as_ref(), Ok(&invitation));
        assert!(Invitation::open(&text, &key, 1_001).unwrap_err().to_string().contains("expired"));
        assert!(Invitation::open(&text, &[6; 32], 0).unwrap_err().to_string().contains("not issued by this cluster"));
        for at in 0..text.len() {
            let mut forged = text.clone().into_bytes();
            forged[at] = if forged[at] == b'A' { b'B' } else { b'A' };
            assert!(Invitation::open(&String::from_utf8(forged).unwrap(), &key, 0).is_err(), "byte {at}");
        }
        for none in ["", "x", "=", "hello world"] {
            assert!(Invitation::read(none).is_err());
        }
    }
}
