//! Converts keys and values between their stored bytes and JSON.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use raftlet_contract::record_keys::{KeyType, from_hex};
use serde::Deserialize;
use serde_json::json;
use serde_json::value::RawValue;

/// Bytes that aren't text.
#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Binary {
    Hex(String),
    Base64(String),
}

/// Bytes as JSON: a string, or `{"base64":"…"}` if they aren't UTF-8.
pub(super) fn bytes_json(bytes: &[u8]) -> String {
    str::from_utf8(bytes)
        .map_or_else(|_| json!({ "base64": BASE64_STANDARD.encode(bytes) }), |text| json!(text))
        .to_string()
}

/// The inverse of [`bytes_json`]. It also reads `{"hex":"…"}`.
pub(super) fn json_bytes(json: &str) -> Result<Vec<u8>, String> {
    let expected = || r#"expected a string, {"base64":"…"} or {"hex":"…"}"#.to_owned();
    binary(json).unwrap_or_else(|| serde_json::from_str::<String>(json).map(Vec::from).map_err(|_| expected()))
}

fn binary(json: &str) -> Option<Result<Vec<u8>, String>> {
    Some(match serde_json::from_str(json).ok()? {
        Binary::Hex(text) => from_hex(&text).ok_or_else(|| "invalid hexadecimal digits".into()),
        Binary::Base64(text) => BASE64_STANDARD.decode(text).map_err(|reason| format!("invalid base64: {reason}")),
    })
}

/// The value as JSON, if it can be put into a line as it is.
pub(super) fn as_json(value: &[u8]) -> Option<&str> {
    let json = serde_json::from_slice::<&RawValue>(value).ok()?.get();
    (json.len() == value.len() && !json.contains(['\n', '\r'])).then_some(json)
}

/// A key as a user types it. Text needs no quotes.
pub(super) fn typed(text: &str, is_text: bool) -> String {
    let is_json = !is_text || serde_json::from_str::<String>(text).is_ok() || binary(text).is_some();
    if is_json { text.into() } else { json!(text).to_string() }
}

/// Encodes a primary key as the SDK does.
pub(super) fn encode(key_type: Option<&KeyType>, json: &str) -> Result<Vec<u8>, String> {
    binary(json).unwrap_or_else(|| {
        let key_type = key_type.ok_or(r#"the keys of this table have to be given as {"hex":"…"}"#)?;
        let mut key = Vec::new();
        write(key_type, json.trim(), &mut key)
            .map(|()| key)
            .ok_or_else(|| format!("a key of this table is {}", describe(key_type)))
    })
}

fn write(key_type: &KeyType, json: &str, key: &mut Vec<u8>) -> Option<()> {
    match key_type {
        KeyType::Text => key.extend(escaped(&serde_json::from_str::<String>(json).ok()?).chain([0])),
        KeyType::Bool => key.push(2 + u8::from(json.parse::<bool>().ok()?)),
        KeyType::Integer { bytes, is_signed } => {
            let zero: u128 = if *is_signed { 1 << (8 * bytes - 1) } else { 0 };
            let number = match json.strip_prefix('-') {
                Some(digits) => zero.checked_sub(digits.parse().ok()?),
                None => zero.checked_add(json.parse().ok()?),
            };
            let number = number?.to_be_bytes();
            let (excess, low_bytes) = number.split_at(number.len() - bytes);
            excess.iter().all(|byte| *byte == 0).then(|| key.extend(low_bytes))?;
        }
        KeyType::Optional(_) if json == "null" => key.push(2),
        KeyType::Optional(inner) => {
            key.push(3);
            write(inner, json, key)?;
        }
        KeyType::Tuple(types) => {
            let parts = serde_json::from_str::<Vec<&RawValue>>(json).ok().filter(|parts| parts.len() == types.len())?;
            types.iter().zip(parts).try_for_each(|(key_type, part)| write(key_type, part.get(), key))?;
        }
    }
    Some(())
}

/// A string in a primary key, without its terminator.
pub(super) fn escaped(text: &str) -> impl Iterator<Item = u8> {
    text.bytes().flat_map(|byte| (byte <= 1).then_some(1).into_iter().chain([byte]))
}

fn describe(key_type: &KeyType) -> String {
    match key_type {
        KeyType::Text => "a string".into(),
        KeyType::Bool => "true or false".into(),
        KeyType::Integer { bytes, is_signed } => {
            format!("an integer ({}{})", if *is_signed { 'i' } else { 'u' }, 8 * bytes)
        }
        KeyType::Optional(inner) => format!("null or {}", describe(inner)),
        KeyType::Tuple(types) => format!("an array: [{}]", types.iter().map(describe).collect::<Vec<_>>().join(", ")),
    }
}

/// Guesses the type of a key in a table that the module doesn't declare, from the record's fields that it consists of.
pub(super) fn infer(mut key: &[u8], record: &str) -> Option<KeyType> {
    let fields: BTreeMap<String, &RawValue> = serde_json::from_str(record).unwrap_or_default();
    let integers = [16, 8, 4, 2, 1]
        .into_iter()
        .flat_map(|bytes| [false, true].map(|is_signed| KeyType::Integer { bytes, is_signed }));
    let candidates: Vec<KeyType> = integers.chain([KeyType::Text]).collect();
    let mut parts = Vec::new();
    while !key.is_empty() {
        let rest_after = |key_type: &KeyType| {
            let mut rest = key;
            let part = key_type.read(&mut rest)?;
            let is_printable = *key_type == KeyType::Text && part.len() > 2 && !part.contains("\\u");
            (is_printable || fields.values().any(|field| field.get() == part)).then_some(rest)
        };
        let (key_type, rest) = candidates.iter().find_map(|key_type| Some((key_type, rest_after(key_type)?)))?;
        parts.push(key_type.clone());
        key = rest;
    }
    Some(if parts.len() == 1 { parts.remove(0) } else { KeyType::Tuple(parts) })
}
