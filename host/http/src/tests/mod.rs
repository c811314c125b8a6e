//! Tests of the servers over real sockets. This file has the mock node, and a client that writes and reads raw bytes.

mod admin;
mod authentication;
mod authorization;
mod backpressure;
mod browser;
mod built_in_endpoints;
mod bulk;
mod bulk_rejections;
mod credentials;
mod grpc;
mod limits;
mod manual;
mod protocols;
mod replies;
mod server_sent_events;
mod sharing;
mod shutdown;
mod stream;
mod websocket;

use std::collections::BTreeSet;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use raftlet_contract::{Batch, Header, Replies, Reply, Request};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

use super::{Admission, Api, Authenticator, Client, Consistency, Server};
use raftlet_admin::{Member, MemberRole, ModuleStatus, Status};
use raftlet_config::HttpLimits;
use raftlet_metrics::HttpMetrics;
use raftlet_program::Rejection;
use raftlet_program::{
    BatchReplies, BatchResponse, CommandReply, Failure, ModuleResponse, RequestError, RequestId, Route, Scope, Secret,
};

/// The timeout for every wait, so that a hanging server fails the test instead of hanging the run.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// What the node does with the next requests.
#[derive(Clone)]
pub(super) enum Behaviour {
    /// 200 with the request's body.
    Echo,
    Reply(Reply),
    Reject(RequestError),
    Fail(Failure),
    /// Responds as if the idempotency key had been used before.
    Replay(CommandReply),
    /// Echoes when the test lets it through the gate.
    Gate,
    /// A feed of the numbers from 1 to this one. The query string is the last number that the client has.
    Feed(watch::Receiver<u64>),
    Never,
}

pub(super) struct Node {
    pub(super) behaviour: Mutex<Behaviour>,
    pub(super) seen: Mutex<Vec<(Request, Option<Consistency>)>>,
    /// The archives of the batches received, with the consistency of those that are queries.
    pub(super) batches: Mutex<Vec<(Bytes, Option<Consistency>)>>,
    pub(super) gate: Semaphore,
    /// Wakes a subscriber.
    pub(super) changed: Arc<Notify>,
    /// Requests inside the node now.
    pub(super) in_flight: AtomicUsize,
    pub(super) ready: Mutex<Result<(), String>>,
    /// The admission rules of the module at `/open`.
    pub(super) admission: Mutex<Admission>,
}

struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Node {
    async fn response(
        &self,
        request: Request,
        consistency: Option<Consistency>,
    ) -> Result<ModuleResponse, RequestError> {
        self.in_flight.fetch_add(1, SeqCst);
        let _in_flight = InFlightGuard(&self.in_flight);
        let behaviour = self.behaviour.lock().clone();
        let (body, after) = (request.body.clone(), request.query.parse::<u64>());
        self.seen.lock().push((request, consistency));
        let echo = Reply { status: 200, content_type: "text/plain".into(), headers: vec![], body };
        let reply = match behaviour {
            Behaviour::Echo => module(echo),
            Behaviour::Reply(reply) => module(reply),
            Behaviour::Reject(error) => return Err(error),
            Behaviour::Fail(failure) => CommandReply::Failed(failure),
            Behaviour::Replay(first) => CommandReply::Replayed(Box::new(first)),
            Behaviour::Gate => {
                self.gate.acquire().await.unwrap().forget();
                module(echo)
            }
            Behaviour::Feed(length) => {
                let length = *length.borrow();
                let items: Vec<String> = (after.unwrap() + 1..=length).map(|item| item.to_string()).collect();
                let status = if items.is_empty() { 204 } else { 200 };
                let headers = vec![header(raftlet_contract::FOLLOW, &length.to_string())];
                module(Reply { status, headers, body: items.join(" ").into(), ..echo })
            }
            Behaviour::Never => pending().await,
        };
        Ok(ModuleResponse { index: 42, term: 7, id: RequestId::of_commands(42).at(3), reply, read_set: None })
    }

    /// Applies the same behaviour to every request of a batch.
    async fn respond_to_batch(
        &self,
        archive: Bytes,
        count: usize,
        consistency: Option<Consistency>,
    ) -> Result<BatchResponse, RequestError> {
        self.in_flight.fetch_add(1, SeqCst);
        let _in_flight = InFlightGuard(&self.in_flight);
        if matches!(*self.behaviour.lock(), Behaviour::Gate) {
            self.gate.acquire().await.unwrap().forget();
        }
        let batch = Batch::access(&archive).expect("what reaches the node is an archive");
        assert_eq!(batch.commands.len(), count);
        let echo = |body: &[u8]| Reply {
            status: 200,
            content_type: "text/plain".into(),
            headers: vec![],
            body: body.to_vec(),
        };
        let from_archive = |replies| BatchReplies::from_archive(Replies { replies }.to_bytes().into()).unwrap();
        let replies = match self.behaviour.lock().clone() {
            Behaviour::Reply(reply) => from_archive(vec![reply; count]),
            Behaviour::Reject(error) => return Err(error),
            Behaviour::Fail(failure) => BatchReplies::Each(vec![CommandReply::Failed(failure); count]),
            Behaviour::Replay(first) => BatchReplies::Each(vec![CommandReply::Replayed(Box::new(first)); count]),
            _ => from_archive(batch.commands.iter().map(|command| echo(&command.body)).collect()),
        };
        self.batches.lock().push((archive, consistency));
        Ok(BatchResponse { index: 42, term: 7, id: RequestId::of_commands(42), replies })
    }

    pub(super) fn set_behaviour(&self, behaviour: Behaviour) {
        *self.behaviour.lock() = behaviour;
    }

    /// Whether its last request had this query string.
    pub(super) fn last_query_is(&self, query: &str) -> bool {
        self.seen.lock().last().is_some_and(|(request, _)| request.query == query)
    }

    pub(super) fn last_request(&self) -> (Request, Option<Consistency>) {
        self.seen.lock().last().expect("a request came through").clone()
    }
}

fn module(reply: Reply) -> CommandReply {
    CommandReply::split(Replies { replies: vec![reply] }.to_bytes().into()).unwrap().remove(0)
}

#[async_trait]
impl Api for Node {
    async fn command(&self, _: &Client, request: Request, _: u64) -> Result<ModuleResponse, RequestError> {
        self.response(request, None).await
    }

    async fn query(
        &self,
        _: &Client,
        request: Request,
        consistency: Consistency,
    ) -> Result<ModuleResponse, RequestError> {
        self.response(request, Some(consistency)).await
    }

    async fn follow(
        &self,
        _: &Client,
        request: Request,
        consistency: Consistency,
        _: bool,
    ) -> Result<raftlet_program::SubscriptionResponse, RequestError> {
        let changed: raftlet_program::Changed = match self.behaviour.lock().clone() {
            Behaviour::Feed(mut length) => {
                length.mark_unchanged();
                Box::pin(async move { length.changed().await.unwrap() })
            }
            _ => {
                let changed = self.changed.clone();
                Box::pin(async move { changed.notified().await })
            }
        };
        let response = self.response(request, Some(consistency)).await?;
        Ok(raftlet_program::SubscriptionResponse { response, changed, parts: Vec::new() })
    }

    async fn subscription_error(&self) -> String {
        pending().await
    }

    async fn command_batch(
        &self,
        _: &Client,
        archive: Bytes,
        commands: usize,
        _: u64,
    ) -> Result<BatchResponse, RequestError> {
        self.respond_to_batch(archive, commands, None).await
    }

    async fn query_batch(
        &self,
        archive: Bytes,
        queries: usize,
        consistency: Consistency,
    ) -> Result<BatchResponse, RequestError> {
        self.respond_to_batch(archive, queries, Some(consistency)).await
    }

    fn request_headers(&self, path: Option<&str>) -> Option<Arc<[String]>> {
        let cookies = path.is_none_or(|path| path.starts_with("/team/"));
        let requested =
            ["x-asked", "raftlet-follow", "cookie", "authorization"].iter().take(if cookies { 4 } else { 2 });
        (path != Some("/nobody")).then(|| requested.map(|name| (*name).into()).collect())
    }

    fn methods(&self, path: &str) -> BTreeSet<String> {
        if path == "/seats" { ["GET", "POST"].map(Into::into).into() } else { BTreeSet::new() }
    }

