//! Batch requests in both formats, and their responses.

use raftlet_contract::Method::{self, Delete, Get, Head, Put};

use super::*;

pub(super) const ARCHIVE: &str = "application/vnd.raftlet.batch";
pub(super) const LINES: &str = "application/x-ndjson";

pub(super) fn post(query: &str, content_type: &str, body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "POST /_/batch{query} HTTP/1.1\r\nHost: localhost\r\nContent-Type: {content_type}\r\nContent-Length: {length}\r\n\r\n"
    );
    [head.as_bytes(), body].concat()
}

pub(super) fn request(method: Method, path: &str, body: &[u8]) -> Request {
    Request { method, path: path.into(), query: String::new(), headers: vec![], body: body.to_vec() }
}

pub(super) fn archive(commands: Vec<Request>) -> Vec<u8> {
    Batch { commands }.to_bytes()
}

fn replies(seen: &RawResponse) -> Vec<Reply> {
    assert_eq!((seen.status, seen.header("content-type")), (200, Some("application/vnd.raftlet.replies")), "{seen:?}");
    assert_eq!((seen.header("raftlet-index"), seen.header("raftlet-term")), (Some("42"), Some("7")));
    Replies::from_bytes(&seen.body).unwrap().replies
}

fn lines(seen: &RawResponse) -> Vec<serde_json::Value> {
    assert_eq!((seen.status, seen.header("content-type")), (200, Some(LINES)), "{seen:?}");
    assert_eq!((seen.header("raftlet-index"), seen.header("raftlet-term")), (Some("42"), Some("7")));
    let text = std::str::from_utf8(&seen.body).unwrap();
    assert!(text.ends_with('\n'));
    text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn binary_batches_and_responses_pass_through_unchanged() {
    let rig = Rig::new(HttpLimits::default()).await;
    let body = archive(vec![request(Put, "/a", b"one"), request(Delete, "/b%20c", b"\0\xff"), request(Put, "/a", b"")]);
    let seen = rig.send_request(post("", ARCHIVE, &body)).await;
    let bodies: Vec<_> = replies(&seen).into_iter().map(|reply| reply.body).collect();
    assert_eq!(bodies, [&b"one"[..], b"\0\xff", b""]);
    let (sent, consistency) = rig.node.batches.lock().pop().unwrap();
    assert_eq!((sent.as_ref(), consistency), (body.as_slice(), None));
    let echo =
        |body: &[u8]| Reply { status: 200, content_type: "text/plain".into(), headers: vec![], body: body.into() };
    let expected = Replies { replies: vec![echo(b"one"), echo(b"\0\xff"), echo(b"")] }.to_bytes();
    assert_eq!(seen.body, expected, "it was not serialized again");
    assert_eq!(rig.metrics.requests("bulk", 200).get(), 1);
}

#[tokio::test]
async fn a_module_receives_its_path_prefix() {
    let rig = Rig::new(HttpLimits::default()).await;
    let commands = vec![request(Put, "/team/a", b""), request(Put, "/a", b"")];
    assert_eq!(rig.send_request(post("", ARCHIVE, &archive(commands.clone()))).await.status, 200);
    let (sent, _) = rig.node.batches.lock().pop().unwrap();
    let [team, root] = commands.try_into().unwrap();
    let prefixed = Request { headers: vec![header("x-forwarded-prefix", "/team")], ..team };
    assert_eq!(sent.as_ref(), archive(vec![prefixed, root]));
}

#[tokio::test]
async fn content_type_ignores_parameters_and_case() {
    let rig = Rig::new(HttpLimits::default()).await;
    for (given, body) in [
        ("Application/Vnd.Raftlet.Batch; v=1", archive(vec![request(Put, "/a", b"")])),
        ("application/x-ndjson;charset=utf-8", br#"{"method":"PUT","path":"/a"}"#.to_vec()),
    ] {
        assert_eq!(rig.send_request(post("", given, &body)).await.status, 200, "{given}");
    }
}

#[tokio::test]
async fn json_lines_convert_to_equivalent_archive() {
    let rig = Rig::new(HttpLimits::default()).await;
    let text = br#"{"method":"PUT","path":"/kv/a?x=1&y=?","headers":{"Content-Type":"text/plain","idempotency-key":"k-1"},"body":"one \u20ac"}
{"method":"PATCH","path":"/kv/b","body_base64":"AP8="}
{"method":"POST","path":"/","headers":{"if-match":"1","if-match":"2"},"body":null}
"#;
    let seen = rig.send_request(post("", LINES, text)).await;
    let json = lines(&seen);
    assert_eq!(
        json[0],
        serde_json::json!({"status":200,"headers":{"content-type":"text/plain"},"body":"one \u{20ac}"})
    );
    assert_eq!(json[1]["body_base64"], "AP8=");
    assert_eq!((json[1].get("body"), &json[2]["body"]), (None, &"".into()));
    let mut first = request(Put, "/kv/a", "one \u{20ac}".as_bytes());
    first.query = "x=1&y=?".into();
    first.headers = vec![header("content-type", "text/plain"), header("idempotency-key", "k-1")];
    let mut third = request(Method::Post, "/", b"");
    third.headers = vec![header("if-match", "1"), header("if-match", "2")];
    let commands = vec![first, request(Method::Patch, "/kv/b", b"\0\xff"), third];
    let (sent, _) = rig.node.batches.lock().pop().unwrap();
    assert_eq!(sent.as_ref(), archive(commands));
    // Without the last newline, and with the line ends of another system.
    let other = b"{\"method\":\"PUT\",\"path\":\"/a\"}\r\n{\"method\":\"PUT\",\"path\":\"/b\"}";
    assert_eq!(lines(&rig.send_request(post("", LINES, other)).await).len(), 2);
}

#[tokio::test]
async fn consistency_applies_to_the_whole_batch() {
    let rig = Rig::new(HttpLimits::default()).await;
    let body = archive(vec![request(Get, "/a", b""), request(Head, "/a", b"")]);
    for (query, consistency) in [
        ("", Consistency::Linearizable),
        ("?consistency=stale", Consistency::Stale),
        ("?a&consistency=linearizable", Consistency::Linearizable),
    ] {
        assert_eq!(rig.send_request(post(query, ARCHIVE, &body)).await.status, 200);
        assert_eq!(rig.node.batches.lock().pop().unwrap().1, Some(consistency), "{query}");
    }
    let seen = rig.send_request(post("?consistency=odd", ARCHIVE, &body)).await;
    assert_eq!((seen.status, seen.outcome().as_str()), (400, "rejected"));
}

#[tokio::test]
async fn batch_response_matches_single_response() {
    let rig = Rig::new(HttpLimits::default()).await;
    let host = [header("raftlet-x", "module"), header("idempotent-replayed", "module"), header("Date", "module")];
    let forged = |headers: &[Header], status, body: &[u8]| Reply {
        status,
        content_type: "application/x-own".into(),
        headers: [&[header("ETag", "\"9\"")], headers].concat(),
        body: body.to_vec(),
    };
    let good =
        CommandReply::split(Replies { replies: vec![forged(&[], 201, b"x")] }.to_bytes().into()).unwrap().remove(0);
    let cases = [
        Behaviour::Reply(forged(&[], 200, b"x")),
        Behaviour::Reply(forged(&host, 200, b"x")),
        Behaviour::Reply(forged(&[], 204, b"forbidden")),
        Behaviour::Reply(forged(&[header("x-a", "1"), header("x-a", "2")], 304, b"")),
        Behaviour::Fail(Failure::Trap("because".into())),
        Behaviour::Fail(Failure::BatchBudget),
        Behaviour::Fail(Failure::ReplayBudget),
        Behaviour::Fail(Failure::KeyReused),
        Behaviour::Replay(good),
        Behaviour::Replay(CommandReply::Failed(Failure::OutOfFuel)),
    ];
    for (at, case) in cases.into_iter().enumerate() {
        rig.node.set_behaviour(case);
        for method in [Put, Head, Get] {
            let verb = format!("{method:?}").to_uppercase();
            let mut client = rig.client().await;
            client.send(format!("{verb} /a HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n")).await;
            let single = match method {
                Head => RawResponse { head: client.head().await, body: vec![], status: 0 },
                _ => client.reply().await,
            };
            let batch = archive(vec![request(method, "/a", b""), request(method, "/b", b"")]);
            let several = replies(&rig.send_request(post("", ARCHIVE, &batch)).await);
            let text = format!("{{\"method\":\"{verb}\",\"path\":\"/a\"}}\n");
            let json = lines(&rig.send_request(post("", LINES, text.as_bytes())).await).remove(0);
            // Each has its own id.
            let without_id = |body: &[u8]| {
                String::from_utf8_lossy(body).replace("\"42.3\"", "\"42.0\"").replace("\"42.1\"", "\"42.0\"")
            };
            assert_eq!(
                (several[0].status, without_id(&several[0].body)),
                (several[1].status, without_id(&several[1].body))
            );
            let one = &several[0];
            assert_eq!(single.head[9..12], one.status.to_string(), "case {at} {verb}");
            assert_eq!(
                (without_id(&one.body), json["status"].as_u64()),
                (without_id(&single.body), Some(one.status.into())),
                "case {at} {verb}"
            );
            assert_eq!(json["body"].as_str().map(str::as_bytes), Some(one.body.as_slice()), "case {at} {verb}");
            assert_eq!(single.header("content-type").unwrap_or_default(), one.content_type, "case {at} {verb}");
            let of_connection = ["date", "content-type", "content-length", "raftlet-index", "raftlet-term"];
            let mut left: Vec<_> = (single.head.lines().skip(1).filter_map(|line| line.split_once(": ")))
                .map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()))
                .filter(|(name, _)| !of_connection.contains(&name.as_str()))
                .collect();
            let mut right: Vec<_> = (one.headers.iter())
                .map(|h| (h.name.to_ascii_lowercase(), String::from_utf8(h.value.clone()).unwrap()))
                .filter(|(name, _)| name != "content-length")
                .collect();
            left.sort();
            right.sort();
            assert_eq!(left, right, "case {at} {verb}");
            for (name, value) in left {
                assert!(json["headers"][&name].as_str().unwrap().contains(&value), "case {at} {verb}: {json}");
            }
        }
    }
}

