//! Verifies client certificates against the operator's CAs (`--client-ca`), and finds out which CAs have issued them. A CA alone
//! authenticates nobody: `client_certificate.rs` turns the name and the issuers into credentials, which the cluster's tokens must know.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use raftlet_program::Rejection;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::{EndEntityCert, KeyUsage, anchor_from_trusted_cert};
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Minimum time between two checks whether the file has changed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Identifies a CA by its public key: BLAKE3 of its SubjectPublicKeyInfo. Subjects can't do that: all of kubeadm's etcd CAs have the
/// same one. A CA certificate that is renewed with the same key remains the same issuer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct IssuerKey(pub(crate) [u8; 32]);

impl IssuerKey {
    fn of(public_key_info: &[u8]) -> IssuerKey {
        IssuerKey(*blake3::hash(public_key_info).as_bytes())
    }

    /// The key of the one CA whose certificate this is.
    ///
    /// # Errors
    /// The text has no certificate, one that is not a CA's, or those of several CAs.
    pub(crate) fn from_pem(pem: &[u8]) -> Result<IssuerKey, String> {
        let invalid = |reason: &dyn std::fmt::Display| format!("the issuer's certificate can't be read: {reason}");
        let mut keys = BTreeSet::new();
        for der in CertificateDer::pem_slice_iter(pem) {
            let der = der.map_err(|e| invalid(&e))?;
            let (_, certificate) = X509Certificate::from_der(&der).map_err(|e| invalid(&e))?;
            // Old root certificates have no extension that marks them as CAs.
            if !certificate.is_ca() && !is_root(&certificate) {
                return Err(
                    "the issuer's certificate is not a CA certificate; pass that of the CA that signed it".into()
                );
            }
            keys.insert(IssuerKey::of(certificate.public_key().raw));
        }
        if keys.len() > 1 {
            return Err(format!("the issuer's file has {} different keys; pass the certificate of one CA", keys.len()));
        }
        keys.pop_first().ok_or_else(|| "the issuer's file has no certificate in PEM format".into())
    }
}

/// The CA certificates in a PEM file, which is read again when it changes.
pub struct ClientCa {
    file: PathBuf,
    loaded: Mutex<Loaded>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

struct Loaded {
    cas: Arc<[Ca]>,
    modified: Option<SystemTime>,
    checked: Instant,
}

/// One certificate of the file.
struct Ca {
    der: CertificateDer<'static>,
    key: IssuerKey,
    /// Its subject key identifier. Anybody can claim it, so it is only a hint.
    key_id: Option<Vec<u8>>,
    is_root: bool,
}

/// A client certificate that is valid now.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Verified {
    /// The subject's common name, or else the first DNS name.
    pub(crate) name: String,
    /// The CA that signed it, then the CA that signed that one, and so on.
    pub(crate) issuers: Vec<IssuerKey>,
}

impl ClientCa {
    /// # Errors
    /// The file can't be read, or contains no valid CA certificate.
    pub fn open(file: PathBuf) -> Result<ClientCa, Rejection> {
        let loaded = Loaded { modified: modified(&file), cas: load(&file)?, checked: Instant::now() };
        let algorithms = aws_lc_rs::default_provider().signature_verification_algorithms.all;
        Ok(ClientCa { file, loaded: Mutex::new(loaded), algorithms })
    }

    /// The different keys in the file.
    pub(crate) fn keys(&self) -> BTreeSet<IssuerKey> {
        self.cas().iter().map(|ca| ca.key).collect()
    }

    pub(crate) fn has_several_keys(&self) -> bool {
        self.cas().windows(2).any(|pair| pair[0].key != pair[1].key)
    }

