//! Verifies the signed webhooks of Stripe and of Standard Webhooks. `wit/js/auth/webhook.js` does the same, and `tests/vectors.json` has the
//! cases that both must pass.

use axum::http::HeaderMap;
use base64::Engine as _;
use base64::alphabet;
use base64::engine::DecodePaddingMode;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};
use serde::de::DeserializeOwned;

use super::Problem;
use crate::crypto::{self, Hash};
use crate::guest::{self, Context, Level};

/// The maximum difference between a webhook's timestamp and the cluster's time.
const AGE_SECONDS_MAX: u64 = 5 * 60;
/// Enough for dozens of signatures. A longer header would only burn fuel.
const HEADER_BYTES_MAX: usize = 4 << 10;
const PREFIX: &str = "whsec_";
const BOM: char = '\u{feff}';

/// What a request claims, and the keys that may have signed it.
struct Signed<'a> {
    time: &'a str,
    /// What is signed before the body.
    prefix: String,
    keys: Vec<Vec<u8>>,
    presented: Vec<String>,
    encode: fn(&[u8]) -> String,
}

/// Verifies a Stripe webhook or a Standard Webhook, and parses its JSON body:
/// `let event: Event = verify_webhook(&ctx, "STRIPE_SECRET", &headers, &body)?;`
///
/// `setting` names the setting that holds the signing secret. The timestamp must be within five minutes of the
/// cluster's time. Senders retry, so deduplicate events by their ID. The module must request the header
/// `stripe-signature`, or `webhook-id`, `webhook-timestamp` and `webhook-signature`.
///
/// # Errors
/// Status 401 for a wrong signature or timestamp, 400 if the body is not a `T`, and 500 if the setting is missing or
/// empty.
pub fn verify_webhook<T: DeserializeOwned>(
    ctx: &Context,
    setting: &str,
    headers: &HeaderMap,
    body: &str,
) -> Result<T, Problem> {
    let secret = ctx.setting(setting).unwrap_or_default();
    if ["", PREFIX].contains(&cleaned(&secret)) {
        let reason = format!("the setting {setting} is missing or empty: raftlet module deploy --set {setting}=...");
        guest::log(Level::Error, &reason);
        return Err(Problem::new(500, reason));
    }
    let Signed { time, prefix, keys, presented, encode } = match header(headers, "stripe-signature")? {
        "" => parse_standard(headers, &secret, setting)?,
        value => parse_stripe(value, &secret),
    };
    let signed = prefix + body;
    let has_signed = |key: &Vec<u8>| {
        let expected = encode(&crypto::hmac(Hash::Sha256, key, signed.as_bytes()));
        presented.iter().any(|presented| crypto::constant_time_eq(expected.as_bytes(), presented.as_bytes()))
    };
    if !keys.iter().any(has_signed) {
        return Err(unsigned());
    }
    let is_recent = |time: u64| time.abs_diff(ctx.time_ms / 1_000) <= AGE_SECONDS_MAX;
    if time.starts_with('+') || !time.parse().is_ok_and(is_recent) {
        return Err(Problem::new(401, "the webhook is too old"));
    }
    serde_json::from_str(body.strip_prefix(BOM).unwrap_or(body)).map_err(Problem::bad_request)
}

fn unsigned() -> Problem {
    Problem::new(401, "the webhook has no valid signature")
}

/// Without the whitespace, byte order mark and quotes that come along when a secret is pasted or read from a file.
fn cleaned(secret: &str) -> &str {
    secret.trim_matches(|c: char| c.is_whitespace() || c == BOM || "\"'“”‘’".contains(c))
}

/// A missing header is empty.
fn header<'a>(headers: &'a HeaderMap, name: &str) -> Result<&'a str, Problem> {
    let value = headers.get(name).map_or(&[][..], |value| value.as_bytes());
    str::from_utf8(value).ok().filter(|value| value.len() <= HEADER_BYTES_MAX).ok_or_else(unsigned)
}

/// `t=TIME,v1=SIGNATURE`, with two signatures while the secret is rotated. Stripe's key is the whole secret, including its prefix. Other
/// senders use this format with any text as the key.
fn parse_stripe<'a>(value: &'a str, secret: &str) -> Signed<'a> {
    let values = |name| value.split(',').filter_map(move |part| part.trim().strip_prefix(name));
    let time = values("t=").next().unwrap_or_default();
    let clean = cleaned(secret);
    let mut keys =
        vec![format!("{PREFIX}{}", clean.strip_prefix(PREFIX).unwrap_or(clean)), clean.into(), secret.into()];
    keys.dedup();
    Signed {
        time,
        prefix: format!("{time}."),
        keys: keys.into_iter().map(String::into_bytes).collect(),
        presented: values("v1=").map(str::to_ascii_lowercase).collect(),
        encode: crate::record_keys::to_hex,
    }
}

fn parse_standard<'a>(headers: &'a HeaderMap, secret: &str, setting: &str) -> Result<Signed<'a>, Problem> {
    let (id, time) = (header(headers, "webhook-id")?, header(headers, "webhook-timestamp")?);
    let signatures = header(headers, "webhook-signature")?.split(' ');
    let presented: Vec<String> = signatures.filter_map(|one| one.strip_prefix("v1,")).map(str::to_owned).collect();
    if presented.is_empty() {
        return Err(unsigned());
    }
    // Not a 500: the secret may be right for Stripe, and anybody can send these headers.
    let key = standard_key(secret).ok_or_else(|| {
        Problem::new(401, format!("the setting {setting} is not base64, so it cannot verify a Standard Webhook"))
    })?;
    Ok(Signed { time, prefix: format!("{id}.{time}."), keys: vec![key], presented, encode: |tag| STANDARD.encode(tag) })
}

/// Reads the standard or the URL-safe alphabet, with or without padding.
fn standard_key(secret: &str) -> Option<Vec<u8>> {
    let config = NO_PAD.with_decode_padding_mode(DecodePaddingMode::RequireNone).with_decode_allow_trailing_bits(true);
    let digits = ["v1,", PREFIX].iter().fold(cleaned(secret), |rest, prefix| rest.strip_prefix(prefix).unwrap_or(rest));
    let digits = digits.replace(char::is_whitespace, "").replace('-', "+").replace('_', "/");
    let key = GeneralPurpose::new(&alphabet::STANDARD, config).decode(digits.trim_end_matches('=')).ok()?;
    (!key.is_empty()).then_some(key)
}
