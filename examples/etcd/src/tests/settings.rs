//! Reports of invalid settings.

use raftlet_machine::guest::SettingsReport;

use super::*;

/// Responds with the errors and warnings about the settings that the request's body names.
struct Checker;

impl Machine for Checker {
    const NAME: &'static str = "checker";
    const VERSION: &'static str = "1";

    fn apply(ctx: &Context, request: &ArchivedRequest, _: &mut Store) -> Reply {
        let names: Vec<&str> = str::from_utf8(request.body()).unwrap().lines().collect();
        let SettingsReport { errors, warnings } = Etcd::<Plain>::check_settings(ctx, &names);
        Reply::json(serde_json::json!([errors, warnings]).to_string())
    }

    fn query(_: &Context, _: &ArchivedRequest, _: &StoreView) -> Reply {
        Reply::status(204)
    }
}

fn report(settings: &[(&str, &str)]) -> [Vec<String>; 2] {
    let (mut host, mut checker) = (Host::default(), TestHost::<Checker>::default());
    host.settings.extend(settings.iter().map(|(name, value)| ((*name).into(), (*value).into())));
    put(&mut host, "a", "the module keeps working", 0);
    checker.settings = host.settings;
    let names: Vec<&str> = settings.iter().map(|(name, _)| *name).chain(["REMOVED"]).collect();
    serde_json::from_slice(&checker.send(Request::new(Method::Post, "/").with_body(names.join("\n"))).body).unwrap()
}

#[test]
fn an_unknown_name_is_a_warning() {
    let [errors, warnings] = report(&[("AUTO_COMPACTION_RETENSION", "1h")]);
    assert!(errors.is_empty() && warnings[0].contains("valid settings: AUTO_COMPACTION_MODE, "), "{warnings:?}");
}

#[test]
fn each_invalid_value_is_an_error() {
    for (name, value, expected) in [
        ("AUTO_COMPACTION_RETENTION", "banana", "1h30m"),
        ("AUTO_COMPACTION_RETENTION", "1d", "1h30m"),
        ("AUTO_COMPACTION_MODE", "daily", "periodic or revision"),
        ("AUTO_COMPACTION_MODE", "revision", "needs AUTO_COMPACTION_RETENTION"),
        ("MAX_REQUEST_BYTES", "2MB", "2MiB"),
        ("MAX_REQUEST_BYTES", "1024", "at least 1536KiB"),
        ("WATCH_PROGRESS_NOTIFY_SECONDS", "5s", "without a unit"),
    ] {
        let [problems, _] = report(&[(name, value)]);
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
    assert_eq!(report(&valid).concat(), [""; 0]);
}
