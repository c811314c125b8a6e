//! Limits the memory of requests that have been accepted and have no response yet.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use parking_lot::Mutex;
use raftlet_program::{MIXED_QUEUES, RequestError};
use tokio::sync::watch;

/// With several modules, a module may use no more than it leaves free, so that it can't starve the others. Its first
/// request is exempt from that rule. All batches for several modules count as one module.
pub(super) struct Budget {
    pub used: AtomicUsize,
    limit: usize,
    /// Bytes by queue key, for the modules that have requests.
    shares: Mutex<HashMap<u64, usize>>,
    pub is_closed: watch::Sender<bool>,
}

/// A request's share of the budget, released on drop.
pub(super) struct Reservation {
    budget: Arc<Budget>,
    bytes: usize,
    module: Option<u64>,
}

impl Budget {
    pub fn new(limit: usize) -> Arc<Budget> {
        let (used, shares) = Default::default();
        Arc::new(Budget { used, limit, shares, is_closed: watch::Sender::new(false) })
    }

    pub fn take(self: &Arc<Self>, bytes: usize, module: Option<u64>) -> Result<Reservation, RequestError> {
        if *self.is_closed.borrow() {
            return Err(RequestError::ShuttingDown);
        }
        let (used, module) = (self.used.fetch_add(bytes, Relaxed), module.map(|key| key.max(MIXED_QUEUES)));
        let share = module.map_or(0, |module| {
            let mut shares = self.shares.lock();
            let share = shares.entry(module).or_default();
            std::mem::replace(share, *share + bytes)
        });
        let reservation = Reservation { budget: self.clone(), bytes, module };
        let is_greedy = share > 0 && share + used + bytes > self.limit;
        if used + bytes > self.limit || is_greedy {
            return Err(RequestError::Overloaded { queued_bytes: used, limit_bytes: self.limit });
        }
        Ok(reservation)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        if let Some(module) = self.module
            && let Entry::Occupied(mut share) = self.budget.shares.lock().entry(module)
        {
            *share.get_mut() -= self.bytes;
            if *share.get() == 0 {
                share.remove();
            }
        }
        self.budget.used.fetch_sub(self.bytes, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_module_has_its_own_share_until_its_requests_are_done() {
        let budget = Budget::new(10_000);
        let greedy: Vec<Reservation> = std::iter::from_fn(|| budget.take(100, Some(u64::MAX)).ok()).collect();
        assert_eq!(greedy.len(), 50);
        assert!((1..1_000).all(|other| budget.take(1_000, Some(other << 32)).is_ok()));
        let mixed: Vec<Reservation> = (0..MIXED_QUEUES).filter_map(|key| budget.take(100, Some(key)).ok()).collect();
        assert_eq!(mixed.len(), 25);
        drop((greedy, mixed));
        assert!(budget.shares.lock().is_empty());
    }
}
