//! A scenario without faults, in which only the network takes time. It counts the round trips of each kind of request, to the
//! millisecond, and the messages of a round.

use futures_util::future::join_all;
use raftlet_http::{Client, Consistency};

use crate::check::history::Outcome;
use crate::plan::sleep_ms;
use crate::system::node::{self, Node};
use crate::system::{network, now_ms};
use crate::work::{clients, members, until};
use crate::{module, scenario};

pub const DELAY_MS: u64 = 9;
/// A packet leaves at the end of its node's turn.
const HOP_MS: u64 = DELAY_MS + 1;
/// So does a response, and a simulated thread may need a turn to wake up. The shortest timer of the write path is longer.
const SLACK_MS: u64 = 2;
const PATH: &str = clients::REGISTERS[0];

pub async fn run() {
    scenario::start_nodes();
    until(members::is_bootstrapped).await;
    let nodes @ [leader, follower, _] = node::active().try_into().ok().unwrap();
    for node in nodes.repeat(40) {
        write(node).await;
    }

    // Overlapping writes at random times and nodes.
    let mut at = 0;
    let writes = (0..300).map(|_| {
        at += fastrand::u64(1..8);
        let (at, to) = (at, fastrand::usize(..3));
        async move {
            sleep_ms(at).await;
            takes(if to == 0 { 2 } else { 4 }, "a write", write(nodes[to])).await;
        }
    });
    join_all(writes).await;

    for node in [leader, follower] {
        write(leader).await;
        takes(2, "a read after a write", clients::read(node, PATH, Consistency::Linearizable)).await;
    }

    for _ in 0..20 {
        write(leader).await;
    }
    let before = network::messages();
    for _ in 0..100 {
        write(leader).await;
    }
    let messages = network::messages() - before;
    assert!((400..480).contains(&messages), "100 rounds and their heartbeats took {messages} messages");

    // Nobody waits, but it doesn't take a heartbeat.
    let applied = |node: &Node| node.services().unwrap().group.view.borrow().applied_index();
    sleep_ms(HOP_MS + 10).await;
    assert_eq!(applied(follower), applied(leader));

    let subscription = follower.call(async |services| {
        services.api().follow(&Client::HOST, module::read(PATH), Consistency::Stale, false).await.unwrap()
    });
    let changed = subscription.await.unwrap().changed;
    tokio::join!(write(leader), takes(3, "an update of a subscription", changed));
}

async fn write(node: &'static Node) {
    let outcome = clients::write(node, PATH).await;
    assert!(matches!(outcome, Outcome::Value { .. }), "{outcome:?}");
}

async fn takes<T>(hops: u64, what: &str, request: impl Future<Output = T>) {
    let began = now_ms();
    request.await;
    let (ms, expected) = (now_ms() - began, hops * HOP_MS);
    assert!(
        (expected..=expected + SLACK_MS).contains(&ms),
        "{what} took {ms} ms instead of {hops} hops of {HOP_MS} ms"
    );
}
