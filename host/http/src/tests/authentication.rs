//! Authentication with tokens and client certificates, and TLS.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use raftlet_contract::Method::{Get, Put};
use raftlet_contract::{Batch, CALLER, GROUPS, Request};
use raftlet_program::{Access, Caller};
use rcgen::{CertificateParams, KeyPair};
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::admin::send_request_with;
use super::*;
use crate::{CertificateAuthority, Certificates};

const READER: &str = "raftlet_reader";
const WRITER: &str = "raftlet_writer";
const ADMIN: &str = "raftlet_admin";

fn hash(credential_bytes: &[u8]) -> [u8; 32] {
    *blake3::hash(credential_bytes).as_bytes()
}

/// Knows three tokens, and the certificate with this hash.
fn authenticator(
    requires_credentials: bool,
    certificates: Option<Certificates>,
    certificate: [u8; 32],
) -> Authenticator {
    let caller = |name: &str, access, path: &str| Caller::new(name, access, path).unwrap();
    let groups = ["refunds", "staff"].map(String::from).into();
    let known = [
        (hash(READER.as_bytes()), caller("reader", Access::Read, "/")),
        (hash(WRITER.as_bytes()), caller("writer", Access::Write, "/kv/w/").in_groups(groups).unwrap()),
        (hash(ADMIN.as_bytes()), caller("boss", Access::Admin, "/")),
        (certificate, caller("holder", Access::Write, "/")),
    ];
    Authenticator::new(certificates, requires_credentials, move |credential_bytes| {
        known.iter().find(|(credential, _)| credential == credential_bytes).map(|(_, caller)| caller.clone())
    })
}

fn raw_request(method: &str, path: &str, token: &str) -> String {
    let authorization = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n{authorization}\r\n")
}

#[tokio::test]
async fn tokens_are_required_and_their_role_and_path_are_enforced() {
    let rig = Rig::with_authenticator(authenticator(true, None, [0; 32]), HttpLimits::default()).await;
    for (method, path, token, status) in [
        ("GET", "/kv/a", "", 401),
        ("GET", "/kv/a", "raftlet_wrong", 401),
        ("GET", "/kv/a", READER, 200),
        ("PUT", "/kv/a", READER, 403),
        ("PUT", "/kv/a", WRITER, 403),
        ("PUT", "/kv/w/a", WRITER, 200),
        ("GET", "/kv/w/a", WRITER, 200),
        ("PUT", "/kv/a", ADMIN, 200),
        ("GET", "/_/health", "", 200),
        ("GET", "/_/ready", "", 200),
        ("GET", "/_/status", "", 401),
        ("GET", "/_/metrics", READER, 200),
        ("POST", "/_/batch", "", 401),
    ] {
        let seen = rig.send_request(raw_request(method, path, token)).await;
        assert_eq!(seen.status, status, "{method} {path} {token}");
        if status >= 400 {
            assert_eq!(seen.outcome(), "rejected");
            assert_eq!(seen.header("www-authenticate").is_some(), status == 401);
        }
    }
    let basic = STANDARD.encode(format!("anybody:{READER}"));
    let request = format!("GET /kv/a HTTP/1.1\r\nHost: localhost\r\nAuthorization: basic {basic}\r\n\r\n");
    assert_eq!(rig.send_request(request).await.status, 200);
}

