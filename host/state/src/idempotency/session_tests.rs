//! Client sessions and shares, under random duplicates, reordering, losses, expiry and restores.

use std::collections::{BTreeSet, HashMap};

use raftlet_contract::limits::REPLIES_BYTES_MAX;
use raftlet_contract::{ArchivedReply, Batch, CALLER, Header, IDEMPOTENCY_KEY, Method, Replies, Reply, Request};
use raftlet_entry::testing::assert_golden;
use raftlet_program::{BatchReplies, Failure, ModuleReply};

use super::*;

const LIMITS: IdempotencyLimits = IdempotencyLimits { window_ms: 100, keys_max: 40, bytes_max: 1 << 20 };
/// A client sends no command whose number is this far above the lowest one that it waits for.
const IN_FLIGHT_MAX: u64 = 8;

/// A module's table, and a module that counts how often each path was executed.
struct Host {
    table: IdempotencyTable,
    limits: IdempotencyLimits,
    sessions: SessionRules,
    now_ms: u64,
    /// The response to each path that was executed.
    executed: HashMap<String, String>,
}

impl Host {
    fn new(limits: IdempotencyLimits) -> Host {
        let sessions = SessionRules { cluster: 0xc1, since: 1, index: 10 };
        Host { table: IdempotencyTable::default(), limits, sessions, now_ms: 1_000, executed: HashMap::new() }
    }

    fn rules(&self) -> RecordRules {
        RecordRules {
            has_host_headers: true,
            key: Some(Secret([1; 32])),
            has_shares: true,
            sessions: Some(self.sessions),
        }
    }

    /// Applies one entry. Panics if a command is executed twice.
    fn apply(&mut self, commands: &[Request]) -> Vec<CommandReply> {
        self.sessions.index += 1;
        let (bytes, rules) = (Batch { commands: commands.to_vec() }.to_bytes(), self.rules());
        let plan = self.table.plan(Batch::access(&bytes).unwrap(), self.now_ms, &self.limits, rules).unwrap();
        let execute = |at: &u32| {
            let path = &commands[*at as usize].path;
            if path.ends_with("/budget") && self.sessions.index.is_multiple_of(2) {
                return CommandReply::Failed(Failure::BatchBudget);
            }
            let reply = response_to(path);
            assert!(self.executed.insert(path.clone(), describe(&reply)).is_none(), "{path} was executed twice");
            reply
        };
        let ran = BatchReplies::Each(plan.run().iter().map(execute).collect());
        plan.finish(ran, &mut self.table, self.now_ms, self.sessions.index * 100).into_each()
    }

    /// What one command gets.
    fn send(&mut self, caller: &str, key: &str, path: &str) -> String {
        match self.apply(&[command(caller, key, path)]).remove(0) {
            CommandReply::Module(_) => "executed".into(),
            CommandReply::Replayed(_) => "replayed".into(),
            CommandReply::Failed(failure) => format!("{failure:?}"),
        }
    }

    fn load_snapshot(&mut self) {
        let loaded = IdempotencyTable::restore(self.table.records().iter().collect()).unwrap();
        assert_eq!((loaded.usage, loaded.sessions), (self.table.usage, self.table.sessions));
        assert!(loaded.by_age.iter().eq(self.table.by_age.iter()));
        self.table = loaded;
    }
}

fn command(caller: &str, key: &str, path: &str) -> Request {
    let headers = [(IDEMPOTENCY_KEY, key), (CALLER, caller)].into_iter().filter(|(_, value)| !value.is_empty());
    let headers = headers.map(|(name, value)| Header { name: name.into(), value: value.into() }).collect();
    Request { method: Method::Put, path: path.into(), query: String::new(), headers, body: Vec::new() }
}

/// The last segment of the path selects the kind of response.
fn response_to(path: &str) -> CommandReply {
    let (name, body) = match path.rsplit('/').next().unwrap() {
        "trap" => return CommandReply::Failed(Failure::Trap(path.into())),
        "login" => ("set-cookie", Vec::new()),
        "large" => ("etag", vec![b'x'; 20_000]),
        "huge" => ("etag", vec![b'x'; REPLIES_BYTES_MAX]),
        _ => ("etag", b"body".to_vec()),
    };
    let headers = vec![Header { name: name.into(), value: path.into() }];
    let replies = vec![Reply { status: 201, content_type: "text/plain".into(), headers, body }];
    CommandReply::Module(ModuleReply::new(Replies { replies }.to_bytes().into(), 0))
}

