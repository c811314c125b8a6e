//! An in-process worker for tests.

use std::fmt::Display;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;

use super::Task;
use crate::guest::{Machine, TestHost};

#[derive(Debug, Deserialize)]
pub(super) struct Claimed {
    pub(super) tasks: Vec<ClaimedTask>,
}

#[derive(Debug, Deserialize)]
pub(super) struct ClaimedTask {
    pub(super) id: String,
    pub(super) claim: String,
    pub(super) attempts: u32,
    pub(super) data: Box<RawValue>,
}

impl<M: Machine> TestHost<M> {
    /// Acts as a worker for the queue at `path`: executes tasks with `work` until none is due, and returns their
    /// number. A failed task is due again after [`TestHost::advance`] has passed its backoff.
    ///
    /// # Panics
    /// If the module rejects a result.
    #[track_caller]
    pub fn work<T: DeserializeOwned, R: Serialize, E: Display>(
        &mut self,
        path: &str,
        mut work: impl FnMut(Task<T>) -> Result<R, E>,
    ) -> usize {
        let caller = self.caller.replace("worker".into());
        let mut count = 0;
        loop {
            let claimed = self.call(&format!("POST {path}/claim"), json!({ "most": 1 }));
            assert_eq!(claimed.status(), 200, "{}", claimed.text());
            let Claimed { mut tasks } = serde_json::from_slice(&claimed.0.body).expect("the response to a claim");
            let Some(ClaimedTask { id, claim, attempts, data }) = tasks.pop() else {
                // A claim may spend its budget on expired leases.
                if self.call(&format!("GET {path}/next"), ()).json().is_null() {
                    break;
                }
                continue;
            };
            let task = Task::parse(&id, attempts, data.get().as_bytes()).unwrap_or_else(|reason| panic!("{reason}"));
            let report = match work(task) {
                Ok(result) => self.call(&format!("POST {path}/{id}/done?claim={claim}"), result),
                Err(reason) => {
                    self.call(&format!("POST {path}/{id}/failed?claim={claim}"), json!({ "error": reason.to_string() }))
                }
            };
            assert!(report.status() < 400, "the report on {id} was rejected: {}", report.text());
            count += 1;
        }
        self.caller = caller;
        count
    }
}
