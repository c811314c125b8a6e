//! Authentication on both ports. A caller is identified by a token, sent as a bearer token (RFC 6750) or as a basic
//! authentication password (RFC 7617), or else by the connection's client certificate. `authorization.rs` and
//! `host/admin/src/operation.rs` decide what the caller may do.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use hyper::header::{AUTHORIZATION, HeaderMap};
use raftlet_program::{Access, Caller, Credential, Scope};

use crate::auth::client_certificate::CertificateCredentials;
use crate::auth::host_name::ConfirmedName;
use crate::listener::tls::Certificates;
use crate::problem::Problem;

/// The prefix of every cluster token.
pub const TOKEN_PREFIX: &str = "raftlet_";
/// Delay before the response to an invalid credential, to slow down guessing.
const FAILURE_DELAY: Duration = Duration::from_secs(1);

/// Looks up the caller that a credential belongs to.
type Lookup = Box<dyn Fn(&Credential) -> Option<Caller> + Send + Sync>;

/// Tells whether a token with this credential was revoked.
type Revocations = Box<dyn Fn(&Credential) -> bool + Send + Sync>;

/// A port's TLS configuration and its way to identify callers. The default admits everybody, without TLS.
#[derive(Default)]
pub struct Authenticator {
    /// `None` if the port doesn't use TLS.
    pub(crate) certificates: Option<Certificates>,
    /// Anonymous callers are rejected, except by public modules.
    requires_credentials: bool,
    known: Option<Lookup>,
    was_revoked: Option<Revocations>,
    failures: Failures,
}

/// Counts and logs failed authentication attempts.
#[derive(Default)]
struct Failures {
    count: AtomicU64,
    /// The Unix time, in seconds, of the last log message.
    logged_at: AtomicU64,
}

/// The other end of a connection.
#[derive(Debug, Clone)]
pub(crate) struct Peer {
    pub(crate) address: SocketAddr,
    pub(crate) certificate: Option<Arc<CertificateCredentials>>,
    pub(crate) confirmed: ConfirmedName,
}

impl Peer {
    pub(crate) fn new(address: SocketAddr, certificate: Option<Arc<CertificateCredentials>>) -> Peer {
        Peer { address, certificate, confirmed: ConfirmedName::default() }
    }
}

/// The result of authentication: a caller with its credential, or an anonymous client.
#[derive(Debug, Clone)]
pub(crate) struct Identity(Option<Arc<KnownCaller>>);

#[derive(Debug)]
struct KnownCaller {
    credential: Credential,
    /// As its token describes it.
    caller: Caller,
    /// If the token is for any name: the same with the name in its certificate, and that certificate.
    renamed: Option<(Caller, Arc<CertificateCredentials>)>,
}

impl Identity {
    /// Returns `None` for an anonymous client.
    pub(crate) fn caller(&self) -> Option<&Caller> {
        self.0.as_ref().map(|known| known.renamed.as_ref().map_or(&known.caller, |(caller, _)| caller))
    }
}

impl Authenticator {
    pub fn new(
        certificates: Option<Certificates>,
        requires_credentials: bool,
        known: impl Fn(&Credential) -> Option<Caller> + Send + Sync + 'static,
    ) -> Authenticator {
        Authenticator {
            certificates,
            requires_credentials,
            known: Some(Box::new(known)),
            was_revoked: None,
            failures: Failures::default(),
        }
    }

    /// Keeps a certificate whose own token was revoked from using a token for any name.
    pub fn with_revocations(self, was_revoked: impl Fn(&Credential) -> bool + Send + Sync + 'static) -> Authenticator {
        Authenticator { was_revoked: Some(Box::new(was_revoked)), ..self }
    }

    /// Identifies the sender of a request. If `is_public`, a sender without a valid credential is admitted anonymously.
    pub(crate) async fn authenticate(
        &self,
        headers: &HeaderMap,
        peer: &Peer,
        is_public: bool,
    ) -> Result<Identity, Problem> {
        let token = token(headers);
        let identify = || match &token {
            Some(token) => self.identify(*blake3::hash(token.as_bytes()).as_bytes()).map(Arc::new),
            None => peer.certificate.as_ref().and_then(|presented| self.identify_certificate(presented)),
        };
        let known = identify();
        if known.is_some() || is_public {
            return Ok(Identity(known));
        }
        // An `Authorization` header without a cluster token may be meant for a module.
        let has_credential = token.is_some() || peer.certificate.is_some();
        let is_cluster_token = token.as_ref().is_some_and(|token| token.starts_with(TOKEN_PREFIX));
        if is_cluster_token || self.requires_credentials && has_credential {
            self.failures.record(peer.address);
            tokio::time::sleep(FAILURE_DELAY).await;
            // A node that lags or has just restarted may have applied the token's entry meanwhile.
            if let known @ Some(_) = identify() {
                return Ok(Identity(known));
            }
            let is_blocked = token.is_none()
                && peer.certificate.as_deref().is_some_and(|presented| self.most_specific_token(presented).is_some());
            return Err(Problem::unauthorized(if is_blocked {
                "a token for this client certificate, its name or its nearest CA was revoked, so a token for all names (`*`) \
                 doesn't apply to it; an operator can create such a token again with `raftlet token create`"
            } else {
                "the token or client certificate is not valid for this cluster; it may have been revoked, or have expired"
            }));
        }
        let anonymous = Identity(None);
        self.check(&anonymous, is_public).map(|()| anonymous)
    }

