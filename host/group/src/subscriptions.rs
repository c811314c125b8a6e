//! Runs the queries of subscriptions, and charges what they remember to a budget.

use std::net::SocketAddr;
use std::sync::Arc;

use raftlet_contract::{FOLLOW, FOLLOW_PARTS, FeedPart, Request};
use raftlet_program::{Changed, ReadSet, RequestError, SubscriptionResponse};

use crate::Group;

/// The memory of a subscriber, without its cursor and its read set.
const SUBSCRIBER_BYTES: usize = 512;

impl Group {
    /// Runs a query for a subscription. Returns the response, and a future that resolves when it may have changed.
    pub async fn follow(
        &self,
        client: SocketAddr,
        request: Request,
        stale: bool,
        is_repeat: bool,
    ) -> Result<SubscriptionResponse, RequestError> {
        let (subscriber, module) = (self.subscribers.join(), self.view.borrow().queue_key(&request.path));
        let mut response = self.reads.follow(client, request, stale, is_repeat).await?;
        let (read_sets, index) = (response.read_set.take().unwrap_or_default(), response.index);
        // Exact read sets use only a part of the budget, which leaves room for merged ones.
        let exact_bytes_max = self.config.settings.limits.subscription_bytes_max / 4;
        let changed = |read_set: &Arc<ReadSet>, cursor_bytes: usize| {
            let is_exact =
                read_set.keys.len() + read_set.spans.len() <= 4 || self.subscription_budget.used() < exact_bytes_max;
            let read_set = if is_exact { read_set.clone() } else { Arc::new(read_set.merged(4)) };
            let permit =
                self.subscription_budget.try_take(module, SUBSCRIBER_BYTES + 2 * cursor_bytes + read_set.bytes);
            let (permit, subscriber) = (permit.map_err(|_| RequestError::SubscriptionsFull)?, subscriber.fork());
            Ok::<Changed, RequestError>(Box::pin(async move {
                subscriber.changed(read_set, index).await;
                drop(permit);
            }))
        };
        let header = |name| response.reply.header(name).unwrap_or_default();
        let parts =
            FeedPart::parse(header(FOLLOW_PARTS)).filter(|part| part.changes_with.is_some()).zip(&read_sets.parts);
        Ok(SubscriptionResponse {
            parts: parts
                .map(|(part, read_set)| changed(read_set, part.name.len() + part.cursor.len()))
                .collect::<Result<_, _>>()?,
            changed: changed(&read_sets.query, header(FOLLOW).len())?,
            response,
        })
    }
}
