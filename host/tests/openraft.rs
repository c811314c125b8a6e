//! How openraft reports a failed write. A batch is proposed again after `ForwardToLeader`, so that error must mean that the
//! entry was never in a log. This test runs openraft on the real log.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use openraft::alias::SnapshotOf;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::impls::ProgressResponder;
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendResult, ClientWriteResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{Raft, RaftNetworkFactory, RaftNetworkV2};
use raftlet_entry::codec::log_id;
use raftlet_entry::{BatchId, Entry, LogId, Member, NodeId, SnapshotFile, TypeConfig, Vote, testing};
use raftlet_log::{LogOptions, SledLog};
use raftlet_program::Rejection;
use raftlet_program::{BatchReplies, CompiledModule, Compiler, Limits};
use raftlet_raft::was_never_logged;
use raftlet_state::snapshot::Snapshots;
use raftlet_state::{ApplyControl, ApplyObserver, Backlog, Gate, StateMachine};

/// Peers that vote for anybody, follow, and take no entry.
struct Voters;

impl RaftNetworkFactory<TypeConfig> for Voters {
    type Network = Voters;

    async fn new_client(&mut self, _: NodeId, _: &Member) -> Voters {
        Voters
    }
}

impl RaftNetworkV2<TypeConfig> for Voters {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        if request.entries.is_empty() {
            return Ok(Ok(request.prev_log_id));
        }
        std::future::pending().await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(VoteResponse::new(request.vote, request.last_log_id, true))
    }

    async fn full_snapshot(
        &mut self,
        _: Vote,
        _: SnapshotOf<TypeConfig, SnapshotFile>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        std::future::pending().await
    }
}

/// Nothing is applied that it would be told of.
struct Noop;

impl ApplyObserver for Noop {
    fn applied(&self, _: BatchId, _: LogId, _: BatchReplies) {}
    fn changed(&self, _: raftlet_state::ChangeResult) {}
    fn term_began(&self, _: u64, _: &[BatchId]) {}
    fn withheld(&self, _: BatchId) {}
    fn replaced(&self) {}
}

impl Backlog for Noop {
    fn read(&self, _: u64, _: u64) -> std::io::Result<Vec<Entry>> {
        Ok(Vec::new())
    }
}

impl Compiler for Noop {
    fn identity(&self, _: u32) -> &str {
        "none"
    }

    fn compile(&self, _: &[u8], _: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        Err("no module is activated here".into())
    }
}

async fn write(raft: &Raft<TypeConfig, StateMachine>) -> ClientWriteResult<TypeConfig> {
    let openraft::EntryPayload::Normal(proposal) = testing::entry(1, 1, 10).payload else { unreachable!() };
    let (responder, completed) = ProgressResponder::complete_only();
    raft.write(proposal).responder(responder).await.unwrap();
    completed.await.unwrap()
}

#[tokio::test]
async fn forward_to_leader_implies_entry_was_never_logged() {
    let dir = tempfile::tempdir().unwrap();
    let log = SledLog::open(dir.path(), LogOptions::default()).unwrap();
    let snapshots = Snapshots::open(dir.path()).unwrap();
    let control = ApplyControl {
        gate: Gate::open(dir.path(), &[], None).unwrap(),
        backlog: Box::new(Noop),
        last_index_at_start: 0,
    };
    let (machine, _view) =
        StateMachine::start(Arc::new(Noop), snapshots, Arc::new(Noop), Arc::default(), control).unwrap();
    let config = Arc::new(openraft::Config::default().validate().unwrap());
    let raft = Raft::new(1, config, Voters, log.clone(), machine).await.unwrap();
    let member = |id: u64| (id, Member { address: format!("127.0.0.1:{id}"), identity: id, ..Member::default() });
    raft.initialize((1..=3).map(member).collect::<BTreeMap<_, _>>()).await.unwrap();
    let timeout = Some(Duration::from_secs(60));
    // A leader takes writes once a quorum has heard of it.
    raft.wait(timeout).metrics(|m| m.last_quorum_acked.is_some(), "a leader").await.unwrap();

    let before = raft.metrics().borrow_watched().last_log_index;
    let overwritten = tokio::spawn({
        let raft = raft.clone();
        async move { write(&raft).await }
    });
    raft.wait(timeout).log_index(before.map(|i| i + 1), "logged").await.unwrap();
    // Another leader overwrites everything after the first entry.
    let entries = testing::entries(99, 1..2, 10);
    let vote = Vote::new_committed(99, 2);
    let append = AppendEntriesRequest { vote, prev_log_id: Some(log_id(0, 0)), entries, leader_commit: None };
    assert!(raft.append_entries(append).await.unwrap().is_ok());
    let result = overwritten.await.unwrap();
    assert!(result.is_err() && !was_never_logged(&result), "it was logged: {result:?}");

    let before = raft.metrics().borrow_watched().last_log_index;
    let result = write(&raft).await;
    assert!(was_never_logged(&result), "{result:?}");
    assert_eq!(raft.metrics().borrow_watched().last_log_index, before, "this node follows: it logs nothing by itself");
    raft.shutdown().await.unwrap();
}
