//! Access tokens. They are replicated, so a token works on every node and is revoked everywhere by one entry. The state
//! holds only the hash of each credential.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use raftlet_program::Rejection;
use raftlet_program::{Caller, Credential, Feature};
use serde::{Deserialize, Serialize};

use crate::{Change, ClusterState};

const TOKENS_MAX: usize = 10_000;
/// How long a revoked token is remembered: ten years, which few certificates outlive.
const REVOKED_RETENTION_MS: u64 = 3_653 * 24 * 3_600_000;

/// All tokens, by the hash of their credential. Cloning is cheap.
pub type Tokens = Arc<BTreeMap<Credential, Token>>;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    pub caller: Caller,
    /// Milliseconds since the Unix epoch, as `used_ms`.
    pub created_ms: u64,
    /// When it was last used, accurate to a few minutes.
    pub used_ms: Option<u64>,
}

/// The payload of [`raftlet_entry::Kind::ChangeTokens`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TokenChange {
    Create(Credential, Caller),
    /// Revokes the token with this name.
    Revoke(String),
    /// Updates the time of last use of some tokens.
    Used(Vec<(Credential, u64)>),
    /// Revokes a node's invitation: its id and its expiry time.
    RevokeInvitation(u64, u64),
    /// Like `Create`, with groups. Requires feature level 3.
    CreateInGroups(Credential, Caller, BTreeSet<String>),
}

impl TokenChange {
    pub fn create(credential: Credential, caller: Caller) -> TokenChange {
        match caller.groups.is_empty() {
            true => TokenChange::Create(credential, caller),
            false => TokenChange::CreateInGroups(credential, caller.clone(), caller.groups),
        }
    }

    pub fn to_bytes(&self) -> Bytes {
        postcard::to_allocvec(self).expect("numbers and text can be encoded").into()
    }

    /// Returns None if the bytes are not a valid token change.
    pub fn read(bytes: &[u8]) -> Option<TokenChange> {
        postcard::from_bytes(bytes).ok()
    }

    /// # Errors
    /// The change was rejected, and nothing has changed.
    pub(crate) fn apply(
        self,
        tokens: &mut Tokens,
        revoked: &mut Arc<BTreeMap<u64, u64>>,
        (now_ms, level): (u64, u32),
    ) -> Result<Change, Rejection> {
        let message = match self {
            TokenChange::Create(credential, caller) => {
                let name = caller.name.clone();
                if tokens.values().any(|token| token.caller.name == name) {
                    return Err(format!(
                        "a token named {name:?} already exists; revoke it first, or choose another name"
                    )
                    .into());
                }
                if tokens.len() >= TOKENS_MAX || tokens.contains_key(&credential) {
                    return Err(format!(
                        "another token already has this credential, or the cluster has too many tokens ({} of \
                         {TOKENS_MAX}); revoke one first",
                        tokens.len()
                    )
                    .into());
                }
                let token = Token { caller, created_ms: now_ms, used_ms: None };
                Arc::make_mut(tokens).insert(credential, token);
                format!("the token {name:?} is valid")
            }
            TokenChange::Revoke(name) => {
                let credential = tokens.iter().find(|(_, token)| token.caller.name == name);
                let credential =
                    *credential.ok_or_else(|| format!("there is no token {name:?}; see `raftlet token list`"))?.0;
                Arc::make_mut(tokens).remove(&credential);
                if Feature::CertificateIssuers.is_enabled_at(level) {
                    record_revocation(
                        revoked,
                        revocation_id(&credential),
                        now_ms.saturating_add(REVOKED_RETENTION_MS),
                        now_ms,
                    );
                }
                format!("the token {name:?} is revoked")
            }
            TokenChange::Used(uses) => {
                for (credential, ms) in uses {
                    if let Some(token) = Arc::make_mut(tokens).get_mut(&credential) {
                        token.used_ms = token.used_ms.max(Some(ms));
                    }
                }
                "tokens were used".into()
            }
            TokenChange::RevokeInvitation(id, expires_ms) => {
                record_revocation(revoked, id, expires_ms, now_ms);
                "the invitation is revoked".into()
            }
            TokenChange::CreateInGroups(credential, caller, groups) => {
                return TokenChange::Create(credential, Caller { groups, ..caller }).apply(
                    tokens,
                    revoked,
                    (now_ms, level),
                );
            }
        };
        Ok(Change { message, ..Change::default() })
    }
}

