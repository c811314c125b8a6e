//! Detects entries that crash the process. Each apply thread records its current entry in a memory-mapped file, which
//! survives a killed process and needs no system call. The next start counts a crash for each entry that is still
//! recorded. Applying an entry successfully resets its count, so only consecutive crashes add up. `gate.rs` decides
//! when to stop applying an entry.
//!
//! ```text
//! 0  magic    8  reserved (0)   16 hash of the kernel's boot id   24 reserved (0)
//! 32 32 markers, one per thread: term, index + 1 (0: none)
//! .. 32 crash counters: term, index + 1 (0: none), count
//! ```
//!
//! All values are native-endian u64, because the file never leaves the machine. After a power failure the file may hold
//! stale markers, so markers from another boot are ignored.

use std::fs::{self, OpenOptions};
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use memmap2::MmapMut;

use raftlet_disk::write_durably;

pub const FILE: &str = "applying";
/// The number of consecutive crashes after which an entry is no longer applied. Two would be too few: a node that is
/// killed twice from outside right after startup may well be at the same entry both times.
pub const CRASHES_MAX: u32 = 3;
/// Maximum number of threads that apply entries concurrently.
pub const MARKERS: usize = 32;

const MAGIC: u64 = u64::from_le_bytes(*b"raftapp2");
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

const BOOT: usize = 2;
const MARKERS_AT: usize = 4;
const COUNTERS_AT: usize = MARKERS_AT + 2 * MARKERS;
const WORDS: usize = COUNTERS_AT + 3 * MARKERS;
const BYTES: usize = WORDS * 8;

/// The format up to release 0.2, with one marker and one counter: magic, reserved, boot, term, index + 1, term, index +
/// 1, count.
const FIRST_MAGIC: u64 = u64::from_le_bytes(*b"raftapp1");
const FIRST_BYTES: usize = 64;

/// A log entry, and the number of consecutive crashes while it was being applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CrashCount {
    pub term: u64,
    pub index: u64,
    pub count: u32,
}

impl CrashCount {
    fn is_of(&self, term: u64, index: u64) -> bool {
        (self.term, self.index) == (term, index)
    }
}

pub struct CrashMarker {
    map: MmapMut,
    /// The entries that have a counter in the file.
    counted: Vec<CrashCount>,
}

impl CrashMarker {
    /// Counts the crashes of the previous run, stores the counts durably, and clears the markers.
    pub fn open(dir: &Path) -> io::Result<(CrashMarker, Vec<CrashCount>)> {
        let boot = boot();
        let crashes = read_counts(dir, boot)?;
        raftlet_disk::failpoint!("note.before-count", io);
        let mut fresh = [0; WORDS];
        fresh[0] = MAGIC;
        fresh[BOOT] = boot;
        for (words, crashes) in fresh[COUNTERS_AT..].chunks_exact_mut(3).zip(&crashes) {
            words.copy_from_slice(&[crashes.term, crashes.index + 1, u64::from(crashes.count)]);
        }
        let bytes: Vec<u8> = fresh.iter().flat_map(|w| w.to_ne_bytes()).collect();
        // Rewriting the file allocates its blocks, so a write to the mapping can't fail on a full disk.
        write_durably(dir, FILE, &bytes)?;
        raftlet_disk::failpoint!("note.after-count", io);
        let file = OpenOptions::new().read(true).write(true).open(dir.join(FILE))?;
        // SAFETY: no other process uses or truncates the file, because the log holds the data directory's lock.
        let map = unsafe { MmapMut::map_mut(&file)? };
        if map.len() != BYTES {
            return Err(io::Error::other(format!("{FILE} changed while it was opened")));
        }
        Ok((CrashMarker { map, counted: crashes.clone() }, crashes))
    }

    /// Attributes a crash from now on to this entry. `thread` must be less than [`MARKERS`].
    pub fn begin(&self, thread: usize, term: u64, index: u64) {
        let at = MARKERS_AT + 2 * thread;
        self.word(at).store(term, Ordering::Relaxed);
        // The index is written last, so a crash between the two stores leaves no marker.
        self.word(at + 1).store(index + 1, Ordering::Release);
    }

