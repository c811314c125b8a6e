//! A second module under constant load, so that the module under test is applied concurrently with another one.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use crate::process::run;
use crate::{Client, Cluster, paths, wait};

/// The range of the pause between two requests.
const PAUSE_MIN: Duration = Duration::from_millis(50);
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub struct Busy {
    stop: Arc<AtomicBool>,
    client: Option<JoinHandle<()>>,
}

impl Busy {
    /// The nodes must have admin listeners.
    pub fn start(cluster: &Cluster) -> Busy {
        let module = paths::guest("hostile");
        wait::until("a second module is deployed", wait::LONG, || {
            let status: serde_json::Value = cluster.client(cluster.leader()).get("/_/status").ok()?.json();
            let admin = status["admin_address"].as_str().expect("an admin listener").to_owned();
            let deploy = ["module", "deploy", module.to_str().expect("text"), "--at", "/busy", "--admin", &admin];
            let fuel = ["--limit", "fuel_per_command=25000000", "--limit", "fuel_frame=25000000"];
            run(&[&deploy[..], &fuel].concat(), wait::LONG).status.success().then_some(())
        });
        let (stop, addresses) = (Arc::new(AtomicBool::new(false)), cluster.addresses());
        let should_stop = stop.clone();
        let client = thread::spawn(move || {
            for address in addresses.iter().cycle().take_while(|_| !should_stop.load(Relaxed)) {
                // It burns all the fuel that a command has.
                let started = Instant::now();
                drop(Client::new(*address).request("POST", "/busy/loop", &[], b""));
                // It is busy half of the time, so that a restarted node can catch up with it.
                sleep(started.elapsed().clamp(PAUSE_MIN, PAUSE_MAX));
            }
        });
        Busy { stop, client: Some(client) }
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.stop.store(true, Relaxed);
        if let Some(client) = self.client.take() {
            drop(client.join());
        }
    }
}