fn describe(reply: &CommandReply) -> String {
    match reply.original() {
        CommandReply::Module(reply) => {
            let ArchivedReply { status, content_type, headers, body } = reply.get();
            let (name, value) = (&headers[0].name, String::from_utf8_lossy(&headers[0].value));
            format!("{status} {content_type} {name}: {value}, {} bytes, {:?}", body.len(), body.last())
        }
        failed => format!("{failed:?}"),
    }
}

struct Client {
    caller: &'static str,
    /// The key up to the sequence number.
    session: String,
    next: u64,
    waiting: BTreeSet<u64>,
    /// When the host last accepted a command of the session, or when the session began. None after a restore.
    active_ms: Option<u64>,
}

impl Client {
    fn new(id: usize, host: &Host) -> Client {
        let session = format!("rlseq.{:x}.{}.{id}", host.sessions.cluster, host.sessions.index);
        Client { caller: ["", "a", "b"][id], session, next: 0, waiting: BTreeSet::new(), active_ms: Some(host.now_ms) }
    }

    fn command(&self, number: u64) -> Request {
        let kind = match number % 32 {
            2 => "login",
            4 | 20 => "trap",
            7 | 15 => "budget",
            9 | 10 => "large",
            _ => "plain",
        };
        let (session, acknowledged) = (&self.session, self.waiting.first().unwrap());
        command(self.caller, &format!("{session}.{number}.{acknowledged}"), &format!("/{session}/{number}/{kind}"))
    }
}

/// Runs one random history. Returns how many commands were executed, replayed, expired and rejected as full.
fn simulate(seed: u64) -> [usize; 4] {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (keys_max, bytes_max) = [(12, 1 << 20), (1_000, 1 << 20), (1_000, 15_000)][seed as usize % 3];
    let mut host = Host::new(IdempotencyLimits { keys_max, bytes_max, ..LIMITS });
    let mut clients: Vec<Client> = (0..3).map(|id| Client::new(id, &host)).collect();
    // Every message stays here, so it can arrive at any time and any number of times.
    let mut network: Vec<(usize, String, u64, Request)> = Vec::new();
    let mut counts = [0; 4];
    for _ in 0..150 {
        host.now_ms += if rng.u8(..40) == 0 { rng.u64(90..120) } else { rng.u64(..5) };
        match rng.u8(..100) {
            0 => {
                host.sessions.index += 1;
                host.sessions.since = host.sessions.index;
                host.table = IdempotencyTable::restore_backup(host.table.records(), true).unwrap();
                clients.iter_mut().for_each(|client| client.active_ms = None);
            }
            1 => {
                host.sessions.cluster += 1;
                clients.iter_mut().for_each(|client| client.active_ms = None);
            }
            2..20 => host.load_snapshot(),
            _ => {}
        }
        let id = rng.usize(..clients.len());
        let client = &mut clients[id];
        let limit = client.waiting.first().unwrap_or(&client.next) + IN_FLIGHT_MAX;
        let end = limit.min(client.next + rng.u64(1..6));
        client.waiting.extend(std::mem::replace(&mut client.next, end)..end);
        let before = network.len();
        network
            .extend(client.waiting.iter().map(|number| (id, client.session.clone(), *number, client.command(*number))));
        let mut arrived: Vec<usize> = (before..network.len()).filter(|_| rng.u8(..5) > 0).collect();
        for oldest in [0, network.len().saturating_sub(20), before] {
            arrived.insert(rng.usize(..=arrived.len()), rng.usize(oldest..network.len()));
        }
        let commands: Vec<Request> = arrived.iter().map(|at| network[*at].3.clone()).collect();
        let replies = host.apply(&commands);
        for (at, reply) in arrived.into_iter().zip(replies) {
            let (id, session, number, Request { path, .. }) = &network[at];
            let client = &mut clients[*id];
            let is_awaited = client.session == *session && client.waiting.contains(number);
            match &reply {
                CommandReply::Failed(Failure::SessionExpired) => {
                    counts[2] += 1;
                    if is_awaited {
                        let is_live = client.active_ms.is_some_and(|then| host.now_ms - then <= LIMITS.window_ms);
                        assert!(!is_live, "seed {seed}: the session of {path} ended early");
                        *client = Client::new(*id, &host);
                    }
                }
                CommandReply::Failed(failure @ (Failure::KeysFull | Failure::BatchBudget)) => {
                    counts[3] += usize::from(*failure == Failure::KeysFull);
                    // A later duplicate in the same batch may have found space.
                    let is_repeated = commands.iter().filter(|other| other.path == *path).count() > 1;
                    assert!(is_repeated || !host.executed.contains_key(path), "seed {seed}: {path} was applied");
                }
                reply => {
                    counts[usize::from(matches!(reply, CommandReply::Replayed(_)))] += 1;
                    assert_eq!(Some(&describe(reply)), host.executed.get(path), "seed {seed}: {path}");
                    if client.session == *session {
                        assert!(client.active_ms.replace(host.now_ms).is_some(), "seed {seed}: {path} after a restore");
                        // Some responses are lost.
                        client.waiting.retain(|other| other != number || rng.u8(..5) == 0);
                    }
                }
            }
        }
        // A run stays until all of it is acknowledged.
        assert!(host.table.keys() <= host.table.sessions() * (1 + 2 * IN_FLIGHT_MAX), "seed {seed}");
        let keys_max = host.limits.keys_max + host.table.sessions();
        assert!(host.table.usage.iter().all(|usage| usage.keys <= keys_max), "seed {seed}");
    }
    finish(&mut host, &mut clients, &mut rng, seed);
    host.now_ms += LIMITS.window_ms + 1;
    host.table.evict_expired(host.now_ms, &LIMITS, 0);
    assert_eq!((host.table.keys(), host.table.bytes()), (0, 0));
    assert!(host.table.records().len() <= 1, "seed {seed}: more than the floor is left");
    counts
}

