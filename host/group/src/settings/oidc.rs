//! Rejects unusable OpenID Connect documents when they are set, because afterwards every login would fail, and nobody can read a setting back.
//!
//! The SDKs read an issuer's discovery document from the setting `NAME`, and its JWKS from `NAME_KEYS`. Other modules may use such names for
//! anything, so a pair is only checked if its content shows that it describes an issuer. Messages never quote a value.

use std::ops::RangeInclusive;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raftlet_program::Settings;
use serde::Deserialize;
use serde_json::Value;

/// The RSA key sizes that the SDKs accept.
const RSA_BITS: RangeInclusive<usize> = 2_048..=8_192;

/// A larger JWKS is stored without its certificate chains. Release 0.3.0 accepted this much, and stored it as it was.
const VERBATIM_BYTES_MAX: usize = 15 << 10;

/// The members of a JSON Web Key (RFC 7517) that the SDKs read.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Key {
    kty: String,
    #[serde(rename = "kid")]
    _kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
    crv: String,
    x: String,
    y: String,
    n: String,
    e: String,
}

/// Checks the issuers in `settings` that `set` has changed. Earlier mistakes don't block other changes.
pub(super) fn check(settings: &Settings, set: &Settings) -> Result<(), String> {
    for (name, keys) in settings {
        let Some(issuer) = name.strip_suffix("_KEYS") else { continue };
        let discovery = settings.get(issuer);
        let is_issuer = discovery.is_some_and(|text| is_discovery(text));
        let is_changed = set.contains_key(name) || set.contains_key(issuer);
        if is_changed && (is_issuer || is_html(keys) || is_discovery(keys)) {
            check_keys(keys).map_err(|reason| {
                format!(
                    "the setting {name} is not a usable JWKS: {reason}. Set it to the document at the issuer's jwks_uri"
                )
            })?;
        }
        let has_client = settings.contains_key(&format!("{issuer}_CLIENT"));
        if let Some(text) = discovery.filter(|_| is_changed && !is_issuer && has_client && check_keys(keys).is_ok()) {
            check_discovery(text).map_err(|reason| {
                format!(
                    "the setting {issuer} is not an OpenID Connect discovery document: {reason}. \
                     Set it to the issuer's /.well-known/openid-configuration"
                )
            })?;
        }
    }
    Ok(())
}

/// Drops the certificate chains of large key sets. The SDKs don't read them, and they would take most of the space for settings.
pub(super) fn compact(settings: &mut Settings) {
    let compacted = settings.iter().filter(|(_, keys)| keys.len() > VERBATIM_BYTES_MAX).filter_map(|(name, keys)| {
        settings.get(name.strip_suffix("_KEYS")?).filter(|discovery| is_discovery(discovery))?;
        let mut json = parse(keys).ok()?;
        for key in json.get_mut("keys")?.as_array_mut()?.iter_mut().filter_map(Value::as_object_mut) {
            key.remove("x5c");
        }
        Some((name.clone(), json.to_string()))
    });
    let compacted: Vec<_> = compacted.collect();
    settings.extend(compacted);
}

/// Strips a byte order mark and leading whitespace.
fn trimmed(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_start()
}

fn is_html(text: &str) -> bool {
    let start = trimmed(text).chars().take(14).collect::<String>().to_ascii_lowercase();
    ["<!doctype html", "<html", "<head"].iter().any(|tag| start.starts_with(tag))
}

fn is_discovery(text: &str) -> bool {
    parse(text).is_ok_and(|json| json["issuer"].is_string() && json["authorization_endpoint"].is_string())
}

fn parse(text: &str) -> Result<Value, String> {
    if is_html(text) {
        return Err("it is an HTML page, probably an error page or a redirect".into());
    }
    if text.starts_with('\u{feff}') {
        return Err("it begins with a byte order mark".into());
    }
    serde_json::from_str(text).map_err(|error| format!("it is not JSON ({error})"))
}

/// Explains why a text is not a discovery document. Plain text, such as a URL, is accepted, because the module may
/// verify tokens itself.
fn check_discovery(text: &str) -> Result<(), String> {
    if !is_html(text) && !trimmed(text).starts_with('{') {
        return Ok(());
    }
    let missing = if parse(text)?["issuer"].is_string() { "authorization_endpoint" } else { "issuer" };
    Err(format!("it has no \"{missing}\""))
}

