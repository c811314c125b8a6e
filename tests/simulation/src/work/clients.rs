//! Clients. They arrive at random and don't wait for each other, so requests keep coming while a node is stuck.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use raftlet_contract::{Batch, Header, IDEMPOTENCY_KEY};
use raftlet_http::{Client, Consistency};
use raftlet_node::Services;
use raftlet_program::{CommandReply, Failure, ModuleResponse, RequestError};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{any_node, unique_id};
use crate::check::committed;
use crate::check::history::{self, Outcome, Request, Retries};
use crate::module;
use crate::plan::{PLAN, one_in, pick, sleep_ms};
use crate::system::node::Node;
use crate::trace::cover;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Write,
    Read,
    KeyedWrite,
    Session,
    ScheduledWrite,
    WriteBatch,
    ReadBatch,
    StaleRead,
    Subscription,
}

use Kind::*;
pub const KINDS: [Kind; 9] =
    [Write, Read, KeyedWrite, Session, ScheduledWrite, WriteBatch, ReadBatch, StaleRead, Subscription];
/// One in each module. The module at the root serves the paths of those that aren't deployed.
pub const REGISTERS: [&str; 3] = ["/x", "/a/x", "/b/x"];
const READABLE: [&str; 6] = ["/x", "/x", "/a/x", "/b/x", "/version", "/a/version"];

/// Returns when the faults have ended and all requests have a response.
pub async fn run() {
    let mut clients = JoinSet::new();
    while let Some(kind) = PLAN.requests.next().await {
        let node = any_node().await;
        for _ in 0..if one_in(10) { fastrand::u32(2..8) } else { 1 } {
            let patience =
                if one_in(30) { Duration::from_millis(fastrand::u64(..50)) } else { Duration::from_hours(1) };
            clients.spawn_local(timeout(patience, request(node, kind)));
        }
    }
    clients.join_all().await;
}

async fn request(node: &'static Node, kind: Kind) {
    let path = pick(&REGISTERS);
    match kind {
        Write => drop(write(node, path).await),
        Read => drop(read(node, pick(&READABLE), Consistency::Linearizable).await),
        StaleRead => drop(read(node, pick(&READABLE), Consistency::Stale).await),
        KeyedWrite => write_with_retries(path, Retries::Key, |id| format!("key-{id}")).await,
        Session if one_in(3) => session(node, path).await,
        Subscription if one_in(5) => {
            _ = node.call(async move |services| subscribe(node, services, pick(&READABLE)).await).await;
        }
        Session | Subscription => {}
        // Only in the module that is never restored, because a restore brings scheduled requests back.
        ScheduledWrite => {
            drop(attempt(node, REGISTERS[0], unique_id(), (Retries::None, None), Some(fastrand::u64(..2_000))).await)
        }
        WriteBatch => batch(node, true).await,
        ReadBatch => batch(node, false).await,
    }
}

fn outcome(response: Result<(u64, CommandReply), RequestError>) -> Outcome {
    match response {
        Err(error) if error.outcome() == raftlet_program::Outcome::Rejected => Outcome::Rejected(error.to_string()),
        Err(error) => {
            cover(if error == RequestError::Replaced { "write.replaced" } else { "write.timeout" });
            Outcome::Unknown(error.to_string())
        }
        Ok((index, CommandReply::Module(reply))) => Outcome::Value { index, value: module::number(&reply.body()) },
        Ok((index, CommandReply::Replayed(ref first))) if let CommandReply::Module(reply) = &**first => {
            Outcome::Replayed { index, value: module::number(&reply.body()) }
        }
        // This attempt hasn't run.
        Ok((
            _,
            CommandReply::Failed(failure @ (Failure::KeysFull | Failure::KeyUnverifiable | Failure::SessionExpired)),
        )) => {
            cover(&format!("write.{failure:?}"));
            Outcome::Rejected(format!("{failure:?}"))
        }
        Ok((index, other)) => panic!("entry {index} has the response {other:?}"),
    }
}

fn outcome_of_one(response: Result<ModuleResponse, RequestError>) -> Outcome {
    outcome(response.map(|response| (response.index, response.reply)))
}

pub async fn read(node: &'static Node, path: &'static str, consistency: Consistency) -> Outcome {
    let end =
        history::begin(node, path, if consistency == Consistency::Stale { Request::StaleRead } else { Request::Read });
    end(node
        .call(async move |services| services.api().query(&Client::HOST, module::read(path), consistency).await)
        .await
        .map(outcome_of_one))
}

pub async fn write(node: &'static Node, path: &'static str) -> Outcome {
    attempt(node, path, unique_id(), (Retries::None, None), None).await
}

async fn attempt(
    node: &'static Node,
    path: &'static str,
    id: u64,
    (retries, key): (Retries, Option<String>),
    repeat_ms: Option<u64>,
) -> Outcome {
    let mut request = module::write(path, id, repeat_ms);
    request.headers.extend(key.map(|key| Header { name: IDEMPOTENCY_KEY.into(), value: key.into() }));
    let basis = node.services().map_or(0, |services| services.api().basis(path));
    let end = history::begin(node, path, Request::Write { id, retries, repeat_ms, basis });
    end(node
        .call(async move |services| services.api().command(&Client::HOST, request, basis).await)
        .await
        .map(outcome_of_one))
}

