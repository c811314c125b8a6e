//! Probes and alarms. What is expected here etcd 3.7.4 has answered, but for the order of its checks, which changes each time.

use raftlet_machine::CLUSTER;

use super::*;

fn probe(host: &mut Host, path: &str, leader: Option<&str>) -> (u16, String) {
    let mut request = Request::new(Method::Get, path);
    if let Some(reason) = leader {
        request = request.with_header(WITHOUT_LEADER, reason);
    }
    let reply = host.send(request);
    if header(&reply, WITHOUT_LEADER).is_some() {
        return (reply.status, "waits".into());
    }
    assert_eq!(reply.content_type, "text/plain; charset=utf-8", "{path}");
    (reply.status, String::from_utf8(reply.body).unwrap())
}

fn alarm(host: &mut Host, action: pb::AlarmAction, alarm: pb::AlarmType) -> Vec<pb::AlarmMember> {
    let request = pb::AlarmRequest { action: action.into(), member_id: 2, alarm: alarm.into() };
    call::<pb::AlarmResponse>(host, "/etcdserverpb.Maintenance/Alarm", &request).unwrap().alarms
}

const HEALTHY: &str = r#"{"health":"true","reason":""}"#;
const ALL_READY: &str =
    "[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\n[+]non_learner ok\nok\n";

#[test]
fn probe_responses_match_etcd() {
    let mut host = Host::default();
    for (path, body) in [
        ("/health", HEALTHY),
        ("/health?serializable=true", HEALTHY),
        ("/health?exclude=NOSPACE&verbose", HEALTHY),
        ("/livez", "ok\n"),
        ("/livez?verbose", "[+]serializable_read ok\nok\n"),
        ("/livez?exclude=serializable_read&verbose", "ok\n"),
        ("/livez/serializable_read?verbose", "[+]serializable_read ok\nok\n"),
        ("/readyz", "ok\n"),
        ("/readyz?verbose", ALL_READY),
        ("/readyz/linearizable_read", "ok\n"),
        ("/readyz/non_learner?verbose=", "[+]non_learner ok\nok\n"),
    ] {
        assert_eq!(probe(&mut host, path, None), (200, body.into()), "{path}");
    }
    for path in ["/livez/linearizable_read", "/readyz/", "/health/"] {
        assert_eq!(probe(&mut host, path, None), (404, "404 page not found\n".into()), "{path}");
    }
}

#[test]
fn alarms_fail_probes_unless_excluded() {
    let mut host = Host::default();
    let no_space = "{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n";
    let corrupt = "{\"health\":\"false\",\"reason\":\"ALARM CORRUPT\"}\n";
    alarm(&mut host, pb::AlarmAction::Activate, pb::AlarmType::Nospace);
    for (path, status, body) in [
        ("/health", 503, no_space),
        ("/health?serializable=true", 503, no_space),
        ("/health?exclude=NOSPACE", 200, HEALTHY),
        ("/readyz", 200, "ok\n"),
    ] {
        assert_eq!(probe(&mut host, path, None), (status, body.into()), "{path}");
    }
    alarm(&mut host, pb::AlarmAction::Activate, pb::AlarmType::Corrupt);
    let failed = "[-]data_corruption failed: alarm activated: CORRUPT\n\n";
    let unready = "[-]data_corruption failed: alarm activated: CORRUPT\n[+]serializable_read ok\n\
        [+]linearizable_read ok\n[+]non_learner ok\n\n";
    for (path, status, body) in [
        ("/health?exclude=NOSPACE", 503, corrupt),
        ("/health?exclude=CORRUPT", 503, no_space),
        ("/health?exclude=NOSPACE&exclude=CORRUPT", 200, HEALTHY),
        ("/livez", 200, "ok\n"),
        ("/readyz", 503, unready),
        ("/readyz?exclude=data_corruption", 200, "ok\n"),
        ("/readyz/data_corruption?exclude=data_corruption", 503, failed),
        ("/readyz/serializable_read", 200, "ok\n"),
    ] {
        assert_eq!(probe(&mut host, path, None), (status, body.into()), "{path}");
    }
}

