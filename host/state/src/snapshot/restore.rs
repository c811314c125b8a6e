//! Turns the loaded content of a snapshot into a state whose modules are ready to run.

use std::sync::Arc;

use bytes::Bytes;
use raftlet_program::{Compiler, LocalFault};

use super::{LoadedSnapshot, UploadHeader};
use crate::idempotency::IdempotencyTable;
use crate::module::deploy::{compile, warn_of_other_engine};
use crate::module::shared_bytes::shared;
use crate::{
    Activation, Active, Changes, ClusterSecret, ClusterState, ConsistentState, Installed, Mount, Mounts, State, Upload,
    Uploads,
};

/// Builds the state that a snapshot holds. Compiles its modules unless they are in `active`, which may take seconds. An
/// error is this machine's, because another node has run these modules.
pub fn restore(
    compiler: &dyn Compiler,
    loaded: LoadedSnapshot,
    active: &Mounts,
) -> Result<ConsistentState, LocalFault> {
    let LoadedSnapshot { header, stores, code, upload_data } = loaded;
    let mut mounts = Vec::new();
    for (head, (map, records)) in header.mounts.into_iter().zip(stores) {
        let idempotency = IdempotencyTable::restore(records)
            .map_err(|e| LocalFault(format!("the snapshot's idempotency keys can't be read: {e}")))?;
        let next = |activation: Activation| {
            let module = shared(&activation.digest, code.get(&activation.digest).map_or(&[], |module| module));
            Active { activation, module }
        };
        let (new, previous) = (next(head.activation), head.previous.map(next));
        let limits = new.activation.limits.of_engine(&new.activation.engine);
        let same = |mount: &&Arc<Mount>| {
            let compiled = &mount.module.compiled;
            let active = &mount.module.active.activation;
            *compiled.digest() == new.activation.digest
                && *compiled.limits() == limits
                && active.settings == new.activation.settings
        };
        let compiled = match active.iter().find(same) {
            Some(mount) => mount.module.compiled.clone(),
            None => compile(compiler, &new.module, &new.activation)?,
        };
        warn_of_other_engine(&new.activation, header.level, compiler);
        let mount = Mount {
            map,
            idempotency,
            migration: head.migration,
            reach: Arc::new(head.reach),
            key_epoch: head.key_epoch,
            digest: head.digest,
            alarm: header.memory_alarm.0.since.zip(header.memory_alarm.1.get(mounts.len()).copied()),
            ..Mount::new(Installed { active: new, compiled, previous }, head.first_command, header.last.index)
        };
        mounts.push(Arc::new(mount));
    }
    let mut upload_data = Bytes::from(upload_data);
    let upload = |head: UploadHeader| {
        let UploadHeader { first, next_sequence, time_ms, bytes } = head;
        // The reader has checked the sum of their sizes.
        Arc::new(Upload { first, next_sequence, time_ms, chunks: vec![upload_data.split_to(bytes as usize)] })
    };
    let uploads = Uploads(header.uploads.into_iter().map(upload).collect());
    let cluster = ClusterState {
        applied: Some(header.last),
        membership: Arc::new(header.membership),
        highest_node: header.highest_node,
        time_ms: header.time_ms,
        leadership: header.leadership,
        first_command: header.first_command,
        cluster_id: header.cluster,
        level: header.level,
        secret: ClusterSecret::open(compiler, header.secret)?.into(),
        retained: Arc::new(header.retained),
        changes: Changes::of_snapshot(header.last.index, header.time_ms),
        uploads,
        tokens: Arc::new(header.tokens),
        revoked: Arc::new(header.revoked),
        is_paused: header.is_paused,
        memory_alarm: header.memory_alarm.0,
        leader_settled: 0,
    };
    Ok(ConsistentState {
        state: State { cluster, mounts: mounts.into_iter().collect(), ..State::default() },
        digest: header.chain,
    })
}
