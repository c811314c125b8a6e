//! Mutual TLS 1.3 between peers.
//!
//! The certificate authority (CA) is derived from the cluster key, which only members have. So each node issues its own
//! certificate at startup, and no certificate has to be distributed or renewed. A node that hasn't joined a cluster has
//! only a self-signed certificate, and can't authenticate its peers.

use std::sync::Arc;

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, PKCS_ED25519, SerialNumber};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::version::TLS13;
use rustls::{CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, ServerConfig, SignatureScheme};

use crate::members::secret::{Key, Keys};
use raftlet_entry::NodeId;

/// The context for `blake3::derive_key`.
const CONTEXT: &str = "raftlet 2026-12-18 certificate authority of a cluster's nodes";
/// The PKCS #8 prefix of an Ed25519 seed (RFC 8410 §7).
const PKCS8_ED25519: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";
/// A name that is in every node's certificate.
const ANY_NODE: &str = "node.raftlet";

/// This node's TLS configuration for peer connections. It is rebuilt on joining a cluster and on key rotation.
pub struct Tls {
    pub server: Arc<ServerConfig>,
    /// `None` until this node has joined a cluster.
    members: Option<Arc<ClientConfig>>,
    unauthenticated: Arc<ClientConfig>,
}

/// The BLAKE3 hash of the CA certificate. An invitation contains it instead of the certificate.
pub type Authority = [u8; 32];

impl Tls {
    pub(crate) fn of_member(keys: &Keys, node: NodeId) -> Result<Tls, String> {
        let text = |e: &dyn std::fmt::Display| e.to_string();
        let (issuer, authority) = authority(keys.in_use()).map_err(|e| text(&e))?;
        let own = KeyPair::generate_for(&PKCS_ED25519).map_err(|e| text(&e))?;
        let params = CertificateParams::new([ANY_NODE.to_owned(), name(node)]).map_err(|e| text(&e))?;
        let certificate = params.signed_by(&own, &issuer).map_err(|e| text(&e))?;
        let chain = vec![certificate.der().clone(), authority];
        let private = || PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.serialize_der()));
        let mut roots = RootCertStore::empty();
        for key in &keys.valid {
            roots.add(self::authority(key).map_err(|e| text(&e))?.1).map_err(|e| text(&e))?;
        }
        let roots = Arc::new(roots);
        // Joining nodes have no certificate yet. `server.rs` restricts what they may request.
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider()).allow_unauthenticated();
        let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(|e| text(&e))?.with_client_cert_verifier(clients.build().map_err(|e| text(&e))?);
        let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let client = client.map_err(|e| text(&e))?.with_root_certificates(roots);
        Ok(Tls {
            server: Arc::new(server.with_single_cert(chain.clone(), private()).map_err(|e| text(&e))?),
            members: Some(Arc::new(client.with_client_auth_cert(chain, private()).map_err(|e| text(&e))?)),
            unauthenticated: unverified(None),
        })
    }

    /// The configuration of a node that hasn't joined a cluster.
    pub fn of_non_member() -> Tls {
        let own = KeyPair::generate_for(&PKCS_ED25519).expect("the kernel's random generator answers");
        let params = CertificateParams::new([ANY_NODE.to_owned()]).expect("a plain name");
        let certificate = params.self_signed(&own).expect("Ed25519 signs everything");
        let private = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(own.serialize_der()));
        let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
        let server = server.expect("the provider has TLS 1.3").with_no_client_auth();
        let server =
            server.with_single_cert(vec![certificate.der().clone()], private).expect("they were made together");
        Tls { server: Arc::new(server), members: None, unauthenticated: unverified(None) }
    }

    /// The client configuration for mutual TLS with a member, or `None` if this node hasn't joined a cluster.
    pub fn member_client(&self) -> Option<Arc<ClientConfig>> {
        self.members.clone()
    }

    /// A client configuration that doesn't authenticate the server. No secret may be sent over it, except to a node
    /// that is being added during bootstrap.
    pub fn unauthenticated_client(&self) -> Arc<ClientConfig> {
        self.unauthenticated.clone()
    }
}

