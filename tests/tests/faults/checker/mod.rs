//! Tests the linearizability checker itself, without nodes. It must find injected violations, accept tricky but valid
//! histories, and agree with a brute-force search on small random histories.

mod naive;
mod simulated;

use raftlet_tests::checker::{CheckResult, check};
use raftlet_tests::history::{self, Action, NEVER, Operation, Outcome, Precondition};

/// Builds a history. Each operation has its start and end time, its request and its response.
#[derive(Default)]
struct History(Vec<Operation>);

impl History {
    fn add(mut self, (invoked, returned): (u64, u64), action: Action, outcome: Outcome) -> Self {
        let client = u32::try_from(self.0.len()).unwrap();
        let returned = if outcome == Outcome::Unknown { NEVER } else { returned };
        self.0.push(Operation { client, node: 1, action, outcome, invoked, returned, attempts: 1, replayed: false });
        self
    }

    fn check_result(&self) -> CheckResult {
        let keys = ["p/a", "p/b"].map(str::to_owned);
        let (check_result, _) = check(&self.0, &keys);
        assert_eq!(
            check_result == CheckResult::Linearizable,
            naive::is_linearizable(&self.0),
            "{check_result:?} {:#?}",
            self.0
        );
        check_result
    }

    #[track_caller]
    fn assert_linearizable(&self) {
        assert_eq!(self.check_result(), CheckResult::Linearizable);
    }

    #[track_caller]
    fn assert_violation(&self) {
        assert!(matches!(self.check_result(), CheckResult::Violation(_)), "not found: {:#?}", self.0);
    }
}

fn put(value: u64) -> Action {
    put_to("p/a", value, Precondition::Always)
}

fn put_to(key: &str, value: u64, when: Precondition) -> Action {
    Action::Put { key: key.into(), value, when }
}

fn get(key: &str) -> Action {
    Action::Get { key: key.into() }
}

fn delete(when: Precondition) -> Action {
    Action::Delete { key: "p/a".into(), when }
}

fn list() -> Action {
    Action::List { prefix: "p/".into() }
}

fn stored(etag: u64, created: bool) -> Outcome {
    Outcome::Stored { etag, created }
}

/// In these histories the put of N has revision N.
fn found(value: u64) -> Outcome {
    Outcome::Found { value, etag: value }
}

fn listed(keys: &[(&str, u64)]) -> Outcome {
    Outcome::Listed(keys.iter().map(|(key, etag)| ((*key).to_owned(), *etag)).collect())
}

fn two_puts() -> History {
    History::default().add((0, 10), put(1), stored(1, true)).add((20, 30), put(2), stored(2, false))
}

#[test]
fn a_stale_read_is_found() {
    two_puts().add((40, 50), get("p/a"), found(1)).assert_violation();
    two_puts().add((25, 50), get("p/a"), found(1)).assert_linearizable();
    two_puts().add((40, 50), get("p/a"), Outcome::Missing).assert_violation();
}

#[test]
fn a_lost_write_is_found() {
    History::default()
        .add((0, 10), put(1), stored(1, true))
        .add((20, 30), get("p/a"), Outcome::Missing)
        .assert_violation();
    History::default().add((0, 10), put(1), stored(1, true)).add((20, 30), put(2), stored(2, true)).assert_violation();
}

#[test]
fn a_double_apply_is_found() {
    // By its second revision, and by its effect.
    two_puts().add((40, 50), get("p/a"), Outcome::Found { value: 1, etag: 3 }).assert_violation();
    let applied_again = History::default()
        .add((0, 10), put(1), stored(1, true))
        .add((20, 30), delete(Precondition::Always), Outcome::Deleted)
        .add((40, 50), put(2), stored(2, true))
        .add((60, 70), get("p/a"), Outcome::Missing);
    applied_again.assert_violation();
}

#[test]
fn a_visible_write_that_disappears_is_found() {
    let seen = || History::default().add((0, 0), put(1), Outcome::Unknown).add((20, 30), get("p/a"), found(1));
    seen().assert_linearizable();
    seen().add((40, 50), get("p/a"), Outcome::Missing).assert_violation();
    // A delete that may still be under way explains it.
    seen()
        .add((35, 0), delete(Precondition::Always), Outcome::Unknown)
        .add((40, 50), get("p/a"), Outcome::Missing)
        .assert_linearizable();
}

#[test]
fn a_read_from_the_future_is_found() {
    History::default().add((0, 10), get("p/a"), found(1)).add((20, 30), put(1), stored(1, true)).assert_violation();
    History::default().add((0, 21), get("p/a"), found(1)).add((20, 30), put(1), stored(1, true)).assert_linearizable();
}

#[test]
fn a_rejected_or_failed_write_that_happened_is_found() {
    for outcome in [Outcome::Rejected, Outcome::Failed] {
        let when = Precondition::Present;
        History::default()
            .add((0, 10), put_to("p/a", 1, when), outcome)
            .add((20, 30), get("p/a"), found(1))
            .assert_violation();
    }
    History::default().add((0, 10), get("p/a"), found(9)).assert_violation();
}

