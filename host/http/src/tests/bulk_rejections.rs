//! One invalid request fails its whole batch, and the error names its position.

use raftlet_contract::Method::{Delete, Get, Put};

use super::bulk::{ARCHIVE, LINES, archive, post, request};
use super::*;

/// Limits that are small enough to exceed easily.
fn small() -> HttpLimits {
    let (body_bytes_max, bulk_bytes_max) = (100, 20_000);
    HttpLimits { body_bytes_max, bulk_bytes_max, header_bytes_max: 8192, headers_max: 5, ..HttpLimits::default() }
}

#[track_caller]
fn assert_rejected(seen: &RawResponse, status: u16, words: &[&str]) {
    assert_eq!((seen.status, seen.outcome().as_str()), (status, "rejected"), "{seen:?}");
    let document: serde_json::Value = serde_json::from_slice(&seen.body).unwrap();
    let detail = document["detail"].as_str().unwrap();
    for word in words {
        assert!(detail.contains(word), "no {word:?} in {detail:?}");
    }
}

fn with(change: impl FnOnce(&mut Request)) -> Request {
    let mut one = request(Put, "/a", b"x");
    change(&mut one);
    one
}

fn with_headers(headers: &[(&str, &str)]) -> Request {
    with(|r| r.headers = headers.iter().map(|(name, value)| header(name, value)).collect())
}

#[tokio::test]
async fn invalid_request_is_identified_and_fails_batch() {
    let rig = Rig::new(small()).await;
    let cases = [
        (400, "must start with /", with(|r| r.path = "a".into())),
        (400, "must start with /", with(|r| r.path = String::new())),
        (400, "must start with /", with(|r| r.path = "*".into())),
        (400, "built-in endpoints", with(|r| r.path = "/_/status".into())),
        (400, "built-in endpoints", with(|r| r.path = "/_/batch".into())),
        (400, "0x20", with(|r| r.path = "/a b".into())),
        (400, "0x23", with(|r| r.path = "/a#b".into())),
        (400, "0x3f", with(|r| r.path = "/a?b".into())),
        (400, "0x0a", with(|r| r.path = "/a\nb".into())),
        (400, "0x7f", with(|r| r.path = "/a\x7f".into())),
        (400, "0x00", with(|r| r.query = "a\0".into())),
        (400, "0x23", with(|r| r.query = "a#b".into())),
        (413, "101 bytes; the limit is 100", with(|r| r.body = vec![0; 101])),
        (413, "path and query", with(|r| r.path = format!("/{}", "x".repeat(8192)))),
        (
            413,
            "path, query and headers",
            with(|r| {
                r.path = format!("/{}", "x".repeat(8100));
                r.headers = vec![header("accept", &"x".repeat(90))];
            }),
        ),
        (413, "6 headers; the limit is 5", with_headers(&[("accept", "x"); 6])),
        (400, "\"host\"", with_headers(&[("host", "h")])),
        (400, "\"Accept\"", with_headers(&[("Accept", "x")])),
        (400, "\"\"", with_headers(&[("", "x")])),
        (400, "valid HTTP header value", with_headers(&[("accept", "a\nb")])),
        (400, "valid HTTP header value", with_headers(&[("accept", "a\x7f")])),
        (400, "valid HTTP header value", with_headers(&[("accept", " a")])),
        (400, "valid HTTP header value", with_headers(&[("accept", "a\t")])),
        (400, "more than once", with_headers(&[("idempotency-key", "a"), ("idempotency-key", "b")])),
        (400, "has 0 bytes", with_headers(&[("idempotency-key", "")])),
        (400, "has 256 bytes", with_headers(&[("idempotency-key", &"k".repeat(256))])),
        (400, "visible ASCII", with_headers(&[("idempotency-key", "a b")])),
        (400, "it is a read", request(Get, "/a", b"")),
    ];
    let mut client = rig.client().await;
    for (status, word, invalid) in cases {
        client
            .send(post("", ARCHIVE, &archive(vec![request(Put, "/a", b""), request(Delete, "/a", b""), invalid])))
            .await;
        assert_rejected(&client.reply().await, status, &["request 2:", word]);
    }
    for (word, invalid) in [
        ("it is a write", request(Put, "/a", b"")),
        ("all of its reads", Request { query: "a&consistency=stale".into(), ..request(Get, "/a", b"") }),
        (
            "can't have an idempotency-key",
            Request { headers: vec![header("idempotency-key", "k")], ..request(Get, "/a", b"") },
        ),
    ] {
        client.send(post("", ARCHIVE, &archive(vec![request(Get, "/a", b""), invalid]))).await;
        assert_rejected(&client.reply().await, 400, &["request 1:", word]);
    }
    assert_eq!(rig.node.batches.lock().len(), 0);
}

