//! Sends signed S3 requests with retries, and turns S3 errors into messages that name the likely cause.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use hyper::body::{Body as _, Incoming};
use hyper::header::{DATE, HOST, HeaderName, HeaderValue};
use hyper::{HeaderMap, Response, StatusCode};
use raftlet_client::Url;
use rusty_s3::{Credentials, S3Action};

use super::CONTENT_MD5;
use super::signature::{UNSIGNED, sha256, sign};
use crate::exchange::{self, IDLE_TIMEOUT, exchange};

/// The delays before each retry.
const RETRY_DELAYS_MS: [u64; 4] = [200, 1_000, 3_000, 10_000];
/// The slowest upload speed that doesn't time out.
const BYTES_PER_SECOND_MIN: u64 = 64 << 10;
/// Size limit of a response other than a backup. A listing of a thousand keys needs a tenth of it.
const RESPONSE_BYTES_MAX: usize = 8 << 20;
const NAMESPACE: &str = "http://s3.amazonaws.com/doc/2006-03-01/";
/// Clock skew above this is reported as the likely cause of a rejected signature.
const SKEW_MAX: Duration = Duration::from_secs(5 * 60);

/// Why a request failed.
#[derive(Debug)]
pub struct Failure {
    /// The S3 error code; empty if there is none.
    code: String,
    pub text: String,
    is_transient: bool,
}

impl Failure {
    /// A failure without an S3 error response.
    pub fn local(text: String) -> Failure {
        Failure { code: String::new(), text, is_transient: false }
    }

    /// The credentials are valid but lack the permission.
    pub fn is_denied(&self) -> bool {
        self.code == "AccessDenied"
    }

    /// The bucket, object or upload doesn't exist.
    pub fn is_missing(&self) -> bool {
        self.code.starts_with("NoSuch")
    }
}

/// A header's name and value.
pub type Header = (HeaderName, HeaderValue);

/// An S3 endpoint with its credentials.
pub struct Store {
    pub url: Url,
    pub credentials: Credentials,
    pub region: String,
}

/// Sends a request, retrying transient failures, and returns the response's headers and body.
pub async fn send<'a>(
    store: &Store,
    action: &impl S3Action<'a>,
    body: Bytes,
    headers: &[Header],
) -> Result<(HeaderMap, String), Failure> {
    let mut delays = RETRY_DELAYS_MS.iter();
    loop {
        let failure = match send_once(store, action, &body, headers).await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        match delays.next().filter(|_| failure.is_transient) {
            Some(delay) => tokio::time::sleep(Duration::from_millis(*delay)).await,
            None => return Err(failure),
        }
    }
}

/// Sends a request without retries.
pub async fn send_once<'a>(
    store: &Store,
    action: &impl S3Action<'a>,
    body: &Bytes,
    headers: &[Header],
) -> Result<(HeaderMap, String), Failure> {
    let (mut response_headers, mut xml) = (HeaderMap::new(), Vec::new());
    let on_head = |response: &Response<Incoming>| response_headers.clone_from(response.headers());
    let on_chunk = |chunk: &[u8]| {
        xml.extend_from_slice(chunk);
        if xml.len() > RESPONSE_BYTES_MAX { Err("the response is too large".into()) } else { Ok(()) }
    };
    attempt(store, action, body, headers, on_head, on_chunk).await?;
    let xml = with_s3_namespace(String::from_utf8_lossy(&xml).into_owned());
    // For a slow operation, S3 sends status 200 first and may then report an error in the body.
    if root(&xml) == "Error" {
        return Err(error_response(StatusCode::INTERNAL_SERVER_ERROR, &response_headers, &xml));
    }
    Ok((response_headers, xml))
}

