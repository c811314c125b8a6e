//! The faults. Each ends by itself, and they overlap.

use std::cell::{Cell, RefCell};
use std::time::Duration;

use futures_util::future::join_all;
use raftlet_admin::NodeChange;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::operators::change_nodes;
use super::{members, until};
use crate::plan::{PLAN, one_in, pick, sleep_ms};
use crate::system::files::Loss;
use crate::system::network::{self, HOSTS};
use crate::system::node::{self, Node, PlannedCrash};
use crate::system::now_ms;
use crate::trace::cover;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    /// Cuts off one node or two from the others.
    Partition,
    /// A node can only send, or only receive.
    OneWayPartition,
    /// Only the connections that a node opens work, or only those that it accepts.
    Firewall,
    /// Only two nodes can't reach each other.
    BrokenLink,
    SlowNetwork,
    StalledConnections,
    Reset,
    Pause,
    ClockJump,
    FastClock,
    SlowDisk,
    SlowModules,
    Crash,
    CrashAtPoint,
    CrashAll,
    Restart,
    /// One node stays down until all faults end, so that it misses a lot.
    Outage,
}

use Kind::*;
pub const KINDS: [Kind; 17] = [
    Partition,
    OneWayPartition,
    Firewall,
    BrokenLink,
    SlowNetwork,
    StalledConnections,
    Reset,
    Pause,
    ClockJump,
    FastClock,
    SlowDisk,
    SlowModules,
    Crash,
    CrashAtPoint,
    CrashAll,
    Restart,
    Outage,
];
const CLOCK_AHEAD_MS_MAX: u64 = 20_000;

/// Steps that take only milliseconds, so that a fault at a random time would rarely hit them. Each is the beginning of a point's name.
const TRIGGERS: [&str; 8] = [
    "change.proposed",
    "forward.sent",
    "log.membership",
    "log.membership",
    "log.vote",
    "snapshot.",
    "transfer.",
    "rekey.",
];

type Trigger = (&'static str, oneshot::Sender<&'static Node>);

thread_local! {
    static HAVE_ENDED: Cell<bool> = const { Cell::new(false) };
    static WAITING: RefCell<Vec<Trigger>> = RefCell::default();
}

/// About half of a seed's faults are of one family.
pub fn main_kinds() -> Vec<Kind> {
    let families = [
        [Partition, OneWayPartition],
        [Firewall, OneWayPartition],
        [Firewall, Reset],
        [Crash, CrashAtPoint],
        [Outage, Crash],
        [pick(&KINDS), pick(&KINDS)],
    ];
    pick(&families).repeat(4)
}

/// Begins one of the faults that wait for this point.
pub fn reached(node: &'static Node, point: &str) {
    WAITING.with_borrow_mut(|waiting| {
        waiting.retain(|(_, fault)| !fault.is_closed());
        if let Some(at) = waiting.iter().position(|(trigger, _)| point.starts_with(trigger) && fastrand::bool()) {
            _ = waiting.remove(at).1.send(node);
        }
    });
}

/// Waits until a node reaches this point, and mostly returns that node as the victim.
async fn aim(trigger: &'static str) -> &'static Node {
    let (fault, reached) = oneshot::channel();
    WAITING.with_borrow_mut(|waiting| waiting.push((trigger, fault)));
    let node = timeout(Duration::from_secs(2), reached).await.ok().and_then(Result::ok);
    sleep_ms(fastrand::u64(..=PLAN.network_ms)).await;
    node.filter(|_| !one_in(3)).unwrap_or_else(victim)
}

pub fn have_ended() -> bool {
    HAVE_ENDED.get()
}

/// Injects one fault after the other.
async fn inject_all() {
    let trigger = (!one_in(3)).then(|| pick(&TRIGGERS));
    while let Some(kind) = PLAN.faults.next().await {
        let node = if let Some(trigger) = trigger { aim(trigger).await } else { victim() };
        let heartbeats_max =
            if matches!(kind, Crash | CrashAll | Restart) { pick(&[2, 2, 30]) } else { pick(&[3, 20, 40]) };
        inject(kind, node, fastrand::u64(PLAN.heartbeat_ms / 3..PLAN.heartbeat_ms) * heartbeats_max).await;
    }
}

/// Injects faults for the planned time, and then ends them all.
pub async fn run() {
    let planned_time = async {
        _ = timeout(Duration::from_secs(8), until(members::is_bootstrapped)).await;
        sleep_ms(PLAN.duration_ms).await;
    };
    tokio::select! { _ = join_all((0..PLAN.faults_at_once).map(|_| inject_all())) => {}, () = planned_time => {} }
    // The leader must not always be one that the other nodes know well.
    if fastrand::bool() {
        let node = pick(&node::active());
        _ = timeout(
            Duration::from_millis(500),
            change_nodes(node, NodeChange::TransferLeadership(Some(node.id.get()))),
        )
        .await;
    }
    tracing::info!("the faults end");
    HAVE_ENDED.set(true);
    network::heal();
    for node in node::all() {
        for fault in [&node.down_until_ms, &node.paused_until_ms, &node.slow_disk_ms, &node.slow_module_ms] {
            fault.set(0);
        }
        node.planned_crash.take();
        // The replicated clock never goes back, so scheduled requests would wait for a slower one.
        node.clock_ahead_ms.set(CLOCK_AHEAD_MS_MAX);
    }
}

/// Prefers a leader.
fn victim() -> &'static Node {
    let leads = |node: &&Node| {
        node.services()
            .is_some_and(|services| services.group.consensus.leader.borrow().is_some_and(|leader| leader.local))
    };
    node::all().filter(|_| one_in(3)).find(leads).unwrap_or_else(|| pick(&node::active()))
}

