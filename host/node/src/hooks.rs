//! Pre-replication hooks and screening: what the receiving node does with an authorized command before it is proposed,
//! for every protocol.
//!
//! - If its path has a `before` hook, the hook runs as a linearizable query, and its response replaces the request's body. So what only the
//!   hook has seen, such as a password, is in no log. The logged command has the mark [`BEFORE`], which no client can send; without the
//!   mark, as below feature level 3, the module runs the hook itself.
//! - If it was meant for such a path and missed it, as with a trailing slash, it is answered without being logged.
//! - A module with hooks handles credentials, so its POSTs that only read aren't logged either when they come in a batch of commands.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use percent_encoding::percent_decode_str;
use raftlet_contract::limits::REPLIES_BYTES_MAX;
use raftlet_contract::{
    ArchivedReply, ArchivedRequest, BEFORE, Batch, Header, IDEMPOTENCY_KEY, Method, OMIT_HEADERS, Request, evades,
    matches_route,
};
use raftlet_program::ModuleReply;
use raftlet_program::{
    BatchReplies, BatchResponse, CommandReply, Description, Failure, Feature, ModuleResponse, PREFIX, RequestError,
    RequestId,
};
use raftlet_raft::clock::now_ms;
use raftlet_state::State;

use crate::service::Service;

const CONTENT_TYPE: &str = "content-type";

/// The command to propose, or the response to return instead.
pub(super) type Prepared = Result<Request, ModuleResponse>;

/// Why a command isn't logged as it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interception {
    Hook,
    /// The module's routes are complete and none matches, or the path is another spelling of one with a hook.
    NoRoute,
    /// A POST that only reads.
    Read,
}

fn screening(state: &State, method: Method, path: &str) -> Option<Interception> {
    let (at, below) = state.route(path).filter(|_| state.has(Feature::HostHeaders))?;
    screening_by(state.mounts[at].module.compiled.description(), method, below)
}

fn screening_by(
    Description { steps, routes, routes_complete, .. }: &Description,
    method: Method,
    path: &str,
) -> Option<Interception> {
    if steps.iter().any(|step| evades(step, path)) {
        return Some(Interception::NoRoute);
    }
    if steps.iter().any(|step| matches_route(step, path)) {
        return Some(Interception::Hook);
    }
    if steps.is_empty() && !routes_complete {
        return None;
    }
    let matching = routes.matching(path).filter(|route| route.method == method.name());
    if let Some(reads) = matching.map(|route| route.reads).max() {
        return (reads && !steps.is_empty()).then_some(Interception::Read);
    }
    if *routes_complete {
        return Some(Interception::NoRoute);
    }
    let path = normalized(path);
    steps.iter().any(|step| matches_route(&normalized(step), &path)).then_some(Interception::NoRoute)
}

/// The path in lower case, decoded, and without empty segments, dot segments and `;parameters`.
fn normalized(path: &str) -> String {
    let path = percent_decode_str(path).decode_utf8_lossy().to_lowercase();
    let mut segments = Vec::new();
    for segment in path.split(['/', '\\']) {
        match segment.split(';').next().unwrap_or_default().trim() {
            "" | "." => {}
            ".." => drop(segments.pop()),
            segment => segments.push(segment),
        }
    }
    format!("/{}", segments.join("/"))
}

/// A keyed hash of the original request without its idempotency key. A retry has the same hash, and it can't be used to
/// guess a password.
fn mark(state: &State, request: &Request) -> Option<Header> {
    let (at, _) = state.route(&request.path)?;
    let key = state.context_of(at).secrets_of(&state.mounts[at])?.key;
    let mut original = request.clone();
    original.headers.retain(|header| header.name != IDEMPOTENCY_KEY);
    let hash = key.derive(&[b"original", &Batch { commands: vec![original] }.to_bytes()]);
    Some(Header { name: BEFORE.into(), value: hex::encode(hash.0).into() })
}

/// The command as it is logged, after its hook has given this response.
fn after_hook(mut request: Request, mark: Header, reply: &ArchivedReply) -> Request {
    let omitted = reply.headers.iter().filter(|header| header.name.eq_ignore_ascii_case(OMIT_HEADERS));
    let omitted: Vec<&[u8]> = omitted.flat_map(|header| header.value.split(|byte| *byte == b',')).collect();
    request.headers.retain(|Header { name, .. }| {
        let is_host_header = name == IDEMPOTENCY_KEY || name == PREFIX || name.starts_with("raftlet-");
        let is_omitted = omitted.iter().any(|omitted| omitted.trim_ascii().eq_ignore_ascii_case(name.as_bytes()));
        is_host_header || name != CONTENT_TYPE && !is_omitted
    });
    // At the front, because the prefix must be the last header.
    let content_type = Header { name: CONTENT_TYPE.into(), value: reply.content_type.as_bytes().to_vec() };
    request.headers.splice(..0, [mark, content_type]);
    Request { body: reply.body.to_vec(), ..request }
}

