//! Checks determinism: replays a run as another node might, on new instances and with commands batched wherever
//! possible. The responses and the data must be identical.

use std::thread;

use super::panics::catch_panic;
use super::{Event, Exchange, Run, advance_clock, upgrade};
use crate::guest::test_host::SETTINGS;
use crate::guest::{Answer, Machine, TestHost};
use crate::{Batch, Reply, Request};

const HINT: &str = "Does the module keep state outside the store?";

/// # Errors
/// A description of the first difference.
pub fn replay<M: Machine>(initial: &TestHost<M>, events: &[Event], original: &TestHost<M>) -> Result<(), String> {
    let Run { mut host, .. } = Run::begin(initial, &[]);
    let mut batch: Vec<&Exchange> = Vec::new();
    for event in events {
        match event {
            Event::Sent(exchange) if !exchange.was_run => {}
            Event::Sent(exchange) if !host.is_query(&exchange.sent) => batch.push(exchange),
            Event::Sent(exchange) => {
                replay_batch(&mut host, &mut batch, false)?;
                replay_batch(&mut host, &mut vec![exchange], true)?;
                let index = host.context.log_index;
                host.run_deferred_write(&exchange.reply);
                host.context.log_index = index;
            }
            Event::Waited { ms, is_late } => {
                replay_batch(&mut host, &mut batch, false)?;
                advance_clock(&mut host, *ms, *is_late)?;
            }
            Event::Upgraded => {
                replay_batch(&mut host, &mut batch, false)?;
                upgrade(&mut host, initial)?;
            }
        }
    }
    replay_batch(&mut host, &mut batch, false)?;
    match host.store.difference(&original.store) {
        Some(difference) => Err(format!(
            "A replay on new instances of the module produced different data: {difference} differs. {HINT}"
        )),
        None => Ok(()),
    }
}

fn replay_batch<M: Machine>(
    host: &mut TestHost<M>,
    batch: &mut Vec<&Exchange>,
    are_queries: bool,
) -> Result<(), String> {
    if batch.is_empty() {
        return Ok(());
    }
    let requests = batch.iter().map(|exchange| exchange.sent.clone()).collect();
    let replies = run(host, requests, are_queries)?;
    for (Exchange { sent, reply: before, .. }, now) in batch.drain(..).zip(replies) {
        if now != *before {
            let describe = |reply: &Reply| format!("{} {}", reply.status, Answer(reply.clone()).text());
            let (name, path) = (sent.method.name(), &sent.path);
            return Err(format!(
                "On a new instance of the module, {name} {path} returned {} instead of {}. {HINT}",
                describe(&now),
                describe(before)
            ));
        }
    }
    Ok(())
}

/// Executes the requests as one batch on a new thread, whose empty thread-local state stands in for a new instance.
fn run<M: Machine>(host: &mut TestHost<M>, requests: Vec<Request>, are_queries: bool) -> Result<Vec<Reply>, String> {
    let count = requests.len() as u64;
    let bytes = host.archive(requests);
    let export = if are_queries { host.version.query } else { host.version.apply };
    let (context, settings, store) = (host.context, host.settings.clone(), &mut host.store);
    store.forbid_writes(are_queries);
    let instance = || {
        SETTINGS.set(settings);
        let batch = Batch::access(&bytes).expect("a batch just archived is valid");
        catch_panic(|| export(&context, batch, &[], store).replies)
    };
    let replies = thread::scope(|scope| scope.spawn(instance).join()).expect("panics are caught in it");
    host.store.forbid_writes(false);
    host.context.first_command += if are_queries { 0 } else { count };
    replies
}
