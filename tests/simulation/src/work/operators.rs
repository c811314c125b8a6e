//! Operators' changes to modules and their data, and those to the cluster that keep its members. They may all overlap.

use std::cell::RefCell;

use bytes::Bytes;
use raftlet_http::{DataError, DataRequest, ModuleChange, ModuleSpec, NodeChange};
use raftlet_program::{ChangeError, RestoreProgress};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{any_node, clients, unique_id};
use crate::check::history::{self, Outcome, Request};
use crate::module;
use crate::plan::{PLAN, one_in, pick};
use crate::system::node::{self, Node};
use crate::trace::cover;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Deploy,
    Remove,
    Restore,
    Import,
    TransferLeadership,
    Rekey,
}

use Kind::*;
pub const KINDS: [Kind; 6] = [Deploy, Remove, Restore, Import, TransferLeadership, Rekey];
/// The first is never removed or restored.
const MODULES: [&str; 3] = ["/", "/a", "/b"];

thread_local!(static BACKUPS: RefCell<Vec<(Request, Bytes)>> = RefCell::default());

/// Returns when the faults have ended and all requests have a response.
pub async fn run() {
    let mut operators = JoinSet::new();
    while let Some(kind) = PLAN.changes.next().await {
        operators.spawn_local(request(any_node().await, kind));
    }
    operators.join_all().await;
}

async fn request(node: &'static Node, kind: Kind) {
    let path = pick(&MODULES[1..]);
    match kind {
        Deploy => drop(deploy(node, if one_in(5) { MODULES[0] } else { path }).await),
        Remove => drop(change(node, path, Request::Remove, ModuleChange::Remove { revoke_tokens: false }).await),
        Restore => match BACKUPS.with_borrow(|backups| fastrand::choice(backups).cloned()).filter(|_| !one_in(3)) {
            None => back_up(node, path).await,
            Some((request, backup)) => {
                let progress = watch::Sender::new(RestoreProgress { phase: "receiving", bytes: None });
                change(
                    node,
                    path,
                    request,
                    ModuleChange::Restore { backup, replaces: None, revoke_tokens: false, progress },
                )
                .await;
            }
        },
        Import => import(node, fastrand::usize(..MODULES.len())).await,
        // These two interrupt all other work.
        TransferLeadership | Rekey if !one_in(3) => {}
        TransferLeadership | Rekey => {
            let successor = fastrand::bool().then(|| pick(&node::active()).id.get());
            let change =
                if matches!(kind, Rekey) { NodeChange::Rekey } else { NodeChange::TransferLeadership(successor) };
            tracing::info!("at {node}: {change:?}");
            let outcome = change_nodes(node, change).await;
            tracing::info!("at {node}: {kind:?}: {outcome:?}");
            if let Some(Outcome::Done { .. }) = outcome {
                cover(&format!("{kind:?}.Done"));
            }
        }
    }
}

fn outcome(response: Result<Vec<u8>, ChangeError>) -> Outcome {
    match response {
        Ok(json) => {
            Outcome::Done { index: serde_json::from_slice::<serde_json::Value>(&json).unwrap()["index"].as_u64() }
        }
        Err(ChangeError::Unknown(reason)) => Outcome::Unknown(reason),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

pub async fn change_nodes(node: &'static Node, change: NodeChange) -> Option<Outcome> {
    node.call(async |services| services.admin.change_nodes(change).await).await.map(outcome)
}

async fn change(node: &'static Node, path: &'static str, request: Request, change: ModuleChange) -> Outcome {
    let end = history::begin(node, path, request);
    end(node
        .call(async move |services| services.admin.change(path, change, None, &mut Vec::new()).await)
        .await
        .map(outcome))
}

pub async fn deploy(node: &'static Node, path: &'static str) -> Outcome {
    let version = unique_id();
    let limits = vec![
        ("idempotency_window_ms".into(), PLAN.idempotency_window_ms),
        ("idempotency_keys_max".into(), PLAN.idempotency_keys_max),
    ];
    // Settings are encrypted with the cluster key.
    let settings = one_in(3).then(|| ("VERSION".into(), version.to_string())).into_iter().collect();
    let spec = ModuleSpec { module: module::build(version).into(), limits, settings, ..ModuleSpec::default() };
    change(node, path, Request::Deploy { version }, ModuleChange::Deploy(spec)).await
}

async fn back_up(node: &'static Node, from: &'static str) {
    let end = history::begin(node, from, Request::Backup);
    let backup = node.call(async move |services| services.admin.snapshot(Some(from)).await).await;
    end(backup.map(|backup| {
        backup.map_or_else(Outcome::Rejected, |backup| {
            let bytes = (backup.read)(backup.bytes as usize, 0).unwrap();
            BACKUPS.with_borrow_mut(|backups| backups.push((Request::Restore { from, index: backup.index }, bytes)));
            Outcome::Done { index: Some(backup.index) }
        })
    }));
}

async fn import(node: &'static Node, module: usize) {
    let value = unique_id();
    let lines = format!(r#"{{"key": "/x", "value": "{value}"}}"#).into();
    let request = DataRequest::Import { lines, first_line: 1, table: None, force: false, is_dry_run: false };
    let end = history::begin(node, clients::REGISTERS[module], Request::Import { value });
    let imported =
        node.call(async move |services| match services.admin.data(MODULES[module], request, &|| true).await {
            Ok(_) => Outcome::Done { index: None },
            Err(DataError::Change(error)) => outcome(Err(error)),
            Err(other) => Outcome::Rejected(format!("{other:?}")),
        });
    end(imported.await);
}
