//! A node: its disk, its command line, and its process, which is started again whenever it has ended.
//!
//! A crash can happen in the middle of a function. It takes an image of the disk at once. The process runs to the end of its turn,
//! but can't send, store or respond any more.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use clap::{Args, Command, FromArgMatches};
use raftlet_config::NodeConfig;
use raftlet_http::ClientCertificates;
use raftlet_log::simulated::Contents;
use raftlet_node::{Health, Lines, Logs, Process, Services};
use raftlet_raft::{Identity, REMOVED};
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tracing_appender::non_blocking::ErrorCounter;

use super::files::{Files, Image, Loss};
use super::threads::Local;
use super::{network, now_ms, paused_runtime};
use crate::check::committed;
use crate::module;
use crate::plan::{PLAN, one_in, sleep_ms};
use crate::trace::cover;

#[derive(Default)]
pub struct Node {
    /// Its data directory, which is also its name in the trace.
    pub dir: PathBuf,
    pub host: Cell<usize>,
    /// Its command line, without the directory and the address.
    pub flags: RefCell<String>,
    /// 0 until it has one.
    pub id: Cell<u64>,
    pub files: RefCell<Files>,
    pub log: RefCell<Contents>,
    pub has_log: Cell<bool>,

    runtime: RefCell<Option<Runtime>>,
    services: RefCell<Option<Rc<Services>>>,
    crashed: RefCell<Option<(Image, Loss)>>,
    starts: Cell<u64>,
    /// It never starts again.
    pub is_retired: Cell<bool>,
    pub down_until_ms: Cell<u64>,

    pub paused_until_ms: Cell<u64>,
    /// How far its monotonic clock jumps at its next turn.
    pub missed_ms: Cell<u64>,
    pub clock_ahead_ms: Cell<u64>,
    pub slow_disk_ms: Cell<u64>,
    pub slow_module_ms: Cell<u64>,
    pub planned_crash: RefCell<Option<PlannedCrash>>,
}

/// A crash at one of the next points that the node reaches.
pub struct PlannedCrash {
    pub loss: Loss,
    pub down_ms: u64,
    /// Points that it has survived. They are less likely from then on, so that frequent ones don't get all crashes.
    pub survived: BTreeSet<&'static str>,
}

/// Creating one takes a real thread, so it must precede the run.
pub static DROPPED_LINES: LazyLock<ErrorCounter> =
    LazyLock::new(|| tracing_appender::non_blocking(std::io::sink()).0.error_counter());

thread_local! {
    static NODES: RefCell<Vec<&'static Node>> = RefCell::default();
    static CURRENT: Cell<Option<&'static Node>> = const { Cell::new(None) };
    static COMMAND: RefCell<Command> = RefCell::new(NodeConfig::augment_args(Command::new("node")).mut_args(|flag| flag.env(None)));
}

/// The node whose turn it is.
pub fn current() -> Option<&'static Node> {
    CURRENT.get()
}

pub fn running() -> &'static Node {
    current().expect("only nodes do this")
}

/// Includes the retired ones.
pub fn all() -> impl Iterator<Item = &'static Node> {
    (0..).map_while(|at| NODES.with_borrow(|nodes| nodes.get(at).copied()))
}

pub fn active() -> Vec<&'static Node> {
    all().filter(|node| !node.is_retired.get()).collect()
}

impl fmt::Display for Node {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}#{}", self.dir.display(), self.id.get())
    }
}

