//! Which token a client certificate matches, over HTTP and gRPC.

use raftlet_tests::failpoints;

use super::*;

const UNAUTHENTICATED: u8 = 16;

impl Node<'_> {
    fn create(&self, name: &str, options: &str) -> Finished {
        self.run_ok(&format!("token create --name {name} --role write {options}"))
    }

    /// The name of the token that the certificate matches. The admin port names it when it rejects a caller who is no operator.
    fn token_of(&self, client: &str) -> Option<String> {
        let response = self.curl(client, 1, "/_/tokens").output().expect("curl starts");
        let problem: serde_json::Value = serde_json::from_slice(&response.stdout).expect("a problem document");
        let name = problem["detail"].as_str().expect("a detail").split('"').nth(1).map(str::to_owned);
        let expected = if name.is_some() { (403, 200, 0) } else { (401, 401, UNAUTHENTICATED) };
        let admin = u16::try_from(problem["status"].as_u64().expect("a status")).expect("a status");
        assert_eq!((admin, self.status(self.curl(client, 0, "/version")), self.put(client, &[])), expected, "{client}");
        name
    }

    /// Checks that this command ends a watch of the client. It needs the client `writer`.
    fn assert_ends_watch(&self, client: &str, command: &str) {
        let output = self.pki.path("watch.out");
        drop(fs::remove_file(&output));
        let mut watch = self.grpc(client, "Watch/Watch", b"\x0a\x03\x0a\x01k");
        let mut watch = watch.args(["--no-buffer", "--output", &output]).spawn().expect("curl starts");
        let seen = || fs::read(&output).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default();
        wait::until("the watch is open", wait::LONG, || seen().contains("\r\n\r\n\0").then_some(()));
        self.run_ok(command);
        assert_eq!(self.put("writer", &[]), 0);
        wait::until("the watch ends", wait::LONG, || watch.try_wait().expect("it is our child"));
        assert_eq!(grpc_status(&seen()), Some(UNAUTHENTICATED), "{command}: {}", seen());
    }

    #[track_caller]
    fn assert_tokens(&self, expected: &[(&str, Option<&str>)]) {
        // In parallel, because each rejection takes a second.
        std::thread::scope(|scope| {
            for (client, name) in expected {
                scope.spawn(move || assert_eq!(self.token_of(client).as_deref(), *name, "{client}"));
            }
        });
    }
}

#[test]
fn a_name_is_accepted_only_from_its_issuer() {
    let pki = Pki::new();
    ["a", "b", "untrusted"].into_iter().for_each(|root| pki.root(root));
    pki.intermediate("a1", "a");
    pki.intermediate("a2", "a");
    for issuer in ["a", "b", "untrusted", "a1", "a2"] {
        pki.issue(&format!("by-{issuer}"), "app", issuer, EC);
    }
    pki.bundle("by-a1", &["by-a1", "a1"]);
    pki.bundle("by-a2", &["by-a2", "a2"]);
    // Certificates that a client merely adds to its chain have issued nothing.
    pki.bundle("by-b", &["by-b", "a1", "a"]);
    pki.bundle("clients", &["a", "b"]);
    let node = Node::start(&pki);

    for (options, cause) in [
        ("--certificate-name app", "--certificate-issuer"),
        ("--certificate-name app --certificate-issuer clients.pem", "2 different keys"),
        ("--certificate-name app --certificate-issuer node.pem", "not a CA"),
        ("--certificate-name app --certificate-issuer /dev/null", "no certificate"),
        ("--certificate-issuer a.pem", "--certificate-name"),
    ] {
        let rejected = node.raftlet(&format!("token create --name app --role write {options}"));
        assert!(!rejected.status.success() && rejected.stderr.contains(cause), "{options}: {rejected:?}");
    }

    assert_eq!(node.create("of-a1", "--certificate-name app --certificate-issuer a1.pem").stderr.lines().count(), 1);
    node.assert_tokens(&[("by-a1", Some("of-a1")), ("by-a2", None), ("by-a", None), ("by-b", None)]);
    assert_eq!(node.create("of-a", "--certificate-name app --certificate-issuer a.pem").stderr, "");
    let note = node.create("of-untrusted", "--certificate-name app --certificate-issuer untrusted.pem").stderr;
    assert!(note.contains("--client-ca"), "{note}");
    node.assert_tokens(&[
        ("by-a1", Some("of-a1")),
        ("by-a2", Some("of-a")),
        ("by-a", Some("of-a")),
        ("by-b", None),
        ("by-untrusted", None),
    ]);
    node.create("of-b", "--certificate-name app --certificate-issuer b.pem");
    node.assert_tokens(&[("by-a", Some("of-a")), ("by-b", Some("of-b"))]);
}

