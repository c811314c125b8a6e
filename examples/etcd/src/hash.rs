//! `HashKV`: a CRC-32C of the history in etcd's storage encoding. An etcd with the same history returns the same hash.

use raftlet_machine::guest::KeyRange;

use crate::call::{Call, Response};
use crate::errors::{self, Failure};
use crate::history::{Pointer, Position, Version};
use crate::keys::View;
use crate::proto::pb;
use crate::snapshot::{self, STEP, STEP_BYTES};

/// By the next byte of the checksum.
const TABLE: [u32; 256] = {
    const POLYNOMIAL: u32 = 0x82f6_3b78;
    let mut table = [0; 256];
    let mut at = 0;
    while at < 256 {
        let (mut rest, mut bit) = (at as u32, 0);
        while bit < 8 {
            rest = rest >> 1 ^ if rest & 1 == 1 { POLYNOMIAL } else { 0 };
            bit += 1;
        }
        table[at] = rest;
        at += 1;
    }
    table
};

/// Goes on with a checksum, which is 0 at first.
pub fn add(crc: u32, bytes: &[u8]) -> u32 {
    !bytes.iter().fold(!crc, |crc, byte| TABLE[usize::from(crc as u8 ^ byte)] ^ crc >> 8)
}

pub fn hash_kv(view: &View, call: &Call) -> Result<Response, Failure> {
    view.caller.ensure_admin()?;
    let request: pb::HashKvRequest = call.message()?;
    let (newest, compacted) = (view.meta.revision, view.meta.compacted);
    // After another compaction it begins again.
    let number = |name| call.number(name).filter(|_| call.number("compacted") == Some(compacted));
    let revision = number("revision").unwrap_or(if request.revision == 0 { newest } else { request.revision });
    if revision > newest {
        return Err(errors::FUTURE_REVISION);
    }
    if revision < compacted {
        return Err(errors::COMPACTED);
    }
    let mut hash = number("hash").map_or_else(|| add(0, b"key"), |hash| hash as u32);
    let mut next =
        Position { revision: number("next").unwrap_or_default(), sub: number("sub").unwrap_or_default() as u32 };
    let end = Position { revision: revision + 1, sub: 0 };
    let mut range = KeyRange { start: Some(next.key().to_vec()), end: Some(end.key().to_vec()), descending: false };
    for entry in view.store.scan(&range, STEP, STEP_BYTES) {
        let (at, version) = (Position::of_key(&entry.key), Version::of(entry.value));
        // As etcd has it: of the compacted history only what is still there.
        if at.revision > compacted || !version.is_deletion() && had_version(view, version.key(), at, revision) {
            let (key, value) = snapshot::entry(at, version);
            hash = add(add(hash, &key), &value);
        }
        next = Position { sub: at.sub + 1, ..at };
    }
    range.start = Some(next.key().to_vec());
    if view.store.count(&range) > 0 {
        let Position { revision: next, sub } = next;
        let state = format!("compacted={compacted}&revision={revision}&hash={hash}&next={next}&sub={sub}");
        return Ok(Response::default().follow(state));
    }
    let header = view.header();
    let response = pb::HashKvResponse { header, hash, compact_revision: compacted, hash_revision: revision }.into();
    Ok(if call.parameter("compacted").is_none() { response } else { response.follow("") })
}

/// Whether a key had this version at a revision.
fn had_version(view: &View, key: &[u8], at: Position, revision: i64) -> bool {
    let deletion = || view.store.get(&[b"t", key].concat()).map(|bytes| Pointer::read(&bytes));
    let mut last = view.newest(key).or_else(deletion).map(|pointer| pointer.at);
    while let Some(later) = last.filter(|last| last.revision > revision) {
        last = view.before(later);
    }
    last == Some(at)
}