/// Liveness: the clients retry what they wait for, in any order. The lowest command of a client can be rejected only if
/// its session holds no responses, so that no session ever waits for itself, and all commands complete.
fn finish(host: &mut Host, clients: &mut [Client], rng: &mut fastrand::Rng, seed: u64) {
    for _ in 0..200 {
        host.now_ms += 5;
        for (id, client) in clients.iter_mut().enumerate() {
            let mut numbers = Vec::from_iter(client.waiting.iter().copied());
            rng.shuffle(&mut numbers);
            for number in numbers {
                match host.apply(&[client.command(number)]).remove(0) {
                    CommandReply::Failed(Failure::SessionExpired) => {
                        // The commands that have never run move to a new session.
                        let mut waiting = client.waiting.clone();
                        waiting.retain(|number| !host.executed.contains_key(&client.command(*number).path));
                        *client = Client { waiting, ..Client::new(id, host) };
                        break;
                    }
                    CommandReply::Failed(Failure::KeysFull) if client.waiting.first() == Some(&number) => {
                        let key = session::SessionKey::parse(format!("{}.0.0", client.session).as_bytes()).unwrap();
                        let session_records =
                            host.table.records().iter().filter(|entry| entry.key().starts_with(&key.session()));
                        assert!(session_records.count() <= 1, "seed {seed}: {} waits for itself", client.session);
                    }
                    CommandReply::Failed(Failure::KeysFull | Failure::BatchBudget) => {}
                    _ => _ = client.waiting.remove(&number),
                }
            }
        }
        // Whether a command exceeds the batch's budget depends on the index.
        host.sessions.index += rng.u64(..2);
    }
    assert!(clients.iter().all(|client| client.waiting.is_empty()), "seed {seed}: a command never completes");
}

#[test]
fn a_command_in_a_session_is_executed_at_most_once_and_completes() {
    let counts: Vec<[usize; 4]> = (0..30).map(simulate).collect();
    for kind in 0..4 {
        assert!(counts.iter().map(|counts| counts[kind]).sum::<usize>() > 100, "outcome {kind} is too rare");
    }
}

