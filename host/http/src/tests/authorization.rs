//! Every kind of long-lived connection ends when its client loses authorization, for every reason.

use std::collections::BTreeSet;

use futures_util::SinkExt;
use raftlet_contract::{FOLLOW, STREAM};
use raftlet_program::{Access, Caller};
use tokio_tungstenite::tungstenite::Message;

use super::grpc::{call, message, part, rest};
use super::server_sent_events::reply;
use super::websocket::{close, next, open_at};
use super::*;

const TOKEN: &str = "raftlet_alice";

/// How a client loses authorization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cause {
    Revoked,
    /// The same certificate or token now belongs to a caller with other permissions.
    OtherPermissions,
    OtherModule,
    Private,
    ByHostOnly,
}

use Cause::{ByHostOnly, OtherModule, OtherPermissions, Private, Revoked};

/// Knows the token, until it is revoked.
struct Guarded {
    rig: Rig,
    callers: Arc<Mutex<BTreeSet<&'static str>>>,
}

impl Guarded {
    async fn new() -> Guarded {
        let callers = Arc::new(Mutex::new(BTreeSet::from(["alice"])));
        let known = callers.clone();
        let authenticator = Authenticator::new(None, true, move |credential| {
            let name = known.lock().first().copied()?;
            let caller = Caller::new(name, Access::Write, "/").expect("a name");
            (*credential == *blake3::hash(TOKEN.as_bytes()).as_bytes()).then_some(caller)
        });
        let rig = Rig::with_authenticator(authenticator, HttpLimits::default()).await;
        rig.node.set_behaviour(reply(200, "one", &[]));
        Guarded { rig, callers }
    }

    /// Whether the affected client sends a token.
    fn token(cause: Cause) -> &'static str {
        if matches!(cause, Revoked | OtherPermissions) { TOKEN } else { "" }
    }

    /// Applies the cause, and triggers an update that the client must not receive.
    fn trigger(&self, cause: Cause) {
        let mut admission = self.rig.node.admission.lock();
        match cause {
            Revoked => self.callers.lock().clear(),
            OtherPermissions => *self.callers.lock() = ["bob"].into(),
            OtherModule => admission.since = 9,
            Private => admission.is_public = false,
            ByHostOnly => admission.is_by_host_only = true,
        }
        drop(admission);
        self.rig.node.set_behaviour(reply(200, "secret", &[(FOLLOW, "after=2")]));
        self.rig.node.changed.notify_one();
    }

    fn commands(&self) -> usize {
        self.rig.node.seen.lock().iter().filter(|(_, consistency)| consistency.is_none()).count()
    }
}

const CAUSES: [Cause; 5] = [Revoked, OtherPermissions, OtherModule, Private, ByHostOnly];

fn assert_reason(cause: Cause, text: &str) {
    let reason = match cause {
        Revoked | OtherPermissions => "has been revoked",
        OtherModule => "is gone",
        Private => "authentication is required",
        ByHostOnly => "at its own host name",
    };
    assert!(text.contains(reason) && !text.contains("secret"), "{cause:?}: {text}");
}

fn raw_request(method: &str, headers: &str, token: &str) -> String {
    let authorization = if token.is_empty() { String::new() } else { format!("Authorization: Bearer {token}\r\n") };
    format!("{method} /open/a HTTP/1.1\r\nHost: localhost\r\n{authorization}{headers}\r\n")
}

#[tokio::test]
async fn event_stream_ends() {
    for cause in CAUSES {
        let guarded = Guarded::new().await;
        let mut client = guarded.rig.client().await;
        client.send(raw_request("GET", "Accept: text/event-stream\r\n", Guarded::token(cause))).await;
        client.until("data: one\n").await;
        guarded.trigger(cause);
        let end = client.until("\r\n0\r\n\r\n").await;
        assert!(end.contains("event: end\n"), "{end}");
        assert_reason(cause, &end);
    }
}

#[tokio::test]
async fn a_long_poll_ends_without_the_next_response() {
    for cause in CAUSES {
        let guarded = Guarded::new().await;
        let first = guarded.rig.send_request(raw_request("GET", "Prefer: wait=30\r\n", Guarded::token(cause))).await;
        let tag = first.header("etag").unwrap();
        let mut client = guarded.rig.client().await;
        let more = format!("Prefer: wait=30\r\nIf-None-Match: {tag}\r\n");
        client.send(raw_request("GET", &more, Guarded::token(cause))).await;
        guarded.rig.until("it waits", |rig| rig.node.seen.lock().len() == 2).await;
        guarded.trigger(cause);
        let rejected = client.reply().await;
        assert!(rejected.status >= 400, "{rejected:?}");
        assert_reason(cause, &String::from_utf8(rejected.body).unwrap());
    }
}

