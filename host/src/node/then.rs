//! Deferred writes: a query's response can request a command with the [`THEN`] header, which the host sends in the
//! background. Delivery is best effort: the command is dropped if the node stops or is overloaded.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use raftlet_machine::{AGAIN, FOLLOW, Header, Method, Request, THEN};
use raftlet_program::{Answer, CommandReply, Feature, PREFIX};
use raftlet_state::ROOT;

use super::service::Service;

/// Bounds the deferred writes in flight, so that reads can't flood the log. Identical ones are sent only once.
const UNDER_WAY_MAX: usize = 64;

/// The path and query string of each deferred write in flight.
pub(super) type UnderWay = Arc<Mutex<HashSet<(String, String)>>>;

/// The query's path and prefix, which identify the module that gets the deferred write.
pub(super) struct Place {
    path: String,
    prefix: Option<Header>,
}

impl Place {
    pub fn of(query: &Request) -> Place {
        let prefix = query.headers.last().filter(|header| header.name == PREFIX);
        Place { path: query.path.clone(), prefix: prefix.cloned() }
    }
}

/// Whether the response has an empty cursor.
pub(super) fn ends_feed(answer: &Answer) -> bool {
    let CommandReply::Module(reply) = &answer.reply else { return false };
    reply.get().headers.iter().any(|header| header.name == FOLLOW && header.value.is_empty())
}

impl Service {
    pub(super) fn then(&self, place: Place, answer: &Answer) {
        let CommandReply::Module(reply) = &answer.reply else { return };
        let Some(asked) = reply.get().headers.iter().find(|header| header.name == THEN) else { return };
        let Ok(asked) = std::str::from_utf8(&asked.value) else { return };
        let (below, query) = asked.split_once('?').unwrap_or((asked, ""));
        let (module, path, basis) = {
            let state = self.group.view.borrow();
            let Some((at, _)) = state.route(&place.path).filter(|_| state.has(Feature::HostHeaders)) else { return };
            let mount = state.mounts[at].path();
            let path = if mount == ROOT { below.to_owned() } else { format!("{mount}{below}") };
            // Another module may be mounted below this one, and would trust the request as its own.
            let is_own = below.starts_with('/') && state.route(&path).is_some_and(|(other, _)| other == at);
            // The answer may be that of a module which has been replaced since.
            if !is_own || state.changed_since(answer.index, &place.path) {
                return;
            }
            (state.queue_key(&path), path, answer.index)
        };
        if self.open_to_commands().is_err() {
            return;
        }
        let own = (path.clone(), query.to_owned());
        let under_way = self.under_way.clone();
        {
            let mut under_way = under_way.lock().expect("no code panics under this lock");
            if under_way.len() >= UNDER_WAY_MAX || !under_way.insert(own.clone()) {
                return;
            }
        }
        let mark = Header { name: AGAIN.into(), value: Vec::new() };
        let headers = std::iter::once(mark).chain(place.prefix).collect();
        let command = Request { method: Method::Post, path, query: own.1.clone(), headers, body: Vec::new() };
        let group = self.group.clone();
        tokio::spawn(async move {
            if let Err(why) = group.batcher.submit(command, module, basis).await {
                tracing::debug!("dropped the deferred write to {}: {why}", own.0);
            }
            under_way.lock().expect("no code panics under this lock").remove(&own);
        });
    }
}
