//! Validates a module's untrusted output: the archive, the number of responses, and whether each status and header is
//! valid in HTTP. The failure texts are replicated (see [`Failure`]), so don't reword them.

use bytes::Bytes;
use raftlet_contract::ArchivedReply;
use raftlet_contract::HOST_HEADERS;

use raftlet_contract::{ArchivedHeader, FOLLOW_PARTS};
use raftlet_program::RESPONSE_HEADERS_MAX;
use raftlet_program::{Failure, Limits, ModuleReplies};

/// No browser accepts more.
const SENT_HEADER_BYTES_MAX: usize = 256 << 10;
/// These carry the cursors of subscriptions.
const HOST_HEADER_BYTES_MAX: usize = 16 << 20;
const PARTS_MAX: usize = 100_000;

/// Validates the archive as a whole. An error here can't be attributed to one command.
pub(super) fn check(archive: Vec<u8>, expected: usize, limits: &Limits) -> Result<ModuleReplies, Failure> {
    if archive.len() > limits.reply_bytes_max as usize {
        let (bytes, max) = (archive.len(), limits.reply_bytes_max);
        return Err(Failure::InvalidReply(format!("the replies have {bytes} bytes, {max} are allowed")));
    }
    // The library's error text is dropped, because a replicated response must not depend on its wording.
    let Ok(replies) = ModuleReplies::new(Bytes::from(archive)) else {
        return Err(Failure::InvalidReply("not an archive of replies".into()));
    };
    let count = replies.get().len();
    if count != expected {
        return Err(Failure::InvalidReply(format!("{count} replies for {expected} commands")));
    }
    Ok(replies)
}

/// Returns the offset of the first response that is not valid in HTTP, or too large, and the reason.
pub(super) fn first_invalid(replies: &ModuleReplies, is_bounded: bool) -> Option<(usize, Failure)> {
    let mut replies = replies.get().iter().enumerate();
    replies.find_map(|(at, reply)| {
        invalid(reply)
            .or_else(|| too_large(reply).filter(|_| is_bounded))
            .map(|reason| (at, Failure::InvalidReply(reason)))
    })
}

fn too_large(reply: &ArchivedReply) -> Option<String> {
    let (mut sent_bytes, mut host_bytes, mut parts) = (reply.content_type.len(), 0, 0);
    for ArchivedHeader { name, value } in reply.headers.iter() {
        *if name.starts_with("raftlet-") { &mut host_bytes } else { &mut sent_bytes } += name.len() + value.len();
        parts += if name == FOLLOW_PARTS { value.split(|byte| *byte == b';').count() - 1 } else { 0 };
    }
    let sizes = [
        ("headers", reply.headers.len(), RESPONSE_HEADERS_MAX),
        ("bytes of headers", sent_bytes, SENT_HEADER_BYTES_MAX),
        ("bytes of headers for the host", host_bytes, HOST_HEADER_BYTES_MAX),
        ("subscription parts", parts, PARTS_MAX),
    ];
    let (what, size, max) = sizes.into_iter().find(|(_, size, max)| size > max)?;
    Some(format!("the response has {size} {what}, but the limit is {max}"))
}

fn invalid(reply: &ArchivedReply) -> Option<String> {
    let status = reply.status.to_native();
    if !(200..=599).contains(&status) {
        return Some(format!("status {status} is not between 200 and 599"));
    }
    if !reply.content_type.bytes().all(is_value) {
        return Some("the content type has bytes that HTTP doesn't allow".into());
    }
    for header in reply.headers.iter() {
        if !is_name(header.name.as_bytes()) {
            return Some("a header's name has bytes that HTTP doesn't allow".into());
        }
        if !header.value.iter().copied().all(is_value) {
            return Some(format!("the value of header {} has bytes that HTTP doesn't allow", header.name));
        }
        if header.name.len() >= HOST_HEADER_BYTES_MIN
            && HOST_HEADERS.iter().any(|name| header.name.eq_ignore_ascii_case(name))
        {
            return Some(format!("header {} is the host's to set", header.name));
        }
    }
    None
}

/// Whether the name is a token (RFC 9110 §5.6.2). We don't use a library for this, because all replicas must agree on
/// which responses are valid, and a library's types would copy each name.
fn is_name(name: &[u8]) -> bool {
    (1..=HEADER_NAME_BYTES_MAX).contains(&name.len()) && name.iter().all(|byte| IS_TOKEN[usize::from(*byte)])
}

