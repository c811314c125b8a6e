//! Modules that break the contract in what they call and what they answer.

use wit_component::StringEncoding;

use super::assemble::{CONTRACT, Guest, mark_and};
use super::*;

#[test]
fn commands_fail_if_module_never_calls_begin() {
    let silent = Guest { begin: String::new(), ..Guest::new("(i32.const 0)") };
    assert_eq!(silent.run(Limits::default(), 3).0, "III");
    // Queries need not.
    let replies = silent
        .module(Limits::default())
        .query(&CONTEXT, valid(&batch_of(3)), &[], Box::new(ModelStore::default()), LOOSE_BOUNDS)
        .unwrap();
    assert_eq!(letters(&replies), "...");
}

#[test]
fn write_before_begin_is_rejected() {
    let early = Guest { before: "(call $mark (i32.const 99))".into(), ..mark_and(&[], "") };
    let (replies, model) = early.run(Limits::default(), 2);
    assert_eq!((replies.as_str(), model), ("TT", ModelStore::default()));
}

#[test]
fn begin_must_be_called_in_order() {
    let shifted = "(drop (call $begin (i32.add (local.get $at) (i32.const 1))))";
    let twice = "(drop (call $begin (local.get $at))) (drop (call $begin (local.get $at)))";
    for begin in [shifted, twice] {
        let (replies, model) = Guest { begin: begin.into(), ..mark_and(&[], "") }.run(Limits::default(), 3);
        assert_eq!((replies.as_str(), model), ("TTT", ModelStore::default()), "{begin}");
    }
}

#[test]
fn the_number_of_replies_is_checked() {
    for surplus in [-1, 1] {
        let (replies, model) = Guest { surplus, ..mark_and(&[], "") }.run(Limits::default(), 3);
        assert_eq!((replies.as_str(), model), ("III", ModelStore::default()), "{surplus}");
    }
}

#[test]
fn one_command_that_ends_the_batch_early_is_found() {
    let guest = mark_and(&[1], "(return (i32.const 1))");
    let (replies, model) = guest.run(Limits::default(), 3);
    assert_eq!(replies, ".I.");
    assert_eq!(model.keys(), [0, 2]);
}

#[test]
fn invalid_http_status_is_rejected() {
    let (replies, model) = Guest { status: 99, ..mark_and(&[], "") }.run(Limits::default(), 2);
    assert_eq!((replies.as_str(), model), ("II", ModelStore::default()));
}

#[test]
fn malformed_response_archive_is_rejected() {
    // The archives are overwritten while the module runs.
    let fill = "(memory.fill (i32.const 0x101004) (i32.const 0xff) (i32.const 0xff0))".to_string();
    let (replies, model) = Guest { before: fill, ..mark_and(&[], "") }.run(Limits::default(), 1);
    assert_eq!((replies.as_str(), model), ("I", ModelStore::default()));
}

#[test]
fn out_of_bounds_pointers_are_module_failures() {
    let list = "(call $set (i32.const -8) (i32.const 64) (i32.const 16) (i32.const 4) (i32.const 48))";
    assert_eq!(mark_and(&[1], list).run(Limits::default(), 3).0, ".T.");
    let text = "(call $log (i32.const 2) (i32.const -8) (i32.const 64))";
    assert_eq!(mark_and(&[1], text).run(Limits::default(), 3).0, ".T.");
    let level = "(call $log (i32.const 9) (i32.const 16) (i32.const 4))";
    assert_eq!(mark_and(&[1], level).run(Limits::default(), 3).0, ".T.");
    let not_utf8 = "(i32.store (i32.const 16) (i32.const -1)) (call $log (i32.const 2) (i32.const 16) (i32.const 4))";
    assert_eq!(mark_and(&[1], not_utf8).run(Limits::default(), 3).0, ".T.");
    let returned = "(call $get (i32.const 16) (i32.const 4) (i32.const -4))";
    assert_eq!(mark_and(&[1], returned).run(Limits::default(), 3).0, ".T.");
    let option = "(drop (call $delete_range (i32.const 7) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0)))";
    assert_eq!(mark_and(&[1], option).run(Limits::default(), 3).0, ".T.");
    // The allocator hands out what is not there: it is asked for a value that `get` found.
    let realloc = "(global.set $heap (i32.const -64)) (call $get (i32.const 16) (i32.const 4) (i32.const 32))";
    assert_eq!(mark_and(&[1], realloc).run(Limits::default(), 3).0, ".T.");
}

/// wasmtime has an error for it that isn't in our list.
#[test]
fn unpaired_surrogate_is_module_failure() {
    let half = "(i32.store16 (i32.const 16) (i32.const 0xd800)) (call $log (i32.const 2) (i32.const 16) (i32.const 1))";
    let utf16 = mark_and(&[1], half).core_of(CONTRACT, StringEncoding::UTF16);
    let module = ENGINE.load(&utf16, Limits::default(), false).unwrap();
    let batch = batch_of(3);
    let (replies, model) = module.apply_on(valid(&batch), &[], ModelStore::default()).unwrap();
    assert_eq!((letters(&replies).as_str(), model.keys()), (".T.", vec![0, 2]));
}

