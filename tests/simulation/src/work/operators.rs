//! Operators' changes to modules and their data, and those to the cluster that keep its members. They may all overlap.

use std::cell::RefCell;
use std::sync::OnceLock;

use bytes::Bytes;
use raftlet_admin::Deployed;
use raftlet_admin::RestoreProgress;
use raftlet_admin::{DataRequest, ModuleSpec, NodeChange};
use raftlet_http::{DataError, ModuleChange, TokenRequest};
use raftlet_program::{Access, Caller, ChangeError};
use raftlet_raft::secret;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::{any_node, clients, unique_id, until};
use crate::check::committed;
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
    CreateToken,
    TransferLeadership,
    Rekey,
}

use Kind::*;
pub const KINDS: [Kind; 7] = [Deploy, CreateToken, Import, Remove, Restore, TransferLeadership, Rekey];
/// The first is never removed or restored.
const MODULES: [&str; 3] = ["/", "/a", "/b"];

static FIRST_KEY: OnceLock<secret::Key> = OnceLock::new();

thread_local!(static BACKUPS: RefCell<Vec<(Request, Bytes)>> = RefCell::default());

/// Returns when the faults have ended and all requests have a response.
pub async fn run() {
    let first_keys = || secret::read(&node::all().next().unwrap().dir).unwrap();
    until(|| node::all().next().unwrap().services().is_some()).await;
    FIRST_KEY.get_or_init(|| *first_keys().unwrap().in_use());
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
                let progress = watch::Sender::new(RestoreProgress { phase: "receiving".into(), bytes: None });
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
        CreateToken => create_token(node).await,
        // These two interrupt all other work.
        TransferLeadership | Rekey if !one_in(3) => {}
        TransferLeadership | Rekey => {
            let successor = fastrand::bool().then(|| pick(&node::active()).id.get());
            let change =
                if matches!(kind, Rekey) { NodeChange::Rekey } else { NodeChange::TransferLeadership(successor) };
            tracing::info!("at {node}: {change:?}");
            let outcome = change_nodes(node, change).await;
            if matches!((kind, &outcome), (Rekey, Some(Outcome::Done { .. }))) {
                check_rotation();
            }
            tracing::info!("at {node}: {kind:?}: {outcome:?}");
            if let Some(Outcome::Done { .. }) = outcome {
                cover(&format!("{kind:?}.Done"));
            }
        }
    }
}

/// No member accepts the cluster's first key any more. Later keys may be back, through a rotation that overlaps.
fn check_rotation() {
    let is_member = |node: &&Node| node.is_alive() && committed::membership().get_node(&node.id.get()).is_some();
    for node in node::active().into_iter().filter(is_member) {
        let keys = secret::read(&node.dir).unwrap();
        assert!(keys.is_none_or(|keys| !keys.valid.contains(FIRST_KEY.get().unwrap())), "{node} accepts a retired key");
    }
}

fn outcome(response: Result<Option<u64>, ChangeError>) -> Outcome {
    match response {
        Ok(index) => Outcome::Done { index },
        Err(ChangeError::Unknown(reason)) => Outcome::Unknown(reason),
        Err(error) => Outcome::Rejected(error.to_string()),
    }
}

pub async fn change_nodes(node: &'static Node, change: NodeChange) -> Option<Outcome> {
    node.call(async |services| services.admin.change_nodes(change).await.map(|_| None)).await.map(outcome)
}

async fn change(node: &'static Node, path: &'static str, request: Request, change: ModuleChange) -> Outcome {
    let end = history::begin(node, path, request);
    end(node
        .call(async move |services| {
            services
                .admin
                .change(path, change, None, &mut Vec::new())
                .await
                .map(|done| if let Deployed::Changed(changed) = done { changed.index } else { None })
        })
        .await
        .map(outcome))
}

pub async fn deploy(node: &'static Node, path: &'static str) -> Outcome {
    let version = unique_id();
    let limits = vec![
        ("idempotency_window_ms".into(), PLAN.idempotency_window_ms),
        (
            "idempotency_keys_max".into(),
            if PLAN.idempotency_window_ms < 10_000 { pick(&[8, 100_000]) } else { 100_000 },
        ),
    ];
    // Settings are encrypted with the cluster key.
    let settings = one_in(3).then(|| ("VERSION".into(), version.to_string())).into_iter().collect();
    let spec = ModuleSpec { module: module::build(version).into(), limits, settings, ..ModuleSpec::default() };
    change(node, path, Request::Deploy { version }, ModuleChange::Deploy(spec)).await
}

async fn create_token(node: &'static Node) {
    let name = unique_id();
    let caller = Caller { name: name.to_string(), access: Access::Read, path: "/".into(), groups: Default::default() };
    let end = history::begin(node, "", Request::CreateToken { name });
    end(node
        .call(async |services| {
            services.admin.change_tokens(TokenRequest::Create { caller, certificate: None }).await.map(|_| None)
        })
        .await
        .map(outcome));
}

async fn back_up(node: &'static Node, from: &'static str) {
    let end = history::begin(node, from, Request::Backup);
    let backup = node.call(async move |services| services.admin.snapshot(Some(from)).await).await;
    end(backup.map(|backup| {
        backup.map_err(String::from).map_or_else(Outcome::Rejected, |backup| {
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
    let imported = node.call(async move |services| match services.admin.data(MODULES[module], request).await {
        Ok(_) => Outcome::Done { index: None },
        Err(DataError::Change(error)) => outcome(Err(error)),
        Err(other) => Outcome::Rejected(format!("{other:?}")),
    });
    end(imported.await);
}