    fn signer(&self, _: &str, name: &str, signature: u128) -> Option<crate::Signer> {
        let modules = [("/team", crate::Signer::Own), ("/", crate::Signer::Other)];
        modules
            .into_iter()
            .find(|(module, _)| credentials::signature(module, name) == signature)
            .map(|(_, signer)| signer)
    }

    fn prefix(&self, path: &str) -> Option<String> {
        (path == "/team" || path.starts_with("/team/")).then(|| "/team".into())
    }

    fn is_read_only_post(&self, path: &str) -> bool {
        path.ends_with("/Get")
    }

    fn path_of_host(&self, host: &str) -> Option<String> {
        host.eq_ignore_ascii_case("team.example").then(|| "/team".into())
    }

    fn is_single_module(&self) -> bool {
        false
    }

    fn admission(&self, path: &str) -> Option<Admission> {
        let is_open = path.starts_with("/open/");
        let others = Admission {
            since: 1,
            is_public: false,
            is_by_host_only: path.starts_with("/team/own/"),
            is_compiling: false,
            owner: None,
        };
        Some(if is_open { *self.admission.lock() } else { others })
    }

    async fn overview(&self, _: Option<&Scope>) -> Vec<u8> {
        format!("[{}]", self.seen.lock().len()).into_bytes()
    }

    fn status(&self, _: Option<&Scope>) -> Status {
        let orders = Route { method: "GET".into(), path: "/orders".into(), summary: String::new(), reads: false };
        Status {
            node_id: 1,
            role: "leader".into(),
            leader_id: Some(1),
            term: 7,
            last_log_index: Some(42),
            applied_index: Some(42),
            snapshot_index: None,
            commands: 5,
            modules: [("/", "kv", vec![]), ("/team", "team-a", vec![orders])]
                .map(|(path, name, routes)| ModuleStatus {
                    path: path.into(),
                    name: name.into(),
                    routes,
                    ..ModuleStatus::default()
                })
                .into(),
            state_digest: "cd".into(),
            members: vec![Member {
                id: 1,
                client_url: None,
                peer_address: "127.0.0.1:9080".into(),
                role: MemberRole::Voter,
                version: None,
            }],
            version: "0.1.0".into(),
            cluster_id: "ef".into(),
            boot_id: "b007".into(),
            uptime_seconds: 3,
            clock_ahead_ms: 0,
            queue_bytes: 0,
            unready: None,
            quarantine: None,
            hold: None,
            disk: raftlet_admin::DiskStatus { free_bytes: 9, used_bytes: 8, quota_bytes: None, low: false },
            admin_address: None,
            ..Status::default()
        }
    }

    fn ready(&self) -> Result<(), Rejection> {
        self.ready.lock().clone().map_err(Into::into)
    }

    fn metrics(&self, _: Option<&Scope>) -> String {
        "# EOF\n".into()
    }
}

pub(super) struct Rig {
    pub(super) node: Arc<Node>,
    pub(super) server: Server,
    pub(super) metrics: HttpMetrics,
    pub(super) address: SocketAddr,
}

impl Rig {
    pub(super) async fn new(limits: HttpLimits) -> Rig {
        Rig::with_authenticator(Authenticator::default(), limits).await
    }

