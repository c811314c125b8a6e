//! gRPC at the byte level. `tests/tests/features/services.rs` tests it with real clients.

use std::io::Write;

use bytes::{BufMut, Bytes, BytesMut};
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::{FutureExt, StreamExt};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::{Request as Call, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use raftlet_contract::{AGAIN, FOLLOW, Method};
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::server_sent_events::reply;
use super::*;

/// The client's sending side of a call, which ends when this is dropped.
pub(super) type MessageSender = UnboundedSender<Bytes>;

pub(super) async fn call(rig: &Rig, path: &str, headers: &[(&str, &str)]) -> (MessageSender, Response<Incoming>) {
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let (message_tx, mut message_rx) = unbounded_channel();
    let body = futures_util::stream::poll_fn(move |cx| message_rx.poll_recv(cx));
    let mut call = Call::post(format!("http://localhost{path}")).header("content-type", "application/grpc");
    for (name, value) in headers {
        call = call.header(*name, *value);
    }
    let call = call.body(StreamBody::new(body.map(|bytes| Ok::<_, hyper::Error>(Frame::data(bytes))))).unwrap();
    let reply = timeout(TEST_TIMEOUT, sender.send_request(call)).await.expect("the reply begins at once").unwrap();
    (message_tx, reply)
}

pub(super) fn message(body: &[u8]) -> Bytes {
    let mut message = BytesMut::new();
    message.put_u8(0);
    message.put_u32(body.len() as u32);
    message.put_slice(body);
    message.freeze()
}

/// Reads the rest of a response: its messages as bytes, and the status code and message.
pub(super) async fn rest(reply: Response<Incoming>) -> (Bytes, String, String) {
    let body = timeout(TEST_TIMEOUT, reply.into_body().collect()).await.expect("the call ends").unwrap();
    let trailers = body.trailers().expect("trailers").clone();
    let text = |name| trailers.get(name).map_or("", |value| value.to_str().unwrap()).to_owned();
    (body.to_bytes(), text("grpc-status"), text("grpc-message"))
}

pub(super) async fn part(reply: &mut Response<Incoming>) -> Bytes {
    let frame = timeout(TEST_TIMEOUT, reply.frame()).await.expect("a message comes").expect("it goes on").unwrap();
    frame.into_data().expect("no trailers yet")
}

#[tokio::test]
async fn unary_call_becomes_module_request() {
    let rig = Rig::new(HttpLimits::default()).await;
    for (path, is_query) in [("/shop.Seats/Hold", false), ("/shop.Seats/Get", true)] {
        let (message_tx, reply) = call(&rig, path, &[]).await;
        assert_eq!(
            (reply.status().as_u16(), &reply.headers()["content-type"]),
            (200, &"application/grpc".parse().unwrap())
        );
        // In two parts.
        let mut sent = message(b"a message");
        message_tx.send(sent.split_to(7)).unwrap();
        message_tx.send(sent).unwrap();
        drop(message_tx);
        assert_eq!(rest(reply).await, (message(b"a message"), "0".into(), String::new()));
        let (request, consistency) = rig.node.last_request();
        assert_eq!((request.method, &*request.path, consistency.is_some()), (Method::Post, path, is_query));
        assert_eq!(request.headers, [header("content-type", "application/protobuf")]);
    }
}

#[tokio::test]
async fn a_bidirectional_call_works() {
    let rig = Rig::new(HttpLimits::default()).await;
    let (message_tx, mut reply) = call(&rig, "/chat/Talk", &[("idempotency-key", "k")]).await;
    for body in [&b"one"[..], b"", b"three"] {
        message_tx.send(message(body)).unwrap();
        assert_eq!(part(&mut reply).await, message(body));
    }
    let keys = rig.node.seen.lock().iter().filter(|(request, _)| request.headers.len() == 2).count();
    assert_eq!(keys, 1, "a key is for one command");
    // The client only listens from now on.
    rig.node.set_behaviour(super::server_sent_events::reply(204, "", &[(FOLLOW, "after=7")]));
    message_tx.send(message(b"follow")).unwrap();
    drop(message_tx);
    rig.until("it is followed", |rig| rig.node.last_request().0.method == Method::Get).await;
    assert_eq!(rig.node.last_request().0.query, "after=7");
    rig.node.set_behaviour(super::server_sent_events::reply(200, "eight", &[(FOLLOW, "after=8")]));
    rig.node.changed.notify_one();
    assert_eq!(part(&mut reply).await, message(b"eight"));
    let Rig { server, .. } = rig;
    let ended = tokio::spawn(server.shutdown(TEST_TIMEOUT));
    let (_, status, reason) = rest(reply).await;
    assert!(status == "14" && reason.contains("shutting down"), "{status} {reason}");
    assert_eq!(ended.await.unwrap(), 0, "nobody had to be cut off");
}

/// The subscription cursor that the module received with the last message.
fn cursor(rig: &Rig) -> Option<String> {
    let seen = rig.node.seen.lock();
    let message = seen.iter().rev().find(|(request, _)| request.method == Method::Post).expect("a message came");
    let cursor = message.0.headers.iter().find(|header| header.name == FOLLOW)?;
    Some(String::from_utf8(cursor.value.clone()).unwrap())
}

#[tokio::test]
async fn a_message_carries_the_subscription_cursor() {
    let rig = Rig::new(HttpLimits::default()).await;
    // What a client says about it goes no further.
    let (message_tx, mut responses) = call(&rig, "/chat/Talk", &[(FOLLOW, "mine")]).await;
    rig.node.set_behaviour(reply(200, "begun", &[(FOLLOW, "after=1")]));
    message_tx.send(message(b"begin")).unwrap();
    assert_eq!(part(&mut responses).await, message(b"begun"));
    assert_eq!(cursor(&rig), None, "nothing was followed before");
    rig.until("it is followed", |rig| rig.node.last_query_is("after=1")).await;
    rig.node.set_behaviour(reply(200, "two", &[(FOLLOW, "after=2")]));
    rig.node.changed.notify_one();
    assert_eq!(part(&mut responses).await, message(b"two"));
    rig.until("it goes on", |rig| rig.node.last_query_is("after=2")).await;
    // Not for this client, but the place moves.
    rig.node.set_behaviour(reply(204, "", &[(FOLLOW, "after=3")]));
    rig.node.changed.notify_one();
    rig.until("it goes on", |rig| rig.node.last_query_is("after=3")).await;
    rig.node.set_behaviour(Behaviour::Gate);
    message_tx.send(message(b"more")).unwrap();
    rig.until("the message runs", |rig| rig.node.last_request().0.body == b"more").await;
    assert_eq!(cursor(&rig).as_deref(), Some("after=3"));
    rig.node.changed.notify_one();
    rig.node.gate.add_permits(1);
    assert_eq!(part(&mut responses).await, message(b"more"), "its reply comes before what was followed");
}

#[tokio::test]
async fn a_reply_may_hold_several_messages() {
    let rig = Rig::new(HttpLimits::default()).await;
    let framed = |messages: &[&[u8]], follow: &str| {
        let headers = vec![header(FOLLOW, follow)];
        let body = messages.iter().flat_map(|one| message(one).to_vec()).collect();
        Behaviour::Reply(Reply { status: 200, content_type: "application/grpc".into(), headers, body })
    };
    let (message_tx, mut responses) = call(&rig, "/chat/Talk", &[]).await;
    rig.node.set_behaviour(framed(&[], "after=1"));
    message_tx.send(message(b"say nothing")).unwrap();
    rig.until("it is followed", |rig| rig.node.last_query_is("after=1")).await;
    rig.node.set_behaviour(framed(&[b"one", b"", b"three"], "after=2"));
    rig.node.changed.notify_one();
    let three = [message(b"one"), message(b""), message(b"three")].concat();
    assert_eq!(part(&mut responses).await, three);
}

#[tokio::test]
async fn call_can_wait_for_deferred_response() {
    let rig = Rig::new(HttpLimits::default()).await;
    for (path, method, body) in [("/lock/Take", Method::Get, &b""[..]), ("/lock/Get", Method::Post, b"which")] {
        rig.node.seen.lock().clear();
        rig.node.set_behaviour(reply(204, "", &[(FOLLOW, "ticket=7")]));
        let (message_tx, responses) = call(&rig, path, &[]).await;
        message_tx.send(message(b"which")).unwrap();
        drop(message_tx);
        rig.until("it waits", |rig| rig.node.last_query_is("ticket=7")).await;
        let (request, _) = rig.node.last_request();
        assert_eq!((request.method, &*request.path, &*request.body), (method, path, body));
        assert_eq!(request.headers[0].name, AGAIN, "the module can trust its own word");
        assert_eq!(request.headers.len() - 1, body.len().min(1), "a message has a type");
        rig.node.set_behaviour(reply(200, "it is yours", &[(FOLLOW, "")]));
        rig.node.changed.notify_one();
        assert_eq!(rest(responses).await, (message(b"it is yours"), "0".into(), String::new()));
    }
}

/// A call whose client sends everything at once.
async fn unary_call(node: SocketAddr, path: &str, headers: &[(&str, &str)], body: &[u8]) -> Response<Incoming> {
    let stream = TcpStream::connect(node).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let mut call = Call::post(format!("http://localhost{path}")).header("content-type", "application/grpc+proto");
    for (name, value) in headers {
        call = call.header(*name, *value);
    }
    let call = call.body(Full::new(message(body))).unwrap();
    timeout(TEST_TIMEOUT, sender.send_request(call)).await.expect("it is answered").unwrap()
}

/// The status code and message, and whether they were in the headers (Trailers-Only).
async fn status(reply: Response<Incoming>) -> (String, String, bool) {
    let text = |name| reply.headers().get(name).map(|value| value.to_str().unwrap().to_owned());
    assert_eq!((reply.status().as_u16(), text("content-type").as_deref()), (200, Some("application/grpc+proto")));
    if let Some(code) = text("grpc-status") {
        let message = text("grpc-message").unwrap_or_default();
        assert!(reply.into_body().is_end_stream(), "nothing follows");
        return (code, message, true);
    }
    let (_, code, message) = rest(reply).await;
    (code, message, false)
}

#[tokio::test]
async fn rejected_unary_call_gets_grpc_status() {
    let rig = Rig::new(HttpLimits { body_bytes_max: 100, ..HttpLimits::default() }).await;
    for (path, header, code, reason) in [
        ("/nobody", ("x-asked", ""), "12", "unknown method nobody"),
        ("/a/B", ("idempotency-key", "a b"), "3", "visible ASCII"),
        ("/a/B", ("origin", "https://elsewhere.example"), "7", "elsewhere"),
    ] {
        let (actual_code, message, is_in_headers) = status(unary_call(rig.address, path, &[header], b"").await).await;
        assert!(actual_code == code && message.contains(reason) && is_in_headers, "{path}: {actual_code} {message}");
    }
    let no_method = "unknown method B for service a.C";
    for (behaviour, path, body, code, reason) in [
        (Behaviour::Echo, "/a/B", &[0; 101][..], "8", "100 bytes"),
        (Behaviour::Fail(Failure::NoModule), "/a.C/B", b"", "12", no_method),
        (reply(404, "", &[]), "/a.C/B", b"", "12", no_method),
        (reply(404, "", &[]), "/seats", b"", "5", ""),
        // What only reads may be sent again, and clients do that by themselves.
        (Behaviour::Reject(RequestError::Timeout { waited_ms: 9 }), "/shop.Seats/Get", b"", "14", "9 ms"),
        (Behaviour::Reject(RequestError::Timeout { waited_ms: 9 }), "/a.C/B", b"", "4", "9 ms"),
        (reply(404, "no seat", &[]), "/a.C/B", b"", "5", "no seat"),
        (reply(409, "{\"detail\": \"x\"}", &[("grpc-status", "10")]), "/a.C/B", b"", "10", "{\"detail\": \"x\"}"),
    ] {
        rig.node.set_behaviour(behaviour);
        let (actual_code, message, _) = status(unary_call(rig.address, path, &[], body).await).await;
        assert!(
            actual_code == code && message.contains(reason) && !message.ends_with("%0A"),
            "{path}: {actual_code} {message}"
        );
    }
}

#[tokio::test]
async fn a_unary_call_completes_during_shutdown() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(Behaviour::Gate);
    let call = tokio::spawn(unary_call(rig.address, "/a/B", &[], b"x"));
    rig.until_in_flight(1).await;
    let Rig { server, node, .. } = rig;
    let mut ended = Box::pin(server.shutdown(TEST_TIMEOUT));
    assert!(ended.as_mut().now_or_never().is_none(), "it waits for the call");
    node.gate.add_permits(1);
    let (reply, aborted) = tokio::join!(call, ended);
    assert_eq!((rest(reply.unwrap()).await, aborted), ((message(b"x"), "0".into(), String::new()), 0));
}

