//! Decodes requests and encodes responses, as gRPC or as the gateway's JSON.

use prost::Message;
use raftlet_machine::guest::{Context, KeyRange, changes_with};
use raftlet_machine::{
    ArchivedRequest, BEFORE, CHANGES_AT, CHANGES_WITH, FOLLOW, FOLLOW_PARTS, NEEDS_PARTS, Reply, STREAM, THEN,
};

use crate::errors::{self, Failure};
use crate::proto::{METHODS, Method};
use crate::{gateway, settings};

/// The prefix of the gateway's paths.
pub const GATEWAY: &str = "/v3/";

/// One gRPC message from a client, or one gateway request, which may contain several.
pub struct Call<'a> {
    ctx: &'a Context,
    pub request: &'a ArchivedRequest,
    /// The method as gRPC names it: `/etcdserverpb.KV/Put`.
    pub method: &'a str,
    /// Set for a request to the JSON gateway.
    gateway: Option<&'static Method>,
    /// Whether the pre-replication hook produced the body.
    is_prepared: bool,
}

impl<'a> Call<'a> {
    pub fn of(ctx: &'a Context, request: &'a ArchivedRequest) -> Call<'a> {
        let path = request.path();
        let gateway = path.starts_with(GATEWAY).then(|| METHODS.iter().find(|method| method.gateway.contains(&path)));
        let gateway = gateway.flatten();
        let method = gateway.map_or(path, |method| method.path);
        let is_prepared = request.header(BEFORE).is_some_and(|mark| !mark.is_empty());
        Call { ctx, request, method, gateway, is_prepared }
    }

    /// Decodes the message. As in etcd, only the first of several JSON messages is used. An empty body is a message
    /// without fields.
    pub fn message<M: Message + Default>(&self) -> Result<M, Failure> {
        let Some(method) = self.gateway.filter(|_| !self.is_prepared) else { return self.read(self.request.body()) };
        let first = gateway::to_protobuf(method.request, self.request.body()).next();
        self.read(&first.unwrap_or(Ok(Vec::new()))?)
    }

    /// Decodes the messages of a client-streaming method. gRPC delivers them one by one, and the gateway in one body.
    /// As in etcd, decoding stops at the first invalid message.
    pub fn messages<M: Message + Default>(&self) -> Result<Vec<M>, Failure> {
        let Some(method) = self.gateway else { return Ok(vec![self.message()?]) };
        let mut messages = Vec::new();
        for bytes in gateway::to_protobuf(method.request, self.request.body()) {
            match bytes.and_then(|bytes| self.read(&bytes)) {
                Ok(message) => messages.push(message),
                Err(error) if messages.is_empty() => return Err(error),
                Err(_) => break,
            }
        }
        Ok(messages)
    }

    fn read<M: Message + Default>(&self, bytes: &[u8]) -> Result<M, Failure> {
        if bytes.len() > settings::REQUEST_BYTES_DEFAULT && self.is_too_large(bytes.len()) {
            return Err(errors::TOO_LARGE);
        }
        M::decode(bytes).map_err(|_| errors::UNREADABLE)
    }

    fn is_too_large(&self, bytes: usize) -> bool {
        self.method.starts_with("/etcdserverpb.") && bytes > settings::request_bytes_max(self.ctx)
    }

    /// Filters a field that only the pre-replication hook may set.
    pub fn if_prepared(&self, value: String) -> String {
        if self.is_prepared { value } else { String::new() }
    }

    /// Builds the hook's response, which replaces the body in the Raft log. It is always Protocol Buffers.
    pub fn prepared(&self, response: Result<Response, Failure>) -> Reply {
        match response {
            Ok(response) => response.into_reply(None),
            Err(_) => self.reply(response),
        }
    }

    /// The client's subscription cursor: the query string of the last response that was sent.
    pub fn last_cursor(&self) -> Option<&str> {
        std::str::from_utf8(self.request.header(FOLLOW)?).ok()
    }

    /// A parameter of the cursor, in a query that the host sends for the subscription.
    pub fn parameter(&self, name: &str) -> Option<Vec<u8>> {
        self.request.parameter(name)?.ok()
    }

    pub fn number(&self, name: &str) -> Option<i64> {
        std::str::from_utf8(&self.parameter(name)?).ok()?.parse().ok()
    }

    pub fn reply(&self, response: Result<Response, Failure>) -> Reply {
        match (response, self.gateway) {
            (Ok(response), _) => response.into_reply(self.gateway),
            (Err(error), _) if self.request.path().starts_with(GATEWAY) => gateway::error_reply(&error),
            (Err(Failure { code, text }), _) => Reply::status(400)
                .with_header("grpc-status", code.to_string())
                .with_body("text/plain; charset=utf-8", text.as_bytes()),
        }
    }
}