#[test]
fn a_session_belongs_to_its_caller() {
    let mut host = Host::new(LIMITS);
    assert_eq!(host.send("a", "rlseq.c1.5.1.0.0", "/0"), "executed");
    for other in ["", "b"] {
        assert_eq!(host.send(other, "rlseq.c1.5.1.0.0", "/0"), "SessionExpired");
        let replies = host.apply(&[command("a", "rlseq.c1.5.1.0.0", "/0"), command(other, "rlseq.c1.5.1.9.9", "/9")]);
        assert!(matches!(replies[1], CommandReply::Failed(Failure::SessionExpired)));
    }
    assert_eq!(host.send("a", "rlseq.c1.5.1.0.0", "/0"), "replayed", "the others have acknowledged nothing");
    assert_eq!(host.send("a", "rlseq.c1.5.1.0.0", "/another"), "KeyUnverifiable");
    assert_eq!(host.send("a", "rlseq.c1.999.1.0.0", "/future"), "SessionExpired");
}

#[test]
fn a_node_finds_a_sessions_response_without_logging_the_retry() {
    let mut host = Host::new(LIMITS);
    host.apply(&[command("a", "rlseq.c1.5.1.3.3", "/login")]);
    let recorded = |key: &str, now_ms| {
        let bytes = Batch { commands: vec![command("a", key, "/login")] }.to_bytes();
        let reply = host.table.recorded(&Batch::access(&bytes).unwrap().commands[0], now_ms, &LIMITS, host.rules());
        reply.as_ref().map(describe)
    };
    let expired = Some(describe(&CommandReply::Failed(Failure::SessionExpired)));
    assert_eq!(recorded("rlseq.c1.5.1.3.3", 1_100), Some(describe(&response_to("/login"))));
    assert_eq!(recorded("rlseq.c1.5.1.4.3", 1_100), None);
    assert_eq!([recorded("rlseq.c1.5.1.2.2", 1_100), recorded("rlseq.c1.5.1.3.3", 1_101)], [expired.clone(), expired]);
    assert!(host.table.records().iter().all(|entry| memchr::memmem::find(entry.value(), b"/login").is_none()));
}

#[test]
fn anonymous_callers_fill_only_their_own_share() {
    let limits = [IdempotencyLimits { keys_max: 3, ..LIMITS }, IdempotencyLimits { bytes_max: 30_000, ..LIMITS }];
    for mut host in limits.map(Host::new) {
        assert_eq!(host.send("", "key", "/0/large"), "executed");
        assert_eq!(host.send("", "rlseq.c1.5.1.0.0", "/1/large"), "executed");
        host.load_snapshot();
        for key in ["other", "rlseq.c1.5.1.1.0", "rlseq.c1.5.2.0.0"] {
            assert_eq!(host.send("", key, "/2"), "KeysFull", "{key}");
        }
        assert_eq!(host.send("a", "other", "/3"), "executed");
        assert_eq!(host.send("a", "rlseq.c1.5.3.0.0", "/4"), "executed");
        assert_eq!(host.send("", "rlseq.c1.5.1.1.1", "/2"), "executed", "the acknowledgement frees space");
        assert_eq!(IdempotencyTable::restore_backup(host.table.records(), true).unwrap().anonymous().keys, 1);
    }
}

#[test]
fn a_late_command_runs_although_its_session_has_filled_the_table() {
    let mut host = Host::new(IdempotencyLimits { keys_max: 3, ..LIMITS });
    let mut send = |number: u8, acknowledged: u8| {
        host.send("a", &format!("rlseq.c1.5.1.{number}.{acknowledged}"), &format!("/{number}"))
    };
    assert_eq!([4, 5, 6].map(|number| send(number, 0)), ["executed", "executed", "KeysFull"]);
    assert_eq!([1, 0, 1].map(|number| send(number, 0)), ["KeysFull", "executed", "KeysFull"]);
    assert_eq!([send(1, 1), send(3, 3), send(6, 3), send(6, 6)], ["executed", "executed", "KeysFull", "executed"]);
}

#[test]
fn late_commands_exceed_the_size_limit_by_a_bounded_amount() {
    let mut host = Host::new(IdempotencyLimits { bytes_max: 700, ..LIMITS });
    let mut send = |id: u8, number: u8, kind: &str| {
        host.send("a", &format!("rlseq.c1.5.{id}.{number}.0"), &format!("/{id}/{number}/{kind}"))
    };
    assert_eq!([send(1, 1, "plain"), send(2, 1, "plain"), send(3, 1, "plain"), send(4, 1, "huge")], ["executed"; 4]);
    assert_eq!([send(4, 0, "plain"), send(3, 0, "huge"), send(2, 0, "plain")], ["executed", "executed", "KeysFull"]);
}

