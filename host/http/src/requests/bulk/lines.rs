//! The JSON lines format of batches and their responses, for clients without rkyv. Each line is an object, and unknown
//! fields are errors.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use raftlet_contract::{Batch, Header, Method, Reply, Request};
use serde::de::Error as _;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::check::{self, BatchError};

/// Parsing stops after this many headers in one request.
const HEADERS_READ_MAX: usize = 1_000;

/// One request.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    method: String,
    /// The path with the query.
    path: String,
    #[serde(default)]
    headers: Headers,
    body: Option<String>,
    body_base64: Option<String>,
}

/// A request's headers, in order. A name can be repeated, as in HTTP.
#[derive(Default)]
struct Headers(Vec<Header>);

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Pairs;
        impl<'de> Visitor<'de> for Pairs {
            type Value = Headers;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an object of header names and values")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Headers, A::Error> {
                let mut headers = Vec::new();
                while let Some((name, value)) = map.next_entry::<String, String>()? {
                    // A header takes far more memory than its JSON. The node's lower limit is checked later.
                    if headers.len() == HEADERS_READ_MAX {
                        return Err(A::Error::custom(format!("more than {HEADERS_READ_MAX} headers")));
                    }
                    headers.push(Header { name: name.to_ascii_lowercase(), value: value.into_bytes() });
                }
                Ok(Headers(headers))
            }
        }
        deserializer.deserialize_map(Pairs)
    }
}

/// Parses one request per line. `check.rs` validates them.
pub(super) fn read(text: &[u8]) -> Result<Batch, BatchError> {
    let count = lines(text).count();
    if count > 0 {
        check::count(count)?;
    }
    let commands = lines(text).enumerate();
    let commands = commands.map(|(at, (_, line))| request(line).map_err(|reason| BatchError::invalid(reason).at(at)));
    Ok(Batch { commands: commands.collect::<Result<_, _>>()? })
}

/// The line number, from 1, of the request at position `at`.
pub(super) fn line_of(text: &[u8], at: usize) -> usize {
    lines(text).nth(at).map_or(0, |(line, _)| line + 1)
}

/// The lines that aren't blank, each with its position in the text.
fn lines(text: &[u8]) -> impl Iterator<Item = (usize, &[u8])> {
    let all = text.split(|byte| *byte == b'\n').enumerate();
    all.filter(|(_, line)| !line.trim_ascii().is_empty())
}

fn request(line: &[u8]) -> Result<Request, String> {
    // serde would also accept an array of the fields' values.
    if !line.trim_ascii_start().starts_with(b"{") {
        return Err("each line must be one JSON object".into());
    }
    let Line { method, path, headers, body, body_base64 } = serde_json::from_slice(line).map_err(|e| {
        let text = e.to_string();
        // Drop serde's line number, which is always 1.
        let message = text.rsplit_once(" at line ").map_or(text.as_str(), |(message, _)| message);
        format!("{message}, at byte {} of the line", e.column())
    })?;
    let method = match method.as_str() {
        "GET" => Method::Get,
        "HEAD" => Method::Head,
        "POST" => Method::Post,
        "PUT" => Method::Put,
        "PATCH" => Method::Patch,
        "DELETE" => Method::Delete,
        other => {
            return Err(format!(
                "{other:?} is not among the allowed methods: {}",
                crate::requests::request::MODULE_METHODS
            ));
        }
    };
    let body = match (body, body_base64) {
        (None, None) => Vec::new(),
        (Some(text), None) => text.into_bytes(),
        (None, Some(base64)) => STANDARD.decode(base64).map_err(|e| format!("body_base64: {e}"))?,
        (Some(_), Some(_)) => return Err("a request can have body or body_base64, but not both".into()),
    };
    let (path, query) = match path.split_once('?') {
        Some((path, query)) => (path.to_owned(), query.to_owned()),
        None => (path, String::new()),
    };
    Ok(Request { method, path, query, headers: headers.0, body })
}

/// One line of the response.
#[derive(Serialize)]
struct ResponseLine<'a> {
    status: u16,
    headers: BTreeMap<&'a str, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,
}

/// Encodes one response per line.
pub(super) fn write(replies: &[Reply]) -> Vec<u8> {
    let mut text = Vec::with_capacity(replies.iter().map(|reply| 128 + reply.body.len()).sum());
    for reply in replies {
        serde_json::to_writer(&mut text, &response_line(reply)).expect("text can always be written as JSON");
        text.push(b'\n');
    }
    text
}

fn response_line(reply: &Reply) -> ResponseLine<'_> {
    let mut headers = BTreeMap::<&str, String>::new();
    if !reply.content_type.is_empty() {
        headers.insert("content-type", reply.content_type.clone());
    }
    for Header { name, value } in &reply.headers {
        let value = text(value);
        match headers.entry(name) {
            std::collections::btree_map::Entry::Vacant(free) => drop(free.insert(value.into_owned())),
            // RFC 9110 §5.3.
            std::collections::btree_map::Entry::Occupied(mut first) => first.get_mut().extend([", ", &value]),
        }
    }
    let (body, body_base64) = match std::str::from_utf8(&reply.body) {
        Ok(body) => (Some(body), None),
        Err(_) => (None, Some(STANDARD.encode(&reply.body))),
    };
    ResponseLine { status: reply.status, headers, body, body_base64 }
}

/// Decodes a header value as UTF-8, or else as Latin-1, HTTP's historical encoding.
fn text(value: &[u8]) -> Cow<'_, str> {
    match std::str::from_utf8(value) {
        Ok(text) => text.into(),
        Err(_) => value.iter().map(|byte| char::from(*byte)).collect::<String>().into(),
    }
}
