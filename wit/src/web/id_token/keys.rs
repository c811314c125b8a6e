//! Verifies JSON Web Signatures (RFC 7515) against a JSON Web Key Set (RFC 7517).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Deserialize;

use super::{Problem, unauthorized};
use crate::crypto::{self, Curve, Hash, RsaPadding, Verdict};

#[derive(Deserialize)]
struct Header {
    alg: String,
    kid: Option<String>,
    /// Critical extensions. None are supported, so a token that has any is rejected.
    crit: Option<serde::de::IgnoredAny>,
}

#[derive(Deserialize)]
struct Keys {
    keys: Vec<Key>,
}

/// A JSON Web Key. Which fields are present depends on the key type.
#[derive(Deserialize)]
#[serde(default)]
#[derive(Default)]
struct Key {
    kty: String,
    kid: Option<String>,
    alg: Option<String>,
    #[serde(rename = "use")]
    usage: Option<String>,
    crv: String,
    x: String,
    y: String,
    n: String,
    e: String,
}

/// Returns the token's payload if one of the keys has signed it. `keys` is the issuer's JSON Web Key Set.
pub(super) fn verify_signature(keys: &str, token: &str) -> Result<Vec<u8>, Problem> {
    let Keys { keys } =
        serde_json::from_str(keys).unwrap_or_else(|error| panic!("the issuer's keys can't be read: {error}"));
    let malformed = || unauthorized("the ID token is malformed");
    let (text, signature) = token.rsplit_once('.').ok_or_else(malformed)?;
    let (header, payload) = text.split_once('.').ok_or_else(malformed)?;
    let bytes = |text: &str| URL_SAFE_NO_PAD.decode(text).map_err(|_| malformed());
    let header: Header = serde_json::from_slice(&bytes(header)?).map_err(|_| malformed())?;
    // Prevents algorithm confusion: the key's type decides the algorithm, and HMAC is never accepted.
    if !["RS256", "ES256"].contains(&&*header.alg) || header.crit.is_some() {
        return Err(unauthorized("the token's signature algorithm is not supported: use RS256 or ES256"));
    }
    let mut candidates = keys.iter().filter(|key| key.is_for(&header)).peekable();
    if candidates.peek().is_none() {
        return Err(unauthorized("the token is signed with an unknown key: the issuer may have rotated its keys"));
    }
    let signature = bytes(signature)?;
    if !candidates.any(|key| key.verify(text.as_bytes(), &signature) == Some(Verdict::Valid)) {
        return Err(unauthorized("the token has no valid signature"));
    }
    bytes(payload)
}

impl Key {
    fn is_for(&self, header: &Header) -> bool {
        let alg = match (&*self.kty, &*self.crv) {
            ("RSA", _) => "RS256",
            ("EC", "P-256") => "ES256",
            _ => return false,
        };
        alg == header.alg
            && self.alg.as_ref().is_none_or(|own| own == alg)
            && self.usage.as_ref().is_none_or(|usage| usage == "sig")
            && (header.kid.is_none() || header.kid == self.kid)
    }

