//! The stack must overflow at the same call on every machine, and no earlier than it did below feature level 3.

use super::assemble::Guest;
use super::*;

const COUNTED_LIMITS: fn() -> Limits = || Limits::default().of_engine(COUNTED_ENGINE_SUFFIX);

/// Calls itself `$n` times, with these parameters, locals and operands beside.
fn recursive_guest(depth: u32, parameters: &str, body: &str, passed: &str) -> Guest {
    let function = format!(
        "(func $dive (param $n i32) {parameters} (result i32) {body} (if (result i32) (local.get $n)
            (then (i32.add (i32.const 1) (call $dive (i32.sub (local.get $n) (i32.const 1)) {passed})))
            (else (i32.const 0))))"
    );
    let first = passed.replace("(local.get $a)", "(f64.const 1.5)").replace("(local.get $b)", "(i64.const 7)");
    let command = format!("(drop (call $dive (i32.const {depth}) {first})) (i32.const 0)");
    Guest { more: function, ..Guest::new(&command) }
}

fn reply(guest: &Guest, limits: Limits) -> Result<(), String> {
    let batch = batch_of(1);
    let (replies, _) = guest.module(limits).apply_on(valid(&batch), &[], ModelStore::default()).unwrap();
    match replies.iter().next().unwrap() {
        ReplyView::Failed(failure) => Err(failure.to_string()),
        _ => Ok(()),
    }
}

/// How deep it gets.
fn max_depth(guest: impl Fn(u32) -> Guest, limits: Limits) -> u32 {
    let (mut reached, mut failed) = (0_u32, 1 << 20);
    while reached + 1 < failed {
        let depth = reached.midpoint(failed);
        match reply(&guest(depth), limits) {
            Ok(()) => reached = depth,
            Err(_) => failed = depth,
        }
    }
    reached
}

#[test]
fn stack_overflows_at_same_depth_on_all_platforms() {
    let guests: [&dyn Fn(u32) -> Guest; 3] = [
        &|n| recursive_guest(n, "", "", ""),
        &|n| recursive_guest(n, "(param $a f64) (param $b i64)", "", "(local.get $a) (local.get $b)"),
        // Locals that nobody needs any more take no room in native frames.
        &|n| recursive_guest(n, "", "(local i64 i64 i64 i64 i64 i64 i64 i64 i64 i64)", ""),
    ];
    let max_depth = guests.map(|guest| {
        let (before, now) = (max_depth(guest, Limits::default()), max_depth(guest, COUNTED_LIMITS()));
        assert!(now >= before, "{now} calls, and {before} before level 3");
        let reason = reply(&guest(now + 1), COUNTED_LIMITS()).unwrap_err();
        assert!(reason.contains("call stack exhausted") && reason.contains("2 MiB"), "{reason}");
        now
    });
    // It follows from the code alone: with other numbers, nodes that are upgraded would answer differently.
    assert_eq!(max_depth, [21_841, 17_472, 11_913]);
}

#[test]
fn fuel_use_is_same_on_all_platforms() {
    let fuel = |limits| on_stack(|| recursive_guest(1_000, "", "", "").module(limits).first_request().unwrap().0);
    assert_eq!([fuel(Limits::default()), fuel(COUNTED_LIMITS())], [9_190, 16_201]);
}
