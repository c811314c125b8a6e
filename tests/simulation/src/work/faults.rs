//! The faults. Each ends by itself, and they overlap.

use std::cell::Cell;

use tokio::task::JoinSet;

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
}

use Kind::*;
pub const KINDS: [Kind; 15] = [
    Partition,
    OneWayPartition,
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
];
const CLOCK_AHEAD_MS_MAX: u64 = 20_000;

thread_local!(static HAVE_ENDED: Cell<bool> = const { Cell::new(false) });

pub fn have_ended() -> bool {
    HAVE_ENDED.get()
}

/// Injects faults for the planned time, and then ends them all.
pub async fn run() {
    let mut faults = JoinSet::new();
    let inject_all = async {
        while let Some(kind) = PLAN.faults.next().await {
            faults.spawn_local(inject(kind, victim(), fastrand::u64(..pick(&[2, 15, 40]) * PLAN.heartbeat_ms)));
        }
        std::future::pending().await
    };
    tokio::select! { () = inject_all => {}, () = sleep_ms(PLAN.duration_ms) => {} }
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
            network::change_link(from, to, |link| link.blocked_until_ms = link.blocked_until_ms.max(end));
        }
        // Often the connections don't survive, so that what was held back is lost.
        sleep_ms(ms.saturating_sub(10)).await;
        if fastrand::bool() {
            tracing::info!("fault: the connections of {node} are reset");
            network::reset(host, || true);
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
        OneWayPartition if fastrand::bool() => block(&|from, _| from == host).await,
        OneWayPartition => block(&|_, to| to == host).await,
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
                network::reset(host, fastrand::bool);
                sleep_ms(fastrand::u64(..=ms / 4)).await;
            }
        }
        Pause => node.paused_until_ms.set(end),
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
        CrashAll => {
            node::all().filter(|_| ms < 4 * PLAN.heartbeat_ms).for_each(|node| node.crash(loss, fastrand::u64(..=ms)))
        }
        Restart => node.shut_down(ms),
    }
}
