//! Compares the idempotency table with a simple model, and checks the validation of a snapshot's records.

use std::collections::HashMap;

use proptest::prelude::*;
use raftlet_contract::{Batch, Header, IDEMPOTENCY_KEY, Method, Replies, Reply, Request};

use super::*;
use raftlet_entry::testing::{assert_golden, case};
use raftlet_program::{BatchReplies, Failure, ModuleReply};

const LIMITS: IdempotencyLimits = IdempotencyLimits { window_ms: 100, keys_max: 90, bytes_max: 9_000 };
const RULES: RecordRules =
    RecordRules { has_host_headers: true, key: Some(Secret([1; 32])), has_shares: false, sessions: None };

/// One command: its key, which of several requests it is, and its result if it runs.
#[derive(Debug, Clone)]
struct Command {
    key: Option<u8>,
    variant: u8,
    result: Outcome,
}

#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    Body(usize),
    Trap,
    Budget,
}

#[derive(Debug, Clone)]
struct Step {
    elapsed_ms: u64,
    commands: Vec<Command>,
    restore: bool,
}

/// The response that the model predicts.
#[derive(Debug, Clone, PartialEq)]
enum Predicted {
    Ran(u64, Outcome),
    Replayed(u64, Outcome),
    Reused,
    Full,
}

struct ModelRecord {
    time_ms: u64,
    number: u64,
    variant: u8,
    result: Outcome,
}

#[derive(Default)]
struct Model {
    recorded: HashMap<u8, ModelRecord>,
    number: u64,
}

impl Model {
    fn bytes(&self) -> u64 {
        self.recorded.iter().map(|(key, recorded)| bytes_of(*key, recorded.number, &recorded.result)).sum()
    }

    fn evict(&mut self, now_ms: u64, count_max: usize) {
        let mut expired: Vec<_> = self
            .recorded
            .iter()
            .filter(|(_, k)| now_ms - k.time_ms > LIMITS.window_ms)
            .map(|(key, k)| (k.number, *key))
            .collect();
        expired.sort_unstable();
        for (_, key) in expired.iter().take(count_max) {
            self.recorded.remove(key);
        }
    }

    fn batch(&mut self, now_ms: u64, commands: &[Command]) -> Vec<Predicted> {
        self.evict(now_ms, 64 + 2 * commands.len());
        let mut replies: Vec<Predicted> = Vec::new();
        let mut new: HashMap<u8, (usize, u8)> = HashMap::new();
        let mut new_bytes = 0;
        for (at, command) in commands.iter().enumerate() {
            let number = self.number + at as u64;
            let run = Predicted::Ran(number, command.result.clone());
            let Some(key) = command.key else {
                replies.push(run);
                continue;
            };
            if self.recorded.get(&key).is_some_and(|k| now_ms - k.time_ms > LIMITS.window_ms) {
                self.recorded.remove(&key);
            }
            let predicted = if let Some((first, variant)) = new.get(&key) {
                match &replies[*first] {
                    _ if *variant != command.variant => Predicted::Reused,
                    Predicted::Ran(number, result) if *result != Outcome::Budget => {
                        Predicted::Replayed(*number, result.clone())
                    }
                    first => first.clone(),
                }
            } else if let Some(recorded) = self.recorded.get(&key) {
                if recorded.variant == command.variant {
                    Predicted::Replayed(recorded.number, recorded.result.clone())
                } else {
                    Predicted::Reused
                }
            } else if self.recorded.len() + new.len() >= LIMITS.keys_max as usize
                || self.bytes() + new_bytes >= LIMITS.bytes_max
            {
                Predicted::Full
            } else {
                new.insert(key, (at, command.variant));
                new_bytes += name(key).len() as u64 + 34;
                run
            };
            replies.push(predicted);
        }
        for (key, (at, variant)) in new {
            let result = commands[at].result.clone();
            if result != Outcome::Budget {
                self.recorded
                    .insert(key, ModelRecord { time_ms: now_ms, number: self.number + at as u64, variant, result });
            }
        }
        self.number += commands.len() as u64;
        replies
    }
}

