//! The metrics of gRPC calls. Each module has a bounded number of series, and a caller sees only those of its modules.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::RwLock;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::ModuleLabel;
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
struct HandledLabels {
    #[prometheus(flatten)]
    method: GrpcMethod,
    grpc_code: &'static str,
}

/// The metrics of gRPC calls, under the names that other gRPC servers use.
#[derive(Debug, Clone)]
pub struct GrpcMetrics {
    /// The methods that have labels, by module.
    labelled: Arc<RwLock<HashMap<String, Methods>>>,
    started: Family<GrpcMethod, Counter>,
    handled: Family<HandledLabels, Counter>,
    seconds: Family<GrpcMethod, Histogram, fn() -> Histogram>,
    received: Family<ModuleLabel, Counter>,
    sent: Family<ModuleLabel, Counter>,
}

type Methods = HashMap<GrpcMethod, Arc<MethodMetrics>>;

/// The series of one method, so that a call looks them up once.
#[derive(Debug)]
pub struct MethodMetrics {
    labels: GrpcMethod,
    started: Counter,
    seconds: Histogram,
    handled: Family<HandledLabels, Counter>,
    succeeded: OnceLock<Counter>,
}

impl MethodMetrics {
    pub fn start(&self) {
        self.started.inc();
    }

    pub fn end(&self, grpc_code: &'static str, elapsed: Duration) {
        self.seconds.observe(elapsed.as_secs_f64());
        let handled = || self.handled.get_or_create_owned(&HandledLabels { method: self.labels.clone(), grpc_code });
        if grpc_code == "OK" {
            self.succeeded.get_or_init(handled).inc()
        } else {
            handled().inc()
        };
    }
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
        let module = ModuleLabel { module: module.into() };
        [&self.received, &self.sent].map(|family| family.get_or_create_owned(&module))
    }

    /// The series of a method that has been called before.
    pub fn known(&self, method: &GrpcMethod) -> Option<Arc<MethodMetrics>> {
        self.labelled.read().get(&method.module)?.get(method).cloned()
    }

    /// The series of a method. A name becomes `unknown` if it is too long, isn't visible ASCII, or exceeds the module's limit
    /// on methods.
    pub fn method(&self, mut labels: GrpcMethod) -> Arc<MethodMetrics> {
        let is_plain = |name: &str| name.len() <= GRPC_NAME_BYTES_MAX && name.bytes().all(|c| c.is_ascii_graphic());
        let mut labelled = self.labelled.write();
        let own = labelled.entry(labels.module.clone()).or_default();
        let is_unknown = |known: &&GrpcMethod| known.grpc_service == "unknown" && known.grpc_method == "unknown";
        let is_full =
            own.len() >= GRPC_METHODS_MAX && own.len() - own.keys().filter(is_unknown).count() >= GRPC_METHODS_MAX;
        if !own.contains_key(&labels) && (is_full || !is_plain(&labels.grpc_service) || !is_plain(&labels.grpc_method))
        {
            (labels.grpc_service, labels.grpc_method) = ("unknown".into(), "unknown".into());
        }
        let new = |labels: &GrpcMethod| MethodMetrics {
            started: self.started.get_or_create_owned(labels),
            seconds: self.seconds.get_or_create_owned(labels),
            handled: self.handled.clone(),
            succeeded: OnceLock::new(),
            labels: labels.clone(),
        };
        own.entry(labels).or_insert_with_key(|labels| Arc::new(new(labels))).clone()
    }

    /// Encodes the gRPC metrics of these modules only.
    pub(crate) fn encode(&self, text: &mut String, modules: &BTreeSet<&str>) -> std::fmt::Result {
        let mut all = String::new();
        encode_registry(&mut all, &self.registry())?;
        let is_visible = |line: &&str| match Line::parse(line.trim_end()).map(|line| line.content) {
            Some(Content::Sample { labels, .. }) => {
                labels.iter().any(|(name, path)| *name == "module" && modules.contains(path))
            }
            metadata => metadata.is_some(),
        };
        text.extend(all.split_inclusive('\n').filter(is_visible));
        Ok(())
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
    fn grpc_metrics_are_filtered_by_module_with_bounded_cardinality() {
        let metrics = Metrics::new();
        let call = |module: &str, name: &str| {
            let (module, grpc_service, grpc_method) = (module.into(), "s".into(), name.into());
            metrics
                .http
                .grpc
                .method(GrpcMethod { module, grpc_service, grpc_method, grpc_type: "unary" })
                .labels
                .grpc_method
                .clone()
        };
        assert_eq!([call("/a", "a\u{9b}"), call("/a", &"a".repeat(GRPC_NAME_BYTES_MAX + 1))], ["unknown"; 2]);
        for name in (0..GRPC_METHODS_MAX).map(|number| number.to_string()) {
            assert_eq!(call("/a", &name), name);
        }
        let forged = "\",module=\"/a";
        assert_eq!([call("/a", "more"), call("/a", "0"), call("/b", forged)], ["unknown", "0", forged]);
        let calls =
            |module| metrics.encode([(module, [0; 7])].into_iter()).matches("grpc_server_started_total").count();
        assert_eq!([calls("/a"), calls("/b"), calls("/c")], [GRPC_METHODS_MAX + 1, 1, 0]);
    }
}
