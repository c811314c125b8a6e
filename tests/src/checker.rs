//! Is a history linearizable? A search for an order of all operations that respects their times and the rules of
//! `model.rs`: Wing and Gong, "Testing and Verifying Concurrent Objects" (1993), with the memoisation of Lowe, "Testing
//! for Linearizability" (2017): a set of done operations with the same state is never searched twice.
//!
//! Each key is checked alone first (linearizability is local: Herlihy and Wing 1990, §3.3), which names the smallest
//! failing key; then all keys of one prefix together as one object, because a list reads several keys at one moment,
//! and because revisions order the writes of all keys. Both searches are exact. Four rules keep them small without
//! changing the verdict:
//!
//! - A definite operation that is right now and changes nothing is done now: in any order that does it later it can be
//!   moved here.
//! - Calls with a revision happen in the order of their revisions.
//! - An operation with an unknown outcome that nothing shows is only done on a key where a definite one is wrong now.
//!   In any order it can be moved to just before the next definite operation on its key; if that one is right without
//!   it, it can be left out, or (a read) was done already.
//! - Of such unknown operations with the same effect the oldest is taken.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use crate::history::Operation;
use crate::model::{Call, Contradiction, Problem, State, Step};

/// Each is well under a kilobyte.
const STATES_MAX: usize = 2_000_000;
const SEARCH_TIMEOUT: Duration = crate::wait::LONG;
/// How many of the operations that can't be placed are shown.
const STUCK_REPORTED_MAX: usize = 12;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CheckResult {
    Linearizable,
    Violation(Violation),
    /// The search was too large. A test that gets this must fail: nothing was shown.
    Undecided(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// One key, or all that had to be looked at together.
    pub keys: Vec<String>,
    pub reason: String,
    /// The indexes in the history of the operations that can't be placed.
    pub operations: Vec<usize>,
}

/// Statistics of a check.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SearchStats {
    pub objects: usize,
    pub states: usize,
}

/// Checks keys that share a prefix and the lists of it: each key alone, then all together.
pub fn check(history: &[Operation], keys: &[String]) -> (CheckResult, SearchStats) {
    let mut stats = SearchStats::default();
    let single_keys = keys.iter().map(std::slice::from_ref);
    for keys in single_keys.chain((keys.len() > 1).then_some(keys)) {
        let problem = match Problem::of(history, keys) {
            Ok(problem) => problem,
            Err(Contradiction { reason, operations }) => {
                let key = operations.first().map(|at| history[*at].action.key().to_owned());
                return (
                    CheckResult::Violation(Violation { keys: key.into_iter().collect(), reason, operations }),
                    stats,
                );
            }
        };
        let (result, states) = search(&problem);
        stats.objects += 1;
        stats.states += states;
        if result != CheckResult::Linearizable {
            return (result, stats);
        }
    }
    (CheckResult::Linearizable, stats)
}

/// The verdict about one object, and how many states were looked at.
pub fn search(problem: &Problem) -> (CheckResult, usize) {
    let mut search = Search::of(problem);
    let result = search.run();
    (result, search.seen.len())
}

struct Search<'p> {
    problem: &'p Problem,
    /// Calls that returned, by invocation; all must be placed.
    completed: Vec<&'p Call>,
    /// Calls that never returned. Those that aren't optional must be placed too.
    open: Vec<&'p Call>,
    /// For each of `open`, the one before it that has the same effect and no revision: it goes first.
    twin: Vec<Option<usize>>,
    /// Revisions of all that have one, in their order.
    revisions: Vec<u64>,
    done_completed: Vec<bool>,
    done_open: Vec<bool>,
    /// All of `completed` before it are done.
    first: usize,
    revisions_applied: usize,
    remaining: usize,
    state: State,
    seen: HashSet<Memo>,
    /// The most that could be placed, and what could not be then.
    deepest: Option<(usize, Vec<usize>)>,
}

#[derive(PartialEq, Eq, Hash)]
struct Memo {
    first: usize,
    beyond: Box<[u32]>,
    open: Box<[u32]>,
    state: State,
}

#[derive(Debug, Clone, Copy)]
enum Move {
    Completed(usize),
    Open(usize),
}