#[tokio::test]
async fn stream_errors_map_to_grpc_statuses() {
    let rig = Rig::new(HttpLimits { body_bytes_max: 100, ..HttpLimits::default() }).await;
    let own = [("grpc-status", "10")];
    for (behaviour, status, reason) in [
        (reply(404, "no such seat", &[]), "5", "no such seat"),
        (reply(409, "100 % taken\n", &own), "10", "100 %25 taken%0A"),
        (Behaviour::Reject(RequestError::Quarantined("test".into())), "14", "quarantine"),
    ] {
        rig.node.set_behaviour(behaviour);
        let (message_tx, reply) = call(&rig, "/a/B", &[]).await;
        message_tx.send(message(b"x")).unwrap();
        let (messages, code, text) = rest(reply).await;
        assert!(messages.is_empty() && code == status && text.contains(reason), "{code} {text}");
    }
    rig.node.set_behaviour(Behaviour::Never);
    let (message_tx, reply) = call(&rig, "/a/B", &[("grpc-timeout", "50m")]).await;
    message_tx.send(message(b"x")).unwrap();
    assert_eq!(rest(reply).await.1, "4", "its time is up");
    for (sent, status) in [(message(&[0; 101]), "8"), (Bytes::from_static(b"\x01\0\0\0\x01x"), "12")] {
        let (message_tx, reply) = call(&rig, "/a/B", &[]).await;
        message_tx.send(sent).unwrap();
        assert_eq!(rest(reply).await.1, status);
    }
    let (message_tx, reply) = call(&rig, "/a/B", &[]).await;
    message_tx.send(message(b"half").split_to(7)).unwrap();
    drop(message_tx);
    assert_eq!(rest(reply).await.1, "3", "it ended in the middle of a message");
}

