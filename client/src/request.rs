//! Builds and validates requests. They are validated here because one invalid request would make a node reject its
//! whole batch.

use raftlet_contract::limits::{IDEMPOTENCY_KEY_BYTES_MAX, REQUEST_BODY_BYTES_MAX};
use raftlet_contract::{ArchivedHeader, ArchivedRequest, FORWARDED_HEADERS, Header, IDEMPOTENCY_KEY, Method, Request};

use crate::error::Error;

/// The maximum size of the path and query string. By default, a node accepts request heads of 32 KiB.
const TARGET_BYTES_MAX: usize = 16 << 10;
/// The maximum number of headers per request.
const HEADERS_MAX: usize = 64;

/// Creates a request without headers. `target` is a percent-encoded path with an optional query string.
pub fn request(method: Method, target: &str, body: impl Into<Vec<u8>>) -> Request {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    Request { method, path: path.to_owned(), query: query.to_owned(), headers: Vec::new(), body: body.into() }
}

/// Adds an idempotency key to a command, so that it is applied at most once however often it is sent. The key must be
/// unique, and have 1 to 255 visible ASCII characters.
pub fn with_idempotency_key(mut command: Request, key: &str) -> Request {
    command.headers.push(Header { name: IDEMPOTENCY_KEY.to_owned(), value: key.as_bytes().to_vec() });
    command
}

pub(crate) fn has_key(request: &Request) -> bool {
    request.headers.iter().any(|header| header.name == IDEMPOTENCY_KEY)
}

/// Returns an upper bound for the request's serialized size, which also approximates its size in memory.
pub(crate) fn archived_bytes(request: &Request) -> usize {
    let header = |header: &Header| size_of::<ArchivedHeader>() + header.name.len() + header.value.len();
    let headers: usize = request.headers.iter().map(header).sum();
    size_of::<ArchivedRequest>() + request.path.len() + request.query.len() + request.body.len() + headers
}

/// Checks that a node would accept the request.
pub(crate) fn check(request: &Request) -> Result<(), Error> {
    let invalid = |reason: String| Err(Error::Invalid(reason));
    let Request { path, query, headers, body, .. } = request;
    if !path.starts_with('/') || path.starts_with("/_/") {
        return invalid(format!(
            "the path {path:?} must begin with /, and not with /_/, which is reserved for the node's own endpoints"
        ));
    }
    if !path.bytes().all(is_path) || !query.bytes().all(|byte| is_path(byte) || byte == b'?') {
        return invalid(format!("{path:?} {query:?} must be percent-encoded (RFC 3986 §2)"));
    }
    if path.len() + query.len() > TARGET_BYTES_MAX {
        return invalid(format!("the path and query string exceed {TARGET_BYTES_MAX} bytes"));
    }
    if body.len() > REQUEST_BODY_BYTES_MAX {
        return invalid(format!("a body of {} bytes exceeds the limit of {REQUEST_BODY_BYTES_MAX}", body.len()));
    }
    if request.method.is_query() && query.split('&').any(|part| part.split('=').next() == Some("consistency")) {
        return invalid("pass the consistency as an argument of `Client::query`, not in the query string".to_owned());
    }
    if headers.len() > HEADERS_MAX {
        return invalid(format!("a request is limited to {HEADERS_MAX} headers"));
    }
    let mut keys = 0;
    for Header { name, value } in headers {
        if name == IDEMPOTENCY_KEY {
            keys += 1;
            let has_valid_length = (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&value.len());
            if keys > 1 || request.method.is_query() || !has_valid_length || !value.iter().all(u8::is_ascii_graphic) {
                return invalid(format!(
                    "an idempotency key is 1 to {IDEMPOTENCY_KEY_BYTES_MAX} bytes of visible ASCII, one for a command, \
                     none for a query"
                ));
            }
        } else if !FORWARDED_HEADERS.contains(&name.as_str()) {
            return invalid(format!(
                "the client can't send the header {name:?}; it supports {}",
                FORWARDED_HEADERS.join(", ")
            ));
        } else if value.iter().any(|byte| (*byte < 0x20 && *byte != b'\t') || *byte == 0x7f) {
            return invalid(format!("the value of {name} has a control character"));
        } else if value.first().is_some_and(is_blank) || value.last().is_some_and(is_blank) {
            return invalid(format!("the value of {name} begins or ends with whitespace"));
        }
    }
    Ok(())
}

/// RFC 9110 §5.5: a header value can't start or end with these.
fn is_blank(byte: &u8) -> bool {
    matches!(byte, b' ' | b'\t')
}

/// RFC 3986 §3.3: `pchar` and `/`.
fn is_path(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:@".contains(&byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(target: &str) -> Request {
        request(Method::Put, target, "v")
    }

    fn with(name: &str, value: &[u8]) -> Request {
        let header = Header { name: name.into(), value: value.to_vec() };
        Request { headers: vec![header], ..put("/kv/a") }
    }

    #[test]
    fn valid_requests_are_accepted() {
        let longest = format!("/{}", "a".repeat(TARGET_BYTES_MAX - 1));
        for valid in [
            put("/kv/a%2Fb?x=1&y=a/b?c"),
            put("/"),
            put(&longest),
            put("/a?consistency=mine"),
            with("if-match", b"\"7\", W/\"8\"\t\xff"),
            with_idempotency_key(put("/kv/a"), "k"),
            with_idempotency_key(put("/kv/a"), &"k".repeat(255)),
            Request { body: vec![0; REQUEST_BODY_BYTES_MAX], ..put("/kv/a") },
        ] {
            assert_eq!(check(&valid), Ok(()));
        }
    }

    #[test]
    fn invalid_requests_are_rejected() {
        let too_long = format!("/{}", "a".repeat(TARGET_BYTES_MAX));
        for (invalid, reason) in [
            (put("kv"), "begin with /"),
            (put(""), "begin with /"),
            (put("/_/status"), "the node's own"),
            (put("/kv/a b"), "percent-encoded"),
            (put("/kv/ä"), "percent-encoded"),
            (put("/kv/a?b#c"), "percent-encoded"),
            (put("/kv/a\r\nb"), "percent-encoded"),
            (put(&too_long), "16384"),
            (request(Method::Get, "/a?b=1&consistency=stale", ""), "argument"),
            (with("x-mine", b""), "can't send the header"),
            (with("If-Match", b""), "can't send the header"),
            (with("accept", b"a\r\nb"), "control character"),
            (with_idempotency_key(put("/a"), ""), "idempotency key"),
            (with_idempotency_key(put("/a"), "a b"), "idempotency key"),
            (with_idempotency_key(put("/a"), &"k".repeat(256)), "idempotency key"),
            (with_idempotency_key(with_idempotency_key(put("/a"), "k"), "k"), "one for a command"),
            (with_idempotency_key(request(Method::Get, "/a", ""), "k"), "none for a query"),
            (Request { body: vec![0; REQUEST_BODY_BYTES_MAX + 1], ..put("/a") }, "8388609"),
        ] {
            let Err(Error::Invalid(text)) = check(&invalid) else { panic!("{} was taken", invalid.path) };
            assert!(text.contains(reason), "{text}");
        }
    }
}
