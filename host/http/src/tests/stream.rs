//! Feeds that are streamed over plain HTTP.

use raftlet_contract::{FOLLOW, Method, STREAM};

use super::server_sent_events::reply;
use super::*;

fn post(path: &str) -> String {
    format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n\r\nall")
}

#[tokio::test]
async fn updates_follow_the_first_response() {
    let rig = Rig::new(HttpLimits::default()).await;
    for (path, method, body) in [("/a", Method::Get, &b""[..]), ("/a/Get", Method::Post, b"all")] {
        rig.node.set_behaviour(reply(200, "one\n", &[(FOLLOW, "after=1"), (STREAM, ""), ("x-own", "1")]));
        let mut client = rig.client().await;
        client.send(post(path)).await;
        let head = client.head().await;
        assert!(head.starts_with("HTTP/1.1 200") && head.contains("transfer-encoding: chunked"), "{head}");
        assert!(head.contains("x-own: 1") && !head.contains("raftlet-follow"), "{head}");
        client.until("one\n\r\n").await;
        rig.until("it goes on", |rig| rig.node.last_query_is("after=1")).await;
        let (request, _) = rig.node.last_request();
        assert_eq!((request.method, &*request.path, &*request.body), (method, path, body));
        rig.node.set_behaviour(reply(200, "two\n", &[(FOLLOW, "after=2")]));
        rig.node.changed.notify_one();
        client.until("two\n\r\n").await;
        rig.until("it goes on", |rig| rig.node.last_query_is("after=2")).await;
        rig.node.set_behaviour(reply(200, "last\n", &[(FOLLOW, "")]));
        rig.node.changed.notify_one();
        assert_eq!(client.until("\r\n0\r\n\r\n").await, "5\r\nlast\n\r\n0\r\n\r\n");
        // The connection can be used again.
        rig.node.set_behaviour(Behaviour::Echo);
        client.send(post("/a")).await;
        assert_eq!(client.reply().await.body, b"all");
    }
}

#[tokio::test]
async fn no_content_response_waits_for_first_update() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(204, "", &[(FOLLOW, "ticket=7"), (STREAM, "")]));
    let mut client = rig.client().await;
    client.send(post("/a")).await;
    rig.until("it waits", |rig| rig.node.last_query_is("ticket=7")).await;
    rig.node.set_behaviour(reply(404, "no such ticket\n", &[]));
    rig.node.changed.notify_one();
    assert!(client.head().await.starts_with("HTTP/1.1 404"));
    client.until("no such ticket\n\r\n0\r\n\r\n").await;
    // Without the header a reply is whole, as ever.
    rig.node.set_behaviour(reply(200, "one", &[(FOLLOW, "after=1")]));
    client.send(post("/a")).await;
    let unstreamed = client.reply().await;
    assert_eq!((unstreamed.header(FOLLOW), &*unstreamed.body), (Some("after=1"), &b"one"[..]));
}

#[tokio::test]
async fn a_disconnected_client_ends_its_subscription() {
    let rig = Rig::new(HttpLimits::default()).await;
    for status in [200, 204] {
        rig.node.set_behaviour(reply(status, "one", &[(FOLLOW, "after=1"), (STREAM, "")]));
        let mut client = rig.client().await;
        client.send(post("/a")).await;
        rig.until("it is followed", |rig| rig.node.last_query_is("after=1")).await;
        drop(client);
        rig.until("the connection ends", |rig| rig.metrics.connections_open.get() == 0).await;
        rig.node.seen.lock().clear();
    }
    // As over TLS, which says something before it closes. That is seen when the query is asked again.
    rig.node.set_behaviour(reply(200, "one", &[(FOLLOW, "after=1"), (STREAM, "")]));
    let mut client = rig.client().await;
    client.send(post("/a")).await;
    client.until("one\r\n").await;
    client.send("x").await;
    drop(client);
    let is_gone = |rig: &Rig| {
        rig.node.changed.notify_one();
        rig.metrics.connections_open.get() == 0
    };
    rig.until("the connection ends", is_gone).await;
}

#[tokio::test]
async fn shutdown_ends_the_body_with_a_problem_document() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "one\n", &[(FOLLOW, "after=1"), (STREAM, "")]));
    let mut client = rig.client().await;
    client.send(post("/a")).await;
    client.until("one\n\r\n").await;
    let ended = tokio::spawn(rig.server.shutdown(TEST_TIMEOUT));
    assert!(client.until("0\r\n\r\n").await.contains("shutting down"));
    assert_eq!(ended.await.unwrap(), 0, "nobody had to be cut off");
}
