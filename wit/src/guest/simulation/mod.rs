//! Simulation tests. `steps.rs` generates and shrinks random sequences of requests and faults from the request
//! templates (`template.rs`). This file executes a sequence, checks the invariants, and prints a failure as test code.

mod panics;
mod replay;
mod steps;
mod template;
#[cfg(test)]
mod tests;

use std::hash::{BuildHasher as _, Hasher as _, RandomState};

use serde_json::Value;

use self::panics::catch_panic;
pub use self::panics::is_quiet;
use self::steps::{Duplicate, Rng, Step};
use self::template::{Sent, Template};
use super::test_host::IDEMPOTENCY_WINDOW_MS;
use super::{Answer, Machine, TestHost};
use crate::{CALLER, Reply, Request};

/// The number of runs. Their lengths cycle from 1 to `STEPS_MAX`.
const RUNS: u32 = 200;
const STEPS_MAX: u32 = 16;
/// A wait stops after this many scheduled requests, because a service may schedule one per second.
const DUE_MAX: u32 = 20;

impl<M: Machine> TestHost<M> {
    /// Runs a simulation test: generates random sequences of `requests`, injects faults, and checks `invariant` after each
    /// step.
    ///
    /// The faults are duplicate requests, lost responses that clients retry after other requests, jumps in time, and
    /// scheduled requests that run late. Each of the 200 runs starts from a copy of this host, which is left unchanged.
    /// If the host was just [upgraded](TestHost::upgrade), a run starts with the previous version and upgrades at a random
    /// step.
    ///
    /// ```
    /// # use raftlet_machine::{guest::TestHost, web::prelude::*};
    /// async fn book(mut store: Store, Path((seat, user)): Path<(String, String)>) -> StatusCode {
    ///     if store.get(seat.as_bytes()).is_some_and(|owner| owner != user.as_bytes()) {
    ///         return StatusCode::CONFLICT;
    ///     }
    ///     store.set(seat.as_bytes(), user.as_bytes());
    ///     StatusCode::OK
    /// }
    /// # fn router() -> Router { Router::new().route("/seats/{seat}/{user}", put(book)) }
    /// # raftlet_machine::serve!(router);
    ///
    /// TestHost::<Service>::default().simulate(&["PUT /seats/1/{ann|bob}"], |host| {
    ///     let has_seat = |user| {
    ///         let mut requests = host.history().iter().filter(|(request, _)| request.ends_with(user));
    ///         requests.any(|(_, response)| response.as_ref().is_some_and(|response| response.status() == 200))
    ///     };
    ///     assert!(!(has_seat("ann") && has_seat("bob")), "the seat was sold twice");
    /// });
    /// ```
    ///
    /// Each of `requests` is a template with a method, a path and an optional body:
    ///
    /// - `{ann|bob}` picks one alternative, `{1-3}` picks a number, and `{id}` is a JSON field of an earlier response.
    /// - The prefix `ann: ` sends the request from that [browser](TestHost::browser).
    /// - Further lines are headers. `"POST /orders\nidempotency-key:"` gives each request a key of its own, and
    ///   `raftlet-caller: {ann|bob}` sets the caller.
    ///
    /// `invariant` gets a copy of the host, so it can send requests and inspect the [history](TestHost::history). The
    /// simulation also checks that no request gets status 500, that no scheduled request fails, and that a replay on new
    /// instances of the module produces the same responses and data, with and without batching.
    ///
    /// # Panics
    /// If a check fails. The message contains the failing sequence, shrunk and printed as test code, and the seed that
    /// reproduces it (environment variable `RAFTLET_SEED`).
    #[track_caller]
    pub fn simulate(&self, requests: &[&str], invariant: impl FnMut(&mut TestHost<M>)) {
        let seed = match std::env::var("RAFTLET_SEED") {
            Ok(text) => text.parse().expect("RAFTLET_SEED is a whole number"),
            Err(_) => RandomState::new().build_hasher().finish(),
        };
        if let Some(failure) = self.find_failure(requests, invariant, seed) {
            panic!("{failure}\n\nRAFTLET_SEED={seed} reproduces this failure.");
        }
    }

    /// The former name of [`TestHost::simulate`].
    #[track_caller]
    pub fn bad_day(&self, requests: &[&str], invariant: impl FnMut(&mut TestHost<M>)) {
        self.simulate(requests, invariant);
    }

    fn find_failure(
        &self,
        requests: &[&str],
        mut invariant: impl FnMut(&mut TestHost<M>),
        seed: u64,
    ) -> Option<String> {
        assert!(!requests.is_empty(), "a simulation needs at least one request, such as \"POST /seats/{{1-3}}\"");
        let templates: Vec<Template> = requests.iter().map(|line| Template::new(line)).collect();
        let choices: Vec<Vec<u32>> = templates.iter().map(Template::choices).collect();
        let (mut rng, upgrades) = (Rng(seed), self.copy_before_upgrade().is_some());
        let mut fails = |steps: &[Step]| Run::begin(self, &templates).fails(steps, &mut invariant);
        let (steps, failure) = (0..RUNS).find_map(|number| {
            let steps = steps::any(&mut rng, &choices, upgrades, 1 + number % STEPS_MAX);
            fails(&steps).map(|failure| (steps, failure))
        })?;
        Some(steps::shrink(steps, failure, fails, &mut rng))
    }
}

