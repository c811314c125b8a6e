//! WebSocket, with a real client library: messages are requests, and subscription updates arrive between the responses.

use futures_util::{SinkExt, StreamExt};
use raftlet_contract::{FOLLOW, Method};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::{WebSocketStream, client_async};

use super::server_sent_events::reply;
use super::*;

pub(super) type Socket = WebSocketStream<TcpStream>;

async fn open(rig: &Rig) -> Socket {
    open_at(rig, "/a?x=1", "").await
}

pub(super) async fn open_at(rig: &Rig, path: &str, token: &str) -> Socket {
    let socket = TcpStream::connect(rig.address).await.unwrap();
    let mut request = format!("ws://localhost{path}").into_client_request().unwrap();
    if !token.is_empty() {
        request.headers_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
    }
    client_async(request, socket).await.expect("a WebSocket").0
}

pub(super) async fn next(socket: &mut Socket) -> Message {
    timeout(TEST_TIMEOUT, socket.next()).await.expect("a message comes").expect("it is open").expect("no error")
}

/// The code and reason of the server's close frame.
pub(super) async fn close(socket: &mut Socket) -> (CloseCode, String) {
    match next(socket).await {
        Message::Close(Some(frame)) => (frame.code, frame.reason.to_string()),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn messages_become_requests_and_updates_are_interleaved() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "one", &[]));
    let mut socket = open(&rig).await;
    assert_eq!(next(&mut socket).await, Message::text("one"));
    let (first, _) = rig.node.last_request();
    assert_eq!((first.method, &*first.path, &*first.query), (Method::Get, "/a", "x=1"));

    rig.node.set_behaviour(Behaviour::Echo);
    for (message, content_type) in [
        (Message::text("{\"a\": 1}"), "application/json"),
        (Message::text("hello"), "text/plain; charset=utf-8"),
        (Message::binary(&b"\xff\0"[..]), "application/octet-stream"),
    ] {
        socket.send(message.clone()).await.unwrap();
        assert_eq!(next(&mut socket).await.into_data(), message.into_data());
        let (request, _) = rig.node.last_request();
        assert_eq!((request.method, &*request.path, &*request.query), (Method::Post, "/a", "x=1"));
        assert_eq!(request.headers, [header("content-type", content_type), header(FOLLOW, "x=1")]);
    }

    rig.node.set_behaviour(reply(200, "two", &[]));
    rig.node.changed.notify_one();
    assert_eq!(next(&mut socket).await, Message::text("two"));
    // Without content there is nothing to say; a refusal says why.
    rig.node.set_behaviour(reply(204, "", &[]));
    socket.send(Message::text("quiet")).await.unwrap();
    rig.until("it was asked", |rig| rig.node.last_request().0.body == b"quiet").await;
    rig.node.set_behaviour(Behaviour::Reject(RequestError::Quarantined("test".into())));
    socket.send(Message::text("x")).await.unwrap();
    assert!(next(&mut socket).await.into_text().unwrap().contains("quarantine"));
    socket.close(None).await.unwrap();
    rig.until("the connection ends", |rig| rig.metrics.connections_open.get() == 0).await;
}

#[tokio::test]
async fn a_response_can_change_the_subscription() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(405, "", &[]));
    let mut socket = open(&rig).await;
    rig.node.set_behaviour(reply(200, "joined", &[(FOLLOW, "room=7")]));
    socket.send(Message::text("join")).await.unwrap();
    assert_eq!(next(&mut socket).await, Message::text("joined"), "a path without GET has no first answer");
    rig.until("it is followed", |rig| rig.node.last_request().0.method == Method::Get).await;
    assert_eq!(rig.node.last_request().0.query, "room=7");
    rig.node.set_behaviour(reply(200, "closed", &[(FOLLOW, "")]));
    rig.node.changed.notify_one();
    assert_eq!(next(&mut socket).await, Message::text("closed"));
    assert_eq!(close(&mut socket).await.0, CloseCode::Normal);
}

#[tokio::test]
async fn a_rejected_request_is_not_upgraded() {
    let rig = Rig::new(HttpLimits::default()).await;
    let rejected = async |origin: Option<&str>, behaviour| {
        rig.node.set_behaviour(behaviour);
        let mut request = "ws://localhost/a".into_client_request().unwrap();
        request.headers_mut().extend(origin.map(|origin| (hyper::header::ORIGIN, origin.parse().unwrap())));
        let socket = TcpStream::connect(rig.address).await.unwrap();
        client_async(request, socket).await.expect_err("refused").to_string()
    };
    let foreign = rejected(Some("https://elsewhere.example"), Behaviour::Echo).await;
    assert!(foreign.contains("403"), "{foreign}");
    let quarantined = rejected(None, Behaviour::Reject(RequestError::Quarantined("test".into()))).await;
    assert!(quarantined.contains("503"), "{quarantined}");
    rig.node.set_behaviour(Behaviour::Echo);
    let mut request = "ws://localhost/a".into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", "chat, other".parse().unwrap());
    let (_socket, opened) = client_async(request, TcpStream::connect(rig.address).await.unwrap()).await.unwrap();
    assert_eq!(opened.headers()["sec-websocket-protocol"], "chat", "a browser wants one of those that it offers");
    let broken = rig.send_request("GET /a HTTP/1.1\r\nHost: localhost\r\nUpgrade: websocket\r\n\r\n").await;
    assert_eq!((broken.status, &*broken.outcome()), (400, "rejected"));
}

#[tokio::test]
async fn the_close_frame_has_a_code_and_a_reason() {
    let rig = Rig::new(HttpLimits::default()).await;
    let (mut loud, mut quiet) = (open(&rig).await, open(&rig).await);
    for socket in [&mut loud, &mut quiet] {
        next(socket).await;
    }
    loud.send(Message::binary(vec![0; 100_000])).await.unwrap();
    assert_eq!(close(&mut loud).await.0, CloseCode::Size);
    let Rig { server, .. } = rig;
    let ended = tokio::spawn(server.shutdown(TEST_TIMEOUT));
    let (code, reason) = close(&mut quiet).await;
    assert!(code == CloseCode::Again && reason.contains("shutting down"), "{code} {reason}");
    drop((loud, quiet));
    assert_eq!(ended.await.unwrap(), 0, "nobody had to be cut off");
}