#[tokio::test]
async fn responses_over_batch_limit_fail_individually() {
    let rig = Rig::new(HttpLimits::default()).await;
    let large = Reply { status: 204, content_type: String::new(), headers: vec![], body: vec![] };
    let body = vec![7; 22 << 20];
    // A header that is not sent, so that it isn't the archive itself that goes back.
    let headers = vec![header("raftlet-x", "")];
    rig.node.set_behaviour(Behaviour::Reply(Reply { status: 200, headers, body, ..large }));
    for (method, status, outcome) in [(Put, 500, "unknown"), (Get, 503, "rejected")] {
        let batch = archive(vec![request(method, "/a", b""); 4]);
        let replies = replies(&rig.send_request(post("", ARCHIVE, &batch)).await);
        assert_eq!(replies.iter().map(|r| r.status).collect::<Vec<_>>(), [200, 200, status, status]);
        assert_eq!(replies[3].content_type, "application/problem+json");
        assert!(String::from_utf8_lossy(&replies[3].body).contains(outcome));
    }
}

#[tokio::test]
async fn failed_batch_has_one_response_with_outcome() {
    let rig = Rig::new(HttpLimits::default()).await;
    let waited_ms = 5;
    for (error, status, outcome) in [
        (RequestError::Overloaded { queued_bytes: 9, limit_bytes: 8 }, 503, "rejected"),
        (RequestError::NoLeader { waited_ms }, 503, "rejected"),
        (RequestError::Replaced, 504, "unknown"),
        (RequestError::Timeout { waited_ms }, 504, "unknown"),
    ] {
        rig.node.set_behaviour(Behaviour::Reject(error));
        for (method, outcome) in [(Put, outcome), (Get, "rejected")] {
            let seen = rig.send_request(post("", ARCHIVE, &archive(vec![request(method, "/a", b"")]))).await;
            assert_eq!((seen.status, seen.outcome().as_str()), (status, outcome));
            assert_eq!(seen.header("retry-after"), (status == 503).then_some("1"));
        }
    }
}

