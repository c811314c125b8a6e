//! The host's cryptography in built modules of both SDKs, on a real cluster: `wit/js/tests/sample` with the default limits, and
//! `tests/guests/crypto-rust`. The same JavaScript module also compares its runtime with Node.js and with the SDK's test host.

use std::path::Path;
use std::process::Command;
use std::time::{SystemTime, UNIX_EPOCH};

use raftlet_machine::crypto::{self, Hash};
use raftlet_tests::cluster::Options;
use raftlet_tests::http::{Client, Response};
use raftlet_tests::process::run;
use raftlet_tests::{Cluster, paths, prerequisites, wait};
use serde_json::{Value, json};

const HOOK_SECRET: &str = "whsec_test";
/// As release 0.3.0 made it in JavaScript, from the decomposed form of `PASSWORD` and the secret "pepper".
const SCRYPT: &str =
    "$scrypt$8$30313233343536373839616263646566$9525ae8c3f082dc33aa8833e287addcc3a8ad4a706f1b9c00548feea28f94d5b";
const PASSWORD: &str = "Gr\u{fc}\u{df}e aus K\u{f6}ln";

fn post(client: &mut Client, path: &str, body: &Value) -> Response {
    let headers = [("content-type", "application/json")];
    client.request("POST", path, &headers, body.to_string().as_bytes()).expect("a response")
}

fn text(response: Response) -> String {
    assert!(response.is_success(), "{response}");
    String::from_utf8(response.body).expect("text")
}

/// One test, because compiling the JavaScript module takes most of the time.
#[test]
fn both_sdks_use_the_cryptography_of_the_host() {
    prerequisites::require(&[prerequisites::NODE]);
    let mut options = Options::long_timeouts();
    options.args.extend(["--admin-listen", "127.0.0.1:0"].map(Into::into));
    let cluster = Cluster::start_with(1, options);
    let client = &mut cluster.client(1);
    let status = client.get("/_/status").expect("a status").json();
    let admin = status["admin_address"].as_str().expect("an admin listener");
    for language in ["js", "rust"] {
        let (file, at) = (paths::guest(&format!("crypto-{language}")), format!("/{language}"));
        let secret = format!("HOOK_SECRET={HOOK_SECRET}");
        let deploy = ["module", "deploy", file.to_str().expect("text"), "--at", &at, "--admin", admin];
        let deployed = run(&[&deploy[..], &["--set", &secret, "--set", "PASSWORD_SECRET=pepper"]].concat(), wait::LONG);
        assert!(deployed.status.success(), "{}", deployed.stderr);
    }
    let vectors: Value = serde_json::from_str(include_str!("../../../wit/tests/vectors.json")).expect("JSON");
    json_web_tokens(client, &vectors);
    passwords(client, &vectors);
    hono_middleware(client, &vectors);
    digests(client);
    webhooks(client);
    javascript_runtime(&format!("http://{}/js", cluster.address(1)), admin);
}

fn javascript_runtime(module_url: &str, admin: &str) {
    let output = Command::new(prerequisites::binary(prerequisites::NODE, "node"))
        .args(["--import", "../../testing/register.js", "checks/cluster.js"])
        .current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("../wit/js/tests/sample"))
        .env("MODULE_URL", module_url)
        .env("ADMIN", admin)
        .env("RAFTLET", paths::raftlet())
        .output()
        .expect("Node.js starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&[output.stdout, output.stderr].concat()));
}

fn json_web_tokens(client: &mut Client, vectors: &Value) {
    for vector in vectors["jwts"].as_array().expect("a list") {
        let parts: Vec<&str> = vector["token"].as_str().expect("text").split('.').collect();
        let mut forged = vector.clone();
        forged["token"] = [parts[0], "e30", parts[2]].join(".").into();
        for path in ["/js/verify", "/rust/verify"] {
            let statuses = [vector, &forged].map(|body| post(client, path, body).status);
            assert_eq!(statuses, [200, 401], "{path} {}", vector["alg"]);
        }
    }
}

