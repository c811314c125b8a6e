//! Lets the tests' plain clients authenticate with a client certificate.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::crypto::aws_lc_rs;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore};

/// Writes a new certificate to `file`. Returns an address for each port, from which connections are forwarded over TLS with that
/// certificate, until the process ends.
pub fn with_certificate<const N: usize>(file: &Path, ca: &Path, ports: [SocketAddr; N]) -> [SocketAddr; N] {
    let client = rcgen::generate_simple_self_signed(["client".into()]).expect("a certificate");
    std::fs::write(file, client.cert.pem()).expect("it is written");
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(ca).expect("the CA")).expect("a valid CA");
    let key = PrivateKeyDer::Pkcs8(client.signing_key.serialize_der().into());
    let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("they are supported")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![client.cert.into()], key);
    let connector = TlsConnector::from(Arc::new(config.expect("a valid key")));
    let runtime = Box::leak(Box::new(tokio::runtime::Runtime::new().expect("a runtime")));
    ports.map(|port| {
        let (listener, connector) =
            (runtime.block_on(TcpListener::bind("127.0.0.1:0")).expect("a port"), connector.clone());
        let address = listener.local_addr().expect("an address");
        runtime.spawn(async move {
            while let Ok((mut plain, _)) = listener.accept().await {
                let connector = connector.clone();
                tokio::spawn(async move {
                    let socket = TcpStream::connect(port).await?;
                    socket.set_nodelay(true).and(plain.set_nodelay(true))?;
                    tokio::io::copy_bidirectional(&mut plain, &mut connector.connect(port.ip().into(), socket).await?)
                        .await
                });
            }
        });
        address
    })
}
