//! What the metrics port reports. It listens from the start of the process, so that a node that recovers or waits for an
//! invitation counts as alive, but not as ready.

use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use raftlet_config::NodeConfig;
use raftlet_http::{Api as _, Probes, Server};
use raftlet_program::Rejection;

use crate::service::Service;

/// The metrics of a node whose Raft group isn't running.
pub(super) const NOT_READY: &str = "# TYPE raftlet_ready gauge\nraftlet_ready 0\n# EOF\n";

#[derive(Default)]
pub struct Health {
    /// Why the node hasn't started, if it waits for something.
    waiting: Mutex<Option<String>>,
    service: OnceLock<Weak<Service>>,
}

impl Health {
    /// Serves `--metrics-listen`, if it is set.
    pub fn listen(self: &Arc<Self>, config: &NodeConfig) -> anyhow::Result<Option<Server>> {
        let Some(address) = config.metrics_listen else { return Ok(None) };
        let listener = super::bind(address, "--metrics-listen")?;
        tracing::info!("serving probes and metrics on {}", listener.local_addr()?);
        Ok(Some(Server::start_probes(listener, self.clone())))
    }

    /// Also logs the reason, if it is new.
    pub(super) fn set_waiting(&self, reason: Option<String>) {
        let mut waiting = self.waiting.lock();
        if let Some(reason) = reason.as_ref().filter(|_| *waiting != reason) {
            tracing::info!("this node is not ready: {reason}");
        }
        *waiting = reason;
    }

    pub(super) fn set_started(&self, service: &Arc<Service>) {
        self.service.get_or_init(|| Arc::downgrade(service));
    }

    fn service(&self) -> Option<Arc<Service>> {
        self.service.get()?.upgrade()
    }
}

impl Probes for Health {
    fn ready(&self) -> Result<(), Rejection> {
        let waiting = || self.waiting.lock().clone();
        let reason = || waiting().unwrap_or_else(|| "this node is starting or stopping".into());
        self.service().ok_or_else(reason)?.ready()
    }

    fn metrics(&self) -> String {
        self.service().map_or_else(|| NOT_READY.into(), |service| service.metrics(None))
    }
}
