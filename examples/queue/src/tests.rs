use raftlet_machine::guest::TestHost;
use serde_json::json;

use super::*;

#[test]
fn jobs_are_taken_in_order_and_done_once() {
    let mut host = TestHost::<Service>::default();
    let first = host.call("POST /queues/mail/jobs", json!({ "to": "ann" })).json();
    host.call("POST /queues/mail/jobs", json!({ "to": "bob" }));
    assert_eq!(host.call("GET /queues/mail", ()).json(), first["id"]);
    let taken = host.call("POST /queues/mail", ()).json();
    assert_eq!((&taken["job"], &taken["attempt"]), (&json!({ "to": "ann" }), &json!(1)));
    let done = format!("DELETE /queues/mail/jobs/{}?attempt=1", taken["id"]);
    assert_eq!(host.call(&done, ()).status(), 204);
    assert_eq!(host.call(&done, ()).status(), 404);
    assert_eq!(host.call("POST /queues/mail", ()).json()["job"]["to"], "bob");
    assert_eq!(host.call("POST /queues/mail", ()).json(), Value::Null);
}

#[test]
fn a_delayed_job_waits() {
    let mut host = TestHost::<Service>::default();
    host.call("POST /queues/mail/jobs?seconds=10", json!("later"));
    assert_eq!(host.call("GET /queues/mail", ()).json(), Value::Null);
    host.advance(Duration::from_secs(10));
    assert_eq!(host.call("POST /queues/mail", ()).json()["job"], "later");
}

#[test]
fn failing_job_is_dead_until_revived() {
    let mut host = TestHost::<Service>::default();
    let id = host.call("POST /queues/mail/jobs", json!("x")).json()["id"].clone();
    for attempt in 1..=ATTEMPTS_MAX {
        let taken = host.call("POST /queues/mail?seconds=5", ()).json();
        assert_eq!(taken["attempt"], attempt);
        // One worker reports the failure; the others time out.
        if attempt == 1 {
            let failed = format!("POST /queues/mail/jobs/{id}/failed?attempt=1");
            assert_eq!(host.call(&failed, ()).json()["state"], "delayed");
            assert_eq!(host.call(&failed, ()).status(), 409);
        }
        host.advance(Duration::from_secs(5 + (1 << attempt)));
    }
    assert_eq!(host.call("GET /queues/mail", ()).json(), Value::Null);
    assert_eq!(host.call("GET /queues/mail/dead", ()).json()["items"][0]["id"], id);
    assert_eq!(host.call(&format!("POST /queues/mail/dead/{id}"), ()).status(), 200);
    assert_eq!(host.call("POST /queues/mail", ()).json()["attempt"], ATTEMPTS_MAX + 1);
    // The first attempt's worker responds too late.
    assert_eq!(host.call(&format!("DELETE /queues/mail/jobs/{id}?attempt=1"), ()).status(), 409);
}

#[test]
fn no_job_is_lost_in_simulation() {
    let requests = [
        r#"POST /queues/mail/jobs {"to": "{ann|bob}"}"#,
        "POST /queues/mail?seconds={5-9}",
        "POST /queues/mail/jobs/{id}/failed?attempt={attempt}",
        "DELETE /queues/mail/jobs/{id}?attempt={attempt}",
    ];
    TestHost::<Service>::default().simulate(&requests, |host| {
        // After this time, every visibility timeout has elapsed.
        host.advance(Duration::from_secs(60));
        for (line, response) in host.history() {
            let Some(added) = response.as_ref().filter(|response| response.status() == 201) else { continue };
            let id = added.json()["id"].as_u64().unwrap();
            let is_done =
                host.history().iter().any(|(line, _)| line.starts_with(&format!("DELETE /queues/mail/jobs/{id}?")));
            let job = host.store().load::<Job>(("mail".into(), id));
            let is_ready_or_dead = job.is_some_and(|job| matches!(job.state, State::Ready | State::Dead));
            assert!(is_done || is_ready_or_dead, "{line}: job {id} is lost");
        }
    });
}
