use std::time::Duration;

use axum::response::{IntoResponse, Redirect};
use p256::ecdsa::signature::hazmat::PrehashSigner as _;
use p256::ecdsa::{Signature, SigningKey};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use super::*;
use crate::guest::TestHost;
use crate::web::prelude::*;
use crate::web::{HOUR, Session, Sessions};
use crate::{BEFORE, Reply, Request};

#[derive(Debug, Serialize, Deserialize)]
struct Customer {
    sub: String,
    email: String,
}

impl Record for Customer {
    const TABLE: &'static str = "customers";
    type Key = String;

    fn key(&self) -> String {
        self.sub.clone()
    }
}

async fn log_in(
    mut store: Store,
    mut sessions: Sessions,
    IdToken(customer): IdToken<Customer>,
) -> Result<impl IntoResponse, Problem> {
    store.save(&customer)?;
    Ok((sessions.begin(&customer, HOUR), Redirect::to("/mine")))
}

async fn mine(Session(customer): Session<Customer>) -> String {
    customer.email
}

fn router() -> Router {
    let by = |path, issuer| {
        let page = oidc_login_page(issuer, "email").post(log_in);
        Router::new().route(path, page).before(path, check_id_token::<Customer>(issuer))
    };
    by("/shop", "SHOP").merge(by("/other", "OTHER")).route("/careless", post(log_in)).route("/mine", get(mine))
}

crate::serve!(router, headers = ["cookie", "origin"]);

const VERIFIER: &str = "dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk";
/// The pair of RFC 7636, appendix B.
const NONCE: &str = "E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM";

fn base64(bytes: impl AsRef<[u8]>) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

fn text(header: &Value, claims: &Value) -> String {
    format!("{}.{}", base64(header.to_string()), base64(claims.to_string()))
}

/// A key of an issuer: each number makes another one.
fn key(number: u8) -> SigningKey {
    SigningKey::from_slice(&[number; 32]).unwrap()
}

fn public(key: &SigningKey, kid: &str) -> Value {
    let point = key.verifying_key().to_sec1_point(false);
    let [x, y] = [&point.as_bytes()[1..33], &point.as_bytes()[33..]].map(base64);
    json!({ "kty": "EC", "crv": "P-256", "kid": kid, "use": "sig", "x": x, "y": y })
}

fn signed(key: &SigningKey, header: &Value, claims: &Value) -> String {
    let text = text(header, claims);
    let signature: Signature = key.sign_prehash(&Sha256::digest(&text)).unwrap();
    format!("{text}.{}", base64(signature.to_bytes()))
}

fn host() -> TestHost<Service> {
    let mut host = TestHost::<Service>::default();
    host.context.time_ms = 1_767_225_600_000;
    let keys = json!({ "keys": [public(&key(1), "old"), public(&key(2), "new"), super::keys::tests::rsa("rsa")] });
    for (issuer, url) in [("SHOP", "https://id.example"), ("OTHER", "https://other.example")] {
        let discovery = json!({ "issuer": url, "authorization_endpoint": format!("{url}/</script>") });
        host.settings.insert(issuer.into(), discovery.to_string());
        host.settings.insert(format!("{issuer}_KEYS"), keys.to_string());
        host.settings.insert(format!("{issuer}_CLIENT"), "shop".into());
    }
    host
}

fn claims(host: &TestHost<Service>) -> Value {
    let now = host.context.time_ms / 1_000;
    json!({
        "iss": "https://id.example", "aud": "shop", "iat": now, "exp": now + 3_600, "nonce": NONCE,
        "sub": "a1", "email": "ann@a.example", "phone": "555-0100",
    })
}

fn new(host: &TestHost<Service>) -> String {
    signed(&key(2), &json!({ "alg": "ES256", "kid": "new" }), &claims(host))
}

fn request(path: &str, token: &str) -> Request {
    let form = Request::new(Method::Post, path).with_header("content-type", "application/x-www-form-urlencoded");
    form.with_header("cookie", format!("a=b; __Host-login={VERIFIER}")).with_body(format!("id_token={token}"))
}

/// 303 for who is logged in, and why others aren't.
fn present_token(host: &mut TestHost<Service>, token: &str) -> (u16, String) {
    status_and_detail(&host.send(request("/shop", token)))
}

fn status_and_detail(reply: &Reply) -> (u16, String) {
    let problem: Value = serde_json::from_slice(&reply.body).unwrap_or_default();
    (reply.status, problem["detail"].as_str().unwrap_or_default().into())
}

#[test]
fn valid_id_token_starts_session() {
    let mut host = host();
    let token = new(&host);
    let reply = host.send(request("/shop", &token));
    assert_eq!(reply.status, 303, "{:?}", status_and_detail(&reply));
    let cookie = reply.headers.iter().find(|header| header.name == "set-cookie").unwrap();
    let cookie = str::from_utf8(&cookie.value).unwrap().split(';').next().unwrap().to_owned();
    let mine = host.send(Request::new(Method::Get, "/mine").with_header("cookie", cookie));
    assert_eq!(mine.body, b"ann@a.example");
}

#[test]
fn old_and_new_keys_are_both_accepted() {
    let claims = claims(&host());
    for (alg, kid, signer, reason) in [
        ("ES256", Some("old"), 1, ""),
        ("ES256", Some("new"), 2, ""),
        ("ES256", None, 1, ""),
        ("ES256", Some("old"), 2, "no valid signature"),
        ("ES256", None, 3, "no valid signature"),
        ("ES256", Some("next"), 2, "unknown key"),
        ("RS256", Some("new"), 2, "unknown key"),
    ] {
        let header = kid.map_or(json!({ "alg": alg }), |kid| json!({ "alg": alg, "kid": kid }));
        let (status, detail) = present_token(&mut host(), &signed(&key(signer), &header, &claims));
        assert!(
            status == if reason.is_empty() { 303 } else { 401 } && detail.contains(reason),
            "{header}: {status} {detail}"
        );
    }
    let text = text(&json!({ "alg": "RS256", "kid": "rsa" }), &claims);
    assert_eq!(present_token(&mut host(), &super::keys::tests::signed_with_rsa(&text)).0, 303);
}

