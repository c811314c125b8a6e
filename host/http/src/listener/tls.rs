//! TLS for the client and admin ports. The certificate either comes from the operator's files, which are reloaded when
//! they change, or is generated here. A generated one is signed by a CA that is derived from the cluster key, so all
//! nodes have the same CA and clients need to trust only that.

use std::collections::HashMap;
use std::fs;
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use memchr::memmem;
use parking_lot::Mutex;
use raftlet_program::Rejection;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    PKCS_ECDSA_P256_SHA256, SerialNumber,
};
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, UnixTime};
use rustls::server::Acceptor;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::{TLS12, TLS13};
use rustls::{DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme};
use time::OffsetDateTime;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use crate::auth::client_certificate::{CertificateCredentials, ClientCertificates};
use crate::listener::socket::Socket;

/// The contexts for `blake3::derive_key`.
const CONTEXT: &str = "raftlet 2026-12-18 certificate authority for clients";
const SERIAL: &str = "raftlet 2026-12-22 serial number of that authority";
/// The PKCS #8 encoding of a P-256 private key, up to its scalar (RFC 5958, RFC 5915).
const PKCS8_P256: [u8; 35] = *b"\x30\x41\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07\x04\x27\x30\x25\x02\x01\x01\x04\x20";
/// Certificates are backdated by this much, to tolerate clock skew.
const BACKDATE: time::Duration = time::Duration::days(30);
/// Some clients refuse certificates that are valid for over 825 days.
const VALID_FOR: time::Duration = time::Duration::days(365);
/// A generated certificate is replaced after this time.
pub const RENEW_AFTER: Duration = Duration::from_secs(24 * 3600);
/// Minimum interval between two checks whether the operator's files have changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The first byte of a TLS connection: the content type of a handshake record.
const HANDSHAKE: u8 = 22;
const PLAIN_TEXT: &[u8] = b"HTTP/1.1 400 Bad Request\r\nContent-Type: text/plain\r\nContent-Length: 44\r\nConnection: close\r\n\r\nthis port speaks HTTPS: use an https:// URL\n";

/// The server certificates of one port.
pub struct Certificates {
    source: Source,
    /// The current configuration for each local address and server name that clients connect to. All names that the
    /// certificates don't cover share the empty one.
    cached: Mutex<HashMap<(IpAddr, Option<String>), Cached>>,
    pub(crate) clients: Arc<ClientCertificates>,
}

/// Returns the names in the certificate for a client that asks for this server name (SNI).
type Names = dyn Fn(Option<&str>) -> Vec<String> + Send + Sync;

enum Source {
    Cluster {
        authority: Box<dyn Fn() -> Result<CertificateAuthority, Rejection> + Send + Sync>,
        /// The CA in use, and since when. After a key rotation, clients have until [`RENEW_AFTER`] to trust the new one.
        signer: Mutex<Option<(Instant, Box<CertificateAuthority>)>>,
        names: Box<Names>,
    },
    Files {
        certificate: PathBuf,
        key: PathBuf,
    },
}

struct Cached {
    config: Arc<ServerConfig>,
    at: Instant,
    /// The modification times of the certificate and key files.
    modified_times: Option<[SystemTime; 2]>,
    names: Vec<String>,
    /// The last reload error that was logged, so that it isn't repeated.
    logged_error: Option<String>,
}

/// The CA that signs the nodes' certificates for clients.
pub struct CertificateAuthority {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl CertificateAuthority {
    /// Derives the CA from the cluster key.
    ///
    /// # Errors
    /// The CA's certificate can't be generated.
    pub fn of(cluster_key: &[u8; 32]) -> Result<CertificateAuthority, Rejection> {
        CertificateAuthority::derive(cluster_key).map_err(|e| e.to_string()).map_err(Into::into)
    }

    fn derive(cluster_key: &[u8; 32]) -> Result<CertificateAuthority, rcgen::Error> {
        let mut scalar = blake3::derive_key(CONTEXT, cluster_key);
        // Keeps the scalar below the order of the group.
        scalar[0] &= 0x7f;
        let private = PrivatePkcs8KeyDer::from([&PKCS8_P256[..], &scalar].concat());
        let private = KeyPair::from_pkcs8_der_and_sign_algo(&private, &PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new(Vec::new())?;
        params.distinguished_name.push(DnType::CommonName, "raftlet cluster for clients");
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        // Browsers reject two CAs with the same name and serial number. Clients depend on the name, so the serial
        // number varies.
        let number = blake3::derive_key(SERIAL, cluster_key);
        params.serial_number = Some(SerialNumber::from_slice(&number[..16]));
        let pem = params.self_signed(&private)?.pem();
        Ok(CertificateAuthority { issuer: Issuer::new(params, private), pem })
    }

    /// The CA certificate for clients to trust. Its signature differs each time it is derived, which doesn't matter.
    pub fn pem(&self) -> &str {
        &self.pem
    }

    /// Whether this PEM file has the CA's certificate.
    pub fn is_in(&self, pem: &[u8]) -> bool {
        let has_key =
            |certificate: CertificateDer<'_>| memmem::find(&certificate, self.issuer.key().public_key_raw()).is_some();
        CertificateDer::pem_slice_iter(pem).flatten().any(has_key)
    }

    fn sign(&self, names: &[String], address: IpAddr) -> Result<Arc<ServerConfig>, String> {
        let text = |e: &dyn std::fmt::Display| e.to_string();
        let key_pair = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(|e| text(&e))?;
        let names = [names, &["localhost".into(), address.to_string()]].concat();
        let mut params = CertificateParams::new(names).map_err(|e| text(&e))?;
        params.distinguished_name.push(DnType::CommonName, "raftlet");
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        let now = OffsetDateTime::now_utc();
        (params.not_before, params.not_after) = (now - BACKDATE, now + VALID_FOR);
        let certificate = params.signed_by(&key_pair, &self.issuer).map_err(|e| text(&e))?;
        let private = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key_pair.serialize_der()));
        config(vec![certificate.der().clone()], private)
    }
}

