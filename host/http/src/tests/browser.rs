//! Protection against DNS rebinding and CSRF, and CORS.

use http_body_util::Full;
use hyper_util::rt::{TokioExecutor, TokioIo};
use raftlet_program::PREFIX;

use super::*;

fn put(more: &str) -> String {
    format!("PUT /a HTTP/1.1\r\n{more}Content-Length: 0\r\n\r\n")
}

#[tokio::test]
async fn only_ip_addresses_and_allowed_host_names_are_accepted() {
    let rig = Rig::new(HttpLimits { allowed_hosts: "kv.example, B".parse().unwrap(), ..HttpLimits::default() }).await;
    for known in ["localhost", "a.localhost:80", "127.0.0.1:7701", "[::1]:7701", "10.0.0.1", "KV.example:1", "b"] {
        assert_eq!(rig.send_request(put(&format!("Host: {known}\r\n"))).await.status, 200, "{known}");
    }
    for unknown in
        ["evil.example", "evil.example:7701", "localhost.evil.example", "127.0.0.1.evil.example", "x.kv.example"]
    {
        for page in ["/a", "/_/status", "/_/metrics"] {
            let seen = rig.send_request(format!("GET {page} HTTP/1.1\r\nHost: {unknown}\r\n\r\n")).await;
            assert_eq!((seen.status, seen.outcome().as_str()), (403, "rejected"), "{unknown}");
        }
    }
    let any = Rig::new(HttpLimits { allowed_hosts: "*".parse().unwrap(), ..HttpLimits::default() }).await;
    assert_eq!(any.send_request(put("Host: evil.example\r\n")).await.status, 200);
}

