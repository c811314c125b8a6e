//! Percent-encoding (RFC 3986 §2.1), for binary keys in paths.

use std::fmt;

/// A `%` is not followed by two hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedEncoding;

impl fmt::Display for MalformedEncoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("malformed percent-encoding: after % there must be two hexadecimal digits")
    }
}

impl std::error::Error for MalformedEncoding {}

/// Decodes percent-encoding: `a%2Fb` becomes `a/b`. The result need not be UTF-8.
pub fn percent_decode(text: &[u8]) -> Result<Vec<u8>, MalformedEncoding> {
    let mut out = Vec::with_capacity(text.len());
    percent_decode_into(text, &mut out).map(|()| out)
}

/// Like [`percent_decode`], but appends to `out`. After an error, `out` may contain a partial result.
#[inline(always)]
pub fn percent_decode_into(text: &[u8], out: &mut Vec<u8>) -> Result<(), MalformedEncoding> {
    if has_percent(text) {
        return decode_into(text, out);
    }
    out.extend_from_slice(text);
    Ok(())
}

fn decode_into(mut text: &[u8], out: &mut Vec<u8>) -> Result<(), MalformedEncoding> {
    while let Some(at) = text.iter().position(|&byte| byte == b'%') {
        out.extend_from_slice(&text[..at]);
        let digit = |at| text.get(at).and_then(|&d| char::from(d).to_digit(16)).ok_or(MalformedEncoding);
        out.push((digit(at + 1)? * 16 + digit(at + 2)?) as u8);
        text = &text[at + 3..];
    }
    out.extend_from_slice(text);
    Ok(())
}

/// Checks eight bytes at a time. With fuel metering, a byte-by-byte loop took a fifth of the time of a PUT.
#[inline(always)]
fn has_percent(text: &[u8]) -> bool {
    const ONES: u64 = 0x0101_0101_0101_0101;
    // The highest bit of a byte that is zero becomes one, and none before it does (Warren, Hacker's Delight, 6-1).
    let finds = |word: &[u8; 8]| {
        let zeroed = u64::from_le_bytes(*word) ^ (ONES * b'%' as u64);
        zeroed.wrapping_sub(ONES) & !zeroed & (ONES * 0x80) != 0
    };
    // The last word overlaps the previous one, to cover the remaining bytes.
    let Some(last) = text.last_chunk() else { return text.contains(&b'%') };
    text.as_chunks().0.iter().chain([last]).any(finds)
}

/// Encodes every byte except ASCII letters, digits and `-._~` as `%XX`. The result is safe in paths, query strings and
/// JSON.
pub fn percent_encode(bytes: &[u8]) -> String {
    let mut out = String::with_capacity(bytes.len());
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push('%');
            out.push(HEX[usize::from(byte >> 4)]);
            out.push(HEX[usize::from(byte & 15)]);
        }
    }
    out
}

const HEX: [char; 16] = ['0', '1', '2', '3', '4', '5', '6', '7', '8', '9', 'A', 'B', 'C', 'D', 'E', 'F'];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_survives_encoding_and_decoding() {
        let all: Vec<u8> = (0..=255).collect();
        let encoded = percent_encode(&all);
        assert!(encoded.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._~%".contains(&b)));
        assert_eq!(percent_decode(encoded.as_bytes()), Ok(all));
        assert_eq!(percent_encode(b"a/b\xff"), "a%2Fb%FF");
        assert_eq!(percent_decode(b"a%2fb+c"), Ok(b"a/b+c".to_vec()));
    }

    #[test]
    fn a_percent_is_found_anywhere_among_any_bytes() {
        for len in 0..40 {
            for other in [b'a', b'$', b'&', 0, 0x24 + 0x80, 0xa5, 0xff] {
                let mut text = vec![other; len];
                assert!(!has_percent(&text), "{text:?}");
                for at in 0..len {
                    text[at] = b'%';
                    assert!(has_percent(&text), "{text:?}");
                    text[at] = other;
                }
            }
        }
    }

    #[test]
    fn truncated_or_invalid_encoding_is_malformed() {
        for text in ["%", "a%4", "%zz", "%4g", "%%41", "%+1"] {
            assert_eq!(percent_decode(text.as_bytes()), Err(MalformedEncoding), "{text}");
        }
    }
}