impl Certificates {
    /// Generates certificates for `localhost`, the local address, and what `names` returns for the client's server name
    /// (SNI). `authority` is called only when a client connects, because a node that hasn't joined a cluster has no CA yet.
    pub fn for_cluster(
        authority: impl Fn() -> Result<CertificateAuthority, Rejection> + Send + Sync + 'static,
        names: impl Fn(Option<&str>) -> Vec<String> + Send + Sync + 'static,
    ) -> Certificates {
        let source =
            Source::Cluster { authority: Box::new(authority), signer: Mutex::default(), names: Box::new(names) };
        Certificates { source, cached: Mutex::default(), clients: Arc::default() }
    }

    /// Also authenticates clients by the names in certificates that the operator's CAs have issued.
    pub fn with_clients(self, clients: Arc<ClientCertificates>) -> Self {
        Certificates { clients, ..self }
    }

    /// Uses a certificate chain and its private key from PEM files.
    ///
    /// # Errors
    /// The files can't be read, or don't match.
    pub fn from_files(certificate: PathBuf, key: PathBuf) -> Result<Certificates, Rejection> {
        let source = Source::Files { certificate, key };
        let certificates = Certificates { source, cached: Mutex::default(), clients: Arc::default() };
        certificates.make(IpAddr::from([0; 4]), Vec::new())?;
        Ok(certificates)
    }

    fn make(&self, address: IpAddr, names: Vec<String>) -> Result<Cached, String> {
        let (config, at, modified_times) = match &self.source {
            Source::Cluster { authority, signer, .. } => {
                let mut signer = signer.lock();
                signer.take_if(|(since, _)| since.elapsed() >= RENEW_AFTER);
                let (since, authority) = match &*signer {
                    Some(current) => current,
                    None => signer.insert((Instant::now(), Box::new(authority()?))),
                };
                (authority.sign(&names, address)?, *since, None)
            }
            Source::Files { certificate, key } => {
                let invalid = |e: &dyn std::fmt::Display| format!("{}, {}: {e}", certificate.display(), key.display());
                let modified_times = modified_times([certificate, key]);
                let chain = CertificateDer::pem_file_iter(certificate).and_then(Iterator::collect);
                let private = PrivateKeyDer::from_pem_file(key)
                    .map_err(|e| format!("can't read a PEM private key from --tls-key {}: {e}", key.display()))?;
                (
                    config(chain.map_err(|e| invalid(&e))?, private).map_err(|e| invalid(&e))?,
                    Instant::now(),
                    modified_times,
                )
            }
        };
        Ok(Cached { config, at, modified_times, names, logged_error: None })
    }

    fn config(&self, address: IpAddr, server_name: Option<&str>) -> Result<Arc<ServerConfig>, String> {
        let (key, names) = match &self.source {
            Source::Cluster { names, .. } => {
                let names = names(server_name);
                let covered = |requested| names.iter().find(|name| *name == requested).cloned().unwrap_or_default();
                ((address, server_name.map(covered)), names)
            }
            // A certificate from files is the same for all clients.
            Source::Files { .. } => ((IpAddr::from([0; 4]), None), Vec::new()),
        };
        let mut cached = self.cached.lock();
        let is_fresh = |cached: &mut Cached| match &self.source {
            Source::Cluster { .. } => cached.at.elapsed() < RENEW_AFTER && cached.names == names,
            Source::Files { certificate, key } => {
                cached.at.elapsed() < CHECK_INTERVAL || {
                    cached.at = Instant::now();
                    cached.modified_times == modified_times([certificate, key])
                }
            }
        };
        let Some(current) = cached.get_mut(&key) else {
            let new = self.make(address, names)?;
            let config = new.config.clone();
            // Forgets the names of removed modules.
            cached.retain(|_, cached| cached.at.elapsed() < RENEW_AFTER);
            cached.insert(key, new);
            return Ok(config);
        };
        if !is_fresh(current) {
            match self.make(address, names) {
                Ok(new) => *current = new,
                // Only one of the two files may have been replaced so far.
                Err(reason) if current.logged_error.as_ref() != Some(&reason) => {
                    tracing::error!("failed to reload the TLS certificate; the previous one stays in use: {reason}");
                    current.logged_error = Some(reason);
                }
                Err(_) => {}
            }
        }
        Ok(current.config.clone())
    }

