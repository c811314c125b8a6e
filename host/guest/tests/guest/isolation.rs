//! A failing command must not affect other commands, and must leave no writes.

use super::assemble::{Guest, mark_and};
use super::*;

const TRAP: &str = "unreachable";

#[test]
fn a_batch_without_failures_is_applied() {
    let (replies, model) = mark_and(&[], "").run(Limits::default(), 3);
    assert_eq!(replies, "...");
    assert_eq!(model.keys(), [0, 1, 2]);
}

#[test]
fn trap_fails_only_its_command() {
    let (replies, model) = mark_and(&[1], TRAP).run(Limits::default(), 4);
    assert_eq!(replies, ".T..");
    assert_eq!(model.keys(), [0, 2, 3]);
}

#[test]
fn several_traps_in_one_batch() {
    let (replies, model) = mark_and(&[0, 3, 5], TRAP).run(Limits::default(), 6);
    assert_eq!(replies, "T..T.T");
    assert_eq!(model.keys(), [1, 2, 4]);
}

#[test]
fn failures_beyond_rerun_limit_are_isolated() {
    let failing: Vec<usize> = (0..20).filter(|position| position % 2 == 1).collect();
    assert!(failing.len() > RERUNS_MAX);
    let (replies, model) = mark_and(&failing, TRAP).run(Limits::default(), 20);
    assert_eq!(replies, ".T".repeat(10));
    assert_eq!(model.keys(), (0..20).step_by(2).collect::<Vec<u32>>());
}

#[test]
fn all_commands_may_fail() {
    let all: Vec<usize> = (0..12).collect();
    let (replies, model) = mark_and(&all, TRAP).run(Limits::default(), 12);
    assert_eq!(replies, "T".repeat(12));
    assert_eq!(model, ModelStore::default());
}

#[test]
fn failed_command_has_no_visible_effects() {
    // Position 2 traps if 1 has left its key behind, and 1 always traps.
    let sees_1 = "(i32.store (i32.const 16) (i32.const 1))
        (call $get (i32.const 16) (i32.const 4) (i32.const 32))
        (if (i32.load8_u (i32.const 32)) (then unreachable))";
    let guest = Guest::new(&format!(
        "(if (i32.eq (local.get $at) (i32.const 2)) (then {sees_1}))
         (call $mark (local.get $at))
         (if (i32.eq (local.get $at) (i32.const 1)) (then unreachable)) (i32.const 0)"
    ));
    let (replies, model) = guest.run(Limits::default(), 3);
    assert_eq!(replies, ".T.");
    assert_eq!(model.keys(), [0, 2]);
}

#[test]
fn only_the_positions_of_run_are_run() {
    let module = mark_and(&[3], TRAP).module(Limits::default());
    let (replies, model) = module.apply_on(valid(&batch_of(6)), &[1, 3, 4], ModelStore::default()).unwrap();
    assert_eq!(letters(&replies), ".T.");
    assert_eq!(model.keys(), [1, 4]);
    for wrong in [&[6][..], &[2, 1], &[1, 1]] {
        assert!(module.apply_on(valid(&batch_of(6)), wrong, ModelStore::default()).is_err());
    }
}

#[test]
fn no_static_survives_a_batch() {
    let guest = Guest::new(
        "(global.set $static (i32.add (global.get $static) (i32.const 1)))
         (i32.store (i32.const 256) (i32.add (i32.load (i32.const 256)) (i32.const 1)))
         (call $mark (global.get $static)) (call $mark (i32.add (i32.load (i32.const 256)) (i32.const 100))) (i32.const 0)",
    );
    let module = guest.module(Limits::default());
    let mut model = ModelStore::default();
    for _ in 0..50 {
        let (replies, after) = module.apply_on(valid(&batch_of(1)), &[], model).unwrap();
        assert_eq!(letters(&replies), ".");
        model = after;
    }
    assert_eq!(model.keys(), [1, 101]);
}

#[test]
fn existing_data_survives_failed_command() {
    let module = mark_and(&[1], TRAP).module(Limits::default());
    let (_, model) = module.apply_on(valid(&batch_of(2)), &[], ModelStore::of([50])).unwrap();
    assert_eq!(model.keys(), [0, 50]);
}

#[test]
fn rollback_undoes_one_command() {
    let guest = mark_and(&[1], "(call $rollback)");
    let (replies, model) = guest.run(Limits::default(), 3);
    assert_eq!(replies, "...");
    assert_eq!(model.keys(), [0, 2]);
}

#[test]
fn a_query_reads_and_cannot_write() {
    let batch = batch_of(2);
    let reading = Guest::new("(call $get (i32.const 16) (i32.const 4) (i32.const 32)) (i32.const 0)");
    let replies = reading
        .module(Limits::default())
        .query(&CONTEXT, valid(&batch), &[], Box::new(ModelStore::of([1])), LOOSE_BOUNDS)
        .unwrap();
    assert_eq!(letters(&replies), "..");
    let writing = mark_and(&[], "").module(Limits::default());
    let replies = writing.query(&CONTEXT, valid(&batch), &[], Box::new(ModelStore::default()), LOOSE_BOUNDS).unwrap();
    assert_eq!(letters(&replies), "TT");
    let first = failure(&replies.into_each()[0]);
    assert!(first.contains("a query tried to write"), "{first}");
}

#[test]
fn query_timeout_does_not_fail_other_queries() {
    let limits = Limits { fuel_per_command: 1 << 50, fuel_per_batch: 1 << 60, ..Limits::default() };
    let endless = Guest::new("(if (i32.eq (local.get $at) (i32.const 1)) (then (call $forever))) (i32.const 0)");
    let module = endless.module(limits);
    // As the node does: those that weren't reached run again.
    let run_until_decided = |count: usize, run: &[u32], timeout: Duration| loop {
        let bounds = QueryBounds { timeout, ..LOOSE_BOUNDS };
        let replies =
            module.query(&CONTEXT, valid(&batch_of(count)), run, Box::new(ModelStore::default()), bounds).unwrap();
        let letters = letters(&replies);
        if !letters.contains('B') {
            break letters;
        }
    };
    assert_eq!(run_until_decided(2, &[1], Duration::from_millis(50)), "Q");
    // Beside others it has a share of the time, and they are answered.
    assert_eq!(run_until_decided(9, &[], Duration::from_secs(2)), ".Q.......");
    // With fuel to stop it in time, the neighbour is answered.
    let short = endless.module(Limits { fuel_per_command: 1_000_000, ..Limits::default() });
    let replies =
        short.query(&CONTEXT, valid(&batch_of(3)), &[], Box::new(ModelStore::default()), LOOSE_BOUNDS).unwrap();
    assert_eq!(letters(&replies), ".F.");
}
