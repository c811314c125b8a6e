//! Parses the parts of a request head that the host interprets: the method, the `consistency` parameter, the
//! idempotency key, and which headers to forward. Does no I/O, and never percent-decodes.

use hyper::header::{CONTENT_RANGE, HeaderMap, HeaderName, TRANSFER_ENCODING};
use raftlet_contract::limits::IDEMPOTENCY_KEY_BYTES_MAX;
use raftlet_contract::{Header, IDEMPOTENCY_KEY, Method};

use crate::api::Consistency;
use crate::problem::Problem;

/// Paths with this prefix are built-in endpoints.
pub(crate) const HOST_PREFIX: &str = "/_/";
/// The methods that modules support, as an `Allow` header.
pub(crate) const MODULE_METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE";
/// The methods that the read-only built-in endpoints support.
pub(crate) const HOST_METHODS: &str = "GET, HEAD";

const CONSISTENCY: &str = "consistency";

/// The `consistency` parameter has an unknown value, or is repeated.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct BadConsistency;

pub(crate) fn method(method: &hyper::Method) -> Option<Method> {
    Some(match *method {
        hyper::Method::GET => Method::Get,
        hyper::Method::HEAD => Method::Head,
        hyper::Method::POST => Method::Post,
        hyper::Method::PUT => Method::Put,
        hyper::Method::PATCH => Method::Patch,
        hyper::Method::DELETE => Method::Delete,
        _ => return None,
    })
}

/// Whether a client's header (in lower case) is forwarded to the module. Only the host may set `raftlet-*` headers.
pub(crate) fn is_forwarded(name: &str, requested: &[String]) -> bool {
    !name.starts_with("raftlet-") && raftlet_contract::is_forwarded(name, requested)
}

/// The headers to forward to a module that has requested the additional headers `requested`. Omits the idempotency key,
/// which [`idempotency_key`] normalizes.
pub(crate) fn forwarded(headers: &HeaderMap, requested: &[String]) -> Vec<Header> {
    let is_wanted = |name: &str| name != IDEMPOTENCY_KEY && is_forwarded(name, requested);
    let wanted = headers.iter().filter(|(name, _)| is_wanted(name.as_str()));
    wanted.map(|(name, value)| Header { name: name.as_str().to_owned(), value: value.as_bytes().to_vec() }).collect()
}

