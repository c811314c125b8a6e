//! Index maintenance and `raftlet data` on real clusters. The SDK's model test (`wit/src/web/records/model.rs`) covers the
//! algorithm; these tests cover what the host adds: rehearsals, steps, retries, quotas, restores and upgrades.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use raftlet_tests::cluster::Options;
use raftlet_tests::http::Response;
use raftlet_tests::idempotency::retry_json;
use raftlet_tests::{Cluster, failpoints, paths, released, seed, wait};
use serde_json::{Value, json};

/// Writes a version of the module `users`, and returns its path.
fn users(directory: &Path, version: u8) -> String {
    let mut module = fs::read(paths::guest("users")).expect("the module is built");
    let at = memchr::memmem::find(&module, b"index-definition0").expect("it has the marker");
    module[at + 16] = b'0' + version;
    let file = directory.join(format!("users-{version}.wasm"));
    fs::write(&file, module).expect("it can be written");
    file.to_str().expect("text").into()
}

fn start(nodes: u64, options: Options) -> Cluster {
    Cluster::start_with(nodes, Options { module: Some(paths::guest("users")), ..options })
}

fn deploy(cluster: &Cluster, version: u8, more: &[&str]) -> String {
    cluster.cli(&[&["module", "deploy", &users(cluster.directory(), version)], more].concat())
}

fn user(id: u64) -> Value {
    json!({ "id": id, "email": format!("User{id}@example.com"), "name": format!("user {id}") })
}

fn post(cluster: &Cluster, target: &str, body: &Value) -> Response {
    let headers = [("content-type", "application/json")];
    cluster.client(1).request("POST", target, &headers, body.to_string().as_bytes()).expect("a response")
}

fn get(cluster: &Cluster, target: &str) -> Response {
    cluster.client(1).get(target).expect("a response")
}

/// Writes a file, and returns its path.
fn file(cluster: &Cluster, name: &str, content: impl AsRef<[u8]>) -> String {
    let file = cluster.directory().join(name);
    fs::write(&file, content).expect("it can be written");
    file.to_str().expect("text").into()
}

fn import_users(cluster: &Cluster, ids: std::ops::Range<u64>) {
    let lines: String = ids.map(|id| format!("{}\n", user(id))).collect();
    cluster.cli(&["data", "import", &file(cluster, "users.ndjson", lines), "--table", "users"]);
}

/// Waits for the end of the maintenance at `/`, and returns its status.
fn wait_for_maintenance(cluster: &Cluster) -> Value {
    wait::until("the indexes are up to date", wait::LONG, || {
        let status = cluster.client(1).get("/_/status").ok()?.json()["modules"][0]["maintenance"].take();
        assert!(status["failed"].is_null(), "{status}");
        (status.is_null() || status["done"] == true).then_some(status)
    })
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    parts.iter().for_each(|part| assert!(text.contains(part), "no {part:?} in {text}"));
}

#[track_caller]
fn assert_fails(cluster: &Cluster, command: &[&str], parts: &[&str]) {
    let failed = cluster.try_cli(command);
    assert!(!failed.status.success(), "{failed:?}");
    assert_contains(&failed.stderr, parts);
}

/// An export without its header, which has the command number.
fn exported(cluster: &Cluster, at: &str) -> String {
    cluster.cli(&["data", "export", "--at", at]).split_once('\n').expect("a header").1.into()
}

