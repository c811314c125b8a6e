//! What modules may do while a node is low on memory. From `Feature::MemoryAlarm` these rules decide replicated results.

use raftlet_contract::Method;

pub const MEMORY_FULL: &str = "a node is low on memory, so writes that add data are rejected (memory alarm); delete data, or \
    give the nodes more memory";

/// How far cleanup may grow a store of this size, for tombstones and histories.
pub fn cleanup_reserve(store_bytes: u64) -> u64 {
    store_bytes / 16 + (1 << 20)
}

/// Whether a request frees data, or keeps a lease, as far as the host can tell without running it.
pub fn is_cleanup(method: Method, path: &str) -> bool {
    const ETCD_CALLS: [&str; 11] = [
        "KV/DeleteRange",
        "KV/Compact",
        "Lease/LeaseRevoke",
        "Lease/LeaseKeepAlive",
        "Auth/Authenticate",
        "Maintenance/Alarm",
        "kv/deleterange",
        "kv/compaction",
        "lease/revoke",
        "lease/keepalive",
        "auth/authenticate",
    ];
    method == Method::Delete || is_etcd_call(path) && ETCD_CALLS.iter().any(|call| path.ends_with(call))
}

/// An etcd module that is told that it is full rejects all calls but cleanup itself.
pub fn is_etcd_call(path: &str) -> bool {
    ["/etcdserverpb.", "/v3lockpb.", "/v3electionpb.", "/v3/kv/", "/v3/lease/", "/v3/auth/"]
        .iter()
        .any(|part| path.contains(part))
}
