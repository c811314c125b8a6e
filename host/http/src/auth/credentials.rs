//! Removes credentials from the headers that a module gets. A command's headers are stored in the Raft log of every node, and modules may
//! belong to different tenants.
//!
//! - A cluster token is removed, valid or not. The module gets the caller's name instead (`requests/module_request.rs`).
//! - A login session, as a cookie or as a bearer token, is replaced by its id ([`SESSION`]), which is useless without the signature. Both
//!   consist of an id and a signature, 32 hexadecimal digits each; see [`SESSION`] and [`SESSION_TOKEN_PREFIX`].
//! - An idempotency key that contains either is rejected (`requests/request.rs`), because retries must have the same key on every node.
//!
//! Header values are handled as bytes, and a credential is also found in a malformed header.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use memchr::memmem;
use raftlet_contract::{FORWARDED_HEADERS, Header, SESSION, SESSION_TOKEN_PREFIX};

use crate::api::{Api, Signer};
use crate::auth::authentication::TOKEN_PREFIX;

const REDACTED: &[u8] = b"\"redacted\"";
const SESSION_PART_DIGITS: usize = 32;
/// The names under which the SDKs issue session cookies.
const COOKIE_NAMES: [&str; 3] = ["__Host-session", "__Secure-session", "session"];
/// The name under which a bearer session is signed.
const BEARER: &str = "bearer";
/// What follows [`TOKEN_PREFIX`] in the shortest token: 32 bytes in base64.
const TOKEN_CHARS_MIN: usize = 43;
/// Each check computes a few hashes per module. Further values that look like sessions are removed unchecked.
const CHECKS_MAX: usize = 16;

/// Whether [`strip`] may change this header.
pub(crate) fn may_contain_credentials(name: &str, value: &[u8]) -> bool {
    !FORWARDED_HEADERS.contains(&name) || has_token(value)
}

/// Removes the credentials from a request for `path`, and adds the IDs of the sessions that its module has signed.
pub(crate) fn strip(headers: &mut Vec<Header>, path: &str, api: &dyn Api) {
    let mut sessions = Sessions { path, api, ids: Vec::new(), checks: 0 };
    headers.retain_mut(|Header { name, value }| match name.as_str() {
        "cookie" => sessions.remove_from_cookies(value),
        "authorization" | "proxy-authorization" => {
            sessions.record_bearer(value);
            !has_token(value) && !is_cluster_authorization(value)
        }
        _ if !has_token(value) => true,
        // Removing `If-Match` would make a conditional write unconditional.
        standard if FORWARDED_HEADERS.contains(&standard) => {
            *value = REDACTED.into();
            true
        }
        _ => false,
    });
    headers.extend(sessions.ids.into_iter().map(|value| Header { name: SESSION.into(), value }));
}

/// Whether a cluster token or a bearer session is anywhere in the value.
pub(crate) fn has_token(value: &[u8]) -> bool {
    if value.len() <= TOKEN_CHARS_MIN {
        return false;
    }
    let is_followed_by = |prefix: &str, count: usize, is_part: fn(&u8) -> bool| {
        let mut rests = memmem::find_iter(value, prefix).map(|at| &value[at + prefix.len()..]);
        rests.any(|rest| rest.get(..count).is_some_and(|token| token.iter().all(is_part)))
    };
    is_followed_by(TOKEN_PREFIX, TOKEN_CHARS_MIN, |byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
        || is_followed_by(SESSION_TOKEN_PREFIX, 2 * SESSION_PART_DIGITS, u8::is_ascii_hexdigit)
}

/// Whether the value of `Authorization` is meant for the cluster, with any scheme, even if the token is truncated.
fn is_cluster_authorization(value: &[u8]) -> bool {
    let is_token = |word: &[u8]| word.trim_ascii().starts_with(TOKEN_PREFIX.as_bytes()) || has_token(word);
    // As the user name or the password of RFC 7617.
    let is_basic = |word: &[u8]| {
        let unpadded = word.split(|byte| *byte == b'=').next().unwrap_or_default();
        STANDARD_NO_PAD.decode(unpadded).is_ok_and(|pair| pair.split(|byte| *byte == b':').any(is_token))
    };
    value.split(|byte| b" \t,".contains(byte)).any(|word| is_token(word) || is_basic(word))
}

/// The sessions of one request.
struct Sessions<'a> {
    path: &'a str,
    api: &'a dyn Api,
    /// The IDs of the sessions that the request's own module has signed.
    ids: Vec<Vec<u8>>,
    checks: usize,
}

