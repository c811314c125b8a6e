//! Validates the requests of a batch, in place. Whatever hyper, `route.rs` and `request.rs` reject in a single request
//! is rejected here too. A valid request causes no allocation.

use std::sync::Arc;

use raftlet_contract::limits::BATCH_COMMANDS_MAX;
use raftlet_contract::{ArchivedBatch, ArchivedMethod, ArchivedRequest, IDEMPOTENCY_KEY};

use raftlet_config::HttpLimits;

use crate::requests::request;

/// hyper's limit on the path and query string together, including the `?`.
const TARGET_BYTES_MAX: usize = u16::MAX as usize - 1;
/// The bytes around a header's name and value on the wire: `: ` and CRLF.
const HEADER_FRAME_BYTES: usize = 4;

/// The limits for each request.
#[derive(Debug, Clone)]
pub(super) struct RequestLimits {
    body_bytes_max: usize,
    header_bytes_max: usize,
    headers_max: usize,
    /// The additional headers that modules have requested.
    requested: Arc<[String]>,
}

/// What is wrong with a batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BatchError {
    /// The position of the request, from 0, or `None` if the fault concerns the whole batch.
    pub(super) at: Option<usize>,
    /// A limit is exceeded.
    pub(super) too_large: bool,
    pub(super) reason: String,
}

/// What is known about a valid batch.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BatchInfo {
    /// True if all requests are queries, false if all are commands.
    pub(super) queries: bool,
    /// Positions of the HEAD requests, ascending: their replies have no body.
    pub(super) heads: Vec<usize>,
}

impl RequestLimits {
    pub(super) fn of(limits: &HttpLimits, requested: Arc<[String]>) -> Self {
        let HttpLimits { body_bytes_max, header_bytes_max, headers_max, .. } = *limits;
        RequestLimits { body_bytes_max, header_bytes_max, headers_max, requested }
    }
}

impl BatchError {
    pub(super) fn invalid(reason: impl Into<String>) -> Self {
        BatchError { at: None, too_large: false, reason: reason.into() }
    }

    fn too_large(reason: impl Into<String>) -> Self {
        BatchError { too_large: true, ..BatchError::invalid(reason) }
    }

    pub(super) fn at(self, at: usize) -> Self {
        BatchError { at: Some(at), ..self }
    }
}

pub(super) fn check(batch: &ArchivedBatch, request_limits: &RequestLimits) -> Result<BatchInfo, BatchError> {
    count(batch.commands.len())?;
    let queries = is_query(batch.commands[0].method);
    let mut heads = Vec::new();
    for (at, request) in batch.commands.iter().enumerate() {
        if is_query(request.method) != queries {
            let (kind, first) = if queries { ("a write", "a read") } else { ("a read", "a write") };
            let reason = format!("it is {kind}, but request 0 is {first}; a batch can't mix reads and writes");
            return Err(BatchError::invalid(reason).at(at));
        }
        check_request(request, queries, request_limits).map_err(|error| error.at(at))?;
        if request.method == ArchivedMethod::Head {
            heads.push(at);
        }
    }
    Ok(BatchInfo { queries, heads })
}

/// Checks the number of requests in a batch.
pub(super) fn count(count: usize) -> Result<(), BatchError> {
    match count {
        0 => Err(BatchError::invalid("the batch contains no requests")),
        1..=BATCH_COMMANDS_MAX => Ok(()),
        more => Err(BatchError::too_large(format!("the batch has {more} requests; the limit is {BATCH_COMMANDS_MAX}"))),
    }
}

fn is_query(method: ArchivedMethod) -> bool {
    matches!(method, ArchivedMethod::Get | ArchivedMethod::Head)
}

fn check_request(request: &ArchivedRequest, is_query: bool, request_limits: &RequestLimits) -> Result<(), BatchError> {
    let (path, query) = (request.path.as_bytes(), request.query.as_bytes());
    if path.first() != Some(&b'/') {
        return Err(BatchError::invalid("the path must start with /"));
    }
    if request.path.starts_with(request::HOST_PREFIX) {
        return Err(BatchError::invalid("a batch can't call the built-in endpoints under /_/"));
    }
    if let Some(byte) = path.iter().find(|byte| !IN_PATH[usize::from(**byte)]) {
        return Err(BatchError::invalid(format!("the byte 0x{byte:02x} must be percent-encoded in a path")));
    }
    if let Some(byte) = query.iter().find(|byte| !IN_QUERY[usize::from(**byte)]) {
        return Err(BatchError::invalid(format!("the byte 0x{byte:02x} must be percent-encoded in a query string")));
    }
    if is_query && request::has_consistency_parameter(&request.query) {
        return Err(BatchError::invalid(
            "set consistency in the URL of the batch, where it applies to all of its reads",
        ));
    }
    if request.body.len() > request_limits.body_bytes_max {
        let (bytes, max) = (request.body.len(), request_limits.body_bytes_max);
        return Err(BatchError::too_large(format!(
            "the body has {bytes} bytes; the limit is {max} (--body-bytes-max)"
        )));
    }
    let target_bytes = path.len() + 1 + query.len();
    if target_bytes > TARGET_BYTES_MAX.min(request_limits.header_bytes_max) {
        return Err(BatchError::too_large(format!("the path and query string are too long ({target_bytes} bytes)")));
    }
    headers(request, target_bytes, is_query, request_limits)
}

