//! Parts: with several modules, each large store and each large module's code is a snapshot file of its own, with one module
//! and an otherwise constant header. So they can be read in parallel, and reused while they don't change (`write_parts.rs`).
//!
//! A node keeps the parts of `NAME.snapshot` in the directory `NAME.parts`, named by their position in the header. Peers and
//! backups get a single file: the main file followed by its parts. [`StoredSnapshot`] reads both forms.

use std::cmp::Reverse;
use std::fs::{self, File};
use std::io::{self, BufReader, Read};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::thread;

use parking_lot::Mutex;
use raftlet_entry::{ReadAt, SnapshotFile};
use serde::{Deserialize, Serialize};

use super::file::{Unlinked, free_gradually};
use super::load::{LoadSink, LoadedSnapshot};
use super::read::{ReadError, Reader, Sink, damaged};
use super::{Header, Summary};

pub(super) const EXTENSION: &str = "parts";
const BUFFER_BYTES: usize = 256 << 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    pub content: Content,
    /// The id in the part's own header. A reused file keeps it.
    pub id: u32,
    pub bytes: u64,
    /// The part's content digest, which is the same in any snapshot.
    pub digest: [u8; 32],
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Content {
    /// The store and the idempotency records of the module at this position.
    Store(usize),
    /// The module with this digest.
    Code([u8; 32]),
}

/// A snapshot on disk. It reads as a single file, and stays readable after it has been deleted.
#[derive(Debug)]
pub(super) struct StoredSnapshot {
    pub header: Header,
    file: Arc<dyn ReadAt>,
    /// Where the main file and each part end.
    ends: Vec<u64>,
    /// None if the parts are in the main file.
    directory: Option<PathBuf>,
    /// Set when the snapshot is deleted: whether to free its space gradually. The directory follows when nobody reads it any more.
    pub is_deleted: OnceLock<bool>,
}

impl StoredSnapshot {
    /// Reads and verifies only the header.
    pub fn open(path: &Path) -> Result<StoredSnapshot, ReadError> {
        StoredSnapshot::of(
            File::open(path)?,
            Some(path.with_extension(EXTENSION)).filter(|directory| directory.is_dir()),
        )
    }

    pub fn of(file: File, directory: Option<PathBuf>) -> Result<StoredSnapshot, ReadError> {
        StoredSnapshot::new(file.metadata()?.len(), Arc::new(file), directory)
    }

    /// Reads a snapshot through its handle, as a single file.
    pub fn joined(file: &SnapshotFile) -> Result<StoredSnapshot, ReadError> {
        StoredSnapshot::new(file.bytes, file.file.clone(), None)
    }

    fn new(length: u64, file: Arc<dyn ReadAt>, directory: Option<PathBuf>) -> Result<StoredSnapshot, ReadError> {
        let header = Reader::open(Range { from: &*file, at: 0, end: length })?.header;
        let directory = directory.filter(|_| !header.parts.is_empty());
        let parts = header.parts.iter().fold(0, |sum: u64, part| sum.saturating_add(part.bytes));
        let main =
            if directory.is_some() { length.checked_add(parts).map(|_| length) } else { length.checked_sub(parts) };
        let Some(mut end) = main else {
            return damaged(format!("the file is truncated, or was copied without its directory NAME.{EXTENSION}"));
        };
        let mut ends = vec![end];
        for part in &header.parts {
            end += part.bytes;
            ends.push(end);
        }
        Ok(StoredSnapshot { header, file, ends, directory, is_deleted: OnceLock::new() })
    }

    pub fn bytes(&self) -> u64 {
        self.ends[self.header.parts.len()]
    }

    /// The file of a part, unless it is in the main file.
    pub fn path_of(&self, part: usize) -> Option<PathBuf> {
        self.directory.as_ref().map(|directory| directory.join(part.to_string()))
    }

    /// Checks that the main file, which is at this path, and each part have their length.
    pub(crate) fn check_lengths(&self, main: &Path) -> Result<(), String> {
        let main = (main.to_owned(), if self.directory.is_some() { self.ends[0] } else { self.bytes() });
        let parts = self.header.parts.iter().enumerate().filter_map(|(at, part)| Some((self.path_of(at)?, part.bytes)));
        std::iter::once(main).chain(parts).try_for_each(|(path, bytes)| match fs::metadata(&path) {
            Ok(found) if found.len() == bytes => Ok(()),
            // It says nothing about the file.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
            _ => Err(format!("the snapshot file {} is missing or truncated", path.display())),
        })
    }

