//! Decides for each command of a batch whether it runs, gets a recorded response, or is rejected. The plan is made
//! before the module runs, and is finished with the module's responses. It depends only on the batch, the idempotency
//! table and the replicated clock.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap};

use raftlet_contract::limits::{IDEMPOTENCY_KEY_BYTES_MAX, REPLIES_BYTES_MAX};
use raftlet_contract::{ArchivedBatch, ArchivedRequest, BEFORE, CALLER, IDEMPOTENCY_KEY, SCHEDULED};

use super::record::{self, Fingerprint, HEAD_BYTES, Record};
use super::session::{Session, SessionId, SessionKey, SessionRules};
use super::{IdempotencyLimits, IdempotencyTable, RecordRules, Share, Usage, sealed};
use raftlet_program::{BatchReplies, CommandReply, Failure};

/// The plan for a batch in which at least one command has an idempotency key.
pub struct Plan<'a> {
    /// Positions of the commands that are run, in order.
    run: Vec<u32>,
    /// One for each command.
    dispositions: Vec<Disposition<'a>>,
    sessions: BTreeMap<SessionId, Session<'a>>,
    replays: Replays,
    rules: RecordRules,
    batch: &'a ArchivedBatch,
}

/// Limits the total size of the responses that one batch replays. Otherwise a client could cause large copies by
/// sending many small retries.
#[derive(Default)]
struct Replays {
    bytes: u64,
}

impl Replays {
    fn is_exhausted(&self) -> bool {
        self.bytes > REPLIES_BYTES_MAX as u64
    }

    /// Replays a response, or fails if the batch has replayed too much. The failure differs from
    /// [`Failure::BatchBudget`], which tells the client that the command had no effect.
    fn of(&mut self, reply: CommandReply) -> CommandReply {
        self.bytes += match &reply {
            CommandReply::Module(reply) => reply.get().body.len() as u64,
            _ => 0,
        };
        if self.is_exhausted() {
            return CommandReply::Failed(Failure::ReplayBudget);
        }
        CommandReply::Replayed(Box::new(reply))
    }
}

enum Disposition<'a> {
    /// The command runs. It has no key, or its session records the response.
    Run,
    /// The command has a new key. It runs, and its response is recorded.
    RunAndRecord { key: &'a [u8], fingerprint: Fingerprint, share: Share },
    /// The command doesn't run, and gets this response.
    Respond(CommandReply),
    /// The command doesn't run, because it is a retry of the command at this position in the same batch.
    DuplicateOf(usize),
}

/// The keys that planning has seen so far in this batch.
#[derive(Default)]
struct PlanState<'a> {
    first: HashMap<&'a [u8], (usize, Fingerprint)>,
    /// Caches lookups, so that each response is copied out of its record only once.
    known: HashMap<&'a [u8], (Fingerprint, CommandReply)>,
    replays: Replays,
    sessions: BTreeMap<SessionId, Session<'a>>,
    /// A lower bound on what the new records will use, by [`Share`].
    usage: [Usage; 2],
    rules: RecordRules,
}

