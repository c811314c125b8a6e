//! Authentication and authorization. `users.rs` has the calls that manage users and roles.
//!
//! | key in the store | value |
//! |---|---|
//! | `u` name | `User` |
//! | `r` name | `Role`, with its permissions |
//! | `s` | the auth revision, and the secret from which tokens are derived |
//! | `e` claim | the extended expiry time of a token that was used after it was issued |

mod password;
pub mod token;
pub mod users;

use prost::Message as _;
use raftlet_machine::ArchivedRequest;
use raftlet_machine::guest::{Context, StoreView};

use crate::errors::{self, Failure};
use crate::history::Meta;
use crate::keys::Keys;
use crate::proto::pb::{self, PermissionType};
use crate::service;
use token::Token;

/// The user and the role that have all permissions.
const ROOT: &str = "root";

/// gRPC clients send their token as `token`, the gateway's as `authorization`.
pub const TOKEN_HEADERS: [&str; 2] = ["token", "authorization"];

/// The caller's identity.
pub enum Caller {
    /// Authentication is disabled, or the module itself sent the request.
    Unrestricted,
    /// The caller sent no token.
    Anonymous,
    /// The caller's token is invalid or has expired.
    InvalidToken,
    User {
        name: String,
        user: Option<pb::User>,
        permissions: Vec<pb::Permission>,
        /// The token's claim, if this use must be recorded.
        used: Option<String>,
    },
}

fn load_user(store: &StoreView, name: &str) -> Option<pb::User> {
    store.get(&[b"u", name.as_bytes()].concat()).map(|bytes| pb::User::decode(&*bytes).expect("it was written here"))
}

fn load_role(store: &StoreView, name: &str) -> Option<pb::Role> {
    store.get(&[b"r", name.as_bytes()].concat()).map(|bytes| pb::Role::decode(&*bytes).expect("it was written here"))
}

impl Caller {
    pub fn of(ctx: &Context, request: &ArchivedRequest, store: &StoreView, meta: &Meta) -> Caller {
        if !meta.auth || service::is_operator(ctx, request) {
            return Caller::Unrestricted;
        }
        if let Some(name) = token::subscriber(request) {
            return Caller::user(store, name);
        }
        let token = TOKEN_HEADERS.iter().find_map(|name| std::str::from_utf8(request.header(name)?).ok());
        if let Some(token) = token.and_then(|token| Token::read(ctx, store, token.trim_start_matches("Bearer "))) {
            let claim = token.claim_to_record(ctx).map(str::to_owned);
            let mut caller = Caller::user(store, token.name);
            if let Caller::User { used, .. } = &mut caller {
                *used = claim;
            }
            return caller;
        }
        // A certificate or a token of the host's names a user, too.
        match (request.caller().map(str::to_owned), token) {
            (Some(name), _) => Caller::user(store, name),
            (None, Some(_)) => Caller::InvalidToken,
            (None, None) => Caller::Anonymous,
        }
    }

    fn user(store: &StoreView, name: String) -> Caller {
        let user = load_user(store, &name);
        let roles = user.iter().flat_map(|user| &user.roles).filter_map(|role| load_role(store, role));
        let permissions = roles.flat_map(|role| role.key_permission).collect();
        Caller::User { name, user, permissions, used: None }
    }

    pub fn may_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Failure> {
        self.may(PermissionType::Read, key, range_end)
    }

    pub fn may_write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Failure> {
        self.may(PermissionType::Write, key, range_end)
    }

    fn may(&self, required: PermissionType, key: &[u8], range_end: &[u8]) -> Result<(), Failure> {
        match self {
            Caller::Unrestricted => Ok(()),
            Caller::Anonymous => Err(errors::USER_EMPTY),
            Caller::InvalidToken => Err(errors::INVALID_TOKEN),
            Caller::User { permissions, .. } => {
                let matching =
                    permissions.iter().filter(|one| [required, PermissionType::Readwrite].contains(&one.perm_type()));
                let granted = matching.map(|one| Keys::of(&one.key, &one.range_end)).collect();
                let is_granted = self.has_root_permissions() || covers(granted, &Keys::of(key, range_end));
                if is_granted { Ok(()) } else { Err(errors::PERMISSION_DENIED) }
            }
        }
    }

    /// Returns whether the caller has root's permissions.
    pub fn has_root_permissions(&self) -> bool {
        match self {
            Caller::Unrestricted => true,
            Caller::Anonymous | Caller::InvalidToken | Caller::User { user: None, .. } => false,
            Caller::User { user: Some(user), .. } => user.roles.iter().any(|role| role == ROOT),
        }
    }

    pub fn ensure_admin(&self) -> Result<(), Failure> {
        match self {
            _ if self.has_root_permissions() => Ok(()),
            Caller::Anonymous => Err(errors::USER_EMPTY),
            Caller::InvalidToken => Err(errors::INVALID_TOKEN),
            Caller::User { user: None, .. } => Err(errors::USER_NOT_FOUND),
            _ => Err(errors::PERMISSION_DENIED),
        }
    }

    pub fn ensure_authenticated(&self) -> Result<(), Failure> {
        match self {
            Caller::Anonymous => Err(errors::USER_EMPTY),
            Caller::InvalidToken => Err(errors::INVALID_TOKEN),
            _ => Ok(()),
        }
    }

    pub fn ensure_valid_token(&self) -> Result<(), Failure> {
        if matches!(self, Caller::InvalidToken) { Err(errors::INVALID_TOKEN) } else { Ok(()) }
    }

    /// Returns the token's claim, if this use must be recorded.
    pub fn used(&self) -> Option<&str> {
        if let Caller::User { used, .. } = self { used.as_deref() } else { None }
    }

    /// The user's name, or empty if there is no user.
    pub fn name(&self) -> &str {
        if let Caller::User { name, .. } = self { name } else { "" }
    }
}

/// Returns whether the granted ranges together cover the wanted keys.
fn covers(mut granted: Vec<Keys>, wanted: &Keys) -> bool {
    // One that ends before it begins has no keys, but etcd looks where it begins.
    let Some(end) = wanted.end.as_ref().filter(|end| end.is_empty() || **end > wanted.start) else {
        return granted.iter().any(|keys| keys.contains(&wanted.start));
    };
    granted.sort_by(|a, b| a.start.cmp(&b.start));
    let mut reached = wanted.start.clone();
    for keys in granted {
        if keys.start > reached {
            return false;
        }
        // A single key's range ends with the next possible key.
        let next = keys.end.unwrap_or_else(|| [&*keys.start, &[0]].concat());
        if next.is_empty() || !end.is_empty() && next >= *end {
            return true;
        }
        reached = reached.max(next);
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_ranges_combine_to_cover_request() {
        let keys = |start: &str, end: &str| Keys::of(start.as_bytes(), end.as_bytes());
        let granted = || vec![keys("c", "e"), keys("a", "c"), keys("x", "")];
        assert!(covers(granted(), &keys("a", "e")));
        assert!(covers(granted(), &keys("b", "d")));
        assert!(covers(granted(), &keys("x", "")));
        assert!(covers(granted(), &keys("x", "x\0")));
        assert!(!covers(granted(), &keys("a", "f")));
        assert!(!covers(granted(), &keys("a", "\0")));
        assert!(!covers(granted(), &keys("w", "")));
        assert!(covers(granted(), &keys("d", "a")) && !covers(granted(), &keys("w", "a")));
        assert!(covers(vec![keys("a", "\0")], &keys("b", "\0")));
    }
}
