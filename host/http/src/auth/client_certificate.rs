//! Client certificates as credentials. A token can match a certificate in four ways. Each gives a different hash, so
//! the replicated state needn't distinguish them. A connection gets the first token that exists, from the most specific
//! to the least:
//!
//! 1. the certificate itself (pinned), whoever signed it;
//! 2. its name under one issuer, from the CA that signed it up to the root;
//! 3. its name under any CA in `--client-ca`;
//! 4. any name under one issuer. The caller then has the certificate's name instead of the token's. This doesn't apply to
//!    a certificate for which a more specific token was revoked, or revoking would grant access.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use raftlet_program::Rejection;
use raftlet_program::{Caller, Credential};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use crate::auth::client_ca::{ClientCa, IssuerKey, Verified};

/// The contexts for `blake3::derive_key`. Stored tokens depend on them.
const NAME: &str = "raftlet 2026-12-23 name in a client's certificate";
const NAME_AND_ISSUER: &str = "raftlet 2026-12-25 issuer and name of a client's certificate";
/// With an issuer, this stands for every name.
const ANY_NAME: &str = "*";
/// The limit of X.509 for a common name.
const NAME_BYTES_MAX: usize = 64;

/// Which certificates a new token is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CertificateMatch {
    Pinned(Credential),
    /// The name, under this CA.
    Issued(String, IssuerKey),
    /// The name, under any CA in `--client-ca`, as the operator has requested.
    AnyIssuer(String),
    /// Like `AnyIssuer`, but by default: the operator hasn't specified an issuer.
    Name(String),
}

impl CertificateMatch {
    /// Parses the parameters `certificate_name` and `certificate_issuer` of a request, and its body. Returns `None` for
    /// an ordinary token with a secret.
    ///
    /// # Errors
    /// The parameters contradict each other, or the body is not the certificate that they require.
    pub(crate) fn parse(name: Option<String>, issuer: Option<&str>, body: &[u8]) -> Result<Option<Self>, String> {
        let name = name.filter(|name| !name.is_empty());
        Ok(Some(match (name, issuer) {
            (Some(name), None | Some("any")) if name == ANY_NAME => {
                return Err("a token for every certificate name needs --certificate-issuer".into());
            }
            (Some(name), Some("body")) => Self::Issued(name, IssuerKey::from_pem(body)?),
            (Some(name), Some("any")) if body.is_empty() => Self::AnyIssuer(name),
            (Some(_), Some(_)) => {
                return Err(
                    "certificate_issuer must be `body`, with the CA's certificate as the body, or `any`, with no body"
                        .into(),
                );
            }
            (None, Some(_)) => return Err("certificate_issuer needs a certificate_name".into()),
            (_, None) if !body.is_empty() => {
                let certificate = CertificateDer::from_pem_slice(body);
                Self::Pinned(pinned(&certificate.map_err(|e| format!("the certificate is not in PEM format: {e}"))?))
            }
            (Some(name), None) => Self::Name(name),
            (None, None) => return Ok(None),
        }))
    }

    pub fn credential(&self) -> Credential {
        match self {
            Self::Pinned(credential) => *credential,
            Self::Issued(name, issuer) => issued(name, *issuer),
            Self::AnyIssuer(name) | Self::Name(name) => named(name),
        }
    }
}

fn pinned(certificate: &CertificateDer<'_>) -> Credential {
    *blake3::hash(certificate).as_bytes()
}

fn issued(name: &str, issuer: IssuerKey) -> Credential {
    blake3::derive_key(NAME_AND_ISSUER, &[&issuer.0, name.as_bytes()].concat())
}

fn named(name: &str) -> Credential {
    blake3::derive_key(NAME, name.as_bytes())
}

/// The credentials that the certificate of a connection proves.
#[derive(Debug)]
pub(crate) struct CertificateCredentials {
    /// In order of precedence.
    pub(crate) credentials: Vec<Credential>,
    /// The one that is a name without an issuer.
    without_issuer: Option<Credential>,
    /// The certificate's name, and the credentials that are for any name.
    any_name: Option<(String, Vec<Credential>)>,
}

impl CertificateCredentials {
    /// The name that replaces that of the token with this credential, if any.
    pub(crate) fn caller_name(&self, credential: &Credential) -> Option<&str> {
        self.any_name.as_ref().filter(|(_, credentials)| credentials.contains(credential)).map(|(name, _)| &**name)
    }
}

/// A node's view of client certificates. Its listeners share it.
#[derive(Default)]
pub struct ClientCertificates {
    ca: Option<ClientCa>,
    /// Tokens without an issuer that clients have used on this node, and whether the log has a warning about each.
    used_without_issuer: Mutex<BTreeMap<Credential, bool>>,
}

impl ClientCertificates {
    pub fn new(ca: Option<ClientCa>) -> ClientCertificates {
        ClientCertificates { ca, used_without_issuer: Mutex::default() }
    }