impl Sessions<'_> {
    fn record_bearer(&mut self, value: &[u8]) {
        let Some((scheme, token)) = value.split_at_checked(BEARER.len()) else { return };
        let token = token.trim_ascii().strip_prefix(SESSION_TOKEN_PREFIX.as_bytes());
        if let Some(session) = token.filter(|token| scheme.eq_ignore_ascii_case(BEARER.as_bytes()) && is_session(token))
            && self.checks < CHECKS_MAX
        {
            self.checks += 1;
            if self.signer(BEARER, session) == Some(Signer::Own) {
                self.ids.push(session[..SESSION_PART_DIGITS].to_vec());
            }
        }
    }

    /// Returns false if no cookie is left. Other cookies keep their bytes.
    fn remove_from_cookies(&mut self, value: &mut Vec<u8>) -> bool {
        let cookies = value.split_inclusive(|byte| *byte == b';');
        let remaining: Vec<u8> = cookies.filter(|cookie| !self.is_credential(cookie)).flatten().copied().collect();
        if remaining.len() == value.len() {
            return true;
        }
        let remaining = remaining.trim_ascii();
        *value = remaining.strip_suffix(b";").unwrap_or(remaining).to_vec();
        !value.is_empty()
    }

    /// Whether a token, or a session of any module, is anywhere in the cookie.
    fn is_credential(&mut self, cookie: &[u8]) -> bool {
        let cookie = cookie.strip_suffix(b";").unwrap_or(cookie).trim_ascii();
        let mut found = has_token(cookie);
        let mut at = 0;
        for digits in cookie.split(|byte| !byte.is_ascii_hexdigit()) {
            if let Some(spare) = digits.len().checked_sub(2 * SESSION_PART_DIGITS) {
                let name = name_before(&cookie[..at]);
                // A session inside another cookie's value authenticates nobody: a sibling host could have set that cookie.
                let is_exact = is_session(digits) && cookie.len() == name.len() + 1 + digits.len();
                self.checks += 1;
                // Other hexadecimal digits can be adjacent to the session, such as those of `%22`.
                let mut starts = (0..=spare).filter(|start| [0, 2, spare].contains(start));
                found |= self.checks > CHECKS_MAX
                    || starts.any(|start| self.is_signed(name, &digits[start..][..2 * SESSION_PART_DIGITS], is_exact));
            }
            at += digits.len() + 1;
        }
        found
    }

    /// Whether any module has signed these digits. `is_exact`: the cookie is just this name and these digits.
    fn is_signed(&mut self, name: &str, digits: &[u8], is_exact: bool) -> bool {
        let digits = digits.to_ascii_lowercase();
        let signer = self.signer(name, &digits);
        if signer == Some(Signer::Own) && is_exact && name != BEARER {
            self.ids.push(digits[..SESSION_PART_DIGITS].to_vec());
        }
        signer.is_some() || COOKIE_NAMES.iter().any(|other| *other != name && self.signer(other, &digits).is_some())
    }

    /// `session`: 64 hexadecimal digits.
    fn signer(&self, name: &str, session: &[u8]) -> Option<Signer> {
        let (id, signature) = str::from_utf8(session).ok()?.split_at(SESSION_PART_DIGITS);
        self.api.signer(self.path, &format!("{name}/{id}"), u128::from_str_radix(signature, 16).ok()?)
    }
}

fn is_session(text: &[u8]) -> bool {
    text.len() == 2 * SESSION_PART_DIGITS && text.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// The name of the cookie whose value follows this text.
fn name_before(text: &[u8]) -> &str {
    let name = text.iter().rposition(|byte| *byte == b'=').map_or(&[][..], |end| text[..end].trim_ascii());
    let name = name.rsplit(|byte| !byte.is_ascii_graphic() || *byte == b',').next().unwrap_or_default();
    str::from_utf8(name).unwrap_or_default()
}
