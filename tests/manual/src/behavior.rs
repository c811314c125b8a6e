//! Runs the manual's example services. `test/behavior.test.js` does the same for their JavaScript versions.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use raftlet_machine::crypto::{self, Hash};
use raftlet_machine::guest::{Answer, KeyRange, Machine, TestHost};
use raftlet_machine::{Method, Request};
use serde_json::{Value, json};

use crate::manual::services::*;

/// Sends a body that isn't JSON.
fn send(host: &mut TestHost<impl Machine>, method: Method, path: &str, body: impl Into<Vec<u8>>) -> Answer {
    Answer(host.send(Request::new(method, path).with_body(body)))
}

fn host_with_setting<M: Machine>(name: &str, value: &str) -> TestHost<M> {
    let mut host = TestHost::default();
    host.settings.insert(name.into(), value.into());
    host
}

fn from_hex(text: &str) -> Vec<u8> {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

#[test]
fn routes_read_and_write_notes() {
    let mut host = TestHost::<handlers::define_routes::Service>::default();
    assert_eq!(host.call("GET /notes/a", ()).status(), 404);
    assert_eq!(send(&mut host, Method::Put, "/notes/a", "milk").status(), 204);
    assert_eq!(host.call("GET /notes/a", ()).text(), "milk");
    assert_eq!(host.call("POST /exists", ["a", "b"]).json(), json!([true, false]));

    let mut host = TestHost::<handlers::imports_from_axum::Service>::default();
    assert_eq!(host.with_header("accept-language", "de-CH").call("GET /", ()).text(), "<h1>Hallo</h1>");
}

#[test]
fn an_error_rolls_back_and_is_a_problem_document() {
    let mut host = TestHost::<handlers::error_handling::Service>::default();
    assert_eq!(send(&mut host, Method::Post, "/vouchers/a", "many").status(), 400);
    assert_eq!(send(&mut host, Method::Post, "/vouchers/a", "5").text(), "redeemed 5");
    let problem = json!({ "detail": "this voucher was already redeemed", "status": 409, "title": "Conflict" });
    assert_eq!(send(&mut host, Method::Post, "/vouchers/a", "5").json(), problem);
}

#[test]
fn middleware_rejects_writes_and_adds_a_header() {
    let mut host = host_with_setting::<handlers::middleware::Service>("READ_ONLY", "yes");
    assert_eq!(host.call("POST /ping", ()).status(), 403);
    assert_eq!(host.call("GET /ping", ()).header("x-content-type-options"), Some("nosniff"));
    host.settings.clear();
    assert_eq!(host.call("POST /ping", ()).text(), "pong");
}

#[test]
fn records_are_indexed_paginated_and_imported() {
    let order = |id: &str, customer: &str, seat: u32| json!({ "id": id, "customer": customer, "seat": seat });
    let (a, b, c) = (order("a", "ann", 1), order("b", "bob", 2), order("c", "ann", 30));
    let mut host = TestHost::<records::store_and_load_data::Service>::default();
    assert_eq!(host.call("POST /orders", &a).status(), 201);
    assert_eq!(host.call("POST /orders", order("x", "eve", 1)).status(), 409);
    let groups = json!([[b, c], [order("d", "eve", 4), order("e", "eve", 2)]]);
    assert_eq!(host.call("POST /import", groups).json(), json!([true, false]));
    assert_eq!(host.call("GET /orders/d", ()).status(), 404);
    assert_eq!(host.call("GET /report", ()).json(), json!([3, 2, c, [a, b]]));
    assert_eq!(host.call("GET /customers/ann/orders?limit=1", ()).json(), json!({ "items": [a], "next": "6100" }));
    assert_eq!(host.call("DELETE /orders/a", ()).json(), a);
    let rest = host.call("GET /customers/ann/orders?limit=1&after=6100", ()).json();
    assert_eq!(rest, json!({ "items": [c], "next": null }));
}

#[test]
fn a_stale_etag_is_rejected() {
    let mut host = TestHost::<records::conditional_requests::Service>::default();
    let etag = host.call("PUT /document", "one").header("etag").unwrap().to_owned();
    assert_eq!(host.with_header("if-none-match", &*etag).call("GET /document", ()).status(), 304);
    assert_eq!(host.with_header("if-match", &*etag).call("PUT /document", "two").status(), 200);
    assert_eq!(host.with_header("if-match", etag).call("PUT /document", "three").status(), 412);
}

#[test]
fn only_an_unconfirmed_seat_expires() {
    let mut host = TestHost::<scheduled_requests::schedule_and_cancel_a_request::Service>::default();
    let statuses = ["POST /seats/1", "POST /seats/2", "PUT /seats/1", "POST /seats/2/expire"];
    assert_eq!(statuses.map(|line| host.call(line, ()).status()), [200, 200, 200, 403]);
    host.advance(Duration::from_secs(120));
    let statuses = ["POST /seats/1", "PUT /seats/2", "POST /seats/2"];
    assert_eq!(statuses.map(|line| host.call(line, ()).status()), [409, 409, 200]);
}

#[test]
fn a_read_triggers_a_write() {
    let mut host = TestHost::<scheduled_requests::trigger_a_write_from_a_read::Service>::default();
    host.advance(Duration::from_secs(5));
    assert_eq!([(); 2].map(|()| host.call("GET /page", ()).text()), ["never", "5000"]);
}

#[test]
fn a_feed_continues_at_its_cursor() {
    let mut host = TestHost::<subscriptions::feeds::Service>::default();
    send(&mut host, Method::Post, "/events", "one");
    let cursor = host.call("GET /events", ()).header("raftlet-follow").unwrap().to_owned();
    let next = format!("GET /events?{cursor}");
    assert_eq!(host.call(&next, ()).header("raftlet-follow"), Some(&*cursor));
    send(&mut host, Method::Post, "/events", "two");
    assert_eq!(host.call(&next, ()).json(), json!([{ "id": 2, "text": "two" }]));
}

#[test]
fn a_sale_announces_its_end() {
    let mut host = TestHost::<subscriptions::control_when_subscribers_are_updated::Service>::default();
    host.call("POST /sale", ());
    let open = host.call("GET /sale", ());
    assert_eq!((open.json(), open.header("raftlet-changes-at")), (json!(true), Some("60000")));
    host.advance(Duration::from_secs(60));
    assert_eq!(host.call("GET /sale", ()).json(), false);
}

#[test]
fn a_blocking_request_ends_with_the_result() {
    let mut host = TestHost::<subscriptions::blocking_requests::Service>::default();
    for line in ["POST /jobs/7/wait", "GET /jobs/7/wait?waiting"] {
        let waiting = host.call(line, ());
        assert_eq!((waiting.status(), waiting.header("raftlet-follow")), (204, Some("waiting")));
    }
    send(&mut host, Method::Put, "/jobs/7", "done");
    let done = host.call("GET /jobs/7/wait?waiting", ());
    assert_eq!((&*done.text(), done.header("raftlet-follow")), ("done", Some("")));
}

#[test]
fn grpc_methods_take_and_return_messages() {
    let mut host = TestHost::<grpc_websocket::grpc::Service>::default();
    let number = |value: u64| prost::Message::encode_to_vec(&value);
    assert_eq!(send(&mut host, Method::Post, "/counter.Counter/Add", number(5)).0.body, number(5));
    let overflow = send(&mut host, Method::Post, "/counter.Counter/Add", number(u64::MAX));
    assert_eq!(overflow.header("grpc-status"), Some("11"));
    assert_eq!(send(&mut host, Method::Post, "/counter.Counter/Watch", "").header("raftlet-follow"), Some("after=5"));
}

#[test]
fn a_hook_redacts_the_body() {
    let mut host = TestHost::<hooks::replace_the_body::Service>::default();
    assert_eq!(send(&mut host, Method::Put, "/card", "4242424242421234").text(), "saved the card ending in 1234");
    assert_eq!(send(&mut host, Method::Put, "/card", "12").status(), 400);
}

#[test]
fn a_hook_accepts_only_valid_jwts() {
    let mut host = host_with_setting::<hooks::replace_headers_verify_a_jwt::Service>("JWT_SECRET", "key");
    let mut me = |key: &str, audience: &str, expires: u64| {
        let parts = [json!({ "alg": "HS256" }), json!({ "sub": "ann", "aud": audience, "exp": expires })];
        let signed = parts.map(|part: Value| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = URL_SAFE_NO_PAD.encode(crypto::hmac(Hash::Sha256, key.as_bytes(), signed.as_bytes()));
        host.with_header("authorization", format!("Bearer {signed}.{signature}")).call("GET /api/me", ())
    };
    assert_eq!(me("key", "shop", 60).text(), "ann");
    assert_eq!([me("other", "shop", 60), me("key", "other", 60), me("key", "shop", 0)].map(|me| me.status()), [401; 3]);
}

#[test]
fn only_staff_can_refund() {
    let mut host = TestHost::<authentication::api_tokens_and_groups::Service>::default();
    assert_eq!(host.call("POST /refunds", ()).status(), 401);
    host.caller = Some("eve".into());
    assert_eq!(host.call("POST /refunds", ()).status(), 403);
    assert_eq!(host.with_header("raftlet-groups", "staff").call("POST /refunds", ()).text(), "refunded by eve");
}

#[test]
fn sessions_end_with_logout_and_with_the_account() {
    let mut host = TestHost::<authentication::passwords_and_sessions::Service>::default();
    let ann = json!({ "name": "ann", "password": "correct horse" });
    assert_eq!(host.call("POST /signup", &ann).status(), 201);
    host.browser("ann").call("POST /login", &ann);
    assert_eq!(host.browser("ann").call("GET /me", ()).text(), "ann");
    host.browser("ann").call("POST /logout", ());
    assert_eq!(host.browser("ann").call("GET /me", ()).status(), 401);
    let bearer = format!("Bearer {}", host.call("POST /token", &ann).json()["access_token"].as_str().unwrap());
    let mut status = |line| host.with_header("authorization", &*bearer).call(line, ()).status();
    assert_eq!([status("GET /me"), status("DELETE /me"), status("GET /me")], [200, 200, 401]);
}

#[test]
fn the_sixth_reset_is_rate_limited() {
    let mut host = TestHost::<authentication::rate_limiting::Service>::default();
    assert_eq!([(); 6].map(|()| host.call("POST /resets/ann", ()).status()), [202, 202, 202, 202, 202, 429]);
}

#[test]
fn a_webhook_is_verified_and_deduplicated() {
    let mut host = host_with_setting::<authentication::webhooks::Service>("STRIPE_SECRET", "whsec_key");
    let tag = crypto::hmac(Hash::Sha256, b"whsec_key", br#"0.{"id":"a"}"#);
    let signature = format!("t=0,v1={}", tag.iter().map(|byte| format!("{byte:02x}")).collect::<String>());
    let mut post = |id| host.with_header("stripe-signature", &*signature).call("POST /stripe", json!({ "id": id }));
    assert_eq!([post("a").text(), post("a").text()], ["new", "duplicate"]);
    assert_eq!(post("b").status(), 401);
}

#[test]
fn invitations_are_random_and_signed() {
    let mut host = TestHost::<cryptography::random_numbers_and_signing_keys::Service>::default();
    let [first, second] = [(); 2].map(|()| host.call("POST /invitations", ()).text());
    assert_ne!(first, second);
    assert_eq!(host.call(&format!("GET {first}"), ()).json(), true);
    assert_eq!(host.call(&format!("GET {}", first.replace("invitations/", "invitations/0")), ()).json(), false);
}

#[test]
fn an_ed25519_signature_is_verified() {
    // RFC 8032, section 7.1, test 1.
    let key = from_hex("d75a980182b10ab7d54bfed3c964073a0ee172f3daa62325af021a68f707511a");
    let signature = from_hex(
        "e5564300c360ac729086e2cc806e828a84877f1eb8e5d974d873e06522490155\
         5fb8821590a33bacc61e39701cf9b46bd25bf5f0595bbe24655141438e7a100b",
    );
    assert!(cryptography::hashes_hmac_and_signatures::is_signed_by(&key, b"", &signature));
    assert!(!cryptography::hashes_hmac_and_signatures::is_signed_by(&key, b"other", &signature));
}

#[test]
fn settings_and_the_quota_reach_handlers() {
    let mut host = host_with_setting::<configuration::settings::Service>("CURRENCY", "USD");
    assert_eq!(host.call("GET /currency", ()).text(), "USD");
    for (usage, status) in [("90/100", 200), ("91/100", 507)] {
        let mut host = host_with_setting::<configuration::resource_limits::Service>("raftlet:room", usage);
        assert_eq!(send(&mut host, Method::Put, "/files/a", "text").status(), status);
    }
}

#[test]
fn a_panic_is_a_500_with_its_message() {
    let mut host = TestHost::<debugging::write_log_messages::Service>::default();
    assert_eq!(host.call("POST /share/4", ()).text(), "30");
    let failed = host.call("POST /share/0", ());
    assert!(failed.status() == 500 && failed.text().contains("divide by zero"), "{}", failed.text());
}

#[test]
fn migrations_rewrite_all_records_in_both_directions() {
    // More than one step.
    const COUNT: usize = 1_001;
    fn stored(host: &TestHost<impl Machine>, field: &str) -> Vec<Value> {
        let entries = host.store().scan(&KeyRange::all(), u32::MAX, u32::MAX);
        entries.iter().map(|entry| serde_json::from_slice::<Value>(&entry.value).unwrap()[field].take()).collect()
    }
    let mut old = TestHost::<deployment::roll_back_a_schema_change::Service>::default();
    for number in 0..COUNT {
        old.call("POST /products", json!({ "name": number.to_string(), "euros": 3 }));
    }
    let new = old.upgrade::<deployment::migrate_the_schema::Service>().unwrap();
    assert_eq!(stored(&new, "cents"), [300; COUNT]);
    let old = new.upgrade::<deployment::roll_back_a_schema_change::Service>().unwrap();
    assert_eq!(stored(&old, "euros"), [3; COUNT]);
}

#[test]
fn the_low_level_counter_counts() {
    let mut host = TestHost::<low_level_api::the_machine_trait::Counter>::default();
    host.call("POST /counter/a", ());
    host.call("POST /counter/a", ());
    assert_eq!(host.call("GET /counter/a", ()).text(), "2\n");
}

#[test]
fn an_account_in_sql_logs_in_and_its_session_opens_no_later_one() {
    let mut host = TestHost::<sql::accounts_and_sessions::Service>::default();
    let database = raftlet_machine::sql::Sql::new(host.store());
    database.execute("create table users (id integer primary key, name text unique, password text)", ()).unwrap();
    let ann = json!({ "name": "ann", "password": "correct horse" });
    assert_eq!(["POST /signup", "POST /signup"].map(|line| host.call(line, &ann).status()), [201, 409]);
    let login = host.call("POST /login", &ann).0;
    let cookie = &login.headers.iter().find(|header| header.name == "set-cookie").unwrap().value;
    let me = Request::new(Method::Get, "/me").with_header("cookie", cookie.clone());
    assert_eq!(host.send(me.clone()).body, b"ann");
    database.execute("delete from users", ()).unwrap();
    assert_eq!((host.call("POST /signup", &ann).status(), host.send(me).status), (201, 401));
}