impl IdempotencyTable {
    /// Evicts expired keys and plans a batch. Returns None if no command has a key, in which case all of them run.
    pub fn plan<'a>(
        &mut self,
        batch: &'a ArchivedBatch,
        now_ms: u64,
        limits: &IdempotencyLimits,
        rules: RecordRules,
    ) -> Option<Plan<'a>> {
        self.evict_expired(now_ms, limits, batch.commands.len());
        batch.commands.iter().find_map(key_of)?;
        let mut new = PlanState { rules, ..PlanState::default() };
        let (mut run, mut dispositions) = (Vec::new(), Vec::with_capacity(batch.commands.len()));
        for (position, command) in batch.commands.iter().enumerate() {
            let disposition = match key_of(command) {
                None => Disposition::Run,
                Some(key) => match session_key(key, rules) {
                    Some(key) => self.disposition_in_session(key, command, position, &mut new, now_ms, limits),
                    None => self.disposition(key, command, position, &mut new, now_ms, limits),
                },
            };
            if matches!(disposition, Disposition::Run | Disposition::RunAndRecord { .. }) {
                run.push(position as u32);
            }
            dispositions.push(disposition);
        }
        Some(Plan { run, dispositions, sessions: new.sessions, replays: new.replays, rules, batch })
    }

    /// The response that [`IdempotencyTable::plan`] would give this command, if its key is known. Changes nothing.
    pub fn recorded(
        &self,
        command: &ArchivedRequest,
        now_ms: u64,
        limits: &IdempotencyLimits,
        rules: RecordRules,
    ) -> Option<CommandReply> {
        let key = key_of(command)?;
        if let Some((key, sessions)) = session_key(key, rules) {
            let session = self.session(&key, caller(command, rules), now_ms, limits);
            let Some(mut session) =
                session.filter(|session| key.is_valid(sessions) && !session.is_acknowledged(key.sequence))
            else {
                return Some(CommandReply::Failed(Failure::SessionExpired));
            };
            let record = self.response(&mut session, key.sequence)?;
            let first = first_response(&record, &fingerprint(command, rules.has_host_headers), rules);
            return Some(first.map_or_else(CommandReply::Failed, |reply| CommandReply::Replayed(Box::new(reply))));
        }
        let record = self.record(key).filter(|record| !limits.is_expired(record.time_ms, now_ms))?;
        Some(match record.reply(rules.key.as_ref()) {
            unverifiable @ CommandReply::Failed(Failure::KeyUnverifiable) => unverifiable,
            reply if record.fingerprint == fingerprint(command, rules.has_host_headers) => {
                CommandReply::Replayed(Box::new(reply))
            }
            _ => CommandReply::Failed(Failure::KeyReused),
        })
    }

    fn disposition<'a>(
        &mut self,
        key: &'a [u8],
        command: &ArchivedRequest,
        position: usize,
        new: &mut PlanState<'a>,
        now_ms: u64,
        limits: &IdempotencyLimits,
    ) -> Disposition<'a> {
        let reject = |failure| Disposition::Respond(CommandReply::Failed(failure));
        let fingerprint = fingerprint(command, new.rules.has_host_headers);
        if let Some((first, known)) = new.first.get(key) {
            return if *known == fingerprint { Disposition::DuplicateOf(*first) } else { reject(Failure::KeyReused) };
        }
        if !new.known.contains_key(key)
            && let Some(found) = self.look_up(key, now_ms, limits, new.rules)
        {
            new.known.insert(key, found);
        }
        if let Some((known, reply)) = new.known.get(key) {
            if matches!(reply, CommandReply::Failed(Failure::KeyUnverifiable)) {
                return reject(Failure::KeyUnverifiable);
            }
            let same = *known == fingerprint;
            return if same { Disposition::Respond(new.replays.of(reply.clone())) } else { reject(Failure::KeyReused) };
        }
        let (_, share) = caller(command, new.rules);
        let needed = Usage { keys: 1, bytes: (key.len() + HEAD_BYTES) as u64 };
        if !self.reserve(share, needed, &mut new.usage, limits) {
            return reject(Failure::KeysFull);
        }
        new.first.insert(key, (position, fingerprint));
        Disposition::RunAndRecord { key, fingerprint, share }
    }

    fn disposition_in_session<'a>(
        &mut self,
        (key, sessions): (SessionKey, SessionRules),
        command: &'a ArchivedRequest,
        position: usize,
        new: &mut PlanState<'a>,
        now_ms: u64,
        limits: &IdempotencyLimits,
    ) -> Disposition<'a> {
        let reject = |failure| Disposition::Respond(CommandReply::Failed(failure));
        let (name, share) = caller(command, new.rules);
        let session = match new.sessions.entry(key.session()) {
            _ if !key.is_valid(sessions) => None,
            Entry::Occupied(known) => Some(known.into_mut()).filter(|session| session.caller == name),
            Entry::Vacant(free) => self.session(&key, (name, share), now_ms, limits).map(|found| free.insert(found)),
        };
        let Some(session) = session else { return reject(Failure::SessionExpired) };
        // First, so that a client can free space in a full table.
        self.acknowledge(session, &key);
        if session.is_acknowledged(key.sequence) {
            return reject(Failure::SessionExpired);
        }
        let fingerprint = fingerprint(command, new.rules.has_host_headers);
        if let Some((first, known)) = session.new.get(&key.sequence) {
            return if *known == fingerprint {
                Disposition::DuplicateOf(*first)
            } else {
                reject(Failure::KeyUnverifiable)
            };
        }
        if let Some(record) = self.response(session, key.sequence) {
            session.active_ms = now_ms;
            if new.replays.is_exhausted() {
                return reject(Failure::ReplayBudget);
            }
            let first = first_response(&record, &fingerprint, new.rules);
            // A response is copied for each retry, so all of it counts, even if it can't be decrypted.
            new.replays.bytes += record.payload.len() as u64;
            return first.map_or_else(reject, |reply| Disposition::Respond(CommandReply::Replayed(Box::new(reply))));
        }
        let mut needed = Usage { keys: 1, bytes: HEAD_BYTES as u64 };
        if !session.is_open {
            needed += Usage { keys: 1, bytes: session.bytes() };
        }
        // The client can't acknowledge later responses before this command has one. If they have filled the table, it
        // would wait forever.
        let limits = if session.is_blocked_by(key.sequence) { limits.for_blocking_command() } else { *limits };
        if !self.reserve(session.share, needed, &mut new.usage, &limits) {
            return reject(Failure::KeysFull);
        }
        session.is_open = true;
        session.active_ms = now_ms;
        session.new.insert(key.sequence, (position, fingerprint));
        Disposition::Run
    }

    /// Adds `needed` to what the batch has `reserved`, unless the share is full. Unexpired keys and sessions are never
    /// evicted to free space, because their commands may still be retried.
    fn reserve(&self, share: Share, needed: Usage, reserved: &mut [Usage; 2], limits: &IdempotencyLimits) -> bool {
        let mut used = self.usage[share as usize];
        used += reserved[share as usize];
        let fits = used.keys + needed.keys <= limits.keys_max && used.bytes < limits.bytes_max;
        if fits {
            reserved[share as usize] += needed;
        }
        fits
    }
}