    /// The credentials of a certificate chain. The client must have proved that it holds the first certificate's
    /// private key.
    pub(crate) fn presented(&self, chain: &[CertificateDer<'_>]) -> Option<CertificateCredentials> {
        let mut presented =
            CertificateCredentials { credentials: vec![pinned(chain.first()?)], without_issuer: None, any_name: None };
        if let Some(Verified { name, issuers }) = self.ca.as_ref().and_then(|ca| ca.verify(chain)) {
            presented.without_issuer = Some(named(&name));
            let under_issuers = |name: &str| Vec::from_iter(issuers.iter().map(|issuer| issued(name, *issuer)));
            let (by_name, by_any_name) = (under_issuers(&name), under_issuers(ANY_NAME));
            // Modules receive the name as a header.
            let is_text = name.bytes().all(|byte| byte.is_ascii_graphic());
            if name != ANY_NAME {
                presented.credentials.extend(by_name);
            }
            presented.credentials.extend(presented.without_issuer);
            if is_text && (1..=NAME_BYTES_MAX).contains(&name.len()) {
                presented.credentials.extend(&by_any_name);
                presented.any_name = Some((name, by_any_name));
            }
        }
        Some(presented)
    }

    /// Notes that a client was authenticated with this credential.
    pub(crate) fn record_use(&self, presented: &CertificateCredentials, credential: Credential, caller: &Caller) {
        if presented.without_issuer != Some(credential) {
            return;
        }
        let mut used = self.used_without_issuer.lock();
        let has_warned = used.entry(credential).or_default();
        if !*has_warned && self.has_several_cas() {
            *has_warned = true;
            tracing::warn!(
                "the token {:?} has no issuer, so every CA in --client-ca can issue certificates for it; to restrict it to one CA, \
                 revoke it and create it again with --certificate-issuer",
                caller.name
            );
        }
    }

    /// Whether this token is known to accept its name from several CAs. The state has only a hash, so this node recognizes such a token
    /// once a client has used it here, or if the token has the same name as the certificate.
    pub fn trusts_several_cas(&self, credential: &Credential, caller: &Caller) -> bool {
        let is_used = self.used_without_issuer.lock().contains_key(credential);
        (is_used || *credential == named(&caller.name)) && self.has_several_cas()
    }

    /// Whether this token is for all names under a CA in this node's `--client-ca`.
    pub fn is_for_any_name(&self, credential: &Credential) -> bool {
        self.ca.iter().flat_map(ClientCa::keys).any(|issuer| issued(ANY_NAME, issuer) == *credential)
    }

    /// Checks a new token against this node's `--client-ca`. Returns a note for the operator, if there is something to know.
    ///
    /// # Errors
    /// The token would trust several CAs, and the operator hasn't requested that.
    pub fn check(&self, requested: &CertificateMatch) -> Result<Option<&'static str>, Rejection> {
        let keys = self.ca.as_ref().map(ClientCa::keys).unwrap_or_default();
        match requested {
            CertificateMatch::Name(name) if keys.len() > 1 => Err(format!(
                "--client-ca has {} CAs, and each of them could issue a certificate for {name:?}; name the right one with \
                 --certificate-issuer FILE, or accept all of them with --any-issuer",
                keys.len()
            ).into()),
            CertificateMatch::Name(name) | CertificateMatch::AnyIssuer(name) | CertificateMatch::Issued(name, _)
                if name != ANY_NAME && name.contains(ANY_NAME) =>
            {
                Ok(Some("the name is compared literally; only `*` by itself stands for every name"))
            }
            CertificateMatch::Name(_) => Ok(Some(
                "this token also trusts any CA that is added to --client-ca later; --certificate-issuer restricts a token to one CA",
            )),
            CertificateMatch::Issued(_, issuer) if !keys.contains(issuer) => Ok(Some(
                "the issuer is not in this node's --client-ca; the token works only if the issuer, or a CA above it, is there",
            )),
            CertificateMatch::Issued(name, _) if name == ANY_NAME => {
                Ok(Some("every certificate of this CA gets this access, unless it has or had a token of its own"))
            }
            _ => Ok(None),
        }
    }

    fn has_several_cas(&self) -> bool {
        self.ca.as_ref().is_some_and(ClientCa::has_several_keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_credentials_keep_their_meaning() {
        let hex = |requested: CertificateMatch| blake3::Hash::from(requested.credential()).to_hex().to_string();
        assert_eq!(
            hex(CertificateMatch::Name("app".into())),
            "3d3648d3d71bde01c68ebed03ef426d43444beffa850b9f288890cd17c345ab0"
        );
        assert_eq!(
            hex(CertificateMatch::Issued("app".into(), IssuerKey([1; 32]))),
            "e095870138ee5eeac67fa23865b970759d49dc12fc47da452fdb2bfdf8862a81"
        );
    }

    #[test]
    fn parameters_that_contradict_each_other_are_rejected() {
        let parse =
            |name: &str, issuer, body: &str| CertificateMatch::parse(Some(name.into()), issuer, body.as_bytes());
        assert_eq!(parse("", None, ""), Ok(None));
        assert_eq!(parse("app", Some("any"), ""), Ok(Some(CertificateMatch::AnyIssuer("app".into()))));
        for (name, issuer, body) in
            [("", "any", ""), ("app", "any", "x"), ("app", "body", ""), ("app", "", ""), ("*", "any", "")]
        {
            assert!(parse(name, Some(issuer), body).is_err(), "{name} {issuer} {body}");
        }
    }
}