#[test]
fn indexes_change_while_clients_read_and_write_and_the_leader_fails() {
    const USERS: u64 = 12_000;
    let mut cluster = start(3, Options::with_admin());
    import_users(&cluster, 0..USERS);
    post(&cluster, "/users", &json!([{ "id": USERS, "email": "twin", "name": "user 7" }]));
    let changes =
        [r#"index "name" of table "users": add 12001 entries"#, "1 record with a duplicate value (key 12000 as 7)"];
    assert_contains(&deploy(&cluster, 1, &["--dry-run"]), &changes);
    let (nodes, stop, added) = (cluster.addresses(), AtomicBool::new(false), AtomicU64::new(0));
    std::thread::scope(|scope| {
        let _stop = wait::Stop(&stop);
        scope.spawn(|| {
            for id in (USERS + 1..).take_while(|_| !stop.load(Relaxed)) {
                let saved =
                    retry_json(&nodes, id as usize, "POST", "/users", &format!("user-{id}"), &json!([user(id)]));
                assert_eq!(saved.status, 200, "{saved}");
                added.fetch_add(1, Relaxed);
            }
        });
        assert_contains(&deploy(&cluster, 1, &[]), &[r#""name" of table "users": add 12"#, changes[1]]);
        let leader = cluster.leader();
        cluster.kill(leader);
        cluster.restart(leader);
        wait::until("the new index is ready", wait::LONG, || {
            let at_least = USERS + 1 + added.load(Relaxed);
            let [old, new] = ["parity", "name"].map(|index| cluster.client(1).get(&format!("/by/{index}/0")).ok());
            let count =
                |response: Option<Response>| response.filter(Response::is_success).map(|own| own.json()[0].as_u64());
            assert!(old.as_ref().is_none_or(|old| !old.is_problem("index-not-ready")), "{old:?}");
            count(new).map(|count| assert!(count >= Some(at_least), "a partial result: {count:?} of {at_least}"))
        });
    });
    let count = USERS + 1 + added.load(Relaxed);
    wait_for_maintenance(&cluster);
    assert_eq!(get(&cluster, "/by/name/0").json()[0], count);
    assert_eq!(post(&cluster, "/users", &json!([{ "id": 1 << 20, "email": "new", "name": "user 8" }])).status, 409);
    assert_contains(&cluster.cli(&["module", "list"]), &["warning for /: unique index \"name\""]);
    cluster.cli(&["data", "delete", "--table", "users", &USERS.to_string()]);
    assert_eq!(wait_for_maintenance(&cluster), Value::Null, "the warning is gone");

    assert_contains(
        &deploy(&cluster, 2, &[]),
        &[r#""name" of table "users": drop it"#, r#""email" of table "users": add "#],
    );
    wait_for_maintenance(&cluster);
    assert_eq!(get(&cluster, "/by/name/0").json(), json!([0, []]));
    assert_eq!(
        post(&cluster, "/users", &json!([{ "id": 1 << 20, "email": "USER9@example.com", "name": "" }])).status,
        409
    );
    cluster.cli(&["module", "rollback"]);
    wait_for_maintenance(&cluster);
    let counts = ["name", "email"].map(|index| get(&cluster, &format!("/by/{index}/0")).json()[0].clone());
    assert_eq!(counts, [count - 1; 2].map(Value::from));
    assert_eq!(get(&cluster, "/by/parity/5000").json()[1], json!([10_000, 10_002, 10_004]));
    cluster.wait_converged();
}

#[test]
fn index_is_not_used_early_when_only_a_write_during_rehearsal_differs() {
    const USERS: u64 = 10_000;
    let cluster = start(1, Options::with_admin());
    let lines = (0..USERS).map(|id| format!("{}\n", user(id)).to_lowercase()).collect::<String>();
    cluster.cli(&["data", "import", &file(&cluster, "users.ndjson", lines), "--table", "users"]);
    let keys = || get(&cluster, "/_/status").json()["modules"][0]["keys"].as_u64().expect("a number");
    let (before, has_ended) = (keys(), AtomicBool::new(false));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let _ended = wait::Stop(&has_ended);
            deploy(&cluster, 2, &[]);
        });
        wait::until("writes are tracked", wait::LONG, || (keys() > before || has_ended.load(Relaxed)).then_some(()));
        // It is the first in the old index, and the last in the new one.
        let late = json!([{ "id": USERS, "email": "Zed", "name": "" }]);
        assert_eq!(retry_json(&cluster.addresses(), 0, "POST", "/users", "late", &late).status, 200);
    });
    wait::until("the index is ready", wait::LONG, || {
        assert_eq!(get(&cluster, "/by/parity/0").json()[0], USERS + 1);
        let last = Some(get(&cluster, &format!("/by/email/{USERS}"))).filter(Response::is_success)?;
        assert_eq!(last.json(), json!([USERS + 1, [USERS]]));
        Some(())
    });
    let status = wait_for_maintenance(&cluster);
    assert_eq!(keys(), before + 3 + u64::from(!status.is_null()), "no tracked key is left");
}