#[test]
fn pointers_to_results_are_aligned() {
    let unaligned = "(call $get (i32.const 16) (i32.const 4) (i32.const 33))";
    assert_eq!(mark_and(&[1], unaligned).run(Limits::default(), 3).0, ".T.");
    // What `get` found is bytes, so an allocator may hand out any place for them; a list of entries needs one that is a multiple of four.
    let odd = "(if (i32.and (i32.gt_u (local.get 2) (i32.const 1)) (i32.gt_u (local.get 3) (i32.const 16)))
        (then (return (i32.const 0x300001))))";
    let scan = "(call $scan (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 9) (i32.const 99) (i32.const 32))";
    assert_eq!(Guest { realloc: odd.into(), ..mark_and(&[1], scan) }.run(Limits::default(), 3).0, ".T.");
}

#[test]
fn guest_cannot_call_host_from_realloc() {
    let begin = "(drop (call $begin (i32.const 0)))";
    let set = "(call $set (i32.const 16) (i32.const 4) (i32.const 16) (i32.const 4) (i32.const 48))";
    let get = "(call $get (i32.const 16) (i32.const 4) (i32.const 32))";
    for call in [begin, "(call $rollback)", set, get] {
        // The batch itself is the first thing that the host asks memory for.
        let guest = Guest { realloc: call.into(), ..mark_and(&[], "") };
        assert_eq!(guest.run(Limits::default(), 2).0, "TT", "{call}");
        // For what a command gets.
        let later = format!("(if (i32.eq (local.get 3) (i32.const 4)) (then {call}))");
        let guest = Guest { realloc: later, ..mark_and(&[1], get) };
        let (replies, model) = guest.run(Limits::default(), 3);
        assert_eq!((replies.as_str(), model.keys()), (".T.", vec![0, 2]), "{call}");
    }
}

#[test]
fn store_reads_return_correct_values() {
    // The key is the position, and so is its value: found, not found, all of them, those from 1 on, backwards.
    let get = "(call $get (i32.const 16) (i32.const 4) (i32.const 32))
        (if (i32.ne (i32.load8_u (i32.const 32)) (i32.const 1)) (then unreachable))
        (if (i32.ne (i32.load (i32.load (i32.const 36))) (local.get $at)) (then unreachable))
        (if (i32.ne (i32.load (i32.const 40)) (i32.const 4)) (then unreachable))";
    let nothing = "(call $get (i32.const 16) (i32.const 3) (i32.const 32))
        (if (i32.load8_u (i32.const 32)) (then unreachable))";
    // The first 8 bytes of what was there; it had 4.
    let replaced = "(call $set (i32.const 16) (i32.const 4) (i32.const 16) (i32.const 4) (i32.const 48))
        (if (i32.ne (i32.load8_u (i32.const 48)) (i32.const 1)) (then unreachable))
        (if (i64.ne (i64.load (i32.const 56)) (i64.extend_i32_u (local.get $at))) (then unreachable))";
    let new = "(call $set (i32.const 16) (i32.const 3) (i32.const 16) (i32.const 4) (i32.const 48))
        (if (i32.load8_u (i32.const 48)) (then unreachable))";
    let all = "(call $scan (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 9) (i32.const 99) (i32.const 32))
        (if (i32.ne (i32.load (i32.const 36)) (i32.add (local.get $at) (i32.const 1))) (then unreachable))";
    let from_one_backwards = "(i32.store (i32.const 20) (i32.const 1))
        (call $scan (i32.const 1) (i32.const 20) (i32.const 4) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 9) (i32.const 99) (i32.const 32))
        (if (i32.ne (i32.load (i32.const 36)) (local.get $at)) (then unreachable))
        (if (local.get $at) (then
          (if (i32.ne (i32.load (i32.load (i32.load (i32.const 32)))) (local.get $at)) (then unreachable))
          (if (i32.ne (i32.load offset=4 (i32.load (i32.const 32))) (i32.const 4)) (then unreachable))
          (if (i32.ne (i32.load (i32.load offset=8 (i32.load (i32.const 32)))) (local.get $at)) (then unreachable))
          (if (i32.ne (i32.load offset=12 (i32.load (i32.const 32))) (i32.const 4)) (then unreachable))))";
    for read in [get, nothing, replaced, all, from_one_backwards, new] {
        assert_eq!(mark_and(&[0, 1, 2], read).run(Limits::default(), 3).0, "...", "{read}");
    }
}

#[test]
fn nans_are_canonical() {
    // 0/0 with a sign that the processor would keep.
    let nan = "(i64.store (i32.const 16) (i64.reinterpret_f64 (f64.neg (f64.div (f64.const 0) (f64.const 0)))))
        (i64.store (i32.const 24) (i64.reinterpret_f64 (f64.add (f64.reinterpret_i64 (i64.const 0xfff8000000001234)) (f64.const 1))))
        (call $set (i32.const 16) (i32.const 4) (i32.const 24) (i32.const 8) (i32.const 48)) (i32.const 0)";
    let (replies, model) = Guest::new(nan).run(Limits::default(), 1);
    assert_eq!(replies, ".");
    let value = model.current.values().next().unwrap();
    assert_eq!(u64::from_le_bytes(value.as_slice().try_into().unwrap()), 0x7ff8_0000_0000_0000);
}

#[test]
fn log_messages_do_not_affect_result() {
    let guest = mark_and(&[0], "(call $log (i32.const 2) (i32.const 1024) (i32.const 4))");
    assert_eq!(guest.run(Limits::default(), 1).0, ".");
}
