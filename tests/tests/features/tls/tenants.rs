//! An etcd client without a host name, whose certificate selects its tenant and names its user.

use serde_json::{Value, json};

use super::*;

impl Node<'_> {
    /// Calls the JSON gateway at the node's IP address, without a path prefix.
    fn gateway(&self, client: &str, path: &str, request: &Value) -> Value {
        let done = self.curl(client, 0, path).args(["--data-binary", &request.to_string()]).output();
        serde_json::from_slice(&done.expect("curl starts").stdout).expect("JSON")
    }
}

fn operator(node: &Node<'_>) -> String {
    let created = node.run_ok("token create --name operator2 --role admin").stdout;
    created.split_whitespace().find(|word| word.starts_with("raftlet_")).expect("a token").into()
}

/// The calls with which Kamaji provisions a control plane.
#[test]
fn every_certificate_of_a_trusted_ca_is_an_etcd_user_of_one_tenant() {
    let pki = Pki::new();
    pki.root("other");
    for (file, name, issuer) in
        [("root", "root", "ca"), ("a", "default_a", "ca"), ("b", "default_b", "ca"), ("foreign", "root", "other")]
    {
        pki.issue(file, name, issuer, EC);
    }
    pki.bundle("clients", &["ca", "other"]);
    let node = Node::start(&pki);
    node.run_ok("module deploy etcd --at /kamaji");
    node.run_ok("module deploy etcd --at /other");
    let grant = "token create --name kamaji --role write --path /kamaji --certificate-name *";
    let too_wide = node.raftlet(&format!("{grant} --any-issuer"));
    assert!(too_wide.stderr.contains("needs --certificate-issuer"), "{too_wide:?}");
    for _ in 0..2 {
        node.run_ok(&format!("{grant} --certificate-issuer ca.pem"));
    }

    let as_root = |path: &str, request: Value| {
        let response = node.gateway("root", path, &request);
        assert!(response["header"].is_object(), "{path}: {response}");
    };
    for name in ["root", "default_a"] {
        as_root("/v3/auth/user/add", json!({ "name": name, "options": { "no_password": true } }));
        as_root("/v3/auth/role/add", json!({ "name": name }));
        as_root("/v3/auth/user/grant", json!({ "user": name, "role": name }));
    }
    // The key `k`, which `put` writes.
    as_root("/v3/auth/role/grant", json!({ "name": "default_a", "perm": { "permType": "READWRITE", "key": "aw==" } }));
    as_root("/v3/auth/enable", json!({}));

    const PERMISSION_DENIED: u8 = 7;
    const UNAUTHENTICATED: u8 = 16;
    assert_eq!(["a", "b", "foreign"].map(|client| node.put(client, &[])), [0, PERMISSION_DENIED, UNAUTHENTICATED]);
    assert_eq!(node.gateway("a", "/v3/kv/put", &json!({ "key": "bA==" }))["code"], PERMISSION_DENIED);
    assert_eq!(node.gateway("root", "/kamaji/v3/kv/range", &json!({ "key": "aw==" }))["count"], "1");
    // The CA opens nothing else: not another tenant, not the module at `/`, and not the admin port.
    for (port, path) in [(0, "/other/version"), (0, "/not-of-etcd"), (1, "/_/modules")] {
        assert_eq!(node.status(node.curl("root", port, path)), 403, "{path}");
    }
    let modules: Value = serde_json::from_str(&node.run_ok("module list --json").stdout).expect("JSON");
    let keys = |at: usize| modules[at]["keys"].as_u64().expect("a number");
    assert!(keys(1) > keys(0) && keys(0) == keys(2), "only the tenant has data: {modules}");

    // Revoking a certificate's own token grants it nothing.
    let own = "token create --role write --path /other --certificate-name default_a --certificate-issuer ca.pem --name";
    for _ in 0..2 {
        node.run_ok(&format!("{own} a"));
        assert!(
            node.raftlet(&format!("{own} again")).stderr.contains("the token \"a\" is already for this certificate")
        );
        assert_eq!(node.put("a", &[]), 0);
        node.run_ok("token revoke a");
        assert_eq!(["a", "root"].map(|client| node.put(client, &[])), [UNAUTHENTICATED, 0]);
    }

    let metrics = text(
        &node
            .curl("node", 1, "/_/metrics")
            .args(["--user", &format!(":{}", operator(&node))])
            .output()
            .expect("curl starts"),
    );
    let expiry =
        metrics.lines().find_map(|line| line.strip_prefix("raftlet_tls_certificate_expiry_timestamp_seconds "));
    assert!(expiry.is_some_and(|seconds| seconds.len() >= 10), "{metrics}");

    node.run_ok("module remove --at /kamaji");
    let removed = text(&node.grpc("root", "KV/Put", b"").output().expect("curl starts"));
    assert!(removed.contains("for /kamaji, where no module is deployed"), "{removed}");
    node.run_ok("token revoke kamaji");
    assert_eq!(node.put("root", &[]), UNAUTHENTICATED);
}

#[test]
fn a_large_write_beyond_the_quota_gets_the_error_of_etcd() {
    let pki = Pki::new();
    pki.issue("app", "app", "ca", EC);
    pki.bundle("clients", &["ca"]);
    let node = Node::start(&pki);
    node.run_ok("module deploy etcd --at /small --limit store_bytes_max=1MiB");
    node.run_ok("token create --name app --role write --path /small --certificate-name app");
    // A value of 2^20 bytes.
    let request = [&b"\x0a\x01k\x12\x80\x80\x40"[..], &vec![7; 1 << 20]].concat();
    let response = text(&node.grpc("app", "KV/Put", &request).output().expect("curl starts"));
    assert!(grpc_status(&response) == Some(8) && response.contains("mvcc: database space exceeded"), "{response}");
}
