//! The course of a run: a cluster bootstraps, and serves clients and operators under faults. Then the faults end, and it must
//! recover without help, within a bounded time. At last the history is checked.

use std::time::Duration;

use raftlet_http::Consistency;
use tokio::task::spawn_local;
use tokio::time::timeout;

use crate::check::committed;
use crate::check::history::{self, Outcome, Retries};
use crate::check::model::{Model, data_of};
use crate::module;
use crate::plan::{PLAN, one_in, sleep_ms};
use crate::system::files::Loss;
use crate::system::network;
use crate::system::node::{self, Node};
use crate::trace::cover;
use crate::work::{clients, faults, members, operators, until};

/// How long each step of the recovery may take, in seconds.
const RECOVERY: u64 = 30;
/// How long it may take until the requests from before have ended. Some wait out a timeout of a minute, one after the other.
const COMPLETION: u64 = 300;

pub async fn run() {
    tracing::info!("{:?}", *PLAN);
    start_nodes();
    let (clients, operators, members) =
        (spawn_local(clients::run()), spawn_local(operators::run()), spawn_local(members::run()));
    if !PLAN.has_faults_during_bootstrap {
        within(RECOVERY, "the bootstrap ends", watch_bootstrap()).await;
    }
    faults::run().await;

    if PLAN.member_changes.kinds.is_empty() && members::is_bootstrapped() && PLAN.nodes > 2 {
        serve_without_a_minority().await;
    }
    within(COMPLETION, "the change of members ends", members).await.unwrap();
    within(RECOVERY, "all clients have a response", clients).await.unwrap();
    within(COMPLETION, "all operators have a response", operators).await.unwrap();
    serve(&node::active()).await;
    if one_in(2) {
        node::all().for_each(|node| node.crash(Loss::UnsyncedBytesAndNames, 0));
        serve(&node::active()).await;
    }
    let state = |node: &Node| node.services().map(|services| services.group.view.borrow().clone());
    let is_idle = |node: &&Node| {
        state(node).is_some_and(|state| {
            state.applied_index() == committed::last_index()
                && state.next_due().is_none()
                && state.mounts.iter().all(|mount| mount.lag.is_none() && mount.migration.is_none())
        })
    };
    within(RECOVERY, "all nodes have applied everything", until(|| node::active().iter().all(is_idle))).await;

    let model = Model::replay(&node::active()[0].dir);
    history::check(&model);
    for node in node::active() {
        assert_eq!(data_of(&state(node).unwrap()), *model.data(committed::last_index()), "the data of {node} is wrong");
    }
}

pub fn start_nodes() {
    std::fs::write(module::FILE, module::build(0)).unwrap();
    let list = |entry: fn(usize) -> String| Vec::from_iter((0..PLAN.nodes).map(entry)).join(",");
    let (seeds, peers) = (
        list(|host| network::address(host).to_string()),
        list(|host| format!("{}={}", host + 1, network::address(host))),
    );
    cover(if PLAN.uses_seeds { "bootstrap.seeds" } else { "bootstrap.peers" });
    for host in 0..PLAN.nodes {
        let flags = match host {
            _ if PLAN.uses_seeds => format!("--seeds {seeds} --module {}", module::FILE),
            0 => format!("--id 1 --peers {peers} --bootstrap --module {}", module::FILE),
            _ => format!("--id {} --peers {peers}", host + 1),
        };
        Node::create(host, flags).down_until_ms.set(fastrand::u64(..500));
    }
}

/// No node may be ready while the first one leads and holds writes back.
async fn watch_bootstrap() {
    let blocks_writes = || {
        node::active()[0].services().is_some_and(|first| {
            first.group.consensus.proposals.is_bootstrapping() && first.group.consensus.leader() == (Some(1), 1)
        })
    };
    while !members::is_bootstrapped() {
        sleep_ms(50).await;
        for node in node::active() {
            assert!(
                !(readiness(node).await == Some(Ok(())) && blocks_writes()),
                "{node} is ready during the bootstrap"
            );
        }
    }
}

async fn serve_without_a_minority() {
    let mut nodes = node::active();
    fastrand::shuffle(&mut nodes);
    let (quorum, minority) = nodes.split_at(nodes.len() / 2 + 1);
    for node in minority {
        node.crash(Loss::UnsyncedBytes, 0);
        node.down_until_ms.set(u64::MAX);
    }
    for node in quorum {
        within(RECOVERY, &format!("{node} serves clients without a minority"), serve_clients(node)).await;
    }
    minority.iter().for_each(|node| node.down_until_ms.set(0));
    cover("recovery.without-minority");
}

async fn serve(nodes: &[&'static Node]) {
    for node in nodes {
        within(RECOVERY, &format!("{node} serves clients"), serve_clients(node)).await;
    }
    let node = *fastrand::choice(nodes).unwrap();
    for retries in [Retries::Key, Retries::Session] {
        within(
            RECOVERY,
            &format!("{node} serves a write with a {retries:?}"),
            succeed(|| clients::write_twice(node, retries)),
        )
        .await;
    }
    within(RECOVERY, &format!("{node} deploys a module"), succeed(|| operators::deploy(node, "/a"))).await;
}

async fn serve_clients(node: &'static Node) {
    while readiness(node).await != Some(Ok(())) {
        sleep_ms(100).await;
    }
    for path in clients::REGISTERS {
        succeed(|| clients::read(node, path, Consistency::Linearizable)).await;
        succeed(|| clients::write(node, path)).await;
    }
}

async fn readiness(node: &'static Node) -> Option<Result<(), String>> {
    node.call(async |services| services.api().ready().map_err(String::from)).await
}

async fn succeed<F: Future<Output = Outcome>>(request: impl Fn() -> F) {
    while let Outcome::Rejected(_) | Outcome::Unknown(_) = request().await {
        sleep_ms(200).await;
    }
}

async fn within<T>(seconds: u64, expectation: &str, future: impl Future<Output = T>) -> T {
    if let Ok(output) = timeout(Duration::from_secs(seconds), future).await {
        return output;
    }
    for node in node::active() {
        let status = node.services().map(|services| services.group.consensus.status());
        tracing::info!("{node}: ready: {:?}, {status:?}", readiness(node).await);
    }
    panic!("expected within {seconds} s without faults: {expectation}");
}