impl IdempotencyTable {
    /// Some keys with their replies, for the tests of whatever keeps or moves them.
    pub fn sample(keys: u8) -> IdempotencyTable {
        let mut idempotency = IdempotencyTable::default();
        for key in 0..keys {
            let number = u64::from(key);
            let reply = reply_of(number, &Outcome::Body(usize::from(key)));
            let record = record::encode(1_000 + number, number, &[key; 16], &reply, None).unwrap();
            idempotency.insert(name(key).as_bytes(), &record);
        }
        idempotency
    }
}

#[test]
fn records_match_golden_bytes() {
    let failures = [
        Failure::Trap("wasm trap: unreachable".into()),
        Failure::OutOfFuel,
        Failure::OutOfMemory,
        Failure::InvalidReply("no status".into()),
    ];
    let failures = failures.into_iter().map(CommandReply::Failed);
    let replies = failures.chain([reply_of(7, &Outcome::Body(3))]).map(|reply| (1_700_000_000_123, 9, [5; 16], reply));
    let line = |recorded| {
        let write = |(time_ms, number, fingerprint, reply): &_| {
            record::encode(*time_ms, *number, fingerprint, reply, None).unwrap()
        };
        case("record", &recorded, write, |bytes| {
            let record = Record::read(bytes).unwrap();
            record.check().unwrap();
            (record.time_ms, record.number, record.fingerprint, record.reply(None))
        })
    };
    assert_golden("idempotency-keys", replies.map(line));
}

fn name(key: u8) -> String {
    format!("key-{key}")
}

fn reply_of(number: u64, result: &Outcome) -> CommandReply {
    match result {
        Outcome::Body(len) => {
            let headers = vec![Header { name: "etag".into(), value: format!("\"{number}\"").into() }];
            let reply = Reply { status: 201, content_type: "text/plain".into(), headers, body: vec![b'x'; *len] };
            let other = Reply { status: 500, content_type: String::new(), headers: vec![], body: vec![0; 1000] };
            // In an archive with others, as the module's are.
            CommandReply::Module(ModuleReply::new(Replies { replies: vec![other, reply] }.to_bytes().into(), 1))
        }
        Outcome::Trap => CommandReply::Failed(Failure::Trap(format!("command {number}"))),
        Outcome::Budget => CommandReply::Failed(Failure::BatchBudget),
    }
}

/// What a record of this reply takes, with its key.
fn bytes_of(key: u8, number: u64, result: &Outcome) -> u64 {
    let reply = match reply_of(number, result) {
        CommandReply::Module(reply) => {
            let reply = rkyv::deserialize::<Reply, rkyv::rancor::Error>(reply.get()).unwrap();
            Replies { replies: vec![reply] }.to_bytes().len()
        }
        CommandReply::Failed(Failure::Trap(text)) => text.len(),
        other => panic!("{other:?} isn't kept"),
    };
    (name(key).len() + 34 + reply) as u64
}

fn archived(commands: &[Command]) -> Vec<u8> {
    let request = |command: &Command| Request {
        method: Method::Put,
        path: format!("/{}", command.variant),
        query: String::new(),
        headers: (command.key.iter())
            .map(|key| Header { name: IDEMPOTENCY_KEY.into(), value: name(*key).into() })
            .collect(),
        body: vec![],
    };
    Batch { commands: commands.iter().map(request).collect() }.to_bytes()
}

/// Everything that a client can see of it.
fn describe(reply: &CommandReply) -> String {
    match reply {
        CommandReply::Module(reply) => {
            let reply = rkyv::deserialize::<Reply, rkyv::rancor::Error>(reply.get()).unwrap();
            format!("{reply:?}")
        }
        CommandReply::Failed(failure) => format!("{failure:?}"),
        CommandReply::Replayed(first) => format!("again {}", describe(first)),
    }
}

fn expected(predicted: &Predicted) -> String {
    match predicted {
        Predicted::Ran(number, result) => describe(&reply_of(*number, result)),
        Predicted::Replayed(number, result) => format!("again {}", describe(&reply_of(*number, result))),
        Predicted::Reused => format!("{:?}", Failure::KeyReused),
        Predicted::Full => format!("{:?}", Failure::KeysFull),
    }
}