/// A choice that may have to be backtracked.
struct Choice {
    moves: Vec<Move>,
    next: usize,
    /// What was done since: the chosen move and all reads that were right then.
    done: Vec<Move>,
    before: State,
}

impl<'p> Search<'p> {
    fn of(problem: &'p Problem) -> Self {
        let (completed, open): (Vec<&Call>, Vec<&Call>) =
            problem.calls.iter().partition(|call| call.returned != crate::history::NEVER);
        let same = |a: &Call, b: &Call| a.optional && b.optional && a.effect == b.effect;
        let twin = |at: usize| (0..at).rev().find(|&before| same(open[before], open[at]));
        let mut revisions: Vec<u64> = problem.calls.iter().filter_map(|call| call.revision).collect();
        revisions.sort_unstable();
        let remaining = completed.len() + open.iter().filter(|call| !call.optional).count();
        Search {
            twin: (0..open.len()).map(twin).collect(),
            done_completed: vec![false; completed.len()],
            done_open: vec![false; open.len()],
            first: 0,
            revisions_applied: 0,
            remaining,
            state: problem.initial(),
            seen: HashSet::new(),
            deepest: None,
            problem,
            completed,
            open,
            revisions,
        }
    }

    fn run(&mut self) -> CheckResult {
        let deadline = Instant::now() + crate::wait::blocking();
        let mut root = Vec::new();
        self.apply_reads(&mut root);
        let mut choices: Vec<Choice> = Vec::new();
        loop {
            if self.remaining == 0 {
                return CheckResult::Linearizable;
            }
            if self.seen.insert(self.memo()) {
                if self.seen.len() >= STATES_MAX || Instant::now() >= deadline {
                    return CheckResult::Undecided(format!(
                        "{} states in {:?} were not enough for {} calls on {:?}",
                        self.seen.len(),
                        SEARCH_TIMEOUT,
                        self.problem.calls.len(),
                        self.problem.keys
                    ));
                }
                let moves = self.moves();
                choices.push(Choice { moves, next: 0, done: Vec::new(), before: self.state.clone() });
            }
            if !self.advance(&mut choices) {
                return CheckResult::Violation(self.violation());
            }
        }
    }

    /// Backtracks from dead ends and makes the next choice. Returns false if there is none left.
    fn advance(&mut self, choices: &mut Vec<Choice>) -> bool {
        while let Some(choice) = choices.last_mut() {
            let done = std::mem::take(&mut choice.done);
            done.into_iter().rev().for_each(|chosen_move| self.undo(chosen_move));
            self.state.clone_from(&choice.before);
            if let Some(&chosen) = choice.moves.get(choice.next) {
                choice.next += 1;
                let mut done = vec![chosen];
                self.apply(chosen);
                self.apply_reads(&mut done);
                choice.done = done;
                return true;
            }
            choices.pop();
        }
        false
    }