#[test]
fn a_session_that_never_acknowledges_blocks_others_for_one_window() {
    for limits in [IdempotencyLimits { keys_max: 3, ..LIMITS }, IdempotencyLimits { bytes_max: 30_000, ..LIMITS }] {
        let mut host = Host::new(limits);
        // Command 0 never arrives.
        let send = |host: &mut Host, n: u8| host.send("a", &format!("rlseq.c1.5.1.{n}.0"), &format!("/{n}/large"));
        assert_eq!([1, 2].map(|number| send(&mut host, number)), ["executed"; 2]);
        host.now_ms += 60;
        assert_eq!(send(&mut host, 2), "replayed", "which keeps the session open");
        for _ in 0..10 {
            host.now_ms += 10;
            assert_eq!([send(&mut host, 3), host.send("b", "key", "/other")], ["KeysFull"; 2]);
            host.load_snapshot();
        }
        host.now_ms += 1;
        assert_eq!([send(&mut host, 3), host.send("b", "key", "/other")], ["SessionExpired", "executed"]);
    }
}

#[test]
fn a_backup_with_sessions_is_invalid_in_a_cluster_without_them() {
    let mut host = Host::new(LIMITS);
    host.send("a", "key", "/0");
    let mut records = host.table.records().clone();
    records.insert(Entry::new(b"\0key", host.table.records().get(b"key").unwrap().value()));
    assert!(IdempotencyTable::restore_backup(&records, false).is_err());
    assert_eq!(IdempotencyTable::restore_backup(&records, true).unwrap().keys(), 1);
    host.send("a", "rlseq.c1.5.1.0.0", "/1");
    assert!(IdempotencyTable::restore_backup(host.table.records(), false).is_err());
}

#[test]
fn a_backups_unexpired_keys_must_be_within_the_limits() {
    let mut host = Host::new(IdempotencyLimits { keys_max: 100, ..LIMITS });
    host.apply(&Vec::from_iter((0..99).map(|n| command("a", &format!("a{n}"), &format!("/a{n}")))));
    host.send("", "anonymous", "/large");
    let fit = |now_ms, keys_max, bytes_max| {
        host.table.clone().fit_backup(now_ms, &IdempotencyLimits { keys_max, bytes_max, ..LIMITS })
    };
    assert_eq!([fit(1_100, 99, 21_000), fit(1_101, 1, 1)], [Ok(()), Ok(())]);
    assert!(fit(1_100, 98, 21_000).unwrap_err().contains("raise idempotency_keys_max"));
    assert!(fit(1_100, 99, 20_000).unwrap_err().contains("raise idempotency_bytes_max"));
}

#[test]
fn session_records_have_their_golden_bytes_and_damage_is_detected() {
    let mut host = Host::new(LIMITS);
    host.send("", "rlseq.c1.4.1.0.0", "/expires");
    host.now_ms += 101;
    let in_session = |(number, path): (u8, &str)| command("ci", &format!("rlseq.c1.9.ab.{number}.7"), path);
    host.apply(&[(7, "/plain"), (8, "/trap"), (10, "/login")].map(in_session));
    host.send("", "key", "/anonymous");
    let records = host.table.records();
    let line = |entry: Entry<'_>| format!("{}: {}", entry.key().escape_ascii(), entry.value().escape_ascii());
    assert_golden("client-sessions", records.iter().map(line));
    for entry in records.iter() {
        assert!(needs_level_4(&[entry].into_iter().collect()));
        let is_run = Record::of(entry.value()).kind == kind::RUN;
        for length in (0..entry.value().len()).filter(|_| is_run) {
            let mut damaged = records.clone();
            damaged.insert(Entry::new(entry.key(), &entry.value()[..length]));
            assert!(IdempotencyTable::restore(damaged).is_err(), "{length}");
        }
    }
}

#[test]
fn default_limits_follow_the_quota() {
    let of = |quota| IdempotencyLimits::for_quota(quota);
    assert_eq!([of(0), of(1 << 30), of(u64::MAX)], [IdempotencyLimits::default(); 3]);
    assert_eq!(of(64 << 20), IdempotencyLimits { window_ms: 600_000, keys_max: 62_500, bytes_max: 16 << 20 });
    assert_eq!(of(1), IdempotencyLimits { window_ms: 600_000, keys_max: 3_906, bytes_max: 1 << 20 });
}