/// Streams an object of any size, resuming with range requests after an interruption.
pub async fn read<'a>(
    store: &Store,
    action: &impl S3Action<'a>,
    mut on_chunk: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), Failure> {
    let (mut at, total_bytes, mut delays) = (0_u64, AtomicU64::new(u64::MAX), RETRY_DELAYS_MS.iter());
    loop {
        let from = at;
        let range = HeaderValue::from_str(&format!("bytes={from}-")).expect("digits");
        let range = [(hyper::header::RANGE, range)];
        let (mut is_partial, mut write_error) = (true, None);
        let on_head = |response: &Response<Incoming>| {
            is_partial = response.status() == StatusCode::PARTIAL_CONTENT;
            if from == 0 {
                total_bytes.store(response.body().size_hint().exact().unwrap_or(u64::MAX), Relaxed);
            }
        };
        let chunk = |chunk: &[u8]| {
            at += chunk.len() as u64;
            if at > total_bytes.load(Relaxed) {
                write_error = Some("the endpoint sends more data than it announced".into());
                return Err(String::new());
            }
            on_chunk(chunk).inspect_err(|reason| write_error = Some(reason.clone()))
        };
        let headers = if from == 0 { &[][..] } else { &range };
        let result = attempt(store, action, &Bytes::new(), headers, on_head, chunk).await;
        if let Some(text) = write_error {
            return Err(Failure::local(text));
        }
        if from > 0 && !is_partial {
            return Err(Failure::local("the endpoint doesn't support resuming an interrupted download".into()));
        }
        let Err(failure) = result else { return Ok(()) };
        if at > from {
            delays = RETRY_DELAYS_MS.iter();
        }
        match delays.next().filter(|_| failure.is_transient) {
            Some(delay) => tokio::time::sleep(Duration::from_millis(*delay)).await,
            None => return Err(failure),
        }
    }
}

async fn attempt<'a>(
    store: &Store,
    action: &impl S3Action<'a>,
    body: &Bytes,
    headers: &[Header],
    on_head: impl FnOnce(&Response<Incoming>),
    on_chunk: impl FnMut(&[u8]) -> Result<(), String>,
) -> Result<(), Failure> {
    // The action has no credentials, so this only builds the URL.
    let url = action.sign(Duration::ZERO);
    let target = format!("{}?{}", url.path(), url.query().unwrap_or_default());
    let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
    let request = hyper::Request::builder().method(method(action)).uri(target.trim_end_matches('?'));
    let request =
        request.header(HOST, format!("{}{port}", url.host_str().unwrap_or_default())).body(body.clone().into());
    let mut request = request.map_err(|e| Failure::local(e.to_string()))?;
    request.headers_mut().extend(headers.iter().cloned());
    // With TLS and Content-MD5 the payload needs no signature: TLS prevents tampering, and the MD5 detects corruption.
    let is_protected = store.url.is_tls() && request.headers().contains_key(CONTENT_MD5);
    let content = if is_protected { UNSIGNED.into() } else { sha256(body) };
    sign(&mut request, &content, &store.credentials, &store.region, SystemTime::now());
    let timeout = IDLE_TIMEOUT + Duration::from_secs(body.len() as u64 / BYTES_PER_SECOND_MIN);
    exchange(&store.url, request, timeout, on_head, on_chunk).await.map_err(|failure| match failure {
        exchange::Failure::Rejected { status, headers, body } => {
            error_response(status, &headers, &String::from_utf8_lossy(&body))
        }
        exchange::Failure::Broken(reason) => Failure { is_transient: true, ..Failure::local(reason) },
    })
}

fn method<'a, A: S3Action<'a>>(_: &A) -> &'static str {
    A::METHOD.to_str()
}

/// Converts an S3 error response, adding the variable that probably needs to be corrected.
fn error_response(status: StatusCode, headers: &HeaderMap, xml: &str) -> Failure {
    let code = element(xml, "Code").unwrap_or_default();
    let message = element(xml, "Message").unwrap_or("no reason was given");
    let is_transient = status.is_server_error()
        || status == StatusCode::TOO_MANY_REQUESTS
        || ["RequestTimeout", "SlowDown"].contains(&code);
    let skew = headers.get(DATE).and_then(|date| skew(date.to_str().ok()?, SystemTime::now()));
    let (code, hint) = match (code, skew) {
        // Providers use different codes for clock skew, or none.
        (_, Some(skew)) if status == StatusCode::FORBIDDEN => {
            ("", format!(" (this machine's clock is {skew} the store's)"))
        }
        ("InvalidAccessKeyId", _) => (code, " (AWS_ACCESS_KEY_ID)".into()),
        ("SignatureDoesNotMatch", _) => (code, " (AWS_SECRET_ACCESS_KEY)".into()),
        ("InvalidToken" | "ExpiredToken", _) => (code, " (AWS_SESSION_TOKEN)".into()),
        ("AuthorizationHeaderMalformed" | "PermanentRedirect", _) => (code, " (AWS_REGION)".into()),
        // Many providers read a double slash as an empty bucket name.
        ("InvalidBucketName", _) => (code, " (use a single / in s3://BUCKET/PREFIX)".into()),
        // The codes of Alibaba's and Tencent's stores.
        ("SecondLevelDomainForbidden" | "PathStyleDomainForbidden", _) => {
            (code, " (AWS_ENDPOINT_URL=https://BUCKET.HOST)".into())
        }
        _ => (code, String::new()),
    };
    let label = if code.is_empty() { status.to_string() } else { code.to_owned() };
    Failure { code: code.to_owned(), text: format!("{label}: {}{hint}", message.trim_end_matches('.')), is_transient }
}

