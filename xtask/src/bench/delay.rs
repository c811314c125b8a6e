//! A TCP proxy that delays everything by a fixed time in each direction. It needs no privileges, unlike `tc netem`.

use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Returns the proxy's port. It runs until the process exits.
pub fn start(target: u16, delay: Duration) -> io::Result<u16> {
    let listener = TcpListener::bind(("127.0.0.1", 0))?;
    let port = listener.local_addr()?.port();
    let serve = move |client: TcpStream| {
        let server = TcpStream::connect(("127.0.0.1", target))?;
        relay(client.try_clone()?, server.try_clone()?, delay)?;
        relay(server, client, delay)
    };
    thread::spawn(move || listener.incoming().for_each(|client| drop(client.and_then(serve))));
    Ok(port)
}

fn relay(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 << 10];
        while let Ok(count @ 1..) = from.read(&mut buffer)
            && send.send((Instant::now() + delay, buffer[..count].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        drop(in_flight.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due - Instant::now());
            to.write_all(&bytes)
        }));
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_directions_are_delayed() {
        let (listener, delay) = (TcpListener::bind(("127.0.0.1", 0)).unwrap(), Duration::from_millis(20));
        let mut client =
            TcpStream::connect(("127.0.0.1", start(listener.local_addr().unwrap().port(), delay).unwrap())).unwrap();
        let (server, began) = (listener.accept().unwrap().0, Instant::now());
        client.write_all(b"echo").unwrap();
        io::copy(&mut (&server).take(4), &mut &server).unwrap();
        drop(server);
        assert_eq!(io::read_to_string(client).unwrap(), "echo");
        assert!(began.elapsed() >= 2 * delay);
    }
}