    /// Clears this thread's marker.
    pub fn end(&self, thread: usize) {
        self.word(MARKERS_AT + 2 * thread + 1).store(0, Ordering::Release);
    }

    /// Resets the crash count of an entry that has been applied completely.
    pub fn reset_count(&self, term: u64, index: u64) {
        if let Some(at) = self.counted.iter().position(|crashes| crashes.is_of(term, index)) {
            self.word(COUNTERS_AT + 3 * at + 1).store(0, Ordering::Release);
        }
    }

    /// Clears all markers before a clean exit, which must not count as a crash.
    pub fn clear(&self) {
        (0..MARKERS).for_each(|thread| self.end(thread));
    }

    fn word(&self, at: usize) -> &AtomicU64 {
        assert!(at < WORDS, "the file has so many words");
        // SAFETY: the map is page-aligned and has WORDS words; all accesses after `open` are atomic.
        unsafe { &*self.map.as_ptr().cast::<AtomicU64>().add(at) }
    }
}

/// The index of the first entry that the next start will refuse to apply, if any.
pub fn held(dir: &Path) -> io::Result<Option<u64>> {
    let held = read_counts(dir, boot())?.into_iter().filter(|crashes| crashes.count >= CRASHES_MAX);
    Ok(held.map(|crashes| crashes.index).min())
}

