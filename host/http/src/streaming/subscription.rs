//! A subscription: one client's query, executed again whenever its result may have changed, for as long as the client
//! is authorized. Server-sent events, long polling, plain HTTP streams, WebSocket and gRPC only frame what
//! [`Subscription::next`] returns. The node tracks what a result depends on, behind
//! [`Api::follow`](crate::api::Api::follow). Equal subscriptions share their work (`shared_subscription.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, OptionFuture};
use hyper::header::{ETAG, HeaderMap};
use hyper::{StatusCode, Version};
use raftlet_contract::{AGAIN, CHANGES_AT, FOLLOW, FOLLOW_PARTS, Header, Request};
use raftlet_program::{Changed, CommandReply, SubscriptionResponse};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::api::{Client, Consistency};
use crate::app::App;
use crate::auth::authorization::Grant;
use crate::problem::Problem;
use crate::requests::reply::{self, Reply};
use crate::streaming::feed_parts::FeedParts;
use crate::streaming::shared_subscription::Position;

/// After this long without a change, the client is authorized again and can be sent a keep-alive.
const KEEP_ALIVE: Duration = Duration::from_secs(15);
/// Minimum interval between two executions. Changes within it are coalesced.
const INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Minimum delay before a time-dependent query is executed again. The time that a query sees can lag this node's clock.
const TIMED_DELAY_MIN: Duration = Duration::from_millis(50);
/// A subscription with more parts isn't shared, because its position would be copied for each event.
const SHARED_PARTS_MAX: usize = 16;

/// A response that the client doesn't have yet.
#[derive(Clone)]
pub(crate) struct Update {
    pub(crate) reply: Reply,
    pub(crate) id: String,
}

/// The next event of a subscription.
#[derive(Clone)]
pub(crate) enum Step {
    Update(Update),
    /// The client already has the response, or it contains only a cursor.
    Nothing,
    /// Nothing has changed for [`KEEP_ALIVE`], and the client is still authorized.
    KeepAlive,
}

/// The query's current response.
pub(crate) struct Current {
    pub(crate) reply: Reply,
    /// `None` if the client already has the response, or it contains only a cursor.
    pub(crate) id: Option<String>,
}

/// One client's query, and its position in the results.
pub(crate) struct Subscription {
    app: Arc<App>,
    request: Request,
    /// The query string is a cursor that the module returned on this stream, so the module can trust it.
    is_trusted: bool,
    client: Client,
    /// `None` if the subscription is shared. Its clients are then authorized one by one.
    grant: Option<Grant>,
    /// The ID of the last response that the client has.
    id: Option<String>,
    /// The consistency of the next execution. Only a linearizable read advances the clock that modules see.
    consistency: Consistency,
    /// See [`changed_or_due`]. `None` if the query has to run again at once.
    changed: Option<BoxFuture<'static, bool>>,
    parts: Option<Arc<FeedParts>>,
    /// Set while the query runs.
    pub(crate) is_querying: Arc<AtomicBool>,
    /// The query has run before.
    is_repeat: bool,
    /// The earliest time of the next execution.
    not_before: Instant,
    /// The feed has ended, or an error has occurred.
    is_last: bool,
    shutdown: watch::Receiver<()>,
}

impl Subscription {
    /// `id` identifies the response that the client already has.
    pub(crate) fn new(
        app: &Arc<App>,
        (request, consistency): (Request, Consistency),
        grant: Grant,
        id: Option<String>,
    ) -> Self {
        let (app, shutdown) = (app.clone(), app.shutdown.clone());
        Subscription {
            app,
            request,
            is_trusted: false,
            client: grant.client.clone(),
            grant: Some(grant),
            id,
            consistency,
            changed: None,
            parts: None,
            is_querying: Arc::default(),
            is_repeat: false,
            not_before: Instant::now(),
            is_last: false,
            shutdown,
        }
    }

    /// Continues from a position, beginning with a query.
    pub(crate) fn at(app: &Arc<App>, position: &Position, grant: Grant) -> Self {
        let Position { request, is_trusted, id, parts, .. } = position;
        let parts = parts.as_ref().map(|cursors| {
            let parts = Arc::<FeedParts>::default();
            parts.restore(cursors);
            parts
        });
        let new = Subscription::new(app, (request.clone(), Consistency::Stale), grant, id.clone());
        Subscription { is_trusted: *is_trusted, parts, is_repeat: true, ..new }
    }

    pub(crate) fn position(&self) -> Position {
        Position {
            request: self.request.clone(),
            host: self.client.host.clone(),
            is_trusted: self.is_trusted,
            id: self.id.clone(),
            parts: self.parts.as_deref().map(FeedParts::cursors),
        }
    }