    /// Whether the client starts a TLS handshake. If not, sends it a plain HTTP error.
    pub(crate) async fn is_tls(&self, socket: &mut TcpStream) -> io::Result<bool> {
        let mut first = [0];
        if socket.peek(&mut first).await? == 0 || first[0] == HANDSHAKE {
            return Ok(true);
        }
        socket.write_all(PLAIN_TEXT).await?;
        Ok(false)
    }

    /// Also returns the credentials of a client that has a certificate.
    pub(crate) async fn accept(
        &self,
        socket: Socket,
        address: IpAddr,
    ) -> io::Result<(TlsStream<Socket>, Option<Arc<CertificateCredentials>>)> {
        let handshake = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
        let config = self.config(address, handshake.client_hello().server_name()).map_err(io::Error::other)?;
        let stream = handshake.into_stream(config).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        let presented = self.clients.presented(chain).map(Arc::new);
        Ok((stream, presented))
    }
}

/// When the first certificate in this PEM file expires, in seconds since the Unix epoch. None if the file is unreadable.
pub fn certificate_expiry(file: &Path) -> Option<u64> {
    let certificate = CertificateDer::from_pem_file(file).ok()?;
    x509_parser::parse_x509_certificate(&certificate).ok()?.1.validity().not_after.timestamp().try_into().ok()
}

fn modified_times(files: [&PathBuf; 2]) -> Option<[SystemTime; 2]> {
    let [one, two] = files.map(|file| fs::metadata(file).and_then(|metadata| metadata.modified()).ok());
    Some([one?, two?])
}

fn config(chain: Vec<CertificateDer<'static>>, key: PrivateKeyDer<'static>) -> Result<Arc<ServerConfig>, String> {
    let provider = Arc::new(aws_lc_rs::default_provider());
    let algorithms = provider.signature_verification_algorithms;
    // etcd's clients up to 3.5.7 need TLS 1.2. rustls implements it only with ECDHE key exchange and AEAD ciphers.
    let config = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13, &TLS12]);
    let config = config.map_err(|e| e.to_string())?.with_client_cert_verifier(Arc::new(AnyClient(algorithms)));
    let mut config = config.with_single_cert(chain, key).map_err(|e| e.to_string())?;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

/// Accepts any client certificate whose private key the client holds. Whether the certificate authenticates anybody is
/// decided later, from the cluster's tokens (`auth/client_certificate.rs`).
#[derive(Debug)]
struct AnyClient(WebPkiSupportedAlgorithms);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.0)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.0)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    use super::*;

    /// Counts what is logged.
    struct Counter(Arc<AtomicUsize>);

    impl Subscriber for Counter {
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn event(&self, _: &Event<'_>) {
            self.0.fetch_add(1, Relaxed);
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn mismatched_certificate_files_are_logged_once() {
        let dir = tempfile::tempdir().unwrap();
        let (certificate, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
        let write = |writes_key: bool| {
            let key_pair = KeyPair::generate().unwrap();
            let cached = CertificateParams::new(vec!["a".into()]).unwrap().self_signed(&key_pair).unwrap();
            fs::write(&certificate, cached.pem()).unwrap();
            if writes_key {
                fs::write(&key, key_pair.serialize_pem()).unwrap();
            }
        };
        write(true);
        let certificates = Certificates::from_files(certificate.clone(), key.clone()).unwrap();
        let logged = Arc::new(AtomicUsize::new(0));
        let reload = || {
            certificates.cached.lock().values_mut().for_each(|cached| cached.at -= CHECK_INTERVAL);
            certificates.config(IpAddr::from([127, 0, 0, 1]), None).unwrap();
            logged.load(Relaxed)
        };
        let _counted = tracing::subscriber::set_default(Counter(logged.clone()));
        assert_eq!(reload(), 0);
        write(false);
        assert_eq!([reload(), reload(), reload()], [1; 3]);
        write(true);
        assert_eq!(reload(), 1);
        write(false);
        assert_eq!(reload(), 2, "it was sound in between");
    }

    #[test]
    fn all_names_share_one_ca_and_unknown_names_one_certificate() {
        let calls = Arc::new(AtomicUsize::new(0));
        let counter = calls.clone();
        let authority = move || CertificateAuthority::of(&[counter.fetch_add(1, Relaxed) as u8; 32]);
        let names =
            |name: Option<&str>| name.filter(|name| name.starts_with("known")).map(Into::into).into_iter().collect();
        let certificates = Certificates::for_cluster(authority, names);
        for name in (0..20).flat_map(|number| [format!("known{}", number % 3), format!("other{number}")]) {
            certificates.config(IpAddr::from([127, 0, 0, 1]), Some(&name)).unwrap();
        }
        assert_eq!((calls.load(Relaxed), certificates.cached.lock().len()), (1, 4));
    }
}
