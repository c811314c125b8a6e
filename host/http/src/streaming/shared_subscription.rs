//! Lets equal subscriptions share their work, so that a change that thousands of clients wait for costs one wake-up and
//! one query.
//!
//! A subscription's next event depends only on its [`Position`] and on the module's data. So clients at the same position
//! await one future, which returns the event and the future of the following position. Two rules keep that invisible:
//!
//! - A client joins others only while they wait for a change. Their next query then sees a state that is at least as new
//!   as any that the client has seen.
//! - Each client is authorized separately, for each event.
//!
//! Nothing is queued for a slow client. If the others have moved on, it continues alone from its own position.

use std::collections::HashMap;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::{Mutex, MutexGuard};
use raftlet_contract::Request;
use tokio::task::JoinSet;

use crate::app::App;
use crate::auth::authorization::Grant;
use crate::problem::Problem;
use crate::streaming::subscription::{Step, Subscription};

/// Everything that a subscription's next event depends on, apart from the module's data.
#[derive(PartialEq, Eq)]
pub(crate) struct Position {
    /// Includes the caller, if the module has asked for it, and the feed's cursor.
    pub(crate) request: Request,
    /// The host name that the client has used, which the module may learn.
    pub(crate) host: Option<Arc<str>>,
    pub(crate) is_trusted: bool,
    /// The ID of the last response that the client has.
    pub(crate) id: Option<String>,
    /// The name and the cursor of each part. `None` if the stream doesn't support parts.
    pub(crate) parts: Option<Vec<(String, String)>>,
}

impl Hash for Position {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        let Request { path, query, headers, body, .. } = &self.request;
        (path, query, body, &self.id, &self.parts).hash(hasher);
        headers.iter().for_each(|header| header.value.hash(hasher));
    }
}

type NextEvent = BoxFuture<'static, Arc<Event>>;

pub(crate) struct Event {
    step: Result<Step, Problem>,
    /// The position after this event, and the way to continue from it. `None` if the subscription has ended.
    successor: Option<(Arc<Position>, Mutex<Successor>)>,
}

/// An event never owns the next one. Otherwise a client that reads nothing would keep all later events in memory.
enum Successor {
    /// No client has received the event yet. The first one continues the subscription.
    Unclaimed(Box<Subscription>),
    Claimed(Arc<Position>, WeakShared<NextEvent>),
    /// Only while it is being claimed.
    Claiming,
}

impl Successor {
    /// Returns `None` if all clients that have continued from here have moved on or left.
    fn claim(&mut self, app: &Arc<App>, position: &Arc<Position>) -> Option<(Arc<Position>, Shared<NextEvent>)> {
        if let Successor::Claimed(position, next) = self {
            return Some((position.clone(), next.upgrade()?));
        }
        let Successor::Unclaimed(subscription) = std::mem::replace(self, Successor::Claiming) else { return None };
        let (position, next) = join(app, position.clone(), *subscription);
        *self = Successor::Claimed(position.clone(), next.downgrade().expect("this handle hasn't been polled"));
        Some((position, next))
    }
}

/// The subscriptions that are waiting for a change, and so can be joined.
#[derive(Default)]
pub(crate) struct WaitingSubscriptions(Mutex<NextEvents>);

type NextEvents = HashMap<Arc<Position>, WeakShared<NextEvent>>;

impl WaitingSubscriptions {
    /// Whether the query for this position's next event has yet to start.
    pub(crate) fn has(&self, position: &Arc<Position>) -> bool {
        is_listed(&self.lock(), position)
    }

    fn lock(&self) -> MutexGuard<'_, NextEvents> {
        self.0.lock()
    }
}

/// Compares addresses, because an equal position may have been listed since.
fn is_listed(waiting: &NextEvents, position: &Arc<Position>) -> bool {
    waiting.get_key_value(position).is_some_and(|(listed, _)| Arc::ptr_eq(listed, position))
}

/// An entry of [`WaitingSubscriptions`], which is removed on drop.
struct Listing(Arc<App>, Arc<Position>);

impl Drop for Listing {
    fn drop(&mut self) {
        let mut waiting = self.0.waiting.lock();
        if is_listed(&waiting, &self.1) {
            waiting.remove(&self.1);
        }
    }
}

/// One client's subscription, which is shared with equal ones whenever that is possible.
pub(crate) enum Subscriber {
    Unshared(Box<Subscription>),
    Sharing { app: Arc<App>, grant: Grant, position: Arc<Position>, next: Shared<NextEvent> },
    Ended,
}

impl Subscriber {
    pub(crate) fn new(subscription: Subscription) -> Subscriber {
        if !subscription.may_be_shared() {
            return Subscriber::Unshared(Box::new(subscription));
        }
        let (app, grant, subscription) = subscription.into_shared();
        let (position, next) = join(&app, Arc::new(subscription.position()), subscription);
        Subscriber::Sharing { app, grant, position, next }
    }

    /// Waits for the next event. Returns `None` after the end of a feed, or after an error.
    pub(crate) async fn next(self) -> Option<(Result<Step, Problem>, Subscriber)> {
        let (app, grant, position, next) = match self {
            Subscriber::Unshared(mut subscription) => {
                return Some((subscription.next().await?, Subscriber::new(*subscription)));
            }
            Subscriber::Sharing { app, grant, position, next } => (app, grant, position, next),
            Subscriber::Ended => return None,
        };
        let event = next.await;
        if let Err(problem) = app.check(&grant, Some(&position.request.path)) {
            return Some((Err(problem), Subscriber::Ended));
        }
        let Some((position, successor)) = &event.successor else {
            return Some((event.step.clone(), Subscriber::Ended));
        };
        let claimed = successor.lock().claim(&app, position);
        let subscriber = match claimed {
            Some((position, next)) => Subscriber::Sharing { app, grant, position, next },
            None => Subscriber::Unshared(Box::new(Subscription::at(&app, position, grant))),
        };
        Some((event.step.clone(), subscriber))
    }
}

/// Returns the position and the next event of an equal subscription if one is waiting, and otherwise those of this one.
fn join(app: &Arc<App>, position: Arc<Position>, subscription: Subscription) -> (Arc<Position>, Shared<NextEvent>) {
    let mut waiting = app.waiting.lock();
    if let Some((position, next)) = waiting.get_key_value(&position)
        && let Some(next) = next.upgrade()
    {
        return (position.clone(), next);
    }
    let event = next_event(Listing(app.clone(), position.clone()), subscription);
    // A task of its own, or each wake-up of the subscription would wake all its clients.
    let in_task = async {
        let mut task = JoinSet::new();
        task.spawn(event);
        task.join_next().await.expect("there is a task").expect("a subscription doesn't panic")
    };
    let next = in_task.boxed().shared();
    // `insert` alone would keep the old key.
    waiting.remove(&position);
    waiting.insert(position.clone(), next.downgrade().expect("it hasn't been polled"));
    (position, next)
}

async fn next_event(listing: Listing, mut subscription: Subscription) -> Arc<Event> {
    let has_changed = subscription.change().await;
    drop(listing);
    let step = subscription.step(has_changed).await;
    let successor = (!subscription.is_last())
        .then(|| (Arc::new(subscription.position()), Mutex::new(Successor::Unclaimed(Box::new(subscription)))));
    Arc::new(Event { step, successor })
}