#[tokio::test]
async fn a_public_module_accepts_anonymous_callers() {
    let rig = Rig::with_authenticator(authenticator(true, None, [0; 32]), HttpLimits::default()).await;
    for (method, path, token, status, name) in [
        ("GET", "/open/a", "", 200, None),
        ("PUT", "/open/a", "raftlet_wrong", 200, None),
        ("PUT", "/open/a", "a module's own", 200, None),
        ("GET", "/open/a", READER, 200, Some("reader")),
        ("PUT", "/open/a", ADMIN, 200, Some("boss")),
        // Whoever shows a token is held to it.
        ("PUT", "/open/a", READER, 403, None),
        ("GET", "/opening", "", 401, None),
        ("GET", "/_/status", "", 401, None),
        ("POST", "/_/batch", "", 401, None),
    ] {
        assert_eq!(rig.send_request(raw_request(method, path, token)).await.status, status, "{method} {path} {token}");
        if status == 200 {
            let headers = rig.node.last_request().0.headers;
            let caller = headers.into_iter().find(|header| header.name == CALLER);
            assert_eq!(caller.map(|header| header.value).as_deref(), name.map(str::as_bytes), "{path} {token}");
        }
    }
    // Whoever follows an answer is looked at again with each new one.
    rig.node.set_behaviour(server_sent_events::reply(200, "one", &[]));
    let mut client = rig.client().await;
    client.send("GET /open/a HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n").await;
    assert!(client.head().await.starts_with("HTTP/1.1 200"));
    client.until("data: one\n").await;
    rig.node.set_behaviour(server_sent_events::reply(200, "two", &[]));
    rig.node.changed.notify_one();
    client.until("data: two\n").await;
}

#[tokio::test]
async fn only_the_host_sets_the_caller_headers() {
    let rig = Rig::with_authenticator(authenticator(false, None, [0; 32]), HttpLimits::default()).await;
    let caller = |request: &Request| {
        let values = request.headers.iter().filter(|header| [CALLER, GROUPS].contains(&&*header.name));
        String::from_utf8(values.map(|header| header.value.clone()).collect::<Vec<_>>().join(&b' ')).unwrap()
    };
    let forged = format!("{CALLER}: boss\r\n{GROUPS}: owners\r\n");
    let forged = format!("PUT /kv/w/a HTTP/1.1\r\nHost: localhost\r\n{forged}Content-Length: 0\r\n");
    for (more, name) in [
        ("\r\n".to_owned(), ""),
        // A module's own business.
        ("Authorization: Bearer eyJhb\r\n\r\n".to_owned(), ""),
        (format!("Authorization: Bearer {WRITER}\r\n\r\n"), "writer refunds,staff"),
    ] {
        assert_eq!(rig.send_request(forged.clone() + &more).await.status, 200);
        assert_eq!(caller(&rig.node.last_request().0), name);
    }
    let request =
        |method, path: &str| Request { method, path: path.into(), query: String::new(), headers: vec![], body: vec![] };
    let batch = |requests: Vec<Request>, token: &str| {
        let body = Batch { commands: requests }.to_bytes();
        let head = format!(
            "POST /_/batch HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/vnd.raftlet.batch\r\n\
             Authorization: Bearer {token}\r\nContent-Length: {}\r\n\r\n",
            body.len()
        );
        [head.into_bytes(), body].concat()
    };
    let both = vec![request(Put, "/kv/w/a"), request(Put, "/kv/w/b")];
    assert_eq!(rig.send_request(batch(both.clone(), WRITER)).await.status, 200);
    let archive = rig.node.batches.lock().pop().unwrap().0;
    let names: Vec<_> = Batch::access(&archive).unwrap().commands.iter().map(|c| caller(&c.to_request())).collect();
    assert_eq!(names, ["writer refunds,staff"; 2]);
    let seen = rig.send_request(batch([both, vec![request(Put, "/kv/x")]].concat(), WRITER)).await;
    assert!(seen.status == 403 && String::from_utf8_lossy(&seen.body).contains("request 2"), "{seen:?}");
    assert_eq!(rig.send_request(batch(vec![request(Put, "/a")], READER)).await.status, 403);
    assert_eq!(rig.send_request(batch(vec![request(Get, "/a")], READER)).await.status, 200);
}

#[tokio::test]
async fn the_admin_port_requires_the_admin_role() {
    for (token, status) in [("", 401), (WRITER, 403), (ADMIN, 200)] {
        let line = if token.is_empty() { String::new() } else { format!("\r\nAuthorization: Bearer {token}") };
        // The header goes between the request line and what `send_request_with` writes after it.
        let request = format!("GET /_/tokens HTTP/1.1{line}\r\nX:");
        let (_server, mut client) = send_request_with(authenticator(true, None, [0; 32]), 0, &request).await;
        assert_eq!(client.reply().await.status, status, "{token}");
    }
}

