//! Sends one HTTP request, batch or plain, and classifies the response. `worker.rs` decides about retries.

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderName, HeaderValue, LOCATION, RETRY_AFTER};
use hyper::{Method, Uri};
use raftlet_contract::{FOLLOW, Header, IDEMPOTENCY_KEY, Method as RequestMethod, Replies, Reply, Request};

use crate::encode::Encoder;
use crate::error::{Problem, Refusal};
use crate::http::{Broken, Connection, Response};
use crate::queue::{Item, Kind, Payload};
use crate::reply::Received;
use crate::request::archived_bytes;

const BATCH: HeaderValue = HeaderValue::from_static("application/vnd.raftlet.batch");
const REPLIES: &str = "application/vnd.raftlet.replies";

/// The outcome of one HTTP request.
#[derive(Debug)]
pub(crate) enum Outcome {
    Responded(Received),
    /// An error response from the node or from a proxy.
    ErrorResponse(Problem),
    /// There was no response, and the connection is unusable.
    Broken {
        sent: bool,
        failure: Refusal,
    },
}

/// State that is reused between exchanges.
pub(crate) struct Exchange {
    encoder: Encoder,
    plain: bool,
}

impl Exchange {
    pub(crate) fn new(plain: bool) -> Exchange {
        Exchange { encoder: Encoder::default(), plain }
    }

    /// Sends `items`, which must be of one kind. The caller applies the timeout.
    pub(crate) async fn run(&mut self, connection: &mut Connection, kind: Kind, items: &[Item]) -> Outcome {
        match items {
            [Item { payload: Payload::One(request), .. }] if self.plain => {
                let is_stale = kind == Kind::Stale;
                match connection.exchange(plain(request, is_stale)).await {
                    Ok(response) => read_plain(response),
                    Err(broken) => broken.into(),
                }
            }
            items => {
                let (body, count) = self.archive(items);
                match connection.exchange(batch_request(body, kind)).await {
                    Ok(response) => read_batch(response, count),
                    Err(broken) => broken.into(),
                }
            }
        }
    }

    fn archive(&mut self, items: &[Item]) -> (Bytes, usize) {
        let bytes = items.iter().flat_map(|item| item.payload.requests()).map(archived_bytes).sum();
        match items {
            // An explicit batch is sent alone.
            [Item { payload: Payload::Many(requests), .. }] => {
                (self.encoder.batch(requests.iter(), bytes), requests.len())
            }
            items => (self.encoder.batch(items.iter().map(|item| &item.payload.requests()[0]), bytes), items.len()),
        }
    }
}

impl From<Broken> for Outcome {
    fn from(Broken { sent, detail }: Broken) -> Outcome {
        Outcome::Broken { sent, failure: Refusal::local("broken", detail) }
    }
}

/// Sends one plain request. The caller applies the timeout.
pub(crate) async fn send_request(connection: &mut Connection, request: &Request) -> Outcome {
    match connection.exchange(plain(request, false)).await {
        Ok(response) => read_plain(response),
        Err(broken) => broken.into(),
    }
}

fn batch_request(body: Bytes, kind: Kind) -> hyper::Request<Full<Bytes>> {
    let target = if kind == Kind::Stale { "/_/batch?consistency=stale" } else { "/_/batch" };
    let mut request = hyper::Request::new(Full::new(body));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(target);
    request.headers_mut().insert(CONTENT_TYPE, BATCH);
    request
}

fn plain(request: &Request, is_stale: bool) -> hyper::Request<Full<Bytes>> {
    let mut target = request.path.clone();
    if !request.query.is_empty() || is_stale {
        let between = if request.query.is_empty() || !is_stale { "" } else { "&" };
        target.extend(["?", &request.query, between, if is_stale { "consistency=stale" } else { "" }]);
    }
    let mut plain = hyper::Request::new(Full::new(Bytes::copy_from_slice(&request.body)));
    *plain.method_mut() = match request.method {
        RequestMethod::Get => Method::GET,
        RequestMethod::Head => Method::HEAD,
        RequestMethod::Post => Method::POST,
        RequestMethod::Put => Method::PUT,
        RequestMethod::Patch => Method::PATCH,
        RequestMethod::Delete => Method::DELETE,
    };
    *plain.uri_mut() = target.parse().expect("the request was checked");
    for Header { name, value } in &request.headers {
        let name = HeaderName::from_bytes(name.as_bytes()).expect("the request was checked");
        let value = if name == IDEMPOTENCY_KEY { quoted(value) } else { HeaderValue::from_bytes(value) };
        plain.headers_mut().append(name, value.expect("the request was checked"));
    }
    plain
}

/// Quotes a key as a structured-field string (RFC 9651 §3.3.3). A node rejects an unquoted key with a comma or a quote.
fn quoted(key: &[u8]) -> Result<HeaderValue, hyper::header::InvalidHeaderValue> {
    let mut quoted = Vec::with_capacity(key.len() + 2);
    quoted.push(b'"');
    for byte in key {
        if b"\"\\".contains(byte) {
            quoted.push(b'\\');
        }
        quoted.push(*byte);
    }
    quoted.push(b'"');
    HeaderValue::from_bytes(&quoted)
}

fn read_batch(response: Response, count: usize) -> Outcome {
    if response.status != 200 {
        return failure(&response);
    }
    if text(&response.headers, CONTENT_TYPE.as_str()) != REPLIES {
        return unreadable("the response to a batch request is not a batch of responses".to_owned());
    }
    let (index, term) = index_and_term(&response.headers);
    match Received::read(response.body, count, index, term) {
        Ok(received) => Outcome::Responded(received),
        Err(reason) => unreadable(reason),
    }
}

