//! The task worker against a scripted module. `wit/js/tests/worker.test.js` has the same tests.
#![cfg(test)]

use std::collections::VecDeque;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use parking_lot::Mutex;
use raftlet_client::{Client, Task};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

/// Another test's isolated task would hold up a worker.
static TESTS: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());

#[derive(Default)]
struct Module {
    /// The responses to the next claims.
    claims: Mutex<VecDeque<String>>,
    is_full: bool,
    /// How often a worker was told to drain.
    drains: watch::Sender<u32>,
    /// The path and body of each accepted report.
    reports: watch::Sender<Vec<String>>,
}

fn claimed(tasks: &[(&str, &str)], more: &str) -> String {
    let task = |(id, data): &(&str, &str)| format!(r#"{{"id":"{id}","data":{data},"attempts":1,"claim":"c"}}"#);
    format!(r#"{{"lease_ms":60000,"tasks":[{}]{more}}}"#, tasks.iter().map(task).collect::<Vec<_>>().join(","))
}

impl Module {
    fn with(claims: impl Into<VecDeque<String>>) -> Module {
        Module { claims: Mutex::new(claims.into()), ..Module::default() }
    }

    async fn respond(&self, path: &str, body: &str) -> (u16, String) {
        match path {
            "/_/status" => (200, r#"{"node_id":1,"role":"leader","leader_id":1,"term":1,"level":3}"#.into()),
            "/q/next" => pending().await,
            "/q/renew" => (200, "[]".into()),
            "/q/claim" => {
                let (mut claims, body) = (self.claims.lock(), serde_json::from_str::<Value>(body).unwrap());
                if claims.front().is_some_and(|next| next.contains("alone")) && body["running"] != 0 {
                    self.drains.send_modify(|count| *count += 1);
                    return (200, claimed(&[], r#","drain":true"#));
                }
                (200, claims.pop_front().unwrap_or_else(|| claimed(&[], "")))
            }
            _ => {
                if self.is_full && path.ends_with("/done") {
                    return (507, r#"{"type":"/_/problems/store-full","detail":"full","outcome":"rejected"}"#.into());
                }
                self.reports.send_modify(|seen| seen.push(format!("{} {body}", &path["/q/".len()..])));
                (200, String::new())
            }
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream) -> Option<()> {
        let mut stream = BufReader::new(stream);
        loop {
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                stream.read_line(&mut head).await.ok().filter(|&bytes| bytes > 0)?;
            }
            let length =
                head.lines().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
            let mut body = vec![0; length.unwrap_or(0)];
            stream.read_exact(&mut body).await.ok()?;
            let (status, body) = self.respond(head.split([' ', '?']).nth(1)?, &String::from_utf8_lossy(&body)).await;
            let headers = match status {
                200 => "raftlet-index: 1\r\nraftlet-term: 1",
                _ => "content-type: application/problem+json",
            };
            let response = format!("HTTP/1.1 {status} X\r\n{headers}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.ok()?;
        }
    }

    /// Runs a worker until `count` reports have arrived, and returns them.
    async fn work(self, count: usize, task: impl AsyncFn(Task<Value>) -> Result<Value, String>) -> Vec<String> {
        let _guard = TESTS.lock().await;
        self.work_with_others(count, task).await
    }

    async fn work_with_others(
        self,
        count: usize,
        task: impl AsyncFn(Task<Value>) -> Result<Value, String>,
    ) -> Vec<String> {
        let (mut reports, module) = (self.reports.subscribe(), Arc::new(self));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let client = Client::builder([format!("http://{}", listener.local_addr().unwrap())]).batching(false);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(module.clone().serve(stream));
            }
        });
        let stop = async { drop(reports.wait_for(|reports| reports.len() >= count).await) };
        client.build().unwrap().work_until("/q", 4, task, stop).await.unwrap();
        reports.borrow().clone()
    }
}

#[tokio::test]
async fn unreadable_data_fails_only_its_own_task() {
    let deep = "[".repeat(50_000) + &"]".repeat(50_000);
    let module = Module::with([claimed(&[("a", &deep), ("b", "18446744073709551615")], "")]);
    let mut reports = module.work(2, async |task| Ok(task.data)).await;
    reports.sort();
    assert!(reports[0].starts_with("a/failed") && reports[1] == "b/done 18446744073709551615", "{reports:?}");
}

#[tokio::test]
async fn a_handler_that_hangs_fails() {
    let module = Module::with([claimed(&[("a", "0")], r#","timeout_ms":1"#)]);
    assert_eq!(
        module.work(1, async |_| pending().await).await,
        [r#"a/failed {"error":"the task timed out after 1 ms"}"#]
    );
}

#[tokio::test]
async fn full_store_releases_task_instead_of_failing_it() {
    let claims = [&[("a", "1")][..], &[]].map(|tasks| claimed(tasks, r#","timeout_ms":1000"#));
    let module = Module { is_full: true, ..Module::with(claims) };
    assert_eq!(module.work(1, async |task| Ok(task.data)).await, ["a/release null"]);
}

#[tokio::test]
async fn an_isolated_task_runs_alone_among_all_queues_of_the_process() {
    let (running, isolated_runs) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let task = async |task: Task<Value>| {
        let is_isolated = task.id == "isolated";
        isolated_runs.fetch_add(usize::from(is_isolated), SeqCst);
        running.fetch_add(1, SeqCst);
        for _ in 0..200 {
            assert!(!is_isolated || running.load(SeqCst) == 1, "another task runs next to the isolated one");
            tokio::task::yield_now().await;
        }
        running.fetch_sub(1, SeqCst);
        Ok(Value::Null)
    };
    let queue = |step| {
        let tasks = (0..30).map(|at| match at % step {
            0 => claimed(&[("isolated", "0")], r#","alone":true"#),
            _ => claimed(&[("ordinary", "0")], ""),
        });
        Module::with(tasks.collect::<Vec<_>>())
    };
    let (_guard, work) = (TESTS.lock().await, |step| queue(step).work_with_others(30, task));
    let reports = tokio::join!(work(3), work(5), work(30));
    for report in [reports.0, reports.1, reports.2].concat() {
        assert!(report.ends_with("/done null"), "{report}");
    }
    assert_eq!(isolated_runs.into_inner(), 17);
}

#[tokio::test]
async fn a_task_that_waits_for_another_queue_completes_while_a_third_one_drains() {
    let (_guard, stage) = (TESTS.lock().await, watch::Sender::new(0));
    let reached = async |wanted| drop(stage.subscribe().wait_for(|stage| *stage >= wanted).await);
    let task = async |task: Task<Value>| {
        match &*task.id {
            "waiting" => _ = (stage.send_replace(1), reached(2).await),
            "other" => _ = stage.send_replace(2),
            _ => {}
        }
        Ok(Value::Null)
    };
    let work = |id, more| Module::with([claimed(&[(id, "0")], more)]).work_with_others(1, task);
    let later = async {
        reached(1).await;
        let isolated = Module::with([claimed(&[("isolated", "0")], r#","alone":true"#)]);
        let mut drains = isolated.drains.subscribe();
        let other = async {
            drop(drains.wait_for(|count| *count >= 2).await);
            work("other", "").await
        };
        tokio::join!(isolated.work_with_others(1, task), other)
    };
    let (waiting, (isolated, other)) = tokio::join!(work("waiting", ""), later);
    assert_eq!([waiting, isolated, other].concat(), ["waiting/done null", "isolated/done null", "other/done null"]);
}