impl Service {
    /// `basis` is the log index at which the request was authorized; see `host/state/src/cluster/changes.rs`.
    pub(super) async fn before(
        &self,
        client: SocketAddr,
        request: Request,
        basis: u64,
    ) -> Result<Prepared, RequestError> {
        let Some(screening) = screening(&self.group.view.borrow(), request.method, &request.path) else {
            return Ok(Ok(request));
        };
        let mut query_request = request.clone();
        let mut marked = None;
        if screening == Interception::Hook {
            let Some(mark) = mark(&self.group.view.borrow().clone(), &request) else { return Ok(Ok(request)) };
            marked = Some(mark);
            query_request.headers.insert(0, Header { name: BEFORE.into(), value: Vec::new() });
        }
        // A retry doesn't pay for the hook again.
        let recorded = || self.recorded(&request, marked.as_ref());
        if let Some(response) = recorded().filter(|response| matches!(response.reply, CommandReply::Replayed(_))) {
            return Ok(Err(response));
        }
        // Boxed, to keep the future of a write without a hook small.
        let mut response = Box::pin(self.group.reads.hook(client, query_request)).await?;
        if self.group.view.borrow().changed_since(basis, &request.path) {
            return Err(RequestError::Outdated);
        }
        // Now this node has every write that was acknowledged before. The hook may reject what the first attempt has changed.
        if let Some(response) = recorded() {
            return Ok(Err(response));
        }
        let reply = match &response.reply {
            CommandReply::Module(reply) => Some(reply.get()),
            _ => None,
        };
        // Prefer the module's own error or redirect. Any other response would look like a successful write.
        let is_unrouted = reply.is_some_and(|reply| (300..500).contains(&reply.status.to_native()));
        let limit_bytes = self.process.config.settings.limits.body_bytes_max;
        Ok(match (screening, marked.zip(reply)) {
            (Interception::Hook, Some((_, reply))) if reply.status < 400 && reply.body.len() > limit_bytes => {
                return Err(RequestError::HookTooLarge { limit_bytes, flag: "--body-bytes-max" });
            }
            (Interception::Hook, Some((mark, reply))) if reply.status < 400 => Ok(after_hook(request, mark, reply)),
            (Interception::NoRoute, _) if !is_unrouted => {
                response.reply = CommandReply::Failed(Failure::NoRoute);
                Err(response)
            }
            _ => Err(response),
        })
    }

    /// The recorded response for the command's idempotency key, if there is one.
    fn recorded(&self, request: &Request, mark: Option<&Header>) -> Option<ModuleResponse> {
        let key = &request.headers.iter().find(|header| header.name == IDEMPOTENCY_KEY)?.value;
        let state = self.group.view.borrow().clone();
        let mut logged = request.clone();
        logged.headers.splice(..0, mark.cloned());
        let mut reply = state.recorded_reply(logged, now_ms())?;
        self.check_reuse(&mut reply, &request.path, key);
        self.process.metrics.replays.inc_by(matches!(reply, CommandReply::Replayed(_)).into());
        let (index, term) = state.applied.map(|applied| (applied.index, applied.leader_id.term))?;
        Some(ModuleResponse { index, term, id: RequestId::of_queries(), reply, read_set: None })
    }

    /// Runs a client's batch: as it is, unless [`Service::before`] has to see some of its commands.
    pub(super) async fn run_batch(
        &self,
        client: SocketAddr,
        archive: Bytes,
        count: usize,
        basis: u64,
    ) -> Result<BatchResponse, RequestError> {
        let Some(commands) = screened(&self.group.view.borrow().clone(), &archive) else {
            return self.submit_batch(archive, count, basis).await;
        };
        let (mut logged, mut later, mut local) = (Vec::new(), Vec::new(), LocalResponses::default());
        let (mut logged_bytes, limit_bytes) =
            (0, self.process.config.settings.limits.bulk_bytes_max.max(archive.len()));
        let module = self.group.view.borrow().queue_key_of_batch(&archive);
        let mut permit = self.group.batcher.reserve(0, module)?;
        for (at, (command, screening)) in commands.into_iter().enumerate() {
            // A read sees the writes before it.
            if screening == Some(Interception::Read) && !logged.is_empty() {
                later.push((at, command));
                continue;
            }
            match self.before(client, command, basis).await? {
                Ok(command) => {
                    logged_bytes += command.body.len()
                        + command
                            .headers
                            .iter()
                            .find(|header| header.name == CONTENT_TYPE)
                            .map_or(0, |header| header.value.len());
                    logged.push(command);
                }
                Err(response) => local.add(at, response),
            }
            if logged_bytes > limit_bytes {
                return Err(RequestError::HookTooLarge { limit_bytes, flag: "--bulk-bytes-max" });
            }
            permit.resize(logged_bytes + local.bytes)?;
        }
        // The batcher charges the commands from here on.
        permit.resize(local.bytes)?;
        let mut submitted = None;
        if !logged.is_empty() {
            let (count, archive) = (logged.len(), Batch { commands: logged }.to_bytes());
            submitted = Some(self.submit_batch(archive.into(), count, basis).await?);
        }
        for (at, query) in later {
            // The writes were applied, so the batch as a whole can no longer be refused.
            let path = query.path.clone();
            match self.group.reads.hook(client, query).await {
                Ok(response) if permit.resize(local.bytes + response.reply.bytes()).is_err() => {
                    drop(local.replies.insert(at, CommandReply::Failed(Failure::BatchBudget)))
                }
                Ok(response) if !self.group.view.borrow().changed_since(basis, &path) => local.add(at, response),
                _ => drop(local.replies.insert(at, CommandReply::Failed(Failure::QueryTimeout))),
            }
        }
        Ok(local.merge(submitted))
    }
}

