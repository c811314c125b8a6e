//! Batch requests: `POST /_/batch`. Each request in a batch must pass the same checks as a single one
//! (`bulk/check.rs`).
//!
//! A batch is either a binary archive, which can go into the Raft log unchanged, or JSON lines, which `bulk/lines.rs`
//! converts to an archive. The responses are returned in the same format (`bulk/replies.rs`).

mod check;
mod lines;
mod replies;

use std::panic::resume_unwind;

use bytes::Bytes;
use hyper::StatusCode;
use hyper::body::Incoming;
use hyper::header::{CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use raftlet_contract::{ArchivedBatch, ArchivedRequest, Batch, IDEMPOTENCY_KEY};

use self::check::{BatchError, BatchInfo, RequestLimits};
use crate::api::{Api, Consistency};
use crate::app::App;
use crate::auth::authorization::{self, Grant};
use crate::auth::credentials;
use crate::problem::Problem;
use crate::requests::module_request;
use crate::requests::reply::{self, RAFTLET_INDEX, RAFTLET_TERM, Reply};
use raftlet_config::HttpLimits;
use raftlet_program::{BatchReplies, BatchResponse, RequestError, RequestId};

pub(crate) const PATH: &str = "/_/batch";
/// As an `Allow` header.
pub(crate) const METHODS: &str = "POST";

/// Larger batches take more than a few hundred microseconds, so they are processed off the threads that serve
/// connections and Raft.
const INLINE_BYTES_MAX: usize = 256 << 10;
/// The estimated size of a response without its body.
const REPLY_BYTES: usize = 128;

/// The encoding of a batch and of its responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Format {
    Archive,
    Lines,
}

/// A batch that has been validated and authorized.
struct Accepted {
    archive: Bytes,
    count: usize,
    info: BatchInfo,
    /// See [`Api::basis`].
    basis: u64,
}

/// Serves a batch request. An error applies to the whole batch.
pub(crate) async fn response(
    app: &App,
    parts: &mut Parts,
    body: &mut Incoming,
    grant: &Grant,
) -> Result<Reply, Problem> {
    let format = Format::of(&parts.headers)?;
    if parts.headers.contains_key(IDEMPOTENCY_KEY) {
        let reason = "a batch can't have an Idempotency-Key; give each write in it its own key";
        return Err(Problem::bad_key(reason));
    }
    crate::requests::request::check_body(&parts.headers, &[])?;
    let (consistency, _) = module_request::consistency(parts)?;
    // Hold the charge until the end, because no other budget covers the body while it is parsed and checked.
    let (body, _charge) = module_request::collect(app, grant, body, app.limits.bulk_bytes_max, parts.version).await?;
    let (response, info) = submit(app, grant, format, body.into(), consistency).await?;
    let mut headers = module_request::take_header_map(parts);
    headers.insert(RAFTLET_INDEX, HeaderValue::from(response.index));
    headers.insert(RAFTLET_TERM, HeaderValue::from(response.term));
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(format.response_content_type()));
    let body = offload(is_heavy(&response.replies), move || format.write(response.replies, response.id, &info)).await;
    Ok(reply::build(StatusCode::OK, headers, body, false))
}

/// Authorizes the batch and sends it to the node. Starts over if one of its modules changes before it is logged.
async fn submit(
    app: &App,
    grant: &Grant,
    format: Format,
    body: Bytes,
    consistency: Consistency,
) -> Result<(BatchResponse, BatchInfo), Problem> {
    for _ in 0..authorization::ATTEMPTS_MAX {
        let (api, limits, owned_grant, body) = (app.api.clone(), app.limits.clone(), grant.clone(), body.clone());
        let accepted =
            offload(body.len() > INLINE_BYTES_MAX, move || format.accept(body, &limits, &owned_grant, &*api)).await;
        // The body may have arrived slowly, and the token may have been revoked meanwhile.
        app.check(grant, None)?;
        let Accepted { archive, count, info, basis } = accepted?;
        if info.queries {
            let response =
                app.api.query_batch(archive, count, consistency).await.map_err(|r| Problem::from_query_error(&r))?;
            return app.check(grant, None).map(|()| (response, info));
        }
        app.confirm_route(grant).await?;
        app.check(grant, None)?;
        match app.api.command_batch(&grant.client, archive, count, basis).await {
            Err(RequestError::Outdated) => {}
            response => return Ok((response.map_err(|r| Problem::from_command_error(&r))?, info)),
        }
    }
    Err(Problem::from_command_error(&RequestError::Outdated))
}

impl Format {
    const REQUESTS: &str = "application/vnd.raftlet.batch";
    const REPLIES: &str = "application/vnd.raftlet.replies";
    const LINES: &str = "application/x-ndjson";

