//! A limited amount, such as bytes or turns, that several owners share.

use std::collections::VecDeque;
use std::collections::hash_map::{Entry, HashMap};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::oneshot;

/// A module, tenant or network source. `None` has no competitors, and may use the whole budget.
pub type Owner = Option<u64>;

/// The owner with this name, such as a module's path.
pub fn owner_of(name: impl Hash) -> Owner {
    let mut hasher = DefaultHasher::new();
    name.hash(&mut hasher);
    Some(hasher.finish())
}

/// An owner may hold no more than it leaves free, so that it can't starve the others. Its only permit is exempt from that rule.
pub struct Budget {
    limit: usize,
    share_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    used: usize,
    shares: HashMap<u64, usize>,
    /// The owners that wait, in the order of their turns.
    waiting: VecDeque<(Owner, VecDeque<Waiter>)>,
}

type Waiter = (usize, oneshot::Sender<Permit>);

/// A part of a budget, released on drop.
pub struct Permit {
    budget: Arc<Budget>,
    owner: Owner,
    amount: usize,
}

/// The budget, or the owner's share of it, is used up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Exhausted {
    pub used: usize,
    pub limit: usize,
}

impl Budget {
    pub fn new(limit: usize) -> Arc<Budget> {
        Budget::with_share_max(limit, limit)
    }

    /// A budget of which one owner may also hold no more than `share_max`.
    pub fn with_share_max(limit: usize, share_max: usize) -> Arc<Budget> {
        Arc::new(Budget { limit, share_max, state: Mutex::default() })
    }

    pub fn used(&self) -> usize {
        self.state.lock().used
    }

    /// A permit for nothing, which can grow.
    pub fn empty(self: &Arc<Self>, owner: Owner) -> Permit {
        Permit { budget: self.clone(), owner, amount: 0 }
    }

    pub fn try_take(self: &Arc<Self>, owner: Owner, amount: usize) -> Result<Permit, Exhausted> {
        let mut permit = self.empty(owner);
        permit.resize(amount).map(|()| permit)
    }

    /// Waits for an amount that is within the limit. Owners take turns, however many requests each has waiting.
    pub async fn take(self: &Arc<Self>, owner: Owner, amount: usize) -> Permit {
        let (grant, granted) = oneshot::channel();
        {
            let waiting = &mut self.state.lock().waiting;
            match waiting.iter_mut().find(|(other, _)| *other == owner) {
                Some((_, queue)) => {
                    queue.retain(|(_, grant)| !grant.is_closed());
                    queue.push_back((amount, grant));
                }
                None => waiting.push_back((owner, [(amount, grant)].into())),
            }
        }
        self.release(owner, 0);
        granted.await.expect("a waiter is dropped only with its receiver")
    }

    /// Adds `more` to a permit that has `held`.
    fn charge(&self, state: &mut State, owner: Owner, held: usize, more: usize) -> Result<(), Exhausted> {
        let share = owner.and_then(|owner| state.shares.get(&owner)).copied().unwrap_or(0);
        let others = share.saturating_sub(held);
        if others > 0 && share + more > self.share_max {
            return Err(Exhausted { used: share, limit: self.share_max });
        }
        if others + state.used + more > self.limit {
            return Err(Exhausted { used: state.used, limit: self.limit });
        }
        state.used += more;
        state.shares.extend(owner.filter(|_| more > 0).map(|owner| (owner, share + more)));
        Ok(())
    }

    /// Also serves the waiters that fit then.
    fn release(self: &Arc<Self>, owner: Owner, amount: usize) {
        let mut state = self.state.lock();
        state.refund(owner, amount);
        let mut at = 0;
        while let Some((owner, queue)) = state.waiting.get(at) {
            let (owner, amount) = (*owner, queue[0].0);
            if self.charge(&mut state, owner, 0, amount).is_err() {
                at += 1;
                continue;
            }
            let (_, mut queue) = state.waiting.remove(at).expect("it was just read");
            let (_, grant) = queue.pop_front().expect("no queue is empty");
            if !queue.is_empty() {
                state.waiting.push_back((owner, queue));
            }
            // Without the lock, because sending can drop the permit.
            if grant.is_closed() {
                state.refund(owner, amount);
            } else {
                drop(state);
                drop(grant.send(Permit { budget: self.clone(), owner, amount }));
                (state, at) = (self.state.lock(), 0);
            }
        }
    }
}

impl State {
    fn refund(&mut self, owner: Owner, amount: usize) {
        self.used -= amount;
        if let Some(Entry::Occupied(mut share)) = owner.map(|owner| self.shares.entry(owner)) {
            *share.get_mut() -= amount;
            if *share.get() == 0 {
                share.remove();
            }
        }
    }
}

impl Permit {
    /// Shrinking never fails. After an error, the permit is unchanged.
    pub fn resize(&mut self, amount: usize) -> Result<(), Exhausted> {
        if amount > self.amount {
            self.budget.charge(&mut self.budget.state.lock(), self.owner, self.amount, amount - self.amount)?;
        } else if amount < self.amount {
            self.budget.release(self.owner, self.amount - amount);
        }
        self.amount = amount;
        Ok(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        _ = self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn random_histories_stay_within_the_limit_and_serve_every_waiter() {
        for seed in 0..500 {
            let (mut rng, budget) = (fastrand::Rng::with_seed(seed), Budget::with_share_max(100, 40));
            let (mut held, mut waiting) = (Vec::<Permit>::new(), Vec::new());
            for step in 0..600 {
                let (owner, amount) = (Some(rng.u64(..5)), rng.usize(1..30));
                match if step < 200 { rng.u8(..5) } else { 0 } {
                    0 if !held.is_empty() => drop(held.swap_remove(rng.usize(..held.len()))),
                    1 => held.extend(budget.try_take(owner, amount)),
                    2 => waiting.push(Box::pin(budget.take(owner, amount))),
                    3 if rng.bool() => drop(waiting.pop()),
                    4 => _ = held.first_mut().map(|permit| permit.resize(amount)),
                    _ => {}
                }
                for _ in 0..2 {
                    waiting.retain_mut(|wait| wait.now_or_never().map(|permit| held.push(permit)).is_none());
                }
                let share: usize = held.iter().filter(|permit| permit.owner == owner).map(|permit| permit.amount).sum();
                assert_eq!(budget.used(), held.iter().map(|permit| permit.amount).sum::<usize>(), "seed {seed}");
                assert!(budget.used() <= 100 && share <= 40, "seed {seed}");
            }
            assert!(waiting.is_empty() && budget.state.lock().shares.is_empty(), "seed {seed}");
        }
    }

    #[test]
    fn an_owner_leaves_room_for_others() {
        let budget = Budget::new(100);
        let held: Vec<_> = std::iter::from_fn(|| budget.try_take(Some(1), 10).ok()).collect();
        assert_eq!(held.len(), 5);
        assert!(budget.try_take(Some(2), 50).is_ok());
    }

    #[test]
    fn waiting_owners_take_turns() {
        let budget = Budget::new(1);
        let mut turn = budget.try_take(None, 1).ok();
        let mut waiting = Vec::from([1, 1, 1, 2, 2, 3].map(|owner| Box::pin(budget.take(Some(owner), 1))));
        let mut order = Vec::new();
        while !waiting.is_empty() {
            waiting.retain_mut(|wait| wait.now_or_never().map(|permit| turn = Some(permit)).is_none());
            order.extend(turn.take().unwrap().owner);
        }
        assert_eq!(order, [1, 2, 3, 1, 2, 1]);
    }
}
