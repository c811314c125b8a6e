//! What the host itself serves: the status page, probes, OpenAPI documents, generated clients and the metrics of modules.

pub mod module_client;
pub mod module_metrics;
pub mod openapi;
pub mod probes;
pub mod route_pattern;
pub mod status_page;
