//! The file that a snapshot is. That etcds start from it was tried by hand; here is what is in it.

use std::time::Duration;

use raftlet_machine::guest::KeyRange;
use sha2::{Digest, Sha256};

use super::*;
use crate::hash::add;

const PATH: &str = "/etcdserverpb.Maintenance/Snapshot";
const HASH_BYTES: usize = 32;

/// The next answer for who is at this place, and where it goes on.
fn next(host: &mut Host, query: &str) -> Result<(Vec<u8>, String), String> {
    let reply = host.send(Request::new(Method::Get, &format!("{PATH}?{query}")).with_header(AGAIN, ""));
    if reply.status >= 400 {
        return Err(String::from_utf8(reply.body).unwrap());
    }
    let query = header(&reply, FOLLOW).unwrap().to_owned();
    let mut stream = Stream::new(PATH);
    let messages: Vec<pb::SnapshotResponse> = stream.received(&reply);
    Ok((messages.into_iter().flat_map(|message| message.blob).collect(), query))
}

fn begin(host: &mut Host) -> String {
    let reply = host.send(request(PATH, &pb::Empty {}));
    header(&reply, FOLLOW).expect("it goes on").to_owned()
}

fn resume(host: &mut Host, mut query: String) -> Result<Vec<u8>, String> {
    let mut file = Vec::new();
    while !query.is_empty() {
        let (part, next_query) = next(host, &query)?;
        file.extend(part);
        query = next_query;
    }
    let hash = file.split_off(file.len() - HASH_BYTES);
    assert_eq!(hash, Sha256::digest(&file).as_slice());
    Ok(file)
}

pub(super) fn snapshot(host: &mut Host) -> Vec<u8> {
    let query = begin(host);
    resume(host, query).unwrap()
}

/// Reads what bbolt finds from a page on.
fn walk(file: &[u8], page: u64, each: &mut impl FnMut(&[u8], &[u8])) {
    let page = &file[page as usize * 4096..];
    let count = u16::from_le_bytes(page[10..12].try_into().unwrap());
    for head in (0..usize::from(count)).map(|at| &page[16 + at * 16..]) {
        let number = |at: usize| u32::from_le_bytes(head[at..at + 4].try_into().unwrap()) as usize;
        if page[8] == 1 {
            walk(file, u64::from_le_bytes(head[8..16].try_into().unwrap()), each);
        } else {
            let (key, value) = head[number(4)..].split_at(number(8));
            each(key, &value[..number(12)]);
        }
    }
}

pub(super) fn bucket(file: &[u8], name: &str) -> Vec<(Vec<u8>, Vec<u8>)> {
    let root = |bytes: &[u8]| u64::from_le_bytes(bytes[..8].try_into().unwrap());
    let (mut entries, mut pages) = (Vec::new(), Vec::new());
    walk(file, root(&file[32..]), &mut |key, value| pages.extend((key == name.as_bytes()).then(|| root(value))));
    // One without entries has no page.
    if pages[0] > 0 {
        walk(file, pages[0], &mut |key, value| entries.push((key.to_vec(), value.to_vec())));
    }
    assert!(entries.is_sorted_by(|a, b| a.0 < b.0));
    entries
}

fn compact(host: &mut Host, revision: i64) {
    let compact = pb::CompactionRequest { revision, physical: false };
    let _: pb::PlainResponse = call(host, "/etcdserverpb.KV/Compact", &compact).unwrap();
}

pub(super) fn delete(host: &mut Host, key: &str, range_end: &str) {
    let delete = pb::DeleteRangeRequest { key: key.into(), range_end: range_end.into(), prev_kv: false };
    let _: pb::DeleteRangeResponse = call(host, "/etcdserverpb.KV/DeleteRange", &delete).unwrap();
}

