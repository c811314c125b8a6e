//! `Snapshot`: streams a database file that etcd can restore, generating it on the fly. The size is sent first, so the
//! history is traversed twice: once to count the pages and once to write them. Each response reads the current state,
//! which is safe because writes only append, and compaction waits meanwhile (`holds.rs`).

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use prost::Message;
use raftlet_machine::AGAIN;
use raftlet_machine::guest::KeyRange;
use sha2::compress256;
use sha2::digest::generic_array::GenericArray;

use crate::auth::users;
use crate::bolt::{self, PAGE_BYTES, Writer, WriterState};
use crate::call::{Call, Response};
use crate::errors::{self, Failure};
use crate::history::{Position, Version};
use crate::holds::{ENDED, Holds};
use crate::keys::View;
use crate::lease;
use crate::proto::pb;
use crate::write::Kv;

/// Versions that one answer goes through: little, because the time of a query is limited.
pub const STEP: u32 = 5_000;
pub const STEP_BYTES: u32 = 1 << 20;
const BLOB_BYTES: usize = 1 << 20;
/// The oldest etcd that looks at this.
const STORAGE_VERSION: &str = "3.6.0";
/// Compactions wait at most this long, and longer by this for each version.
const HOLD_MS: u64 = 60_000;
const HOLD_EACH_US: u64 = 200;

/// How far it is. The host brings it back with each question.
#[derive(Clone, PartialEq, Message)]
struct Snapshot {
    /// That of its hold.
    #[prost(uint64, tag = "9")]
    id: u64,
    /// `Meta::restored` when it began.
    #[prost(int64, tag = "10")]
    restored: i64,
    /// How far old history was removed when it began.
    #[prost(bytes = "vec", tag = "2")]
    removed: Vec<u8>,
    /// The next version.
    #[prost(bytes = "vec", tag = "3")]
    next: Vec<u8>,
    #[prost(message, required, tag = "4")]
    place: WriterState,
    /// All that the file has. 0: they are still counted, and the rest isn't known.
    #[prost(uint64, tag = "5")]
    pages: u64,
    #[prost(int64, tag = "6")]
    revision: i64,
    #[prost(int64, tag = "7")]
    compacted: i64,
    #[prost(fixed32, repeated, tag = "8")]
    hash: Vec<u32>,
}

impl Kv<'_> {
    /// The call `Snapshot`. The host asks for all that follows.
    pub(crate) fn snapshot(&mut self) -> Result<Response, Failure> {
        self.caller.ensure_admin()?;
        let count = self.store.count(&KeyRange::prefix(b"h"));
        let (id, restored) =
            (Holds::begin(self.ctx, self.store, HOLD_MS + count * HOLD_EACH_US / 1_000), self.meta.restored);
        let (removed, next) = (self.meta.removed.key().to_vec(), Position::default().key().to_vec());
        Ok(Response::default().follow(Snapshot { id, restored, removed, next, ..Default::default() }.query()))
    }
}

/// A compaction has gone on that had waited for the snapshot.
fn compacted_error() -> Failure {
    Failure::rule("etcdserver: the snapshot took too long and isn't whole: take another one".into())
}

/// The file's next part.
pub fn resume(view: &View, call: &Call) -> Result<Response, Failure> {
    view.caller.ensure_admin()?;
    // Only the host can ask for it, so the state is as it was written here.
    let state = call.parameter("state").filter(|_| call.request.header(AGAIN).is_some());
    let state = state.and_then(|state| Snapshot::decode(&*URL_SAFE_NO_PAD.decode(state).ok()?).ok());
    let mut snapshot = state.ok_or(errors::UNREADABLE)?;
    if Holds::load(view.ctx, view.store).last_id < snapshot.id {
        // This node hasn't come so far.
        return Ok(Response::default().follow(snapshot.query()));
    }
    if snapshot.restored != view.meta.restored {
        return Err(Failure::rule("etcdserver: the data was restored during the snapshot: take another one".into()));
    }
    if snapshot.removed != view.meta.removed.key() {
        return Err(compacted_error());
    }
    let place = std::mem::take(&mut snapshot.place);
    if snapshot.pages > 0 {
        return snapshot.write(view, Writer::new(place));
    }
    let mut writer = Writer::counting(place);
    if snapshot.add_history(view, view.meta.revision, &mut writer) {
        return snapshot.begin(view, &writer.place);
    }
    (snapshot.place, _) = writer.pause();
    Ok(Response::default().follow(snapshot.query()))
}

impl Snapshot {
    fn query(&self) -> String {
        format!("state={}", URL_SAFE_NO_PAD.encode(self.encode_to_vec()))
    }

    /// All that is small, as it is now, and how long the file will be with the history up to now.
    fn begin(self, view: &View, history: &WriterState) -> Result<Response, Failure> {
        const START: [u32; 8] =
            [0x6a09_e667, 0xbb67_ae85, 0x3c6e_f372, 0xa54f_f53a, 0x510e_527f, 0x9b05_688c, 0x1f83_d9ab, 0x5be0_cd19];
        let mut writer = Writer::new(WriterState::at_page(2));
        add_small_buckets(view, &mut writer);
        let (place, small) = writer.pause();
        // After the history, the bucket `meta` and the root have a page each.
        let pages = place.next + history.next + 2;
        let next = Position::default().key().to_vec();
        let (revision, compacted, hash) = (view.meta.revision, view.meta.compacted, START.to_vec());
        let snapshot = Snapshot { next, place, pages, revision, compacted, hash, ..self };
        snapshot.send(&[bolt::first_pages(pages), small].concat(), false)
    }