/// The client configuration of an invited node: it verifies the member against the CA hash, and has no certificate.
pub fn pinned_client(authority: Authority) -> Arc<ClientConfig> {
    unverified(Some(authority))
}

pub(crate) fn authority_of(key: &Key) -> Result<Authority, String> {
    let (_, certificate) = authority(key).map_err(|e| e.to_string())?;
    Ok(*blake3::hash(&certificate).as_bytes())
}

/// The name to verify in a node's certificate. With `None`, any member's certificate matches.
pub fn server_name(node: Option<NodeId>) -> ServerName<'static> {
    ServerName::try_from(node.map_or_else(|| ANY_NODE.to_owned(), name)).expect("a plain name")
}

fn name(node: NodeId) -> String {
    format!("node-{node}.raftlet")
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

/// Derives the CA from a cluster key. Every node gets the same certificate, byte for byte.
fn authority(key: &Key) -> Result<(Issuer<'static, KeyPair>, CertificateDer<'static>), rcgen::Error> {
    let seed = blake3::derive_key(CONTEXT, key);
    let private = PrivatePkcs8KeyDer::from([&PKCS8_ED25519[..], &seed].concat());
    let private = KeyPair::from_pkcs8_der_and_sign_algo(&private, &PKCS_ED25519)?;
    let mut params = CertificateParams::new(Vec::new())?;
    params.distinguished_name.push(DnType::CommonName, "raftlet cluster");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.serial_number = Some(SerialNumber::from_slice(&[1]));
    let certificate = params.self_signed(&private)?.der().clone();
    Ok((Issuer::new(params, private), certificate))
}

fn unverified(authority: Option<Authority>) -> Arc<ClientConfig> {
    let config = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&[&TLS13]);
    let config = config.expect("the provider has TLS 1.3").dangerous();
    Arc::new(config.with_custom_certificate_verifier(Arc::new(CaHashVerifier { authority })).with_no_client_auth())
}

/// Verifies a server against a CA that is known only by its hash. Without a hash, it accepts any server.
#[derive(Debug)]
struct CaHashVerifier {
    authority: Option<Authority>,
}

