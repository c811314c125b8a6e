//! Rate limits, for example on failed logins.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Paging, Problem, Record};
use crate::guest::{Context, Store, StoreView};

/// A fixed-window rate limit whose counters are kept in the store. Windows are aligned to the Unix epoch.
///
/// ```
/// # use raftlet_machine::web::prelude::*;
/// const RESETS: RateLimit = RateLimit::new(5, HOUR);
///
/// async fn reset_password(mut store: Store, ctx: Context, Path(name): Path<String>) -> Result<(), Problem> {
///     RESETS.count(&mut store, &ctx, &format!("reset/{name}"))
/// }
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimit {
    limit: u32,
    per_ms: u64,
}

/// How many expired counters each call of `count` removes.
const EXPIRED_PER_CALL: u32 = 4;
/// A counter's name often comes from a request and must fit into a key, so longer names are truncated.
const NAME_CHARACTERS_MAX: usize = 900;

#[derive(Debug, Serialize, Deserialize)]
struct Count {
    ends_ms: u64,
    what: String,
    count: u32,
}

impl Record for Count {
    const TABLE: &'static str = "raftlet-counts";
    /// Ordered by expiry, so that expired counters come first.
    type Key = (u64, String);

    fn key(&self) -> (u64, String) {
        (self.ends_ms, self.what.clone())
    }
}

/// Removes a few expired counters.
pub(super) fn remove_expired(store: &mut Store, ctx: &Context) -> Result<(), Problem> {
    let first = store.list::<Count>().page(&Paging { limit: Some(EXPIRED_PER_CALL), after: None })?;
    for expired in first.items.into_iter().filter(|count| count.ends_ms <= ctx.time_ms) {
        store.remove::<Count>(expired.key());
    }
    Ok(())
}

impl RateLimit {
    /// Allows `limit` events in each window of length `per`, which must be at least a millisecond.
    pub const fn new(limit: u32, per: Duration) -> Self {
        RateLimit { limit, per_ms: per.as_millis() as u64 }
    }

    /// Checks the counter named `what` without incrementing it, so it also works in queries and `before` hooks.
    ///
    /// # Errors
    /// Status 429 if the limit is reached.
    pub fn check(&self, store: &StoreView, ctx: &Context, what: &str) -> Result<(), Problem> {
        self.current_count(store, ctx, what).map(|_| ())
    }

    /// Increments the counter named `what`. If the handler then returns an error, the increment is rolled back too.
    ///
    /// # Errors
    /// Status 429 if the limit is already reached.
    pub fn count(&self, store: &mut Store, ctx: &Context, what: &str) -> Result<(), Problem> {
        let current_count = self.current_count(store, ctx, what)?;
        remove_expired(store, ctx)?;
        Ok(store.save(&Count { count: current_count.count + 1, ..current_count })?)
    }

    /// Like [`RateLimit::count`], but no rollback undoes it.
    pub(super) fn count_despite_rollback(&self, store: &mut Store, ctx: &Context, what: &str) -> Result<(), Problem> {
        let (current_count, ctx) = (self.current_count(store, ctx, what)?, *ctx);
        let counted = Count { count: current_count.count + 1, ..current_count };
        super::enforced::keep(store, move |store| {
            remove_expired(store, &ctx)?;
            Ok(store.save(&counted)?)
        })
    }

    fn current_count(&self, store: &StoreView, ctx: &Context, what: &str) -> Result<Count, Problem> {
        let ends_ms = (ctx.time_ms / self.per_ms + 1) * self.per_ms;
        let what: String = what.chars().take(NAME_CHARACTERS_MAX).collect();
        let count = store.load::<Count>((ends_ms, what.clone())).map_or(0, |count| count.count);
        if count >= self.limit {
            let minutes = (ends_ms - ctx.time_ms).div_ceil(60_000);
            return Err(Problem::new(429, format!("too many attempts; try again in {minutes} minutes")));
        }
        Ok(Count { ends_ms, what, count })
    }
}
