//! Compaction by itself.

use std::time::Duration;

use raftlet_machine::guest::KeyRange;

use super::*;
use crate::retention::Retention;

const MINUTE: Duration = Duration::from_secs(60);

/// The oldest revision that can be read.
fn oldest(host: &mut Host) -> i64 {
    let past = |revision| pb::RangeRequest { key: "a".into(), revision, ..Default::default() };
    let is_readable =
        |revision: &i64| call::<pb::RangeResponse>(host, "/etcdserverpb.KV/Range", &past(*revision)).is_ok();
    (1..).find(is_readable).unwrap()
}

/// Writes once a minute, and returns the last revision.
fn write_for(host: &mut Host, minutes: u32) -> i64 {
    let write = |_| {
        host.advance(MINUTE);
        put(host, "a", "1", 0)
    };
    (0..minutes).map(write).last().unwrap()
}

#[test]
fn default_retention_is_one_hour() {
    let mut host = Host::default();
    write_for(&mut host, 59);
    assert_eq!(oldest(&mut host), 1);
    let revision = write_for(&mut host, 300);
    let retained = revision - oldest(&mut host);
    assert!((60..=72).contains(&retained), "{retained} minutes");
    let history = host.store().scan(&KeyRange::prefix(b"h"), 1_000, 1 << 20);
    assert!(history.len() <= 73, "{} versions", history.len());
}

#[test]
fn idle_store_is_compacted_once_more_and_checks_stop() {
    let mut host = Host::default();
    let revision = write_for(&mut host, 100);
    host.advance(3 * 60 * MINUTE);
    assert_eq!(oldest(&mut host), revision);
    let commands = host.context.first_command;
    host.advance(1_000 * 60 * MINUTE);
    assert_eq!(host.context.first_command, commands, "nothing is scheduled any more");
    write_for(&mut host, 200);
    assert!(oldest(&mut host) > revision);
}

#[test]
fn retention_settings_parse_as_in_etcd() {
    let hour = 3_600_000;
    for (mode, retention, expected) in [
        (None, "0", Some(Retention::All)),
        (None, "5", Some(Retention::Ms(5 * hour))),
        (None, "30m", Some(Retention::Ms(hour / 2))),
        (Some("periodic"), "1h30m", Some(Retention::Ms(3 * hour / 2))),
        (None, "1.5h", Some(Retention::Ms(3 * hour / 2))),
        (None, "500ms", Some(Retention::Ms(500))),
        (None, "0s", Some(Retention::All)),
        (Some("revision"), "1000", Some(Retention::Revisions(1_000))),
        (Some("revision"), "0", Some(Retention::All)),
        (Some("revision"), "1h", None),
        (Some("weekly"), "1", None),
        (None, "-5", None),
        (None, "h", None),
        (None, "5 h", None),
        (None, "soon", None),
    ] {
        assert_eq!(Retention::read(mode, retention).ok(), expected, "{mode:?} {retention}");
    }
}

#[test]
fn configured_retention_applies() {
    for (mode, retention, expected) in
        [("periodic", "10m", 10..=12), ("periodic", "0", 600..=600), ("revision", "50", 50..=55), ("x", "1", 60..=72)]
    {
        let mut host = Host::default();
        host.settings.insert("AUTO_COMPACTION_MODE".into(), mode.into());
        host.settings.insert("AUTO_COMPACTION_RETENTION".into(), retention.into());
        let revision = write_for(&mut host, 600);
        let retained = revision - oldest(&mut host);
        assert!(expected.contains(&retained), "{mode} {retention}: {retained}");
    }
}

#[test]
fn stores_of_older_builds_retain_all_until_configured() {
    let mut host = host_from_older_build([1, -1, 0, 0, 0]);
    write_for(&mut host, 300);
    assert_eq!(oldest(&mut host), 1);
    host.settings.insert("AUTO_COMPACTION_RETENTION".into(), "1h".into());
    write_for(&mut host, 100);
    assert!(oldest(&mut host) > 1);
}
