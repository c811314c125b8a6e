//! `/metrics`: the metrics that etcd's dashboards and alerts use, as far as the module knows them. The host adds the
//! rest.

use raftlet_machine::guest::{Context, StoreView};
use raftlet_machine::{ArchivedRequest, METRICS, Reply};

use crate::cluster::{self, ClusterInfo};
use crate::history::Meta;

pub fn response(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
    let (info, meta) = (ClusterInfo::of(request), Meta::load(store));
    let bytes = info.store_bytes;
    let gauges = [
        ("etcd_server_has_leader", "1 if there is a leader", i64::from(info.leader.is_some())),
        ("etcd_server_is_leader", "1 on the leader", i64::from(info.leader == Some(info.node))),
        ("etcd_server_is_learner", "1 if this node has no vote", i64::from(info.is_learner())),
        ("etcd_server_quota_backend_bytes", "Bytes that the data may have", cluster::quota(ctx)),
        ("etcd_mvcc_db_total_size_in_bytes", "Bytes of the data, with its history", bytes),
        ("etcd_mvcc_db_total_size_in_use_in_bytes", "The same: nothing else takes room", bytes),
        ("etcd_debugging_mvcc_current_revision", "The newest revision", meta.revision),
        ("etcd_debugging_mvcc_compact_revision", "Older revisions were compacted", meta.compacted),
    ];
    let gauge = |(name, help, value)| format!("# HELP {name} {help}.\n# TYPE {name} gauge\n{name} {value}\n");
    let mut text: String = gauges.map(gauge).concat();
    let name = "etcd_server_leader_changes_seen";
    text += &format!("# HELP {name} Elections.\n# TYPE {name} counter\n{name}_total {}\n", ctx.term);
    Reply::status(200).with_header(METRICS, "true").with_body("text/plain; charset=utf-8", text)
}
