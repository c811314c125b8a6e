//! TLS 1.2 is accepted from clients and operators, and spoken to etcd sources and S3 stores. Peers use only TLS 1.3.

use std::process::Stdio;

use super::*;

/// What `openssl s_client` reports about a handshake with a port. None: the handshake failed.
fn handshake(node: &Node<'_>, port: usize, options: &[&str]) -> Option<String> {
    let mut client = node.pki.command("openssl");
    client.args(["s_client", "-connect", &node.address(port).to_string()]).args(options);
    let report = text(&client.stdin(Stdio::null()).output().expect("openssl starts"));
    assert!(report.contains("Cipher is "), "{report}");
    (!report.contains("Cipher is (NONE)")).then_some(report)
}

#[test]
fn clients_and_operators_may_use_tls_1_2_and_peers_may_not() {
    let pki = Pki::new();
    pki.bundle("clients", &["ca"]);
    pki.issue("ecdsa", "app", "ca", EC);
    pki.issue("rsa", "app", "ca", "rsa:2048");
    pki.issue("ed25519", "app", "ca", "ed25519");
    pki.issue("stranger", "stranger", "ca", EC);
    let node = Node::start(&pki);
    node.run_ok("token create --name app --role admin --certificate-name app");

    let only_12 = ["--tls-max", "1.2"];
    for (client, http, grpc) in [("ecdsa", 200, 0), ("rsa", 200, 0), ("ed25519", 200, 0), ("stranger", 401, 16)] {
        for (port, path) in [(0, "/_/status"), (1, "/_/tokens")] {
            let mut curl = node.curl(client, port, path);
            curl.args(only_12);
            assert_eq!(node.status(curl), http, "{client} {path}");
        }
        assert_eq!(node.put(client, &only_12), grpc, "{client}");
    }

    let report = handshake(&node, 0, &["-tls1_2", "-alpn", "h2"]).expect("TLS 1.2 is accepted");
    assert!(report.contains("ALPN protocol: h2"), "{report}");
    let not_forward_secret_aead = "ALL:COMPLEMENTOFALL:!ECDHE+AESGCM:!ECDHE+CHACHA20:@SECLEVEL=0";
    for port in [0, 1] {
        assert!(handshake(&node, port, &[]).is_some_and(|report| report.contains("TLSv1.3")), "1.3 is preferred");
        assert_eq!(handshake(&node, port, &["-tls1_2", "-cipher", not_forward_secret_aead]), None);
        assert_eq!(handshake(&node, port, &["-tls1_1", "-cipher", "ALL:@SECLEVEL=0"]), None);
    }
    assert!(handshake(&node, 2, &["-tls1_3"]).is_some());
    assert_eq!(handshake(&node, 2, &["-tls1_2"]), None);
}

/// Speaks at most TLS 1.2, and rejects each request, as S3 or gRPC would, with a message that describes the connection.
const OLD_SERVER: &str = r#"
const [key, cert, ca] = ['node.key', 'node.pem', 'ca.pem'].map((file) => fs.readFileSync(`${process.argv[1]}/${file}`));
const options = { key, cert, ca, maxVersion: 'TLSv1.2', allowHTTP1: true, requestCert: true, rejectUnauthorized: false };
const server = http2.createSecureServer(options, ({ socket, httpVersionMajor }, response) => {
  const seen = `reached with ${socket.getProtocol()} by ${socket.getPeerCertificate().subject?.CN}`;
  if (httpVersionMajor === 2) response.writeHead(200, { 'grpc-status': 7, 'grpc-message': seen }).end();
  else response.writeHead(403).end(`<Error><Code>AccessDenied</Code><Message>${seen}</Message></Error>`);
});
server.listen(0, '127.0.0.1', () => console.log(String(server.address().port)));
"#;

#[test]
fn etcd_sources_and_s3_stores_may_use_tls_1_2() {
    prerequisites::require(&[prerequisites::NODE]);
    let pki = Pki::new();
    pki.bundle("clients", &["ca"]);
    pki.issue("mirror", "mirror", "ca", "rsa:2048");
    let args = ["--eval", OLD_SERVER, &pki.path("")].map(Into::into);
    let server = Process::start_binary(Path::new("node"), "server", pki.0.path(), &args, &[], Signal::KILL);
    let port: u16 = wait::until("the server listens", wait::LONG, || server.stdout().trim().parse().ok());
    let url = format!("https://127.0.0.1:{port}");

    let mut list = Command::new(paths::raftlet());
    list.args(["snapshot", "list", "s3://backups/raftlet"]).env_clear();
    list.envs([("AWS_ACCESS_KEY_ID", "key"), ("AWS_SECRET_ACCESS_KEY", "secret"), ("AWS_ENDPOINT_URL", &url)]);
    let listed = text(&list.env("AWS_CA_BUNDLE", pki.path("ca.pem")).output().expect("raftlet starts"));
    assert!(listed.contains("reached with TLSv1.2"), "{listed}");

    let node = Node::start(&pki);
    let key = pki.path("mirror.key");
    let followed = node.raftlet(&format!("etcd follow {url} --cacert ca.pem --cert mirror.pem --key {key}"));
    assert!(followed.stderr.contains("reached with TLSv1.2 by mirror"), "{followed:?}");
}
