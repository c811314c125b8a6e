//! Reports of invalid settings.

use raftlet_machine::OPERATOR;

use super::*;
use crate::settings::CHECK_PATH;

fn problems(settings: &[(&str, &str)]) -> Vec<String> {
    let mut host = Host::default();
    host.settings.extend(settings.iter().map(|(name, value)| ((*name).into(), (*value).into())));
    let names: Vec<&str> = settings.iter().map(|(name, _)| *name).chain(["REMOVED"]).collect();
    let request = Request::new(Method::Post, CHECK_PATH).with_body(names.join("\n"));
    assert_eq!(host.send(request.clone()).status, 403, "only operators can see settings");
    put(&mut host, "a", "the module keeps working", 0);
    serde_json::from_slice(&host.send(request.with_header(OPERATOR, "true")).body).unwrap()
}

#[test]
fn each_ignored_setting_is_reported() {
    for (name, value, expected) in [
        ("AUTO_COMPACTION_RETENTION", "banana", "1h30m"),
        ("AUTO_COMPACTION_RETENSION", "1h", "valid settings: AUTO_COMPACTION_MODE, "),
        ("AUTO_COMPACTION_MODE", "daily", "periodic or revision"),
        ("AUTO_COMPACTION_MODE", "revision", "needs AUTO_COMPACTION_RETENTION"),
        ("MAX_REQUEST_BYTES", "2MB", "2MiB"),
        ("MAX_REQUEST_BYTES", "1024", "at least 1536KiB"),
        ("WATCH_PROGRESS_NOTIFY_SECONDS", "5s", "without a unit"),
    ] {
        let problems = problems(&[(name, value)]);
        assert!(matches!(&problems[..], [one] if one.contains(name) && one.contains(expected)), "{problems:?}");
    }
}

#[test]
fn valid_settings_are_not_reported() {
    let valid = [
        ("AUTO_COMPACTION_MODE", "revision"),
        ("AUTO_COMPACTION_RETENTION", "1000"),
        ("MAX_REQUEST_BYTES", "1536KiB"),
        ("TOKEN_SECRET", "s3cret"),
        ("WATCH_PROGRESS_NOTIFY_SECONDS", "5"),
    ];
    assert_eq!(problems(&valid), [""; 0]);
}
