//! AWS Signature Version 4 in request headers, which unlike presigned URLs don't end up in the logs of proxies.
//! Implemented here because `rusty-s3` signs only URLs, and AWS's own crate adds twenty dependencies.

use std::fmt::Write as _;
use std::time::SystemTime;

use hmac::{Hmac, Mac as _};
use hyper::Request;
use hyper::header::{AUTHORIZATION, HeaderName, HeaderValue};
use rusty_s3::Credentials;
use sha2::{Digest as _, Sha256};

const DATE: HeaderName = HeaderName::from_static("x-amz-date");
const CONTENT: HeaderName = HeaderName::from_static("x-amz-content-sha256");
const TOKEN: HeaderName = HeaderName::from_static("x-amz-security-token");
/// Instead of a body's hash.
pub const UNSIGNED: &str = "UNSIGNED-PAYLOAD";

/// Whether the text is a valid header value, as every input of a signature must be.
pub fn is_signable(text: &str) -> bool {
    HeaderValue::from_bytes(text.as_bytes()).is_ok()
}

/// Signs a request that already has all other headers, including `Host`. `content` is the hash of the body, or
/// [`UNSIGNED`].
pub fn sign<B>(request: &mut Request<B>, content: &str, credentials: &Credentials, region: &str, now: SystemTime) {
    let value = |text: &str| HeaderValue::from_bytes(text.as_bytes()).expect("credentials and region are signable");
    let secret = |text: &str| {
        let mut value = value(text);
        value.set_sensitive(true);
        value
    };
    let time = humantime::format_rfc3339_seconds(now).to_string().replace(['-', ':'], "");
    let day = &time[..8];
    request.headers_mut().insert(DATE, value(&time));
    request.headers_mut().insert(CONTENT, value(content));
    if let Some(token) = credentials.token() {
        request.headers_mut().insert(TOKEN, secret(token));
    }

    let mut headers: Vec<_> = request.headers().iter().collect();
    headers.sort_unstable_by_key(|(name, _)| name.as_str());
    let names = headers.iter().map(|(name, _)| name.as_str()).collect::<Vec<_>>().join(";");
    let mut canonical = format!("{}\n{}\n", request.method(), request.uri().path());
    let mut query: Vec<_> = request.uri().query().unwrap_or_default().split('&').collect();
    query.sort_unstable_by_key(|parameter| parameter.split_once('='));
    canonical += &query.join("&");
    canonical.push('\n');
    for (name, value) in headers {
        writeln!(canonical, "{name}:{}", String::from_utf8_lossy(value.as_bytes()).trim()).expect("a string grows");
    }
    write!(canonical, "\n{names}\n{content}").expect("a string grows");

    let scope = [day, region, "s3", "aws4_request"];
    let signed = format!("AWS4-HMAC-SHA256\n{time}\n{}\n{}", scope.join("/"), sha256(canonical.as_bytes()));
    let key = scope.iter().fold(format!("AWS4{}", credentials.secret()).into_bytes(), |key, part| hmac(&key, part));
    let signature = hex::encode(hmac(&key, &signed));
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={}/{}, SignedHeaders={names}, Signature={signature}",
        credentials.key(),
        scope.join("/")
    );
    request.headers_mut().insert(AUTHORIZATION, secret(&authorization));
}

/// The hash in hexadecimal digits.
pub fn sha256(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}

fn hmac(key: &[u8], text: &str) -> Vec<u8> {
    let mut hmac = Hmac::<Sha256>::new_from_slice(key).expect("a key of any length will do");
    hmac.update(text.as_bytes());
    hmac.finalize().into_bytes().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    /// The examples of Amazon's page "Signature Calculations for the Authorization Header".
    #[test]
    fn signatures_match_aws_examples() {
        let credentials = Credentials::new("AKIAIOSFODNN7EXAMPLE", "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY");
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1_369_353_600);
        let put = [("date", "Fri, 24 May 2013 00:00:00 GMT"), ("x-amz-storage-class", "REDUCED_REDUNDANCY")];
        for (method, target, headers, body, signature) in [
            (
                "GET",
                "/test.txt",
                &[("range", "bytes=0-9")][..],
                "",
                "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41",
            ),
            (
                "PUT",
                "/test%24file.text",
                &put,
                "Welcome to Amazon S3.",
                "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd",
            ),
            ("GET", "/?lifecycle=", &[], "", "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"),
            (
                "GET",
                "/?prefix=J&max-keys=2",
                &[],
                "",
                "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7",
            ),
        ] {
            let request =
                Request::builder().method(method).uri(target).header("host", "examplebucket.s3.amazonaws.com");
            let mut request =
                headers.iter().fold(request, |r, (name, value)| r.header(*name, *value)).body(()).unwrap();
            sign(&mut request, &sha256(body.as_bytes()), &credentials, "us-east-1", now);
            let authorization = request.headers()[AUTHORIZATION].to_str().unwrap();
            assert!(authorization.ends_with(&format!("Signature={signature}")), "{target}: {authorization}");
        }
    }

    #[test]
    fn session_token_is_signed_and_redacted() {
        let credentials = Credentials::new_with_token("key", "s3cret", "t0ken");
        let mut request = Request::get("/").header("host", "b.example").body(()).unwrap();
        sign(&mut request, UNSIGNED, &credentials, "us-east-1", SystemTime::now());
        assert_eq!(request.headers()[TOKEN], "t0ken");
        let authorization = request.headers()[AUTHORIZATION].to_str().unwrap();
        assert!(
            authorization.contains("SignedHeaders=host;x-amz-content-sha256;x-amz-date;x-amz-security-token,"),
            "{authorization}"
        );
        let debug_output = format!("{request:?}");
        assert!(!debug_output.contains("t0ken") && !debug_output.contains("Signature"), "{debug_output}");
    }
}
