//! The metrics of the network between nodes, with a series for each peer.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct NodeLabel {
    node: u64,
}

/// The metrics of the connections to other nodes. Clones share their values.
#[derive(Debug, Clone)]
pub struct PeerMetrics {
    received: Family<NodeLabel, Counter>,
    sent: Family<NodeLabel, Counter>,
    unreachable: Family<NodeLabel, Counter>,
    round_trip: Family<NodeLabel, Histogram, fn() -> Histogram>,
}

impl Default for PeerMetrics {
    fn default() -> Self {
        let seconds = || Histogram::new(exponential_buckets(0.0001, 2.0, 16));
        PeerMetrics {
            received: Family::default(),
            sent: Family::default(),
            unreachable: Family::default(),
            round_trip: Family::new_with_constructor(seconds),
        }
    }
}

impl PeerMetrics {
    /// The counters for bytes received from the node and bytes sent to it.
    pub fn bytes(&self, node: u64) -> [Counter; 2] {
        // Create the series before the first failure, so that `rate()` counts that one too.
        let _ = self.unreachable.get_or_create(&NodeLabel { node });
        [&self.received, &self.sent].map(|family| family.get_or_create_owned(&NodeLabel { node }))
    }

    pub fn unreachable(&self, node: u64) {
        self.unreachable.get_or_create(&NodeLabel { node }).inc();
    }

    /// Records the round-trip time of a small request.
    pub fn round_trip(&self, node: u64, elapsed: Duration) {
        self.round_trip.get_or_create(&NodeLabel { node }).observe(elapsed.as_secs_f64());
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register("peer_received_bytes", "Bytes received from each peer node", self.received.clone());
        registry.register("peer_sent_bytes", "Bytes sent to each peer node", self.sent.clone());
        registry.register("peer_unreachable", "Failed attempts to connect to each peer node", self.unreachable.clone());
        registry.register(
            "peer_unreached",
            "Failed attempts to connect to each peer node. The earlier name of raftlet_peer_unreachable",
            self.unreachable.clone(),
        );
        let round_trip = self.round_trip.clone();
        registry.register_with_unit(
            "peer_round_trip",
            "Round-trip time of small requests to each peer node",
            Unit::Seconds,
            round_trip,
        );
    }
}