fn passwords(client: &mut Client, vectors: &Value) {
    let log_in = |client: &mut Client, name: &str, hash: &Value, password: &Value| {
        text(post(client, "/js/import", &json!({ "name": name, "password": hash })));
        post(client, "/js/login", &json!({ "name": name, "password": password }))
    };
    let mut cases = vectors["passwords"].as_array().expect("a list").clone();
    for language in ["js", "rust"] {
        let hash = text(post(client, &format!("/{language}/signup"), &json!({ "name": "new", "password": PASSWORD })));
        let right = [PASSWORD, "Gru\u{308}\u{df}e aus Ko\u{308}ln"];
        cases.push(
            json!({ "name": language, "hash": hash, "right": right, "wrong": ["Gru\u{308}\u{df}e aus Br\u{fc}hl"] }),
        );
    }
    for case in cases {
        let (name, hash) = (case["name"].as_str().expect("text"), &case["hash"]);
        for (list, is_match, status) in [("right", true, 200), ("wrong", false, 401)] {
            for password in case[list].as_array().expect("a list") {
                assert_eq!(post(client, "/rust/fits", &json!([hash, password])).json(), is_match, "{name}: {password}");
                assert_eq!(log_in(client, name, hash, password).status, status, "{name}: {password}");
            }
        }
    }
    // A wrong password that has three forms is the most that a hook computes.
    let wrong = log_in(client, "old", &json!(SCRYPT), &json!("Gru\u{308}\u{df}e aus Br\u{fc}hl"));
    assert_eq!(wrong.status, 401, "{wrong}");
    assert!(text(log_in(client, "old", &json!(SCRYPT), &json!(PASSWORD))).starts_with("$argon2id$"));
}

fn hono_middleware(client: &mut Client, vectors: &Value) {
    let own = format!("Bearer {}", text(client.get("/js/token").expect("a response")));
    let foreign = format!("Bearer {}", vectors["jwts"][0]["token"].as_str().expect("text"));
    for (path, authorization, status) in [
        ("/js/jwt", &*own, 200),
        ("/js/jwt", &foreign, 200),
        ("/js/jwt", &foreign[..foreign.len() - 4], 401),
        ("/js/jwt", "Bearer a.b.c", 401),
        ("/js/bearer", "Bearer right", 200),
        ("/js/bearer", "Bearer wrong", 401),
        ("/js/basic", "Basic YW5uOnJpZ2h0", 200),
        ("/js/basic", "Basic YW5uOndyb25n", 401),
        ("/js/basic", "Basic !", 401),
    ] {
        for method in ["GET", "POST"] {
            let response = client.request(method, path, &[("authorization", authorization)], b"").expect("a response");
            assert_eq!(response.status, status, "{method} {path} with {authorization}: {response}");
        }
    }
}

fn digests(client: &mut Client) {
    let (tag, digest) = (crypto::hmac(Hash::Sha256, b"Jefe", b"sample"), crypto::digest(Hash::Sha1, b"abc"));
    assert_eq!(client.get("/js/early").expect("a response").json(), json!([hex::encode(&tag), hex::encode(&digest)]));
    assert_eq!(client.request("POST", "/rust/sha1", &[], b"abc").expect("a response").body, digest);
    assert_eq!(text(client.get("/js/unsupported").expect("a response")), "NotSupportedError");
}

fn webhooks(client: &mut Client) {
    for bytes in [50_000, 1_000_000] {
        let body = json!({ "lines": "x".repeat(bytes) }).to_string();
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs();
        let tag = crypto::hmac(Hash::Sha256, HOOK_SECRET.as_bytes(), format!("{now}.{body}").as_bytes());
        for (time, status) in [(now, 200), (now + 1, 401)] {
            let header = format!("t={time},v1={}", hex::encode(&tag));
            let response = client.request("POST", "/js/hook", &[("stripe-signature", &header)], body.as_bytes());
            let response = response.expect("a response");
            assert_eq!(response.status, status, "{bytes} bytes: {response}");
        }
    }
}