    pub(super) async fn with_authenticator(authenticator: Authenticator, limits: HttpLimits) -> Rig {
        let node = Arc::new(Node {
            behaviour: Mutex::new(Behaviour::Echo),
            seen: Mutex::default(),
            batches: Mutex::default(),
            gate: Semaphore::new(0),
            changed: Arc::default(),
            in_flight: AtomicUsize::new(0),
            ready: Mutex::new(Ok(())),
            admission: Mutex::new(Admission {
                since: 5,
                is_public: true,
                is_by_host_only: false,
                is_compiling: false,
                owner: None,
            }),
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let metrics = HttpMetrics::default();
        let server = Server::start(listener, Arc::new(authenticator), node.clone(), limits, metrics.clone());
        Rig { node, server, metrics, address }
    }

    pub(super) async fn client(&self) -> RawClient {
        RawClient { socket: TcpStream::connect(self.address).await.unwrap(), buffer: Vec::new() }
    }

    /// Sends one request on a new connection.
    pub(super) async fn send_request(&self, request: impl AsRef<[u8]>) -> RawResponse {
        let mut client = self.client().await;
        client.send(request).await;
        client.reply().await
    }

    /// Waits until `condition` holds.
    pub(super) async fn until(&self, what: &str, condition: impl Fn(&Rig) -> bool) {
        let wait = async {
            while !condition(self) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        timeout(TEST_TIMEOUT, wait).await.unwrap_or_else(|_| panic!("never happened: {what}"));
    }

    pub(super) async fn until_in_flight(&self, count: usize) {
        self.until("requests in the node", |rig| rig.node.in_flight.load(SeqCst) == count).await;
    }
}

pub(super) struct RawClient {
    pub(super) socket: TcpStream,
    buffer: Vec<u8>,
}

/// A reply as it was on the wire.
#[derive(Debug)]
pub(super) struct RawResponse {
    pub(super) status: u16,
    /// Status line and headers.
    pub(super) head: String,
    pub(super) body: Vec<u8>,
}

impl RawResponse {
    pub(super) fn header(&self, name: &str) -> Option<&str> {
        let mut lines = self.head.lines().skip(1).filter_map(|line| line.split_once(": "));
        lines.find(|(n, _)| n.eq_ignore_ascii_case(name)).map(|(_, value)| value)
    }

    /// Checks the form of the problem document, and returns its outcome.
    pub(super) fn outcome(&self) -> String {
        assert_eq!(self.header("content-type"), Some("application/problem+json"), "{self:?}");
        let document: serde_json::Value = serde_json::from_slice(&self.body).unwrap();
        assert_eq!(document["status"], self.status);
        for member in ["type", "title", "detail"] {
            assert!(!document[member].as_str().unwrap().is_empty(), "{member}");
        }
        document["outcome"].as_str().unwrap().to_owned()
    }
}

impl RawClient {
    pub(super) async fn send(&mut self, bytes: impl AsRef<[u8]>) {
        self.socket.write_all(bytes.as_ref()).await.unwrap();
    }

    async fn read_more(&mut self) -> usize {
        let read = self.socket.read_buf(&mut self.buffer);
        timeout(TEST_TIMEOUT, read).await.expect("the server says something").unwrap()
    }

    /// The next reply, by its Content-Length.
    pub(super) async fn reply(&mut self) -> RawResponse {
        let head = self.head().await;
        let mut seen = RawResponse { status: head[9..12].parse().unwrap(), head, body: Vec::new() };
        let length = seen.header("content-length").map_or(0, |length| length.parse().unwrap());
        while self.buffer.len() < length {
            assert_ne!(self.read_more().await, 0, "the body ended early");
        }
        seen.body = self.buffer.drain(..length).collect();
        seen
    }

    /// The next reply's head alone.
    pub(super) async fn head(&mut self) -> String {
        loop {
            if let Some(end) = self.buffer.windows(4).position(|w| w == b"\r\n\r\n") {
                return String::from_utf8(self.buffer.drain(..end + 4).collect()).unwrap();
            }
            assert_ne!(self.read_more().await, 0, "the head ended early");
        }
    }

    /// Reads until the received text has the given ending.
    pub(super) async fn until(&mut self, end: &str) -> String {
        loop {
            if let Some(at) = self.buffer.windows(end.len()).position(|part| part == end.as_bytes()) {
                return String::from_utf8_lossy(&self.buffer.drain(..at + end.len()).collect::<Vec<_>>()).into_owned();
            }
            assert_ne!(self.read_more().await, 0, "it ended before {end:?}");
        }
    }

    /// Asserts that the server closes the connection without sending anything.
    pub(super) async fn closed(&mut self) {
        let read = timeout(TEST_TIMEOUT, self.socket.read_buf(&mut self.buffer)).await.expect("the server closes");
        assert_eq!(read.unwrap_or(0), 0);
        assert!(self.buffer.is_empty(), "{:?}", String::from_utf8_lossy(&self.buffer));
    }
}

pub(super) fn header(name: &str, value: &str) -> Header {
    Header { name: name.into(), value: value.into() }
}
