//! The metrics of gRPC calls. Each module has a bounded number of series, and a caller sees only those of its modules.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::OfModule;
use crate::exposition::{Content, Line};

/// Limits on the gRPC methods of one module that get their own labels. On a route with parameters, clients choose the
/// names.
const GRPC_METHODS_MAX: usize = 1000;
const GRPC_NAME_BYTES_MAX: usize = 256;

/// The labels of a gRPC method: those that go-grpc-prometheus uses, and the module's path.
#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct GrpcMethod {
    pub module: String,
    pub grpc_service: String,
    pub grpc_method: String,
    pub grpc_type: &'static str,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash, EncodeLabelSet)]
struct GrpcEnded {
    #[prometheus(flatten)]
    method: GrpcMethod,
    grpc_code: &'static str,
}

/// The metrics of gRPC calls, under the names that other gRPC servers use.
#[derive(Debug, Clone)]
pub struct GrpcMetrics {
    /// The methods that have labels, by module.
    labelled: Arc<Mutex<HashMap<String, HashSet<GrpcMethod>>>>,
    started: Family<GrpcMethod, Counter>,
    handled: Family<GrpcEnded, Counter>,
    seconds: Family<GrpcMethod, Histogram, fn() -> Histogram>,
    received: Family<OfModule, Counter>,
    sent: Family<OfModule, Counter>,
}

impl Default for GrpcMetrics {
    fn default() -> Self {
        let seconds = || Histogram::new(exponential_buckets(0.0005, 2.0, 16));
        GrpcMetrics {
            labelled: Arc::default(),
            started: Family::default(),
            handled: Family::default(),
            seconds: Family::new_with_constructor(seconds),
            received: Family::default(),
            sent: Family::default(),
        }
    }
}

impl GrpcMetrics {
    /// The module's counters for bytes received and bytes sent.
    pub fn bytes(&self, module: &str) -> [Counter; 2] {
        let module = OfModule { module: module.into() };
        [&self.received, &self.sent].map(|family| family.get_or_create_owned(&module))
    }

    /// Counts the start of a call, and returns the labels under which it is counted. A name becomes `unknown` if it is
    /// too long, isn't visible ASCII, or exceeds the module's limit on methods.
    pub fn started(&self, mut method: GrpcMethod) -> GrpcMethod {
        if self.started.get(&method).is_none() && !self.admit(&method) {
            (method.grpc_service, method.grpc_method) = ("unknown".into(), "unknown".into());
        }
        self.started.get_or_create(&method).inc();
        method
    }

    fn admit(&self, method: &GrpcMethod) -> bool {
        let is_plain = |name: &str| name.len() <= GRPC_NAME_BYTES_MAX && name.bytes().all(|c| c.is_ascii_graphic());
        let mut labelled = self.labelled.lock().expect("no code panics under this lock");
        let own = labelled.entry(method.module.clone()).or_default();
        if own.len() < GRPC_METHODS_MAX && is_plain(&method.grpc_service) && is_plain(&method.grpc_method) {
            own.insert(method.clone());
        }
        own.contains(method)
    }

    /// Encodes the gRPC metrics of these modules only.
    pub(crate) fn encode(&self, text: &mut String, modules: &BTreeSet<&str>) -> std::fmt::Result {
        let mut all = String::new();
        encode_registry(&mut all, &self.registry())?;
        let is_shown = |line: &&str| match Line::parse(line.trim_end()).map(|line| line.content) {
            Some(Content::Sample { labels, .. }) => {
                labels.iter().any(|(name, path)| *name == "module" && modules.contains(path))
            }
            metadata => metadata.is_some(),
        };
        text.extend(all.split_inclusive('\n').filter(is_shown));
        Ok(())
    }

    pub fn handled(&self, method: GrpcMethod, grpc_code: &'static str, took: Duration) {
        self.seconds.get_or_create(&method).observe(took.as_secs_f64());
        self.handled.get_or_create(&GrpcEnded { method, grpc_code }).inc();
    }

    pub(crate) fn registry(&self) -> Registry {
        let mut registry = Registry::with_prefix("grpc_server");
        registry.register("started", "gRPC calls started, by module and method", self.started.clone());
        registry.register("handled", "gRPC calls completed, by module, method and status code", self.handled.clone());
        registry.register_with_unit(
            "handling",
            "Duration of gRPC calls, by module and method",
            Unit::Seconds,
            self.seconds.clone(),
        );
        registry.register(
            "received_bytes",
            "Bytes of gRPC messages received from clients, by module",
            self.received.clone(),
        );
        registry.register("sent_bytes", "Bytes of gRPC messages sent to clients, by module", self.sent.clone());
        registry
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Metrics;

    #[test]
    fn callers_see_the_calls_of_their_modules_under_a_bounded_number_of_names() {
        let metrics = Metrics::new();
        let call = |module: &str, name: &str| {
            let (module, grpc_service, grpc_method) = (module.into(), "s".into(), name.into());
            metrics.http.grpc.started(GrpcMethod { module, grpc_service, grpc_method, grpc_type: "unary" }).grpc_method
        };
        assert_eq!([call("/a", "a\u{9b}"), call("/a", &"a".repeat(GRPC_NAME_BYTES_MAX + 1))], ["unknown"; 2]);
        for name in (0..GRPC_METHODS_MAX).map(|number| number.to_string()) {
            assert_eq!(call("/a", &name), name);
        }
        let forged = "\",module=\"/a";
        assert_eq!([call("/a", "more"), call("/a", "0"), call("/b", forged)], ["unknown", "0", forged]);
        let calls =
            |module| metrics.encode([(module, [0; 6])].into_iter()).matches("grpc_server_started_total").count();
        assert_eq!([calls("/a"), calls("/b"), calls("/c")], [GRPC_METHODS_MAX + 1, 1, 0]);
    }
}