    /// Returns None if the key is not base64url.
    fn verify(&self, message: &[u8], signature: &[u8]) -> Option<Verdict> {
        let bytes = |text: &str| URL_SAFE_NO_PAD.decode(text).ok();
        if self.kty == "RSA" {
            let (modulus, exponent) = (bytes(&self.n)?, bytes(&self.e)?);
            return Some(crypto::verify_rsa(
                Hash::Sha256,
                RsaPadding::Pkcs1v15,
                &modulus,
                &exponent,
                message,
                signature,
            ));
        }
        let point = [vec![4], bytes(&self.x)?, bytes(&self.y)?].concat();
        Some(crypto::verify_ecdsa(Curve::P256, Hash::Sha256, &point, message, signature))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use rsa::sha2::{Digest as _, Sha256};
    use rsa::{BoxedUint, Pkcs1v15Sign, PrivateKey};
    use serde_json::{Value, json};

    use super::*;

    /// RFC 7515, appendices A.2 and A.3.
    const PAYLOAD: &str =
        "eyJpc3MiOiJqb2UiLA0KICJleHAiOjEzMDA4MTkzODAsDQogImh0dHA6Ly9leGFtcGxlLmNvbS9pc19yb290Ijp0cnVlfQ";
    const N: &str = "ofgWCuLjybRlzo0tZWJjNiuSfb4p4fAkd_wWJcyQoTbji9k0l8W26mPddxHmfHQp-Vaw-4qPCJrcS2mJPMEzP1Pt0Bm4d4QlL-yRT-SFd2lZS-pCgNMsD1W_YpRPEwOWvG6b32690r2jZ47soMZo9wGzjb_7OMg0LOL-bSf63kpaSHSXndS5z5rexMdbBYUsLA9e-KXBdQOS-UTo7WTBEMa2R2CapHg665xsmtdVMTBQY4uDZlxvb3qCo5ZwKh9kG4LT6_I5IhlJH7aGhyxXFvUK-DWNmoudF8NAco9_h9iaGNj8q2ethFkMLs91kzk2PAcDTW9gb54h4FRWyuXpoQ";
    const D: &str = "Eq5xpGnNCivDflJsRQBXHx1hdR1k6Ulwe2JZD50LpXyWPEAeP88vLNO97IjlA7_GQ5sLKMgvfTeXZx9SE-7YwVol2NXOoAJe46sui395IW_GO-pWJ1O0BkTGoVEn2bKVRUCgu-GjBVaYLU6f3l9kJfFNS3E0QbVdxzubSu3Mkqzjkn439X0M_V51gfpRLI9JYanrC4D4qAdGcopV_0ZHHzQlBjudU2QvXt4ehNYTCBr6XCLQUShb1juUO1ZdiYoFaFQT5Tw8bGUl_x_jTj3ccPDVZFD9pIuhLhBOneufuBiB4cS98l2SR_RQyGWSeWjnczT0QU91p1DhOVRuOopznQ";
    const P: &str = "4BzEEOtIpmVdVEZNCqS7baC4crd0pqnRH_5IB3jw3bcxGn6QLvnEtfdUdiYrqBdss1l58BQ3KhooKeQTa9AB0Hw_Py5PJdTJNPY8cQn7ouZ2KKDcmnPGBY5t7yLc1QlQ5xHdwW1VhvKn-nXqhJTBgIPgtldC-KDV5z-y2XDwGUc";
    const Q: &str = "uQPEfgmVtjL0Uyyx88GZFF1fOunH3-7cepKmtH4pxhtCoHqpWmT8YAmZxaewHgHAjLYsp1ZSe7zFYHj7C6ul7TjeLQeZD_YwD66t62wDmpe_HlB-TnBA-njbglfIsRLtXlnDzQkv5dTltRJ11BKBBypeeF6689rjcJIDEz9RWdc";
    const RSA_SIGNATURE: &str = "cC4hiUPoj9Eetdgtv3hF80EGrhuB__dzERat0XF9g2VtQgr9PJbu3XOiZj5RZmh7AAuHIm4Bh-0Qc_lF5YKt_O8W2Fp5jujGbds9uJdbF9CUAr7t1dnZcAcQjbKBYNX4BAynRFdiuB--f_nZLgrnbyTyWzO75vRK5h6xBArLIARNPvkSjtQBMHlb1L07Qe7K0GarZRmB_eSN9383LcOLn6_dO--xi12jzDwusC-eOkHWEsqtFZESc6BfI7noOPqvhJ1phCnvWh6IeYI2w9QOYEUipUTI8np6LbgGY9Fs98rqVt5AXLIhWkWywlVmtVrBp0igcN_IoypGlUPQGe77Rw";
    const EC_SIGNATURE: &str = "DtEhU3ljbEg8L38VWAfUAqOyKAM6-Xx-F4GawxaepmXFCgfTjDxw5djxLa8ISlSApmWQxfKTUJqPP3-Kg6NU1Q";

    pub fn rsa(kid: &str) -> Value {
        json!({ "kty": "RSA", "kid": kid, "n": N, "e": "AQAB" })
    }

    pub fn signed_with_rsa(text: &str) -> String {
        let number = |text| BoxedUint::from_be_slice_vartime(&URL_SAFE_NO_PAD.decode(text).unwrap());
        let key =
            PrivateKey::from_components(number(N), number("AQAB"), number(D), vec![number(P), number(Q)]).unwrap();
        let scheme = Pkcs1v15Sign::new::<Sha256>();
        format!("{text}.{}", URL_SAFE_NO_PAD.encode(key.sign(scheme, &Sha256::digest(text)).unwrap()))
    }

    #[test]
    fn rfc_7515_examples_verify() {
        let ec = json!({
            "kty": "EC", "crv": "P-256",
            "x": "f83OJ3D2xF1Bg8vub9tLe1gHMzV76e8Tus9uPHvRVEU", "y": "x_FEzRu9m36HLN_tue659LNpXW6pCyStikYjKIWI5a0",
        });
        let keys = json!({ "keys": [ec, rsa("a"), { "kty": "OKP", "crv": "Ed25519" }] }).to_string();
        for (alg, signature) in [("RS256", RSA_SIGNATURE), ("ES256", EC_SIGNATURE)] {
            let header = URL_SAFE_NO_PAD.encode(json!({ "alg": alg }).to_string());
            let payload = verify_signature(&keys, &format!("{header}.{PAYLOAD}.{signature}")).unwrap();
            assert!(payload.starts_with(br#"{"iss":"joe""#), "{alg}");
            for wrong in [
                format!("{header}.{}.{signature}", PAYLOAD.replace("MTkz", "MTk0")),
                format!("{header}.{PAYLOAD}.{}", signature.replacen('x', "y", 1)),
                format!("{header}.{PAYLOAD}.{}", &signature[4..]),
                format!("{header}.{PAYLOAD}.{signature}AAAA"),
                format!("{header}.{PAYLOAD}."),
            ] {
                assert_eq!(verify_signature(&keys, &wrong).unwrap_err().status, 401, "{wrong}");
            }
        }
        assert_eq!(signed_with_rsa("e30.e30").split('.').count(), 3);
    }

    #[test]
    fn short_rsa_key_is_rejected() {
        let (n, signature) = (
            "vO3hR_AwIz1qyp7olM4_WceNd46Wy83SXM6y2okwIYwrZ-TyFLwnOFe39TYBjKTef8_CRkA0qWj8khSCSDkh2N3AqfT5Ky0qMtZOpzpGCoSlofPbEJoA6oQWVsZOUARmYmaQ364vEBtcJ2w9SNXSYIUi2cuyByx09OrhL4Nn_sE",
            "XxDAstN5bYlbAwAjYe-UhcsSlfGeLWsiimN5nijCoUEKfhs6zIDbp_qzZ8qokA_5aB702qTFseRIh9rxiAtZWMzZlLEpWiLE1bhK-Ln8JzGRH-cVj4JicDihQcDzmy1tBDe49IHeB32POUVyi3Z44SuxJIqO9__RJGabYSbT9ko",
        );
        let keys = json!({ "keys": [{ "kty": "RSA", "n": n, "e": "AQAB" }] }).to_string();
        let result =
            verify_signature(&keys, &format!("{}.e30.{signature}", URL_SAFE_NO_PAD.encode(r#"{"alg":"RS256"}"#)));
        assert_eq!(result.unwrap_err().detail, "the token has no valid signature");
    }

    #[test]
    fn key_must_match_use_and_algorithm() {
        let header = URL_SAFE_NO_PAD.encode(r#"{"alg":"RS256"}"#);
        let token = format!("{header}.{PAYLOAD}.{RSA_SIGNATURE}");
        for (name, value, is_good) in [
            ("use", "sig", true),
            ("use", "enc", false),
            ("alg", "RS256", true),
            ("alg", "PS256", false),
            ("n", &N[..N.len() / 2], false),
            ("e", "AQAC", false),
            ("e", "", false),
        ] {
            let mut key = rsa("a");
            key[name] = value.into();
            assert_eq!(
                verify_signature(&json!({ "keys": [key] }).to_string(), &token).is_ok(),
                is_good,
                "{name} {value}"
            );
        }
    }
}