async fn inject(kind: Kind, node: &'static Node, ms: u64) {
    let (host, other, end) = (node.host.get(), pick(&node::active()), now_ms() + ms);
    tracing::info!("fault: {kind:?} at {node} for {ms} ms");
    cover(&format!("fault.{kind:?}"));
    let loss = pick(&[Loss::Nothing, Loss::UnsyncedBytes, Loss::UnsyncedBytesAndNames]);
    let links = (0..HOSTS).flat_map(|from| (0..HOSTS).map(move |to| (from, to)));
    let block = async |is_blocked: &dyn Fn(usize, usize) -> bool| {
        for (from, to) in links.clone().filter(|(from, to)| is_blocked(*from, *to)) {
            network::change_link(from, to, |link| {
                let until =
                    if matches!(kind, Firewall) { &mut link.filtered_until_ms } else { &mut link.blocked_until_ms };
                *until = end.max(*until);
            });
        }
        // Often the connections don't survive, so that what was held back is lost.
        for part in [ms / 20, ms / 5, ms / 4, ms / 4, ms / 5] {
            sleep_ms(part).await;
            if fastrand::bool() {
                tracing::info!("fault: the blocked connections of {node} are reset");
                network::reset(is_blocked);
            }
        }
    };
    let slow_down = async |delay: &Cell<u64>| {
        delay.set(pick(&[30, 200, 2_000]));
        sleep_ms(ms).await;
        delay.set(0);
    };
    match kind {
        Partition => {
            let side = [host, pick(&[host, other.host.get()])];
            block(&|from, to| side.contains(&from) != side.contains(&to)).await;
        }
        OneWayPartition | Firewall if one_in(3) => block(&|from, _| from == host).await,
        OneWayPartition | Firewall => block(&|_, to| to == host).await,
        BrokenLink => block(&|from, to| [(from, to), (to, from)].contains(&(host, other.host.get()))).await,
        SlowNetwork => {
            for (from, to) in links.clone().filter(|(from, to)| [from, to].contains(&&host)) {
                network::change_link(from, to, |link| {
                    (link.slow_until_ms, link.slow_ms) = (end, pick(&[20, 100, 500]))
                });
            }
        }
        StalledConnections => {
            for _ in 0..20 {
                network::stall(ms);
                sleep_ms(fastrand::u64(..10)).await;
            }
        }
        Reset => {
            for _ in 0..pick(&[1, 8]) {
                network::reset(|local, _| local == host && fastrand::bool());
                sleep_ms(fastrand::u64(..=ms / 4)).await;
            }
        }
        Pause => {
            node.paused_until_ms.set(end);
            sleep_ms(ms).await;
        }
        ClockJump => node.clock_ahead_ms.set(fastrand::u64(..CLOCK_AHEAD_MS_MAX)),
        FastClock => {
            while now_ms() < end {
                node.missed_ms.update(|missed| missed + 20);
                sleep_ms(10).await;
            }
        }
        SlowDisk => slow_down(&node.slow_disk_ms).await,
        SlowModules => slow_down(&node.slow_module_ms).await,
        Crash => node.crash(loss, ms),
        CrashAtPoint => {
            drop(node.planned_crash.replace(Some(PlannedCrash { loss, down_ms: ms / 4, survived: Default::default() })))
        }
        CrashAll => node::all().for_each(|node| node.crash(loss, fastrand::u64(..=ms))),
        Restart => node.shut_down(ms),
        Outage if node::active().len() > 2 && node::active().iter().all(|node| node.is_alive()) => {
            node.crash(loss, PLAN.duration_ms)
        }
        Outage => {}
    }
}
