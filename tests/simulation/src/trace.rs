//! A run's output: one line per event, with the virtual time and the machine, and at the end what it has covered.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;

use tracing::Metadata;
use tracing_subscriber::filter::{Targets, filter_fn};
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

use crate::system::{self, node};

/// Begins the last line of a run that has passed.
pub const COVERED: &str = "covered: ";

thread_local!(static POINTS: RefCell<BTreeSet<String>> = RefCell::default());

/// From now on, a panic anywhere fails the run, even if the node would catch it.
pub fn start() {
    let levels = std::env::var("RAFTLET_LOG").unwrap_or_else(|_| "raftlet=info".into());
    let targets: Targets = format!("openraft=error,{levels}").parse().expect("RAFTLET_LOG is valid");
    // Without spans, because simulated threads would see each other's.
    let is_shown = move |event: &Metadata<'_>| event.is_event() && targets.would_enable(event.target(), event.level());
    let timer: fn(&mut Writer<'_>) -> fmt::Result = |line| write!(line, "{}", prefix());
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_target(false).with_timer(timer);
    tracing_subscriber::registry().with(lines.with_filter(filter_fn(is_shown))).init();
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        println!("{} FAILED: {} ({place})", prefix(), panic.payload_as_str().unwrap_or_default().replace('\n', " "));
        system::exit(1);
    }));
}

fn prefix() -> String {
    format!("{:8.3} {:6}", system::now_ms() as f64 / 1e3, node::current().map(ToString::to_string).unwrap_or_default())
}

pub fn cover(point: &str) {
    POINTS.with_borrow_mut(|points| points.contains(point) || points.insert(point.into()));
}

pub fn finish() -> ! {
    println!("{COVERED}{}", Vec::from_iter(POINTS.take()).join(" "));
    system::exit(0)
}
