//! Fuel, memory and sizes: each limit obeyed and violated.

use super::assemble::{Guest, mark_and};
use super::*;

const SMALL_LIMITS: Limits = Limits {
    fuel_per_command: 100_000,
    fuel_per_batch: 1_000_000,
    fuel_frame: 200_000,
    keys_per_command_max: 100_000,
    memory_bytes_max: 8 << 20,
    key_bytes_max: 8,
    value_bytes_max: 8,
    reply_bytes_max: 4 << 10,
    store_bytes_max: 0,
    counts_depth: false,
};

#[test]
fn infinite_loop_fails_only_its_command() {
    let (replies, model) = mark_and(&[1], "(call $forever)").run(SMALL_LIMITS, 4);
    assert_eq!(replies, ".F..");
    assert_eq!(model.keys(), [0, 2, 3]);
    let (replies, _) = mark_and(&[3], "(call $forever)").run(SMALL_LIMITS, 4);
    assert_eq!(replies, "...F");
}

#[test]
fn from_feature_level_4_a_command_has_the_same_fuel_at_every_position() {
    let spin = |rounds| {
        format!(
            "(local $i i32) (call $mark (local.get $at)) (local.set $i (i32.const {rounds}))
            (loop $again (br_if $again (local.tee $i (i32.sub (local.get $i) (i32.const 1))))) (i32.const 0)"
        )
    };
    // A round takes about 6 units: within a command's fuel, within the frame's too, and beyond both.
    for (rounds, at_level_3, at_level_4) in [(5_000, "...", "..."), (30_000, "FF.", "..."), (90_000, "FFF", "FFF")] {
        let (module, batch) = (Guest::new(&spin(rounds)).module(SMALL_LIMITS), batch_of(3));
        for (level, expected) in [(3, at_level_3), (4, at_level_4)] {
            let (context, store) = (Context { level, ..CONTEXT }, Box::new(ModelStore::default()));
            let ApplyOutput { replies, store } =
                on_stack(|| module.apply(&context, valid(&batch), &[], store)).unwrap();
            let written = (0..3u32).map(|at| store.get(&at.to_le_bytes()).is_some());
            assert_eq!(letters(&replies), expected, "{rounds} rounds at level {level}");
            assert!(written.eq(expected.chars().map(|letter| letter == '.')), "only failed commands are rolled back");
        }
    }
}

#[test]
fn commands_beyond_batch_fuel_are_not_run() {
    // About 30,000 each, 100,000 in all.
    let work = "(local $i i32) (call $mark (local.get $at)) (local.set $i (i32.const 3500))
        (loop $again (br_if $again (local.tee $i (i32.sub (local.get $i) (i32.const 1))))) (i32.const 0)";
    let limits = Limits { fuel_per_batch: 100_000, ..SMALL_LIMITS };
    for (replies, model) in Guest::new(work).run_both(limits, 10) {
        let done = replies.chars().take_while(|letter| *letter == '.').count();
        assert!((2..=8).contains(&done), "{replies}");
        assert_eq!(replies, ".".repeat(done) + &"B".repeat(10 - done));
        assert_eq!(model.keys(), (0..done as u32).collect::<Vec<_>>());
    }
    assert_eq!(Guest::new(work).run(Limits { fuel_per_batch: 1 << 40, ..SMALL_LIMITS }, 10).0, ".".repeat(10));
}

#[test]
fn commands_fail_if_module_ignores_exhausted_batch_fuel() {
    let work = "(local $i i32) (call $mark (local.get $at)) (local.set $i (i32.const 3500))
        (loop $again (br_if $again (local.tee $i (i32.sub (local.get $i) (i32.const 1))))) (i32.const 0)";
    let ignores_begin = Guest { begin: "(drop (call $begin (local.get $at)))".into(), ..Guest::new(work) };
    for (replies, model) in ignores_begin.run_both(Limits { fuel_per_batch: 100_000, ..SMALL_LIMITS }, 10) {
        // Then they run one by one, as far as the fuel goes.
        let done = replies.chars().take_while(|letter| *letter == '.').count();
        assert!((2..=8).contains(&done), "{replies}");
        assert_eq!((replies, model.keys().len()), (".".repeat(done) + &"B".repeat(10 - done), done));
    }
}

