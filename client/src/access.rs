//! Client authentication, and verification of the nodes' certificates.

use std::sync::Arc;

use hyper::header::HeaderValue;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::error::Error;

/// An access token and the trusted certificates. Clones are cheap. The default has neither, for anonymous plain HTTP.
#[derive(Debug, Clone, Default)]
pub struct Access {
    pub(crate) authorization: Option<HeaderValue>,
    authorities: Option<Arc<RootCertStore>>,
    /// Pinned node certificates.
    certificates: Arc<[CertificateDer<'static>]>,
    tls: Option<Arc<ClientConfig>>,
}

impl Access {
    /// Sets the access token, as printed by `raftlet token create`.
    ///
    /// # Errors
    /// [`Error::Invalid`] if it contains characters that a header can't have.
    pub fn token(self, token: &str) -> Result<Access, Error> {
        let mut value = HeaderValue::from_str(&format!("Bearer {}", token.trim()))
            .map_err(|_| Error::Invalid("the token contains invalid characters".into()))?;
        value.set_sensitive(true);
        Ok(Access { authorization: Some(value), ..self })
    }

    /// Adds trusted CA certificates (PEM), such as `ca.pem` from a node's data directory. `None` adds the system's
    /// trust store.
    ///
    /// # Errors
    /// [`Error::Invalid`] if a certificate is invalid, or if there is none.
    pub fn ca_certificates(self, pem: Option<&[u8]>) -> Result<Access, Error> {
        let mut roots = self.authorities.as_deref().cloned().unwrap_or_else(RootCertStore::empty);
        match pem {
            Some(pem) => {
                for certificate in CertificateDer::pem_slice_iter(pem) {
                    let added =
                        certificate.map_err(|e| e.to_string()).and_then(|c| roots.add(c).map_err(|e| e.to_string()));
                    added.map_err(|e| Error::Invalid(format!("invalid CA certificate: {e}")))?;
                }
            }
            None => drop(roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs)),
        }
        let authorities = Some(Arc::new(roots)).filter(|roots| !roots.is_empty());
        Access { authorities, ..self }.with_tls()
    }

    /// The former name of [`Access::ca_certificates`].
    ///
    /// # Errors
    /// As for [`Access::ca_certificates`].
    pub fn authorities(self, pem: Option<&[u8]>) -> Result<Access, Error> {
        self.ca_certificates(pem)
    }

    /// Pins the nodes' own certificates (PEM). A server that has the private key of one is trusted, regardless of the
    /// certificate's names and dates.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the PEM is malformed, or if no certificate is trusted afterwards.
    pub fn certificates(self, pem: &[u8]) -> Result<Access, Error> {
        let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>();
        let certificates = certificates.map_err(|e| Error::Invalid(format!("invalid PEM certificate: {e}")))?;
        Access { certificates: certificates.into(), ..self }.with_tls()
    }

    fn with_tls(self) -> Result<Access, Error> {
        let invalid = |e: &dyn std::fmt::Display| Error::Invalid(e.to_string());
        let provider = Arc::new(aws_lc_rs::default_provider());
        let verifier = |roots: Arc<RootCertStore>| {
            WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build().map_err(|e| invalid(&e))
        };
        let authorities = self.authorities.clone().map(verifier).transpose()?;
        if authorities.is_none() && self.certificates.is_empty() {
            return Err(Error::Invalid("no trusted certificates were found".into()));
        }
        let server_verifier =
            Verifier { certificates: self.certificates.clone(), authorities, provider: provider.clone() };
        let config = ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let config =
            config.map_err(|e| invalid(&e))?.dangerous().with_custom_certificate_verifier(Arc::new(server_verifier));
        Ok(Access { tls: Some(Arc::new(config.with_no_client_auth())), ..self })
    }

    pub(crate) async fn encrypt(&self, stream: TcpStream, host: &str) -> Result<TlsStream<TcpStream>, String> {
        let config = self.tls.clone().ok_or("no trusted certificates are configured")?;
        let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned()).map_err(|e| e.to_string())?;
        TlsConnector::from(config).connect(name, stream).await.map_err(|error| error.to_string())
    }
}

/// Accepts pinned certificates, and certificates that a trusted CA has signed.
#[derive(Debug)]
struct Verifier {
    certificates: Arc<[CertificateDer<'static>]>,
    authorities: Option<Arc<WebPkiServerVerifier>>,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.certificates.contains(end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        match &self.authorities {
            Some(authorities) => authorities.verify_server_cert(end_entity, chain, name, ocsp, now),
            None => Err(rustls::CertificateError::UnknownIssuer.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls12_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, certificate, signature, &self.provider.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}