struct Run<'a, M> {
    /// The initial state.
    initial: &'a TestHost<M>,
    templates: &'a [Template],
    host: TestHost<M>,
    events: Vec<Event>,
    lost: Vec<Lost>,
    /// All JSON objects in the responses so far, for `{field}` in templates.
    responses: Vec<Value>,
    was_upgraded: bool,
}

/// A request whose response was lost.
struct Lost {
    generated: Sent,
    /// Its index in [`TestHost::history`].
    position: usize,
    sent_ms: u64,
    /// The number of steps until the client retries.
    steps: u32,
}

enum Event {
    Sent(Box<Exchange>),
    Waited { ms: u64, is_late: bool },
    Upgraded,
}

struct Exchange {
    generated: Sent,
    /// With the browser's cookies.
    sent: Request,
    reply: Reply,
    /// False if the response was replayed for an idempotency key.
    was_run: bool,
    note: &'static str,
}

impl<'a, M: Machine> Run<'a, M> {
    fn begin(initial: &'a TestHost<M>, templates: &'a [Template]) -> Self {
        let before = initial.copy_before_upgrade();
        let was_upgraded = before.is_none();
        // Each request carries its own caller.
        let host = before.unwrap_or_else(|| initial.copy(None));
        Run { initial, templates, host, events: Vec::new(), lost: Vec::new(), responses: Vec::new(), was_upgraded }
    }

    /// Executes the steps. Returns a report if a check fails.
    fn fails(mut self, steps: &[Step], invariant: &mut impl FnMut(&mut TestHost<M>)) -> Option<String> {
        let reason =
            self.run(steps, invariant).and_then(|()| replay::replay(self.initial, &self.events, &self.host)).err()?;
        let mut caller = &self.initial.caller;
        let mut lines = Vec::new();
        for event in &self.events {
            if let Event::Sent(exchange) = event
                && exchange.generated.caller != *caller
            {
                caller = &exchange.generated.caller;
                let name = caller.as_ref().map_or("None".into(), |name| format!("Some({name:?}.into())"));
                lines.push(format!("    host.caller = {name};"));
            }
            lines.push(format!("    {}", event.code::<M>()));
        }
        let summary = if lines.is_empty() {
            "The simulation failed before the first request:"
        } else {
            "The simulation failed after these steps:"
        };
        Some(format!("{summary}\n\n{}\n\n{reason}", lines.join("\n")))
    }

    fn run(&mut self, steps: &[Step], invariant: &mut impl FnMut(&mut TestHost<M>)) -> Result<(), String> {
        self.check(invariant)?;
        for step in steps {
            let (due, lost) = std::mem::take(&mut self.lost).into_iter().partition(|lost| lost.steps == 0);
            self.lost = lost;
            self.lost.iter_mut().for_each(|lost| lost.steps -= 1);
            self.retry_lost(due, invariant)?;
            self.step(step)?;
            self.check(invariant)?;
        }
        let due = std::mem::take(&mut self.lost);
        self.retry_lost(due, invariant)
    }

    fn retry_lost(&mut self, lost: Vec<Lost>, invariant: &mut impl FnMut(&mut TestHost<M>)) -> Result<(), String> {
        for Lost { generated, position, sent_ms, .. } in lost {
            // Clients stop retrying when the idempotency key expires.
            if generated.has_key() && self.host.context.time_ms >= sent_ms + IDEMPOTENCY_WINDOW_MS {
                continue;
            }
            self.request(generated, "retried", Some(position))?;
            self.check(invariant)?;
        }
        Ok(())
    }

    fn step(&mut self, step: &Step) -> Result<(), String> {
        match step {
            Step::Request { request, choices, duplicate } => {
                let Some(generated) = self.templates[*request].request(choices, &self.responses) else { return Ok(()) };
                let position = self.host.clients.history.len();
                let generated = generated.with_unique_key(position + 1).or_caller(self.initial.caller.as_ref());
                self.host.clients.history.push((generated.text.clone(), None));
                match duplicate {
                    Duplicate::Twice => {
                        self.request(generated.clone(), "", None)?;
                        self.request(generated, "sent twice", Some(position))
                    }
                    Duplicate::Lost(steps) => {
                        let sent_ms = self.host.context.time_ms;
                        self.lost.push(Lost { generated: generated.clone(), position, sent_ms, steps: *steps });
                        self.request(generated, "response lost", None)
                    }
                    Duplicate::No => self.request(generated, "", Some(position)),
                }
            }
            Step::Wait { wait, is_late } => {
                let (ms, is_late, before_ms) = (steps::seconds(*wait) * 1_000, *is_late, self.host.context.time_ms);
                let result = advance_clock(&mut self.host, ms, is_late);
                let ms = if result.is_ok() { self.host.context.time_ms - before_ms } else { ms };
                self.events.push(Event::Waited { ms, is_late });
                result
            }
            Step::Upgrade if self.was_upgraded => Ok(()),
            Step::Upgrade => {
                self.was_upgraded = true;
                self.events.push(Event::Upgraded);
                upgrade(&mut self.host, self.initial)
            }
        }
    }

