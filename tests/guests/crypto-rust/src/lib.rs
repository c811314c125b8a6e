//! Calls every function of the interface `crypto` through the Rust SDK. Its routes are those of `wit/js/tests/sample`.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raftlet_machine::crypto::{self, Curve, Hash, RsaPadding, Verdict};
use raftlet_machine::web::prelude::*;
use serde_json::Value;

/// Verifies the signature of a JSON Web Token.
async fn verify(Json(input): Json<Value>) -> StatusCode {
    let decode = |text: &str| URL_SAFE_NO_PAD.decode(text).expect("base64url");
    let member = |name: &str| decode(input["jwk"][name].as_str().expect("a member of the key"));
    let (message, signature) = input["token"].as_str().and_then(|token| token.rsplit_once('.')).expect("a token");
    let (message, signature) = (message.as_bytes(), decode(signature));
    let rsa = |padding| crypto::verify_rsa(Hash::Sha256, padding, &member("n"), &member("e"), message, &signature);
    let point = || [vec![4], member("x"), member("y")].concat();
    let is_valid = match input["alg"].as_str().expect("an algorithm") {
        "HS256" => crypto::hmac(Hash::Sha256, &member("k"), message) == signature,
        "RS256" => rsa(RsaPadding::Pkcs1v15) == Verdict::Valid,
        "PS256" => rsa(RsaPadding::Pss { salt_bytes: 32 }) == Verdict::Valid,
        "ES256" => crypto::verify_ecdsa(Curve::P256, Hash::Sha256, &point(), message, &signature) == Verdict::Valid,
        "ES384" => crypto::verify_ecdsa(Curve::P384, Hash::Sha384, &point(), message, &signature) == Verdict::Valid,
        _ => crypto::verify_ed25519(&member("x"), message, &signature) == Verdict::Valid,
    };
    if is_valid { StatusCode::OK } else { StatusCode::UNAUTHORIZED }
}

fn router() -> Router {
    let fits = async |Json((hash, password)): Json<(PasswordHash, String)>| Json(hash.fits(&password));
    Router::new()
        .route("/verify", post(verify))
        .route("/sha1", post(async |body: String| crypto::digest(Hash::Sha1, body.as_bytes())))
        .route("/signup", post(async |Json(input): Json<Value>| input["password"].as_str().unwrap_or("").to_owned()))
        .before("/signup", hash_password)
        .route("/fits", post(fits))
}

raftlet_machine::serve!(router, limits = { fuel_per_command: 200_000_000 });