    /// Returns None if no CA of the file has issued the first certificate of the chain, if it isn't valid now, or if it has no name.
    pub(crate) fn verify(&self, chain: &[CertificateDer<'_>]) -> Option<Verified> {
        let (leaf, intermediates) = chain.split_first()?;
        let end_entity = EndEntityCert::try_from(leaf).ok()?;
        let all = self.cas();
        // webpki gives up after 100 signatures, and tries each CA with a matching subject. So those that the chain names come first.
        let hints: Vec<&[u8]> = chain.iter().filter_map(authority_key_id).collect();
        let mut cas: Vec<&Ca> = all.iter().collect();
        cas.sort_by_key(|ca| !ca.key_id.as_deref().is_some_and(|id| hints.contains(&id)));
        let (mut intermediates, mut issuers) = (intermediates.to_vec(), Vec::new());
        // A path ends at the first CA that is in the file. If that is an intermediate, its own issuer may be in the file too.
        while let Some((at, intermediate_keys)) = self.path(&end_entity, &intermediates, &cas) {
            let ca = cas.remove(at);
            for key in intermediate_keys.into_iter().chain([ca.key]) {
                if !issuers.contains(&key) {
                    issuers.push(key);
                }
            }
            if ca.is_root {
                break;
            }
            intermediates.push(ca.der.clone());
        }
        Some(Verified { name: name(leaf)?, issuers }).filter(|verified| !verified.issuers.is_empty())
    }

    /// A verified path: which of the CAs it ends at, and the keys of the intermediates on the way there.
    fn path(
        &self,
        end_entity: &EndEntityCert<'_>,
        intermediates: &[CertificateDer<'_>],
        cas: &[&Ca],
    ) -> Option<(usize, Vec<IssuerKey>)> {
        let anchors: Vec<TrustAnchor<'_>> =
            cas.iter().map(|ca| anchor_from_trusted_cert(&ca.der)).collect::<Result<_, _>>().ok()?;
        let (now, usage) = (UnixTime::now(), KeyUsage::client_auth());
        let path =
            end_entity.verify_for_usage(self.algorithms, &anchors, intermediates, now, usage, None, None).ok()?;
        let intermediate_keys =
            path.intermediate_certificates().map(|ca| IssuerKey::of(&ca.subject_public_key_info())).collect();
        Some((anchors.iter().position(|anchor| anchor == path.anchor())?, intermediate_keys))
    }

    fn cas(&self) -> Arc<[Ca]> {
        let mut loaded = self.loaded.lock();
        if loaded.checked.elapsed() >= CHECK_INTERVAL {
            loaded.checked = Instant::now();
            let modified = modified(&self.file);
            if modified != loaded.modified {
                match load(&self.file) {
                    Ok(cas) => (loaded.cas, loaded.modified) = (cas, modified),
                    // The file may be half written.
                    Err(reason) => {
                        tracing::error!("--client-ca can't be reloaded; the previous CAs stay in use: {reason}")
                    }
                }
            }
        }
        loaded.cas.clone()
    }
}

fn load(file: &Path) -> Result<Arc<[Ca]>, String> {
    let invalid = |reason: &dyn std::fmt::Display| format!("{}: {reason}", file.display());
    let mut cas = Vec::new();
    for der in CertificateDer::pem_file_iter(file).map_err(|e| invalid(&e))? {
        let der = der.map_err(|e| invalid(&e))?;
        anchor_from_trusted_cert(&der).map_err(|e| invalid(&e))?;
        let (_, certificate) = X509Certificate::from_der(&der).map_err(|e| invalid(&e))?;
        let key_id = certificate.iter_extensions().find_map(|extension| match extension.parsed_extension() {
            ParsedExtension::SubjectKeyIdentifier(id) => Some(id.0.to_vec()),
            _ => None,
        });
        let (key, is_root) = (IssuerKey::of(certificate.public_key().raw), is_root(&certificate));
        cas.push(Ca { der, key, key_id, is_root });
    }
    if cas.is_empty() { Err(invalid(&"it has no certificate in PEM format")) } else { Ok(cas.into()) }
}

fn modified(file: &Path) -> Option<SystemTime> {
    fs::metadata(file).and_then(|metadata| metadata.modified()).ok()
}

fn is_root(certificate: &X509Certificate<'_>) -> bool {
    certificate.subject().as_raw() == certificate.issuer().as_raw()
}

fn authority_key_id<'c>(der: &'c CertificateDer<'_>) -> Option<&'c [u8]> {
    let (_, certificate) = X509Certificate::from_der(der).ok()?;
    certificate.extensions().iter().find_map(|extension| match extension.parsed_extension() {
        ParsedExtension::AuthorityKeyIdentifier(id) => Some(id.key_identifier.as_ref()?.0),
        _ => None,
    })
}

/// The subject's common name, or else the first DNS name.
fn name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, certificate) = X509Certificate::from_der(certificate).ok()?;
    let common = certificate.subject().iter_common_name().next().and_then(|name| name.as_str().ok());
    let dns = || {
        let names = certificate.subject_alternative_name().ok()??;
        names.value.general_names.iter().find_map(|name| match name {
            GeneralName::DNSName(name) => Some(*name),
            _ => None,
        })
    };
    common.filter(|name| !name.is_empty()).or_else(dns).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, Certificate, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    struct TestCa(Issuer<'static, KeyPair>, Certificate);

    fn params(common_name: &str, dns: &[&str]) -> CertificateParams {
        let mut params = CertificateParams::new(dns.iter().copied().map(Into::into).collect::<Vec<_>>()).unwrap();
        params.distinguished_name = rcgen::DistinguishedName::new();
        if !common_name.is_empty() {
            params.distinguished_name.push(DnType::CommonName, common_name);
        }
        params.use_authority_key_identifier_extension = true;
        params
    }

    impl TestCa {
        fn new(name: &str, parent: Option<&TestCa>) -> TestCa {
            let (key, mut params) = (KeyPair::generate().unwrap(), params(name, &[]));
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
            let certificate =
                parent.map_or_else(|| params.self_signed(&key), |parent| params.signed_by(&key, &parent.0));
            TestCa(Issuer::new(params, key), certificate.unwrap())
        }

        fn issue(&self, params: &CertificateParams) -> CertificateDer<'static> {
            params.signed_by(&KeyPair::generate().unwrap(), &self.0).unwrap().der().clone()
        }

        fn key(&self) -> IssuerKey {
            IssuerKey::from_pem(self.1.pem().as_bytes()).unwrap()
        }
    }