impl Node {
    /// Starts a node with an empty disk.
    pub fn create(host: usize, flags: String) -> &'static Node {
        let dir = PathBuf::from(format!("n{}", all().count() + 1));
        fs::create_dir(&dir).unwrap();
        let node = &*Box::leak(Box::new(Node { dir, host: host.into(), flags: flags.into(), ..Node::default() }));
        NODES.with_borrow_mut(|nodes| nodes.push(node));
        node
    }

    pub fn has_process(&self) -> bool {
        self.runtime.borrow().is_some()
    }

    pub fn is_alive(&self) -> bool {
        self.has_process() && self.crashed.borrow().is_none()
    }

    /// None while it is down or starting.
    pub fn services(&self) -> Option<Rc<Services>> {
        self.services.borrow().clone().filter(|_| self.is_alive())
    }

    /// The identity of its data directory, once it has joined.
    pub fn identity(&self) -> Option<Identity> {
        Identity::read(&self.dir).ok().filter(|identity| identity.cluster.is_some())
    }

    /// Runs a request in the node's process. Returns `None` if it is down, or ends before it responds. Dropping the future is a
    /// client that disconnects.
    pub async fn call<T: 'static>(&'static self, request: impl AsyncFnOnce(&Services) -> T + 'static) -> Option<T> {
        let (services, (mut respond, response)) = (self.services()?, oneshot::channel());
        self.spawn(async move {
            let output = tokio::select! { output = request(&services) => output, () = respond.closed() => return };
            if self.is_alive() {
                committed::observe(&services.group);
                drop(respond.send(output));
            }
        });
        response.await.ok()
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        self.runtime.borrow().as_ref().unwrap().spawn(Local(Box::pin(task)));
    }

    pub fn crash(&self, loss: Loss, down_ms: u64) {
        if self.is_alive() {
            tracing::info!("{self} stops for {down_ms} ms, and loses: {loss:?}");
            self.crashed.replace(Some((self.files.borrow().image(&self.dir, loss), loss)));
            self.down_until_ms.set(now_ms() + down_ms);
        }
    }

    pub fn retire(&self) {
        tracing::info!("{self} is gone for good");
        self.crash(Loss::Nothing, 0);
        self.is_retired.set(true);
    }

    pub fn reached(&'static self, point: &'static str) {
        cover(point);
        crate::work::faults::reached(self, point);
        let is_due = |crash: &mut PlannedCrash| one_in(if crash.survived.insert(point) { 12 } else { 200 });
        if let Some(PlannedCrash { loss, down_ms, .. }) = self.planned_crash.borrow_mut().take_if(is_due) {
            tracing::info!("crashes at {point}");
            cover("crash.at-point");
            self.crash(loss, down_ms);
        }
    }

    pub(super) fn take_turn(&'static self, turn_ms: u64) {
        if !self.has_process() {
            if self.is_retired.get() || now_ms() < self.down_until_ms.get() {
                return;
            }
            self.runtime.replace(Some(paused_runtime()));
            self.spawn(self.main());
        }
        CURRENT.set(Some(self));
        network::enter(self.host.get());
        if now_ms() < self.paused_until_ms.get() {
            self.missed_ms.update(|missed| missed + turn_ms);
        } else if self.is_alive() {
            self.runtime.borrow().as_ref().unwrap().block_on(async {
                if let missed @ 1.. = self.missed_ms.take() {
                    tokio::time::advance(Duration::from_millis(missed)).await;
                }
                sleep_ms(turn_ms).await;
            });
            self.services().into_iter().for_each(|services| committed::observe(&services.group));
        }
        if let Some((image, loss)) = self.crashed.take() {
            if loss != Loss::Nothing {
                network::reset(|local, _| local == self.host.get());
            }
            drop((self.runtime.take(), self.services.take()));
            network::close_all();
            self.files.replace(Files::restore(&image));
        }
        CURRENT.set(None);
    }

    /// A node may exit only because it was removed, or because its invitation was rejected.
    async fn main(&'static self) {
        let reason = self.serve().await.unwrap_or_else(|error| format!("it can't start: {error:#}"));
        if self.is_alive() {
            let is_removed = reason.contains(REMOVED) && committed::membership().get_node(&self.id.get()).is_none();
            let is_rejected = self.identity().is_none() && reason.contains("invitation");
            assert!(is_removed || is_rejected, "the node has exited: {reason}");
            tracing::info!("exits: {reason}");
            self.retire();
        }
    }

    /// As `raftlet node start`. Returns the reason for its exit.
    async fn serve(&self) -> anyhow::Result<String> {
        let (dir, address) = (self.dir.display(), network::address(self.host.get()));
        let line = format!("start --dir {dir} --peer-listen {address} {}", self.flags.borrow());
        tracing::info!("{line:.200}");
        // Three crashes in one entry would make it a poison entry, which needs an operator.
        if self.starts.replace(self.starts.get() + 1).is_multiple_of(3) {
            drop(fs::remove_file(self.dir.join(raftlet_state::crash_marker::FILE)));
        }
        let flags = COMMAND.with_borrow_mut(|command| command.try_get_matches_from_mut(line.split_whitespace()))?;
        let mut config = NodeConfig::from_arg_matches(&flags)?;
        PLAN.adjust(&mut config.settings);
        config.validate_input()?;
        let config = raftlet_node::prepare(config, None, &Health::default()).await?;
        self.id.set(config.id);
        let (peers, dropped) = (raftlet_node::bind_peers(&config)?, DROPPED_LINES.clone());
        let logs = Logs { modules: Lines::default(), problems: Lines::default(), dropped: dropped.clone() };
        let (engine, metrics) = (Arc::new(module::Engine), Arc::default());
        let process =
            Process { config, engine, metrics, started: Instant::now(), commit: "", admin_address: None, dropped };
        let services =
            Rc::new(Services::start(process, peers, None, logs, Arc::new(ClientCertificates::new(None))).await?);
        self.services.replace(Some(services.clone()));
        let reason = services.group.failed().await;
        if self.services().is_none() {
            std::future::pending().await
        }
        Ok(reason)
    }

    /// As on SIGTERM.
    pub fn shut_down(&'static self, down_ms: u64) {
        let Some(services) = self.services.take() else { return };
        self.spawn(async move {
            let mut drained = std::pin::pin!(async {
                services.group.consensus.transfer_leadership().await;
                services.group.drain(Duration::from_secs(1)).await;
            });
            // The node still commits entries meanwhile.
            while tokio::time::timeout(Duration::from_millis(1), &mut drained).await.is_err() {
                committed::observe(&services.group);
            }
            committed::observe(&services.group);
            let stopped = tokio::time::timeout(Duration::from_secs(30), services.group.stop()).await;
            assert!(stopped.is_ok(), "the shutdown hangs");
            self.crash(Loss::Nothing, down_ms);
        });
    }
}
