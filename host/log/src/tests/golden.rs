//! Golden tests that pin the log's released formats.

use std::fs;

use bytes::Bytes;
use raftlet_entry::codec::{self, log_id};
use raftlet_entry::testing::{assert_golden, case};
use raftlet_entry::{Entry, Vote};

use super::support::{entries, entry};
use crate::commit_meta::{COMMIT_META_BYTES, CommitMeta};
use crate::files::{Marker, Watermark};
use crate::group::{self, Builder};
use crate::journal::{self, Journal, Layout};
use crate::keys;
use crate::pending::Write;
use crate::record::{self, unseal};
use crate::view::Bounds;

const IDENTITY: &str = "000102030405060708090a0b0c0d0e0f";
const SEGMENT_BYTES: usize = 2 << 20;
const CHUNK_BYTES: usize = 80;

fn commit_meta() -> CommitMeta {
    let bounds = Bounds { purged: Some(log_id(1, 3)), first: 4, last: Some(log_id(2, 700)) };
    CommitMeta { sequence: 900, bounds, committed: Some(log_id(2, 600)), vote: Some(Vote::new_committed(5, 3)) }
}

fn files() -> [String; 3] {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("file");
    let file = || fs::read(&path).unwrap();
    let marker =
        Marker { format: 4, identity: IDENTITY.into(), segment_bytes: 8 << 20, chunk_bytes: 16 << 10, level: 1 };
    let write_marker = |marker: &Marker| {
        marker.write(&path).unwrap();
        file()
    };
    let read_marker = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        Marker::read(&path).unwrap().unwrap()
    };
    let marker = case("marker", &marker, write_marker, read_marker);

    // The rest of its sector is zeros.
    let write_watermark = |&(sequence, next): &(u64, u64)| {
        Watermark::create(&path, sequence, next).unwrap();
        file()[..21].to_vec()
    };
    let read_watermark = |bytes: &[u8]| {
        fs::write(&path, bytes).unwrap();
        let read = Watermark::open(&path).unwrap().unwrap();
        (read.sequence, read.next)
    };
    let watermark = case("watermark", &(900, 701), write_watermark, read_watermark);

    let changes = vec![(b"key".into(), Some(b"value".into())), (b"gone".into(), None)];
    let layout = Layout::small(SEGMENT_BYTES);
    let write_journal = |write: &Write| {
        Journal::create(&path, layout).unwrap();
        Journal::open(&path, layout, IDENTITY.as_bytes(), 899).unwrap().write(900, write).unwrap();
        // Here, too.
        let file = file();
        file[..=file.iter().rposition(|byte| *byte != 0).unwrap()].to_vec()
    };
    let read_journal = |bytes: &[u8]| {
        let mut file = bytes.to_vec();
        file.resize(layout.file_bytes(), 0);
        journal::read(&file, layout, IDENTITY.as_bytes(), 899).unwrap().remove(0).write
    };
    [marker, watermark, case("journal", &Write { changes }, write_journal, read_journal)]
}

fn values() -> [String; 4] {
    let write_commit_meta = |commit_meta: &CommitMeta| commit_meta.to_meta();
    let read_commit_meta = |bytes: &[u8]| {
        let commit_meta = unseal(keys::LAST, bytes, COMMIT_META_BYTES).unwrap();
        CommitMeta::from_bytes(commit_meta.try_into().unwrap()).unwrap()
    };

    let write_group = |entries: &Vec<Entry>| {
        let mut group = Builder::default();
        for entry in entries {
            let (head, payload) = codec::encode(entry);
            group.push(entry.log_id.index, &head, &payload);
        }
        group.finish(&commit_meta()).unwrap().1
    };
    let read_group = |value: &[u8]| {
        let group = group::open(&keys::chunk(699, 0), value, 699).unwrap();
        assert_eq!(group.commit_meta, commit_meta());
        let records = group.records().unwrap().into_iter();
        records.map(|record| codec::decode(Bytes::copy_from_slice(&value[record])).unwrap()).collect()
    };

    let write_chunks = |entry: &Entry| {
        let (head, payload) = codec::encode(entry);
        let mut chunks = Vec::new();
        record::split(entry.log_id, &head, &payload, CHUNK_BYTES, |_, value| chunks.extend_from_slice(&value));
        chunks
    };
    let read_chunks = |bytes: &[u8]| {
        let mut entry = Vec::new();
        for (at, value) in (0..).zip(bytes.chunks(CHUNK_BYTES)) {
            let (chunks, term, data) = record::open_chunk(&keys::chunk(700, at), value, 700, at).unwrap();
            assert_eq!((chunks, term), (2, 2));
            entry.extend_from_slice(data);
        }
        codec::decode(entry.into()).unwrap()
    };
    [
        format!("key: {}", keys::chunk(700, 1).escape_ascii()),
        case("stamp", &commit_meta(), write_commit_meta, read_commit_meta),
        case("group", &entries(2, 699..701, 5), write_group, read_group),
        case("pieces", &entry(2, 700, 20), write_chunks, read_chunks),
    ]
}

#[test]
fn records_have_the_released_bytes() {
    assert_golden("log", files().into_iter().chain(values()));
}