async fn connect(
    address: SocketAddr,
    pem: &str,
    client_identity: Option<(CertificateDer<'static>, KeyPair)>,
) -> TlsStream<TcpStream> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()).unwrap();
    let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
    let mut config = match client_identity {
        None => config.with_no_client_auth(),
        Some((certificate, key)) => {
            let key = PrivateKeyDer::from(PrivatePkcs8KeyDer::from(key.serialize_der()));
            config.with_client_auth_cert(vec![certificate], key).unwrap()
        }
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let stream = TcpStream::connect(address).await.unwrap();
    TlsConnector::from(Arc::new(config)).connect(ServerName::from(address.ip()), stream).await.unwrap()
}

async fn status(stream: &mut TlsStream<TcpStream>, request: String) -> String {
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut seen = vec![0; 12];
    timeout(TEST_TIMEOUT, stream.read_exact(&mut seen)).await.unwrap().unwrap();
    String::from_utf8(seen[9..].to_vec()).unwrap()
}

#[tokio::test]
async fn generated_certificates_match_the_local_address() {
    let key = [7; 32];
    let key_pair = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(vec!["a".into()]).unwrap().self_signed(&key_pair).unwrap().der().clone();
    let certificates = Certificates::for_cluster(move || CertificateAuthority::of(&key), |_| vec!["db.example".into()]);
    let authenticator = authenticator(true, Some(certificates), hash(&certificate));
    let rig = Rig::with_authenticator(authenticator, HttpLimits::default()).await;
    // Another node of the cluster has signed the same authority's certificate itself.
    let pem = CertificateAuthority::of(&key).unwrap().pem().to_owned();
    let mut anonymous = connect(rig.address, &pem, None).await;
    assert_eq!(status(&mut anonymous, raw_request("GET", "/kv/a", "")).await, "401");
    let mut reader = connect(rig.address, &pem, None).await;
    assert_eq!(status(&mut reader, raw_request("GET", "/kv/a", READER)).await, "200");
    let mut holder = connect(rig.address, &pem, Some((certificate, key_pair))).await;
    assert_eq!(status(&mut holder, raw_request("PUT", "/kv/a", "")).await, "200");
    let plain = rig.send_request(raw_request("GET", "/kv/a", READER)).await;
    assert!(plain.status == 400 && String::from_utf8_lossy(&plain.body).contains("HTTPS"), "{plain:?}");
}

#[tokio::test]
async fn certificate_files_are_reloaded() {
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    let write = || {
        let key_pair = KeyPair::generate().unwrap();
        let signed = CertificateParams::new(vec!["127.0.0.1".into()]).unwrap().self_signed(&key_pair).unwrap();
        std::fs::write(&certificate, signed.pem()).unwrap();
        std::fs::write(&key, key_pair.serialize_pem()).unwrap();
        signed.pem()
    };
    assert!(Certificates::from_files(certificate.clone(), key.clone()).is_err());
    let first = write();
    let certificates = Certificates::from_files(certificate.clone(), key.clone()).unwrap();
    let rig = Rig::with_authenticator(authenticator(false, Some(certificates), [0; 32]), HttpLimits::default()).await;
    assert_eq!(status(&mut connect(rig.address, &first, None).await, raw_request("GET", "/a", "")).await, "200");
    let second = write();
    let served = async {
        loop {
            let mut roots = RootCertStore::empty();
            roots.add(CertificateDer::from_pem_slice(second.as_bytes()).unwrap()).unwrap();
            let config = ClientConfig::builder_with_provider(Arc::new(aws_lc_rs::default_provider()));
            let config = config.with_safe_default_protocol_versions().unwrap().with_root_certificates(roots);
            let stream = TcpStream::connect(rig.address).await.unwrap();
            let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
            if connector.connect(ServerName::from(rig.address.ip()), stream).await.is_ok() {
                return;
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(TEST_TIMEOUT, served).await.expect("the new certificate is served");
}
