//! Client sessions (§6.3 of the Raft dissertation). A client numbers its commands and acknowledges their responses, so
//! the table holds only the responses that are in flight. A session's command is one whose idempotency key has the form
//! of a [`SessionKey`]; `docs/reference/http.md` describes the protocol.
//!
//! A session opens with whichever of its commands arrives first. To prevent a delayed duplicate from opening a session
//! again, its id contains `start`, a log index that was committed before the client chose the id. When a session
//! expires, the table's *floor* rises above its `start`, and no session below the floor can open.
//!
//! Sessions are stored among the idempotency records (`record.rs`), under keys that no client can send. Numbers in
//! these keys are big-endian.
//!
//! | key | record | its number | its payload |
//! |---|---|---|---|
//! | 0 | the floor | the lowest `start` that can open | |
//! | 0, start, id | a session, with the time of its last accepted command | the acknowledged number | the caller's name |
//! | 0, start, id, last sequence number | a *run*: responses from one batch, with consecutive numbers | the first sequence number | one record per response, each after its length (u32) |

use std::collections::BTreeMap;
use std::ops::Range;

use raftlet_program::{CommandReply, Secret};

use super::record::{self, Fingerprint, Record, kind};
use super::{IdempotencyLimits, IdempotencyTable, Share};

const PREFIX: &[u8] = b"rlseq.";
const FLOOR_KEY: &[u8] = &[0];
const SESSION_KEY_BYTES: usize = 17;
const RUN_KEY_BYTES: usize = SESSION_KEY_BYTES + 8;
/// A run ends at this size, which bounds the cost of finding one response in it.
const RUN_BYTES: usize = 32 << 10;

/// The key of a session's record.
pub(super) type SessionId = [u8; SESSION_KEY_BYTES];

/// The idempotency key `rlseq.CLUSTER.START.ID.SEQUENCE.ACKNOWLEDGED`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SessionKey {
    cluster: u64,
    start: u64,
    id: u64,
    pub sequence: u64,
    /// The client no longer waits for any command with a lower number.
    acknowledged: u64,
}

/// What decides whether a session can be used with a module.
#[derive(Debug, Clone, Copy)]
pub struct SessionRules {
    /// A restored cluster has a new id, and doesn't know what the sessions of the original have done.
    pub cluster: u64,
    /// The index of the entry that created or restored the module, before which the same is true of the module.
    pub since: u64,
    /// The index of the entry that is applied.
    pub index: u64,
}

/// A session while a batch is planned and finished.
pub(super) struct Session<'a> {
    id: SessionId,
    /// Empty for an anonymous caller.
    pub caller: &'a [u8],
    pub share: Share,
    acknowledged: u64,
    /// False until the table has space for the session.
    pub is_open: bool,
    /// When a command last ran or was replayed. Rejections don't count, so a session that has filled the table expires
    /// even if its client keeps retrying.
    pub active_ms: u64,
    /// Sequence numbers that are known to have no recorded response. Saves a lookup for most commands.
    unused: Range<u64>,
    /// The positions and fingerprints of the batch's commands that run, by sequence number.
    pub new: BTreeMap<u64, (usize, Fingerprint)>,
}

impl SessionKey {
    /// Returns None for any other idempotency key.
    pub fn parse(key: &[u8]) -> Option<SessionKey> {
        let mut fields = key.strip_prefix(PREFIX)?.split(|byte| *byte == b'.');
        // 16 digits can't overflow.
        let mut next = |radix: u32| {
            let digits = fields.next().filter(|digits| (1..=16).contains(&digits.len()))?;
            let add =
                |sum: u64, digit: &u8| Some(sum * u64::from(radix) + u64::from(char::from(*digit).to_digit(radix)?));
            digits.iter().try_fold(0, add)
        };
        let (cluster, start, id, sequence, acknowledged) = (next(16)?, next(10)?, next(16)?, next(10)?, next(10)?);
        fields.next().is_none().then_some(SessionKey { cluster, start, id, sequence, acknowledged })
    }

    pub fn session(&self) -> SessionId {
        let mut id = [0; SESSION_KEY_BYTES];
        id[1..9].copy_from_slice(&self.start.to_be_bytes());
        id[9..].copy_from_slice(&self.id.to_be_bytes());
        id
    }

    /// Whether the session began in this history of the module.
    pub fn is_valid(&self, rules: SessionRules) -> bool {
        self.cluster == rules.cluster && (rules.since..rules.index).contains(&self.start)
    }
}

impl Session<'_> {
    /// Whether the client has acknowledged this command, so that its response may have been dropped.
    pub fn is_acknowledged(&self, sequence: u64) -> bool {
        sequence < self.acknowledged
    }

    /// Whether only this command keeps the client from acknowledging recorded responses. Valid after
    /// [`IdempotencyTable::response`] has found none for the command.
    pub fn is_blocked_by(&self, sequence: u64) -> bool {
        sequence == self.acknowledged && self.unused.end < u64::MAX
    }

    /// The size of the session's own record.
    pub fn bytes(&self) -> u64 {
        (SESSION_KEY_BYTES + record::HEAD_BYTES + self.caller.len()) as u64
    }
}

impl IdempotencyTable {
    /// The number of open client sessions.
    pub fn sessions(&self) -> u64 {
        self.sessions
    }

    fn floor(&self) -> u64 {
        self.record(FLOOR_KEY).map_or(0, |floor| floor.number)
    }

