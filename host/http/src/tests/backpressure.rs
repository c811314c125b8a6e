//! Slow clients: each is dropped without affecting others, and together they hold no more memory than the limit.

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http2::SendRequest;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::*;

const GET: &str = "GET /a HTTP/1.1\r\nHost: localhost\r\n\r\n";
/// More bytes than the sockets on both sides hold.
const LARGE: usize = 32 << 20;
const MIB: usize = 1 << 20;

fn replies_of(bytes: usize) -> Behaviour {
    Behaviour::Reply(Reply { status: 200, content_type: String::new(), headers: vec![], body: vec![7; bytes] })
}

type Client = SendRequest<Empty<Bytes>>;

/// `window` is the HTTP/2 flow control window of each stream.
async fn connect(rig: &Rig, window: u32) -> Client {
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let mut http = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
    http.initial_stream_window_size(window).initial_connection_window_size(64 << 20);
    let (sender, connection) = http.handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
}

async fn get(client: &mut Client) -> hyper::Response<Incoming> {
    client.ready().await.unwrap();
    client.send_request(hyper::Request::get("http://localhost/a").body(Empty::new()).unwrap()).await.unwrap()
}

async fn read(reply: hyper::Response<Incoming>) -> Result<usize, hyper::Error> {
    reply.into_body().collect().await.map(|body| body.to_bytes().len())
}

fn waiting(rig: &Rig) -> usize {
    rig.metrics.unread_replies_bytes.get() as usize
}

#[tokio::test]
async fn stalled_http2_clients_stay_within_memory_limit() {
    let limit = 8 * MIB;
    let rig = Rig::new(HttpLimits { replies_bytes_max: limit, ..HttpLimits::default() }).await;
    rig.node.set_behaviour(replies_of(MIB));
    let mut unread = Vec::new();
    for _ in 0..4 {
        let mut client = connect(&rig, 1).await;
        for _ in 0..10 {
            unread.push(get(&mut client).await);
        }
        rig.until("room is made", |rig| waiting(rig) <= limit).await;
        // Whoever reads is served meanwhile, by both protocols.
        assert_eq!(read(get(&mut connect(&rig, 64 << 10).await).await).await.unwrap(), MIB);
        assert_eq!(rig.send_request(GET).await.body.len(), MIB);
    }
    assert!(rig.metrics.replies_cut_off.get() >= 32, "{}", rig.metrics.replies_cut_off.get());
    drop(unread);
    rig.until("nothing waits", |rig| waiting(rig) == 0).await;
}

#[tokio::test]
async fn stalled_http1_client_is_disconnected() {
    let rig = Rig::new(HttpLimits { replies_bytes_max: LARGE + MIB, ..HttpLimits::default() }).await;
    rig.node.set_behaviour(replies_of(LARGE));
    let (mut first, mut second) = (rig.client().await, rig.client().await);
    first.send(GET).await;
    rig.until("one waits", |rig| waiting(rig) == LARGE).await;
    second.send(GET).await;
    rig.until("the first is cut off", |rig| rig.metrics.connections_open.get() == 1).await;
    assert_eq!(second.reply().await.body.len(), LARGE);
    drop(first);
}

#[tokio::test]
async fn unread_events_count_against_memory_limit() {
    let rig = Rig::new(HttpLimits { replies_bytes_max: LARGE + MIB, ..HttpLimits::default() }).await;
    rig.node.set_behaviour(replies_of(LARGE));
    let (mut first, mut second) = (rig.client().await, rig.client().await);
    first.send("GET /a HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n").await;
    rig.until("one waits", |rig| waiting(rig) >= LARGE).await;
    second.send(GET).await;
    rig.until("the first is cut off", |rig| rig.metrics.connections_open.get() == 1).await;
    assert_eq!(second.reply().await.body.len(), LARGE);
    drop(first);
}

#[tokio::test]
async fn stalled_stream_is_reset_without_closing_connection() {
    let write_timeout = Duration::from_secs(2);
    let rig = Rig::new(HttpLimits { write_timeout, ..HttpLimits::default() }).await;
    rig.node.set_behaviour(replies_of(MIB));
    // A window as large as the reply less one byte: the last of it waits, and so does its stream.
    for window in [1, 100_000, MIB as u32 - 1] {
        let mut client = connect(&rig, window).await;
        let unread = get(&mut client).await;
        rig.until("it is reset", |rig| waiting(rig) == 0).await;
        rig.node.set_behaviour(Behaviour::Echo);
        assert_eq!(read(get(&mut client).await).await.unwrap(), 0, "the connection goes on");
        rig.node.set_behaviour(replies_of(MIB));
        // What is in the connection's buffer when the stream ends may still come.
        assert!(!read(unread).await.is_ok_and(|bytes| bytes < MIB), "{window}: a part is taken for the whole");
    }
    // A slow reader isn't cut off, although it needs longer than the timeout for the whole response.
    let mut client = connect(&rig, 64 << 10).await;
    let mut body = get(&mut client).await.into_body();
    let mut bytes = 0;
    while let Some(frame) = body.frame().await {
        bytes += frame.unwrap().into_data().unwrap().len();
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(bytes, MIB);
}

#[tokio::test]
async fn aborted_feed_is_reset_with_internal_error() {
    let rig = Rig::new(HttpLimits { replies_bytes_max: MIB + MIB / 2, ..HttpLimits::default() }).await;
    let mut client = connect(&rig, 64 << 10).await;
    let subscribe = hyper::Request::get("http://localhost/a").header("accept", "text/event-stream");
    let mut feed = client.send_request(subscribe.body(Empty::new()).unwrap()).await.unwrap();
    feed.body_mut().frame().await.unwrap().unwrap();
    rig.node.set_behaviour(replies_of(MIB));
    rig.node.changed.notify_one();
    rig.until("the event waits", |rig| waiting(rig) >= MIB).await;
    assert_eq!(rig.send_request(GET).await.body.len(), MIB);
    let error = format!("{:?}", read(feed).await.unwrap_err());
    assert!(error.contains("INTERNAL_ERROR"), "{error}");
}
