//! Fault injection for tests, enabled on one node with `FAILPOINTS`: a poison entry, a flipped bit, a corrupt write, or
//! a module that sees its node's clock. A fault hits the entry whose bytes contain its name (`failpoint:poison`), so
//! that a client can choose the moment. Only debug builds include this file.

use std::time::Duration;

use raftlet_disk::{failpoint, failpoint_hit};

use crate::digest::Link;
use crate::module::task::{Effects, Task};
use crate::{Mount, map};

/// How long a slow batch sleeps. A busy loop in the module would take a hundred times longer on some machines than on
/// others.
const SLOW: Duration = Duration::from_secs(2);

/// The corruption to inject after a task has run.
pub(super) struct Fault {
    corrupt_map: bool,
    corrupt_write: bool,
}

/// Called before a task runs. `apply.poison=return` kills the process, `apply.slow=return` delays the module, and
/// `apply.stuck=return` stops it forever.
pub(super) fn before(task: &Task, index: u64) -> Fault {
    failpoint!("apply.before");
    let batch_contains = |fault: &[u8]| matches!(task, Task::Run(Some(batch), _) if batch.get().bytes().windows(fault.len()).any(|part| part == fault));
    if failpoint_hit!("apply.slow") && batch_contains(b"failpoint:slow") {
        std::thread::sleep(SLOW);
    }
    while failpoint_hit!("apply.stuck") && batch_contains(b"failpoint:stuck") {
        std::thread::sleep(SLOW);
    }
    if failpoint_hit!("apply.poison") && batch_contains(b"failpoint:poison") {
        failpoint::die();
    }
    let fault = Fault {
        corrupt_map: failpoint_hit!("apply.corrupt-map") && batch_contains(b"failpoint:corrupt-map"),
        corrupt_write: failpoint_hit!("apply.corrupt-write") && batch_contains(b"failpoint:corrupt-write"),
    };
    if fault.corrupt_map || fault.corrupt_write {
        tracing::warn!(index, "failpoint: this node's state is changed");
    }
    fault
}

impl Fault {
    pub(super) fn after(&self, mount: &mut Mount, effects: &mut Effects) {
        let first = || mount.map.iter().next().map(|entry| (entry.key().to_vec(), entry.value().to_vec()));
        if let Some((key, mut value)) = (self.corrupt_map || self.corrupt_write).then(first).flatten() {
            match value.last_mut() {
                Some(byte) => *byte ^= 1,
                None => value.push(1),
            }
            mount.map.insert(map::Entry::new(&key, &value));
        }
        if self.corrupt_write {
            // As if the wrong value had been this task's write.
            let link = Link::Digest([1; 32]);
            mount.digest = mount.digest.after(std::slice::from_ref(&link));
            effects.links.push(link);
        }
        failpoint!("apply.after");
    }
}

/// This node's clock in nanoseconds since the Unix epoch, if the failpoint is set. Passing it to a module causes
/// divergence.
pub(crate) fn local_clock() -> Option<u64> {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap_or_default();
    // Two nodes may apply an entry in the same microsecond.
    failpoint_hit!("apply.own-clock").then(|| now.as_nanos() as u64)
}
