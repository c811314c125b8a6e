//! The Rust SDK against `vectors.json`, which the JavaScript SDK passes too (`wit/js/tests/vectors.test.js`). The sections about primitives are run
//! through the host's imports, in `host/guest/tests/guest/crypto.rs`.
#![cfg(feature = "auth")]

use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raftlet_machine::axum::http::HeaderMap;
use raftlet_machine::crypto::{self, Curve, Hash, RsaPadding, Verdict};
use raftlet_machine::guest::TestHost;
use raftlet_machine::web::prelude::*;
use serde_json::{Value, json};

static VECTORS: LazyLock<Value> = LazyLock::new(|| serde_json::from_str(include_str!("vectors.json")).unwrap());

fn all(list: &Value) -> &[Value] {
    list.as_array().filter(|list| !list.is_empty()).unwrap()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

async fn hook(ctx: Context, headers: HeaderMap, body: String) -> Result<Json<Value>, Problem> {
    verify_webhook(&ctx, "HOOK_SECRET", &headers, &body).map(Json)
}

fn router() -> Router {
    let sign_up = async |body: String| (StatusCode::CREATED, body);
    Router::new().route("/hook", post(hook)).route("/signup", post(sign_up)).before("/signup", hash_password)
}

raftlet_machine::serve!(router, headers = ["stripe-signature", "webhook-id", "webhook-timestamp", "webhook-signature"]);

#[test]
fn webhooks() {
    for vector in all(&VECTORS["webhooks"]) {
        let mut host = TestHost::<Service>::default();
        host.settings.extend(vector["secret"].as_str().map(|secret| ("HOOK_SECRET".into(), secret.into())));
        host.context.time_ms = VECTORS["webhookTime"].as_u64().unwrap() * 1_000 + 999;
        let request = Request::new(Method::Post, "/hook").with_body(text(&vector["body"]));
        let headers = vector["headers"].as_object().unwrap().iter();
        let reply = host.send(headers.fold(request, |request, (name, value)| request.with_header(name, text(value))));
        let names_setting = String::from_utf8(reply.body).unwrap().contains("HOOK_SECRET");
        assert_eq!(reply.status, vector["status"], "{vector}");
        assert_eq!(names_setting, vector["namesSetting"] == true, "{vector}");
    }
}

#[test]
fn stored_passwords() {
    for vector in all(&VECTORS["passwords"]) {
        let hash = PasswordHash::try_from(text(&vector["hash"]).to_owned()).unwrap();
        for (list, fits) in [("right", true), ("wrong", false)] {
            for password in all(&vector[list]) {
                assert_eq!(hash.fits(text(password)), fits, "{}: {password}", vector["name"]);
            }
        }
    }
}

#[test]
fn new_passwords() {
    let mut host = TestHost::<Service>::default();
    for vector in all(&VECTORS["passwordLengths"]) {
        let password = text(&vector["text"]).repeat(vector["times"].as_u64().unwrap() as usize);
        let reply = host.call("POST /signup", json!({ "password": password }));
        assert_eq!(reply.status(), vector["status"], "{vector}");
        assert!(reply.status() == 201 || reply.text().contains(" characters"), "{}", reply.text());
    }
    // The same format and parameters as the first stored vector, computed from the composed form.
    let hash = host.call("POST /signup", json!({ "password": "Ko\u{308}lner Dom" })).json()["password"].take();
    let (parts, model) = (text(&hash).split('$').collect::<Vec<_>>(), text(&VECTORS["passwords"][0]["hash"]));
    assert!(model.starts_with(&parts[..4].join("$")) && model.len() == text(&hash).len(), "{hash}");
    let [salt, output] = [4, 5].map(|at| base64::engine::general_purpose::STANDARD_NO_PAD.decode(parts[at]).unwrap());
    let params = crypto::Argon2Params { memory_kib: 7_168, passes: 5, lanes: 1, output_bytes: 32 };
    assert_eq!(crypto::argon2id("K\u{f6}lner Dom".as_bytes(), &salt, params), Ok(output));
}

#[test]
fn json_web_tokens() {
    for vector in all(&VECTORS["jwts"]) {
        let (signed, signature) = text(&vector["token"]).rsplit_once('.').unwrap();
        let signature = URL_SAFE_NO_PAD.decode(signature).unwrap();
        let member = |name: &str| URL_SAFE_NO_PAD.decode(text(&vector["jwk"][name])).unwrap();
        let is_valid = |message: &[u8]| {
            let rsa =
                |padding| crypto::verify_rsa(Hash::Sha256, padding, &member("n"), &member("e"), message, &signature);
            let point = || [vec![4], member("x"), member("y")].concat();
            let verdict = match text(&vector["alg"]) {
                "HS256" => return crypto::hmac(Hash::Sha256, &member("k"), message) == signature,
                "RS256" => rsa(RsaPadding::Pkcs1v15),
                "PS256" => rsa(RsaPadding::Pss { salt_bytes: 32 }),
                "ES256" => crypto::verify_ecdsa(Curve::P256, Hash::Sha256, &point(), message, &signature),
                "ES384" => crypto::verify_ecdsa(Curve::P384, Hash::Sha384, &point(), message, &signature),
                _ => crypto::verify_ed25519(&member("x"), message, &signature),
            };
            verdict == Verdict::Valid
        };
        assert!(is_valid(signed.as_bytes()) && !is_valid(&signed.as_bytes()[1..]), "{}", vector["alg"]);
    }
}