#[tokio::test]
async fn a_plain_stream_ends() {
    for cause in CAUSES {
        let guarded = Guarded::new().await;
        guarded.rig.node.set_behaviour(reply(200, "one\n", &[(FOLLOW, "after=1"), (STREAM, "")]));
        let mut client = guarded.rig.client().await;
        client.send(raw_request("POST", "Content-Length: 0\r\n", Guarded::token(cause))).await;
        client.until("one\n\r\n").await;
        guarded.rig.until("it is followed", |rig| rig.node.last_query_is("after=1")).await;
        guarded.trigger(cause);
        assert_reason(cause, &client.until("\r\n0\r\n\r\n").await);
    }
}

#[tokio::test]
async fn websocket_ends_at_next_message_or_update() {
    for (cause, sends_message) in CAUSES.into_iter().flat_map(|cause| [(cause, true), (cause, false)]) {
        let guarded = Guarded::new().await;
        let mut socket = open_at(&guarded.rig, "/open/a", Guarded::token(cause)).await;
        assert_eq!(next(&mut socket).await, Message::text("one"));
        // Nobody follows, so that nothing but the message can end it.
        guarded.rig.node.set_behaviour(reply(200, "said", &if sends_message { vec![(FOLLOW, "")] } else { vec![] }));
        socket.send(Message::text("x")).await.unwrap();
        assert_eq!(next(&mut socket).await, Message::text("said"));
        guarded.trigger(cause);
        if sends_message {
            socket.send(Message::text("x")).await.unwrap();
        }
        assert_reason(cause, &close(&mut socket).await.1);
        assert_eq!(guarded.commands(), 1, "{cause:?}: the second one must not reach the node");
    }
}

#[tokio::test]
async fn grpc_call_ends_at_next_message() {
    for cause in CAUSES {
        let guarded = Guarded::new().await;
        let authorization = format!("Bearer {}", Guarded::token(cause));
        let headers = [("authorization", &*authorization)];
        let headers = if Guarded::token(cause).is_empty() { &[][..] } else { &headers };
        let (sender, mut reply) = call(&guarded.rig, "/open/Say", headers).await;
        sender.send(message(b"one")).unwrap();
        assert_eq!(part(&mut reply).await, message(b"one"));
        guarded.trigger(cause);
        sender.send(message(b"two")).unwrap();
        let (messages, _, reason) = rest(reply).await;
        assert!(messages.is_empty());
        assert_reason(cause, &reason);
        assert_eq!(guarded.commands(), 1, "{cause:?}: the second one must not reach the node");
    }
}

#[tokio::test]
async fn a_request_is_authorized_again_after_a_slow_body() {
    // Another module takes it as it would take a new request.
    for cause in [Revoked, OtherPermissions, Private, ByHostOnly] {
        let guarded = Guarded::new().await;
        let mut client = guarded.rig.client().await;
        client.send(raw_request("PUT", "Content-Length: 3\r\n", Guarded::token(cause)) + "ab").await;
        // The connection takes its requests one after the other, so the head was seen when this one's client has its answer.
        guarded.rig.until("it is read", |rig| rig.metrics.requests_in_flight.get() == 1).await;
        guarded.trigger(cause);
        client.send("c").await;
        let rejected = client.reply().await;
        assert!(rejected.status >= 400, "{rejected:?}");
        assert_reason(cause, &String::from_utf8(rejected.body).unwrap());
        assert_eq!(guarded.commands(), 0);
    }
}

#[tokio::test]
async fn a_host_only_module_is_not_served_by_path() {
    let rig = Rig::new(HttpLimits::default()).await;
    let send_request = async |path: &str, host: &str| {
        let seen = rig.send_request(format!("GET {path} HTTP/1.1\r\nHost: {host}\r\n\r\n")).await;
        (seen.status, String::from_utf8(seen.body).unwrap())
    };
    assert_eq!(send_request("/own/a", "team.example").await.0, 200);
    assert_eq!(send_request("/own/a", "team.example.:8080").await.0, 200, "a name may end with a dot");
    let (status, reason) = send_request("/team/own/a", "localhost").await;
    assert!(status == 403 && reason.contains("at its own host name"), "{status} {reason}");
    let line = r#"{"method":"GET","path":"/team/own/a"}"#;
    let batch = format!(
        "POST /_/batch HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/x-ndjson\r\nContent-Length: {}\r\n\r\n{line}",
        line.len()
    );
    let rejected = rig.send_request(batch).await;
    let reason = String::from_utf8(rejected.body).unwrap();
    assert!(rejected.status == 403 && reason.contains("request 0"), "{reason}");
}
