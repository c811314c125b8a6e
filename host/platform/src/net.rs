//! TCP connections between nodes. Nagle's algorithm is off on all of them.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, BufReader};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::simulator;

/// The listen backlog. When a node fails, all its clients may reconnect here at once, and those beyond the backlog wait
/// a second or more. Matches the usual `net.core.somaxconn`.
const BACKLOG: u32 = 4096;

/// Without a buffer, rustls makes a system call for every 4 KiB.
const READ_BYTES: usize = 64 << 10;

pub type Stream = Box<dyn Io>;
pub type Listener = Box<dyn Accept>;

pub trait Io: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Io for T {}

pub trait Accept: Send + Sync {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Stream>>;
}

impl dyn Accept {
    pub async fn accept(&self) -> io::Result<Stream> {
        poll_fn(|context| self.poll_accept(context)).await
    }
}

impl Accept for TcpListener {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        let (stream, _) = ready!(TcpListener::poll_accept(self, context))?;
        Poll::Ready(Ok(without_delay(stream)))
    }
}

fn without_delay(stream: TcpStream) -> Stream {
    // This fails only on a broken connection, which its first read reports.
    let _ = stream.set_nodelay(true);
    Box::new(BufReader::with_capacity(READ_BYTES, stream))
}

/// Connects to `host:port`.
pub async fn connect(address: &str) -> io::Result<Stream> {
    match simulator() {
        Some(simulator) => simulator.connect(address).await,
        None => TcpStream::connect(address).await.map(without_delay),
    }
}

pub fn bind(address: SocketAddr) -> io::Result<Listener> {
    match simulator() {
        Some(simulator) => simulator.bind(address),
        None => Ok(Box::new(bind_tcp(address)?)),
    }
}

/// For the ports that are never simulated.
pub fn bind_tcp(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    // Lets a restarted node bind while its old connections are in TIME_WAIT.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
