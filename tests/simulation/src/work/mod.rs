//! What happens to the cluster. These tasks run outside of all nodes, and call the APIs behind the HTTP ports.

pub mod clients;
pub mod faults;
pub mod members;
pub mod operators;

use std::cell::Cell;

use crate::plan::sleep_ms;
use crate::system::node::{self, Node};

thread_local!(static LAST_ID: Cell<u64> = const { Cell::new(0) });

fn unique_id() -> u64 {
    LAST_ID.replace(LAST_ID.get() + 1) + 1
}

/// Waits for a node that accepts connections. It may be cut off, paused, or not ready.
async fn any_node() -> &'static Node {
    loop {
        match fastrand::choice(node::active()).filter(|node| node.services().is_some()) {
            Some(node) => return node,
            None => sleep_ms(10).await,
        }
    }
}

pub async fn until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        sleep_ms(50).await;
    }
}