#[tokio::test]
async fn module_host_name_is_routed_to_module_path() {
    let rig = Rig::new(HttpLimits::default()).await;
    let last = || {
        let request = rig.node.last_request().0;
        let prefix = request.headers.iter().find(|header| header.name == PREFIX);
        (request.path + "?" + &request.query, prefix.map(|header| header.value.len()))
    };
    for (target, host) in
        [("/a?x=1", "team.example"), ("/a?x=1", "Team.Example:80"), ("http://team.example:80/a?x=1", "localhost")]
    {
        let seen = rig.send_request(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n")).await;
        assert_eq!((seen.status, last()), (200, ("/team/a?x=1".into(), Some(0))), "{target} {host}");
    }
    // The host's own pages aren't there.
    assert_eq!(rig.send_request("GET /_/status HTTP/1.1\r\nHost: team.example\r\n\r\n").await.status, 200);
    assert_eq!(last().0, "/team/_/status?");
    assert_eq!(rig.send_request("GET /team/a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.status, 200);
    assert_eq!(last(), ("/team/a?".into(), Some("/team".len())));
    assert_eq!(rig.send_request("GET /a HTTP/1.1\r\nHost: localhost\r\n\r\n").await.status, 200);
    assert_eq!(last(), ("/a?".into(), None));
    let two = "GET /a HTTP/1.1\r\nHost: team.example\r\nHost: localhost\r\n\r\n";
    assert_eq!(rig.send_request(two).await.status, 400);

    let stream = TcpStream::connect(rig.address).await.unwrap();
    let (mut sender, connection) =
        hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    let request = hyper::Request::put("http://team.example/b").body(Full::new(Bytes::new())).unwrap();
    assert_eq!(sender.send_request(request).await.unwrap().status(), 200);
    assert_eq!(last(), ("/team/b?".into(), Some(0)));
}

#[tokio::test]
async fn a_request_has_one_valid_host() {
    let rig = Rig::new(HttpLimits::default()).await;
    let two = "Host: localhost\r\nHost: localhost\r\n";
    for invalid in ["", two, "Host: localhost\r\nHost: evil.example\r\n", "Host: a@localhost\r\n", "Host: a b\r\n"] {
        let seen = rig.send_request(put(invalid)).await;
        assert_eq!((seen.status, seen.outcome().as_str()), (400, "rejected"), "{invalid:?}");
    }
    assert!(rig.node.seen.lock().is_empty());
    assert_eq!(rig.send_request("GET /a HTTP/1.0\r\n\r\n").await.status, 200, "HTTP/1.0 has no Host");
}

#[tokio::test]
async fn cross_origin_writes_are_rejected() {
    let rig = Rig::new(HttpLimits::default()).await;
    let post = |origin: &str, path: &str| {
        let head = format!("POST {path} HTTP/1.1\r\nHost: localhost:7701\r\nOrigin: {origin}\r\n");
        head + "Content-Type: text/plain\r\nContent-Length: 0\r\n\r\n"
    };
    for foreign in ["https://evil.example", "http://localhost:7702", "null", "http://localhost:7701.evil.example"] {
        for path in ["/a", "/_/batch"] {
            let seen = rig.send_request(post(foreign, path)).await;
            assert_eq!((seen.status, seen.outcome().as_str()), (403, "rejected"), "{foreign}");
        }
    }
    assert!(rig.node.seen.lock().is_empty());
    assert_eq!(rig.send_request(post("http://localhost:7701", "/a")).await.status, 200);
    // The browser shows the answer to its own pages only.
    let get = "GET /a HTTP/1.1\r\nHost: localhost:7701\r\nOrigin: https://evil.example\r\n\r\n";
    assert_eq!(rig.send_request(get).await.status, 200);
}

#[tokio::test]
async fn allowed_origins_get_cors_headers() {
    let allowed_origins = "https://app.example, http://localhost:3000".parse().unwrap();
    let rig = Rig::new(HttpLimits { allowed_origins, ..HttpLimits::default() }).await;
    let requested = "Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: if-match,authorization\r\n";
    let preflight = |origin: &str| {
        rig.send_request(format!("OPTIONS /a HTTP/1.1\r\nHost: localhost\r\nOrigin: {origin}\r\n{requested}\r\n"))
    };
    let granted = preflight("https://app.example").await;
    assert_eq!(granted.status, 204);
    assert_eq!(granted.header("access-control-allow-origin"), Some("https://app.example"));
    assert_eq!(granted.header("access-control-allow-headers"), Some("if-match,authorization"));
    assert!(granted.header("access-control-allow-methods").unwrap().contains("PUT"));
    let seen = rig.send_request(put("Host: localhost\r\nOrigin: http://localhost:3000\r\n")).await;
    assert_eq!((seen.status, seen.header("access-control-allow-origin")), (200, Some("http://localhost:3000")));
    for foreign in ["https://app.example.evil", "http://app.example", "https://sub.app.example", "null"] {
        let rejected = preflight(foreign).await;
        assert_eq!((rejected.status, rejected.header("access-control-allow-origin")), (204, None), "{foreign}");
        assert!(rejected.header("access-control-allow-methods").is_none(), "{foreign}");
        assert_eq!(rig.send_request(put(&format!("Host: localhost\r\nOrigin: {foreign}\r\n"))).await.status, 403);
    }
}

#[tokio::test]
async fn a_modules_root_redirects_to_a_trailing_slash() {
    let rig = Rig::new(HttpLimits::default()).await;
    rig.node.set_behaviour(super::server_sent_events::reply(200, "page", &[("raftlet-slash", "")]));
    for (target, host, accept, location) in [
        ("/team?a=1", "localhost", "text/html,*/*", Some("team/?a=1")),
        ("/team", "localhost", "text/html", Some("team/")),
        ("/team/", "localhost", "text/html", None),
        ("/team/x", "localhost", "text/html", None),
        ("/team", "localhost", "*/*", None),
        ("/", "team.example", "text/html", None),
    ] {
        let seen = rig.send_request(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nAccept: {accept}\r\n\r\n")).await;
        assert_eq!(
            (seen.header("location"), seen.status),
            (location, if location.is_some() { 307 } else { 200 }),
            "{target}"
        );
    }
}