#[test]
fn failed_commands_consume_batch_fuel() {
    // Ten endless loops burn 100,000 each; nothing is left for the last two.
    let loops: Vec<usize> = (0..10).collect();
    let (replies, _) = mark_and(&loops, "(call $forever)").run(SMALL_LIMITS, 12);
    assert_eq!(replies, "FFFFFFFFFFBB");
}

#[test]
fn fuel_before_first_command_is_limited() {
    let endless = Guest { before: "(call $forever)".into(), ..Guest::new("(i32.const 0)") };
    assert_eq!(endless.run(SMALL_LIMITS, 3).0, "FFF");
}

#[test]
fn range_deletion_is_charged_in_advance() {
    let all = "(drop (call $delete_range (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0))) (i32.const 0)";
    let module = Guest::new(all).module(SMALL_LIMITS);
    let (replies, model) = module.apply_on(valid(&batch_of(1)), &[], ModelStore::of(0..50)).unwrap();
    assert_eq!((letters(&replies).as_str(), model.keys().len()), (".", 0));
    let (replies, model) = module.apply_on(valid(&batch_of(1)), &[], ModelStore::of(0..5_000)).unwrap();
    assert_eq!((letters(&replies).as_str(), model.keys().len()), ("F", 5_000));
}

#[test]
fn scanning_is_charged_by_key() {
    let all = "(call $scan (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const -1) (i32.const -1) (i32.const 32)) (i32.const 0)";
    let module = Guest::new(all).module(SMALL_LIMITS);
    let run = |keys| letters(&module.apply_on(valid(&batch_of(1)), &[], ModelStore::of(0..keys)).unwrap().0);
    assert_eq!(run(500), ".");
    assert_eq!(run(5_000), "F");
}

/// Counts a range without bounds.
const COUNT: &str =
    "(call $count (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0))";

fn counting(command: &str) -> Guest {
    let import = r#"(import "raftlet:machine/store@0.1.0" "count" (func $count (param i32 i32 i32 i32 i32 i32 i32) (result i64)))"#;
    Guest { imports: import.into(), ..Guest::new(command) }
}

#[test]
fn counting_costs_the_same_however_many_keys_there_are() {
    let endless = counting(&format!("(loop $again (drop {COUNT}) (br $again)) (i32.const 0)"));
    assert_eq!(endless.run(SMALL_LIMITS, 1).0, "F");
    // A scan of so many has no fuel.
    let once = counting(&format!("(if (i64.ne {COUNT} (i64.const 5000)) (then unreachable)) (i32.const 0)"));
    let module = once.module(SMALL_LIMITS);
    let run = |keys| letters(&module.apply_on(valid(&batch_of(1)), &[], ModelStore::of(0..keys)).unwrap().0);
    assert_eq!((run(5_000).as_str(), run(4_999).as_str()), (".", "T"));
}

#[test]
fn keys_are_counted_by_command() {
    let twice = mark_and(&[1], "(call $mark (local.get $at))");
    assert_eq!(twice.run(Limits { keys_per_command_max: 1, ..SMALL_LIMITS }, 3).0, ".T.");
    assert_eq!(twice.run(Limits { keys_per_command_max: 2, ..SMALL_LIMITS }, 3).0, "...");
}

#[test]
fn calls_are_charged() {
    let gets = "(loop $again (call $get (i32.const 16) (i32.const 4) (i32.const 32)) (br $again)) (i32.const 0)";
    // Without a price for the call, 100,000 fuel would be over 10,000 calls; the same batch must end long before.
    assert_eq!(Guest::new(gets).run(SMALL_LIMITS, 1).0, "F");
    let counted = "(local $i i32) (local.set $i (i32.const 1000))
        (loop $again (call $get (i32.const 16) (i32.const 4) (i32.const 32))
          (br_if $again (local.tee $i (i32.sub (local.get $i) (i32.const 1))))) (i32.const 0)";
    let frame = Limits { fuel_frame: 1, ..SMALL_LIMITS };
    // A frame of 1 can't even reach `begin`; what is looked at is the command's own fuel.
    assert_eq!(Guest::new(counted).run(Limits { fuel_frame: 2_000, ..frame }, 1).0, "F");
    assert_eq!(Guest::new(counted).run(Limits { fuel_per_command: 300_000, ..SMALL_LIMITS }, 1).0, ".");
}

