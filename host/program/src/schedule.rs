//! Storage of scheduled requests. They live in the module's store, in a reserved range after all of the module's own
//! keys. They are therefore rolled back with their command, and included in snapshots and digests, like any other data.

use raftlet_contract::Request;
use raftlet_contract::sql::wire::BLOCK_BYTES;
use serde::{Deserialize, Serialize};

use crate::{CommandStore, Feature, KeyRange, Order, ReadStore};

/// Keys at or above this one are reserved for the host.
pub const RESERVED: [u8; 8] = [0xff; 8];
/// A key prefix: [`RESERVED`], and one byte for the kind of record.
type Kind = [u8; 9];
/// Followed by a [`ScheduleKey`] (time and number, 8 bytes each, big-endian). The value is a [`ScheduledRequest`].
const DUE: Kind = kind(1);
/// Followed by a request's name. The value is its [`ScheduleKey`].
const NAMES: Kind = kind(2);
/// Like `DUE`, for failed requests. The value is a [`Failed`].
const FAILED: Kind = kind(3);
/// The value is the next sequence number.
const NEXT: Kind = kind(4);
/// Not a part of the schedule: the value is the progress of the module's maintenance, from feature level 4.
pub const MAINTENANCE: Kind = kind(5);
/// Not a part of the schedule either: exists while the module's writes are tracked, from feature level 4. The same
/// prefix, followed by 0 and a key of the module, says that this key was written.
pub const TRACKING: Kind = kind(6);
/// Nor is this: followed by a number, a block of the module's database (`database.rs`).
pub const DATABASE: Kind = kind(7);

const fn kind(last: u8) -> Kind {
    [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, last]
}

/// A scheduled request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledRequest {
    pub name: String,
    /// An archived batch that contains only this request.
    batch: Vec<u8>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failed {
    pub scheduled: ScheduledRequest,
    /// The reason, shown to operators.
    pub reason: String,
}

/// A request's position in the schedule: its due time, in milliseconds since the Unix epoch, and its sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ScheduleKey {
    pub time_ms: u64,
    pub number: u64,
}

impl ScheduleKey {
    fn key(self, kind: Kind) -> Vec<u8> {
        [&kind[..], &self.time_ms.to_be_bytes(), &self.number.to_be_bytes()].concat()
    }

    fn of(bytes: &[u8]) -> Option<ScheduleKey> {
        let (time_ms, number) = bytes.split_at_checked(8)?;
        let read = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.try_into().ok()?));
        Some(ScheduleKey { time_ms: read(time_ms)?, number: read(number)? })
    }
}

impl ScheduledRequest {
    pub fn new(name: String, request: Request) -> ScheduledRequest {
        ScheduledRequest { name, batch: raftlet_contract::Batch { commands: vec![request] }.to_bytes() }
    }

    pub fn request(&self) -> Request {
        let batch = raftlet_contract::Batch::access(&self.batch).expect("only `new` makes one");
        batch.commands[0].to_request()
    }

    pub fn bytes(&self) -> usize {
        self.name.len() + self.batch.len()
    }
}

fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_allocvec(value).expect("text and bytes can be encoded")
}

fn decode<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> T {
    postcard::from_bytes(bytes).expect("only this file writes after the module's keys")
}

fn name_key(name: &str) -> Vec<u8> {
    [&NAMES[..], name.as_bytes()].concat()
}

/// Schedules a request, replacing any with the same name.
pub fn put(store: &mut dyn CommandStore, time_ms: u64, scheduled: &ScheduledRequest) {
    delete(store, &scheduled.name);
    let schedule_key = next_schedule_key(store, time_ms);
    put_at(store, schedule_key, scheduled);
}

/// Stores a request that has failed elsewhere, unless it is there already.
pub fn put_failed(store: &mut dyn CommandStore, time_ms: u64, failed: &Failed) {
    let [start, end] = [0, u64::MAX].map(|number| ScheduleKey { time_ms, number }.key(FAILED));
    let range = KeyRange { start: Some(&start), end: Some(&end), order: Order::Ascending };
    if !store.scan(range).any(|(_, other)| decode::<Failed>(other).scheduled == failed.scheduled) {
        let schedule_key = next_schedule_key(store, time_ms);
        fail(store, schedule_key, failed);
    }
}

fn next_schedule_key(store: &mut dyn CommandStore, time_ms: u64) -> ScheduleKey {
    let number = store.get(&NEXT).map_or(0, |next| u64::from_be_bytes(next.try_into().expect("8 bytes")));
    store.set(&NEXT, &(number + 1).to_be_bytes());
    ScheduleKey { time_ms, number }
}

/// Whether a request with this name is scheduled.
pub fn contains(store: &dyn CommandStore, name: &str) -> bool {
    store.get(&name_key(name)).is_some()
}

/// Schedules a request at an exact position, for example to put it back where it was.
pub fn put_at(store: &mut dyn CommandStore, schedule_key: ScheduleKey, scheduled: &ScheduledRequest) {
    store.set(&schedule_key.key(DUE), &encode(scheduled));
    store.set(&name_key(&scheduled.name), &encode(&schedule_key));
}

/// Cancels a request. Returns true if it existed.
pub fn delete(store: &mut dyn CommandStore, name: &str) -> bool {
    let name = name_key(name);
    let Some(schedule_key) = store.get(&name).map(decode::<ScheduleKey>) else { return false };
    store.delete(&schedule_key.key(DUE));
    store.delete(&name)
}

