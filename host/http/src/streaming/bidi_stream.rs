//! A bidirectional stream, shared by WebSocket and gRPC. Each message from the client is a request, and they run one at
//! a time. Their responses are interleaved with the updates of a subscription, which a response can start or change
//! with [`FOLLOW`]. `websocket.rs` and `grpc.rs` do the framing.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::task::Poll;

use futures_util::future::{BoxFuture, FutureExt as _, OptionFuture};
use futures_util::stream::{BoxStream, StreamExt as _};
use hyper::header::{CONTENT_TYPE, HeaderMap};
use hyper::{StatusCode, Version};
use raftlet_contract::{FOLLOW, Header, Method, Request};
use raftlet_program::ModuleResponse;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::api::Consistency;
use crate::app::App;
use crate::auth::authorization::Grant;
use crate::problem::Problem;
use crate::requests::reply::{self, Reply};
use crate::streaming::feed_parts::FeedParts;
use crate::streaming::shared_subscription::{Position, Subscriber};
use crate::streaming::subscription::{self, Step, Subscription};

/// A message from the client, which becomes the body of a request.
pub(crate) struct Message {
    pub(crate) content_type: &'static str,
    pub(crate) body: Vec<u8>,
}

pub(crate) struct BidiStream {
    app: Arc<App>,
    /// The request that each message is the body of.
    template: Request,
    /// The messages are queries.
    reads: bool,
    /// The last message, if messages are queries. A subscription repeats it with the feed's query string.
    last_query: Option<Request>,
    /// The idempotency key, for the first message only.
    key: Option<Header>,
    grant: Grant,
    /// `None` once the client has ended its side. An error ends the stream.
    messages: Option<BoxStream<'static, Result<Message, Problem>>>,
    /// The request in flight. An error ends the stream.
    running: Option<BoxFuture<'static, Result<Reply, Problem>>>,
    /// Paused while a request is in flight, because that request may depend on the cursor.
    subscription: Option<ActiveSubscription>,
    /// The parts of the subscription, if messages are queries.
    parts: Option<Arc<FeedParts>>,
    /// When the subscription's query last ended.
    updated: Option<Instant>,
    /// The subscription has had its turn, so a message that has arrived is next.
    is_client_turn: bool,
    /// The feed has ended.
    has_ended: bool,
    shutdown: watch::Receiver<()>,
}

struct ActiveSubscription {
    next: BoxFuture<'static, Option<(Result<Step, Problem>, Subscriber)>>,
    progress: Progress,
}

/// Where the feed stands, after everything that the client has been sent.
enum Progress {
    /// The subscription advances the stream's own parts, so no message may run while it queries.
    Unshared {
        cursor: String,
        is_querying: Arc<AtomicBool>,
    },
    Sharing(Arc<Position>),
    Ended,
}

impl BidiStream {
    pub(crate) fn new(app: &Arc<App>, (template, reads): (Request, bool), grant: Grant) -> Self {
        let (app, shutdown) = (app.clone(), app.shutdown.clone());
        BidiStream {
            app,
            template,
            reads,
            last_query: None,
            key: None,
            grant,
            messages: None,
            running: None,
            subscription: None,
            parts: None,
            updated: None,
            is_client_turn: false,
            has_ended: false,
            shutdown,
        }
    }

    /// Sets the idempotency key of the first message.
    pub(crate) fn with_idempotency_key(self, key: Option<Header>) -> Self {
        BidiStream { key, ..self }
    }

    /// Starts executing a first message that was read before the stream was set up.
    pub(crate) fn begin(&mut self, message: Message) {
        self.running = Some(self.execute(message));
    }

    /// Sets the source of further messages. Without one there are none.
    pub(crate) fn set_messages(&mut self, messages: BoxStream<'static, Result<Message, Problem>>) {
        (self.messages, self.parts) = (Some(messages), self.reads.then(Arc::default));
    }

    pub(crate) fn is_following(&self) -> bool {
        self.subscription.is_some()
    }

    pub(crate) fn follow(&mut self, subscription: Subscription) {
        self.continue_with(Subscriber::new(subscription));
    }

