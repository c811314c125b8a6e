//! Parses the statements of a request.

use raftlet_machine::axum::http::HeaderMap;
use raftlet_machine::axum::http::header::CONTENT_TYPE;
use raftlet_machine::record_keys::from_hex;
use raftlet_machine::sql::{Parameter, Value};
use raftlet_machine::web::Problem;
use serde_json::Value as Json;

pub struct Statement {
    pub text: String,
    pub parameters: Vec<Parameter>,
}

/// The body is a JSON array, or with `Content-Type: text/plain` one statement.
pub fn parse(headers: &HeaderMap, body: &[u8]) -> Result<Vec<Statement>, Problem> {
    let is_text = headers.get(CONTENT_TYPE).is_some_and(|value| value.as_bytes().starts_with(b"text/plain"));
    // `fetch` labels any string as text.
    let items: Vec<Json> = match is_text && !body.trim_ascii_start().starts_with(b"[") {
        true => vec![str::from_utf8(body).map_err(Problem::bad_request)?.into()],
        false => serde_json::from_slice(body)
            .map_err(|error| Problem::bad_request(format!("the body must be a JSON array of statements: {error}")))?,
    };
    if items.is_empty() {
        return Err(Problem::bad_request("no statements"));
    }
    let parse =
        |(at, item)| statement(item).map_err(|reason| Problem::bad_request(format!("statement {}: {reason}", at + 1)));
    items.into_iter().enumerate().map(parse).collect()
}

/// `"SQL"`, `["SQL", VALUE, ...]` or `["SQL", {"NAME": VALUE}]`.
fn statement(item: Json) -> Result<Statement, &'static str> {
    let parts = if let Json::Array(parts) = item { parts } else { vec![item] };
    // A leading `true` announces a RETURNING clause.
    let mut parts = parts.into_iter().skip_while(Json::is_boolean);
    let Some(Json::String(text)) = parts.next() else {
        return Err("it must be a string, or an array that starts with one");
    };
    let named = parts.flat_map(|part| match part {
        Json::Object(named) => named.into_iter().collect(),
        positional => vec![(String::new(), positional)],
    });
    let parameters = named.map(|(name, json)| Ok(Parameter { name, value: value(json)? }));
    Ok(Statement { text, parameters: parameters.collect::<Result<_, &str>>()? })
}

fn value(json: Json) -> Result<Value, &'static str> {
    Ok(match json {
        Json::Null => Value::Null,
        Json::Bool(flag) => Value::Integer(flag.into()),
        Json::Number(number) => {
            number.as_i64().map_or_else(|| number.as_f64().map_or(Value::Null, Value::Real), Value::Integer)
        }
        // rqlite takes text in the form of a blob literal for a blob.
        Json::String(text) => {
            let digits = text.strip_prefix(['x', 'X']).and_then(|text| text.strip_prefix('\'')?.strip_suffix('\''));
            digits.and_then(from_hex).map_or(Value::Text(text), Value::Blob)
        }
        array @ Json::Array(_) => {
            Value::Blob(serde_json::from_value(array).map_err(|_| "a blob must have numbers from 0 to 255")?)
        }
        Json::Object(_) => return Err("a parameter can't be an object"),
    })
}
