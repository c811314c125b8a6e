//! Decides whose queries run next. Modules take turns. Each can have a thread of its own, so that a cheap read only shares the CPUs
//! with slow ones, and doesn't wait for their end.

use std::collections::HashSet;
use std::collections::{HashMap, VecDeque};

/// Below the engine's instances for queries, of which operators need some too.
const THREADS_MAX: usize = 48;
/// The other threads are reserved for modules whose last run was quick.
const SLOW_THREADS_MAX: usize = 32;

pub(crate) struct FairQueue<J> {
    /// The modules that have something to run, in the order of their turns.
    order: VecDeque<Option<u64>>,
    modules: HashMap<Option<u64>, Module<J>>,
    threads_max: usize,
    running: usize,
    slow: HashSet<Option<u64>>,
}

struct Module<J> {
    waiting: VecDeque<J>,
    /// The number of threads that are running its queries.
    threads: usize,
}

impl<J> FairQueue<J> {
    /// `threads_max`: the limit for one module.
    pub fn new(threads_max: usize) -> FairQueue<J> {
        FairQueue { order: VecDeque::new(), modules: HashMap::new(), threads_max, running: 0, slow: HashSet::new() }
    }

    pub fn push(&mut self, module: Option<u64>, job: J) {
        let queue = self.modules.entry(module).or_insert_with(|| Module { waiting: VecDeque::new(), threads: 0 });
        if queue.waiting.is_empty() {
            self.order.push_back(module);
        }
        queue.waiting.push_back(job);
    }

    fn next(&self) -> Option<usize> {
        self.order.iter().position(|module| match self.modules[module].threads {
            0 => self.running < SLOW_THREADS_MAX || self.running < THREADS_MAX && !self.slow.contains(module),
            threads => threads < self.threads_max && self.running < SLOW_THREADS_MAX.min(2 * self.threads_max),
        })
    }

    /// Whether a job could start, but all of these threads are busy.
    pub fn needs_more_than(&self, threads: usize) -> bool {
        self.running == threads && self.next().is_some()
    }

    pub fn has_next(&self) -> bool {
        self.next().is_some()
    }

    /// The next one that may be run now. [`FairQueue::done`] follows.
    pub fn take(&mut self) -> Option<(Option<u64>, J)> {
        let at = self.next()?;
        let module = self.order.remove(at)?;
        let queue = self.modules.get_mut(&module)?;
        let job = queue.waiting.pop_front()?;
        queue.threads += 1;
        self.running += 1;
        if !queue.waiting.is_empty() {
            self.order.push_back(module);
        }
        Some((module, job))
    }

    pub fn done(&mut self, module: Option<u64>, was_slow: bool) {
        self.running -= 1;
        if was_slow {
            self.slow.insert(module);
        } else {
            self.slow.remove(&module);
        }
        let Some(queue) = self.modules.get_mut(&module) else { return };
        queue.threads -= 1;
        if queue.threads == 0 && queue.waiting.is_empty() {
            self.modules.remove(&module);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quick_module_gets_a_thread_beside_any_number_of_slow_ones() {
        let mut queue = FairQueue::new(2);
        for module in (1..100).map(Some) {
            queue.push(module, ());
            queue.take().unwrap();
            queue.done(module, true);
        }
        for module in 1..100 {
            (0..3).for_each(|_| queue.push(Some(module), ()));
            while queue.take().is_some() {}
            queue.push(Some(0), ());
            assert_eq!(queue.take(), Some((Some(0), ())), "beside {module} modules");
            queue.done(Some(0), false);
        }
    }

    #[test]
    fn modules_take_turns_and_none_has_all_threads() {
        let mut turns = FairQueue::new(2);
        (0..9).for_each(|job| turns.push(Some(1), job));
        turns.push(Some(2), 100);
        assert_eq!([turns.take(), turns.take()], [Some((Some(1), 0)), Some((Some(2), 100))]);
        assert_eq!([turns.take(), turns.take()], [Some((Some(1), 1)), None], "it has two threads");
        turns.push(Some(2), 101);
        assert_eq!(turns.take(), Some((Some(2), 101)));
        turns.done(Some(1), false);
        assert_eq!([turns.take(), turns.take()], [Some((Some(1), 2)), None]);
        [1, 1, 2, 2].into_iter().for_each(|module| turns.done(Some(module), false));
        assert_eq!(turns.modules.len(), 1, "who has nothing left is forgotten");
    }
}