#[tokio::test]
async fn corrupt_archive_never_panics() {
    let seed = std::env::var("RAFTLET_SEED").map_or_else(|_| fastrand::u64(..), |text| text.parse().unwrap());
    println!("seed {seed} (repeat with RAFTLET_SEED={seed})");
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut one = request(Put, "/kv/some/longer/path", b"a body that is not inline");
    one.query = "a=long-enough-value&b=2".into();
    one.headers = vec![header("content-type", "text/plain"), header("idempotency-key", "some-key-of-mine")];
    let valid = archive(vec![one.clone(), request(Delete, "/b", b""), one]);
    let rig = Rig::new(HttpLimits::default()).await;
    let mut client = rig.client().await;
    let mut accepted = 0;
    for iteration in 0..4000 {
        let mut bytes = valid.clone();
        for _ in 0..rng.usize(1..4) {
            let at = rng.usize(0..bytes.len());
            match rng.u8(0..4) {
                0 => bytes[at] ^= 1 << rng.u8(0..8),
                1 => bytes[at] = rng.u8(..),
                2 => bytes.truncate(at.max(1)),
                _ => drop(bytes.splice(at..at, [rng.u8(..)])),
            }
        }
        client.send(post("", ARCHIVE, &bytes)).await;
        let seen = client.reply().await;
        match seen.status {
            200 => accepted += replies(&seen).len().min(1),
            400 | 413 => assert_eq!(seen.outcome(), "rejected", "turn {iteration}"),
            other => panic!("turn {iteration}: {other} {seen:?}"),
        }
    }
    println!("{accepted} were batches still");
    assert!(accepted > 0, "a byte of a body may be any");
    assert_eq!(rig.node.batches.lock().len(), accepted);
}
