//! Sends a request over each of the paths by which requests reach a module. Tests of a general guarantee use all of
//! them.

use std::net::{SocketAddr, TcpStream};

use http_body_util::{BodyExt as _, Full};
use hyper::body::Bytes;
use hyper_util::rt::{TokioExecutor, TokioIo};
use raftlet_machine::{Batch, Header, Method, Replies, Request};
use serde_json::{Map, Value, json};
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::{self, HandshakeError, Message};

use crate::Client;
use crate::http::Response;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Transport {
    Http1,
    Http2,
    /// `/_/batch` with lines of JSON.
    Lines,
    /// `/_/batch` with an archive.
    Archive,
    /// The body is a message, which becomes a POST. The status is that of the handshake, and the body has all messages.
    WebSocket,
    /// `application/grpc+json`, always a POST. The status is 200, and `grpc-status` is among the headers.
    Grpc,
    /// A subscription with server-sent events. The body is the first one.
    Events,
    LongPoll,
}

/// A request, independent of its entrance.
#[derive(Debug, Clone, Default)]
pub struct Call {
    pub method: String,
    pub target: String,
    pub headers: Vec<(String, String)>,
    pub body: String,
    /// The `Authorization` with which the node is entered. In a batch it is the batch's own; elsewhere `headers` replaces it.
    pub token: Option<String>,
}

impl Call {
    /// `line`: `POST /login`.
    pub fn new(line: &str, body: impl ToString) -> Call {
        let (method, target) = line.split_once(' ').expect("a method and a target");
        Call { method: method.into(), target: target.into(), body: body.to_string(), ..Call::default() }
    }

    #[must_use]
    pub fn with_header(mut self, name: &str, value: impl ToString) -> Call {
        self.headers.push((name.into(), value.to_string()));
        self
    }

    #[must_use]
    pub fn with_token(self, token: Option<&str>) -> Call {
        Call { token: token.map(|token| format!("Bearer {token}")), ..self }
    }

    fn all_headers(&self) -> Vec<(&str, &str)> {
        let own = self.headers.iter().map(|(name, value)| (name.as_str(), value.as_str()));
        let token = self.token.as_deref().filter(|_| own.clone().all(|(name, _)| name != "authorization"));
        own.chain(token.map(|token| ("authorization", token))).collect()
    }
}

impl Transport {
    pub const ALL: [Transport; 6] = [
        Transport::Http1,
        Transport::Http2,
        Transport::Lines,
        Transport::Archive,
        Transport::WebSocket,
        Transport::Grpc,
    ];

    pub const SUBSCRIPTIONS: [Transport; 2] = [Transport::Events, Transport::LongPoll];

    /// Sends the call on a connection of its own. In a batch, the response is that of the call, unless the batch is rejected.
    #[track_caller]
    pub fn send(self, node: SocketAddr, call: &Call) -> Response {
        match self {
            Transport::Http1 => http1(node, call),
            Transport::Http2 => http2(node, &call.method, call, call.body.clone().into(), None),
            Transport::Lines | Transport::Archive => batch(node, call, self == Transport::Lines),
            Transport::Events => Transport::Http2.send(node, &call.clone().with_header("accept", "text/event-stream")),
            Transport::LongPoll => http1(node, &call.clone().with_header("prefer", "wait=1")),
            Transport::WebSocket => websocket(node, call),
            Transport::Grpc => {
                let message = [&[0], &(call.body.len() as u32).to_be_bytes()[..], call.body.as_bytes()].concat();
                http2(node, "POST", call, message, Some("application/grpc+json"))
            }
        }
    }
}

fn host(call: &Call) -> &str {
    call.headers.iter().find(|(name, _)| name == "host").map_or("localhost", |(_, host)| host)
}

fn http1(node: SocketAddr, call: &Call) -> Response {
    let headers = call.all_headers().into_iter().filter(|(name, _)| *name != "host");
    let headers: String = headers.map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let Call { method, target, body, .. } = call;
    let (host, length) = (host(call), body.len());
    let request =
        format!("{method} {target} HTTP/1.1\r\nHost: {host}\r\nContent-Length: {length}\r\n{headers}\r\n{body}");
    let mut client = Client::new(node);
    client.send(request.as_bytes()).and_then(|()| client.receive(method == "HEAD")).expect("a response")
}

