//! The host names in the certificates that a node generates.

use std::process::Stdio;

use super::*;

#[test]
fn generated_certificate_covers_requested_name_and_no_other_modules() {
    let pki = Pki::new();
    let dir = format!("--dir={}", pki.path("data"));
    let mut node = raftlet_tests::Node::new(pki.0.path(), "data");
    node.run(&["--bootstrap", "--tls", "--allowed-hosts=own.example", "--admin-listen=127.0.0.1:0"]);
    let deploy = |name: &str, host: &str| {
        let args = ["module", "deploy", "kv", &dir, &format!("--at=/{name}"), &format!("--host={host}")];
        run(&args, wait::LONG).status.success()
    };
    wait::until("the node is ready", wait::LONG, || deploy("a", "a.example").then_some(()));
    assert!(deploy("b", "b.example"));
    let covered = |server_name: &[&str]| {
        let verifies = |name: &&str| {
            let mut client = pki.command("openssl");
            client.args(["s_client", "-connect", &node.listen.address().to_string(), "-CAfile", "data/ca.pem"]);
            client.args(["-verify_return_error", "-verify_hostname", &format!("{name}.example")]).args(server_name);
            client.stdin(Stdio::null()).output().expect("openssl starts").status.success()
        };
        ["own", "a", "b", "c"].into_iter().filter(verifies).collect::<Vec<_>>()
    };
    wait::until("ca.pem is written", wait::LONG, || Path::new(&pki.path("data/ca.pem")).exists().then_some(()));
    assert_eq!(covered(&["-servername", "A.example"]), ["own", "a"]);
    assert_eq!(covered(&["-servername", "c.example"]), ["own"]);
    assert_eq!(covered(&["-noservername"]), ["own", "a", "b"]);
    assert!(deploy("b", "c.example"));
    assert_eq!(covered(&["-servername", "b.example"]), ["own"]);
    assert_eq!(covered(&["-servername", "c.example"]), ["own", "c"]);
    assert_eq!(covered(&["-noservername"]), ["own", "a", "c"]);
}
