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
pub const DEATHS_MAX: u32 = 3;
/// Maximum number of threads that apply entries concurrently.
pub const MARKERS: usize = 32;

const MAGIC: u64 = u64::from_le_bytes(*b"raftapp2");
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

const BOOT: usize = 2;
const NOTED: usize = 4;
const COUNTED: usize = NOTED + 2 * MARKERS;
const WORDS: usize = COUNTED + 3 * MARKERS;
const BYTES: usize = WORDS * 8;

/// The format up to release 0.2, with one marker and one counter: magic, reserved, boot, term, index + 1, term, index +
/// 1, count.
const FIRST_MAGIC: u64 = u64::from_le_bytes(*b"raftapp1");
const FIRST_BYTES: usize = 64;

/// A log entry, and the number of consecutive crashes while it was being applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Deaths {
    pub term: u64,
    pub index: u64,
    pub count: u32,
}

impl Deaths {
    fn is_of(&self, term: u64, index: u64) -> bool {
        (self.term, self.index) == (term, index)
    }
}

pub struct CrashMarker {
    map: MmapMut,
    /// The entries that have a counter in the file.
    counted: Vec<Deaths>,
}

impl CrashMarker {
    /// Counts the crashes of the previous run, stores the counts durably, and clears the markers.
    pub fn open(dir: &Path) -> io::Result<(CrashMarker, Vec<Deaths>)> {
        let boot = boot();
        let deaths = left(dir, boot)?;
        raftlet_disk::failpoint!("note.before-count", io);
        let mut fresh = [0; WORDS];
        fresh[0] = MAGIC;
        fresh[BOOT] = boot;
        for (words, deaths) in fresh[COUNTED..].chunks_exact_mut(3).zip(&deaths) {
            words.copy_from_slice(&[deaths.term, deaths.index + 1, u64::from(deaths.count)]);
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
        Ok((CrashMarker { map, counted: deaths.clone() }, deaths))
    }

    /// Attributes a crash from now on to this entry. `thread` must be less than [`MARKERS`].
    pub fn begin(&self, thread: usize, term: u64, index: u64) {
        let at = NOTED + 2 * thread;
        self.word(at).store(term, Ordering::Relaxed);
        // The index is written last, so a crash between the two stores leaves no marker.
        self.word(at + 1).store(index + 1, Ordering::Release);
    }

    /// Clears this thread's marker.
    pub fn end(&self, thread: usize) {
        self.word(NOTED + 2 * thread + 1).store(0, Ordering::Release);
    }

    /// Resets the crash count of an entry that has been applied completely.
    pub fn survived(&self, term: u64, index: u64) {
        if let Some(at) = self.counted.iter().position(|deaths| deaths.is_of(term, index)) {
            self.word(COUNTED + 3 * at + 1).store(0, Ordering::Release);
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
    let held = left(dir, boot())?.into_iter().filter(|deaths| deaths.count >= DEATHS_MAX);
    Ok(held.map(|deaths| deaths.index).min())
}

/// The crash counts, including the previous run.
fn left(dir: &Path, boot: u64) -> io::Result<Vec<Deaths>> {
    match fs::read(dir.join(FILE)) {
        Ok(bytes) => Ok(count(&bytes, boot)),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Err(e) => Err(e),
    }
}

/// Parses the file. Damaged or unknown content is ignored, because the file is only a diagnostic aid.
fn count(bytes: &[u8], boot: u64) -> Vec<Deaths> {
    let words: Vec<u64> =
        bytes.chunks_exact(8).map(|word| u64::from_ne_bytes(word.try_into().expect("chunks of eight"))).collect();
    let (noted, counted) = match (bytes.len(), words.first()) {
        (BYTES, Some(&MAGIC)) => (&words[NOTED..COUNTED], &words[COUNTED..]),
        (FIRST_BYTES, Some(&FIRST_MAGIC)) => (&words[3..5], &words[5..]),
        _ => return Vec::new(),
    };
    let counted = counted.chunks_exact(3).filter(|words| words[1] != 0).map(|words| Deaths {
        term: words[0],
        index: words[1] - 1,
        count: u32::try_from(words[2]).unwrap_or(u32::MAX),
    });
    let counted: Vec<Deaths> = counted.collect();
    let is_note = |note: &&[u64]| note[1] != 0 && words[BOOT] == boot;
    let mut noted: Vec<(u64, u64)> = noted.chunks_exact(2).filter(is_note).map(|note| (note[0], note[1] - 1)).collect();
    noted.sort_unstable();
    noted.dedup();
    if noted.is_empty() {
        // The previous run didn't crash in an entry, so the counts stay as they are.
        return counted;
    }
    let deaths = |(term, index)| {
        let before = counted.iter().find(|deaths| deaths.is_of(term, index)).map_or(0, |deaths| deaths.count);
        Deaths { term, index, count: before.saturating_add(1) }
    };
    noted.into_iter().map(deaths).collect()
}

fn boot() -> u64 {
    let id = fs::read(BOOT_ID).unwrap_or_default();
    u64::from_le_bytes(blake3::hash(&id).as_bytes()[..8].try_into().expect("8 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn deaths(term: u64, index: u64, count: u32) -> Vec<Deaths> {
        vec![Deaths { term, index, count }]
    }

    fn survive(note: &CrashMarker, term: u64, index: u64) {
        note.end(0);
        note.survived(term, index);
    }

    #[test]
    fn deaths_of_the_same_entry_in_a_row_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, []);
        note.begin(0, 3, 7);
        survive(&note, 3, 7);
        note.begin(0, 3, 8);
        drop(note);
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(3, 8, 1));
        assert_eq!(held(dir.path()).unwrap(), None);
        note.begin(0, 3, 8);
        drop(note);
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(3, 8, 2));
        assert_eq!(held(dir.path()).unwrap(), None);
        note.begin(0, 3, 8);
        drop(note);
        assert_eq!(held(dir.path()).unwrap(), Some(8));
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(3, 8, 3));
        drop(note);
        // It is held now: nothing is applied, and a restart must not forget it.
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(3, 8, 3));
        note.begin(0, 3, 9);
        drop(note);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, deaths(3, 9, 1));
    }

    #[test]
    fn deaths_are_forgotten_when_their_entry_was_survived_and_so_are_another_terms() {
        let dir = tempfile::tempdir().unwrap();
        for count in 1..=3 {
            let (note, _) = CrashMarker::open(dir.path()).unwrap();
            note.begin(0, 1, 0);
            drop(note);
            assert_eq!(CrashMarker::open(dir.path()).unwrap().1, deaths(1, 0, count));
        }
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(1, 0, 3), "it was not met again");
        // Others that were survived say nothing about it.
        note.begin(0, 2, 0);
        survive(&note, 2, 0);
        drop(note);
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(1, 0, 3));
        note.begin(0, 1, 0);
        survive(&note, 1, 0);
        drop(note);
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, []);
        note.begin(0, 1, 0);
        drop(note);
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!(found, deaths(1, 0, 1), "it counts from the beginning");
        note.begin(0, 1, 5);
        drop(note);
        CrashMarker::open(dir.path()).unwrap().0.begin(0, 2, 5);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, deaths(2, 5, 1));
    }

    #[test]
    fn an_orderly_end_in_the_middle_of_an_entry_is_no_death() {
        let dir = tempfile::tempdir().unwrap();
        let (note, _) = CrashMarker::open(dir.path()).unwrap();
        note.begin(0, 1, 5);
        note.clear();
        drop(note);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, []);
        // Nor is it proof that the entry was survived.
        CrashMarker::open(dir.path()).unwrap().0.begin(0, 1, 5);
        let (note, _) = CrashMarker::open(dir.path()).unwrap();
        note.begin(0, 1, 5);
        note.clear();
        drop(note);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, deaths(1, 5, 1));
    }

    #[test]
    fn a_note_of_another_boot_or_of_other_bytes_counts_nothing() {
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
    fn several_threads_have_notes_of_their_own() {
        let dir = tempfile::tempdir().unwrap();
        let (note, _) = CrashMarker::open(dir.path()).unwrap();
        (0..MARKERS).for_each(|thread| note.begin(thread, 1, 10 + thread as u64));
        note.end(1);
        drop(note);
        let (note, found) = CrashMarker::open(dir.path()).unwrap();
        assert_eq!((found.len(), found[0].index, found[1].index), (MARKERS - 1, 10, 12));
        // The next time only one of them is there, and another one that was survived.
        note.begin(4, 1, 12);
        survive(&note, 1, 10);
        drop(note);
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, deaths(1, 12, 2));
    }

    #[test]
    fn the_note_of_an_earlier_release_counts() {
        let dir = tempfile::tempdir().unwrap();
        let words = [u64::from_le_bytes(*b"raftapp1"), 0, boot(), 3, 8, 3, 8, 2];
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        fs::write(dir.path().join(FILE), bytes).unwrap();
        assert_eq!(held(dir.path()).unwrap(), Some(7));
        assert_eq!(CrashMarker::open(dir.path()).unwrap().1, deaths(3, 7, 3));
    }
}
