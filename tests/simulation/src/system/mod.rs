//! What the nodes run on, and the main loop. Each node has a Tokio runtime with a paused clock, and they take turns.

pub mod files;
mod interpose;
pub mod log;
pub mod network;
pub mod node;
pub mod threads;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;

use raftlet_platform::Simulator;
use raftlet_platform::net::{Listener, Stream};
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use crate::plan::{is_exact, one_in, pick, sleep_ms};
use crate::trace;

/// A turn lasts this long while no packet is due. What a node sends leaves at the end of its turn.
const TURN_MS_MAX: u64 = 5;

thread_local! {
    static NOW_MS: Cell<u64> = const { Cell::new(0) };
    static LIMITS: RefCell<BTreeMap<(&'static str, u64), u64>> = RefCell::default();
}

/// The virtual time at which the current turn began.
pub fn now_ms() -> u64 {
    NOW_MS.get()
}

/// Runs the nodes until the scenario ends. The calling thread must be new, because threads cache random numbers.
pub fn run(seed: u64, scenario: impl Future<Output = ()> + 'static) -> ! {
    fastrand::seed(seed);
    interpose::start();
    trace::start();
    raftlet_platform::simulate(&System);
    raftlet_log::simulated::OPEN.get_or_init(|| log::open);
    network::start();
    let (outside, tasks) = (paused_runtime(), LocalSet::new());
    let scenario = tasks.spawn_local(scenario);
    while !scenario.is_finished() {
        let turn_ms = network::deliver().clamp(1, if is_exact() { 1 } else { TURN_MS_MAX });
        tasks.block_on(&outside, sleep_ms(turn_ms));
        node::all().for_each(|node| node.take_turn(turn_ms));
        NOW_MS.set(now_ms() + turn_ms);
    }
    trace::finish()
}

/// Ends the process without any destructor.
pub fn exit(status: i32) -> ! {
    // SAFETY: it has no preconditions.
    unsafe { libc::_exit(status) }
}

fn paused_runtime() -> Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap()
}

struct System;

impl Simulator for System {
    fn bind(&self, _: SocketAddr) -> io::Result<Listener> {
        Ok(network::listen())
    }

    fn connect(&self, address: &str) -> Pin<Box<dyn Future<Output = io::Result<Stream>> + Send>> {
        Box::pin(network::connect(address.parse().expect("all addresses are numeric")))
    }

    fn spawn(&self, name: &str, main: Box<dyn FnOnce() + Send>) {
        threads::spawn(name, main);
    }

    fn block_on(&self, future: Pin<&mut dyn Future<Output = ()>>) {
        threads::block_on(future);
    }

    fn limit(&self, name: &'static str, min: u64, real: u64) -> u64 {
        let choose = || {
            let value = if is_exact() || one_in(3) { real } else { real.min(min * pick(&[1, 2, 3, 8])) };
            tracing::info!("limit: {name} is {value} instead of {real}");
            value
        };
        LIMITS.with_borrow_mut(|limits| *limits.entry((name, real)).or_insert_with(choose))
    }

    fn reached(&self, point: &'static str) {
        node::current().into_iter().for_each(|node| node.reached(point));
    }
}
