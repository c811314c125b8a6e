//! Server-sent events and long polling.

use raftlet_contract::{CHANGES_AT, FOLLOW};

use super::*;

fn request(headers: &str) -> String {
    format!("GET /a?x=1 HTTP/1.1\r\nHost: localhost\r\n{headers}\r\n\r\n")
}

pub(super) fn reply(status: u16, body: &str, headers: &[(&str, &str)]) -> Behaviour {
    let header = |(name, value): &(&str, &str)| Header { name: (*name).into(), value: (*value).into() };
    let headers = headers.iter().map(header).collect();
    Behaviour::Reply(Reply { status, content_type: "text/plain".into(), headers, body: body.into() })
}

#[tokio::test]
async fn event_stream_sends_first_response_and_each_change() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "one", &[("etag", "\"1\"")]));
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream")).await;
    let head = client.head().await;
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("content-type: text/event-stream"), "{head}");
    assert!(client.until("\n\n").await.contains("data: one\nid: 1\n\n"));
    // The same answer is no news.
    rig.node.changed.notify_one();
    rig.until("asked again", |rig| rig.node.seen.lock().len() == 2).await;
    rig.node.set_behaviour(reply(404, "gone", &[]));
    rig.node.changed.notify_one();
    assert!(client.until("\n\n").await.contains("event: 404\ndata: gone\n"));
    let queries: Vec<_> = rig.node.seen.lock().iter().map(|(_, consistency)| *consistency).collect();
    assert_eq!(queries, [Some(Consistency::Linearizable), Some(Consistency::Stale), Some(Consistency::Stale)]);
    // An answer that can't be given any more is the last event.
    rig.node.set_behaviour(Behaviour::Reject(RequestError::Quarantined("test".into())));
    rig.node.changed.notify_one();
    let last = client.until("\n\n").await;
    assert!(last.contains("event: end\ndata: {") && last.contains("quarantine"), "{last}");
}

#[tokio::test]
async fn a_reconnecting_client_gets_only_what_it_missed() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "one", &[("etag", "\"1\"")]));
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream\r\nLast-Event-ID: 1")).await;
    client.head().await;
    assert!(client.until(":\n\n").await.ends_with("\r\n:\n\n"), "a comment shows that it is connected");
    rig.node.set_behaviour(reply(200, "two", &[("etag", "\"2\"")]));
    rig.node.changed.notify_one();
    assert!(client.until("\n\n").await.contains("data: two\nid: 2\n"));
}

#[tokio::test]
async fn a_feed_resumes_after_the_last_event() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "8 and 9", &[(FOLLOW, "after=9")]));
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream\r\nLast-Event-ID: ?after=7")).await;
    client.head().await;
    assert!(client.until("\n\n").await.contains("data: 8 and 9\nid: ?after=9\n"));
    // Asked at once for what follows: that is nothing yet.
    rig.until("asked again", |rig| rig.node.seen.lock().len() == 2).await;
    rig.node.set_behaviour(reply(200, "10", &[(FOLLOW, "after=10")]));
    rig.node.changed.notify_one();
    assert!(client.until("\n\n").await.contains("data: 10\nid: ?after=10\n"));
    let queries: Vec<_> = rig.node.seen.lock().iter().map(|(request, _)| request.query.clone()).collect();
    assert_eq!(queries[..3], ["after=7", "after=9", "after=9"]);
}

#[tokio::test]
async fn a_feed_may_end() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "all", &[(FOLLOW, "")]));
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream")).await;
    client.head().await;
    assert!(client.until("0\r\n\r\n").await.contains("data: all\n"));
}

#[tokio::test]
async fn time_dependent_response_is_refreshed() {
    let rig = Rig::new(HttpLimits::default()).await;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis();
    rig.node.set_behaviour(reply(200, "open", &[(CHANGES_AT, &(now + 100).to_string())]));
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream")).await;
    client.head().await;
    assert!(client.until("\n\n").await.contains("data: open\n"));
    rig.node.set_behaviour(reply(200, "closed", &[]));
    assert!(client.until("\n\n").await.contains("data: closed\n"));
    assert_eq!(
        rig.node.last_request().1,
        Some(Consistency::Linearizable),
        "else the clock stands still where nobody writes"
    );
}

#[tokio::test]
async fn long_polling_returns_the_next_change() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(reply(200, "one", &[]));
    let first = rig.send_request(request("Prefer: wait=30")).await;
    let tag = first.header("etag").expect("the host makes one").to_owned();
    let same = rig.send_request(request(&format!("Prefer: wait=0\r\nIf-None-Match: {tag}"))).await;
    assert_eq!((same.status, same.body.len()), (304, 0));
    let mut client = rig.client().await;
    client.send(request(&format!("Prefer: wait=30\r\nIf-None-Match: {tag}"))).await;
    rig.until("waiting", |rig| rig.node.seen.lock().len() == 3).await;
    rig.node.set_behaviour(reply(200, "two", &[]));
    rig.node.changed.notify_one();
    let next = client.reply().await;
    assert_eq!((next.status, &next.body[..]), (200, &b"two"[..]));
}

#[tokio::test]
async fn shutdown_sends_subscribers_an_end_event() {
    let rig = Rig::new(HttpLimits::default()).await;
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream")).await;
    client.head().await;
    client.until("\n\n").await;
    let Rig { server, .. } = rig;
    let ended = tokio::spawn(server.shutdown(TEST_TIMEOUT));
    assert!(client.until("\n\n").await.contains("event: end"));
    assert_eq!(ended.await.unwrap(), 0, "nobody had to be cut off");
}

#[tokio::test]
async fn an_event_stream_retries_its_first_query() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(Behaviour::Reject(RequestError::NoLeader { waited_ms: 1 }));
    let mut client = rig.client().await;
    client.send(request("Accept: text/event-stream")).await;
    let head = client.head().await;
    assert!(head.starts_with("HTTP/1.1 200") && head.contains("x-accel-buffering: no"), "{head}");
    rig.node.set_behaviour(reply(200, "one", &[]));
    assert!(client.until("data: one\n").await.contains(":\n\n"));
}