    /// Reads the main file, or with a position that part. An error names the part.
    fn read<T>(
        &self,
        part: Option<usize>,
        read: impl FnOnce(Reader<BufReader<Range<'_>>>) -> Result<T, ReadError>,
    ) -> Result<T, ReadError> {
        fn open(range: Range<'_>) -> Result<Reader<BufReader<Range<'_>>>, ReadError> {
            Reader::open(BufReader::with_capacity(BUFFER_BYTES, range))
        }
        let Some(part) = part else { return read(open(Range { from: &*self.file, at: 0, end: self.ends[0] })?) };
        let read_part = || {
            let part_file = match self.path_of(part).map(File::open).transpose() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return damaged("its file is missing"),
                part_file => part_file?,
            };
            let reader = open(match &part_file {
                Some(part_file) => Range { from: part_file, at: 0, end: u64::MAX },
                None => Range { from: &*self.file, at: self.ends[part], end: self.ends[part + 1] },
            })?;
            if self.describes(part, &reader.header) { read(reader) } else { damaged("it belongs to another snapshot") }
        };
        read_part().map_err(|error| match error {
            ReadError::Damaged(reason) => ReadError::Damaged(format!("part {part}: {reason}")),
            other => other,
        })
    }

    /// Whether this is the header of that part.
    fn describes(&self, part: usize, part_header: &Header) -> bool {
        let (Part { content, id, .. }, [head]) = (self.header.parts[part], &part_header.mounts[..]) else {
            return false;
        };
        let has_content = match content {
            Content::Store(mount) => self
                .header
                .mounts
                .get(mount)
                .is_some_and(|mount| (mount.keys, mount.idempotency_keys) == (head.keys, head.idempotency_keys)),
            Content::Code(digest) => head.activation.digest == digest && head.activation.bytes > 0,
        };
        has_content && part_header.id == id && part_header.parts.is_empty()
    }

    /// Verifies the checksums of the main file or of a part, without decoding its content.
    pub fn verify_checksums(&self, part: Option<usize>) -> Result<(), ReadError> {
        self.read(part, |reader| reader.verify_checksums()).map(drop)
    }

    pub fn files(&self) -> impl Iterator<Item = Option<usize>> + use<> {
        std::iter::once(None).chain((0..self.header.parts.len()).map(Some))
    }

    /// Streams each file to a sink of its own, on all cores. Returns them in the order of [`StoredSnapshot::files`].
    fn walk<S: Sink + Default + Send>(&self) -> Result<Vec<(S, Summary)>, ReadError> {
        let mut files: Vec<_> = self.files().collect();
        files.sort_by_key(|file| file.map(|part| Reverse(self.header.parts[part].bytes)));
        let (next, walked) = (AtomicUsize::new(0), Mutex::new(Vec::new()));
        let work = || {
            while let Some(&file) = files.get(next.fetch_add(1, Relaxed)) {
                let result = self.read(file, |reader| {
                    let mut sink = S::default();
                    let summary = reader.walk(&mut sink)?;
                    let is_other = |part: &Part| (part.digest, part.bytes) != (summary.digest, summary.file_bytes);
                    if file.is_some_and(|part| is_other(&self.header.parts[part])) {
                        return damaged("it belongs to another snapshot");
                    }
                    Ok((sink, summary))
                });
                walked.lock().push((file, result));
            }
        };
        thread::scope(|scope| {
            for _ in 1..raftlet_platform::thread::cpus().min(files.len()) {
                // Without the thread, it only takes longer.
                drop(thread::Builder::new().name("snapshot-read".into()).spawn_scoped(scope, work));
            }
            work();
        });
        let mut walked = walked.into_inner();
        walked.sort_by_key(|(file, _)| *file);
        walked.into_iter().map(|(_, result)| result).collect()
    }

    pub fn verify(&self) -> Result<Summary, ReadError> {
        let mut summaries = self.walk::<()>()?.into_iter().map(|((), summary)| summary);
        let main = summaries.next().expect("there is a main file");
        Ok(summaries.fold(main, |all, part| Summary {
            keys: all.keys + part.keys,
            bytes: all.bytes + part.bytes,
            idempotency_keys: all.idempotency_keys + part.idempotency_keys,
            digest: *blake3::hash([all.digest, part.digest].as_flattened()).as_bytes(),
            file_bytes: all.file_bytes + part.file_bytes,
            header: all.header,
        }))
    }

    /// Loads the snapshot into memory, and verifies it meanwhile.
    pub fn load(&self) -> Result<LoadedSnapshot, ReadError> {
        let mut files = self.walk::<LoadSink>()?.into_iter().map(|(loading, summary)| loading.finish(summary));
        let mut all = files.next().expect("there is a main file");
        for (part, mut loaded) in self.header.parts.iter().zip(files) {
            match part.content {
                Content::Store(mount) => all.stores[mount] = loaded.stores.swap_remove(0),
                Content::Code(_) => all.code.append(&mut loaded.code),
            }
        }
        Ok(all)
    }
}

impl ReadAt for StoredSnapshot {
    fn read_at(&self, into: &mut [u8], offset: u64) -> io::Result<usize> {
        let file = self.ends.partition_point(|end| *end <= offset);
        let Some(end) = self.ends.get(file) else { return Ok(0) };
        let length = into.len().min(usize::try_from(end - offset).unwrap_or(usize::MAX));
        let Some(path) = file.checked_sub(1).and_then(|part| self.path_of(part)) else {
            return self.file.read_at(&mut into[..length], offset);
        };
        // The parts aren't kept open, because there may be thousands.
        match File::open(&path)
            .and_then(|part_file| part_file.read_at(&mut into[..length], offset - self.ends[file - 1]))
        {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            Ok(read @ 1..) => Ok(read),
            _ => Err(io::Error::new(io::ErrorKind::InvalidData, format!("{} is missing or truncated", path.display()))),
        }
    }
}

impl Drop for StoredSnapshot {
    fn drop(&mut self) {
        let (Some(directory), Some(&is_gradual)) = (self.directory.take(), self.is_deleted.get()) else { return };
        let paths: Vec<_> = (0..self.header.parts.len()).map(|part| directory.join(part.to_string())).collect();
        let delete = move || {
            if is_gradual {
                paths.iter().filter_map(|path| Unlinked::new(path).ok()).for_each(|file| drop(file.free()));
            }
            // The next start deletes what is left.
            drop(fs::remove_dir_all(directory));
        };
        if is_gradual { free_gradually(delete) } else { delete() }
    }
}

/// Reads a range of a shared file, without using or moving its file offset.
pub(super) struct Range<'a> {
    from: &'a dyn ReadAt,
    at: u64,
    end: u64,
}

impl Read for Range<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = into.len().min(usize::try_from(self.end - self.at).unwrap_or(usize::MAX));
        let read = self.from.read_at(&mut into[..length], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}