#[test]
fn memory_is_capped() {
    let grow = |pages: u32| format!("(drop (memory.grow (i32.const {pages})))");
    // It starts with 64 pages, 4 MiB; 8 MiB are allowed.
    assert_eq!(mark_and(&[1], &grow(64)).run(SMALL_LIMITS, 3).0, "...");
    let (replies, model) = mark_and(&[1], &grow(65)).run(SMALL_LIMITS, 3);
    assert_eq!(replies, ".M.");
    assert_eq!(model.keys(), [0, 2]);
}

#[test]
fn memory_used_by_earlier_commands_fails_no_command() {
    // Together they need more than there is, each alone does not.
    let all: Vec<usize> = (0..4).collect();
    let (replies, model) = mark_and(&all, "(drop (memory.grow (i32.const 30)))").run(SMALL_LIMITS, 4);
    assert_eq!(replies, "....");
    assert_eq!(model.keys(), [0, 1, 2, 3]);
}

#[test]
fn a_module_may_limit_its_own_memory() {
    let memory = "(memory (export \"memory\") 64 65)".to_string();
    let asserts = "(if (i32.ne (memory.grow (i32.const 2)) (i32.const -1)) (then unreachable))";
    assert_eq!(Guest { memory, ..mark_and(&[0], asserts) }.run(SMALL_LIMITS, 1).0, ".");
    // Beyond what 32 bits can address is beyond the limit too, and not this machine's failure.
    let limits = Limits { fuel_per_command: 100_000_000, fuel_per_batch: 100_000_000, ..SMALL_LIMITS };
    assert_eq!(mark_and(&[0], "(drop (memory.grow (i32.const 65535)))").run(limits, 1).0, "M");
}

#[test]
fn a_deep_recursion_is_a_trap() {
    let more = "(func $deep (param i32) (result i32) (i32.add (i32.const 1) (call $deep (i32.add (local.get 0) (i32.const 1)))))";
    let guest = Guest { more: more.into(), ..mark_and(&[1], "(drop (call $deep (i32.const 0)))") };
    assert_eq!(guest.run(Limits::default(), 3).0, ".T.");
}

#[test]
fn key_and_value_sizes_are_limited() {
    let set = |key: usize, value: usize| {
        Guest::new(&format!(
            "(call $set (i32.const 16) (i32.const {key}) (i32.const 16) (i32.const {value}) (i32.const 48)) (i32.const 0)"
        ))
    };
    assert_eq!(set(8, 8).run(SMALL_LIMITS, 1).0, ".");
    assert_eq!(set(9, 8).run(SMALL_LIMITS, 1).0, "T");
    assert_eq!(set(8, 9).run(SMALL_LIMITS, 1).0, "T");
}

#[test]
fn a_full_store_may_not_grow_but_shrink() {
    // Each writes a key of its own; the fourth then deletes all.
    let guest = mark_and(
        &[3],
        "(drop (call $delete-range (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0)))",
    );
    let import = r#"(import "raftlet:machine/store@0.1.0" "delete-range" (func $delete-range (param i32 i32 i32 i32 i32 i32 i32) (result i64)))"#;
    let module = Guest { imports: import.into(), ..guest }.module(SMALL_LIMITS);
    let one = mark_and(&[], "").run(SMALL_LIMITS, 1).1.bytes();
    let run = |store_bytes_max, existing_keys: u32| {
        let context = Context { store_bytes_max, ..CONTEXT };
        let ran = module
            .apply(&context, valid(&batch_of(6)), &[], Box::new(ModelStore::of(100..100 + existing_keys)))
            .unwrap();
        let store: Box<dyn std::any::Any> = ran.store;
        (letters(&ran.replies), store.downcast::<ModelStore>().unwrap().keys())
    };
    assert_eq!(run(0, 4).0, "......");
    assert_eq!(run(2 * one, 0), ("..S...".into(), vec![4, 5]));
    assert_eq!(run(2 * one, 4), ("SSS...".into(), vec![4, 5]), "one that was made smaller than it is can be emptied");
}