impl Plan<'_> {
    /// The positions of the commands that are to be run. May be empty.
    pub fn run(&self) -> &[u32] {
        &self.run
    }

    /// Takes the responses to the commands that ran, records those with a key, and returns one response per command of
    /// the batch. `first_command` is the number of the batch's first command.
    ///
    /// # Panics
    /// If there isn't one response for each position in [`Plan::run`].
    pub fn finish(
        mut self,
        ran: BatchReplies,
        idempotency: &mut IdempotencyTable,
        now_ms: u64,
        first_command: u64,
    ) -> BatchReplies {
        assert_eq!(ran.len(), self.run.len(), "every command that is run is answered");
        // If all commands ran, return the module's archive unchanged.
        let all = self.run.len() == self.dispositions.len();
        let archived = if all && matches!(ran, BatchReplies::Whole(_)) { Some(ran.clone()) } else { None };
        let mut ran = ran.into_each().into_iter();
        let mut next = || ran.next().expect("there is one for each");
        let seal_with = |position: usize, reply: &CommandReply| {
            self.rules.key.as_ref().filter(|_| is_sensitive(&self.batch.commands[position], reply))
        };
        let mut replies: Vec<CommandReply> = Vec::with_capacity(self.dispositions.len());
        for (position, disposition) in self.dispositions.into_iter().enumerate() {
            let reply = match disposition {
                Disposition::Run => next(),
                Disposition::RunAndRecord { key, fingerprint, share } => {
                    let (reply, number) = (next(), first_command + position as u64);
                    if let Some(new) = record::encode(now_ms, number, &fingerprint, &reply, seal_with(position, &reply))
                    {
                        idempotency.insert(key, &record::in_share(new, share));
                    }
                    reply
                }
                Disposition::Respond(reply) => reply,
                // If nothing was recorded, the first command had no effect, and both get the same failure.
                Disposition::DuplicateOf(first) if record::is_recorded(&replies[first]) => {
                    self.replays.of(replies[first].clone())
                }
                Disposition::DuplicateOf(first) => replies[first].clone(),
            };
            replies.push(reply);
        }
        for session in self.sessions.values() {
            idempotency.store_session(session, &replies, |position| seal_with(position, &replies[position]));
        }
        archived.unwrap_or(BatchReplies::Each(replies))
    }
}

