//! A client's TCP socket, with a write timeout and a lingering close that doesn't lose the last response.

use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Sleep, sleep};

use crate::listener::backpressure;

/// How long to keep reading from a client after the last response.
const LINGER: Duration = Duration::from_secs(2);

pub(crate) struct Socket {
    stream: TcpStream,
    write_timeout: Duration,
    /// Set while a write is blocked.
    blocked: Option<Pin<Box<Sleep>>>,
    /// Set once our side is closed.
    lingering: Option<Pin<Box<Sleep>>>,
    /// Changes when the server stops, which ends lingering.
    stopped: watch::Receiver<()>,
}

impl Socket {
    pub(crate) fn new(stream: TcpStream, write_timeout: Duration, stopped: watch::Receiver<()>) -> Self {
        Socket { stream, write_timeout, blocked: None, lingering: None, stopped }
    }

    /// Whether the client has closed its side. Registers the task to be woken if it does.
    fn is_closed(&self, cx: &mut Context<'_>) -> bool {
        match self.stream.poll_peek(cx, &mut ReadBuf::new(&mut [0])) {
            Poll::Pending => false,
            Poll::Ready(Ok(0) | Err(_)) => true,
            // Unread data can precede the end, such as TLS's `close_notify`.
            Poll::Ready(Ok(_)) => {
                let state = pin!(self.stream.ready(Interest::READABLE)).poll(cx);
                matches!(state, Poll::Ready(Ok(state)) if state.is_read_closed())
            }
        }
    }

    /// Passes on `written`, or fails if the write has been blocked for too long.
    fn with_write_timeout(
        &mut self,
        written: Poll<io::Result<usize>>,
        cx: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        if written.is_ready() {
            self.blocked = None;
            return written;
        }
        ready!(self.blocked.get_or_insert_with(|| Box::pin(sleep(self.write_timeout))).as_mut().poll(cx));
        // Otherwise the kernel would keep the unsent bytes for minutes.
        let _ = self.stream.set_zero_linger();
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }
}

impl AsyncRead for Socket {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.with_write_timeout(written, cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.with_write_timeout(written, cx)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
        // hyper doesn't read during a streamed response, so an idle stream wouldn't notice that its client has left.
        if backpressure::has_disconnect_guard() && self.is_closed(cx) {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        Poll::Ready(Ok(()))
    }

    /// Stops writing, then reads what the client still sends. Closing a socket with unread bytes resets the connection,
    /// and the client may lose the last reply (RFC 9112 §9.6).
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Socket { stream, lingering, stopped, .. } = &mut *self;
        if lingering.is_none() {
            ready!(Pin::new(&mut *stream).poll_shutdown(cx))?;
        }
        let lingering = lingering.get_or_insert_with(|| Box::pin(sleep(LINGER)));
        let mut scratch = [0; 4096];
        while matches!(stopped.has_changed(), Ok(false)) && lingering.as_mut().poll(cx).is_pending() {
            let mut scratch = ReadBuf::new(&mut scratch);
            ready!(Pin::new(&mut *stream).poll_read(cx, &mut scratch))?;
            if scratch.filled().is_empty() {
                break;
            }
        }
        Poll::Ready(Ok(()))
    }
}