    /// Sends a request. `history_index` is where to record the response, or `None` if it doesn't reach the client.
    fn request(&mut self, generated: Sent, note: &'static str, history_index: Option<usize>) -> Result<(), String> {
        let host = &mut self.host;
        let request = generated
            .caller
            .iter()
            .fold(generated.request.clone(), |request, caller| request.with_header(CALLER, caller.as_str()));
        let (index, number) = (host.context.log_index, host.context.first_command);
        let (sent, reply) = catch_panic(|| host.send_from(generated.browser.as_deref(), request))?;
        // The replay puts all commands between two waits into one batch, which has a single log index.
        host.context.log_index = index;
        let was_run = host.is_query(&sent) || host.context.first_command > number;
        let response = Answer(reply.clone());
        let failure = (reply.status == 500).then(|| {
            format!("The request failed with status 500: {}{}", response.text().trim_end(), panics::location())
        });
        if let Some(location) = history_index {
            if self.templates.iter().any(Template::has_fields) {
                objects(serde_json::from_slice(&reply.body).unwrap_or_default(), &mut self.responses);
            }
            host.clients.history[location].1 = Some(response);
        }
        self.events.push(Event::Sent(Box::new(Exchange { generated, sent, reply, was_run, note })));
        failure.map_or(Ok(()), Err)
    }

    fn check(&self, invariant: &mut impl FnMut(&mut TestHost<M>)) -> Result<(), String> {
        let mut host = self.host.copy(self.initial.caller.as_ref());
        catch_panic(|| invariant(&mut host)).map_err(|reason| format!("{reason}{}", panics::location()))
    }
}

/// Advances the clock. With `is_late`, scheduled requests that become due wait until the next advance.
fn advance_clock<M: Machine>(host: &mut TestHost<M>, ms: u64, is_late: bool) -> Result<(), String> {
    host.context.log_index += 1;
    let until_ms = host.context.time_ms + ms;
    if is_late {
        host.context.time_ms = until_ms;
        return Ok(());
    }
    catch_panic(|| host.run_due(until_ms, DUE_MAX))
}

fn upgrade<M: Machine>(host: &mut TestHost<M>, to: &TestHost<M>) -> Result<(), String> {
    let result = catch_panic(|| host.migrate_to(to.version)).and_then(|migrated| migrated);
    result.map_err(|reason| format!("The migration to the new version failed: {reason}"))
}

fn objects(value: Value, found: &mut Vec<Value>) {
    match value {
        Value::Array(all) => all.into_iter().for_each(|value| objects(value, found)),
        Value::Object(fields) => {
            fields
                .values()
                .filter(|value| value.is_array() || value.is_object())
                .for_each(|value| objects(value.clone(), found));
            found.push(Value::Object(fields));
        }
        _ => {}
    }
}

impl Event {
    /// Returns the line of test code that reproduces the event.
    fn code<M>(&self) -> String {
        match self {
            Event::Sent(exchange) => {
                let Exchange { generated, reply, note, .. } = &**exchange;
                let comma = if note.is_empty() { "" } else { ", " };
                format!("{} // {}{comma}{note}", generated.code(), reply.status)
            }
            Event::Waited { ms, is_late: false } => {
                let duration =
                    if ms.is_multiple_of(1_000) { format!("secs({})", ms / 1_000) } else { format!("millis({ms})") };
                format!("host.advance(Duration::from_{duration}); // {} later", time(*ms))
            }
            Event::Waited { ms, is_late: true } => {
                format!("host.context.time_ms += {ms}; // {} later, and scheduled requests are late", time(*ms))
            }
            Event::Upgraded => {
                let service = std::any::type_name::<M>().rsplit("::").next().unwrap_or_default();
                format!("let mut host: TestHost<{service}> = host.upgrade().unwrap(); // new version")
            }
        }
    }
}

fn time(ms: u64) -> String {
    let units = [(86_400_000, "day"), (3_600_000, "hour"), (60_000, "minute"), (1_000, "second"), (1, "millisecond")];
    let (unit, name) = units.into_iter().find(|(unit, _)| ms.is_multiple_of(*unit)).expect("the last one always fits");
    let count = ms / unit;
    format!("{count} {name}{}", if count == 1 { "" } else { "s" })
}
