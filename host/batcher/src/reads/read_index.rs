//! Shares read-index requests among concurrent rounds of all modules. A linearizable read waits until the leader's read
//! index is applied, and may use only a request that was sent after the read arrived.

use std::sync::{Arc, Weak};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{ROUNDS_MAX, ReadPort};
use raftlet_platform::limit;

type SharedReadIndex = Shared<BoxFuture<'static, Option<u64>>>;

pub(super) struct ReadIndexes<P> {
    port: Arc<P>,
    turns: Arc<Semaphore>,
    /// The next request, which hasn't been sent yet and so can still be joined.
    next: Mutex<Option<SharedReadIndex>>,
    this: Weak<Self>,
}

impl<P: ReadPort> ReadIndexes<P> {
    pub(super) fn new(port: Arc<P>) -> Arc<ReadIndexes<P>> {
        let turns = Arc::new(Semaphore::new(limit!(ROUNDS_MAX)));
        Arc::new_cyclic(|this| ReadIndexes { port, turns, next: Mutex::default(), this: this.clone() })
    }

    /// Returns an index that covers every write acknowledged before the call, or `None` if no leader could confirm one.
    pub(super) async fn index(&self) -> Option<u64> {
        let request = self.next.lock().get_or_insert_with(|| self.next_request().boxed().shared()).clone();
        request.await
    }

    fn next_request(&self) -> impl Future<Output = Option<u64>> + Send + use<P> {
        let (this, turns) = (self.this.clone(), self.turns.clone());
        async move {
            let _turn = turns.acquire_owned().await.expect("never closed");
            let this = this.upgrade()?;
            // The request is about to be sent, so later callers need a new one.
            this.next.lock().take();
            this.port.read_index().await
        }
    }
}