/// Sends a new write twice with the same key, and returns the second outcome.
pub async fn write_twice(node: &'static Node, retries: Retries) -> Outcome {
    let (id, path) = (unique_id(), pick(&REGISTERS));
    let key = if retries == Retries::Session { format!("{}.1.1", new_session(node)) } else { format!("key-{id}") };
    attempt(node, path, id, (retries, Some(key.clone())), None).await;
    attempt(node, path, id, (retries, Some(key)), None).await
}

/// The beginning of the session's keys.
fn new_session(node: &Node) -> String {
    let state = node.services().map(|services| services.group.view.borrow().clone()).unwrap_or_default();
    format!("rlseq.{:x}.{}.{:x}", state.cluster_id, state.applied_index(), unique_id())
}

/// Retries at any node, sometimes early, and sometimes although the write has succeeded.
async fn write_with_retries(path: &'static str, retries: Retries, key: impl Fn(u64) -> String) {
    let id = unique_id();
    for _ in 0..3 {
        let sent = attempt(any_node().await, path, id, (retries, Some(key(id))), None);
        let outcome = timeout(Duration::from_millis(pick(&[10, 500, 3_000])), sent).await;
        if matches!(outcome, Ok(Outcome::Value { .. } | Outcome::Replayed { .. })) && !one_in(4) {
            return;
        }
        sleep_ms(pick(&[0, 100, 1_500])).await;
    }
}

/// A client session with a few overlapping writes.
async fn session(node: &Node, path: &'static str) {
    let prefix = new_session(node);
    let waiting = RefCell::new(BTreeSet::from_iter(1..=3));
    let write = async |sequence: u64| {
        sleep_ms(sequence * pick(&[0, 200])).await;
        write_with_retries(path, Retries::Session, |_| {
            format!("{prefix}.{sequence}.{}", waiting.borrow().first().unwrap())
        })
        .await;
        waiting.borrow_mut().remove(&sequence);
    };
    join_all((1..=3).map(write)).await;
}

/// A client's own batch, which may span modules.
async fn batch(node: &'static Node, writes: bool) {
    let paths = Vec::from_iter((0..fastrand::usize(1..4)).map(|_| pick(&REGISTERS)));
    let Some(basis) = node.services().and_then(|services| paths.iter().map(|path| services.api().basis(path)).min())
    else {
        return;
    };
    let begin = |path| match unique_id() {
        id if writes => (
            module::write(path, id, None),
            history::begin(node, path, Request::Write { id, retries: Retries::None, repeat_ms: None, basis }),
        ),
        _ => (module::read(path), history::begin(node, path, Request::Read)),
    };
    let (commands, ends): (Vec<_>, Vec<_>) = paths.into_iter().map(begin).unzip();
    let (count, archive) = (ends.len(), bytes::Bytes::from(Batch { commands }.to_bytes()));
    let response = node.call(async move |services| match services.api() {
        api if writes => api.command_batch(&Client::HOST, archive, count, basis).await,
        api => api.query_batch(archive, count, Consistency::Linearizable).await,
    });
    let response = response.await;
    for (at, end) in ends.into_iter().enumerate() {
        end(response
            .clone()
            .map(|response| outcome(response.map(|batch| (batch.index, batch.replies.into_each().remove(at))))));
    }
}

/// Runs in the node's process, as the HTTP server's loop does. Updates must never go back, and no change may go unnoticed.
async fn subscribe(node: &Node, services: &Services, path: &'static str) {
    let (api, mut last_index) = (services.api(), 0);
    for update in 0..8 {
        let (request, consistency) = if update == 0 {
            (Request::Read, Consistency::Linearizable)
        } else {
            (Request::StaleRead, Consistency::Stale)
        };
        let end = history::begin(node, path, request);
        let followed = api.follow(&Client::HOST, module::read(path), consistency, update > 0).await;
        let Some(followed) = followed.ok().filter(|_| node.is_alive()) else { return };
        committed::observe(&services.group);
        let Outcome::Value { index, value } = end(Some(outcome_of_one(Ok(followed.response)))) else { unreachable!() };
        // The other paths can move between modules, which progress independently.
        assert!(
            index >= last_index || path != REGISTERS[0],
            "a subscription went back from entry {last_index} to {index}"
        );
        last_index = index;
        let mut changed = followed.changed;
        while timeout(Duration::from_millis(200), &mut changed).await.is_err() {
            let now = outcome_of_one(api.query(&Client::HOST, module::read(path), Consistency::Stale).await);
            if matches!(now, Outcome::Value { value: new, .. } if new != value) {
                assert!(
                    tokio::task::unconstrained(changed).now_or_never().is_some(),
                    "a subscription to {path} at entry {index} has missed {now:?}"
                );
                break;
            } else if one_in(20) || super::faults::have_ended() {
                return;
            }
        }
        cover("subscription.updated");
    }
}
