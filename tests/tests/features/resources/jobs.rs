//! Operators' heavy work, and single requests that are too costly to repeat twenty times.

use raftlet_tests::released;

use super::*;

#[test]
fn endless_work_stops_with_its_client_or_its_token_and_blocks_no_other_tenant() {
    let fixture = Fixture::start();
    for at in ["/t", "/t/db"] {
        fixture.operate(&format!("POST /_/modules?at={at}&fuel_per_batch=1000000000000000"), b"");
    }
    let migration = |line| rows::admin(line).header("raftlet-settings", r#"{"SPIN":"1"}"#).body(module("bulky2"));
    let query = rows::admin("POST /_/sql?at=/t/db")
        .body("with c as (select 1 union all select 1 from c) select count(*) from c");
    for request in [migration("POST /_/modules?at=/t"), migration("POST /_/modules?at=/t&dry_run=true"), query] {
        for revokes in [false, true] {
            let (token, mut client, before) =
                (fixture.token("/t"), Client::new(fixture.admin), fixture.cluster.usage(1).cpu);
            client.send(&[request.head(&token).as_bytes(), &request.body].concat()).expect("it is sent");
            wait::until("it runs", wait::LONG, || {
                (fixture.cluster.usage(1).cpu > before + Duration::from_millis(400)).then_some(())
            });
            fixture.check_neighbor();
            let token = if revokes {
                fixture.operate("DELETE /_/tokens/tenant", b"");
                assert_eq!(client.receive(false).expect("a response").status, 401, "{}", request.line);
                fixture.token("/t")
            } else {
                drop(client);
                token
            };
            // These need the tenant's turns.
            fixture.send(&token, "POST /_/sql?at=/t/db", b"select 1");
            assert_eq!(fixture.send(&token, "POST /_/modules?at=/t", b"").json()["module"]["schema"], "bulky".len());
            fixture.operate("DELETE /_/tokens/tenant", b"");
        }
    }
}

#[test]
fn the_upload_of_a_failed_deployment_is_discarded() {
    let (fixture, mut large) = (Fixture::start(), module("bulky2"));
    // A custom section of 2 MiB.
    large.extend([0, 0x80, 0x80, 0x80, 1].into_iter().chain(vec![0; 2 * MIB]));
    let headers =
        [("authorization", &*format!("Bearer {}", fixture.operator)), ("raftlet-settings", r#"{"ERROR":"1"}"#)];
    let response =
        Client::new(fixture.admin).request("POST", "/_/modules?at=/t", &headers, &large).expect("a response");
    assert_eq!(response.json()["cause"], "migration", "{response}");
    // With a large upload in the state, a backup is written apart from the node's snapshots.
    wait::until("the upload is discarded", wait::LONG, || {
        let name = fixture.operate("POST /_/snapshot", b"").json()["name"].take();
        fixture.cluster.data(1).join("snapshots").join(name.as_str()?).exists().then_some(())
    });
}

#[test]
fn a_backup_does_not_set_its_own_limits() {
    let fixture = Fixture::start();
    fixture.operate("POST /_/modules?at=/roomy", &rows::described(250_000));
    fixture.operate("POST /_/modules?at=/t&fuel_frame=200000", b"");
    let (backup, token) =
        (fixture.operate("GET /_/snapshot?at=/roomy", b"").body, format!("Bearer {}", fixture.token("/t")));
    let response =
        Client::new(fixture.admin).request("POST", "/_/modules/restore?at=/t", &[("authorization", &token)], &backup);
    assert!(response.expect("a response").to_string().contains("fuel_frame"));
}

#[test]
fn rewrites_and_the_responses_of_a_batch_take_little_memory() {
    let fixture = Fixture::start();
    let (pid, token) = (fixture.cluster.pid(1), format!("Bearer {}", fixture.operator));
    let idle = memory(pid);
    assert!(peak_memory(pid, || drop(fixture.operate("POST /t/rewrite/1000", b""))) < idle + (64 << 20));
    fixture.operate("POST /_/modules?at=/t&fuel_per_batch=100000000000", b"");
    let lines = "{\"method\":\"POST\",\"path\":\"/t/body/8000000\"}\n".repeat(100);
    let peak = peak_memory(pid, || {
        let response = fixture.cluster.client(1).request(
            "POST",
            "/_/batch",
            &[("authorization", &token), ("content-type", "application/x-ndjson")],
            lines.as_bytes(),
        );
        assert!(memchr::memmem::find(&response.expect("a response").body, b"batch-budget").is_some());
    });
    assert!(peak < idle + (512 << 20), "{peak}");
}

#[test]
fn an_import_or_restore_takes_at_most_two_and_a_half_times_its_file() {
    let fixture = Fixture::start();
    fixture.operate("POST /_/modules?at=/t/db&store_bytes_max=0", b"");
    let [database, backup] =
        ["large.db", "large.snapshot"].map(|name| fixture.cluster.directory().join(name).display().to_string());
    let fill =
        "create table t as with c as (select 1 union all select 1 from c limit 200) select randomblob(1000000) from c";
    rusqlite::Connection::open(&database).and_then(|file| file.execute(fill, [])).expect("a database");
    let (pid, cli) = (fixture.cluster.pid(1), |command: [&str; 3]| {
        drop(fixture.cluster.cli(&[&command[..], &["--at=/t/db"]].concat()))
    });
    for command in [["sql", "import", &database], ["snapshot", "save", &backup], ["module", "restore", &backup]] {
        let before = memory(pid);
        let growth = peak_memory(pid, || cli(command)) - before;
        // The log's buffers and caches have a fixed size.
        assert!(growth < 500_000_000 + (112 << 20), "{command:?} took {growth} bytes");
    }
}

/// Below level 5, no bound applies to commands, and the digests are those of the last release.
#[test]
fn large_writes_have_the_results_of_the_last_release() {
    if !released::can_run() {
        return;
    }
    let mut cluster = Cluster::prepare(3, Options { module: Some(paths::guest("bulky")), ..Options::with_admin() });
    cluster.set_binary(1, &released::binary());
    cluster.restart_all();
    cluster.cli(&["module", "deploy", "--limit=memory_bytes_max=32MiB"]);
    for action in ["rewrite/70", "churn/70", "rollback/3", "delete/9000", "headers/5000", "fill/2"] {
        let response = cluster.client(2).request("POST", &format!("/{action}"), &[], b"").expect("a response");
        assert!(response.is_success(), "{action}: {response}");
        cluster.wait_converged();
    }
}
