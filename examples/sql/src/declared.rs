//! rqlite converts the values of columns that are declared as booleans or times, and its clients rely on that.

use chrono::{DateTime, FixedOffset, SecondsFormat};
use raftlet_machine::sql::Value;
use serde_json::Value as Json;

/// Larger integers are milliseconds.
const SECONDS_MAX: u64 = 1_000_000_000_000;

/// Returns None if the value stays as it is. Unlike in rqlite, that includes text that is no time.
pub fn converted(declared_type: &str, value: &Value) -> Option<Json> {
    let is = |name: &str| declared_type.eq_ignore_ascii_case(name);
    let time = match value {
        Value::Integer(number) if is("boolean") => return Some((*number > 0).into()),
        _ if !["date", "datetime", "timestamp"].into_iter().any(is) => return None,
        Value::Integer(ms) if ms.unsigned_abs() > SECONDS_MAX => DateTime::from_timestamp_millis(*ms)?.into(),
        Value::Integer(seconds) => DateTime::from_timestamp(*seconds, 0)?.into(),
        Value::Text(text) => parse(text)?,
        _ => return None,
    };
    Some(time.to_rfc3339_opts(SecondsFormat::AutoSi, true).into())
}

/// SQLite's formats are those of RFC 3339 with the end left out.
fn parse(text: &str) -> Option<DateTime<FixedOffset>> {
    let text = text.strip_suffix('Z').unwrap_or(text);
    ["Z", "", ":00Z", "T00:00:00Z"].iter().find_map(|end| DateTime::parse_from_rfc3339(&format!("{text}{end}")).ok())
}
