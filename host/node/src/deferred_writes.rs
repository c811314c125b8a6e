//! Deferred writes: a query's response can request a command with the [`THEN`] header, which the host sends in the
//! background. Delivery is best effort: the command is dropped if the node stops or is overloaded.

use std::collections::HashSet;
use std::sync::Arc;

use parking_lot::Mutex;
use raftlet_contract::{AGAIN, FOLLOW, Header, Method, Request, THEN};
use raftlet_program::{CommandReply, Feature, ModuleResponse, PREFIX};
use raftlet_state::ROOT;

use crate::service::Service;

/// Bounds the deferred writes in flight, so that reads can't flood the log. Identical ones are sent only once.
const IN_FLIGHT_MAX: usize = 64;

/// The path and query string of each deferred write in flight.
pub(super) type DeferredWrites = Arc<Mutex<HashSet<(String, String)>>>;

/// The query's path and prefix, which identify the module that gets the deferred write.
pub(super) struct DeferredTarget {
    path: String,
    prefix: Option<Header>,
}

impl DeferredTarget {
    pub fn of(query: &Request) -> DeferredTarget {
        let prefix = query.headers.last().filter(|header| header.name == PREFIX);
        DeferredTarget { path: query.path.clone(), prefix: prefix.cloned() }
    }
}

/// Whether the response has an empty cursor.
pub(super) fn ends_feed(response: &ModuleResponse) -> bool {
    let CommandReply::Module(reply) = &response.reply else { return false };
    reply.get().headers.iter().any(|header| header.name == FOLLOW && header.value.is_empty())
}

impl Service {
    pub(super) fn submit_deferred_write(&self, target: DeferredTarget, response: &ModuleResponse) {
        let CommandReply::Module(reply) = &response.reply else { return };
        let Some(requested) = reply.get().headers.iter().find(|header| header.name == THEN) else { return };
        let Ok(requested) = std::str::from_utf8(&requested.value) else { return };
        let (below, query) = requested.split_once('?').unwrap_or((requested, ""));
        let (module, path, basis) = {
            let state = self.group.view.borrow();
            let Some((at, _)) = state.route(&target.path).filter(|_| state.has(Feature::HostHeaders)) else { return };
            let mount = state.mounts[at].path();
            let path = if mount == ROOT { below.to_owned() } else { format!("{mount}{below}") };
            // Another module may be mounted below this one, and would trust the request as its own.
            let is_same_module = below.starts_with('/') && state.route(&path).is_some_and(|(other, _)| other == at);
            // The answer may be that of a module which has been replaced since.
            if !is_same_module || state.changed_since(response.index, &target.path) {
                return;
            }
            (state.queue_key(&path), path, response.index)
        };
        let limits = &self.process.config.settings.limits;
        if self.check_accepts_commands().is_err()
            || self.group.rejects_growth()
            || requested.len() > limits.header_bytes_max
        {
            return;
        }
        let key = (path.clone(), query.to_owned());
        let deferred_writes = self.deferred_writes.clone();
        {
            let mut deferred_writes = deferred_writes.lock();
            if deferred_writes.len() >= IN_FLIGHT_MAX || !deferred_writes.insert(key.clone()) {
                return;
            }
        }
        let mark = Header { name: AGAIN.into(), value: Vec::new() };
        let headers = std::iter::once(mark).chain(target.prefix).collect();
        let command = Request { method: Method::Post, path, query: key.1.clone(), headers, body: Vec::new() };
        let group = self.group.clone();
        tokio::spawn(async move {
            if let Err(error) = group.batcher.submit(command, module, basis).await {
                tracing::debug!("dropped the deferred write to {}: {error}", key.0);
            }
            deferred_writes.lock().remove(&key);
        });
    }
}
