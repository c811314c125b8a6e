//! The JSON gateway. It translates messages between JSON and Protocol Buffers with the tables in `proto.rs`, so both
//! protocols share the same handlers. Field names, quoted numbers and base64 follow the Protocol Buffers JSON mapping.

use base64::Engine as _;
use base64::alphabet::{STANDARD, URL_SAFE};
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use raftlet_machine::Reply;
use serde_json::Value;

use crate::errors::{Failure, UNREADABLE};
use crate::proto::{Field, Kind, Message, Method};

const ANY_PADDING: GeneralPurposeConfig =
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent);
const BASE64: GeneralPurpose = GeneralPurpose::new(&STANDARD, ANY_PADDING);
const BASE64_URL: GeneralPurpose = GeneralPurpose::new(&URL_SAFE, ANY_PADDING);

/// The messages of a body, one after the other.
pub fn to_protobuf(message: &Message, json: &[u8]) -> impl Iterator<Item = Result<Vec<u8>, Failure>> {
    serde_json::Deserializer::from_slice(json).into_iter().map(|value| {
        let mut out = Vec::new();
        write_message(message, &value.map_err(|error| unreadable(&error.to_string()))?, &mut out)?;
        Ok(out)
    })
}

fn unreadable(reason: &str) -> Failure {
    Failure { text: format!("{}: {reason}", UNREADABLE.text).into(), ..UNREADABLE }
}

/// Fields that nobody knows are left out.
fn write_message(message: &Message, value: &Value, out: &mut Vec<u8>) -> Result<(), Failure> {
    let object = value.as_object().ok_or_else(|| unreadable(&format!("{value} is no object")))?;
    for (name, value) in object {
        let field = message.fields.iter().find(|field| is_named(field, name));
        let Some(field) = field.filter(|_| !value.is_null()) else { continue };
        let one = std::slice::from_ref(value);
        let values = if field.repeated { value.as_array().map_or(one, |values| values) } else { one };
        for value in values {
            write_field(field, value, out).ok_or_else(|| unreadable(&format!("{name} can't be {value}")))??;
        }
    }
    Ok(())
}

/// Whether the field has this name, as in the protocol or `inCamelCase`.
fn is_named(field: &Field, name: &str) -> bool {
    field.name == name
        || !name.contains('_') && {
            let mut parts = field.name.split('_');
            let first = parts.next().unwrap_or_default().to_owned();
            parts.fold(first, |name, part| name + &part[..1].to_uppercase() + &part[1..]) == name
        }
}

fn write_field(field: &Field, value: &Value, out: &mut Vec<u8>) -> Option<Result<(), Failure>> {
    let bytes = match &field.kind {
        Kind::Message(message) => {
            let mut inner = Vec::new();
            if let Err(error) = write_message(message, value, &mut inner) {
                return Some(Err(error));
            }
            inner
        }
        Kind::Bytes => {
            let text = value.as_str()?;
            BASE64.decode(text).or_else(|_| BASE64_URL.decode(text)).ok()?
        }
        Kind::String => value.as_str()?.into(),
        number => {
            encode_key(field.number, WireType::Varint, out);
            encode_varint(to_number(number, value)?, out);
            return Some(Ok(()));
        }
    };
    encode_key(field.number, WireType::LengthDelimited, out);
    encode_varint(bytes.len() as u64, out);
    out.extend(bytes);
    Some(Ok(()))
}

fn to_number(kind: &Kind, value: &Value) -> Option<u64> {
    let signed = || value.as_i64().or_else(|| value.as_str()?.parse().ok());
    match kind {
        Kind::Bool => value.as_bool().map(u64::from),
        Kind::Enum(names) => {
            let named =
                names.iter().find(|(name, _)| value.as_str() == Some(name)).map(|(_, number)| i64::from(*number));
            named.or_else(|| value.as_i64()).map(|number| number as u64)
        }
        Kind::Int64 => signed().map(|number| number as u64),
        _ => value.as_u64().or_else(|| value.as_str()?.parse().ok()),
    }
}

/// What streams is wrapped, one object a line.
pub fn to_json(method: &Method, message: &[u8]) -> String {
    let mut out = String::new();
    read_message(method.reply, message, &mut out).expect("it was just encoded");
    if method.streams { format!("{{\"result\":{out}}}\n") } else { out }
}

fn read_message(message: &Message, mut bytes: &[u8], out: &mut String) -> Option<()> {
    out.push('{');
    // The list that is being written.
    let mut list = None;
    while !bytes.is_empty() {
        let (number, wire) = decode_key(&mut bytes).ok()?;
        let field = message.fields.iter().find(|field| field.number == number)?;
        if list != Some(number) {
            out.push_str(if list.take().is_some() { "]" } else { "" });
            out.push_str(if out.ends_with('{') { "\"" } else { ",\"" });
            out.push_str(field.name);
            out.push_str(if field.repeated { "\":[" } else { "\":" });
            list = field.repeated.then_some(number);
        } else {
            out.push(',');
        }
        let varint = decode_varint(&mut bytes).ok()?;
        if wire == WireType::Varint {
            read_number(&field.kind, varint, out);
            continue;
        }
        let (value, rest) = bytes.split_at_checked(usize::try_from(varint).ok()?)?;
        bytes = rest;
        match &field.kind {
            Kind::Message(message) => read_message(message, value, out)?,
            Kind::Bytes => *out += &format!("\"{}\"", BASE64.encode(value)),
            _ => *out += &Value::from(std::str::from_utf8(value).ok()?).to_string(),
        }
    }
    out.push_str(if list.is_some() { "]}" } else { "}" });
    Some(())
}

fn read_number(kind: &Kind, number: u64, out: &mut String) {
    *out += &match kind {
        Kind::Bool => (number != 0).to_string(),
        Kind::Int64 => format!("\"{}\"", number as i64),
        Kind::Uint64 => format!("\"{number}\""),
        Kind::Enum(names) => match names.iter().find(|(_, known)| *known == number as i32) {
            Some((name, _)) => format!("\"{name}\""),
            None => number.to_string(),
        },
        _ => number.to_string(),
    };
}

pub fn error_reply(Failure { code, text }: &Failure) -> Reply {
    let status = match code {
        3 | 9 | 11 => 400,
        16 => 401,
        7 => 403,
        5 => 404,
        12 => 501,
        8 => 429,
        14 => 503,
        _ => 500,
    };
    let json = format!("{{\"code\":{code},\"message\":{}}}", Value::from(&**text));
    Reply::status(status).with_body("application/json", json)
}