/// A lookup table, because every byte of every header name is checked.
const IS_TOKEN: [bool; 256] = {
    let (mut is_token, mut byte) = ([false; 256], 0);
    while byte < 256 {
        is_token[byte] = (byte as u8).is_ascii_alphanumeric();
        byte += 1;
    }
    let (others, mut at) = (b"!#$%&'*+-.^_`|~", 0);
    while at < others.len() {
        is_token[others[at] as usize] = true;
        at += 1;
    }
    is_token
};

/// Whether the byte is allowed in a field value (RFC 9110 §5.5).
fn is_value(byte: u8) -> bool {
    byte == b'\t' || (byte >= b' ' && byte != 0x7f)
}

/// The longest header name that the HTTP library supports.
const HEADER_NAME_BYTES_MAX: usize = (1 << 16) - 1;

const HOST_HEADER_BYTES_MIN: usize = {
    let (mut min, mut at) = (usize::MAX, 0);
    while at < HOST_HEADERS.len() {
        if HOST_HEADERS[at].len() < min {
            min = HOST_HEADERS[at].len();
        }
        at += 1;
    }
    min
};

#[cfg(test)]
mod tests {
    use ::http::{HeaderName, HeaderValue};
    use raftlet_contract::{Header, Replies, Reply};

    use super::*;

    fn validate(reply: Reply) -> Option<Failure> {
        let archive = Replies { replies: vec![reply] }.to_bytes();
        first_invalid(&check(archive, 1, &Limits::default()).unwrap(), true).map(|(_, failure)| failure)
    }

    fn reply(status: u16, name: &str, value: &[u8]) -> Reply {
        let headers = vec![Header { name: name.into(), value: value.to_vec() }];
        Reply { status, content_type: String::new(), headers, body: Vec::new() }
    }

    #[test]
    fn invalid_http_status_or_headers_are_rejected() {
        assert_eq!(validate(reply(200, "etag", b"\"1\"")), None);
        assert_eq!(validate(reply(599, "x", b"")), None);
        for bad in [
            reply(199, "etag", b""),
            reply(600, "etag", b""),
            reply(200, "a b", b""),
            reply(200, "", b""),
            reply(200, "etag", b"1\r\nset-cookie: x"),
            reply(200, "Content-Length", b"0"),
            Reply { content_type: "a\nb".into(), ..reply(200, "etag", b"") },
        ] {
            assert!(matches!(validate(bad.clone()), Some(Failure::InvalidReply(_))), "{bad:?}");
        }
    }

    /// A reply that passes here is later given to the HTTP library.
    #[test]
    fn validation_matches_http_library() {
        for byte in 0..=255 {
            for bytes in [vec![byte], vec![b'a', byte], vec![byte, b'a']] {
                assert_eq!(is_name(&bytes), HeaderName::from_bytes(&bytes).is_ok(), "{bytes:?}");
                let valid = bytes.iter().copied().all(is_value);
                assert_eq!(valid, HeaderValue::from_bytes(&bytes).is_ok(), "{bytes:?}");
            }
        }
        for len in [0, HEADER_NAME_BYTES_MAX, HEADER_NAME_BYTES_MAX + 1] {
            let name = vec![b'a'; len];
            assert_eq!(is_name(&name), HeaderName::from_bytes(&name).is_ok(), "{len}");
        }
        for text in ["", "text/plain", "a\tb", "é", "a\u{7f}"] {
            let validate = validate(Reply { content_type: text.into(), ..reply(200, "x", b"") });
            assert_eq!(validate.is_none(), HeaderValue::from_str(text).is_ok(), "{text:?}");
        }
    }

    #[test]
    fn archive_format_count_and_size_are_checked() {
        let limits = Limits::default();
        let archive = Replies { replies: vec![reply(200, "etag", b"")] }.to_bytes();
        assert_eq!(check(archive.clone(), 1, &limits).unwrap().get().len(), 1);
        assert!(check(archive.clone(), 2, &limits).is_err());
        assert!(check(archive[..archive.len() - 1].to_vec(), 1, &limits).is_err());
        assert!(check(Vec::new(), 0, &limits).is_err());
        assert!(check(archive.clone(), 1, &Limits { reply_bytes_max: 8, ..limits }).is_err());
        let exact = Limits { reply_bytes_max: archive.len() as u32, ..limits };
        assert!(check(archive, 1, &exact).is_ok());
    }
}
