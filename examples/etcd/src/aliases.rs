//! etcd's equivalents of the host's errors and metric names. Clients compare error messages, and dashboards and alerts
//! look for metric names.

pub const ERRORS: [(&str, &str); 7] = [
    ("no-leader", "14 etcdserver: request timed out"),
    ("lagging", "14 etcdserver: request timed out"),
    ("timeout", "14 etcdserver: request timed out"),
    ("overloaded", "8 etcdserver: too many requests"),
    ("shutting-down", "14 etcdserver: server stopped"),
    ("too-large", "3 etcdserver: request is too large"),
    ("store-full", "8 etcdserver: mvcc: database space exceeded"),
];

pub const METRICS: [(&str, &str); 8] = [
    ("raftlet_fsync_seconds", "etcd_disk_wal_fsync_duration_seconds"),
    ("raftlet_commands_failed", "etcd_server_proposals_failed"),
    ("raftlet_peer_received_bytes{node", "etcd_network_peer_received_bytes{From"),
    ("raftlet_peer_sent_bytes{node", "etcd_network_peer_sent_bytes{To"),
    ("raftlet_peer_unreached{node", "etcd_network_peer_sent_failures{To"),
    ("raftlet_peer_round_trip_seconds{node", "etcd_network_peer_round_trip_time_seconds{To"),
    ("grpc_server_received_bytes", "etcd_network_client_grpc_received_bytes"),
    ("grpc_server_sent_bytes", "etcd_network_client_grpc_sent_bytes"),
];
