//! Decides whose queries run next. Modules take turns, and none occupies more threads than there are CPUs, which leaves
//! some for the others.

use std::collections::{HashMap, VecDeque};

pub(crate) struct FairQueue<J> {
    /// The modules that have something to run, in the order of their turns.
    order: VecDeque<Option<u64>>,
    modules: HashMap<Option<u64>, Module<J>>,
    threads_max: usize,
}

struct Module<J> {
    waiting: VecDeque<J>,
    /// The number of threads that are running its queries.
    threads: usize,
}

impl<J> FairQueue<J> {
    /// `threads_max`: the limit for one module.
    pub fn new(threads_max: usize) -> FairQueue<J> {
        FairQueue { order: VecDeque::new(), modules: HashMap::new(), threads_max }
    }

    pub fn push(&mut self, module: Option<u64>, job: J) {
        let queue = self.modules.entry(module).or_insert_with(|| Module { waiting: VecDeque::new(), threads: 0 });
        if queue.waiting.is_empty() {
            self.order.push_back(module);
        }
        queue.waiting.push_back(job);
    }

    /// The next one that may be run now. [`FairQueue::done`] follows.
    pub fn take(&mut self) -> Option<(Option<u64>, J)> {
        let at = self.order.iter().position(|module| self.modules[module].threads < self.threads_max)?;
        let module = self.order.remove(at)?;
        let queue = self.modules.get_mut(&module)?;
        let job = queue.waiting.pop_front()?;
        queue.threads += 1;
        if !queue.waiting.is_empty() {
            self.order.push_back(module);
        }
        Some((module, job))
    }

    pub fn done(&mut self, module: Option<u64>) {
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
    fn modules_take_turns_and_none_has_all_threads() {
        let mut turns = FairQueue::new(2);
        (0..9).for_each(|job| turns.push(Some(1), job));
        turns.push(Some(2), 100);
        assert_eq!([turns.take(), turns.take()], [Some((Some(1), 0)), Some((Some(2), 100))]);
        assert_eq!([turns.take(), turns.take()], [Some((Some(1), 1)), None], "it has two threads");
        turns.push(Some(2), 101);
        assert_eq!(turns.take(), Some((Some(2), 101)));
        turns.done(Some(1));
        assert_eq!([turns.take(), turns.take()], [Some((Some(1), 2)), None]);
        [1, 1, 2, 2].into_iter().for_each(|module| turns.done(Some(module)));
        assert_eq!(turns.modules.len(), 1, "who has nothing left is forgotten");
    }
}