    fn continue_with(&mut self, subscriber: Subscriber) {
        let progress = match &subscriber {
            Subscriber::Unshared(subscription) => {
                // A client that has fallen behind a shared subscription gets new parts.
                self.parts = subscription.parts().or(self.parts.take());
                Progress::Unshared {
                    cursor: subscription.cursor().to_owned(),
                    is_querying: subscription.is_querying.clone(),
                }
            }
            Subscriber::Sharing { position, .. } => Progress::Sharing(position.clone()),
            Subscriber::Ended => Progress::Ended,
        };
        self.subscription = Some(ActiveSubscription { next: subscriber.next().boxed(), progress });
    }

    /// The next response or update, or `None` at the end. The caller must stop after an error. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Result<Reply, Problem>> {
        loop {
            let BidiStream { messages, running, subscription, shutdown, .. } = self;
            if self.has_ended || messages.is_none() && running.is_none() && subscription.is_none() {
                return None;
            }
            let is_querying = match subscription {
                Some(ActiveSubscription { progress: Progress::Unshared { is_querying, .. }, .. }) => {
                    Some(is_querying.clone())
                }
                Some(ActiveSubscription { progress: Progress::Ended, .. }) => return None,
                _ => None,
            };
            let is_client_turn = std::mem::take(&mut self.is_client_turn);
            if is_client_turn
                && let Some(message) = messages.as_mut().and_then(|messages| messages.next().now_or_never())
            {
                if let Err(problem) = self.receive(message) {
                    return Some(Err(problem));
                }
                continue;
            }
            tokio::select! {
                biased;
                // On shutdown, a request in flight still gets its response.
                _ = shutdown.changed(), if running.is_none() => {
                    let more = OptionFuture::from(messages.as_mut().map(|messages| messages.next())).now_or_never();
                    // A stream that is complete anyway ends without an error.
                    if subscription.is_none() && matches!(more.map(Option::flatten), Some(None)) {
                        return None;
                    }
                    return Some(Err(Problem::stream_ended("this node is shutting down")));
                }
                Some(reply) = OptionFuture::from(running.as_mut()) => {
                    self.running = None;
                    if let Ok(reply) = &reply {
                        self.apply_cursor(reply);
                        self.skip_older_update();
                    }
                    return Some(reply);
                }
                // Updates and messages take turns, so that neither starves the other.
                Some(next) = OptionFuture::from(subscription.as_mut().map(|subscription| &mut subscription.next)),
                    if running.is_none() =>
                {
                    match next {
                        None => self.has_ended = true,
                        Some((Err(problem), _)) => return Some(Err(problem)),
                        Some((Ok(step), subscriber)) => {
                            self.continue_with(subscriber);
                            (self.updated, self.is_client_turn) = (Some(Instant::now()), true);
                            if let Step::Update(update) = step {
                                return Some(Ok(update.reply));
                            }
                        }
                    }
                }
                message = poll_fn(|cx| match messages {
                    Some(messages) if !is_querying.as_ref().is_some_and(|is| is.load(Relaxed)) => messages.poll_next_unpin(cx),
                    _ => Poll::Pending,
                }), if running.is_none() => {
                    if let Err(problem) = self.receive(message) {
                        return Some(Err(problem));
                    }
                }
            }
        }
    }

    fn receive(&mut self, message: Option<Result<Message, Problem>>) -> Result<(), Problem> {
        match message.transpose()? {
            Some(message) => self.running = Some(self.execute(message)),
            None => self.messages = None,
        }
        Ok(())
    }

    /// Discards messages until the client closes its side.
    pub(crate) async fn drain(&mut self) {
        while let Some(Some(Ok(_))) = OptionFuture::from(self.messages.as_mut().map(|messages| messages.next())).await {
        }
    }

    /// Executes a message. A failed request is an ordinary response; `Err` means that the client is no longer admitted.
    fn execute(&mut self, Message { content_type, body }: Message) -> BoxFuture<'static, Result<Reply, Problem>> {
        let mut request = self.template.clone();
        request.headers.push(Header { name: CONTENT_TYPE.as_str().into(), value: content_type.into() });
        request.body = body;
        let reads = self.reads;
        self.last_query = reads.then(|| request.clone());
        request.headers.extend(self.key.take());
        request.headers.extend(self.cursor());
        if let Some(ActiveSubscription { progress: Progress::Sharing(position), .. }) = &self.subscription
            && let Some((parts, cursors)) = self.parts.as_ref().zip(position.parts.as_ref())
        {
            parts.restore(cursors);
        }
        let (app, grant, parts) = (self.app.clone(), self.grant.clone(), self.parts.clone());
        let response = async move {
            let path = request.path.clone();
            let check = || app.check(&grant, Some(&path));
            let result = match grant.allows(reads, &path) {
                Err(problem) => check().map(|()| Err(problem))?,
                Ok(()) if reads => {
                    check()?;
                    query(&app, &grant, request, parts.as_deref()).await?
                }
                Ok(()) => app.command(&grant, &path, || check().map(|()| request.clone())).await?,
            };
            Ok(result.map_or_else(reply::from_problem, |response| {
                reply::from_response(response, HeaderMap::new(), Version::HTTP_11, false)
            }))
        };
        response.boxed()
    }

    /// The header with the subscription's cursor, if the module has requested it.
    fn cursor(&self) -> Option<Header> {
        let cursor = match &self.subscription.as_ref()?.progress {
            Progress::Unshared { cursor, .. } => cursor,
            Progress::Sharing(position) => &position.request.query,
            Progress::Ended => return None,
        };
        let requested = self.app.api.request_headers(Some(&self.template.path))?;
        let value = || cursor.clone().into_bytes();
        requested.iter().any(|name| name == FOLLOW).then(|| Header { name: FOLLOW.into(), value: value() })
    }

    /// An update must not be older than a response that was sent before it, but a shared subscription doesn't pause for
    /// this client's requests.
    fn skip_older_update(&mut self) {
        if let Some(ActiveSubscription { progress: Progress::Sharing(position), .. }) = &self.subscription
            && !self.app.waiting.has(position)
        {
            let unshared = Subscription::at(&self.app, position, self.grant.clone());
            self.continue_with(Subscriber::Unshared(Box::new(unshared)));
        }
    }

    /// Switches the subscription to the response's cursor. An empty cursor ends the subscription.
    fn apply_cursor(&mut self, reply: &Reply) {
        let Some(query) = reply.headers().get(FOLLOW).and_then(|query| query.to_str().ok()) else { return };
        if query.is_empty() {
            self.subscription = None;
            self.parts.iter().for_each(|parts| parts.clear());
            return;
        }
        let template =
            self.last_query.clone().unwrap_or_else(|| Request { method: Method::Get, ..self.template.clone() });
        let request = Request { query: query.into(), ..template };
        let id = (reply.status() != StatusCode::NO_CONTENT).then(|| subscription::tag(reply));
        let subscription = Subscription::new(&self.app, (request, Consistency::Stale), self.grant.clone(), id);
        self.follow(subscription.with_trusted_cursor().with_parts(self.parts.clone()).after(self.updated));
    }
}

/// Runs a message that is a query, with the parts that it needs. The outer error ends the stream.
async fn query(
    app: &App,
    grant: &Grant,
    request: Request,
    parts: Option<&FeedParts>,
) -> Result<Result<ModuleResponse, Problem>, Problem> {
    let (path, mut consistency) = (request.path.clone(), Consistency::Linearizable);
    app.check_parts(parts, &path)?;
    let Some(parts) = parts.filter(|_| app.requests_parts(&path)) else {
        return Ok(app.query(grant, &path, request, consistency).await);
    };
    let mut selection = parts.recent();
    loop {
        let mut request = request.clone();
        request.headers.insert(0, parts.header(&selection));
        let result = app.query(grant, &path, request, consistency).await;
        app.check_parts(Some(parts), &path)?;
        let Ok(ModuleResponse { reply, .. }) = &result else { return Ok(result) };
        if !selection.extend(reply)? {
            if reply.header(FOLLOW).is_some() {
                parts.set(reply)?;
            }
            return Ok(result);
        }
        // This node's state is at least as new as that of the last attempt.
        consistency = Consistency::Stale;
    }
}
