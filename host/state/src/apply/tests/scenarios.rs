//! Examples of the scheduler's behaviour. [`Node`] also checks every step against sequential execution.

use raftlet_entry::LEVEL;
use raftlet_program::LocalFault;

use super::super::scheduler::Budgets;
use super::simulation::Node;
use super::*;
use crate::{NumberBound, Removal};

/// A node with the modules `/fast` and `/slow`. The jobs of `/slow` don't end.
fn fast_and_slow(level: u32) -> (Log, Node) {
    let log = Log::at_level(level);
    log.deploy("/fast", "module");
    log.deploy("/slow", "module");
    let mut node = Node::new(&log, Budgets::default());
    node.run();
    node.stuck.insert("/slow");
    (log, node)
}

#[test]
fn a_slow_module_delays_only_its_own_responses_and_the_digest_chain() {
    let (log, mut node) = fast_and_slow(LEVEL);
    let slow = log.batch(&[("/slow", "a")]);
    let fast = log.batch(&[("/fast", "a")]);
    node.run();
    assert_eq!((node.awaited_batches(), node.settled), (vec![slow], Some(slow - 1)));
    assert!(node.view.covers(&["/fast"], fast) && !node.view.covers(&["/slow"], slow));
    assert!(node.view.covers(&[], slow - 1) && !node.view.covers(&[], slow));
}

#[test]
fn new_term_is_announced_immediately_with_unfinished_batches() {
    let (log, mut node) = fast_and_slow(LEVEL);
    let slow = log.batch(&[("/slow", "a")]);
    node.run();
    let tick = log.elect();
    node.run();
    assert_eq!(node.term, (2, vec![slow, tick]));
}

#[test]
fn after_the_removal_of_a_busy_module_a_new_one_waits_only_below_feature_level_4() {
    for level in [3, 4] {
        let (log, mut node) = fast_and_slow(level);
        let slow = log.batch(&[("/slow", "later")]);
        node.run();
        let bound = NumberBound::of(&node.view, "/slow").filter(|_| level == 4);
        (0..5).for_each(|_| _ = log.append(Kind::Tick, Bytes::new()));
        log.append(Kind::RemoveModule, Removal { path: "/slow".into(), retained: None, bound }.to_bytes());
        log.deploy("/new", "module");
        let new = log.batch(&[("/new", "a")]);
        log.batch(&[("/fast", "a")]);
        node.run();
        assert_eq!(node.awaited_batches(), if level == 4 { vec![slow] } else { vec![slow, new] });
        node.stuck.clear();
        node.run();
        // The removed module has used the numbers 1 to 4.
        assert!(node.view.mount("/new").unwrap().first_command > 5 && node.awaited.is_empty());
    }
}

#[test]
fn a_module_that_is_never_idle_gets_ticks_one_at_a_time() {
    let (log, mut node) = fast_and_slow(LEVEL);
    node.stuck.clear();
    log.batch(&[("/slow", "later")]);
    node.run();
    node.stuck.insert("/slow");
    log.batch(&[("/slow", "a")]);
    node.run();
    assert!(node.view.next_due().is_some());
    log.append(Kind::Tick, Bytes::new());
    node.run();
    assert!(node.view.next_due().is_none());
}

#[test]
fn modules_take_turns_and_some_threads_are_reserved_for_fast_ones() {
    let (log, mut node) = fast_and_slow(LEVEL);
    node.stuck.clear();
    for path in ["/slow", "/slow", "/slow", "/fast", "/fast", "/fast"] {
        log.batch(&[(path, "a")]);
    }
    node.commit(6);
    let order = [true, true, false, true, false, true].map(|may_be_slow| {
        let path = node.start_job(may_be_slow, true).unwrap();
        node.end_job(0, 1, path == "/slow");
        path
    });
    assert_eq!(order, ["/slow", "/fast", "/fast", "/slow", "/fast", "/slow"]);
}

#[test]
fn a_job_that_ends_after_a_snapshot_was_installed_has_no_effect() {
    let (log, mut node) = fast_and_slow(LEVEL);
    log.batch(&[("/slow", "a")]);
    node.run();
    let last = log.batch(&[("/slow", "b")]);
    node.install(last);
    node.stuck.clear();
    node.run();
    assert_eq!((node.settled, node.view.mount("/slow").unwrap().map.len()), (Some(last), 2));
}

#[test]
fn skipped_commands_consume_their_numbers_and_have_no_other_effect() {
    let log = Log::at_level(LEVEL);
    let before = log.state(log.deploy("/", "module"));
    let batch = Batch { commands: vec![request("/", "a"), request("/", "b")] }.to_bytes();
    let skipped = log.append_as(Kind::Batch, batch.into(), GateDecision::Skip);
    assert_eq!(log.lock().entries[skipped as usize].responses, Some(vec!["Skipped".into(); 2]));
    let after = log.state(skipped);
    assert!((after.first_command, after.keys()) == (3, 0) && after.digest != before.digest);
    for kind in [Kind::ModuleChunk, Kind::ActivateModule, Kind::Batch] {
        let last = log.state(log.append_as(kind, "x".into(), GateDecision::Skip));
        assert!(last.uploads.0.is_empty() && last.digest == after.digest && log.lock().reference.change.is_none());
    }
}

#[test]
fn an_upgrade_never_lowers_the_level_and_moves_modules_to_the_new_engine() {
    let log = Log::at_level(1);
    log.deploy("/", "module");
    let upgrade = |level| Upgrade { level, engine: "new".into(), secret: Vec::new() }.to_bytes();
    let state = log.state(log.append(Kind::Upgrade, upgrade(2)));
    assert_eq!((state.level, &*state.mounts[0].module.active.activation.engine), (2, "new"));
    assert_eq!(log.state(log.upgrade(1)).level, 2);
    log.append(Kind::Upgrade, Bytes::new());
    assert!(log.lock().reference.change.as_ref().unwrap().result.is_err());

    let mut entry = log.read(0, 1).unwrap().remove(0);
    let EntryPayload::Normal(proposal) = &mut entry.payload else { unreachable!() };
    proposal.bytes = upgrade(LEVEL + 1);
    let applied = Replica::new(Arc::new(TestCompiler::default()), Arc::default()).apply(&entry);
    assert!(matches!(applied, Err(LocalFault(reason)) if reason.contains("install a newer release")));
}