fn apply(idempotency: &mut IdempotencyTable, number: u64, now_ms: u64, commands: &[Command]) -> Vec<String> {
    let bytes = archived(commands);
    let batch = Batch::access(&bytes).unwrap();
    let run_one = |at: usize| reply_of(number + at as u64, &commands[at].result);
    let replies = match idempotency.plan(batch, now_ms, &LIMITS, RULES) {
        None => (0..commands.len()).map(run_one).collect(),
        Some(plan) => {
            let ran = plan.run().iter().map(|at| run_one(*at as usize)).collect();
            plan.finish(BatchReplies::Each(ran), idempotency, now_ms, number).into_each()
        }
    };
    replies.iter().map(describe).collect()
}

fn command() -> impl Strategy<Value = Command> {
    let result = prop_oneof![
        8 => (0_usize..200).prop_map(Outcome::Body),
        1 => Just(Outcome::Trap),
        1 => Just(Outcome::Budget),
    ];
    let variant = prop_oneof![9 => Just(0_u8), 1 => Just(1)];
    (prop::option::weighted(0.8, any::<u8>()), variant, result).prop_map(|(key, variant, result)| Command {
        key,
        variant,
        result,
    })
}

fn step() -> impl Strategy<Value = Step> {
    let elapsed_ms = prop_oneof![6 => 0_u64..20, 1 => 90_u64..120, 1 => 200_u64..300];
    (elapsed_ms, prop::collection::vec(command(), 0..60), any::<bool>())
        .prop_map(|(elapsed_ms, commands, restore)| Step { elapsed_ms, commands, restore })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn idempotency_table_matches_model(steps in prop::collection::vec(step(), 1..30)) {
        let (mut idempotency, mut model) = (IdempotencyTable::default(), Model { number: 1, ..Model::default() });
        let mut now_ms = 1_000;
        for Step { elapsed_ms, commands, restore } in steps {
            now_ms += elapsed_ms;
            let replies = apply(&mut idempotency, model.number, now_ms, &commands);
            let predicted: Vec<String> = model.batch(now_ms, &commands).iter().map(expected).collect();
            prop_assert_eq!(replies, predicted);
            prop_assert_eq!((idempotency.keys(), idempotency.bytes()), (model.recorded.len() as u64, model.bytes()));
            prop_assert_eq!(idempotency.by_age.len(), idempotency.keys());
            if restore {
                let records: Map = idempotency.records().iter().collect();
                let restored = IdempotencyTable::restore(records).unwrap();
                prop_assert!(restored.by_age.iter().eq(idempotency.by_age.iter()));
                prop_assert_eq!((restored.keys(), restored.bytes()), (idempotency.keys(), idempotency.bytes()));
                idempotency = restored;
            }
        }
    }

    #[test]
    fn arbitrary_records_are_restored_or_rejected_without_panic(
        key in prop::collection::vec(any::<u8>(), 0..4),
        good in any::<bool>(),
        at in any::<prop::sample::Index>(),
        flip in 0_u8..,
        cut in prop::option::of(any::<prop::sample::Index>()),
    ) {
        let mut record = record::encode(5, 9, &[1; 16], &reply_of(9, &Outcome::Body(20)), None).unwrap();
        let at = at.index(record.len());
        record[at] ^= flip;
        if let Some(cut) = cut {
            record.truncate(cut.index(record.len()));
        }
        let key = if good { b"key".to_vec() } else { key };
        let records: Map = [Entry::new(&key, &record)].into_iter().collect();
        if let Ok(mut restored) = IdempotencyTable::restore(records) {
            // Whatever it is, it can be asked for.
            if let Some((_, reply)) = restored.look_up(&key, 0, &LIMITS, RULES) {
                describe(&reply);
            }
        }
    }
}

fn assert_rejected(key: &[u8], record: &[u8], reason: &str) {
    let records: Map = [Entry::new(key, record)].into_iter().collect();
    let error = IdempotencyTable::restore(records).expect_err(reason);
    assert!(error.to_string().contains(reason), "{error}");
}