fn scan<'a, S: ReadStore + ?Sized>(store: &'a S, kind: &'a Kind) -> impl Iterator<Item = (ScheduleKey, &'a [u8])> + 'a {
    let range = KeyRange { start: Some(kind), end: None, order: Order::Ascending };
    let entries = store.scan(range).take_while(move |(key, _)| key.starts_with(kind));
    entries.filter_map(|(key, value)| Some((ScheduleKey::of(&key[kind.len()..])?, value)))
}

/// Whether all records in the reserved range are well-formed. Used to validate a backup.
pub fn is_valid<S: ReadStore + ?Sized>(store: &S, level: u32) -> bool {
    fn read<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
        postcard::from_bytes(bytes).ok()
    }
    let is_request = |scheduled: ScheduledRequest| {
        let batch = raftlet_contract::Batch::access(&scheduled.batch).ok()?;
        let [request] = batch.commands.as_slice() else { return None };
        let request = request.to_request();
        (!request.method.is_query() && request.path.starts_with('/')).then_some(())
    };
    let range = KeyRange { start: Some(&RESERVED), end: None, order: Order::Ascending };
    store.scan(range).all(|(key, value)| {
        let Some((kind, rest)) = key.split_first_chunk::<9>() else { return false };
        let checked = match *kind {
            DUE => ScheduleKey::of(rest).and_then(|_| read(value)).and_then(is_request),
            FAILED => {
                ScheduleKey::of(rest).and_then(|_| read(value)).and_then(|failed: Failed| is_request(failed.scheduled))
            }
            NAMES => read::<ScheduleKey>(value).map(drop),
            NEXT => (rest.is_empty() && value.len() == 8).then_some(()),
            MAINTENANCE => (rest.is_empty() && Feature::Maintenance.is_enabled_at(level)).then_some(()),
            TRACKING => Feature::Maintenance.is_enabled_at(level).then_some(()),
            DATABASE => {
                (rest.len() == 4 && value.len() == BLOCK_BYTES && Feature::Sql.is_enabled_at(level)).then_some(())
            }
            _ => None,
        };
        checked.is_some()
    })
}

/// The position of the earliest request.
pub fn next<S: ReadStore + ?Sized>(store: &S) -> Option<ScheduleKey> {
    scan(store, &DUE).next().map(|(schedule_key, _)| schedule_key)
}

/// All scheduled requests, by due time.
pub fn pending<S: ReadStore + ?Sized>(store: &S) -> impl Iterator<Item = (ScheduleKey, ScheduledRequest)> + '_ {
    scan(store, &DUE).map(|(schedule_key, scheduled)| (schedule_key, decode(scheduled)))
}

/// All failed requests.
pub fn failed<S: ReadStore + ?Sized>(store: &S) -> impl Iterator<Item = (ScheduleKey, Failed)> + '_ {
    scan(store, &FAILED).map(|(schedule_key, failed)| (schedule_key, decode(failed)))
}

/// The pending or failed request that follows a cursor, which is empty at first. Returns the next cursor too, and the error of a
/// failed request.
pub fn after<S: ReadStore + ?Sized>(
    store: &S,
    cursor: &[u8],
) -> Option<(Vec<u8>, ScheduleKey, ScheduledRequest, Option<String>)> {
    [DUE.min(FAILED), DUE.max(FAILED)].iter().find_map(|kind| {
        let (key, value) =
            store.scan(KeyRange { start: Some(cursor.max(kind)), end: None, order: Order::Ascending }).next()?;
        let (cursor, schedule_key) = ([key, &[0]].concat(), ScheduleKey::of(key.strip_prefix(kind)?)?);
        if *kind == DUE {
            return Some((cursor, schedule_key, decode(value), None));
        }
        let Failed { scheduled, reason } = decode(value);
        Some((cursor, schedule_key, scheduled, Some(reason)))
    })
}

/// Removes and returns up to `count` requests that are due. It stops once they have `bytes_max`.
pub fn take(
    store: &mut dyn CommandStore,
    now_ms: u64,
    count: usize,
    bytes_max: usize,
) -> Vec<(ScheduleKey, ScheduledRequest)> {
    let mut bytes = 0;
    let fits = |(schedule_key, scheduled): &(ScheduleKey, ScheduledRequest)| {
        let has_room = bytes < bytes_max;
        bytes += scheduled.bytes();
        has_room && schedule_key.time_ms <= now_ms
    };
    let due: Vec<_> = pending(&*store).take_while(fits).take(count).collect();
    for (schedule_key, scheduled) in &due {
        store.delete(&schedule_key.key(DUE));
        store.delete(&name_key(&scheduled.name));
    }
    due
}

/// Stores a failed request.
pub fn fail(store: &mut dyn CommandStore, schedule_key: ScheduleKey, failed: &Failed) {
    store.set(&schedule_key.key(FAILED), &encode(failed));
}

/// Removes and returns a failed request.
pub fn take_failed(store: &mut dyn CommandStore, schedule_key: ScheduleKey) -> Option<ScheduledRequest> {
    let key = schedule_key.key(FAILED);
    let failed: Failed = store.get(&key).map(decode)?;
    store.delete(&key);
    Some(failed.scheduled)
}