#[test]
fn leaderless_node_is_live_but_not_ready() {
    let mut host = Host::default();
    let no_leader = "{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n";
    let failed = "[-]linearizable_read failed: etcdserver: no leader\n\n";
    for (path, electing, later) in [
        ("/health", (503, no_leader), (503, no_leader)),
        ("/health?serializable=true", (200, HEALTHY), (200, HEALTHY)),
        ("/livez", (200, "ok\n"), (200, "ok\n")),
        ("/readyz?exclude=linearizable_read", (200, "ok\n"), (200, "ok\n")),
        ("/readyz/linearizable_read", (503, "waits"), (503, failed)),
    ] {
        let expected = |(status, body): (u16, &str)| (status, body.to_owned());
        assert_eq!(probe(&mut host, path, Some(ELECTING)), expected(electing), "{path}");
        assert_eq!(probe(&mut host, path, Some("true")), expected(later), "{path}");
    }
}

#[test]
fn importing_module_is_live_but_not_ready() {
    let mut host = host_from_older_build([1, -1, 0, 0, 1 << 7]);
    let reason = "etcdserver: not ready: another etcd's data is moving in";
    let health = format!("{{\"health\":\"false\",\"reason\":\"RANGE ERROR:{reason}\"}}\n");
    for (path, status, body) in [
        ("/livez", 200, "ok\n".to_owned()),
        ("/readyz?exclude=linearizable_read", 200, "ok\n".into()),
        ("/readyz/linearizable_read", 503, format!("[-]linearizable_read failed: {reason}\n\n")),
        ("/health", 503, health),
    ] {
        assert_eq!(probe(&mut host, path, None), (status, body), "{path}");
    }
}

#[test]
fn a_learner_is_not_ready() {
    let mut host = Host::default();
    let mut call = |path: &str, node: u32| {
        let members = r#"[{"id":1,"learner":false},{"id":2,"learner":true}]"#;
        let info = format!(r#"{{"members":{members},"node":{node},"leader":1,"index":5,"store_bytes":9}}"#);
        let request = Request::new(Method::Get, path).with_header(CLUSTER, info);
        String::from_utf8(host.send(request).body).unwrap()
    };
    assert_eq!(call("/readyz/non_learner", 1), "ok\n");
    assert_eq!(call("/readyz/non_learner", 2), "[-]non_learner failed: not supported for learner\n\n");
}

/// Only what makes room is possible, and nobody has to lift the alarm.
#[test]
fn full_store_raises_nospace_alarm_until_space_is_freed() {
    let mut host = Host::default();
    put(&mut host, "a", "1", 0);
    host.settings.insert("raftlet:room".into(), "95/100".into());
    let another = pb::PutRequest { key: "b".into(), ..Default::default() };
    let error = call::<pb::PutResponse>(&mut host, "/etcdserverpb.KV/Put", &another).unwrap_err();
    assert_eq!(error, "etcdserver: mvcc: database space exceeded");
    let alarms = alarm(&mut host, pb::AlarmAction::Get, pb::AlarmType::None);
    assert_eq!(alarms, [pb::AlarmMember { member_id: 0, alarm: pb::AlarmType::Nospace.into() }]);
    assert_eq!(probe(&mut host, "/health", None).0, 503);
    let status: pb::StatusResponse = call(&mut host, "/etcdserverpb.Maintenance/Status", &pb::Empty {}).unwrap();
    assert_eq!((status.errors.last().unwrap().as_str(), status.db_size_quota), ("alarm:NOSPACE", 100));

    let delete = pb::DeleteRangeRequest { key: "a".into(), ..Default::default() };
    let _: pb::DeleteRangeResponse = call(&mut host, "/etcdserverpb.KV/DeleteRange", &delete).unwrap();
    assert_eq!(alarm(&mut host, pb::AlarmAction::Deactivate, pb::AlarmType::Nospace), [], "it isn't theirs to lift");
    host.settings.insert("raftlet:room".into(), "50/100".into());
    assert_eq!(alarm(&mut host, pb::AlarmAction::Get, pb::AlarmType::None), []);
    assert_eq!(probe(&mut host, "/health", None).0, 200);
    put(&mut host, "b", "1", 0);
}