#[test]
fn damaged_records_are_rejected_with_reason() {
    let good = record::encode(5, 9, &[1; 16], &reply_of(9, &Outcome::Body(20)), None).unwrap();
    let changed = |at: usize, to: u8| {
        let mut record = good.clone();
        record[at] = to;
        record
    };
    assert!(IdempotencyTable::restore([Entry::new(b"k", &good)].into_iter().collect()).is_ok());
    assert_rejected(b"", &good, "not a valid key");
    assert_rejected(&[b'k'; 256], &good, "not a valid key");
    assert_rejected(b"a b", &good, "not a valid key");
    assert_rejected(b"k", &[], "0 bytes is too short");
    assert_rejected(b"k", &good[..33], "33 bytes is too short");
    assert_rejected(b"k", &good[..good.len() - 1], "not a valid archive");
    assert_rejected(b"k", &changed(0, 2), "format version 2");
    assert_rejected(b"k", &changed(1, 2), "unknown kind (2");
    assert_rejected(b"k", &changed(1, 9), "unknown kind (9");
    let text = [&changed(1, 1)[..34], b"\xff\xfe"].concat();
    assert_rejected(b"k", &text, "not UTF-8");
    let of = |replies: Vec<Reply>| [&good[..34], &Replies { replies }.to_bytes()].concat();
    let status = |status| Reply { status, content_type: String::new(), headers: vec![], body: vec![] };
    assert_rejected(b"k", &of(vec![]), "0 replies");
    assert_rejected(b"k", &of(vec![status(200), status(200)]), "2 replies");
    assert_rejected(b"k", &of(vec![status(199)]), "no HTTP status");
    let twice: Map = [Entry::new(b"k", &good), Entry::new(b"l", &good)].into_iter().collect();
    assert!(IdempotencyTable::restore(twice).expect_err("one command").to_string().contains("already has another key"));
}

#[test]
fn record_stores_only_its_own_reply() {
    let mut idempotency = IdempotencyTable::default();
    let command = Command { key: Some(1), variant: 0, result: Outcome::Body(10) };
    apply(&mut idempotency, 1, 0, &[command]);
    // The archive that it was cut out of has a thousand bytes more.
    assert!(idempotency.bytes() < 300, "{}", idempotency.bytes());
}

#[test]
fn response_with_credential_is_encrypted_with_module_key() {
    const SECRET: &str = "0f1e2d3c4b5a69788796a5b4c3d2e1f0";
    let header = |name: &str, value: &str| Header { name: name.into(), value: value.into() };
    for (request_header, response_header, body, is_sealed) in [
        ("accept", header("Set-Cookie", SECRET), String::new(), true),
        ("accept", header("cache-control", "private, No-Store"), SECRET.into(), true),
        ("accept", header("etag", "1"), format!("{{\"token\":\"rlsess_{SECRET}\"}}"), true),
        (raftlet_contract::BEFORE, header("etag", "1"), SECRET.into(), true),
        ("accept", header("cache-control", "no-cache"), SECRET.into(), false),
    ] {
        let headers = vec![header(IDEMPOTENCY_KEY, "k"), header(request_header, "1")];
        let request =
            Request { method: Method::Post, path: "/".into(), query: String::new(), headers, body: Vec::new() };
        let bytes = Batch { commands: vec![request] }.to_bytes();
        let batch = Batch::access(&bytes).unwrap();
        let reply =
            Reply { status: 200, content_type: String::new(), headers: vec![response_header], body: body.into() };
        let archive = Replies { replies: vec![reply] }.to_bytes();
        let recorded = |rules| {
            let (mut idempotency, ran) =
                (IdempotencyTable::default(), BatchReplies::from_archive(archive.clone().into()).unwrap());
            idempotency.plan(batch, 0, &LIMITS, rules).unwrap().finish(ran, &mut idempotency, 0, 1);
            IdempotencyTable::restore(idempotency.records().clone()).unwrap()
        };
        let stored = |idempotency: &IdempotencyTable| idempotency.records().get(b"k").unwrap().value().to_vec();
        let has_plaintext =
            |idempotency: &IdempotencyTable| memchr::memmem::find(&stored(idempotency), SECRET.as_bytes()).is_some();
        let mut idempotency = recorded(RULES);
        assert_eq!(
            (has_plaintext(&idempotency), needs_level_4(idempotency.records())),
            (!is_sealed, is_sealed),
            "{request_header}"
        );
        assert_eq!(stored(&idempotency), stored(&recorded(RULES)), "all replicas store the same bytes");
        assert!(
            has_plaintext(&recorded(RecordRules { key: None, ..RULES })),
            "below level 4 the bytes are those of 0.3.0"
        );
        for (key, opens) in [(RULES.key, true), (Some(Secret([2; 32])), !is_sealed)] {
            let rules = RecordRules { key, ..RULES };
            let local = idempotency.recorded(&batch.commands[0], 1, &LIMITS, rules).unwrap();
            let plan = idempotency.plan(batch, 1, &LIMITS, rules).unwrap();
            let logged = plan.finish(BatchReplies::Each(Vec::new()), &mut idempotency, 1, 2).into_each().remove(0);
            for retried in [local, logged] {
                match retried.original() {
                    CommandReply::Module(reply) => assert!(opens && reply.to_archive() == archive),
                    other => assert!(!opens && matches!(other, CommandReply::Failed(Failure::KeyUnverifiable))),
                }
            }
        }
    }
}

