//! The built-in endpoints under `/_/`.

use super::*;

async fn get(rig: &Rig, path: &str) -> RawResponse {
    rig.send_request(format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")).await
}

#[tokio::test]
async fn health_ready_and_metrics() {
    let rig = Rig::new(HttpLimits::default()).await;
    assert_eq!(get(&rig, "/_/health").await.body, b"ok\n");
    assert_eq!(get(&rig, "/_/ready").await.status, 200);
    *rig.node.ready.lock() = Err("no leader is known".into());
    let reply = get(&rig, "/_/ready").await;
    assert_eq!((reply.status, reply.header("retry-after")), (503, Some("1")));
    assert_eq!(reply.outcome(), "rejected");
    assert!(String::from_utf8_lossy(&reply.body).contains("no leader is known"));
    let metrics = get(&rig, "/_/metrics").await;
    assert_eq!(metrics.body, b"# EOF\n");
    assert!(metrics.header("content-type").unwrap().starts_with("application/openmetrics-text"));
    assert_eq!(rig.metrics.requests("host", 200).get(), 3);
    assert_eq!(rig.metrics.requests("host", 500).get(), 1);
}

#[tokio::test]
async fn status_has_documented_json_fields() {
    let rig = Rig::new(HttpLimits::default()).await;
    let reply = get(&rig, "/_/status?pretty").await;
    assert_eq!(reply.header("content-type"), Some("application/json"));
    let status: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!(status["node_id"], 1);
    assert_eq!(status["role"], "leader");
    assert_eq!(status["leader_id"], 1);
    assert_eq!(status["term"], 7);
    assert_eq!(status["last_log_index"], 42);
    assert_eq!(status["applied_index"], 42);
    assert!(status.as_object().unwrap().contains_key("snapshot_index"));
    let module = &status["modules"][0];
    assert_eq!((&module["path"], &module["name"], &module["keys"]), (&"/".into(), &"kv".into(), &0.into()));
    assert!(["window_ms", "keys_max"].iter().all(|name| module["idempotency"][name].is_number()), "{module}");
    assert_eq!(status["state_digest"], "cd");
    let brief: serde_json::Value = serde_json::from_slice(&get(&rig, "/_/status?modules=false").await.body).unwrap();
    assert_eq!((&brief["modules"], &brief["term"]), (&serde_json::json!([]), &status["term"]));
    assert_eq!(status["members"][0]["role"], "voter");
}

#[tokio::test]
async fn openapi_document_lists_only_existing_endpoints() {
    let rig = Rig::new(HttpLimits::default()).await;
    let reply = get(&rig, "/_/openapi.json").await;
    let document: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
    assert_eq!((&document["openapi"], reply.header("content-type")), (&"3.1.0".into(), Some("application/json")));
    for (path, operations) in document["paths"].as_object().unwrap() {
        let status = get(&rig, path).await.status;
        assert_eq!(status, if operations["get"].is_object() { 200 } else { 405 }, "{path}");
    }
}

#[tokio::test]
async fn unknown_built_in_paths_and_methods_are_rejected() {
    let rig = Rig::new(HttpLimits::default()).await;
    for path in ["/_/nothing", "/_/health/", "/_//health"] {
        let reply = get(&rig, path).await;
        assert_eq!((reply.status, reply.outcome().as_str()), (404, "rejected"), "{path}");
    }
    for (method, status) in [("DELETE", 405), ("OPTIONS", 204)] {
        let reply = rig.send_request(format!("{method} /_/status HTTP/1.1\r\nHost: localhost\r\n\r\n")).await;
        assert_eq!((reply.status, reply.header("allow")), (status, Some("GET, HEAD")));
    }
    // What the module names, or else everything.
    for (path, allow) in [("/seats", "GET, HEAD, POST"), ("/other", "GET, HEAD, POST, PUT, PATCH, DELETE")] {
        let reply = rig.send_request(format!("OPTIONS {path} HTTP/1.1\r\nHost: localhost\r\n\r\n")).await;
        assert_eq!((reply.status, reply.header("allow")), (204, Some(allow)));
    }
    assert!(rig.node.seen.lock().is_empty());
    for path in ["/_", "/__/health", "/%5F/health", "/_x/"] {
        assert_eq!(get(&rig, path).await.status, 200, "{path} is the module's");
        assert_eq!(rig.node.last_request().0.path, path);
    }
}

#[tokio::test]
async fn status_page_is_served_and_streams_updates() {
    let rig = Rig::new(HttpLimits::default()).await;
    let page = get(&rig, "/_/").await;
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/html; charset=utf-8")));
    assert!(page.header("content-security-policy").unwrap().starts_with("default-src 'none'"));
    assert_eq!(get(&rig, "/_/overview").await.body, b"[0]");
    let mut client = rig.client().await;
    client.send("GET /_/overview HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n").await;
    client.until("data: [0]\n\n").await;
    get(&rig, "/a").await;
    client.until("data: [1]\n\n").await;
}

#[tokio::test]
async fn generated_client_is_served_under_module_path() {
    let rig = Rig::new(HttpLimits::default()).await;
    let page = get(&rig, "/team/_/client.js").await;
    assert_eq!((page.status, page.header("content-type")), (200, Some("text/javascript; charset=utf-8")));
    assert!(String::from_utf8_lossy(&page.body).contains("export class TeamA {"));
    let by_name = rig.send_request("GET /_/client.js HTTP/1.1\r\nHost: team.example\r\n\r\n").await;
    assert_eq!(by_name.body, page.body);
    let tag = page.header("etag").expect("a tag");
    for (known, status) in [(format!("\"other\", W/{tag}"), 304), ("\"other\"".into(), 200)] {
        let head = format!("GET /team/_/client.js HTTP/1.1\r\nHost: localhost\r\nIf-None-Match: {known}\r\n\r\n");
        let again = rig.send_request(head).await;
        assert_eq!((again.status, again.header("etag")), (status, Some(tag)));
    }
    assert!(rig.node.seen.lock().is_empty());
    // This one names no routes, and that path is nobody else's.
    assert_eq!(get(&rig, "/_/client.js").await.status, 404);
    for path in ["/team/client.js", "/team/a/_/client.js", "/a/_/client.js"] {
        assert_eq!(get(&rig, path).await.status, 200);
        assert_eq!(rig.node.last_request().0.path, path, "it is the module's");
    }
}