/// The response to a call.
#[derive(Default)]
pub struct Response {
    /// The messages to send now.
    messages: Vec<Vec<u8>>,
    /// The cursor with which the host polls for more messages; empty at the end of the stream.
    follow: Option<String>,
    /// The store keys whose changes wake the subscription, instead of its read set.
    changes_with: Option<String>,
    /// The header about the parts of the subscription, and its value.
    parts: Option<(&'static str, String)>,
    /// When to wake the subscription even without a write.
    changes_at_ms: Option<u64>,
    /// The target of a deferred write.
    then: Option<String>,
}

impl<M: Message> From<M> for Response {
    fn from(message: M) -> Self {
        Response { messages: vec![message.encode_to_vec()], ..Default::default() }
    }
}

impl Response {
    /// A response with any number of messages.
    pub fn several<M: Message>(messages: &[M]) -> Self {
        Response { messages: messages.iter().map(Message::encode_to_vec).collect(), ..Default::default() }
    }

    /// Returns whether there is nothing to send yet.
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub fn follow(self, query: impl Into<String>) -> Self {
        Response { follow: Some(query.into()), ..self }
    }

    /// Adds the subscriber's identity to the cursor.
    pub fn with_subscriber(mut self, name: impl FnOnce(&str) -> String) -> Self {
        self.follow = self.follow.map(|query| if query.is_empty() { query } else { name(&query) });
        self
    }

    /// Asks the host to repeat the request with this part of the subscription.
    pub fn needs(name: String) -> Self {
        Response { parts: Some((NEEDS_PARTS, name)), ..Default::default() }
    }

    pub fn parts(self, parts: Option<String>) -> Self {
        Response { parts: parts.map(|parts| (FOLLOW_PARTS, parts)), ..self }
    }

    pub fn changes_with(self, ranges: &[KeyRange]) -> Self {
        self.changes_with_text(changes_with(ranges))
    }

    pub fn changes_with_text(self, ranges: String) -> Self {
        Response { changes_with: Some(ranges), ..self }
    }

    pub fn changes_at(self, changes_at_ms: Option<u64>) -> Self {
        Response { changes_at_ms, ..self }
    }

    pub fn then(self, target: String) -> Self {
        Response { then: Some(target), ..self }
    }

    fn into_reply(mut self, gateway: Option<&'static Method>) -> Reply {
        let reply = match (self.messages.len(), gateway) {
            (0, _) => Reply::status(204),
            (1, None) => Reply::status(200).with_body("application/protobuf", self.messages.swap_remove(0)),
            // Each with its length, as gRPC frames them.
            (_, None) => {
                let mut frames = Vec::with_capacity(self.messages.iter().map(|message| 5 + message.len()).sum());
                for message in self.messages {
                    frames.push(0);
                    frames.extend((message.len() as u32).to_be_bytes());
                    frames.extend(message);
                }
                Reply::status(200).with_body("application/grpc", frames)
            }
            (_, Some(method)) => {
                let json: String = self.messages.iter().map(|message| gateway::to_json(method, message)).collect();
                Reply::json(json)
            }
        };
        let reply = self.parts.into_iter().fold(reply, |reply, (name, value)| reply.with_header(name, value));
        let reply = self.then.into_iter().fold(reply, |reply, target| reply.with_header(THEN, target));
        let Some(follow) = self.follow else { return reply };
        let mut reply = reply.with_header(FOLLOW, follow);
        if gateway.is_some() {
            reply = reply.with_header(STREAM, "json");
        }
        if let Some(ms) = self.changes_at_ms {
            reply = reply.with_header(CHANGES_AT, ms.to_string());
        }
        self.changes_with.into_iter().fold(reply, |reply, ranges| reply.with_header(CHANGES_WITH, ranges))
    }
}