    fn call(&self, at: Move) -> &'p Call {
        match at {
            Move::Completed(at) => self.completed[at],
            Move::Open(at) => self.open[at],
        }
    }

    fn step(&self, call: &Call) -> Step {
        let in_turn = call.revision.is_none_or(|revision| self.revisions[self.revisions_applied] == revision);
        if in_turn { call.effect.step(&self.state, call.optional) } else { Step::Inconsistent }
    }

    fn apply(&mut self, chosen_move: Move) {
        let call = self.call(chosen_move);
        if let Step::Sets(key, slot) = call.effect.step(&self.state, call.optional) {
            self.state[key] = slot;
        }
        self.revisions_applied += usize::from(call.revision.is_some());
        self.remaining -= usize::from(!call.optional);
        match chosen_move {
            Move::Completed(at) => self.done_completed[at] = true,
            Move::Open(at) => self.done_open[at] = true,
        }
        while self.done_completed.get(self.first) == Some(&true) {
            self.first += 1;
        }
    }

    /// Everything but the state, which the choice has kept.
    fn undo(&mut self, chosen_move: Move) {
        let call = self.call(chosen_move);
        self.revisions_applied -= usize::from(call.revision.is_some());
        self.remaining += usize::from(!call.optional);
        match chosen_move {
            Move::Completed(at) => {
                self.done_completed[at] = false;
                self.first = self.first.min(at);
            }
            Move::Open(at) => self.done_open[at] = false,
        }
    }

    /// Calls of `completed` that may be next: no other that is left returned before they were invoked.
    fn candidates(&self) -> (Vec<usize>, u64) {
        let (mut earliest, mut found) = (u64::MAX, Vec::new());
        for at in self.first..self.completed.len() {
            if self.completed[at].invoked > earliest {
                break;
            }
            if !self.done_completed[at] {
                earliest = earliest.min(self.completed[at].returned);
                found.push(at);
            }
        }
        found.retain(|at| self.completed[*at].invoked <= earliest);
        (found, earliest)
    }

    fn apply_reads(&mut self, done: &mut Vec<Move>) {
        loop {
            let (found, _) = self.candidates();
            let consistent = |at: &usize| {
                self.completed[*at].revision.is_none() && self.step(self.completed[*at]) == Step::Unchanged
            };
            let consistent: Vec<usize> = found.into_iter().filter(consistent).collect();
            if consistent.is_empty() {
                return;
            }
            for at in consistent {
                self.apply(Move::Completed(at));
                done.push(Move::Completed(at));
            }
        }
    }

    /// What may be done next, the most promising first.
    fn moves(&mut self) -> Vec<Move> {
        let (mut found, earliest) = self.candidates();
        found.sort_by_key(|at| self.completed[*at].returned);
        let mut moves = Vec::new();
        let mut inconsistent_keys: HashSet<usize> = HashSet::new();
        let in_turn =
            |call: &Call| call.revision.is_none_or(|revision| self.revisions[self.revisions_applied] == revision);
        for &at in &found {
            let call = self.completed[at];
            match self.step(call) {
                Step::Inconsistent if in_turn(call) => inconsistent_keys.extend(call.effect.keys()),
                Step::Inconsistent => {}
                Step::Unchanged | Step::Sets(..) => moves.push(Move::Completed(at)),
            }
        }
        let is_available = |at: &usize| !self.done_open[*at] && self.open[*at].invoked <= earliest;
        let open: Vec<usize> = (0..self.open.len()).filter(is_available).collect();
        for &at in open.iter().filter(|at| !self.open[**at].optional) {
            match self.step(self.open[at]) {
                Step::Inconsistent if in_turn(self.open[at]) => inconsistent_keys.extend(self.open[at].effect.keys()),
                Step::Inconsistent => {}
                Step::Unchanged | Step::Sets(..) => moves.push(Move::Open(at)),
            }
        }
        for &at in open.iter().filter(|at| self.open[**at].optional) {
            let twin_is_done = self.twin[at].is_none_or(|twin| self.done_open[twin]);
            if let Step::Sets(key, slot) = self.step(self.open[at])
                && twin_is_done
                && inconsistent_keys.contains(&key)
                && self.state[key] != slot
            {
                moves.push(Move::Open(at));
            }
        }
        self.record_deepest(&found);
        moves
    }

    fn record_deepest(&mut self, stuck: &[usize]) {
        if self.deepest.as_ref().is_none_or(|(remaining, _)| self.remaining < *remaining) {
            let sources = stuck.iter().map(|at| self.completed[*at].source).collect();
            self.deepest = Some((self.remaining, sources));
        }
    }

    fn memo(&self) -> Memo {
        let number = |at: usize| u32::try_from(at).expect("histories are smaller");
        let (_, earliest) = self.candidates();
        let beyond = (self.first..self.completed.len()).take_while(|at| self.completed[*at].invoked <= earliest);
        let beyond = beyond.filter(|at| self.done_completed[*at]).map(number).collect();
        let open = (0..self.open.len()).filter(|at| self.done_open[*at]).map(number).collect();
        Memo { first: self.first, beyond, open, state: self.state.clone() }
    }

    fn violation(&self) -> Violation {
        let (remaining, mut operations) = self.deepest.clone().unwrap_or_default();
        operations.truncate(STUCK_REPORTED_MAX);
        let placed = self.completed.len() + self.open.iter().filter(|call| !call.optional).count() - remaining;
        let reason =
            format!("no order explains the answers: after {placed} calls none of those that are next is right");
        Violation { keys: self.problem.keys.clone(), reason, operations }
    }
}