    /// A first response is never shared, because it may contain something random, such as a token.
    pub(crate) fn may_be_shared(&self) -> bool {
        self.is_repeat && !self.is_last && self.parts.as_ref().is_none_or(|parts| parts.len() <= SHARED_PARTS_MAX)
    }

    /// Separates the subscription from its client's authorization and from the rest of its stream.
    pub(crate) fn into_shared(mut self) -> (Arc<App>, Grant, Self) {
        let grant = self.grant.take().expect("it isn't shared yet");
        let parts = self.parts.map(|parts| Arc::new(parts.take()));
        (self.app.clone(), grant, Subscription { parts, ..self })
    }

    /// Marks the query string as a cursor that the module has returned to this client.
    pub(crate) fn with_trusted_cursor(self) -> Self {
        Subscription { is_trusted: true, ..self }
    }

    /// Lets the module split the subscription into parts.
    pub(crate) fn with_parts(self, parts: Option<Arc<FeedParts>>) -> Self {
        Subscription { parts, ..self }
    }

    /// Keeps the minimum interval to the last update of the subscription that this one replaces.
    pub(crate) fn after(self, updated: Option<Instant>) -> Self {
        let Some(updated) = updated else { return self };
        Subscription { not_before: updated + INTERVAL_MIN, changed: Some(std::future::ready(false).boxed()), ..self }
    }

    pub(crate) fn parts(&self) -> Option<Arc<FeedParts>> {
        self.parts.clone()
    }

    pub(crate) fn is_last(&self) -> bool {
        self.is_last
    }

    /// The query string of the next execution. For a feed, it points after everything that the client has been sent.
    pub(crate) fn cursor(&self) -> &str {
        &self.request.query
    }

    /// Waits for the next event. Returns `None` after the end of a feed, or after an error.
    pub(crate) async fn next(&mut self) -> Option<Result<Step, Problem>> {
        if self.is_last {
            return None;
        }
        let has_changed = self.change().await;
        Some(self.step(has_changed).await)
    }

    /// The event that follows from the result of [`Subscription::change`].
    pub(crate) async fn step(&mut self, has_changed: Result<bool, Problem>) -> Result<Step, Problem> {
        let step = async {
            if !has_changed? {
                return Ok(Step::KeepAlive);
            }
            let Current { reply, id } = self.read().await?;
            Ok(id.map_or(Step::Nothing, |id| Step::Update(Update { reply, id })))
        };
        let step = step.await;
        self.is_last |= step.is_err();
        step
    }

    fn authorize(&self) -> Result<(), Problem> {
        self.grant.iter().try_for_each(|grant| self.app.check(grant, Some(&self.request.path)))
    }

    /// Waits until the result may have changed. Returns false after [`KEEP_ALIVE`], if the client is still authorized.
    pub(crate) async fn change(&mut self) -> Result<bool, Problem> {
        if let Some(changed) = &mut self.changed {
            tokio::select! {
                biased;
                _ = self.shutdown.changed() => return Err(Problem::stream_ended("this node is shutting down")),
                reason = self.app.api.subscription_error() => return Err(Problem::stream_ended(&reason)),
                is_timed = changed => {
                    self.changed = None;
                    if is_timed {
                        self.consistency = Consistency::Linearizable;
                    }
                }
                Some(()) = OptionFuture::from(self.parts.as_ref().map(|parts| parts.any_due())) => self.changed = None,
                () = sleep(KEEP_ALIVE) => {
                    self.authorize()?;
                    return Ok(false);
                }
            }
            if Instant::now() < self.not_before {
                sleep_until(self.not_before).await;
            }
        }
        Ok(true)
    }

