//! The metrics of clients' connections and HTTP requests.

use std::sync::atomic::AtomicU64;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::GrpcMetrics;

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RequestLabels {
    class: &'static str,
    status: &'static str,
}

/// The metrics of the client port. Clones share their values.
#[derive(Debug, Clone, Default)]
pub struct HttpMetrics {
    requests: Family<RequestLabels, Counter>,
    pub requests_in_flight: Gauge<u64, AtomicU64>,
    pub connections_accepted: Counter,
    pub connections_open: Gauge<u64, AtomicU64>,
    pub unread_replies_bytes: Gauge<u64, AtomicU64>,
    pub replies_cut_off: Counter,
    pub grpc: GrpcMetrics,
}

impl HttpMetrics {
    /// The counter for requests of a `class` (`command`, `query`, `grpc`, `bulk` or `host`) and of the class of
    /// `status`.
    pub fn requests(&self, class: &'static str, status: u16) -> Counter {
        let status = ["1xx", "2xx", "3xx", "4xx", "5xx"][usize::from(status / 100).clamp(1, 5) - 1];
        self.requests.get_or_create_owned(&RequestLabels { class, status })
    }

    /// Registers all but `unread_replies_bytes`, which is listed with the node's other gauges, and `grpc`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "http_requests",
            "HTTP requests handled on the client port, by request class and status class",
            self.requests.clone(),
        );
        registry.register(
            "http_requests_in_flight",
            "HTTP requests on the client port that are waiting for their response to start",
            self.requests_in_flight.clone(),
        );
        registry.register("http_connections", "Open connections on the client port", self.connections_open.clone());
        registry.register(
            "http_accepted",
            "Connections accepted on the client port",
            self.connections_accepted.clone(),
        );
        registry.register(
            "replies_cut_off",
            "Responses aborted because all unread responses together exceeded --replies-bytes-max",
            self.replies_cut_off.clone(),
        );
    }
}