#[test]
fn requests_wait_for_an_index_that_is_stuck_and_none_is_lost() {
    let cluster = start(1, Options::with_admin());
    import_users(&cluster, 0..3);
    deploy(&cluster, 3, &[]);
    deploy(&cluster, 0, &[]);
    post(&cluster, "/users", &json!([{ "id": 9, "email": "", "name": "long" }]));
    let cause = ["record 9 of table \"users\"", "its entry in the index \"name\" has 80"];
    cluster.cli(&["module", "rollback"]);
    let stopped = || Some(cluster.cli(&["module", "list"])).filter(|list| list.contains("has stopped"));
    assert_contains(&wait::until("maintenance has stopped", wait::LONG, stopped), &cause);

    let tally =
        || cluster.client(1).request("POST", "/tally", &[("idempotency-key", "once")], b"").expect("a response");
    for response in [get(&cluster, "/by/name/0"), tally()] {
        let problem = response.json();
        assert_eq!(
            (response.status, &problem["type"], &problem["outcome"]),
            (503, &json!("/_/problems/index-not-ready"), &json!("rejected"))
        );
        assert!(response.header("retry-after").is_some());
    }
    assert_eq!(get(&cluster, "/by/email/0").json()[0], 4);
    post(&cluster, "/tally/0", &Value::Null);
    let due =
        || serde_json::from_str::<Value>(&cluster.cli(&["schedule", "list", "--json"])).expect("JSON").to_string();
    let first = due();
    wait::until("the scheduled request is postponed", wait::LONG, || (due() != first).then_some(()));
    assert_eq!(get(&cluster, "/tally").body, b"");

    assert_fails(&cluster, &["data", "delete", "--table", "users", "9", "9"], &["partly applied: the keys before 9"]);
    wait::until("the scheduled request has run", wait::LONG, || (get(&cluster, "/tally").body == b"x").then_some(()));
    assert_eq!(tally().body, b"2 3");

    // Only a rollback is let through if it will get stuck.
    deploy(&cluster, 0, &[]);
    deploy(&cluster, 2, &[]);
    post(&cluster, "/users", &json!([{ "id": 9, "email": "", "name": "long" }]));
    assert_contains(&deploy(&cluster, 3, &["--dry-run"]), &cause);
    assert_fails(
        &cluster,
        &["module", "deploy", &users(cluster.directory(), 3)],
        &[&cause[..], &["Nothing has changed"]].concat(),
    );
}