/// A command with a hook is most often a login, and its response may have a credential of any form.
fn is_sensitive(command: &ArchivedRequest, reply: &CommandReply) -> bool {
    let CommandReply::Module(reply) = reply else { return false };
    command.headers.iter().any(|header| header.name == BEFORE) || sealed::is_sensitive(reply.get())
}

/// Whether the key is one that the client listener accepts. All replicas ignore any other value.
pub(super) fn is_key(key: &[u8]) -> bool {
    (1..=IDEMPOTENCY_KEY_BYTES_MAX).contains(&key.len()) && key.iter().all(u8::is_ascii_graphic)
}

fn key_of(command: &ArchivedRequest) -> Option<&[u8]> {
    let header = command.headers.iter().find(|header| header.name == IDEMPOTENCY_KEY)?;
    Some(header.value.as_slice()).filter(|key| is_key(key))
}

fn session_key(key: &[u8], rules: RecordRules) -> Option<(SessionKey, SessionRules)> {
    let sessions = rules.sessions?;
    Some((SessionKey::parse(key)?, sessions))
}

/// The caller's name, which is empty if it is anonymous, and its share. A user with a login session is anonymous here,
/// because anybody may be able to register.
fn caller(command: &ArchivedRequest, rules: RecordRules) -> (&[u8], Share) {
    let header = |name: &str| command.headers.iter().find(|header| header.name == name);
    match header(CALLER) {
        Some(caller) => (&caller.value, Share::Main),
        None if rules.has_shares && header(SCHEDULED).is_none() => (&[], Share::Anonymous),
        None => (&[], Share::Main),
    }
}

/// The response for a retry in a session. A retry that differs is never rejected, because the first attempt was applied.
fn first_response(record: &Record<'_>, fingerprint: &Fingerprint, rules: RecordRules) -> Result<CommandReply, Failure> {
    match (record.fingerprint == *fingerprint).then(|| record.reply(rules.key.as_ref())) {
        None | Some(CommandReply::Failed(Failure::KeyUnverifiable)) => Err(Failure::KeyUnverifiable),
        Some(reply) => Ok(reply),
    }
}

/// Hashes the whole request except its idempotency key. Each part is length-prefixed, so different requests never
/// produce the same input.
fn fingerprint(command: &ArchivedRequest, has_host_headers: bool) -> Fingerprint {
    let mut hasher = blake3::Hasher::new();
    let mut part = |bytes: &[u8]| {
        hasher.update(&(bytes.len() as u64).to_le_bytes());
        hasher.update(bytes);
    };
    part(&[command.method as u8]);
    part(command.path.as_bytes());
    // A pre-replication hook may produce different output on each retry, so hash what identifies the original request.
    if let Some(original) = command.headers.iter().find(|header| has_host_headers && header.name == BEFORE) {
        part(&original.value);
        let hash = hasher.finalize();
        return hash.as_bytes()[..16].try_into().expect("a hash has 32 bytes");
    }
    part(command.query.as_bytes());
    part(&command.body);
    for header in command.headers.iter().filter(|header| header.name != IDEMPOTENCY_KEY) {
        part(header.name.as_bytes());
        part(&header.value);
    }
    let hash = hasher.finalize();
    hash.as_bytes()[..16].try_into().expect("a hash has 32 bytes")
}