#[test]
fn only_failures_of_executed_commands_are_recorded() {
    let recorded = [
        Failure::Trap("a trap".into()),
        Failure::OutOfFuel,
        Failure::OutOfMemory,
        Failure::InvalidReply("two replies".into()),
    ];
    for failure in recorded {
        let reply = CommandReply::Failed(failure);
        let bytes = record::encode(1, 2, &[3; 16], &reply, None).expect("it is kept");
        let record = Record::read(&bytes).unwrap();
        record.check().unwrap();
        assert_eq!((record.time_ms, record.number, record.fingerprint), (1, 2, [3; 16]));
        assert_eq!(describe(&record.reply(None)), describe(&reply));
    }
    use Failure::{BatchBudget, KeyReused, KeysFull, NoModule, ReplayBudget, Skipped};
    for failure in [BatchBudget, ReplayBudget, NoModule, KeyReused, KeysFull, Skipped] {
        assert_eq!(record::encode(1, 2, &[3; 16], &CommandReply::Failed(failure), None), None);
    }
}

#[test]
fn oversized_replay_fails_with_replay_budget() {
    let large = || Command { key: Some(1), variant: 0, result: Outcome::Body(33 << 20) };
    let small = || Command { key: Some(2), variant: 0, result: Outcome::Body(1) };
    let batch = archived(&[small(), large(), large(), large(), small()]);
    let batch = Batch::access(&batch).unwrap();
    let mut idempotency = IdempotencyTable::default();
    // First as duplicates in one batch, then all as repetitions.
    for (number, runs, kinds) in [(1, 2, "MMRFF"), (6, 0, "RRFFF")] {
        let plan = idempotency.plan(batch, 0, &LIMITS, RULES).expect("they have keys");
        let ran = [small(), large()].iter().take(plan.run().len()).map(|c| reply_of(number, &c.result)).collect();
        assert_eq!(plan.run().len(), runs);
        let replies = plan.finish(BatchReplies::Each(ran), &mut idempotency, 0, number).into_each();
        let kind = |reply: &CommandReply| match reply {
            CommandReply::Module(_) => 'M',
            CommandReply::Replayed(_) => 'R',
            CommandReply::Failed(Failure::ReplayBudget) => 'F',
            CommandReply::Failed(other) => panic!("{other}"),
        };
        assert_eq!(replies.iter().map(kind).collect::<String>(), kinds);
        assert_eq!(idempotency.keys(), 2, "nothing was kept anew, and nothing was lost");
    }
}

#[test]
fn expired_keys_are_evicted_incrementally_and_never_replayed() {
    let limits = IdempotencyLimits { keys_max: 1_000, ..LIMITS };
    let mut idempotency = IdempotencyTable::default();
    let reply = reply_of(1, &Outcome::Trap);
    for number in 0..1_000 {
        idempotency
            .insert(format!("k{number}").as_bytes(), &record::encode(0, number, &[0; 16], &reply, None).unwrap());
    }
    idempotency.evict_expired(101, &limits, 1);
    assert_eq!(idempotency.keys(), 1_000 - 66);
    assert!(idempotency.look_up(b"k999", 101, &limits, RULES).is_none(), "its turn hasn't come, and it is expired");
    assert_eq!(idempotency.keys(), 1_000 - 67);
    assert!(idempotency.look_up(b"k998", 100, &limits, RULES).is_some());
}