fn headers(
    request: &ArchivedRequest,
    target_bytes: usize,
    is_query: bool,
    request_limits: &RequestLimits,
) -> Result<(), BatchError> {
    if request.headers.len() > request_limits.headers_max {
        let (count, max) = (request.headers.len(), request_limits.headers_max);
        return Err(BatchError::too_large(format!("it has {count} headers; the limit is {max}")));
    }
    let mut head_bytes = target_bytes;
    let mut has_key = false;
    for header in request.headers.iter() {
        let (name, value) = (header.name.as_str(), header.value.as_slice());
        if !request::is_forwarded(name, &request_limits.requested) {
            let name = name.escape_default();
            return Err(BatchError::invalid(format!(
                "the header \"{name}\" is not forwarded to modules; remove it, or write its name in lower case"
            )));
        }
        if name == IDEMPOTENCY_KEY {
            if is_query {
                return Err(BatchError::invalid("a read can't have an idempotency-key"));
            }
            if std::mem::replace(&mut has_key, true) {
                return Err(BatchError::invalid("idempotency-key is given more than once"));
            }
            request::check_key(value).map_err(BatchError::invalid)?;
        }
        let is_outer_blank = |byte: Option<&u8>| byte.is_some_and(|byte| b" \t".contains(byte));
        let is_text = |byte: &u8| (*byte >= b' ' && *byte != 0x7f) || *byte == b'\t';
        if !value.iter().all(is_text) || is_outer_blank(value.first()) || is_outer_blank(value.last()) {
            return Err(BatchError::invalid(format!("the value of {name} is not a valid HTTP header value")));
        }
        head_bytes += name.len() + value.len() + HEADER_FRAME_BYTES;
    }
    if head_bytes > request_limits.header_bytes_max {
        let max = request_limits.header_bytes_max;
        return Err(BatchError::too_large(format!(
            "the path, query and headers have {head_bytes} bytes; the limit is {max} (--header-bytes-max)"
        )));
    }
    Ok(())
}

/// The bytes that hyper accepts in a path and in a query string. Non-ASCII bytes must be UTF-8, which strings always
/// are.
static IN_PATH: [bool; 256] = bytes(true);
static IN_QUERY: [bool; 256] = bytes(false);

const fn bytes(path: bool) -> [bool; 256] {
    let mut table = [false; 256];
    let mut byte = 0x21;
    while byte < 256 {
        table[byte] = match byte as u8 {
            b'#' | b'<' | b'>' | 0x7f => false,
            b'?' | b'`' => !path,
            b'"' => path,
            _ => true,
        };
        byte += 1;
    }
    table
}

#[cfg(test)]
mod tests {
    use hyper::http::uri::PathAndQuery;

    use super::*;

    #[test]
    fn the_byte_tables_match_hyper() {
        for character in (0..=0x17f).filter_map(char::from_u32) {
            let all = |table: &[bool; 256]| character.to_string().bytes().all(|byte| table[usize::from(byte)]);
            // Accepted, and not treated as a delimiter.
            let path = PathAndQuery::try_from(format!("/{character}x"));
            let is_accepted = path.is_ok_and(|p| p.path() == format!("/{character}x"));
            assert_eq!(all(&IN_PATH), is_accepted, "{character:?} in a path");
            let query = PathAndQuery::try_from(format!("/?{character}x"));
            let is_accepted = query.is_ok_and(|p| p.query() == Some(&format!("{character}x")));
            assert_eq!(all(&IN_QUERY), is_accepted, "{character:?} in a query");
        }
        let long = |bytes: usize| format!("/{}", "x".repeat(bytes - 1));
        assert!(PathAndQuery::try_from(long(TARGET_BYTES_MAX)).is_ok());
        assert!(PathAndQuery::try_from(long(TARGET_BYTES_MAX + 1)).is_err());
    }
}