#[test]
fn the_most_specific_token_wins_and_revoking_it_ends_open_calls() {
    let pki = Pki::new();
    pki.issue("app", "app", "ca", EC);
    pki.issue("writer", "writer", "ca", EC);
    pki.bundle("clients", &["ca"]);
    let node = Node::start(&pki);
    node.create("writer", "--certificate-name writer");
    let tokens = [
        ("by-name", "--certificate-name app"),
        ("by-issuer", "--certificate-name app --certificate-issuer ca.pem"),
        ("pinned", "--certificate app.pem"),
    ];
    for (name, options) in tokens {
        node.create(name, options);
        node.assert_tokens(&[("app", Some(name))]);
    }
    for (name, _) in tokens.into_iter().rev() {
        node.assert_tokens(&[("app", Some(name))]);
        node.assert_ends_watch("app", &format!("token revoke {name}"));
    }
    node.assert_tokens(&[("app", None)]);
}

#[test]
fn tokens_that_trust_every_ca_cause_warnings() {
    let pki = Pki::new();
    pki.root("second");
    pki.issue("first-k8s", "apiserver", "ca", EC);
    pki.issue("second-k8s", "apiserver", "second", EC);
    pki.bundle("clients", &["ca"]);
    let node = Node::start(&pki);
    node.create("k8s", "--certificate-name apiserver");
    node.create("unused", "--certificate-name unused");
    node.create("bound", "--certificate-name bound --certificate-issuer ca.pem");
    node.assert_tokens(&[("first-k8s", Some("k8s")), ("second-k8s", None)]);
    let warning = "the token \"k8s\" has no issuer";
    assert!(!node.inner.log().contains(warning));
    assert_eq!(node.run_ok("token list").stderr, "");

    pki.bundle("clients", &["ca", "second"]);
    wait::until("the node trusts the second CA", wait::LONG, || (node.put("second-k8s", &[]) == 0).then_some(()));
    node.assert_tokens(&[("first-k8s", Some("k8s")), ("second-k8s", Some("k8s"))]);
    wait::until("the node warns", wait::LONG, || node.inner.log().contains(warning).then_some(()));
    node.create("rotating", "--certificate-name rotating --any-issuer");
    let note = node.run_ok("token list").stderr;
    assert!(note.contains("k8s, rotating, unused") && !note.contains("bound"), "{note}");
    assert_eq!(node.inner.log().matches(warning).count(), 1);
}

#[test]
fn tokens_of_feature_level_3_keep_working_and_issuers_need_level_4() {
    let pki = Pki::new();
    pki.root("unrelated");
    pki.issue("named", "app", "ca", EC);
    pki.issue("pinned", "app", "unrelated", EC);
    pki.bundle("clients", &["ca"]);
    let mut node = Node::start_with(&pki, &[("FAILPOINTS".into(), failpoints::LEVEL_3.into())]);
    node.create("named", "--certificate-name app");
    node.create("pinned", "--certificate pinned.pem");
    let tokens = [("named", Some("named")), ("pinned", Some("pinned"))];
    node.restart();
    node.assert_tokens(&tokens);
    let bind = "token create --name bound --role write --certificate-name app --certificate-issuer ca.pem";
    let rejected = node.raftlet(bind);
    assert!(!rejected.status.success() && rejected.stderr.contains("cluster upgrade"), "{rejected:?}");
    node.run_ok("cluster upgrade");
    node.assert_tokens(&tokens);
    node.run_ok(bind);
    node.assert_tokens(&[("named", Some("bound"))]);
}

#[test]
fn wildcard_token_yields_to_more_specific_token_even_after_its_revocation() {
    let pki = Pki::new();
    pki.intermediate("sub", "ca");
    for (name, issuer) in [("writer", "ca"), ("app", "ca"), ("team", "sub")] {
        pki.issue(name, name, issuer, EC);
    }
    pki.bundle("clients", &["ca", "sub"]);
    let node = Node::start(&pki);
    node.create("all", "--certificate-name * --certificate-issuer ca.pem");
    assert!(node.run_ok("token list").stderr.contains("accept every certificate of their CA: all\n"));
    assert!(node.create("pattern", "--certificate-name t* --certificate-issuer ca.pem").stderr.contains("literally"));
    for (client, closer) in [("app", "app --certificate-issuer ca.pem"), ("team", "* --certificate-issuer sub.pem")] {
        let create = format!("token create --name closer --role write --certificate-name {closer}");
        node.assert_ends_watch(client, &create);
        node.assert_ends_watch(client, "token revoke closer");
        let response = text(&node.curl(client, 0, "/version").output().expect("curl starts"));
        assert!(response.contains("was revoked, so a token for all names"), "{client}: {response}");
    }
}

#[test]
fn a_certificate_can_be_scoped_to_a_service_of_the_etcd_module() {
    let pki = Pki::new();
    pki.issue("app", "app", "ca", EC);
    pki.bundle("clients", &["ca"]);
    let node = Node::start(&pki);
    for (path, status) in [("/etcdserverpb.KV/", 0), ("/etcdserverpb.KV/Put", 0), ("/etcdserverpb.Lease/", 7)] {
        node.create("app", &format!("--certificate-name app --path {path}"));
        assert_eq!(node.put("app", &[]), status, "{path}");
        node.run_ok("token revoke app");
    }
}
