//! Each limit, both obeyed and exceeded. Timeouts are short here, and the only assertion about time is that the server
//! acts before the test's own timeout.

use std::convert::Infallible;

use futures_util::stream::{self, StreamExt};
use http_body_util::{Full, StreamBody};
use hyper::body::Frame;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::task::JoinSet;

use super::*;
use crate::requests::body::PROGRESS_BYTES_MIN;

const SHORT_TIMEOUT: Duration = Duration::from_millis(150);

fn short() -> HttpLimits {
    let long = TEST_TIMEOUT * 10;
    HttpLimits { body_read_timeout: SHORT_TIMEOUT, idle_timeout: long, write_timeout: long, ..HttpLimits::default() }
}

fn put(bytes: usize) -> Vec<u8> {
    let mut request = format!("PUT /a HTTP/1.1\r\nHost: localhost\r\nContent-Length: {bytes}\r\n\r\n").into_bytes();
    request.resize(request.len() + bytes, b'x');
    request
}

fn chunked(bytes: usize) -> Vec<u8> {
    let mut request = b"PUT /a HTTP/1.1\r\nHost: localhost\r\nTransfer-Encoding: chunked\r\n\r\n".to_vec();
    for start in (0..bytes).step_by(1000) {
        let chunk = 1000.min(bytes - start);
        request.extend_from_slice(format!("{chunk:x}\r\n{}\r\n", "x".repeat(chunk)).as_bytes());
    }
    request.extend_from_slice(b"0\r\n\r\n");
    request
}

#[tokio::test]
async fn oversized_body_is_rejected_with_or_without_content_length() {
    let limits = HttpLimits { body_bytes_max: 1 << 20, ..HttpLimits::default() };
    let rig = Rig::new(limits).await;
    for allowed in [put(1 << 20), chunked(1 << 20)] {
        let seen = rig.send_request(allowed).await;
        assert_eq!((seen.status, seen.body.len()), (200, 1 << 20));
    }
    assert_eq!(rig.node.seen.lock().len(), 2);
    for over in [put((1 << 20) + 1), chunked((1 << 20) + 1), put(3 << 20), chunked(3 << 20)] {
        let mut client = rig.client().await;
        // All of it is sent before anything is read: the refusal must survive that.
        client.send(over).await;
        let seen = client.reply().await;
        assert_eq!((seen.status, seen.outcome().as_str()), (413, "rejected"));
        assert_eq!(seen.header("connection"), Some("close"));
        client.closed().await;
    }
    assert_eq!(rig.node.seen.lock().len(), 2, "none of them reached the node");
}