#[tokio::test]
async fn requests_at_each_limit_are_accepted() {
    let rig = Rig::new(small()).await;
    let valid = vec![
        with(|r| r.body = vec![0; 100]),
        with(|r| r.path = format!("/{}", "x".repeat(8190))),
        with_headers(&[("accept", "x"); 5]),
        with_headers(&[("idempotency-key", &"k".repeat(255))]),
        with_headers(&[("idempotency-key", "\"quoted\\")]),
        with_headers(&[("accept", ""), ("prefer", "a b\t\u{e9}")]),
        with(|r| (r.path, r.query) = ("/_x/%20\u{e9}".into(), "consistency=the-modules".into())),
        with(|r| r.path = "/_".into()),
    ];
    let count = valid.len();
    let seen = rig.send_request(post("", ARCHIVE, &archive(valid))).await;
    assert_eq!(seen.status, 200, "{seen:?}");
    assert_eq!(Replies::from_bytes(&seen.body).unwrap().replies.len(), count);
}

#[tokio::test]
async fn invalid_json_line_is_identified() {
    let rig = Rig::new(small()).await;
    let mut client = rig.client().await;
    let good = r#"{"method":"PUT","path":"/a"}"#;
    for (status, word, line) in [
        (400, "one JSON object", "x"),
        (400, "one JSON object", r#"["PUT","/a",{},null,null]"#),
        (400, "key must be a string", "{x"),
        (400, "missing field `path`", r#"{"method":"PUT"}"#),
        (400, "missing field `method`", r#"{"path":"/"}"#),
        (400, "unknown field `url`", r#"{"method":"PUT","path":"/","url":"/"}"#),
        (400, "duplicate field `path`", r#"{"method":"PUT","path":"/","path":"/b"}"#),
        (400, "\"put\" is not among", r#"{"method":"put","path":"/"}"#),
        (400, "\"OPTIONS\"", r#"{"method":"OPTIONS","path":"/"}"#),
        (400, "not both", r#"{"method":"PUT","path":"/","body":"","body_base64":""}"#),
        (400, "body_base64", r#"{"method":"PUT","path":"/","body_base64":"?"}"#),
        (400, "body_base64", r#"{"method":"PUT","path":"/","body_base64":"AP8"}"#),
        (400, "invalid type", r#"{"method":"PUT","path":"/","body":{}}"#),
        (400, "object of header names", r#"{"method":"PUT","path":"/","headers":[]}"#),
        (400, "\"x-other\"", r#"{"method":"PUT","path":"/","headers":{"X-Other":"a"}}"#),
        (400, "trailing", r#"{"method":"PUT","path":"/"} {}"#),
        (400, "0x23", r##"{"method":"PUT","path":"/a#b"}"##),
        (400, "it is a read", r#"{"method":"GET","path":"/"}"#),
        (413, "101 bytes", &format!(r#"{{"method":"PUT","path":"/","body":"{}"}}"#, "x".repeat(101))),
    ] {
        client.send(post("", LINES, format!("{good}\n{line}\n{good}\n").as_bytes())).await;
        assert_rejected(&client.reply().await, status, &["request 1 (line 2):", word]);
    }
    client.send(post("", LINES, format!("\n{good}\n \r\n\nx\n").as_bytes())).await;
    assert_rejected(&client.reply().await, 400, &["request 1 (line 5):", "one JSON object"]);
    let not_text = [good.as_bytes(), b"\n{\"method\":\"PUT\",\"path\":\"/\xff\"}"].concat();
    client.send(post("", LINES, &not_text)).await;
    assert_rejected(&client.reply().await, 400, &["request 1 (line 2):"]);
    assert_eq!(rig.node.batches.lock().len(), 0);
}

#[tokio::test]
async fn request_count_and_batch_size_are_limited() {
    let rig = Rig::new(HttpLimits { bulk_bytes_max: 4 << 20, ..small() }).await;
    for (form, empty) in [(ARCHIVE, archive(vec![])), (LINES, vec![])] {
        assert_rejected(&rig.send_request(post("", form, &empty)).await, 400, &["no request"]);
    }
    assert_rejected(&rig.send_request(post("", ARCHIVE, b"")).await, 400, &["not a valid archive"]);
    let line = b"{\"method\":\"PUT\",\"path\":\"/\"}\n";
    let most = archive(vec![request(Put, "/a", b""); 65_536]);
    assert_eq!(rig.send_request(post("", ARCHIVE, &most)).await.status, 200);
    assert_eq!(rig.send_request(post("", LINES, &line.repeat(65_536))).await.status, 200);
    let more = archive(vec![request(Put, "/a", b""); 65_537]);
    assert_rejected(&rig.send_request(post("", ARCHIVE, &more)).await, 413, &["65537 requests; the limit is 65536"]);
    assert_rejected(
        &rig.send_request(post("", LINES, &line.repeat(65_537))).await,
        413,
        &["65537 requests; the limit is 65536"],
    );

    // To the byte.
    let one = |bytes: usize| archive(vec![request(Put, "/a", &vec![7; bytes])]);
    let max = one(1000).len();
    let rig = Rig::new(HttpLimits { bulk_bytes_max: max, body_bytes_max: 1 << 20, ..small() }).await;
    assert_eq!(rig.send_request(post("", ARCHIVE, &one(1000))).await.status, 200);
    let seen = rig.send_request(post("", ARCHIVE, &one(1001))).await;
    assert_rejected(&seen, 413, &[&max.to_string()]);
    assert_eq!(seen.header("connection"), Some("close"));
    // Few bytes of JSON, and more in the archive.
    let text = b"{\"method\":\"PUT\",\"path\":\"/\"}\n".repeat(max / 30);
    assert!(text.len() <= max);
    assert_rejected(&rig.send_request(post("", LINES, &text)).await, 413, &["in binary form"]);
}

#[tokio::test]
async fn unsupported_content_types_methods_and_headers_are_rejected() {
    let rig = Rig::new(small()).await;
    let body = archive(vec![request(Put, "/a", b"")]);
    for other in ["application/json", "application/vnd.raftlet.batch2", ""] {
        assert_rejected(
            &rig.send_request(post("", other, &body)).await,
            415,
            &["application/vnd.raftlet.batch", "application/x-ndjson"],
        );
    }
    let bare = "POST /_/batch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n";
    assert_rejected(&rig.send_request(bare).await, 415, &["Content-Type"]);
    for method in ["GET", "PUT"] {
        let seen = rig
            .send_request(format!("{method} /_/batch HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n"))
            .await;
        assert_rejected(&seen, 405, &["POST"]);
        assert_eq!(seen.header("allow"), Some("POST"));
    }
    let keyed = String::from_utf8(post("", LINES, b"{}"))
        .unwrap()
        .replace("Host: localhost", "Host: localhost\r\nIdempotency-Key: k");
    assert_rejected(&rig.send_request(keyed).await, 400, &["each write"]);
    assert_eq!(
        rig.send_request("POST /_/batch/ HTTP/1.1\r\nHost: localhost\r\nContent-Length: 0\r\n\r\n").await.status,
        404
    );
}