/// Converts a plain response into an archive with one entry, so that `Reply` has a single representation.
fn read_plain(response: Response) -> Outcome {
    // Every response from a module has this header. A proxy's own responses don't.
    if !response.headers.contains_key("raftlet-index") {
        return failure(&response);
    }
    let content_type = text(&response.headers, CONTENT_TYPE.as_str());
    if Problem::read(response.status, content_type, &response.body).is_some() {
        return failure(&response);
    }
    // Drop the headers that belong to the connection.
    let connection_headers = ["connection", "content-length", "content-type", "date", "transfer-encoding"];
    let is_forwarded =
        |name: &str| !connection_headers.contains(&name) && (name == FOLLOW || !name.starts_with("raftlet-"));
    let forwarded = response.headers.iter().filter(|(name, _)| is_forwarded(name.as_str()));
    let headers =
        forwarded.map(|(name, value)| Header { name: name.as_str().to_owned(), value: value.as_bytes().to_vec() });
    let reply = Reply {
        status: response.status,
        content_type: content_type.to_owned(),
        headers: headers.collect(),
        body: response.body.to_vec(),
    };
    let (index, term) = index_and_term(&response.headers);
    match Received::read(Replies { replies: vec![reply] }.to_bytes().into(), 1, index, term) {
        Ok(received) => Outcome::Responded(received),
        Err(reason) => unreadable(reason),
    }
}

/// Interprets a response that doesn't come from the module.
fn failure(response: &Response) -> Outcome {
    let status = response.status;
    let problem = Problem::read(status, text(&response.headers, CONTENT_TYPE.as_str()), &response.body);
    let problem = problem.unwrap_or_else(|| {
        let start = String::from_utf8_lossy(&response.body[..response.body.len().min(200)]).into_owned();
        let detail = match text(&response.headers, LOCATION.as_str()) {
            "" => start,
            location => format!("redirected to {location}"),
        };
        let failure = Refusal { status: Some(status), kind: "http".to_owned(), detail };
        // A redirect or a 4xx status means that the request was not forwarded. Any other status leaves the outcome
        // unknown.
        Problem { failure, unknown: !(300..500).contains(&status), wait: None }
    });
    Outcome::ErrorResponse(problem.with_wait(response.headers.get(RETRY_AFTER).map(HeaderValue::as_bytes)))
}

fn unreadable(reason: String) -> Outcome {
    Outcome::Broken { sent: true, failure: Refusal::local("broken", reason) }
}

/// Returns `Raftlet-Index` and `Raftlet-Term`, or 0 for a missing header.
fn index_and_term(headers: &HeaderMap) -> (u64, u64) {
    let number = |name| text(headers, name).parse().unwrap_or(0);
    (number("raftlet-index"), number("raftlet-term"))
}

fn text<'a>(headers: &'a HeaderMap, name: &str) -> &'a str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or("")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{request, with_idempotency_key};

    #[test]
    fn plain_request_keeps_target_method_and_key() {
        let target =
            |target: &str, is_stale| plain(&request(RequestMethod::Get, target, ""), is_stale).uri().to_string();
        assert_eq!(target("/kv/a", false), "/kv/a");
        assert_eq!(target("/kv/a", true), "/kv/a?consistency=stale");
        assert_eq!(target("/kv?x=1", true), "/kv?x=1&consistency=stale");
        assert_eq!(target("/kv?x=1", false), "/kv?x=1");
        let put = plain(&with_idempotency_key(request(RequestMethod::Put, "/kv/a", "v"), "a\"\\,b"), false);
        assert_eq!(put.headers()[IDEMPOTENCY_KEY], "\"a\\\"\\\\,b\"");
        assert_eq!(put.method(), Method::PUT);
    }

    fn response(status: u16, content_type: &str, body: &str) -> Response {
        let mut headers = HeaderMap::new();
        headers.insert(CONTENT_TYPE, HeaderValue::from_str(content_type).unwrap());
        headers.insert("raftlet-index", HeaderValue::from_static("9"));
        headers.insert("raftlet-term", HeaderValue::from_static("2"));
        headers.insert("etag", HeaderValue::from_static("\"7\""));
        Response { status, headers, body: Bytes::copy_from_slice(body.as_bytes()) }
    }

    #[test]
    fn a_plain_response_becomes_a_reply() {
        let Outcome::Responded(received) = read_plain(response(201, "text/plain", "hi")) else { panic!("no answer") };
        let reply = received.into_reply().unwrap();
        assert_eq!((reply.status(), reply.content_type(), reply.body().as_ref()), (201, "text/plain", &b"hi"[..]));
        assert_eq!((reply.index(), reply.term()), (9, 2));
        assert_eq!(reply.headers().collect::<Vec<_>>(), [("etag", &b"\"7\""[..])]);
    }

    #[test]
    fn unreadable_and_proxy_responses_are_classified() {
        let valid = Replies { replies: Vec::new() }.to_bytes();
        let mut wrong_type = response(200, "text/html", "");
        wrong_type.body = valid.into();
        assert!(matches!(read_batch(wrong_type, 0), Outcome::Broken { sent: true, .. }));
        assert!(matches!(read_batch(response(200, REPLIES, "oh"), 1), Outcome::Broken { sent: true, .. }));
        let is_unknown = |outcome| match outcome {
            Outcome::ErrorResponse(problem) => problem.unknown,
            other => panic!("{other:?}"),
        };
        for (status, unknown) in [(200, true), (301, false), (431, false), (502, true), (503, true)] {
            let mut from_proxy = response(status, "text/html", "proxy");
            from_proxy.headers.remove("raftlet-index");
            assert_eq!(is_unknown(read_plain(from_proxy)), unknown, "{status}");
            if status != 200 {
                assert_eq!(is_unknown(read_batch(response(status, "text/html", "proxy"), 1)), unknown, "{status}");
            }
        }
    }
}