/// With small values and one of many pages, and more than one answer goes through.
#[test]
fn a_snapshot_has_each_change() {
    let mut host = Host::default();
    put(&mut host, "large", &"x".repeat(3 << 18), 0);
    for number in 0..12_000 {
        put(&mut host, &(number % 5_000).to_string(), &"y".repeat(number % 700), 0);
    }
    delete(&mut host, "1", "2");
    let file = snapshot(&mut host);
    let changes = bucket(&file, "key");
    assert_eq!(changes.len() as u64, host.store().count(&KeyRange::prefix(b"h")));
    let large = pb::KeyValue::decode(&*changes[0].1).unwrap();
    assert_eq!((large.key, large.value.len(), large.version, large.mod_revision), (b"large".into(), 3 << 18, 1, 2));
    assert!(changes.iter().any(|(revision_key, _)| revision_key.len() == 18 && revision_key.ends_with(b"t")));
    assert_eq!(bucket(&file, "lease"), []);
    let bytes = changes.iter().flat_map(|(revision_key, change)| [revision_key, change]);
    assert_eq!(hash(&mut host, 0), bytes.fold(add(0, b"key"), |crc, bytes| add(crc, bytes)));
}

/// Else it would bring a key back: the file has its value already, and its deletion would be gone.
#[test]
fn compactions_wait_for_a_snapshot() {
    let mut host = Host::default();
    put(&mut host, "gone", "x", 0);
    for _ in 0..20_000 {
        put(&mut host, "a", "x", 0);
    }
    delete(&mut host, "gone", "");
    let revision = put(&mut host, "a", "x", 0);
    let begun = begin(&mut host);
    let (_, counted) = next(&mut host, &begun).unwrap();
    compact(&mut host, revision);
    host.advance(Duration::from_secs(30));
    let file = resume(&mut host, counted.clone()).unwrap();
    assert_eq!(bucket(&file, "key").len(), 20_003);
    host.advance(Duration::from_millis(1));
    assert_eq!(versions(&host), 1, "they continue as soon as it has ended");
    assert!(resume(&mut host, counted).unwrap_err().contains("took too long"));
}

fn versions(host: &Host) -> u64 {
    host.store().count(&KeyRange::prefix(b"h"))
}

#[test]
fn compactions_wait_for_all_snapshots_but_not_forever() {
    let mut host = Host::default();
    let revision = (0..5).map(|_| put(&mut host, "a", "x", 0)).max().unwrap();
    let (first, _abandoned) = (begin(&mut host), begin(&mut host));
    compact(&mut host, revision);
    host.advance(Duration::from_secs(10));
    resume(&mut host, first).unwrap();
    host.advance(Duration::from_secs(40));
    assert_eq!(versions(&host), 5);
    // One that begins now doesn't delay them further.
    begin(&mut host);
    host.advance(Duration::from_secs(11));
    assert_eq!(versions(&host), 1);
}

#[test]
fn a_snapshot_does_not_continue_across_a_restore() {
    let mut host = Host::default();
    put(&mut host, "a", "x", 0);
    let backup = host.backup();
    let begun = begin(&mut host);
    host.restore(&backup);
    assert!(resume(&mut host, begun).unwrap_err().contains("was restored"));
}

#[test]
fn clients_cannot_supply_snapshot_cursor() {
    let mut host = Host::default();
    let query = begin(&mut host);
    assert_eq!(host.send(Request::new(Method::Get, &format!("{PATH}?{query}"))).status, 400);
    for query in ["", "state=", "state=AAAA", "state=%"] {
        assert!(next(&mut host, query).is_err(), "{query}");
    }
}

fn hash(host: &mut Host, revision: i64) -> u32 {
    let path = "/etcdserverpb.Maintenance/HashKV";
    let first = request(path, &pb::HashKvRequest { revision });
    let mut reply = host.send(first.clone());
    while reply.status == 204 {
        let query = header(&reply, FOLLOW).unwrap().to_owned();
        reply = host.send(Request { query, ..first.clone() });
    }
    read::<pb::HashKvResponse>(&reply).unwrap().hash
}

/// The numbers are those of etcd 3.7 after the same calls.
#[test]
fn hash_kv_matches_etcd() {
    let mut host = Host::default();
    for (key, value) in [("a", "1"), ("b", "2"), ("b", "3"), ("a", ""), ("b", "4"), ("c", "5")] {
        if value.is_empty() {
            delete(&mut host, key, "");
        } else {
            put(&mut host, key, value, 0);
        }
    }
    assert_eq!([0, 5].map(|revision| hash(&mut host, revision)), [1_514_914_572, 779_753_362]);
    compact(&mut host, 5);
    for _ in 0..2 {
        assert_eq!([0, 6].map(|revision| hash(&mut host, revision)), [2_681_761_124, 3_335_202_341]);
        host.advance(Duration::from_secs(6));
    }
}
