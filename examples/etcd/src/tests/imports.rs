//! Another etcd's data, which moves in.

use std::time::Duration;

use raftlet_machine::OPERATOR;
use raftlet_machine::guest::KeyRange;

use super::snapshots::{bucket, delete, snapshot};
use super::*;
use crate::proto::pb::ImportStep;

fn import(host: &mut Host, step: ImportStep, rest: pb::ImportRequest) -> Result<pb::ImportResponse, String> {
    let request = request("/raftlet.Import/Take", &pb::ImportRequest { step: step.into(), ..rest });
    read(&host.send(request.with_header(OPERATOR, "true")))
}

fn step(host: &mut Host, step: ImportStep) -> pb::ImportResponse {
    import(host, step, pb::ImportRequest::default()).unwrap()
}

fn change(revision: i64, key: &str, lease: i64) -> pb::ImportChange {
    let (key, value) = (key.into(), revision.to_string().into());
    let kv = pb::KeyValue { key, value, create_revision: revision, mod_revision: revision, version: 1, lease };
    pb::ImportChange { kv: Some(kv), deleted: false, sub: 0 }
}

fn changes(changes: &[pb::ImportChange]) -> pb::ImportRequest {
    pb::ImportRequest { changes: changes.to_vec(), ..Default::default() }
}

/// What a tool reads in an etcd's file.
fn request_of(file: &[u8]) -> pb::ImportRequest {
    let number = |bytes: &[u8]| i64::from_be_bytes(bytes[..8].try_into().unwrap());
    let change = |(revision_key, value): &(Vec<u8>, Vec<u8>)| {
        let kv = pb::KeyValue { mod_revision: number(revision_key), ..pb::KeyValue::decode(&**value).unwrap() };
        pb::ImportChange { kv: Some(kv), deleted: revision_key.len() > 17, sub: number(&revision_key[9..]) }
    };
    let all = |name: &str| bucket(file, name).into_iter().map(|(_, value)| value);
    let auth = pb::ImportAuth {
        enabled: bucket(file, "auth")[0].1 == [1],
        revision: number(&bucket(file, "auth")[1].1) as u64,
        users: all("authUsers").map(|user| pb::User::decode(&*user).unwrap()).collect(),
        roles: all("authRoles").map(|role| pb::Role::decode(&*role).unwrap()).collect(),
    };
    let alarm = |(alarm, _): &(Vec<u8>, Vec<u8>)| pb::AlarmMember::decode(&**alarm).unwrap();
    pb::ImportRequest {
        changes: bucket(file, "key").iter().map(change).collect(),
        leases: all("lease").map(|lease| pb::ImportLease::decode(&*lease).unwrap()).collect(),
        compacted: bucket(file, "meta")
            .iter()
            .find(|(key, _)| key == b"scheduledCompactRev")
            .map_or(0, |x| number(&x.1)),
        auth: Some(auth),
        alarms: bucket(file, "alarm").iter().map(alarm).collect(),
        ..Default::default()
    }
}

fn table(host: &Host, table: &[u8]) -> Vec<(Vec<u8>, Vec<u8>)> {
    let entries = host.store().scan(&KeyRange::prefix(table), u32::MAX, u32::MAX);
    entries.into_iter().map(|entry| (entry.key, entry.value)).collect()
}