/// Describes the clock skew against the response's `Date`, if it is significant.
fn skew(date: &str, now: SystemTime) -> Option<String> {
    let date = httpdate::parse_http_date(date).ok()?;
    let (by, direction) = match now.duration_since(date) {
        Ok(ahead) => (ahead, "ahead of"),
        Err(behind) => (behind.duration(), "behind"),
    };
    let by = Duration::from_secs(by.as_secs());
    (by > SKEW_MAX).then(|| format!("{} {direction}", humantime::format_duration(by)))
}

/// The text of an XML element without children.
fn element<'a>(xml: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = xml.split_once(&format!("<{name}>"))?;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

/// Sets the root element's XML namespace to Amazon's, which the parser expects. Other providers use their own, or none.
fn with_s3_namespace(xml: String) -> String {
    let name = root(&xml);
    let Some(at) = xml.find(&format!("<{name}")).filter(|_| !name.is_empty()) else { return xml };
    let (before, rest) = xml.split_at(at + 1 + name.len());
    let (tag, rest) = rest.split_once('>').unwrap_or((rest, ""));
    let others = match tag.split_once(" xmlns=\"") {
        Some((first, own)) => format!("{first}{}", own.split_once('"').map_or("", |(_, others)| others)),
        None => tag.to_owned(),
    };
    format!("{before} xmlns=\"{NAMESPACE}\"{others}>{rest}")
}

/// The name of the outermost element.
fn root(xml: &str) -> &str {
    let first = xml.split('<').skip(1).find(|tag| !tag.starts_with(['?', '!']));
    first.unwrap_or_default().split([' ', '>', '/']).next().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure_for(status: u16, date: Option<SystemTime>, body: &str) -> Failure {
        let date = date.map(|date| (DATE, HeaderValue::from_str(&httpdate::fmt_http_date(date)).unwrap()));
        error_response(StatusCode::from_u16(status).unwrap(), &date.into_iter().collect(), body)
    }

    #[test]
    fn error_response_names_its_cause() {
        let body = "<?xml version=\"1.0\"?>\n<Error><Code>SignatureDoesNotMatch</Code><Message>It does not match.</Message></Error>";
        let now = SystemTime::now();
        let wrong = failure_for(403, Some(now), body);
        assert_eq!(wrong.text, "SignatureDoesNotMatch: It does not match (AWS_SECRET_ACCESS_KEY)");
        assert!(!wrong.is_transient && !wrong.is_denied());

        let body = "<Error><Code>AccessDenied</Code><Message>Request has expired</Message></Error>";
        assert!(failure_for(403, Some(now), body).is_denied());
        let skewed = failure_for(403, Some(now - Duration::from_secs(7200)), body);
        assert!(skewed.text.contains("clock is 2h") && skewed.text.contains("ahead of"), "{}", skewed.text);
        assert!(!skewed.is_denied());
        let skewed = failure_for(403, Some(now + Duration::from_secs(7200)), body);
        assert!(skewed.text.contains("behind the store's"), "{}", skewed.text);

        let busy = failure_for(503, None, "");
        assert_eq!(busy.text, "503 Service Unavailable: no reason was given");
        assert!(busy.is_transient);
    }

    #[test]
    fn xml_namespace_is_normalized() {
        let expected = format!("<?xml version=\"1.0\"?>\n<List xmlns=\"{NAMESPACE}\" a=\"b\"><Key>x</Key></List>");
        for other in [" xmlns=\"http://doc.s3.amazonaws.com/2006-03-01\" a=\"b\"", " a=\"b\" xmlns=\"\"", " a=\"b\""] {
            let response = format!("<?xml version=\"1.0\"?>\n<List{other}><Key>x</Key></List>");
            assert_eq!(with_s3_namespace(response), expected);
        }
        for no_xml in ["", "<", "text"] {
            assert_eq!(with_s3_namespace(no_xml.into()), no_xml);
        }
    }

    #[test]
    fn root_element_identifies_error_responses() {
        assert_eq!(root("  \n<?xml version=\"1.0\"?><Error><Code>InternalError</Code></Error>"), "Error");
        assert_eq!(root("<ListBucketResult xmlns=\"x\"><Error/></ListBucketResult>"), "ListBucketResult");
        assert_eq!(root(""), "");
    }
}
