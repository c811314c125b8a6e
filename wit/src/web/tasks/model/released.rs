//! How release 0.3.0 reads and writes the tasks of the queue `/jobs`. This format never changes.

use std::collections::BTreeMap;

use axum::Json;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use storekey::encode_vec;

use crate::guest::{Context, KeyRange, Store, StoreView};

#[derive(Serialize, Deserialize)]
pub(super) struct ReleasedTask {
    queue: String,
    id: String,
    data: Box<RawValue>,
    attempts: u32,
    due_ms: Option<u64>,
    worker: Option<String>,
    claim: Option<String>,
    error: Option<String>,
}

impl ReleasedTask {
    /// The keys of the index entry and of the record.
    fn keys(&self) -> (Vec<u8>, Vec<u8>) {
        let key = encode_vec(&(&self.queue, &self.id)).unwrap();
        let index = match self.due_ms {
            Some(due_ms) => [&b"due\0"[..], &encode_vec(&(&self.queue, due_ms)).unwrap()].concat(),
            None => [&b"failed\0"[..], &encode_vec(&self.queue).unwrap()].concat(),
        };
        ([&b"raftlet-tasks\x01"[..], &index, &key].concat(), [&b"raftlet-tasks\0"[..], &key].concat())
    }

    fn save(&self, store: &mut Store) {
        let (index, record) = self.keys();
        store.set(&index, &record);
        store.set(&record, &serde_json::to_vec(self).unwrap());
    }
}

/// Reads all tasks, and checks that the indexes have exactly their entries.
pub(super) fn tasks(store: &StoreView) -> Vec<ReleasedTask> {
    let scan = |prefix| store.scan(&KeyRange::prefix(prefix), u32::MAX, u32::MAX).into_iter();
    let tasks: Vec<ReleasedTask> =
        scan(b"raftlet-tasks\0").map(|entry| serde_json::from_slice(&entry.value).unwrap()).collect();
    let indexed: BTreeMap<_, _> = scan(b"raftlet-tasks\x01").map(|entry| (entry.key, entry.value)).collect();
    assert_eq!(indexed, tasks.iter().map(ReleasedTask::keys).collect());
    tasks
}

pub(super) async fn add(mut store: Store, ctx: Context, Json(data): Json<String>) -> String {
    let (queue, id) = ("/jobs".into(), format!("{:016x}{:016x}", ctx.command_number, 0));
    let (data, due_ms) = (RawValue::from_string(data).unwrap(), Some(ctx.time_ms));
    let task = ReleasedTask { queue, id, data, attempts: 0, due_ms, worker: None, claim: None, error: None };
    task.save(&mut store);
    task.id
}

/// Claims some due tasks, and completes, fails or keeps each. Returns their IDs, and whether they were completed.
pub(super) async fn work(mut store: Store, ctx: Context, Json(seed): Json<usize>) -> Json<Vec<(String, bool)>> {
    let due = tasks(&store).into_iter().filter(|task| task.due_ms.is_some_and(|due_ms| due_ms <= ctx.time_ms));
    let mut changed = Vec::new();
    for (at, mut task) in due.skip(seed % 2).step_by(2).enumerate() {
        let (index, record) = task.keys();
        store.delete(&index);
        store.delete(&record);
        (task.attempts, task.due_ms) = (task.attempts + 1, Some(ctx.time_ms + 1_000));
        let choice = (seed + at) % 3;
        (task.worker, task.claim, task.error) = match choice {
            0 => (Some("w".into()), Some(format!("{:x}", ctx.command_number)), None),
            _ => (None, None, Some(String::new())),
        };
        if choice < 2 {
            task.save(&mut store);
        }
        changed.push((task.id, choice == 2));
    }
    Json(changed)
}