/// Rejects a partial or encoded body, which the module would mistake for the plain, complete one. A module that
/// requests the header in question handles it itself.
pub(crate) fn check_body(headers: &HeaderMap, requested: &[String]) -> Result<(), Problem> {
    let unforwarded_header = |name: HeaderName| {
        headers
            .get(&name)
            .filter(|_| !is_forwarded(name.as_str(), requested))
            .map(|value| String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    if let Some(range) = unforwarded_header(CONTENT_RANGE) {
        // RFC 9110 §14.5.
        return Err(Problem::partial_body(format!("Content-Range {range:?} is not supported; send the complete body")));
    }
    // RFC 9112 §6.1.
    if let Some(coding) =
        unforwarded_header(TRANSFER_ENCODING).filter(|coding| !coding.trim().eq_ignore_ascii_case("chunked"))
    {
        return Err(Problem::not_implemented(&format!(
            "Transfer-Encoding {coding:?} is not supported; use chunked or none"
        )));
    }
    Ok(())
}

/// Parses a command's `Idempotency-Key` (draft-ietf-httpapi-idempotency-key-header), and returns it without quotes. The
/// draft requires a quoted string (RFC 9651 §3.3.3), but most clients omit the quotes, so both forms are accepted.
pub(crate) fn idempotency_key(headers: &HeaderMap) -> Result<Option<Header>, String> {
    let mut given = headers.get_all(IDEMPOTENCY_KEY).iter();
    let Some(value) = given.next() else { return Ok(None) };
    if given.next().is_some() {
        return Err("Idempotency-Key is given more than once".into());
    }
    let value = value.as_bytes();
    let key = match value {
        [b'"', ..] => unquoted(value).ok_or("Idempotency-Key is not a valid quoted string")?,
        bare if bare.iter().any(|byte| b"\"\\,".contains(byte)) => {
            return Err("an Idempotency-Key that contains quotes, backslashes or commas must be in quotes".into());
        }
        bare => bare.to_vec(),
    };
    check_key(&key)?;
    Ok(Some(Header { name: IDEMPOTENCY_KEY.to_owned(), value: key }))
}

/// Validates an unquoted idempotency key.
pub(crate) fn check_key(key: &[u8]) -> Result<(), String> {
    if !(1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) {
        let len = key.len();
        return Err(format!("the Idempotency-Key has {len} bytes; it must have 1 to {IDEMPOTENCY_KEY_BYTES_MAX}"));
    }
    if !key.iter().all(u8::is_ascii_graphic) {
        return Err("an Idempotency-Key must consist of visible ASCII characters, without spaces".into());
    }
    if crate::auth::credentials::has_token(key) {
        return Err("the Idempotency-Key contains a token, which would be stored in the log; use a random value".into());
    }
    Ok(())
}

/// The text of a structured field's string; nothing may follow it.
fn unquoted(value: &[u8]) -> Option<Vec<u8>> {
    let mut inner = value.strip_prefix(b"\"")?.iter();
    let mut text = Vec::with_capacity(value.len());
    loop {
        match inner.next()? {
            b'"' => break,
            b'\\' => text.push(*inner.next().filter(|byte| b"\"\\".contains(byte))?),
            byte => text.push(*byte),
        }
    }
    inner.as_slice().is_empty().then_some(text)
}

/// Removes the `consistency` parameter from a read's query string, so that modules needn't know about it. The other
/// parameters keep their bytes and order. Not used for commands, where a module may give that name its own meaning.
pub(crate) fn consistency(query: &str) -> Result<(Consistency, String), BadConsistency> {
    if !query.contains(CONSISTENCY) {
        return Ok((Consistency::Linearizable, query.to_owned()));
    }
    let mut found = None;
    let mut rest = String::with_capacity(query.len());
    let mut first = true;
    for parameter in query.split('&') {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        if name == CONSISTENCY {
            let requested = match value {
                "stale" => Consistency::Stale,
                "linearizable" => Consistency::Linearizable,
                _ => return Err(BadConsistency),
            };
            if found.replace(requested).is_some() {
                return Err(BadConsistency);
            }
            continue;
        }
        if !std::mem::take(&mut first) {
            rest.push('&');
        }
        rest.push_str(parameter);
    }
    Ok((found.unwrap_or(Consistency::Linearizable), rest))
}

/// Whether a query string has the `consistency` parameter.
pub(crate) fn has_consistency_parameter(query: &str) -> bool {
    let is_consistency = |parameter: &str| parameter.split('=').next() == Some(CONSISTENCY);
    query.contains(CONSISTENCY) && query.split('&').any(is_consistency)
}

#[cfg(test)]
mod tests {
    use Consistency::{Linearizable, Stale};
    use raftlet_contract::{CALLER, CLUSTER, FOLLOW, SCHEDULED, WITHOUT_LEADER};

    use super::*;

    #[test]
    fn consistency_parameter_is_removed_and_others_are_unchanged() {
        let cases = [
            ("", Linearizable, ""),
            ("a=1&b=%00", Linearizable, "a=1&b=%00"),
            ("consistency=stale", Stale, ""),
            ("consistency=linearizable&a=1", Linearizable, "a=1"),
            ("a=1&consistency=stale&&b", Stale, "a=1&&b"),
            ("&a&consistency=stale", Stale, "&a"),
            ("a=1&consistency=stale&b=2", Stale, "a=1&b=2"),
            ("xconsistency=odd&consistency%3Dstale", Linearizable, "xconsistency=odd&consistency%3Dstale"),
        ];
        for (query, requested, rest) in cases {
            assert_eq!(consistency(query), Ok((requested, rest.to_owned())), "{query}");
        }
    }

    #[test]
    fn clients_cannot_send_host_headers() {
        let requested = [FOLLOW, CLUSTER, SCHEDULED, WITHOUT_LEADER, CALLER, "x-own"].map(str::to_owned);
        let headers = requested.iter().map(|name| (name.parse().unwrap(), "1".parse().unwrap())).collect();
        let seen: Vec<String> = forwarded(&headers, &requested).into_iter().map(|header| header.name).collect();
        assert_eq!(seen, ["x-own"]);
    }

    fn key(values: &[&str]) -> Result<Option<String>, String> {
        let header = |value: &&str| (IDEMPOTENCY_KEY.parse().unwrap(), value.parse().unwrap());
        let headers: HeaderMap = values.iter().map(header).collect();
        Ok(idempotency_key(&headers)?.map(|header| String::from_utf8(header.value).unwrap()))
    }

    #[test]
    fn idempotency_key_is_accepted_quoted_or_unquoted() {
        let uuid = "8e03978e-40d5-43dd-bc93-6894a57f9324";
        let longest = "k".repeat(255);
        let cases = [
            (format!("\"{uuid}\""), uuid),
            (uuid.to_owned(), uuid),
            (r#""a\"b\\c,;d""#.to_owned(), r#"a"b\c,;d"#),
            ("a;b=c'(){}".to_owned(), "a;b=c'(){}"),
            ("x".to_owned(), "x"),
            (longest.clone(), &longest),
            (format!("\"{longest}\""), &longest),
        ];
        for (value, bare) in cases {
            assert_eq!(key(&[&value]), Ok(Some(bare.to_owned())), "{value}");
        }
        assert_eq!(key(&[]), Ok(None));
    }

    #[test]
    fn ambiguous_idempotency_key_is_rejected() {
        let long = "k".repeat(256);
        let quoted_long = format!("\"{long}\"");
        let cases = [
            ("", "1 to 255"),
            ("\"\"", "1 to 255"),
            (&long, "256 bytes"),
            (&quoted_long, "256 bytes"),
            ("a b", "visible ASCII"),
            ("\"a b\"", "visible ASCII"),
            ("\"a\tb\"", "visible ASCII"),
            ("\"a", "valid quoted string"),
            ("\"a\\x\"", "valid quoted string"),
            ("\"a\"b", "valid quoted string"),
            ("\"a\";p=1", "valid quoted string"),
            ("\"a\\\"", "valid quoted string"),
            ("a\"b", "in quotes"),
            ("a,b", "in quotes"),
        ];
        for (value, reason) in cases {
            let error = key(&[value]).expect_err(value);
            assert!(error.contains(reason), "{value}: {error}");
        }
        assert!(key(&["a", "a"]).expect_err("two").contains("more than once"));
    }

    #[test]
    fn unknown_or_repeated_consistency_is_rejected() {
        for query in ["consistency=", "consistency", "consistency=STALE", "consistency=stale&consistency=stale"] {
            assert_eq!(consistency(query), Err(BadConsistency), "{query}");
        }
    }
}