    /// Checks that an earlier authentication is still valid.
    ///
    /// # Errors
    /// The caller must end the stream or connection with this problem.
    pub(crate) fn check(&self, identity: &Identity, is_public: bool) -> Result<(), Problem> {
        match identity.0.as_deref() {
            Some(known) if self.is_valid(known) => Ok(()),
            Some(_) => Err(Problem::unauthorized("the token or client certificate has been revoked")),
            None if is_public || !self.requires_credentials => Ok(()),
            None => Err(Problem::unauthorized(
                "authentication is required; send a token in the header `Authorization: Bearer raftlet_...`",
            )),
        }
    }

    fn is_valid(&self, known: &KnownCaller) -> bool {
        let current = match &known.renamed {
            // The certificate may have got a token of its own, or may be barred.
            Some((_, presented)) => self.token_of(presented),
            None => self.identify(known.credential),
        };
        // Compares the caller too, because the same certificate may have been registered again with other permissions.
        current.is_some_and(|current| (current.credential, &current.caller) == (known.credential, &known.caller))
    }

    fn identify(&self, credential: Credential) -> Option<KnownCaller> {
        Some(KnownCaller { credential, caller: self.caller(&credential)?, renamed: None })
    }

    /// The most specific token that matches the certificate.
    fn most_specific_token(&self, presented: &CertificateCredentials) -> Option<KnownCaller> {
        presented.credentials.iter().find_map(|credential| self.identify(*credential))
    }

    /// The same, unless it is for any name and a more specific one was revoked.
    fn token_of(&self, presented: &CertificateCredentials) -> Option<KnownCaller> {
        let known = self.most_specific_token(presented)?;
        let mut more_specific = presented.credentials.iter().take_while(|credential| **credential != known.credential);
        let is_blocked = presented.caller_name(&known.credential).is_some()
            && self.was_revoked.as_ref().is_some_and(|was_revoked| more_specific.any(was_revoked));
        (!is_blocked).then_some(known)
    }

    fn identify_certificate(&self, presented: &Arc<CertificateCredentials>) -> Option<Arc<KnownCaller>> {
        let known = self.token_of(presented)?;
        self.certificates.as_ref()?.clients.record_use(presented, known.credential, &known.caller);
        let rename = |name: &str| (Caller { name: name.into(), ..known.caller.clone() }, presented.clone());
        Some(Arc::new(KnownCaller { renamed: presented.caller_name(&known.credential).map(rename), ..known }))
    }

    /// The scope of a caller that its client certificate identifies.
    pub(crate) fn scope_of_certificate(&self, headers: &HeaderMap, peer: &Peer) -> Option<Scope> {
        let presented = peer.certificate.as_deref().filter(|_| token(headers).is_none())?;
        self.token_of(presented).map(|known| known.caller.path)
    }

    fn caller(&self, credential: &Credential) -> Option<Caller> {
        self.known.as_ref().and_then(|known| known(credential))
    }

    /// Authenticates a request to the admin port, which requires the role `admin`.
    pub(crate) async fn authenticate_operator(&self, headers: &HeaderMap, peer: &Peer) -> Result<Identity, Problem> {
        let identity = self.authenticate(headers, peer, false).await?;
        match identity.caller() {
            Some(Caller { name, access, .. }) if *access < Access::Admin => Err(Problem::not_allowed(format!(
                "the admin port requires the role admin, but the token {name:?} has the role {}",
                access.name()
            ))),
            _ => Ok(identity),
        }
    }
}

impl Failures {
    /// Counts a failure, and logs at most one per second.
    fn record(&self, address: SocketAddr) {
        let count = self.count.fetch_add(1, Relaxed) + 1;
        let second = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        if self.logged_at.swap(second, Relaxed) != second {
            tracing::warn!("rejected {address}: invalid token or client certificate (failures so far: {count})");
        }
    }
}

/// The bearer token or basic authentication password in `Authorization`.
fn token(headers: &HeaderMap) -> Option<String> {
    let (scheme, rest) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
    let rest = rest.trim();
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(rest.to_owned());
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let pair = String::from_utf8(STANDARD.decode(rest).ok()?).ok()?;
    pair.split_once(':').map(|(_, password)| password.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn token_applied_during_failure_delay_is_accepted() {
        let applied_at = tokio::time::Instant::now() + FAILURE_DELAY / 2;
        let caller = Caller::new("new", Access::Read, "/").ok();
        let known = move |_: &Credential| caller.clone().filter(|_| tokio::time::Instant::now() >= applied_at);
        let headers = HeaderMap::from_iter([(AUTHORIZATION, "Bearer raftlet_new".parse().unwrap())]);
        let peer = Peer::new(([127, 0, 0, 1], 1).into(), None);
        let identity = Authenticator::new(None, true, known).authenticate(&headers, &peer, false).await;
        assert!(identity.is_ok_and(|identity| identity.caller().is_some()));
    }
}