#[test]
fn restore_builds_current_indexes_and_new_index_must_fit_quota() {
    let cluster = start(1, Options::with_admin());
    import_users(&cluster, 0..3_000);
    let backup = file(&cluster, "backup.snapshot", "");
    fs::remove_file(&backup).expect("it exists");
    cluster.cli(&["snapshot", "save", &backup, "--at", "/"]);
    let bytes = get(&cluster, "/_/status").json()["modules"][0]["bytes"].to_string();
    let full = ["--limit", &format!("store_bytes_max={bytes}")];
    assert_fails(
        &cluster,
        &[&["module", "deploy", &users(cluster.directory(), 1)], &full[..]].concat(),
        &["raise store_bytes_max"],
    );
    // A full store doesn't keep other versions from being deployed and checked.
    deploy(&cluster, 4, &full);
    wait_for_maintenance(&cluster);
    let lines = file(&cluster, "more.ndjson", user(5_000).to_string());
    assert_fails(
        &cluster,
        &["data", "import", &lines, "--table", "users"],
        &["exceed its quota", "none of these lines was imported"],
    );

    // A rollback goes ahead although the quota stops it early. It knows all the same which indexes it has to change.
    deploy(&cluster, 1, &["--limit", "store_bytes_max=0"]);
    deploy(&cluster, 2, &[]);
    wait_for_maintenance(&cluster);
    cluster.cli(&[&["module", "deploy", &users(cluster.directory(), 1)], &full[..]].concat());
    wait::until("the quota stops it", wait::LONG, || {
        cluster.cli(&["module", "list"]).contains("has stopped").then_some(())
    });
    assert_eq!(
        ["email", "name", "parity"].map(|index| get(&cluster, &format!("/by/{index}/0")).status),
        [503, 503, 200]
    );

    deploy(&cluster, 1, &["--limit", "store_bytes_max=0", "--limit", "key_bytes_max=8KiB"]);
    wait_for_maintenance(&cluster);
    let long = |bytes| post(&cluster, "/users", &json!([{ "id": 1, "email": "x".repeat(bytes), "name": "" }])).status;
    assert_eq!([long(5_000), long(9_000)], [200, 422]);
    assert_contains(
        &cluster.cli(&["module", "restore", &backup]),
        &[r#"index "name" of table "users": add 3000 entries"#],
    );
    wait_for_maintenance(&cluster);
    assert_eq!(get(&cluster, "/by/name/2999").json(), json!([3_000, [999]]));
}

#[test]
fn the_upgrade_to_level_4_repairs_the_indexes() {
    let options = Options { module: Some(paths::guest("users")), ..Options::with_admin() };
    let mut cluster = Cluster::prepare(1, options);
    cluster.set_env(1, "FAILPOINTS", failpoints::LEVEL_3);
    cluster.restart_all();
    post(&cluster, "/users", &json!([user(1), user(2)]));
    assert_contains(&deploy(&cluster, 1, &["--dry-run"]), &["below feature level 4"]);
    deploy(&cluster, 1, &[]);
    assert_eq!(get(&cluster, "/by/name/0").json()[0], 0, "release 0.3.0 would compute the same");
    assert_eq!(
        serde_json::from_str::<Value>(&cluster.cli(&["data", "get", "--table", "users", "2"])).expect("JSON"),
        user(2)
    );
    assert_fails(&cluster, &["data", "delete", "--table", "users", "2"], &["raftlet cluster upgrade"]);
    cluster.cli(&["cluster", "upgrade"]);
    wait_for_maintenance(&cluster);
    assert_eq!(get(&cluster, "/by/name/0").json(), json!([2, [1, 2]]));
}

#[test]
fn an_export_imports_into_an_empty_module_with_the_same_result() {
    let (cluster, mut rng) = (start(1, Options::with_admin()), seed::rng("data"));
    let mut lines = String::new();
    for id in 0..1_500_u64 {
        let mut text = || {
            (0..rng.usize(..4))
                .map(|_| {
                    rng.choice(['\0', '\u{1}', '\n', '"', '\\', 'a', ' ', 'ä', '\u{85}', '\u{10ffff}']).expect("one")
                })
                .collect::<String>()
        };
        let (name, shop, key) = (text(), text(), text());
        let (article, euros) = (rng.i128(..), f64::from(rng.i32(..)) / 7.0);
        let value: String = (0..id % 5).map(|_| format!("{:02x}", rng.u8(..))).collect();
        let line = match id % 4 {
            0 => json!({ "table": "users", "record": { "id": u64::MAX - id, "email": id.to_string(), "name": name } })
                .to_string(),
            1 => format!(
                r#"{{"table":"prices","record":{{"shop":{},"article":{article},"euros":{euros:?}}}}}"#,
                json!(shop)
            ),
            2 => json!({ "key": { "hex": format!("{:02x}{:02x}", id % 255, id / 255) }, "value": { "hex": value } })
                .to_string(),
            _ => format!(
                r#"{{"key":{},"json":{}}}"#,
                json!(key),
                ["null", "1e999", "{\"n\": 18446744073709551617}", "\"\""][id as usize / 4 % 4]
            ),
        };
        lines += &(line + "\n");
    }
    assert_contains(
        &cluster.cli(&["data", "import", &file(&cluster, "first.ndjson", lines)]),
        &["imported 1500 items"],
    );
    post(&cluster, "/users", &json!([user(1)]));
    let number = |at: &str| post(&cluster, &format!("{at}/tally/86400000"), &Value::Null).json().as_u64();
    let (last_number, export) = (number(""), file(&cluster, "export.ndjson", ""));
    cluster.cli(&["data", "export", &export]);
    let text = fs::read_to_string(&export).expect("it was written");
    assert_contains(
        &text,
        &[r#"{"table":"users","key":1,"record":{"id":1,"#, r#""scheduled":"POST /tally""#, "18446744073709551617"],
    );

    // As it is, and as Windows tools save it.
    let windows = format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"));
    let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (at, content) in [("/same", text.as_bytes()), ("/crlf", windows.as_bytes()), ("/utf16", &utf16)] {
        deploy(&cluster, 0, &["--at", at]);
        cluster.cli(&["data", "import", &file(&cluster, "copy.ndjson", content), "--at", at]);
        assert!(exported(&cluster, at) == exported(&cluster, "/"), "{at} differs");
        for target in ["/by/email/100", "/by/parity/0", "/prices"] {
            assert_eq!(get(&cluster, &format!("{at}{target}")).body, get(&cluster, target).body, "{at}{target}");
        }
        assert!(number(at) > last_number);
    }

    // Each key can be typed as the list shows it.
    let listed = cluster.cli(&["data", "list", "--json", "--limit", "0"]);
    let escape =
        |char: char| if char.is_control() && char > ' ' { format!("\\u{:04x}", u32::from(char)) } else { char.into() };
    let escaped: String = text.chars().map(escape).collect();
    assert!(listed.lines().eq(escaped.lines().skip(1).take(text.lines().count() - 3)));
    for line in listed.lines().filter(|line| line.contains("\"prices\"")).step_by(100) {
        let key = line.split_once("\"key\":").and_then(|(_, rest)| rest.split_once(",\"record\"")).expect("a key").0;
        assert_eq!(cluster.cli(&["data", "get", "--table", "prices", key, "--json"]), line);
    }
    assert_contains(
        &cluster.cli(&["data", "list", "--table", "users", "--limit", "1"]),
        &["users", r#" 1 "#, "User1@example.com"],
    );
    let first =
        file(&cluster, "listed.ndjson", cluster.cli(&["data", "list", "--table", "users", "--prefix", "1", "--json"]));
    assert_contains(&cluster.cli(&["data", "import", &first, "--table", "users"]), &["imported 1 item"]);
    assert_fails(&cluster, &["data", "get", "--table", "user", "1"], &["has no table \"user\"; its tables: ", "users"]);
    assert_fails(&cluster, &["data", "get", "--table", "users", "ann"], &["an integer (u64)"]);
    assert_fails(&cluster, &["data", "list", "--at", "/nowhere"], &["/same"]);
}

#[test]
fn an_import_with_bad_lines_names_them_and_changes_nothing() {
    let cluster = start(1, Options::with_admin());
    import_users(&cluster, 0..2);
    let before = exported(&cluster, "/");
    let record = |record: Value| json!({ "table": "users", "record": record }).to_string();
    let bad = [
        ("{\"key\": ".to_owned(), "expected one JSON object per line"),
        ("[]".into(), "expected one JSON object per line"),
        (record(json!({ "id": "one" })), "not a valid record of table \"users\": invalid type"),
        (
            record(json!({ "id": 9_000, "email": "User1@example.com", "name": "" })),
            "record 1 has the same value in the unique index",
        ),
        (
            record(json!({ "id": 9_001, "email": "User5@example.com", "name": "" })),
            "record 5 has the same value in the unique index",
        ),
        (json!({ "table": "users", "key": 3, "record": user(4) }).to_string(), "its fields give it the key 4"),
        (
            json!({ "table": "users", "key": 9_999, "delete": true }).to_string(),
            "record 9999 of table \"users\" doesn't exist",
        ),
        (json!({ "table": "user", "record": user(4) }).to_string(), "no table \"user\"; its tables: "),
        (
            json!({ "table": "prices", "record": { "shop": "", "article": 1, "euros": null } }).to_string(),
            "null in place of a float",
        ),
        (
            json!({ "raftlet_export": 1, "module": "users", "schema": 1, "next_command": 1_u64 << 52 }).to_string(),
            "ahead of this cluster's",
        ),
        (json!({ "key": "a", "vaule": "b" }).to_string(), "exactly one of"),
        (json!({ "key": "a", "value": "b", "ttl": 1 }).to_string(), "unexpected member \"ttl\""),
        (json!({ "key": "k".repeat(5_000), "value": "" }).to_string(), "the key has 5000 bytes"),
        (json!({ "key": { "hex": "ffffffffffffffff05" }, "value": "" }).to_string(), "reserved"),
        (json!({ "scheduled": "a", "time_ms": 1, "method": "GET", "path": "/" }).to_string(), "must be a POST"),
        (json!({ "raftlet_export": 1, "module": "users", "schema": 2 }).to_string(), "an import runs no migration"),
    ];
    let good: String = (2..2_002).map(|id| record(user(id)) + "\n").collect();
    let lines = good + &bad.iter().map(|(line, _)| format!("{line}\n")).collect::<String>();
    let failed = cluster.try_cli(&["data", "import", &file(&cluster, "bad.ndjson", lines)]);
    let errors: Vec<&str> = failed.stderr.lines().collect();
    for (at, (_, reason)) in bad.iter().enumerate() {
        assert_contains(errors[at], &[&format!("line {}: ", 2_001 + at), reason]);
    }
    assert_contains(errors[bad.len()], &["none of these lines was imported"]);
    let export = cluster.cli(&["data", "export"]);
    let cut = file(&cluster, "cut.ndjson", export.rsplit_once('\n').expect("lines").0);
    assert_fails(&cluster, &["data", "import", &cut], &["incomplete"]);
    assert_contains(
        &cluster.cli(&["data", "import", &file(&cluster, "new.ndjson", record(user(7))), "--dry-run"]),
        &["1 item would be"],
    );
    assert!(!failed.status.success() && exported(&cluster, "/") == before);
}

#[test]
fn the_records_of_a_module_built_with_a_released_sdk_can_be_read_copied_and_deleted() {
    let cluster = Cluster::start_with(1, Options::with_admin());
    let backup = released::directory("0.3.0").join("module.snapshot");
    cluster.cli(&["module", "restore", backup.to_str().expect("text"), "--at", "/old"]);
    assert_contains(&cluster.cli(&["data", "get", "--at", "/old", "--table", "orders", "2"]), &["teapot"]);
    assert_contains(
        &cluster.cli(&["data", "list", "--at", "/old", "--table", "customers", "--prefix", "an"]),
        &[" ann "],
    );
    cluster.cli(&["data", "delete", "--at", "/old", "--table", "orders", "1"]);
    let teas = get(&cluster, "/old/items/tea").json();
    assert_eq!(
        teas.as_array().map(|teas| teas.iter().map(|tea| &tea["id"]).collect()),
        Some(vec![&json!(4), &json!(2)])
    );
    let text = cluster.cli(&["data", "export", "--at", "/old"]);
    let edited = file(&cluster, "edited.ndjson", text.replace("\"item\":\"teapot\"", "\"item\":\"cup\""));
    assert_fails(&cluster, &["data", "import", &edited, "--at", "/old"], &["whose indexes the module can't update"]);
    assert_fails(
        &cluster,
        &["data", "import", &file(&cluster, "kv.ndjson", r#"{"key":"kb","value":""}"#)],
        &["internal format"],
    );
    let export = file(&cluster, "old.ndjson", text);
    cluster.cli(&["data", "import", &export, "--at", "/old"]);
    cluster.cli(&["module", "deploy", paths::guest("shop").to_str().expect("text"), "--at", "/new"]);
    cluster.cli(&["data", "import", &export, "--at", "/new"]);
    assert_eq!(get(&cluster, "/new/items/tea").json(), teas);
    let export = file(&cluster, "new.ndjson", cluster.cli(&["data", "export", "--at", "/new"]));
    assert_fails(&cluster, &["data", "import", &export, "--at", "/old"], &["Rust SDK 0.4.0"]);
}
