//! Modules get no cluster token and no proof of a session, however the headers are spelled.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use raftlet_contract::Method;

use super::bulk::{ARCHIVE, archive, post, request};
use super::*;

pub(super) fn signature(module: &str, name: &str) -> u128 {
    let secret = Secret([0; 32]).derive(&[module.as_bytes(), name.as_bytes()]);
    u128::from_be_bytes(*secret.0.first_chunk().unwrap())
}

/// A session that this module has signed under this name.
fn session(module: &str, name: &str, id: u128) -> String {
    format!("{id:032x}{:032x}", signature(module, &format!("{name}/{id:032x}")))
}

fn seen(headers: &[Header]) -> Vec<String> {
    let requested = ["cookie", "authorization", "x-asked", "raftlet-session"];
    let requested = headers.iter().filter(|header| requested.contains(&header.name.as_str()));
    requested.map(|Header { name, value }| format!("{name}: {}", String::from_utf8_lossy(value))).collect()
}

/// The headers that the module receives for this one. They must be the same in a single request and in a batch.
async fn forwarded(rig: &Rig, name: &str, value: &[u8]) -> Vec<String> {
    let head = b"POST /team/x HTTP/1.1\r\nHost: localhost\r\nraftlet-session: 7\r\nContent-Length: 0\r\n";
    rig.send_request([head, name.as_bytes(), b": ", value, b"\r\n\r\n"].concat()).await;
    let single = seen(&rig.node.last_request().0.headers);

    let mut command = request(Method::Post, "/team/x", b"");
    command.headers.push(Header { name: name.into(), value: value.into() });
    assert_eq!(rig.send_request(post("", ARCHIVE, &archive(vec![command]))).await.status, 200);
    let batches = rig.node.batches.lock();
    let batch = Batch::access(&batches.last().unwrap().0).unwrap();
    assert_eq!(seen(&batch.commands[0].to_request().headers), single, "{} in a batch", value.escape_ascii());
    single
}

#[tokio::test]
async fn module_gets_session_id_without_signature() {
    let rig = Rig::new(HttpLimits::default()).await;
    let (own, forged) = (session("/team", "session", 7), format!("session={:064x}", 7));
    let named = |id: u128| format!("raftlet-session: {id:032x}");
    for (cookies, expected) in [
        (format!("session={own}"), vec![named(7)]),
        (format!("a=1; session={own}; b=2,3"), vec!["cookie: a=1; b=2,3".into(), named(7)]),
        (format!("a=ä; session={own}"), vec!["cookie: a=ä".into(), named(7)]),
        (format!("a=1, session={own}; b=2"), vec!["cookie: b=2".into()]),
        (format!("sid={}", session("/team", "sid", 6)), vec![named(6)]),
        // It is another module's, and nobody here may use it there.
        (format!("session={}; session={own}", session("/", "session", 8)), vec![named(7)]),
        (format!("other={own}"), vec![]),
        (forged.clone(), vec![format!("cookie: {forged}")]),
        ("theme=dark;".into(), vec!["cookie: theme=dark;".into()]),
    ] {
        assert_eq!(forwarded(&rig, "cookie", cookies.as_bytes()).await, expected, "{cookies}");
    }
    for (value, expected) in [
        (format!("Bearer rlsess_{}", session("/team", "bearer", 7)), vec![named(7)]),
        (format!("bearer  rlsess_{}", session("/team", "bearer", 7)), vec![named(7)]),
        (format!("Bearer rlsess_{}", session("/", "bearer", 7)), vec![]),
        (format!("Bearer rlsess_{own}"), vec![]),
        ("Bearer ey.own.jwt".into(), vec!["authorization: Bearer ey.own.jwt".into()]),
        ("Basic YW5uOndvcmQ=".into(), vec!["authorization: Basic YW5uOndvcmQ=".into()]),
    ] {
        assert_eq!(forwarded(&rig, "authorization", value.as_bytes()).await, expected, "{value}");
    }
}

#[tokio::test]
async fn no_credential_survives_a_malformed_header() {
    let rig = Rig::new(HttpLimits::default()).await;
    let (cookie, bearer) = (session("/team", "__Host-session", 7), session("/team", "bearer", 7));
    let token = "9c".repeat(32);
    let noise: [&[u8]; 12] =
        [b";", b"; ", b",", b" ", b"\t", b"\"", b"=", b"\xff", "ä".as_bytes(), b"x=1", b"%20", b"Bearer "];
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut noise = || -> Vec<u8> {
            (0..random.usize(..4)).flat_map(|_| noise[random.usize(..noise.len())]).copied().collect()
        };
        let (name, label, secret) = match seed % 6 {
            0..3 => ("cookie", "__Host-session=", &cookie),
            3 => ("authorization", "rlsess_", &bearer),
            4 => ("x-asked", "raftlet_", &token),
            _ => ("cookie", "raftlet_", &token),
        };
        let between = if seed % 6 == 0 { noise() } else { Vec::new() };
        let value = [&noise(), label.as_bytes(), &between, secret.as_bytes(), &noise()].concat();
        let seen = forwarded(&rig, name, value.trim_ascii()).await.concat();
        assert!(!seen.contains(&secret[32..]), "seed {seed}: {seen}");
    }
}

#[tokio::test]
async fn a_cluster_token_is_removed_in_any_scheme() {
    let rig = Rig::new(HttpLimits::default()).await;
    let basic = |pair: &str| format!("Basic {}", STANDARD.encode(pair));
    for (value, is_kept) in [
        ("Bearer raftlet_short".to_owned(), false),
        ("raftlet_short".into(), false),
        ("Token\traftlet_short".into(), false),
        (basic("ann:raftlet_1"), false),
        (basic("raftlet_12:"), false),
        (basic("ann:word"), true),
        ("Bearer my-raftlet_1".into(), true),
    ] {
        let mut headers = vec![header("authorization", &value)];
        crate::auth::credentials::strip(&mut headers, "/team/x", &*rig.node);
        assert_eq!(headers.len(), usize::from(is_kept), "{value}");
    }
}
