//! Graceful shutdown, and connections that clients close.

use super::*;

const PUT: &str = "PUT / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx";

#[tokio::test]
async fn shutdown_finishes_in_flight_requests_and_closes_idle_connections() {
    let rig = Rig::new(HttpLimits::default()).await;
    let mut fresh = rig.client().await;
    let mut idle = rig.client().await;
    idle.send(PUT).await;
    assert_eq!(idle.reply().await.status, 200);
    rig.node.set_behaviour(Behaviour::Gate);
    let mut busy = rig.client().await;
    busy.send(PUT).await;
    rig.until_in_flight(1).await;
    rig.until("accepted", |rig| rig.metrics.connections_open.get() == 3).await;

    let Rig { node, server, metrics, address } = rig;
    let shutdown = tokio::spawn(server.shutdown(TEST_TIMEOUT));
    idle.closed().await;
    fresh.closed().await;
    assert!(!shutdown.is_finished());
    node.gate.add_permits(1);
    let reply = busy.reply().await;
    assert_eq!((reply.status, reply.header("connection")), (200, Some("close")));
    busy.closed().await;
    assert_eq!(shutdown.await.unwrap(), 0);
    assert_eq!(metrics.connections_open.get(), 0);
    assert!(TcpStream::connect(address).await.is_err());
}

/// Otherwise the client couldn't learn the request's outcome.
#[tokio::test]
async fn request_racing_with_shutdown_gets_response() {
    const NEW: usize = 20;
    let rig = Rig::new(HttpLimits::default()).await;
    let mut keep_alive = rig.client().await;
    keep_alive.send(PUT).await;
    assert_eq!(keep_alive.reply().await.status, 200);
    let Rig { server, address, .. } = rig;
    // No task of the server's runs before the next await: it learns of the end first, then of these.
    let shutdown = tokio::spawn(server.shutdown(TEST_TIMEOUT));
    keep_alive.socket.try_write(PUT.as_bytes()).unwrap();
    let connect = |_| {
        let mut socket = std::net::TcpStream::connect(address).unwrap();
        std::io::Write::write_all(&mut socket, PUT.as_bytes()).unwrap();
        socket.set_nonblocking(true).unwrap();
        RawClient { socket: TcpStream::from_std(socket).unwrap(), buffer: Vec::new() }
    };
    let clients: Vec<RawClient> = (0..NEW).map(connect).chain([keep_alive]).collect();
    for mut client in clients {
        let reply = client.reply().await;
        assert_eq!((reply.status, reply.header("connection")), (200, Some("close")));
        client.closed().await;
    }
    assert_eq!(shutdown.await.unwrap(), 0);
}

/// Every client that could connect gets a response, even at the last moment.
#[tokio::test(flavor = "multi_thread")]
async fn every_accepted_connection_gets_a_response() {
    const ATTEMPTS: usize = 3;
    const ROUNDS: usize = 5;
    const SERVERS: usize = 20;
    use std::io::{Read as _, Write as _};
    let one = || async {
        let rig = Rig::new(HttpLimits::default()).await;
        let address = rig.address;
        let connect_until_closed = move || {
            loop {
                let started = std::time::Instant::now();
                let Ok(mut socket) = std::net::TcpStream::connect(address) else { break 0 };
                let written = socket.write_all(PUT.as_bytes());
                // On a busy machine, this thread can be suspended for longer than the server waits for a request.
                let is_late = started.elapsed() >= crate::listener::server::LAST_REQUEST_TIMEOUT;
                let read = written.and_then(|()| socket.read_exact(&mut [0; 12]));
                if read.is_err() && !is_late {
                    break 1;
                }
            }
        };
        let clients: Vec<_> = (0..4).map(|_| tokio::task::spawn_blocking(connect_until_closed)).collect();
        rig.until("some are answered", |rig| rig.metrics.connections_accepted.get() > 10).await;
        rig.server.shutdown(TEST_TIMEOUT).await;
        futures_util::future::join_all(clients).await.into_iter().map(Result::unwrap).sum::<usize>()
    };
    // A busy machine can also delay a handshake for longer than the server waits for it, but not in every attempt.
    for _ in 0..ATTEMPTS {
        let mut unanswered = 0;
        for _ in 0..ROUNDS {
            let ended = futures_util::future::join_all((0..SERVERS).map(|_| tokio::spawn(one()))).await;
            unanswered += ended.into_iter().map(Result::unwrap).sum::<usize>();
        }
        if unanswered == 0 {
            return;
        }
    }
    panic!("each attempt has left connections unanswered");
}