    /// Finds the key's session, or prepares a new one. Returns None if the session has expired, may have expired, or
    /// belongs to another caller.
    pub(super) fn session<'a>(
        &self,
        key: &SessionKey,
        (caller, share): (&'a [u8], Share),
        now_ms: u64,
        limits: &IdempotencyLimits,
    ) -> Option<Session<'a>> {
        let id = key.session();
        let (acknowledged, active_ms, is_open) = match self.record(&id) {
            Some(found) if found.payload == caller && !limits.is_expired(found.time_ms, now_ms) => {
                (found.number, found.time_ms, true)
            }
            None if key.start >= self.floor() => (0, now_ms, false),
            _ => return None,
        };
        Some(Session { id, caller, share, acknowledged, is_open, active_ms, unused: 0..0, new: BTreeMap::new() })
    }

    /// Drops the runs that the key acknowledges completely.
    pub(super) fn acknowledge(&mut self, session: &mut Session<'_>, key: &SessionKey) {
        if key.acknowledged > session.acknowledged {
            session.acknowledged = key.acknowledged;
            self.remove_runs(&session.id, key.acknowledged);
        }
    }

    fn remove_runs(&mut self, id: &SessionId, below: u64) {
        let (first, end) = (run_key(id, 0), run_key(id, below));
        while let Some(run) = self.records.range(Some(&first), Some(&end)).next().map(|run| run.key().to_vec()) {
            self.remove(&run);
        }
    }

    /// The record of the command with this sequence number, if it has been applied and not acknowledged.
    pub(super) fn response(&self, session: &mut Session<'_>, sequence: u64) -> Option<Record<'_>> {
        if session.unused.contains(&sequence) {
            return None;
        }
        let next = self.records.range(Some(&run_key(&session.id, sequence)), None).next();
        let run = next.filter(|next| next.key().starts_with(&session.id)).map(|run| Record::of(run.value()));
        match run {
            Some(run) if run.number <= sequence => {
                record::split(run.payload).nth((sequence - run.number) as usize).flatten().map(Record::of)
            }
            later => {
                session.unused = sequence..later.map_or(u64::MAX, |run| run.number);
                None
            }
        }
    }

    /// Writes the session's record, and the responses to its new commands. `replies` are those of the whole batch, and
    /// `seal_with` returns the key to encrypt the response at a position with.
    pub(super) fn store_session<'k>(
        &mut self,
        session: &Session<'_>,
        replies: &[CommandReply],
        seal_with: impl Fn(usize) -> Option<&'k Secret>,
    ) {
        if !session.is_open {
            return;
        }
        let mut session_record =
            record::head(kind::SESSION, session.active_ms, session.acknowledged, &[0; 16]).to_vec();
        session_record.extend(session.caller);
        self.remove(&session.id);
        self.insert(&session.id, &record::in_share(session_record, session.share));
        let new = session.new.range(session.acknowledged..);
        let mut recorded = new.filter(|(_, (position, _))| record::is_recorded(&replies[*position])).peekable();
        while let Some((first, _)) = recorded.peek().copied() {
            let (mut run, mut next) = (record::head(kind::RUN, 0, *first, &[0; 16]).to_vec(), *first);
            while run.len() < RUN_BYTES
                && let Some((_, (position, fingerprint))) = recorded.next_if(|(sequence, _)| **sequence == next)
            {
                record::append(&mut run, fingerprint, &replies[*position], seal_with(*position));
                next += 1;
            }
            self.insert(&run_key(&session.id, next - 1), &record::in_share(run, session.share));
        }
    }

    /// Drops a session's responses, and makes sure that it never opens again.
    pub(super) fn close_session(&mut self, id: &SessionId) {
        self.remove_runs(id, u64::MAX);
        let start = u64::from_be_bytes(id[1..9].try_into().expect("8 bytes"));
        let floor = self.floor().max(start.saturating_add(1));
        self.remove(FLOOR_KEY);
        self.insert(FLOOR_KEY, &record::head(kind::FLOOR, 0, floor, &[0; 16]));
    }

    /// Validates a record for which [`is_session_record`] is true.
    pub(super) fn check_session_record(&self, key: &[u8], found: &Record<'_>) -> Result<(), String> {
        match (key.len(), found.kind) {
            (1, kind::FLOOR) | (SESSION_KEY_BYTES, kind::SESSION) => Ok(()),
            (RUN_KEY_BYTES, kind::RUN) if self.record(&key[..SESSION_KEY_BYTES]).is_some() => {
                let mut count = 0;
                for response in record::split(found.payload) {
                    Record::read(response.ok_or("a response is truncated")?)?.check()?;
                    count += 1;
                }
                let is_complete = count > 0 && found.number.checked_add(count - 1) == Some(last_sequence(key));
                if is_complete { Ok(()) } else { Err("its responses don't match its sequence numbers".into()) }
            }
            _ => Err("it is not a valid record of a client session".into()),
        }
    }
}

/// Whether the record with this key belongs to the client sessions.
pub(super) fn is_session_record(key: &[u8]) -> bool {
    key.starts_with(FLOOR_KEY)
}

/// The highest sequence number in the run with this key.
pub(super) fn last_sequence(key: &[u8]) -> u64 {
    u64::from_be_bytes(key[SESSION_KEY_BYTES..].try_into().expect("the key of a run ends with a number"))
}

fn run_key(id: &SessionId, last: u64) -> [u8; RUN_KEY_BYTES] {
    let mut key = [0; RUN_KEY_BYTES];
    key[..SESSION_KEY_BYTES].copy_from_slice(id);
    key[SESSION_KEY_BYTES..].copy_from_slice(&last.to_be_bytes());
    key
}
