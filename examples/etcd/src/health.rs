//! etcd's health probes: `/health`, `/livez` and `/readyz`. They need no token.

use std::borrow::Cow;

use raftlet_machine::guest::{Context, StoreView};
use raftlet_machine::{ArchivedRequest, ELECTING, Reply, WITHOUT_LEADER};

use crate::cluster;
use crate::errors;
use crate::history::Meta;
use crate::proto::pb::AlarmType;

pub const PATHS: &[&str] = &[
    "/health",
    "/livez",
    "/livez/serializable_read",
    "/readyz",
    "/readyz/data_corruption",
    "/readyz/serializable_read",
    "/readyz/linearizable_read",
    "/readyz/non_learner",
];

const LINEARIZABLE: &str = "linearizable_read";
const LIVE: &[&str] = &["serializable_read"];
const READY: &[&str] = &["data_corruption", "serializable_read", LINEARIZABLE, "non_learner"];

const TEXT: &str = "text/plain; charset=utf-8";

pub fn is_probe(path: &str) -> bool {
    ["/health", "/livez", "/readyz"].iter().any(|root| path.starts_with(root))
}

pub fn response(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
    let meta = Meta::load(store);
    if !PATHS.contains(&request.path()) {
        return text(404, "404 page not found\n");
    }
    let excluded: Vec<&str> = request.query.split('&').filter_map(|pair| pair.strip_prefix("exclude=")).collect();
    let checks: Vec<&str> = match request.path() {
        "/health" => return health(ctx, request, &meta, &excluded),
        "/livez" => LIVE.iter().copied().filter(|name| !excluded.contains(name)).collect(),
        "/readyz" => READY.iter().copied().filter(|name| !excluded.contains(name)).collect(),
        path => path.rsplit('/').take(1).collect(),
    };
    let is_electing = request.header(WITHOUT_LEADER) == Some(ELECTING.as_bytes());
    if is_electing && checks.contains(&LINEARIZABLE) {
        return Reply::status(503).with_header(WITHOUT_LEADER, "true");
    }
    let (mut output, mut status) = (String::new(), 200);
    for name in checks {
        if let Some(reason) = failure(request, &meta, name) {
            output += &format!("[-]{name} failed: {reason}\n");
            status = 503;
        } else {
            output += &format!("[+]{name} ok\n");
        }
    }
    let output = match status {
        200 if request.parameter("verbose").is_none() => "ok\n".into(),
        200 => output + "ok\n",
        _ => output + "\n",
    };
    text(status, output)
}

fn text(status: u16, text: impl Into<Vec<u8>>) -> Reply {
    Reply::status(status).with_header("x-content-type-options", "nosniff").with_body(TEXT, text)
}

/// What a check finds.
fn failure(request: &ArchivedRequest, meta: &Meta, name: &str) -> Option<Cow<'static, str>> {
    let fail_if = |condition: bool, reason: &'static str| condition.then_some(reason.into());
    match name {
        "data_corruption" => fail_if(meta.has(AlarmType::Corrupt), "alarm activated: CORRUPT"),
        "non_learner" => fail_if(cluster::is_learner(request), "not supported for learner"),
        LINEARIZABLE if meta.importing => Some(errors::IMPORTING.text),
        LINEARIZABLE => request.header(WITHOUT_LEADER).map(|_| errors::LEADERLESS.text),
        // This node reads what it has.
        _ => None,
    }
}

fn health(ctx: &Context, request: &ArchivedRequest, meta: &Meta, excluded: &[&str]) -> Reply {
    let is_included = |name| !excluded.contains(&name);
    let needs_leader = request.parameter("serializable") != Some(Ok(b"true".to_vec()));
    let reason = if is_included("NOSPACE") && meta.ensure_space(ctx).is_err() {
        "ALARM NOSPACE".into()
    } else if is_included("CORRUPT") && meta.has(AlarmType::Corrupt) {
        "ALARM CORRUPT".into()
    } else if needs_leader && request.header(WITHOUT_LEADER).is_some() {
        "RAFT NO LEADER".into()
    } else if meta.importing {
        format!("RANGE ERROR:{}", errors::IMPORTING.text)
    } else {
        return Reply::status(200).with_body(TEXT, r#"{"health":"true","reason":""}"#);
    };
    text(503, format!("{{\"health\":\"false\",\"reason\":\"{reason}\"}}\n"))
}
