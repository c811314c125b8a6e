//! What is read back from a journal, whole, torn and damaged.

use super::*;

const ID: &[u8] = b"this log";
const SEGMENT: usize = 2 << 20;

fn one(byte: u8, bytes: usize) -> Write {
    Write { changes: vec![([byte].as_slice().into(), Some(vec![byte; bytes].into())), (b"gone".into(), None)] }
}

struct Case {
    path: std::path::PathBuf,
    journal: Journal,
    _dir: tempfile::TempDir,
}

fn case() -> Case {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("journal");
    Journal::create(&path, Layout::small(SEGMENT)).unwrap();
    Case { journal: Journal::open(&path, Layout::small(SEGMENT), ID, 10).unwrap(), path, _dir: dir }
}

impl Case {
    /// Writes commits of 1,000 bytes, which take three sectors.
    fn write(&mut self, sequences: std::ops::Range<u64>) {
        for sequence in sequences {
            let write = one(sequence as u8, 1000);
            assert!(matches!(self.journal.write(sequence, &write).unwrap(), Written::Journaled { .. }));
        }
    }

    fn file(&self) -> Vec<u8> {
        std::fs::read(&self.path).unwrap()
    }
}

fn sequences(file: &[u8], sled_sequence: u64) -> Result<Vec<u64>, String> {
    let records = read(file, Layout::small(SEGMENT), ID, sled_sequence).map_err(|damage| damage.to_string())?;
    for record in &records {
        assert_eq!(record.write, one(record.sequence as u8, 1000));
    }
    Ok(records.iter().map(|record| record.sequence).collect())
}

#[test]
fn read_returns_only_commits_missing_from_sled() {
    let mut case = case();
    assert_eq!(sequences(&case.file(), 10), Ok(vec![]));
    case.write(11..15);
    assert_eq!(sequences(&case.file(), 10), Ok(vec![11, 12, 13, 14]));
    assert_eq!(sequences(&case.file(), 12), Ok(vec![13, 14]));
    assert_eq!(sequences(&case.file(), 99), Ok(vec![]));
    assert_eq!(read(&case.file(), Layout::small(SEGMENT), b"another log", 10), Ok(vec![]));
}

#[test]
fn halves_alternate_and_report_required_sync() {
    let mut case = case();
    // 10 of 1,536 bytes fit into a half.
    case.write(11..21);
    assert_eq!(case.journal.required_sync(&one(0, 1000)), Some(10), "nothing new is in the other half");
    assert_eq!(case.journal.write(21, &one(21, 1000)).unwrap(), Written::Journaled { filled: Some(20) });
    case.write(22..31);
    assert_eq!(sequences(&case.file(), 10).unwrap().len(), 20);
    assert_eq!(case.journal.required_sync(&one(0, 1000)), Some(20));
    case.write(31..33);
    assert_eq!(sequences(&case.file(), 20), Ok((21..33).collect()));
    let missing = sequences(&case.file(), 15).unwrap_err();
    assert!(missing.contains("commit 16"), "{missing}");
}

#[test]
fn commits_bypassing_journal_leave_no_gap() {
    let mut case = case();
    case.write(11..13);
    // 13 only goes to sled, unsynced: 14 doesn't rest on it.
    case.write(14..15);
    assert_eq!(sequences(&case.file(), 10), Ok(vec![11, 12, 14]));
    assert_eq!(case.journal.write(15, &one(15, 9000)).unwrap(), Written::TooLarge);
    case.write(16..17);
    assert_eq!(sequences(&case.file(), 15), Ok(vec![16]));
    let missing = sequences(&case.file(), 14).unwrap_err();
    assert!(missing.contains("commit 15"), "sled was synced for it: {missing}");
}

#[test]
fn only_newest_record_may_be_torn() {
    let mut case = case();
    case.write(11..14);
    let file = case.file();
    for byte in 0..1536 {
        let mut torn = file.clone();
        torn[2 * 1536 + byte] ^= 0x40;
        // The padding is nobody's.
        let left = if byte < 32 + 8 + 1000 + 7 { vec![11, 12] } else { vec![11, 12, 13] };
        assert_eq!(sequences(&torn, 10), Ok(left), "byte {byte}");
    }
    for byte in 0..2 * 1536 {
        let mut corrupted = file.clone();
        corrupted[byte] ^= 0x40;
        match sequences(&corrupted, 10) {
            Ok(all) => assert_eq!(all, [11, 12, 13], "byte {byte} is padding"),
            Err(damage) => assert!(damage.contains("commit"), "{damage}"),
        }
    }
}

/// Two power cuts, each of which tears the first sectors of the newest record from the others.
#[test]
fn torn_record_is_erased_on_reopen() {
    let mut case = case();
    case.write(11..14);
    let torn = |path: &Path, at: u64| {
        let file = OpenOptions::new().write(true).open(path).unwrap();
        file.write_all_at(&[0; 600], at + 512).unwrap();
    };
    torn(&case.path, 2 * 1536);
    assert_eq!(sequences(&case.file(), 10), Ok(vec![11, 12]));
    case.journal = Journal::open(&case.path, Layout::small(SEGMENT), ID, 12).unwrap();
    case.write(14..15);
    torn(&case.path, 0);
    assert_eq!(sequences(&case.file(), 12), Ok(vec![]));
}

#[test]
fn damaged_last_record_of_older_half_is_reported_missing() {
    let mut case = case();
    case.write(11..23);
    let mut file = case.file();
    file[9 * 1536 + 40] ^= 1;
    let missing = sequences(&file, 10).unwrap_err();
    assert!(missing.contains("commit 20"), "{missing}");
}

#[test]
fn overwritten_half_hides_old_records() {
    let mut case = case();
    case.write(11..35);
    assert_eq!(sequences(&case.file(), 20), Ok((21..35).collect()));
    case.journal = Journal::open(&case.path, Layout::small(SEGMENT), ID, 34).unwrap();
    case.write(35..36);
    assert_eq!(sequences(&case.file(), 34), Ok(vec![35]));
}

/// A power failure can damage any block that is being written.
#[test]
fn a_large_journal_keeps_all_earlier_records_whichever_block_of_a_write_is_lost() {
    let (Case { path, _dir, .. }, layout, mut random) = (case(), Layout::large(0), fastrand::Rng::with_seed(1));
    Journal::create(&path, layout).unwrap();
    let (mut journal, mut synced) = (Journal::open(&path, layout, ID, 10).unwrap(), 10);
    for sequence in 11..100 {
        let (before, write) = (std::fs::read(&path).unwrap(), one(sequence as u8, random.usize(1..10_000)));
        synced = journal.required_sync(&write).unwrap_or(synced);
        journal.write(sequence, &write).unwrap();
        let after = std::fs::read(&path).unwrap();
        assert_eq!(read(&after, layout, ID, synced).unwrap().pop().unwrap().write, write);
        let blocks = (0..after.len()).step_by(BLOCK_BYTES).map(|at| at..at + BLOCK_BYTES);
        for block in blocks.filter(|block| before[block.clone()] != after[block.clone()]) {
            let mut torn = after.clone();
            torn[block].fill(0xff);
            let found = read(&torn, layout, ID, synced).unwrap();
            assert!(found.iter().map(|record| record.sequence).eq(synced + 1..sequence), "commit {sequence}");
        }
    }
}
