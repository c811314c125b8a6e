//! A minimal HTTP/1.1 load generator. It has one thread, because it shares the nodes' cores.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

const RESPONSE_TIMEOUT_MS: i32 = 60_000;

pub struct Completed {
    pub count: u64,
    pub per_second: f64,
}

pub fn request(method: &str, path: &str, body: &str) -> String {
    format!("{method} {path} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// Each client has a connection, and sends its next request when it has the response. `next` gets the client's number.
pub fn load(
    address: &str,
    clients: usize,
    duration: Duration,
    mut next: impl FnMut(usize) -> String,
) -> Result<Completed> {
    let connections = (0..clients).map(|_| TcpStream::connect(address).map(BufReader::new));
    let mut connections = connections.collect::<io::Result<Vec<_>>>()?;
    let (started, mut count, mut waiting) = (Instant::now(), 0, Vec::new());
    for (client, connection) in connections.iter_mut().enumerate() {
        connection.get_mut().write_all(next(client).as_bytes())?;
        waiting.push(libc::pollfd { fd: connection.get_ref().as_raw_fd(), events: libc::POLLIN, revents: 0 });
    }
    while waiting.iter().any(|socket| socket.fd >= 0) {
        // SAFETY: the pointer and the length are those of the vector.
        let ready = unsafe { libc::poll(waiting.as_mut_ptr(), waiting.len() as _, RESPONSE_TIMEOUT_MS) };
        ensure!(ready > 0, "{address} doesn't respond");
        for (client, socket) in waiting.iter_mut().enumerate().filter(|(_, socket)| socket.revents != 0) {
            receive(&mut connections[client])?;
            count += 1;
            if started.elapsed() < duration {
                connections[client].get_mut().write_all(next(client).as_bytes())?;
            } else {
                socket.fd = -1;
            }
        }
    }
    Ok(Completed { count, per_second: count as f64 / started.elapsed().as_secs_f64() })
}

fn receive(connection: &mut BufReader<TcpStream>) -> Result<()> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        ensure!(connection.read_line(&mut head)? > 0, "the node closed the connection");
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
    let mut body = vec![0; length.parse()?];
    connection.read_exact(&mut body)?;
    ensure!(head.starts_with("HTTP/1.1 2"), "a request failed: {head}{}", String::from_utf8_lossy(&body));
    Ok(())
}