#[test]
fn import_reproduces_all_data() {
    let mut host = users::with_users();
    host.caller = Some("root".into());
    for id in [1, 2] {
        let _: pb::LeaseGrantResponse =
            call(&mut host, "/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 600, id }).unwrap();
    }
    for number in 0..100 {
        put(&mut host, &(number % 30).to_string(), "x", number % 3);
    }
    delete(&mut host, "1", "2");
    put(&mut host, "11", "again", 0);
    let raise = Request::new(Method::Post, "/v3/maintenance/alarm");
    assert_eq!(host.send(raise.with_body(r#"{"action":"ACTIVATE","memberID":2,"alarm":"NOSPACE"}"#)).status, 200);
    for compacted in [0, 50] {
        if compacted > 0 {
            let compact = pb::CompactionRequest { revision: compacted, physical: false };
            let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
        }
        let file = snapshot(&mut host);
        let mut other = Host::default();
        import(&mut other, ImportStep::Begin, request_of(&file)).unwrap();
        step(&mut other, ImportStep::Open);
        for name in [b"h", b"k", b"t", b"a", b"u", b"r", b"n"] {
            assert_eq!(table(&host, name), table(&other, name), "{}", name.escape_ascii());
        }
        let token = users::authenticate(&mut other, "root");
        assert_eq!(
            users::put_with(&mut other, "token", &token),
            Err("etcdserver: mvcc: database space exceeded".into())
        );
        host.advance(Duration::from_secs(100));
        other.advance(Duration::from_secs(1));
        assert_eq!(table(&host, b"h"), table(&other, b"h"), "compacted alike");
    }
}

#[test]
fn import_rejects_gaps_and_ignores_duplicates() {
    let mut host = Host::default();
    let take = |host: &mut Host, all: &[pb::ImportChange]| import(host, ImportStep::Take, changes(all));
    assert!(take(&mut host, &[change(2, "a", 0)]).unwrap_err().contains("no import has begun"));
    assert!(!step(&mut host, ImportStep::Take).importing);
    assert!(step(&mut host, ImportStep::Begin).importing);
    let first = [change(2, "a", 0), change(3, "b", 0)];
    for _ in 0..2 {
        assert_eq!(take(&mut host, &first).unwrap().revision, 3, "once more does no harm");
    }
    let second_half = pb::ImportChange { sub: 1, ..change(3, "c", 0) };
    assert_eq!(take(&mut host, &[second_half]).unwrap().revision, 3);
    let error = take(&mut host, &[change(5, "d", 0)]).unwrap_err();
    assert_eq!(error, "etcdserver: revision 5 can't follow 3: changes are missing");
    let compacted = pb::ImportRequest { compacted: 9, ..changes(&[change(5, "d", 0), change(10, "e", 0)]) };
    assert_eq!(import(&mut host, ImportStep::Take, compacted).unwrap().revision, 10);
    assert!(take(&mut host, &[change(12, "f", 0)]).is_err());
    let newest = pb::ImportRequest { revision: 20, ..Default::default() };
    assert_eq!(import(&mut host, ImportStep::Take, newest).unwrap().revision, 20);
    assert!(take(&mut host, &[change(19, "f", 0)]).is_err(), "it isn't there, and can't come any more");
    let long = "x".repeat(5_000);
    assert!(take(&mut host, &[change(21, &long, 0)]).unwrap_err().contains("5000 bytes"));
    assert!(!step(&mut host, ImportStep::Open).importing);
    assert!(!step(&mut host, ImportStep::Open).importing);
    assert_eq!(put(&mut host, "g", "", 0), 21);
}

#[test]
fn leases_get_full_ttl_when_import_completes() {
    let mut host = Host::default();
    let leases = [1, 2].map(|id| pb::ImportLease { id, ttl: 10 }).to_vec();
    let all = pb::ImportRequest { leases, ..changes(&[change(2, "a", 1), change(3, "b", 2)]) };
    import(&mut host, ImportStep::Begin, all).unwrap();
    host.advance(Duration::from_secs(100));
    let ended = pb::ImportRequest { leases: vec![pb::ImportLease { id: 2, ttl: 0 }], ..Default::default() };
    import(&mut host, ImportStep::Take, ended).unwrap();
    step(&mut host, ImportStep::Open);
    host.advance(Duration::from_secs(9));
    assert_eq!(get(&mut host, "a"), Some("2".into()));
    host.advance(Duration::from_secs(2));
    assert_eq!((get(&mut host, "a"), get(&mut host, "b")), (None, Some("3".into())));
}

#[test]
fn import_deletes_previous_state() {
    let mut host = Host::default();
    let _: pb::LeaseGrantResponse =
        call(&mut host, "/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { ttl: 10, id: 1 }).unwrap();
    for number in 0..7_000 {
        put(&mut host, &number.to_string(), "x", 0);
    }
    assert!(import(&mut host, ImportStep::Begin, changes(&[])).unwrap_err().contains("there are keys or users"));
    delete(&mut host, "0", "a");
    let compact = pb::CompactionRequest { revision: 7_000, physical: false };
    let _: pb::PlainResponse = call(&mut host, "/etcdserverpb.KV/Compact", &compact).unwrap();
    let new = changes(&[change(2, "a", 0), change(3, "a", 0)]);
    assert!(import(&mut host, ImportStep::Begin, new.clone()).unwrap().again, "that is much to delete");
    assert!(import(&mut host, ImportStep::Take, new.clone()).is_err());
    assert!(import(&mut host, ImportStep::Open, changes(&[])).is_err());
    let begun = import(&mut host, ImportStep::Begin, new).unwrap();
    assert_eq!((begun.revision, begun.importing, begun.again), (3, true, false));
    let error = call::<pb::RangeResponse>(&mut host, "/etcdserverpb.KV/Range", &pb::RangeRequest::default());
    assert!(error.unwrap_err().contains("is moving in"));
    // Neither the compaction nor the lease goes on.
    host.advance(Duration::from_secs(100));
    assert_eq!(table(&host, b"").len(), 5, "two changes, the key, `m`, and that the store is new");
    let given_up = step(&mut host, ImportStep::GiveUp);
    assert_eq!((given_up.revision, given_up.importing), (1, false));
    assert_eq!(table(&host, b"").len(), 2);
    assert_eq!(put(&mut host, "a", "", 0), 2);
    assert_eq!(step(&mut host, ImportStep::GiveUp).revision, 2, "there is nothing to give up");
}

#[test]
fn only_operators_import() {
    let mut host = Host::default();
    let error = call::<pb::ImportResponse>(&mut host, "/raftlet.Import/Take", &pb::ImportRequest::default());
    assert_eq!(error, Err("etcdserver: permission denied".into()));
}

#[test]
fn a_backup_of_an_unfinished_import_reuses_no_revision() {
    for last_step in [ImportStep::Open, ImportStep::GiveUp] {
        let mut host = Host::default();
        host.context.time_ms = 1_800_000_000_000;
        step(&mut host, ImportStep::Begin);
        import(&mut host, ImportStep::Take, changes(&[change(2, "a", 0)])).unwrap();
        let backup = host.backup();
        assert_eq!(step(&mut host, ImportStep::Open).revision, 2);
        let seen = (0..5).map(|_| put(&mut host, "a", "lost", 0)).max().unwrap();

        host.restore(&backup);
        let resumed = import(&mut host, ImportStep::Take, changes(&[change(3, "b", 0)])).unwrap();
        assert!(resumed.importing && resumed.revision == 3);
        assert!(step(&mut host, last_step).revision > seen);
        assert_eq!(get(&mut host, "a").as_deref(), (last_step == ImportStep::Open).then_some("2"));
        assert!(put(&mut host, "a", "new", 0) > seen);
    }
}