fn http2(node: SocketAddr, method: &str, call: &Call, body: Vec<u8>, content_type: Option<&str>) -> Response {
    let mut request = hyper::Request::builder().method(method).uri(format!("http://{}{}", host(call), call.target));
    let is_replaced = |name: &str| name == "host" || name == "content-type" && content_type.is_some();
    let headers = call.all_headers().into_iter().filter(|(name, _)| !is_replaced(name));
    for (name, value) in headers.chain(content_type.map(|value| ("content-type", value))) {
        request = request.header(name, value.as_bytes());
    }
    let request = request.body(Full::new(Bytes::from(body))).expect("a valid request");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let socket = TokioIo::new(tokio::net::TcpStream::connect(node).await.expect("the node listens"));
        let (mut sender, connection) =
            hyper::client::conn::http2::handshake(TokioExecutor::new(), socket).await.expect("HTTP/2");
        tokio::spawn(connection);
        let (head, mut body) = sender.send_request(request).await.expect("a response").into_parts();
        if head.headers.get("content-type").is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream")) {
            let mut event = Vec::new();
            while !String::from_utf8_lossy(&event).contains("data:")
                && let Some(Ok(frame)) = body.frame().await
            {
                event.extend(frame.into_data().unwrap_or_default());
            }
            return Response { status: head.status.as_u16(), headers: pairs(head.headers.iter()), body: event };
        }
        let body = body.collect().await.expect("a whole body");
        let headers = pairs(head.headers.iter().chain(body.trailers().into_iter().flatten()));
        Response { status: head.status.as_u16(), headers, body: body.to_bytes().into() }
    })
}

fn pairs<'h>(
    headers: impl Iterator<Item = (&'h hyper::header::HeaderName, &'h hyper::header::HeaderValue)>,
) -> Vec<(String, String)> {
    headers.map(|(name, value)| (name.to_string(), String::from_utf8_lossy(value.as_bytes()).into_owned())).collect()
}

fn batch(node: SocketAddr, call: &Call, as_lines: bool) -> Response {
    let headers = call.headers.iter().filter(|(name, _)| name != "host");
    let (content_type, body) = if as_lines {
        let headers: Map<String, Value> = headers.map(|(name, value)| (name.clone(), json!(value))).collect();
        let line = json!({ "method": call.method, "path": call.target, "headers": headers, "body": call.body });
        ("application/x-ndjson", line.to_string().into_bytes())
    } else {
        let (path, query) = call.target.split_once('?').unwrap_or((&call.target, ""));
        let request = Request {
            method: Method::of_name(&call.method).expect("a method of modules"),
            path: path.into(),
            query: query.into(),
            headers: headers.map(|(name, value)| Header { name: name.clone(), value: value.clone().into() }).collect(),
            body: call.body.clone().into(),
        };
        ("application/vnd.raftlet.batch", Batch { commands: vec![request] }.to_bytes())
    };
    let token = call.token.as_deref().map(|token| ("authorization", token));
    let headers: Vec<_> = token.into_iter().chain([("content-type", content_type)]).collect();
    let batch_response = Client::new(node).request("POST", "/_/batch", &headers, &body).expect("a response");
    if batch_response.status != 200 {
        return batch_response;
    }
    if as_lines {
        let line = batch_response.json();
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), Into::into);
        let headers =
            line["headers"].as_object().into_iter().flatten().map(|(name, value)| (name.clone(), text(value)));
        let status = line["status"].as_u64().expect("a status") as u16;
        return Response { status, headers: headers.collect(), body: text(&line["body"]).into() };
    }
    let reply = Replies::from_bytes(&batch_response.body).expect("an archive").replies.remove(0);
    let headers =
        reply.headers.into_iter().map(|header| (header.name, String::from_utf8_lossy(&header.value).into_owned()));
    Response { status: reply.status, headers: headers.collect(), body: reply.body }
}

fn websocket(node: SocketAddr, call: &Call) -> Response {
    let mut request = format!("ws://{}{}", host(call), call.target).into_client_request().expect("a valid URL");
    for (name, value) in call.all_headers().into_iter().filter(|(name, _)| *name != "host") {
        // The client writes only ASCII.
        let value = value.replace(|c: char| !c.is_ascii(), "?");
        request
            .headers_mut()
            .append(hyper::header::HeaderName::try_from(name).expect("a name"), value.parse().expect("a value"));
    }
    let mut socket = match tungstenite::client(request, TcpStream::connect(node).expect("the node listens")) {
        Ok((socket, _)) => socket,
        Err(HandshakeError::Failure(tungstenite::Error::Http(rejection))) => {
            let (head, body) = rejection.into_parts();
            return Response {
                status: head.status.as_u16(),
                headers: pairs(head.headers.iter()),
                body: body.unwrap_or_default(),
            };
        }
        Err(other) => panic!("no WebSocket: {other}"),
    };
    // The node responds to a message before it reads the next one. It may have closed the connection first.
    drop(socket.send(Message::text(&call.body)).and_then(|()| socket.close(None)));
    let messages = std::iter::from_fn(|| socket.read().ok()).flat_map(Message::into_data);
    Response { status: 101, headers: Vec::new(), body: messages.collect() }
}