fn record_revocation(revoked: &mut Arc<BTreeMap<u64, u64>>, id: u64, expires_ms: u64, now_ms: u64) {
    let revoked = Arc::make_mut(revoked);
    revoked.retain(|_, expires_ms| *expires_ms >= now_ms);
    revoked.insert(id, expires_ms);
}

fn revocation_id(credential: &Credential) -> u64 {
    u64::from_le_bytes(*credential.first_chunk().expect("it has 32 bytes"))
}

impl ClusterState {
    /// Whether a token with this credential was ever revoked at feature level 4 or higher.
    pub fn was_revoked(&self, credential: &Credential) -> bool {
        self.revoked.contains_key(&revocation_id(credential))
    }
}

#[cfg(test)]
mod tests {
    use raftlet_program::Access;

    use super::*;

    #[test]
    fn token_is_created_used_and_revoked() {
        let (mut tokens, mut revoked) = (Tokens::default(), Arc::default());
        let caller = |name: &str| Caller::new(name, Access::Read, "/").unwrap();
        let create = |name: &str, credential| TokenChange::Create([credential; 32], caller(name));
        create("a", 1).apply(&mut tokens, &mut revoked, (5, 3)).unwrap();
        assert!(create("a", 2).apply(&mut tokens, &mut revoked, (5, 3)).unwrap_err().to_string().contains("already"));
        assert!(create("b", 1).apply(&mut tokens, &mut revoked, (5, 3)).is_err());
        TokenChange::Used(vec![([1; 32], 9), ([3; 32], 9)]).apply(&mut tokens, &mut revoked, (10, 3)).unwrap();
        TokenChange::Used(vec![([1; 32], 7)]).apply(&mut tokens, &mut revoked, (10, 3)).unwrap();
        assert_eq!(tokens[&[1; 32]], Token { caller: caller("a"), created_ms: 5, used_ms: Some(9) });
        assert!(TokenChange::Revoke("b".into()).apply(&mut tokens, &mut revoked, (10, 3)).is_err());
        TokenChange::Revoke("a".into()).apply(&mut tokens, &mut revoked, (10, 3)).unwrap();
        assert!(tokens.is_empty());
        TokenChange::RevokeInvitation(1, 20).apply(&mut tokens, &mut revoked, (10, 3)).unwrap();
        TokenChange::RevokeInvitation(2, 50).apply(&mut tokens, &mut revoked, (30, 3)).unwrap();
        assert_eq!(*revoked, BTreeMap::from([(2, 50)]), "the first has ended by itself");
        let change = create("a", 1);
        assert_eq!(TokenChange::read(&change.to_bytes()), Some(change));
        assert_eq!(TokenChange::read(b""), None);
    }

    #[test]
    fn token_groups_survive_replication() {
        let (mut tokens, mut revoked) = (Tokens::default(), Arc::default());
        let caller = Caller::new("ann", Access::Write, "/").unwrap();
        let in_groups = caller.clone().in_groups(["staff".into()].into()).unwrap();
        assert_eq!(TokenChange::create([1; 32], caller.clone()), TokenChange::Create([1; 32], caller));
        let change = TokenChange::read(&TokenChange::create([1; 32], in_groups.clone()).to_bytes()).unwrap();
        change.apply(&mut tokens, &mut revoked, (5, 3)).unwrap();
        assert_eq!(tokens[&[1; 32]].caller, in_groups);
    }
}