fn check_keys(text: &str) -> Result<(), String> {
    if is_discovery(text) {
        return Err("it is the issuer's discovery document".into());
    }
    let json = parse(text)?;
    let keys = json["keys"].as_array().ok_or("it has no array \"keys\"")?;
    let mut problems = Vec::new();
    for (number, key) in (1..).zip(keys) {
        let key = Key::deserialize(key).map_err(|_| format!("key {number} is not an object of strings"))?;
        problems.extend(key.check().err().map(|reason| format!("key {number} {reason}")));
    }
    // Issuers also publish keys for encryption and for other algorithms.
    match problems.first() {
        _ if keys.is_empty() => Err("it contains no keys".into()),
        Some(first) if problems.len() == keys.len() => Err(format!("no key can verify RS256 or ES256 ({first})")),
        _ => Ok(()),
    }
}

impl Key {
    fn check(&self) -> Result<(), String> {
        let decode = |name: &str, text: &str| {
            let bytes = URL_SAFE_NO_PAD.decode(text).ok().filter(|bytes| !bytes.is_empty());
            bytes.ok_or_else(|| format!("has no \"{name}\" in unpadded base64url"))
        };
        let alg = match (&*self.kty, &*self.crv) {
            ("RSA", _) => "RS256",
            ("EC", "P-256") => "ES256",
            _ => return Err("is neither an RSA nor a P-256 key".into()),
        };
        if self.usage.as_ref().is_some_and(|usage| usage != "sig") {
            return Err("is not for signatures".into());
        }
        if self.alg.as_ref().is_some_and(|declared| declared != alg) {
            return Err("is for another algorithm".into());
        }
        if alg == "ES256" {
            let lengths = [decode("x", &self.x)?.len(), decode("y", &self.y)?.len()];
            return if lengths == [32; 2] { Ok(()) } else { Err("has coordinates that are not 32 bytes long".into()) };
        }
        let (modulus, _exponent) = (decode("n", &self.n)?, decode("e", &self.e)?);
        let first = modulus.iter().position(|byte| *byte != 0);
        let bits = first.map_or(0, |at| 8 * (modulus.len() - at) - modulus[at].leading_zeros() as usize);
        let (min, max) = (RSA_BITS.start(), RSA_BITS.end());
        if RSA_BITS.contains(&bits) { Ok(()) } else { Err(format!("has {bits} bits instead of {min} to {max}")) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::merge_settings;
    use super::*;

    const DISCOVERY: &str = r#"{"issuer":"https://id.example","authorization_endpoint":"https://id.example/auth"}"#;
    const HTML: &str = "\n<!DOCTYPE html><title>s3cret</title>";

    fn settings(pairs: &[(&str, &str)]) -> Settings {
        pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
    }

    fn rsa(bytes: usize, changes: &Value) -> Value {
        let mut key = json!({ "kty": "RSA", "n": URL_SAFE_NO_PAD.encode(vec![0xc1; bytes]), "e": "AQAB" });
        key.as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
        key
    }

    fn jwks(keys: &[Value]) -> String {
        json!({ "keys": keys }).to_string()
    }

    #[test]
    fn an_unusable_jwks_is_rejected_in_any_order_with_its_cause() {
        let good = jwks(&[rsa(256, &json!({}))]);
        let one = |changes| jwks(&[rsa(256, &changes)]);
        for (keys, cause) in [
            (HTML.to_owned(), "an HTML page"),
            (DISCOVERY.into(), "the issuer's discovery document"),
            (good[..good.len() / 2].into(), "not JSON (EOF"),
            (format!("\u{feff}{good}"), "byte order mark"),
            ("-----BEGIN PUBLIC KEY-----s3cret".into(), "not JSON"),
            (r#"{"error":"s3cret"}"#.into(), "no array \"keys\""),
            (rsa(256, &json!({})).to_string(), "no array \"keys\""),
            (jwks(&[]), "no keys"),
            (jwks(&[rsa(256, &json!({})), json!("s3cret")]), "key 2 is not an object"),
            (one(json!({ "kid": 7 })), "key 1 is not an object"),
            (one(json!({ "use": "enc" })), "not for signatures"),
            (one(json!({ "alg": "PS256" })), "another algorithm"),
            (one(json!({ "n": "s3cret+/==" })), "no \"n\""),
            (one(json!({ "e": "" })), "no \"e\""),
            (jwks(&[rsa(255, &json!({}))]), "2040 bits"),
            (jwks(&[rsa(1_025, &json!({}))]), "8200 bits"),
            (jwks(&[json!({ "kty": "oct", "k": "s3cret" })]), "neither"),
            (jwks(&[json!({ "kty": "EC", "crv": "P-256", "x": "AA", "y": "AA" })]), "32 bytes"),
        ] {
            let (issuer, bad) = (("OP", DISCOVERY), ("OP_KEYS", &*keys));
            for (before, set) in [(&[][..], &[issuer, bad][..]), (&[issuer], &[bad]), (&[bad], &[issuer])] {
                let reason = merge_settings(settings(before), &settings(set)).unwrap_err();
                assert!(
                    reason.to_string().contains("OP_KEYS")
                        && reason.to_string().contains(cause)
                        && !reason.to_string().contains("s3cret"),
                    "{reason}"
                );
            }
            assert!(merge_settings(settings(&[issuer, bad]), &settings(&[("OTHER", "1")])).is_ok());
            assert!(merge_settings(settings(&[issuer, bad]), &settings(&[("OP_KEYS", "")])).is_ok());
        }
        for keys in [HTML, DISCOVERY] {
            assert!(merge_settings(Settings::new(), &settings(&[("OP_KEYS", keys)])).is_err());
        }
        for (discovery, cause) in [(HTML, "an HTML page"), (&good, "no \"issuer\""), (&DISCOVERY[..20], "not JSON")] {
            let before = settings(&[("OP_KEYS", &good), ("OP_CLIENT", "shop")]);
            let reason = merge_settings(before, &settings(&[("OP", discovery)])).unwrap_err();
            assert!(reason.to_string().contains("the setting OP is") && reason.to_string().contains(cause), "{reason}");
        }
    }

    #[test]
    fn a_large_jwks_is_stored_without_certificate_chains() {
        let large = jwks(&[rsa(256, &json!({ "x5c": ["A".repeat(VERBATIM_BYTES_MAX)] }))]);
        let stored =
            merge_settings(Settings::new(), &settings(&[("OP", DISCOVERY), ("OP_KEYS", &large), ("B_KEYS", &large)]));
        let small = jwks(&[rsa(256, &json!({}))]);
        assert_eq!(stored, Ok(settings(&[("OP", DISCOVERY), ("OP_KEYS", &small), ("B_KEYS", &large)])));
    }

    #[test]
    fn one_usable_key_is_enough_and_other_settings_are_left_alone() {
        let coordinate = URL_SAFE_NO_PAD.encode([7; 32]);
        let ec = json!({ "kty": "EC", "crv": "P-256", "x": coordinate, "y": coordinate });
        let chained = rsa(1_024, &json!({ "use": "sig", "alg": "RS256", "x5c": ["MIIC+/=="] }));
        let encryption = rsa(256, &json!({ "use": "enc", "alg": "RSA-OAEP" }));
        let ed25519 = json!({ "kty": "OKP", "crv": "Ed25519", "x": coordinate });
        for set in [
            &[("OP", DISCOVERY), ("OP_KEYS", &jwks(&[encryption, chained]))][..],
            &[("OP", DISCOVERY), ("OP_KEYS", &jwks(&[ed25519.clone(), ec.clone()]))],
            &[("API", "https://api.example"), ("API_CLIENT", "shop"), ("API_KEYS", "one,two")],
            &[("JWT", "https://id.example"), ("JWT_CLIENT", "shop"), ("JWT_KEYS", &jwks(&[ec]))],
            &[("JWT_KEYS", &jwks(&[ed25519]))],
        ] {
            assert_eq!(merge_settings(Settings::new(), &settings(set)), Ok(settings(set)));
        }
    }
}
