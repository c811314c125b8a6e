//! The messages of etcd's protocol and of the module's import, generated from `examples/etcd/etcd.proto`.

include!(concat!(env!("OUT_DIR"), "/messages.rs"));

impl ImportRequest {
    /// A request that only performs this step.
    pub fn of(step: ImportStep) -> ImportRequest {
        ImportRequest { step: step.into(), ..ImportRequest::default() }
    }
}