#[tokio::test]
async fn rejected_client_can_finish_sending() {
    let rig = Rig::new(HttpLimits { body_bytes_max: 1 << 20, ..HttpLimits::default() }).await;
    let over = put((1 << 20) + 1);
    for early in [0, 100_000] {
        let mut client = rig.client().await;
        let head = over.len() - (1 << 20) - 1;
        client.send(&over[..head + early]).await;
        assert_eq!(client.reply().await.status, 413);
        client.closed().await;
        // A reset would make these fail.
        for chunk in over[head + early..].chunks(64 << 10) {
            client.send(chunk).await;
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn oversized_content_length_is_rejected_before_body() {
    let rig = Rig::new(HttpLimits { body_bytes_max: 10, ..HttpLimits::default() }).await;
    let seen = rig
        .send_request("PUT /a HTTP/1.1\r\nHost: localhost\r\nExpect: 100-continue\r\nContent-Length: 11\r\n\r\n")
        .await;
    assert_eq!(seen.status, 413);
    let seen =
        rig.send_request("PUT /a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 18446744073709551615\r\n\r\n").await;
    assert!(matches!(seen.status, 400 | 413 | 431), "{seen:?}");
}

#[tokio::test]
async fn total_body_memory_is_limited() {
    let limits = HttpLimits { bodies_bytes_max: 100 << 10, body_bytes_max: 1 << 20, ..HttpLimits::default() };
    let rig = Rig::new(limits).await;
    assert_eq!(rig.send_request(put(100 << 10)).await.status, 200);
    let seen = rig.send_request(put(200 << 10)).await;
    assert_eq!((seen.status, seen.header("retry-after"), seen.outcome().as_str()), (503, Some("1"), "rejected"));
    assert_eq!(rig.send_request(put(100 << 10)).await.status, 200, "the refused one's share was given back");
}

#[tokio::test]
async fn partial_http2_bodies_count_against_memory_limit() {
    let rig = Rig::new(HttpLimits { bodies_bytes_max: 100 << 10, ..HttpLimits::default() }).await;
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut responses = JoinSet::new();
    for _ in 0..20 {
        let begun =
            stream::iter([Ok::<_, Infallible>(Frame::data(Bytes::from(vec![0; 10_000])))]).chain(stream::pending());
        sender.ready().await.unwrap();
        responses.spawn(
            sender.send_request(hyper::Request::put("http://localhost/a").body(StreamBody::new(begun)).unwrap()),
        );
    }
    for _ in 0..10 {
        assert_eq!(responses.join_next().await.unwrap().unwrap().unwrap().status(), 503);
    }
}

#[tokio::test]
async fn long_lived_http2_streams_are_limited() {
    const OPEN_MAX: usize = 5;
    let rig = Rig::new(HttpLimits { connections_max: OPEN_MAX, ..HttpLimits::default() }).await;
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut follow = async || {
        let follow = hyper::Request::get("http://localhost/a").header("accept", "text/event-stream");
        sender.send_request(follow.body(Full::<Bytes>::default()).unwrap()).await.unwrap()
    };
    let mut open = Vec::new();
    for _ in 0..OPEN_MAX {
        open.push(follow().await);
    }
    assert!(open.iter().all(|reply| reply.status() == 200));
    assert_eq!(follow().await.status(), 503);
    open.pop();
    let again = async { while follow().await.status() != 200 {} };
    timeout(TEST_TIMEOUT, again).await.expect("one that ended has made room");
}

#[tokio::test]
async fn a_connection_with_many_subscriptions_still_gets_responses() {
    let rig = Rig::new(HttpLimits::default()).await;
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut open = Vec::new();
    for accept in [vec!["text/event-stream"; 300], vec!["*/*"]].concat() {
        let request = hyper::Request::get("http://localhost/a").header("accept", accept);
        let reply = sender.send_request(request.body(Full::<Bytes>::default()).unwrap());
        open.push(timeout(TEST_TIMEOUT, reply).await.expect("it is answered").unwrap());
    }
    assert!(open.iter().all(|reply| reply.status() == 200));
}

#[tokio::test]
async fn oversized_headers_are_rejected() {
    let rig = Rig::new(HttpLimits { header_bytes_max: 8192, headers_max: 20, ..HttpLimits::default() }).await;
    let sized = |bytes: usize| format!("GET / HTTP/1.1\r\nHost: localhost\r\nX-Long: {}\r\n\r\n", "x".repeat(bytes));
    assert_eq!(rig.send_request(sized(8000)).await.status, 200);
    assert_eq!(rig.send_request(sized(9000)).await.status, 431);
    let mut client = rig.client().await;
    client.send(&sized(300_000)[..20_000]).await;
    assert_eq!(client.reply().await.status, 431);
    client.closed().await;
    for _ in 0..10 {
        // A reset would make these fail.
        client.send(vec![b'x'; 10_000]).await;
        tokio::task::yield_now().await;
    }
    let many = |count: usize| format!("GET / HTTP/1.1\r\nHost: localhost\r\n{}\r\n", "X-Many: 1\r\n".repeat(count));
    assert_eq!(rig.send_request(many(19)).await.status, 200);
    assert_eq!(rig.send_request(many(20)).await.status, 431);
}

#[tokio::test]
async fn incomplete_request_head_times_out() {
    let rig = Rig::new(HttpLimits { idle_timeout: SHORT_TIMEOUT, ..short() }).await;
    for first in ["P", "PRI * HT", "GET / HTTP/1.1\r\nHost:"] {
        let mut client = rig.client().await;
        client.send(first).await;
        client.closed().await;
    }
    // The second request of a connection as well.
    let mut client = rig.client().await;
    client.send(put(1)).await;
    assert_eq!(client.reply().await.status, 200);
    client.send("GET").await;
    client.closed().await;
}

#[tokio::test]
async fn slow_request_head_has_overall_timeout() {
    let rig = Rig::new(HttpLimits { idle_timeout: SHORT_TIMEOUT, ..short() }).await;
    let mut client = rig.client().await;
    let mut sent = 0;
    let drip = async {
        while timeout(Duration::from_millis(20), client.socket.readable()).await.is_err() {
            let _ = client.socket.try_write(b"x");
            sent += 1;
        }
    };
    timeout(TEST_TIMEOUT, drip).await.expect("the server ends it");
    assert!(sent > 1);
    client.closed().await;
}

#[tokio::test]
async fn a_slow_body_is_timed_out() {
    let rig = Rig::new(short()).await;
    for head in ["Content-Length: 10\r\n\r\nabc", "Transfer-Encoding: chunked\r\n\r\n3\r\nabc\r\n"] {
        let mut client = rig.client().await;
        client.send(format!("PUT / HTTP/1.1\r\nHost: localhost\r\n{head}")).await;
        let seen = client.reply().await;
        assert_eq!((seen.status, seen.outcome().as_str()), (408, "rejected"));
        client.closed().await;
    }
    assert!(rig.node.seen.lock().is_empty());
}

#[tokio::test]
async fn body_that_makes_progress_does_not_time_out() {
    let rig = Rig::new(HttpLimits { body_read_timeout: Duration::from_millis(400), ..short() }).await;
    let chunk = vec![b'x'; PROGRESS_BYTES_MIN as usize * 2];
    let mut client = rig.client().await;
    client.send(format!("PUT / HTTP/1.1\r\nHost: localhost\r\nContent-Length: {}\r\n\r\n", chunk.len() * 10)).await;
    for _ in 0..10 {
        client.send(&chunk).await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(client.reply().await.body.len(), chunk.len() * 10);
}

#[tokio::test]
async fn an_idle_connection_is_closed_and_a_busy_one_is_not() {
    let rig = Rig::new(HttpLimits { idle_timeout: SHORT_TIMEOUT, ..short() }).await;
    let mut silent = rig.client().await;
    let mut served = rig.client().await;
    served.send(put(1)).await;
    assert_eq!(served.reply().await.status, 200);
    rig.node.set_behaviour(Behaviour::Gate);
    let mut busy = rig.client().await;
    busy.send(put(1)).await;
    silent.closed().await;
    served.closed().await;
    rig.until_in_flight(1).await;
    rig.node.gate.add_permits(1);
    let reply = busy.reply().await;
    assert_eq!((reply.status, reply.header("connection")), (200, None), "it was not told to go");
    busy.closed().await;
}

#[tokio::test]
async fn client_that_does_not_read_is_disconnected() {
    let rig = Rig::new(HttpLimits { write_timeout: SHORT_TIMEOUT, ..short() }).await;
    let body = vec![0; 64 << 20];
    rig.node.set_behaviour(Behaviour::Reply(Reply { status: 200, content_type: String::new(), headers: vec![], body }));
    let mut client = rig.client().await;
    client.send("GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    rig.until("the reply", |rig| rig.node.seen.lock().len() == 1).await;
    rig.until("the cut", |rig| rig.metrics.connections_open.get() == 0).await;
    let mut reader = rig.client().await;
    reader.send("GET / HTTP/1.1\r\nHost: localhost\r\n\r\n").await;
    assert_eq!(reader.reply().await.body.len(), 64 << 20, "one that reads gets all");
}

#[tokio::test]
async fn idle_connections_are_evicted_at_limit() {
    let rig = Rig::new(HttpLimits { connections_max: 2, ..HttpLimits::default() }).await;
    let (mut one, mut two) = (rig.client().await, rig.client().await);
    for client in [&mut one, &mut two] {
        client.send(put(1)).await;
        assert_eq!(client.reply().await.status, 200);
    }
    // The second one is at work, so it stays, although it has been open for as long.
    rig.node.set_behaviour(Behaviour::Gate);
    two.send(put(1)).await;
    rig.until_in_flight(1).await;
    let mut three = rig.client().await;
    one.closed().await;
    three.send(put(1)).await;
    rig.until_in_flight(2).await;
    let mut four = rig.client().await;
    four.send(put(1)).await;
    rig.until("the fourth is accepted", |rig| rig.metrics.connections_accepted.get() == 4).await;
    rig.node.gate.add_permits(3);
    for client in [&mut two, &mut three, &mut four] {
        assert_eq!(client.reply().await.status, 200);
    }
}

#[tokio::test]
async fn subscribers_are_evicted_last() {
    let rig = Rig::new(HttpLimits { connections_max: 2, ..HttpLimits::default() }).await;
    let subscribe = async || {
        let mut client = rig.client().await;
        client.send("GET /a HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n").await;
        client.until("data:").await;
        client
    };
    let (_oldest, mut idle) = (subscribe().await, rig.client().await);
    idle.send(put(1)).await;
    assert_eq!(idle.reply().await.status, 200);
    let _newest = subscribe().await;
    idle.closed().await;
    assert_eq!(rig.send_request(put(1)).await.status, 200);
}