    fn trusting<'c>(cas: impl IntoIterator<Item = &'c TestCa>) -> Result<ClientCa, String> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), cas.into_iter().map(|ca| ca.1.pem()).collect::<String>()).unwrap();
        ClientCa::open(file.path().into()).map_err(Into::into)
    }

    #[test]
    fn a_renewed_certificate_is_the_same_client() {
        let (trusted_ca, other_ca) = (TestCa::new("ca", None), TestCa::new("ca", None));
        assert!(trusting([]).is_err());
        let ca = trusting([&trusted_ca]).unwrap();
        for params in [params("app", &["other.example"]), params("app", &[]), params("", &["app", "b"])] {
            let app = Verified { name: "app".into(), issuers: vec![trusted_ca.key()] };
            assert_eq!(ca.verify(&[trusted_ca.issue(&params)]), Some(app));
        }
        let mut expired = params("app", &[]);
        expired.not_after = rcgen::date_time_ymd(2001, 1, 1);
        for untrusted in
            [other_ca.issue(&params("app", &[])), trusted_ca.issue(&expired), trusted_ca.issue(&params("", &[]))]
        {
            assert_eq!(ca.verify(&[untrusted]), None);
        }
        assert_eq!(ca.verify(&[]), None);
    }

    /// For each subset of three generations of CAs in the file, and each subset that the client sends.
    #[test]
    fn issuer_chain_ends_at_highest_reachable_trusted_ca() {
        let root = TestCa::new("root", None);
        let upper = TestCa::new("upper", Some(&root));
        let lower = TestCa::new("lower", Some(&upper));
        let line = [&lower, &upper, &root];
        let foreign = TestCa::new("root", None);
        let leaf = lower.issue(&params("app", &[]));
        let subset = |bits: usize| (0..3).filter(move |at| bits >> at & 1 == 1).map(|at| line[at]);
        for (trusted, sent) in (0..8).flat_map(|trusted| (0..8).map(move |sent| (trusted, sent))) {
            let ca = trusting([&foreign].into_iter().chain(subset(trusted))).unwrap();
            let others = subset(sent).chain([&foreign]).map(|ca| ca.1.der().clone());
            let chain: Vec<_> = [leaf.clone()].into_iter().chain(others).collect();
            let reachable = (0..3).take_while(|at| (trusted | sent) >> at & 1 == 1);
            let highest = reachable.filter(|at| trusted >> at & 1 == 1).last();
            let expected = highest.map(|highest| line[..=highest].iter().map(|ca| ca.key()).collect::<Vec<_>>());
            assert_eq!(ca.verify(&chain).map(|verified| verified.issuers), expected, "{trusted:03b} {sent:03b}");
        }
    }

    #[test]
    fn many_cas_may_have_the_same_subject() {
        let cas: Vec<TestCa> = (0..150).map(|_| TestCa::new("etcd-ca", None)).collect();
        let trusted = trusting(&cas).unwrap();
        for ca in [&cas[0], &cas[149]] {
            assert_eq!(trusted.verify(&[ca.issue(&params("app", &[]))]).unwrap().issuers, [ca.key()]);
        }
    }
}
