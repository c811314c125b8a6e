//! Storage of scheduled requests. They live in the module's store, in a reserved range after all of the module's own
//! keys. They are therefore rolled back with their command, and included in snapshots and digests, like any other data.

use raftlet_machine::Request;
use raftlet_machine::sql::wire::BLOCK_BYTES;
use serde::{Deserialize, Serialize};

use crate::{CommandStore, Feature, KeyRange, Order, ReadStore};

/// Keys at or above this one are reserved for the host.
pub const RESERVED: [u8; 8] = [0xff; 8];
/// A key prefix: [`RESERVED`], and one byte for the kind of record.
type Kind = [u8; 9];
/// Followed by a [`Place`] (time and number, 8 bytes each, big-endian). The value is a [`ScheduledRequest`].
const DUE: Kind = kind(1);
/// Followed by a request's name. The value is its [`Place`].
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
    pub later: ScheduledRequest,
    /// The reason, shown to operators.
    pub why: String,
}

/// A request's position in the schedule: its due time, in milliseconds since the Unix epoch, and its sequence number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Place {
    pub time_ms: u64,
    pub number: u64,
}

impl Place {
    fn key(self, kind: Kind) -> Vec<u8> {
        [&kind[..], &self.time_ms.to_be_bytes(), &self.number.to_be_bytes()].concat()
    }

    fn of(bytes: &[u8]) -> Option<Place> {
        let (time_ms, number) = bytes.split_at_checked(8)?;
        let read = |bytes: &[u8]| Some(u64::from_be_bytes(bytes.try_into().ok()?));
        Some(Place { time_ms: read(time_ms)?, number: read(number)? })
    }
}

impl ScheduledRequest {
    pub fn new(name: String, request: Request) -> ScheduledRequest {
        ScheduledRequest { name, batch: raftlet_machine::Batch { commands: vec![request] }.to_bytes() }
    }

    pub fn request(&self) -> Request {
        let batch = raftlet_machine::Batch::access(&self.batch).expect("only `new` makes one");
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

fn named(name: &str) -> Vec<u8> {
    [&NAMES[..], name.as_bytes()].concat()
}

/// Schedules a request, replacing any with the same name.
pub fn put(store: &mut dyn CommandStore, time_ms: u64, later: &ScheduledRequest) {
    delete(store, &later.name);
    let place = new_place(store, time_ms);
    put_at(store, place, later);
}

/// Stores a request that has failed elsewhere, unless it is there already.
pub fn put_failed(store: &mut dyn CommandStore, time_ms: u64, failed: &Failed) {
    let [start, end] = [0, u64::MAX].map(|number| Place { time_ms, number }.key(FAILED));
    let range = KeyRange { start: Some(&start), end: Some(&end), order: Order::Ascending };
    if !store.scan(range).any(|(_, other)| decode::<Failed>(other).later == failed.later) {
        let place = new_place(store, time_ms);
        fail(store, place, failed);
    }
}

fn new_place(store: &mut dyn CommandStore, time_ms: u64) -> Place {
    let number = store.get(&NEXT).map_or(0, |next| u64::from_be_bytes(next.try_into().expect("8 bytes")));
    store.set(&NEXT, &(number + 1).to_be_bytes());
    Place { time_ms, number }
}

/// Whether a request with this name is scheduled.
pub fn contains(store: &dyn CommandStore, name: &str) -> bool {
    store.get(&named(name)).is_some()
}

/// Schedules a request at an exact position, for example to put it back where it was.
pub fn put_at(store: &mut dyn CommandStore, place: Place, later: &ScheduledRequest) {
    store.set(&place.key(DUE), &encode(later));
    store.set(&named(&later.name), &encode(&place));
}

/// Cancels a request. Returns true if it existed.
pub fn delete(store: &mut dyn CommandStore, name: &str) -> bool {
    let name = named(name);
    let Some(place) = store.get(&name).map(decode::<Place>) else { return false };
    store.delete(&place.key(DUE));
    store.delete(&name)
}

fn scan<'a, S: ReadStore + ?Sized>(store: &'a S, kind: &'a Kind) -> impl Iterator<Item = (Place, &'a [u8])> + 'a {
    let range = KeyRange { start: Some(kind), end: None, order: Order::Ascending };
    let entries = store.scan(range).take_while(move |(key, _)| key.starts_with(kind));
    entries.filter_map(|(key, value)| Some((Place::of(&key[kind.len()..])?, value)))
}

/// Whether all records in the reserved range are well-formed. Used to validate a backup.
pub fn is_sound<S: ReadStore + ?Sized>(store: &S, level: u32) -> bool {
    fn read<T: for<'a> Deserialize<'a>>(bytes: &[u8]) -> Option<T> {
        postcard::from_bytes(bytes).ok()
    }
    let is_request = |later: ScheduledRequest| {
        let batch = raftlet_machine::Batch::access(&later.batch).ok()?;
        let [request] = batch.commands.as_slice() else { return None };
        let request = request.to_request();
        (!request.method.is_query() && request.path.starts_with('/')).then_some(())
    };
    let range = KeyRange { start: Some(&RESERVED), end: None, order: Order::Ascending };
    store.scan(range).all(|(key, value)| {
        let Some((kind, rest)) = key.split_first_chunk::<9>() else { return false };
        let is_right = match *kind {
            DUE => Place::of(rest).and_then(|_| read(value)).and_then(is_request),
            FAILED => Place::of(rest).and_then(|_| read(value)).and_then(|failed: Failed| is_request(failed.later)),
            NAMES => read::<Place>(value).map(drop),
            NEXT => (rest.is_empty() && value.len() == 8).then_some(()),
            MAINTENANCE => (rest.is_empty() && Feature::Maintenance.is_enabled_at(level)).then_some(()),
            TRACKING => Feature::Maintenance.is_enabled_at(level).then_some(()),
            DATABASE => {
                (rest.len() == 4 && value.len() == BLOCK_BYTES && Feature::Sql.is_enabled_at(level)).then_some(())
            }
            _ => None,
        };
        is_right.is_some()
    })
}

/// The position of the earliest request.
pub fn next<S: ReadStore + ?Sized>(store: &S) -> Option<Place> {
    scan(store, &DUE).next().map(|(place, _)| place)
}

/// All scheduled requests, by due time.
pub fn pending<S: ReadStore + ?Sized>(store: &S) -> impl Iterator<Item = (Place, ScheduledRequest)> + '_ {
    scan(store, &DUE).map(|(place, later)| (place, decode(later)))
}

/// All failed requests.
pub fn failed<S: ReadStore + ?Sized>(store: &S) -> impl Iterator<Item = (Place, Failed)> + '_ {
    scan(store, &FAILED).map(|(place, failed)| (place, decode(failed)))
}

/// Removes and returns up to `count` requests that are due.
pub fn take(store: &mut dyn CommandStore, now_ms: u64, count: usize) -> Vec<(Place, ScheduledRequest)> {
    let due: Vec<_> = pending(&*store).take_while(|(place, _)| place.time_ms <= now_ms).take(count).collect();
    for (place, later) in &due {
        store.delete(&place.key(DUE));
        store.delete(&named(&later.name));
    }
    due
}

/// Stores a failed request.
pub fn fail(store: &mut dyn CommandStore, place: Place, failed: &Failed) {
    store.set(&place.key(FAILED), &encode(failed));
}

/// Removes and returns a failed request.
pub fn take_failed(store: &mut dyn CommandStore, place: Place) -> Option<ScheduledRequest> {
    let key = place.key(FAILED);
    let failed: Failed = store.get(&key).map(decode)?;
    store.delete(&key);
    Some(failed.later)
}