/// The crash counts, including the previous run.
fn read_counts(dir: &Path, boot: u64) -> io::Result<Vec<CrashCount>> {
    match fs::read(dir.join(FILE)) {
        Ok(bytes) => Ok(count(&bytes, boot)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}

/// Parses the file. Damaged or unknown content is ignored, because the file is only a diagnostic aid.
fn count(bytes: &[u8], boot: u64) -> Vec<CrashCount> {
    let words: Vec<u64> =
        bytes.chunks_exact(8).map(|word| u64::from_ne_bytes(word.try_into().expect("chunks of eight"))).collect();
    let (marked, counted) = match (bytes.len(), words.first()) {
        (BYTES, Some(&MAGIC)) => (&words[MARKERS_AT..COUNTERS_AT], &words[COUNTERS_AT..]),
        (FIRST_BYTES, Some(&FIRST_MAGIC)) => (&words[3..5], &words[5..]),
        _ => return Vec::new(),
    };
    let counted = counted.chunks_exact(3).filter(|words| words[1] != 0).map(|words| CrashCount {
        term: words[0],
        index: words[1] - 1,
        count: u32::try_from(words[2]).unwrap_or(u32::MAX),
    });
    let counted: Vec<CrashCount> = counted.collect();
    let is_marker = |marker: &&[u64]| marker[1] != 0 && words[BOOT] == boot;
    let mut marked: Vec<(u64, u64)> =
        marked.chunks_exact(2).filter(is_marker).map(|marker| (marker[0], marker[1] - 1)).collect();
    marked.sort_unstable();
    marked.dedup();
    if marked.is_empty() {
        // The previous run didn't crash in an entry, so the counts stay as they are.
        return counted;
    }
    let crashes = |(term, index)| {
        let before = counted.iter().find(|crashes| crashes.is_of(term, index)).map_or(0, |crashes| crashes.count);
        CrashCount { term, index, count: before.saturating_add(1) }
    };
    marked.into_iter().map(crashes).collect()
}

fn boot() -> u64 {
    let id = fs::read(BOOT_ID).unwrap_or_default();
    u64::from_le_bytes(blake3::hash(&id).as_bytes()[..8].try_into().expect("8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn crashes(term: u64, index: u64, count: u32) -> Vec<CrashCount> {
        vec![CrashCount { term, index, count }]
    }

    fn complete(marker: &CrashMarker, term: u64, index: u64) {
        marker.end(0);
        marker.reset_count(term, index);
    }

    #[test]
    fn consecutive_crashes_in_same_entry_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, []);
        marker.begin(0, 3, 7);
        complete(&marker, 3, 7);
        marker.begin(0, 3, 8);
        drop(marker);
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(3, 8, 1));
        assert_eq!(held(dir.path()).unwrap(), None);
        marker.begin(0, 3, 8);
        drop(marker);
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(3, 8, 2));
        assert_eq!(held(dir.path()).unwrap(), None);
        marker.begin(0, 3, 8);
        drop(marker);
        assert_eq!(held(dir.path()).unwrap(), Some(8));
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(3, 8, 3));
        drop(marker);
        // It is held now: nothing is applied, and a restart must not forget it.
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(3, 8, 3));
        marker.begin(0, 3, 9);
        drop(marker);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, crashes(3, 9, 1));
    }

    #[test]
    fn crash_count_resets_after_successful_apply_or_term_change() {
        let dir = tempfile::tempdir().unwrap();
        for count in 1..=3 {
            let (marker, _) = CrashMarker::open(dir.path()).unwrap();
            marker.begin(0, 1, 0);
            drop(marker);
            assert_eq!(CrashMarker::open(dir.path()).unwrap().1, crashes(1, 0, count));
        }
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(1, 0, 3), "it was not met again");
        // Others that were survived say nothing about it.
        marker.begin(0, 2, 0);
        complete(&marker, 2, 0);
        drop(marker);
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(1, 0, 3));
        marker.begin(0, 1, 0);
        complete(&marker, 1, 0);
        drop(marker);
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, []);
        marker.begin(0, 1, 0);
        drop(marker);
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, crashes(1, 0, 1), "it counts from the beginning");
        marker.begin(0, 1, 5);
        drop(marker);
        CrashMarker::open(dir.path()).unwrap().0.begin(0, 2, 5);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, crashes(2, 5, 1));
    }

    #[test]
    fn clean_shutdown_during_entry_is_not_counted_as_crash() {
        let dir = tempfile::tempdir().unwrap();
        let (marker, _) = CrashMarker::open(dir.path()).unwrap();
        marker.begin(0, 1, 5);
        marker.clear();
        drop(marker);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, []);
        // Nor is it proof that the entry was survived.
        CrashMarker::open(dir.path()).unwrap().0.begin(0, 1, 5);
        let (marker, _) = CrashMarker::open(dir.path()).unwrap();
        marker.begin(0, 1, 5);
        marker.clear();
        drop(marker);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, crashes(1, 5, 1));
    }

    #[test]
    fn marker_from_other_boot_or_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        CrashMarker::open(dir.path()).unwrap().0.begin(0, 1, 5);
        let mut bytes = fs::read(dir.path().join(FILE)).unwrap();
        bytes[BOOT * 8] ^= 1;
        fs::write(dir.path().join(FILE), &bytes).unwrap();
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, []);
        for garbage in [&b""[..], b"short", &[0xff; BYTES], &[0; BYTES + 1]] {
            fs::write(dir.path().join(FILE), garbage).unwrap();
            assert_eq!(CrashMarker::open(dir.path()).unwrap().1, []);
        }
    }
    #[test]
    fn each_thread_has_its_own_marker() {
        let dir = tempfile::tempdir().unwrap();
        let (marker, _) = CrashMarker::open(dir.path()).unwrap();
        (0..MARKERS).for_each(|thread| marker.begin(thread, 1, 10 + thread as u64));
        marker.end(1);
        drop(marker);
        let (marker, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!((found.len(), found[0].index, found[1].index), (MARKERS - 1, 10, 12));
        // The next time only one of them is there, and another one that was survived.
        marker.begin(4, 1, 12);
        complete(&marker, 1, 10);
        drop(marker);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, crashes(1, 12, 2));
    }

    #[test]
    fn legacy_marker_format_is_read() {
        let dir = tempfile::tempdir().unwrap();
        let words = [u64::from_le_bytes(*b"raftapp1"), 0, boot(), 3, 8, 3, 8, 2];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        fs::write(dir.path().join(FILE), bytes).unwrap();
        assert_eq!(held(dir.path()).unwrap(), Some(7));
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, crashes(3, 7, 3));
    }
}