    fn of(headers: &HeaderMap) -> Result<Format, Problem> {
        let given = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let essence = given.split(';').next().unwrap_or_default().trim();
        if essence.eq_ignore_ascii_case(Format::REQUESTS) {
            Ok(Format::Archive)
        } else if essence.eq_ignore_ascii_case(Format::LINES) {
            Ok(Format::Lines)
        } else {
            let detail = format!("the Content-Type of a batch must be {} or {}", Format::REQUESTS, Format::LINES);
            Err(Problem::unsupported_media_type(detail))
        }
    }

    fn response_content_type(self) -> &'static str {
        match self {
            Format::Archive => Format::REPLIES,
            Format::Lines => Format::LINES,
        }
    }

    /// Validates and authorizes all requests. One bad request fails the batch.
    fn accept(self, body: Bytes, limits: &HttpLimits, grant: &Grant, api: &dyn Api) -> Result<Accepted, Problem> {
        let problem = |error| self.problem(error, &body);
        let archive = match self {
            Format::Archive => body.clone(),
            Format::Lines => lines::read(&body).map_err(problem)?.to_bytes().into(),
        };
        // The archive is what gets logged, and it can be larger than the JSON.
        if archive.len() > limits.bulk_bytes_max {
            let (bytes, max) = (archive.len(), limits.bulk_bytes_max);
            return Err(Problem::batch_too_large(format!(
                "the batch has {bytes} bytes in binary form; the limit is {max} (--bulk-bytes-max)"
            )));
        }
        let batch = Batch::access(&archive).map_err(|_| {
            // rkyv gives details only in debug builds.
            Problem::bad_batch(format!("the body ({} bytes) is not a valid archive of a batch", archive.len()))
        })?;
        let basis = api.basis_of_batch(&archive);
        let requested = api.request_headers(None).unwrap_or_default();
        let info = check::check(batch, &RequestLimits::of(limits, requested)).map_err(problem)?;
        let count = batch.commands.len();
        // Most batches need no rewriting.
        let has_credentials = || {
            batch.commands.iter().any(|r| {
                r.headers.iter().any(|header| credentials::may_contain_credentials(&header.name, &header.value))
            })
        };
        let archive = if grant.caller().is_some() || !api.is_single_module() || has_credentials() {
            rewrite_requests(batch, grant, api)?.into()
        } else {
            archive
        };
        Ok(Accepted { archive, count, info, basis })
    }

    fn problem(self, BatchError { at, too_large, reason }: BatchError, body: &[u8]) -> Problem {
        let detail = match (at, self) {
            (None, _) => reason,
            (Some(at), Format::Archive) => format!("request {at}: {reason}"),
            (Some(at), Format::Lines) => format!("request {at} (line {}): {reason}", lines::line_of(body, at)),
        };
        if too_large { Problem::batch_too_large(detail) } else { Problem::bad_batch(detail) }
    }

    fn write(self, replies: BatchReplies, id: RequestId, info: &BatchInfo) -> Bytes {
        match self {
            Format::Archive => replies::archive(replies, id, info),
            Format::Lines => lines::write(&replies::build_each(replies, id, info)).into(),
        }
    }
}

/// Authorizes each request, removes its credentials, and adds the host's headers.
fn rewrite_requests(batch: &ArchivedBatch, grant: &Grant, api: &dyn Api) -> Result<Vec<u8>, Problem> {
    let rewrite_request = |(at, request): (usize, &ArchivedRequest)| {
        let mut request = request.to_request();
        let allowed = authorization::check_host_only(api.admission(&request.path), false, &request.path)
            .and_then(|()| grant.allows(request.method.is_query(), &request.path));
        allowed.map_err(|problem| problem.with_batch_position(at))?;
        credentials::strip(&mut request.headers, &request.path, api);
        request.headers.extend(grant.caller().into_iter().flat_map(module_request::caller_headers));
        module_request::add_prefix(&mut request.headers, api.prefix(&request.path));
        Ok::<_, Problem>(request)
    };
    let commands = batch.commands.iter().enumerate().map(rewrite_request).collect::<Result<_, _>>()?;
    Ok(Batch { commands }.to_bytes())
}

fn is_heavy(replies: &BatchReplies) -> bool {
    use raftlet_program::ReplyView::{Failed, Module, Replayed};
    let bytes = |reply| match reply {
        Module(reply) => REPLY_BYTES + reply.body.len(),
        Failed(_) | Replayed(_) => 4 * REPLY_BYTES,
    };
    replies.iter().map(bytes).sum::<usize>() > INLINE_BYTES_MAX
}

/// Runs `work` inline, or on the blocking thread pool if it is heavy.
async fn offload<T: Send + 'static>(heavy: bool, work: impl FnOnce() -> T + Send + 'static) -> T {
    if !heavy {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(done) => done,
        Err(error) if error.is_panic() => resume_unwind(error.into_panic()),
        // The runtime is shutting down, and will drop this task.
        Err(_) => std::future::pending().await,
    }
}