    /// Executes the query now.
    pub(crate) async fn read(&mut self) -> Result<Current, Problem> {
        self.not_before = Instant::now() + INTERVAL_MIN;
        let had_parts = self.parts.as_ref().is_some_and(|parts| !parts.is_empty());
        self.is_querying.store(true, Relaxed);
        // Boxed, so that an idle subscription doesn't hold the memory for a query's future.
        let followed = Box::pin(self.query()).await;
        self.is_querying.store(false, Relaxed);
        let SubscriptionResponse { response, changed, .. } = followed?;
        (self.consistency, self.is_repeat) = (Consistency::Stale, true);
        let changes_at_ms = response.reply.header(CHANGES_AT).and_then(|ms| ms.parse().ok());
        let changed = changed_or_due(changed, changes_at_ms).boxed();
        let cursor = response.reply.header(FOLLOW).map(String::from);
        // An error says nothing about the parts, so the stream can't continue without losing events.
        self.is_last |= cursor.is_none() && had_parts;
        let has_parts = self.parts.is_some() && response.reply.header(FOLLOW_PARTS).is_some();
        let tag = cursor.as_ref().is_none_or(String::is_empty).then(|| tag_of(&response.reply));
        let reply = reply::from_response(response, HeaderMap::new(), Version::HTTP_11, false);
        let has_content = reply.status() != StatusCode::NO_CONTENT;
        let id = match cursor {
            None => {
                self.changed = Some(changed);
                tag.filter(|tag| self.id.as_ref() != Some(tag))
            }
            // The cursor hasn't moved, so there is nothing new, except in its parts.
            Some(cursor) if cursor == self.request.query => {
                self.is_trusted = true;
                self.changed = Some(changed);
                (has_parts && has_content).then(String::new)
            }
            Some(cursor) if cursor.is_empty() => {
                self.is_last = true;
                tag.filter(|_| has_content)
            }
            // The cursor has moved, and the next part may already exist, so don't wait for a change.
            Some(cursor) => {
                let id = format!("?{cursor}");
                (self.request.query, self.is_trusted) = (cursor, true);
                Some(id).filter(|id| has_content && (has_parts || self.id.as_ref() != Some(id)))
            }
        };
        if id.is_some() {
            self.id.clone_from(&id);
        }
        Ok(Current { reply, id })
    }

    /// Runs the query with the parts that are due, and advances them.
    async fn query(&mut self) -> Result<SubscriptionResponse, Problem> {
        let (mut consistency, mut selected) = (self.consistency, None);
        if let Some(parts) = self.parts.as_deref().filter(|_| self.app.requests_parts(&self.request.path)) {
            let (selection, is_timed) = parts.due().await;
            (consistency, selected) =
                (if is_timed { Consistency::Linearizable } else { consistency }, Some((parts, selection)));
        }
        loop {
            let mut request = self.request.clone();
            let again = self.is_trusted.then(|| Header { name: AGAIN.into(), value: Vec::new() });
            request.headers.splice(
                ..0,
                again.into_iter().chain(selected.as_ref().map(|(parts, selected)| parts.header(selected))),
            );
            let followed = self.app.api.follow(&self.client, request, consistency, self.is_repeat).await;
            let mut followed = followed.map_err(|error| Problem::from_query_error(&error))?;
            self.authorize()?;
            self.app.check_parts(self.parts.as_deref(), &self.request.path)?;
            let Some((parts, mut selection)) = selected else { return Ok(followed) };
            if selection.extend(&followed.response.reply)? {
                // This node's state is at least as new as that of the last attempt.
                (consistency, selected) = (Consistency::Stale, Some((parts, selection)));
                continue;
            }
            parts.advance(selection, &followed.response.reply, std::mem::take(&mut followed.parts))?;
            return Ok(followed);
        }
    }
}

/// Resolves to false when `changed` does, or to true at the time of a [`CHANGES_AT`].
pub(crate) async fn changed_or_due(changed: Changed, at_ms: Option<u64>) -> bool {
    let left = |ms| UNIX_EPOCH.checked_add(Duration::from_millis(ms))?.duration_since(SystemTime::now()).ok();
    // Boxed, because few subscriptions need a timer.
    let due = at_ms.map(|ms| Box::pin(sleep(left(ms).unwrap_or_default().max(TIMED_DELAY_MIN))));
    tokio::select! {
        () = changed => false,
        Some(()) = OptionFuture::from(due) => true,
    }
}

/// An entity tag without its quotes and `W/` prefix.
pub(crate) fn unquote_etag(tag: &str) -> &str {
    tag.trim().trim_start_matches("W/").trim_matches('"')
}

/// Identifies a response, by its `ETag` or else by a digest of its status and body.
pub(crate) fn tag(reply: &Reply) -> String {
    let etag = reply.headers().get(ETAG).and_then(|tag| tag.to_str().ok());
    etag.map_or_else(
        || {
            let mut hasher = blake3::Hasher::new();
            hasher.update(reply.status().as_str().as_bytes()).update(reply.body());
            hasher.finalize().to_hex()[..16].to_owned()
        },
        |tag| unquote_etag(tag).to_owned(),
    )
}

/// The tag of a response without a failure's request ID, which differs each time.
fn tag_of(reply: &CommandReply) -> String {
    tag(&reply::from_batch_item(reply, None, false))
}