#[tokio::test]
async fn shutdown_aborts_connections_after_deadline() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(Behaviour::Never);
    let mut busy = rig.client().await;
    busy.send(PUT).await;
    let mut half = rig.client().await;
    half.send("PUT / HT").await;
    rig.until_in_flight(1).await;
    let Rig { node, server, .. } = rig;
    assert!(server.shutdown(Duration::from_millis(50)).await >= 1);
    busy.closed().await;
    half.closed().await;
    assert_eq!(node.in_flight.load(SeqCst), 0);
}

#[tokio::test]
async fn http_2_streams_in_flight_are_finished() {
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(Behaviour::Gate);
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let connection = tokio::spawn(connection);
    let request = hyper::Request::put("http://localhost/").body(Full::new(Bytes::from_static(b"x"))).unwrap();
    let reply = tokio::spawn(sender.send_request(request));
    rig.until_in_flight(1).await;
    let Rig { node, server, .. } = rig;
    let shutdown = tokio::spawn(server.shutdown(TEST_TIMEOUT));
    node.gate.add_permits(1);
    let reply = reply.await.unwrap().unwrap();
    assert_eq!(reply.into_body().collect().await.unwrap().to_bytes().as_ref(), b"x");
    assert_eq!(shutdown.await.unwrap(), 0);
    connection.await.unwrap().unwrap();
}

#[tokio::test]
async fn an_idle_http_2_connection_gets_goaway() {
    use bytes::Bytes;
    use http_body_util::Full;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    let rig = Rig::new(HttpLimits { idle_timeout: Duration::from_secs(1), ..HttpLimits::default() }).await;
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    let connection = tokio::spawn(connection);
    let request = hyper::Request::put("http://localhost/").body(Full::new(Bytes::from_static(b"x"))).unwrap();
    assert_eq!(sender.send_request(request).await.unwrap().status(), 200);
    timeout(TEST_TIMEOUT, connection).await.expect("the server ends it").unwrap().unwrap();
    rig.until("the end", |rig| rig.metrics.connections_open.get() == 0).await;
}

#[tokio::test]
async fn disconnected_client_leaks_nothing() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(Behaviour::Gate);
    let mut waiting = rig.client().await;
    waiting.send(PUT).await;
    rig.until_in_flight(1).await;
    let mut in_head = rig.client().await;
    in_head.send("PUT / HT").await;
    let mut in_body = rig.client().await;
    in_body.send("PUT / HTTP/1.1\r\nHost: localhost\r\nContent-Length: 10\r\n\r\nabc").await;
    rig.until("in the body", |rig| rig.metrics.requests_in_flight.get() == 2).await;
    drop((waiting, in_head, in_body));
    // Whether the first one only has no more to say shows when it is answered.
    rig.node.gate.add_permits(1);
    rig.until_in_flight(0).await;
    rig.until("the end", |rig| rig.metrics.connections_open.get() == 0).await;
    assert_eq!(rig.metrics.requests_in_flight.get(), 0);
}

#[tokio::test]
async fn dropping_the_server_ends_it() {
    let rig = Rig::new(HttpLimits::default()).await;
    let mut client = rig.client().await;
    client.send(PUT).await;
    assert_eq!(client.reply().await.status, 200);
    let address = rig.address;
    drop(rig);
    client.closed().await;
    let rejected = async { while TcpStream::connect(address).await.is_ok() {} };
    timeout(TEST_TIMEOUT, rejected).await.expect("the listener is closed");
}