#[test]
fn issuer_audience_and_age_are_checked() {
    let mut vectors: Value = serde_json::from_str(include_str!("claims.json")).unwrap();
    let cases: Vec<(Value, String)> = serde_json::from_value(vectors["cases"].take()).unwrap();
    for ((changes, reason), keeps_nulls) in cases.iter().flat_map(|case| [(case, true), (case, false)]) {
        let mut host = host();
        let mut claims = claims(&host);
        claims.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        claims.as_object_mut().unwrap().retain(|_, claim| keeps_nulls || !claim.is_null());
        let (status, detail) = present_token(&mut host, &signed(&key(1), &json!({ "alg": "ES256" }), &claims));
        assert!(
            status == if reason.is_empty() { 303 } else { 401 } && detail.contains(reason),
            "{changes}: {status} {detail}"
        );
    }
}

#[test]
fn other_cookies_break_neither_the_login_nor_the_session() {
    let others: [&[u8]; 7] = ["city=München".as_bytes(), b"city=M\xfcnchen", b"\xff", b"a=\"b", b"=", b";;", b"a=1,2"];
    for other in others {
        let mut host = host();
        let beside = |cookie: &[u8]| [other, b"; ", cookie, b";", other].concat();
        let mut request = request("/shop", &new(&host));
        request.headers.retain(|header| header.name != "cookie");
        let reply = host.send(request.with_header("cookie", beside(format!("__Host-login={VERIFIER}").as_bytes())));
        assert_eq!(reply.status, 303, "{other:?}");
        let set = &reply.headers.iter().find(|header| header.name == "set-cookie").unwrap().value;
        let session = set.split(|byte| *byte == b';').next().unwrap();
        let mine = host.send(Request::new(Method::Get, "/mine").with_header("cookie", beside(session)));
        assert_eq!(mine.status, 200, "{other:?}");
    }
}

#[test]
fn unsupported_algorithms_and_malformed_tokens_are_rejected() {
    let mut host = host();
    let claims = claims(&host);
    for header in [json!({ "alg": "none" }), json!({ "alg": "HS256" }), json!({ "alg": "ES256", "crit": ["b64"] })] {
        for token in [signed(&key(1), &header, &claims), format!("{}.", text(&header, &claims))] {
            let (status, detail) = present_token(&mut host, &token);
            assert!(status == 401 && detail.contains("is not supported"), "{header}: {status} {detail}");
        }
    }
    for token in ["", "a", "a.b", "a.b.c", "e30.e30.", "ä.ä.ä"] {
        assert_eq!(present_token(&mut host, token).0, 401, "{token}");
    }
}

#[test]
fn nonce_is_single_use() {
    let mut host = host();
    let token = new(&host);
    assert_eq!(present_token(&mut host, &token).0, 303);
    assert_eq!(present_token(&mut host, &token), (401, "the token was used already; log in again".into()));
    host.advance(Duration::from_secs(600));
    assert_eq!(present_token(&mut host, &token), (401, "the token has expired; log in again".into()));
    let token = new(&host);
    assert_eq!(present_token(&mut host, &token).0, 303);
    assert_eq!(host.store().list::<Used>().all().len(), 1, "old ones are forgotten");
}

#[test]
fn token_is_bound_to_requesting_browser() {
    let mut host = host();
    let token = new(&host);
    let local = ("origin", "http://localhost:8080");
    for (cookie, origin, status) in [
        ("__Host-login=other", None, 401),
        ("a=1,__Host-login=VERIFIER", None, 401),
        ("login=VERIFIER", None, 401),
        ("login=VERIFIER", Some(local), 303),
    ] {
        let mut request = request("/shop", &token);
        request.headers.retain(|header| header.name != "cookie");
        let request = request.with_header("cookie", cookie.replace("VERIFIER", VERIFIER));
        let request = origin.into_iter().fold(request, |request, (name, value)| request.with_header(name, value));
        assert_eq!(host.send(request).status, status, "{cookie} {origin:?}");
    }
}

#[test]
fn log_has_only_needed_claims_and_is_bound_to_path() {
    let mut host = host();
    let token = new(&host);
    let checked = host.query(vec![request("/shop", &token).with_header(BEFORE, "")]).remove(0);
    let text = String::from_utf8(checked.body).unwrap();
    assert!(text.contains("ann@a.example") && !text.contains("555-0100") && !text.contains(&token), "{text}");
    let mut logged = |path: &str, text: &str| {
        let request = Request::new(Method::Post, path).with_header("content-type", "application/json");
        host.send(request.with_header(BEFORE, "mark").with_body(text)).status
    };
    assert_eq!(logged("/other", &text), 401);
    assert_eq!(logged("/careless", &text), 401);
    assert_eq!(logged("/shop", &text.replace("ann@", "bob@")), 401);
    assert_eq!(logged("/shop", &text), 303);
}

#[test]
fn login_page_embeds_issuer_config() {
    let mut host = host();
    let page = host.call("GET /shop", ());
    let config = r#"{"authorization_endpoint":"https://id.example/\u003c/script>","client_id":"shop","scope":"openid email","token_endpoint":null}"#;
    assert!(page.text().contains(&format!("= {config};")), "{}", page.text());
    assert_eq!(page.0.content_type, "text/html; charset=utf-8");
}