#[test]
fn non_monotonic_or_non_atomic_lists_are_found() {
    let b = || two_puts().add((20, 60), put_to("p/b", 3, Precondition::Always), stored(3, true));
    let old = || listed(&[("p/a", 1)]);
    let new = || listed(&[("p/a", 2), ("p/b", 3)]);
    b().add((25, 40), list(), old()).add((41, 70), list(), new()).assert_linearizable();
    b().add((25, 40), list(), new()).add((41, 70), list(), old()).assert_violation();
    // Revision 3 is there and revision 2, which came before it, is not. Each key alone is fine.
    b().add((25, 40), list(), listed(&[("p/a", 1), ("p/b", 3)])).assert_violation();
    // The same over two reads.
    b().add((21, 22), get("p/b"), found(3)).add((23, 24), get("p/a"), found(1)).assert_violation();
}

#[test]
fn wrong_precondition_result_is_found() {
    let matching = |etag| put_to("p/a", 5, Precondition::Match(etag));
    two_puts().add((40, 50), matching(2), stored(5, false)).assert_linearizable();
    two_puts().add((40, 50), matching(1), stored(5, false)).assert_violation();
    two_puts().add((40, 50), matching(2), Outcome::Failed).assert_violation();
    two_puts().add((40, 50), put_to("p/a", 5, Precondition::Absent), stored(5, true)).assert_violation();
    // Two who win with the same revision: an update is lost.
    two_puts()
        .add((40, 50), matching(2), stored(5, false))
        .add((41, 51), put_to("p/a", 6, Precondition::Match(2)), stored(6, false))
        .assert_violation();
    two_puts().add((40, 50), delete(Precondition::Match(1)), Outcome::Deleted).assert_violation();
    two_puts().add((40, 50), delete(Precondition::Match(2)), Outcome::Deleted).assert_linearizable();
}

#[test]
fn revisions_out_of_real_time_order_are_found() {
    History::default().add((0, 10), put(2), stored(2, true)).add((20, 30), put(1), stored(1, false)).assert_violation();
}

#[test]
fn a_write_with_an_unknown_outcome_may_apply_late_or_never() {
    let unknown = || two_puts().add((5, 0), put(7), Outcome::Unknown);
    unknown().add((40, 50), get("p/a"), found(2)).assert_linearizable();
    unknown().add((40, 50), get("p/a"), found(2)).add((60, 70), get("p/a"), found(7)).assert_linearizable();
    unknown().add((40, 50), get("p/a"), found(7)).add((60, 70), get("p/a"), found(2)).assert_violation();
    // Never seen, but the next put replaced something: it was there for a moment.
    History::default()
        .add((0, 0), put(7), Outcome::Unknown)
        .add((20, 30), put(8), stored(8, false))
        .add((40, 50), get("p/a"), found(8))
        .assert_linearizable();
    // A list shows a revision whose value no read has shown.
    History::default()
        .add((0, 0), put(7), Outcome::Unknown)
        .add((20, 30), list(), listed(&[("p/a", 7)]))
        .assert_linearizable();
    // Two of them: a delete and then a create that only works after it.
    two_puts()
        .add((31, 0), delete(Precondition::Always), Outcome::Unknown)
        .add((32, 0), put_to("p/a", 9, Precondition::Absent), Outcome::Unknown)
        .add((40, 50), get("p/a"), found(9))
        .assert_linearizable();
    two_puts()
        .add((32, 0), put_to("p/a", 9, Precondition::Absent), Outcome::Unknown)
        .add((40, 50), get("p/a"), found(9))
        .assert_violation();
}

#[test]
fn many_unknown_outcomes_keep_the_search_small() {
    const WRITES: u64 = 200;
    let mut history = History::default();
    for number in 0..WRITES {
        let at = number * 10;
        history = history
            .add((at, 0), put(1_000 + number), Outcome::Unknown)
            .add((at, 0), delete(Precondition::Always), Outcome::Unknown)
            .add((at + 1, at + 9), put(1 + number), stored(1 + number, number % 3 == 0));
    }
    let keys = ["p/a".to_owned()];
    let (check_result, stats) = check(&history.0, &keys);
    assert_eq!(check_result, CheckResult::Linearizable);
    assert!(stats.states < 10_000, "{stats:?}");
    // And a violation at the end of it is still decided.
    let end = WRITES * 10;
    let history = history.add((end, end + 1), get("p/a"), found(WRITES - 5));
    let (check_result, stats) = check(&history.0, &keys);
    assert!(matches!(check_result, CheckResult::Violation(_)), "{check_result:?} {stats:?}");
}

#[test]
fn history_round_trips_through_json() {
    let history = two_puts().add((5, 0), list(), listed(&[("p/a", 2)])).add((1, 0), put(3), Outcome::Unknown).0;
    let mut text = Vec::new();
    history::write(&mut text, &history).unwrap();
    assert_eq!(history::read(std::str::from_utf8(&text).unwrap()).unwrap(), history);
}