impl ServerCertVerifier for CaHashVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let Some(authority) = self.authority else { return Ok(ServerCertVerified::assertion()) };
        let known = chain.iter().find(|certificate| *blake3::hash(certificate).as_bytes() == authority);
        // A node without a cluster has no chain.
        let error = if chain.is_empty() { CertificateError::InvalidPurpose } else { CertificateError::UnknownIssuer };
        let known = known.ok_or(rustls::Error::InvalidCertificate(error))?;
        let mut roots = RootCertStore::empty();
        roots.add(known.clone().into_owned())?;
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
        let verifier = verifier.map_err(|e| rustls::Error::General(e.to_string()))?;
        verifier.verify_server_cert(certificate, chain, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("peers speak TLS 1.3".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &provider().signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider().signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    /// Returns `None` if the connection fails, and otherwise whether the server authenticated the client as a member.
    async fn handshake(server: &Tls, client: Arc<ClientConfig>, name: ServerName<'static>) -> Option<bool> {
        let (near, far) = tokio::io::duplex(1 << 16);
        let serve = async {
            let mut stream = TlsAcceptor::from(server.server.clone()).accept(far).await.ok()?;
            stream.write_all(b"x").await.ok()?;
            stream.flush().await.ok()?;
            Some(stream.get_ref().1.peer_certificates().is_some())
        };
        let call = async {
            let mut stream = TlsConnector::from(client).connect(name, near).await.ok()?;
            stream.read_u8().await.ok()
        };
        let (served, called) = tokio::join!(serve, call);
        served.filter(|_| called.is_some())
    }

    #[tokio::test]
    async fn only_members_are_authenticated() {
        let with = |keys: &[u8], node| {
            let valid = keys.iter().map(|key| [*key; 32]).collect();
            Tls::of_member(&Keys { valid, old: Vec::new() }, node).unwrap()
        };
        let member = |key, node| with(&[key], node);
        let (one, two, foreign) = (member(1, 1), member(1, 2), member(9, 1));
        let member_client = |tls: &Tls| tls.member_client().unwrap();
        assert_eq!(handshake(&one, member_client(&two), server_name(Some(1))).await, Some(true));
        assert_eq!(handshake(&one, member_client(&two), server_name(Some(3))).await, None, "it is node 1");
        assert_eq!(handshake(&one, member_client(&foreign), server_name(Some(1))).await, None);
        assert_eq!(handshake(&foreign, member_client(&one), server_name(Some(1))).await, None);
        // During a key rotation.
        let both = with(&[9, 1], 1);
        assert_eq!(handshake(&both, member_client(&two), server_name(Some(1))).await, None, "it shows the new one");
        assert_eq!(handshake(&two, member_client(&both), server_name(Some(2))).await, None);
        assert_eq!(handshake(&both, member_client(&with(&[1, 9], 2)), server_name(Some(1))).await, Some(true));
        let non_member = Tls::of_non_member();
        assert!(non_member.member_client().is_none());
        assert_eq!(handshake(&non_member, member_client(&one), server_name(None)).await, None);
        assert_eq!(handshake(&non_member, one.unauthenticated_client(), server_name(None)).await, Some(false));
        assert_eq!(handshake(&one, non_member.unauthenticated_client(), server_name(None)).await, Some(false));
        let authority = authority_of(&[1; 32]).unwrap();
        assert_eq!(handshake(&one, pinned_client(authority), server_name(None)).await, Some(false));
        assert_eq!(handshake(&foreign, pinned_client(authority), server_name(None)).await, None);
    }

    /// The error of a handshake, as the server and the client see it.
    async fn handshake_errors(server: Arc<ServerConfig>, client: Arc<ClientConfig>) -> [rustls::Error; 2] {
        let (near, far) = tokio::io::duplex(1 << 16);
        let (served, called) = tokio::join!(
            TlsAcceptor::from(server).accept(far),
            TlsConnector::from(client).connect(server_name(None), near)
        );
        [served.map(drop), called.map(drop)].map(|done| done.unwrap_err().downcast().unwrap())
    }

    #[tokio::test]
    async fn peers_neither_accept_nor_offer_tls_1_2() {
        let only_12 = [&rustls::version::TLS12];
        let client = ClientConfig::builder_with_provider(provider()).with_protocol_versions(&only_12).unwrap();
        let client = client.dangerous().with_custom_certificate_verifier(Arc::new(CaHashVerifier { authority: None }));
        let client = Arc::new(client.with_no_client_auth());
        let member = Tls::of_member(&Keys { valid: vec![[1; 32]], old: Vec::new() }, 1).unwrap();
        let server = ServerConfig::builder_with_provider(provider()).with_protocol_versions(&only_12).unwrap();
        let server = Arc::new(server.with_no_client_auth().with_cert_resolver(member.server.cert_resolver.clone()));
        let non_member = Tls::of_non_member();
        let invited = pinned_client(authority_of(&[1; 32]).unwrap());
        for (server, client) in [
            (member.server.clone(), client.clone()),
            (non_member.server.clone(), client),
            (server.clone(), member.member_client().unwrap()),
            (server.clone(), member.unauthenticated_client()),
            (server.clone(), non_member.unauthenticated_client()),
            (server, invited),
        ] {
            let [served, called] = handshake_errors(server, client).await;
            assert!(matches!(served, rustls::Error::PeerIncompatible(_)), "{served:?}");
            assert_eq!(called, rustls::Error::AlertReceived(rustls::AlertDescription::ProtocolVersion));
        }
    }
}