    fn write(mut self, view: &View, mut writer: Writer) -> Result<Response, Failure> {
        let is_done = self.add_history(view, self.revision, &mut writer);
        if is_done {
            if self.compacted > 0 {
                let compacted = Position { revision: self.compacted, sub: 0 };
                writer.put(b"scheduledCompactRev", &revision_key(compacted));
            }
            writer.put(b"storageVersion", STORAGE_VERSION.as_bytes());
            writer.end_bucket("meta");
            writer.end_file();
        }
        let (place, part) = writer.pause();
        if is_done && place.next != self.pages {
            return Err(compacted_error());
        }
        self.place = place;
        self.send(&part, is_done)
    }

    /// Adds the next versions up to a revision. True: the bucket is whole.
    fn add_history(&mut self, view: &View, revision: i64, writer: &mut Writer) -> bool {
        let end = Position { revision: revision + 1, sub: 0 }.key().to_vec();
        let mut range = KeyRange { start: Some(self.next.clone()), end: Some(end), descending: false };
        for entry in view.store.scan(&range, STEP, STEP_BYTES) {
            range = range.after(&entry.key);
            let (bolt_key, change) = self::entry(Position::of_key(&entry.key), Version::of(entry.value));
            writer.put(&bolt_key, &change);
        }
        let is_done = view.store.count(&range) == 0;
        self.next = range.start.unwrap_or_default();
        if is_done {
            writer.end_bucket("key");
        }
        is_done
    }

    /// The next pages, and after the last one SHA-256 of them all.
    fn send(mut self, pages: &[u8], is_last: bool) -> Result<Response, Failure> {
        let mut hash = self.hash.try_into().map_err(|_| errors::UNREADABLE)?;
        add_hash(&mut hash, pages);
        let left = (self.pages - self.place.next) * PAGE_BYTES as u64;
        let message = |(at, blob): (usize, &[u8])| pb::SnapshotResponse {
            remaining_bytes: left + (pages.len() - at * BLOB_BYTES - blob.len()) as u64,
            blob: blob.to_vec(),
            version: STORAGE_VERSION.into(),
            ..Default::default()
        };
        let mut messages: Vec<_> = pages.chunks(BLOB_BYTES).enumerate().map(message).collect();
        if is_last {
            let mut end = [0; 64];
            end[0] = 0x80;
            end[56..].copy_from_slice(&(self.pages * PAGE_BYTES as u64 * 8).to_be_bytes());
            add_hash(&mut hash, &end);
            messages.push(message((0, hash.map(u32::to_be_bytes).as_flattened())));
            return Ok(Response::several(&messages).follow("").then(format!("{ENDED}?{}", self.id)));
        }
        self.hash = hash.to_vec();
        Ok(Response::several(&messages).follow(self.query()))
    }
}

/// SHA-256 that goes on in another answer. All parts are whole blocks.
fn add_hash(hash: &mut [u32; 8], bytes: &[u8]) {
    for block in bytes.chunks_exact(64) {
        compress256(hash, &[GenericArray::clone_from_slice(block)]);
    }
}

/// A place in the history, as etcd has it.
fn revision_key(at: Position) -> Vec<u8> {
    [&at.revision.to_be_bytes()[..], b"_", &u64::from(at.sub).to_be_bytes()].concat()
}

/// A change, as etcd has it in its bucket `key`.
pub fn entry(at: Position, version: Version) -> (Vec<u8>, Vec<u8>) {
    let mut bolt_key = revision_key(at);
    let change = if version.is_deletion() {
        bolt_key.push(b't');
        pb::KeyValue { key: version.key().to_vec(), ..Default::default() }
    } else {
        version.pair()
    };
    (bolt_key, change.encode_to_vec())
}

/// Alarms, users, roles and leases.
fn add_small_buckets(view: &View, writer: &mut Writer) {
    let alarms = view.store.get(b"n").and_then(|alarms| pb::AlarmResponse::decode(&*alarms).ok()).unwrap_or_default();
    let mut alarms: Vec<_> = alarms.alarms.iter().map(Message::encode_to_vec).collect();
    alarms.sort_unstable();
    alarms.iter().for_each(|alarm| writer.put(alarm, b""));
    writer.end_bucket("alarm");
    writer.put(b"authEnabled", &[view.meta.auth.into()]);
    writer.put(b"authRevision", &users::revision(view.store).to_be_bytes());
    writer.end_bucket("auth");
    for (bucket, table) in [("authRoles", b'r'), ("authUsers", b'u')] {
        for name in users::names(view.store, table) {
            let key = [&[table], name.as_bytes()].concat();
            writer.put(name.as_bytes(), &view.store.get(&key).expect("it is listed"));
        }
        writer.end_bucket(bucket);
    }
    for (id, ttl) in lease::all(view.store) {
        writer.put(&id.to_be_bytes(), &pb::ImportLease { id, ttl }.encode_to_vec());
    }
    writer.end_bucket("lease");
}