/// The commands of a batch with their screenings, or `None` if no command needs screening.
fn screened(state: &State, archive: &[u8]) -> Option<Vec<(Request, Option<Interception>)>> {
    let commands = &Batch::access(archive).ok()?.commands;
    let of = |command: &ArchivedRequest| screening(state, command.method.into(), &command.path);
    commands.iter().find_map(of)?;
    Some(commands.iter().map(|command| (command.to_request(), of(command))).collect())
}

/// The responses to those commands of a batch that weren't logged.
#[derive(Default)]
struct LocalResponses {
    /// By position.
    replies: BTreeMap<usize, CommandReply>,
    bytes: usize,
    /// The index, term and id of the first.
    first: Option<(u64, u64, RequestId)>,
}

impl LocalResponses {
    fn add(&mut self, at: usize, ModuleResponse { index, term, id, reply, .. }: ModuleResponse) {
        self.first.get_or_insert((index, term, id));
        let fits = self.bytes + reply.bytes() <= REPLIES_BYTES_MAX;
        self.bytes += if fits { reply.bytes() } else { 0 };
        let failure =
            if matches!(reply, CommandReply::Replayed(_)) { Failure::ReplayBudget } else { Failure::BatchBudget };
        let reply = match reply {
            _ if !fits => CommandReply::Failed(failure),
            // A copy, because the original keeps the responses to other clients alive.
            CommandReply::Module(reply) => CommandReply::Module(ModuleReply::new(reply.to_archive().into(), 0)),
            other => other,
        };
        self.replies.insert(at, reply);
    }

    /// Puts them among the responses to the logged commands, if there were any.
    fn merge(self, submitted: Option<BatchResponse>) -> BatchResponse {
        let mut submitted = submitted.unwrap_or_else(|| {
            let (index, term, id) = self.first.expect("a batch isn't empty");
            BatchResponse { index, term, id, replies: BatchReplies::Each(Vec::new()) }
        });
        if !self.replies.is_empty() {
            let mut replies = submitted.replies.into_each();
            self.replies.into_iter().for_each(|(at, reply)| replies.insert(at, reply));
            submitted.replies = BatchReplies::Each(replies);
        }
        submitted
    }
}

#[cfg(test)]
mod tests {
    use raftlet_program::Route;

    use super::Interception::{Hook, NoRoute};
    use super::*;

    #[test]
    fn a_write_that_misses_a_hook_is_screened() {
        let route =
            |path: &str| Route { method: "POST".into(), path: path.into(), summary: String::new(), reads: false };
        let routes = vec![route("/login"), route("/Login"), route("/orders/{id}?note="), route("/%6cogin")].into();
        let open = Description { steps: vec!["/login".into()], routes, ..Description::default() };
        let complete = Description { routes_complete: true, ..open.clone() };
        for (method, path, if_open, if_complete) in [
            (Method::Post, "/login", Some(Hook), Some(Hook)),
            (Method::Put, "/login", Some(Hook), Some(Hook)),
            (Method::Post, "/login/", Some(NoRoute), Some(NoRoute)),
            (Method::Post, "//LOG%49N;a=1", Some(NoRoute), Some(NoRoute)),
            (Method::Post, "/a/../login/.", Some(NoRoute), Some(NoRoute)),
            (Method::Post, "/%6cogin", Some(NoRoute), Some(NoRoute)),
            (Method::Post, "/Login", None, None),
            (Method::Post, "/orders/1", None, None),
            (Method::Put, "/orders/1", None, Some(NoRoute)),
            (Method::Post, "/signin", None, Some(NoRoute)),
        ] {
            assert_eq!(
                [&open, &complete].map(|description| screening_by(description, method, path)),
                [if_open, if_complete],
                "{path}"
            );
        }
    }
}