fn compressed(body: &[u8]) -> Bytes {
    let mut gzip = GzEncoder::new(Vec::new(), Compression::fast());
    gzip.write_all(body).unwrap();
    let mut compressed = BytesMut::from(&message(&gzip.finish().unwrap())[..]);
    compressed[0] = 1;
    compressed.freeze()
}

#[tokio::test]
async fn messages_can_be_compressed_with_gzip() {
    let limits = HttpLimits { body_bytes_max: 1000, ..HttpLimits::default() };
    let rig = Rig::new(limits).await;
    let broken = Bytes::from_static(b"\x01\0\0\0\x03abc");
    for (coding, sent, status, expected) in [
        ("gzip", compressed(&[7; 1000]), "0", ""),
        ("gzip", compressed(&[7; 1001]), "8", "1000 bytes"),
        ("gzip", broken, "3", "not valid gzip"),
        ("snappy", compressed(b"a"), "12", "is snappy"),
        ("identity", compressed(b"a"), "12", "is identity"),
    ] {
        let (message_tx, reply) = call(&rig, "/shop.Seats/Hold", &[("grpc-encoding", coding)]).await;
        assert_eq!(reply.headers()["grpc-accept-encoding"], "identity,gzip");
        message_tx.send(message(b"plain")).unwrap();
        message_tx.send(sent).unwrap();
        drop(message_tx);
        let (messages, code, reason) = rest(reply).await;
        assert!(code == status && reason.contains(expected), "{coding}: {code} {reason}");
        if status == "0" {
            assert_eq!(
                messages,
                [message(b"plain"), message(&[7; 1000])].concat(),
                "each message says whether it is packed"
            );
        }
    }
}

#[tokio::test]
async fn a_unary_call_is_served_while_streams_hold_all_permits() {
    let rig = Rig::new(HttpLimits { connections_max: 2, ..HttpLimits::default() }).await;
    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let call = async |is_unary| {
        let end =
            if is_unary { futures_util::stream::empty().boxed() } else { futures_util::stream::pending().boxed() };
        let body = futures_util::stream::iter([message(b"a")])
            .chain(end)
            .map(|bytes| Ok::<_, hyper::Error>(Frame::data(bytes)));
        let call = Call::post("http://localhost/shop.Seats/Hold").header("content-type", "application/grpc");
        sender.clone().send_request(call.body(StreamBody::new(body)).unwrap()).await.unwrap()
    };
    let _streams = [call(false).await, call(false).await];
    assert!(call(false).await.headers().contains_key("grpc-status"), "a third stream is rejected");
    assert_eq!(rest(call(true).await).await.1, "0");
}
