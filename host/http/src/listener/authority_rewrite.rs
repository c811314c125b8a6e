//! A workaround for etcd 3.4 clients, which send `http://10.0.0.1:2379` as the HTTP/2 `:authority`. That is invalid,
//! and hyper resets the stream.
//!
//! Before hyper reads the first request, its authority is rewritten to a valid one of the same length,
//! `httpx--10.0.0.1:2379`, and [`restore`] removes the prefix afterwards. The length must not change, because both
//! sides keep the value in their HPACK dynamic tables for later requests (RFC 7541 §4.1).

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use hyper::Uri;
use hyper::http::uri::Authority;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEAD_BYTES: usize = 9;
const HEADERS: u8 = 1;

/// The original and the replacement prefix in HPACK's Huffman code (RFC 7541, appendix B), and the number of bits that
/// they use of their last byte.
const HTTP: ([u8; 6], [u8; 6], u32) = ([0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x00], [0x9d, 0x29, 0xaf, 0xca, 0xcb, 0x00], 1);
const HTTPS: ([u8; 6], [u8; 6], u32) = ([0x9d, 0x29, 0xad, 0x17, 0x18, 0x60], [0x9d, 0x29, 0xad, 0x1e, 0x56, 0x58], 6);
/// The HPACK code for a literal `:authority` field. The value's length follows.
const AUTHORITY: u8 = 0x41;

/// A connection that rewrites the authority of its first request.
pub(crate) struct AuthorityRewriter<S> {
    stream: S,
    /// The bytes until the next frame header, or `None` once there is nothing left to rewrite.
    until_frame: Option<usize>,
    has_begun: bool,
}

impl<S> AuthorityRewriter<S> {
    pub(crate) fn new(stream: S) -> AuthorityRewriter<S> {
        AuthorityRewriter { stream, until_frame: Some(PREFACE.len()), has_begun: false }
    }

    /// Scans newly read bytes, up to the first HEADERS frame. Only the part of that frame in this read is rewritten.
    fn rewrite(&mut self, mut bytes: &mut [u8]) {
        if !self.has_begun && !bytes.is_empty() {
            self.has_begun = true;
            if !bytes.starts_with(PREFACE) {
                self.until_frame = None;
            }
        }
        while let Some(until) = self.until_frame {
            if bytes.len() <= until {
                self.until_frame = Some(until - bytes.len());
                return;
            }
            bytes = &mut bytes[until..];
            let Some((head, rest)) = bytes.split_at_mut_checked(FRAME_HEAD_BYTES) else {
                self.until_frame = None;
                return;
            };
            let length = usize::from(head[0]) << 16 | usize::from(head[1]) << 8 | usize::from(head[2]);
            if head[3] == HEADERS {
                let length = length.min(rest.len());
                rewrite_authority(&mut rest[..length]);
                self.until_frame = None;
                return;
            }
            self.until_frame = Some(length);
            bytes = rest;
        }
    }
}

fn rewrite_authority(fields: &mut [u8]) {
    for at in 0..fields.len().saturating_sub(8) {
        let [AUTHORITY, _, value @ ..] = &mut fields[at..] else { continue };
        for (old, new, bits) in [HTTP, HTTPS] {
            let mask = 0xff << (8 - bits);
            if value[..5] == old[..5] && value[5] & mask == old[5] {
                value[..5].copy_from_slice(&new[..5]);
                value[5] = value[5] & !mask | new[5];
                return;
            }
        }
    }
}

/// Removes the rewritten scheme from a request's authority.
pub(crate) fn restore(uri: &mut Uri) {
    let Some(authority) = uri.authority().map(Authority::as_str) else { return };
    let Some(original) = authority.strip_prefix("httpx--").or_else(|| authority.strip_prefix("httpsx--")) else {
        return;
    };
    let Ok(original) = original.parse() else { return };
    let mut parts = std::mem::take(uri).into_parts();
    parts.authority = Some(original);
    *uri = Uri::from_parts(parts).expect("it only has another authority");
}

impl<S: AsyncRead + Unpin> AsyncRead for AuthorityRewriter<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        if self.until_frame.is_some() {
            self.rewrite(&mut buf.filled_mut()[before..]);
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AuthorityRewriter<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// What grpc-go sends: settings, and a call whose `:authority` is this.
    fn opening_bytes(authority: &[u8]) -> Vec<u8> {
        let fields = [&[0x83, 0x86, AUTHORITY, 0x80 | authority.len() as u8][..], authority, &[0x5f]].concat();
        let head = [0, 0, fields.len() as u8, HEADERS, 4, 0, 0, 0, 1];
        [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0], &head, &fields].concat()
    }

    fn rewritten(bytes: &[u8], chunks: usize) -> Vec<u8> {
        let (mut bytes, mut rewriter) = (bytes.to_vec(), AuthorityRewriter::new(()));
        bytes.chunks_mut(chunks).for_each(|chunk| rewriter.rewrite(chunk));
        bytes
    }

    #[test]
    fn authority_with_scheme_is_rewritten() {
        // "http://a" and "https://a", each with the bits that fill its last byte.
        let http = [0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x0f];
        let https = [0x9d, 0x29, 0xad, 0x17, 0x18, 0x60, 0xff];
        let marked = [0x9d, 0x29, 0xaf, 0xca, 0xcb, 0x0f];
        assert_eq!(rewritten(&opening_bytes(&http), usize::MAX), opening_bytes(&marked));
        assert_eq!(rewritten(&opening_bytes(&http), PREFACE.len() + 9), opening_bytes(&marked), "settings first");
        assert_eq!(
            rewritten(&opening_bytes(&https), usize::MAX),
            opening_bytes(&[0x9d, 0x29, 0xad, 0x1e, 0x56, 0x58, 0xff])
        );
        for other in [&opening_bytes(&[0x9d, 0x29, 0xae, 0xe3, 0x0c, 0x8f])[..], b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"] {
            assert_eq!(rewritten(other, usize::MAX), other);
        }
    }

    #[test]
    fn the_original_authority_is_restored() {
        for (name, original) in
            [("httpx--a:1", "a:1"), ("httpsx--b.example", "b.example"), ("a:1", "a:1"), ("httpx--", "httpx--")]
        {
            let mut uri = format!("http://{name}/x?y").parse().unwrap();
            restore(&mut uri);
            assert_eq!(uri.to_string(), format!("http://{original}/x?y"));
        }
    }
}
