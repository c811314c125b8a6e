//! Creates a log, or opens and verifies an existing one. A log that has lost anything that may have been acknowledged
//! is rejected, never repaired.

use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::LogOptions;
use super::commit_meta::{self, CommitMeta, ReadError};
use super::files::{Marker, Paths, Watermark, delete_unfinished_snapshots, enable_dirsync, sync_dir, try_lock};
use super::flusher;
use super::journal::{self, Journal, Layout};
use super::keys;
use super::parts::{Parts, SyncAction, Unsynced};
use super::record::{self, Damage};
use super::rewrite;
use super::view::Bounds;
use super::walk::{self, Touch, Walk};
use super::writer::DiskState;
use raftlet_disk::failpoint;

/// sled's background threads release its file lock shortly after the database is dropped.
const SLED_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a log could not be opened. The log is unchanged, except that the journal may have been replayed into sled.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("invalid log options: {0}")]
    Options(String),
    #[error("the log in {} is in use by another process; stop that process first", .0.display())]
    Locked(PathBuf),
    #[error("there is no log in {}; a cluster member can't start without its log: restore the log as it was when the \
         node stopped, or replace the node", .0.display())]
    Absent(PathBuf),
    #[error("{} has log data but no marker file log.json; restore the directory exactly as it was when the node \
         stopped, never from an older copy", .0.display())]
    MarkerMissing(PathBuf),
    #[error("the log's marker file {} can't be used: {reason}", .path.display())]
    Marker { path: PathBuf, reason: String },
    #[error(
        "the log in {} has missing or empty data ({what}); starting without it could lose acknowledged entries: \
         restore the directory exactly as it was when the node stopped, never from an older copy",
        .dir.display()
    )]
    DataMissing { dir: PathBuf, what: &'static str },
    #[error("the data in {} and its marker file log.json belong to different logs", .0.display())]
    OtherIdentity(PathBuf),
    #[error(
        "the log in {} was rolled back to an older state (commit {found}, but commit {durable} was durable); it may \
         have lost acknowledged entries: {}",
        .dir.display(), missing_entries(.lost)
    )]
    RolledBack { dir: PathBuf, found: u64, durable: u64, lost: Range<u64> },
    #[error("the log in {} is damaged: {damage}; this data may have been acknowledged, so it can't be discarded", .dir.display())]
    Damaged { dir: PathBuf, damage: Damage },
    #[error("the log in {} can't be opened: its files in sled/ can't be read: {reason}", .dir.display())]
    Sled { dir: PathBuf, reason: String },
    #[error("the log in {} can't be opened: {error}", .dir.display())]
    Io { dir: PathBuf, error: io::Error },
}

fn missing_entries(lost: &Range<u64>) -> String {
    match lost.end.checked_sub(lost.start) {
        None | Some(0) => "no index is missing, but a vote or the contents of entries may be out of date".into(),
        Some(1) => format!("entry {} is missing", lost.start),
        Some(_) => format!("entries {} to {} are missing", lost.start, lost.end - 1),
    }
}

/// A log that was opened or created.
pub(super) struct Opened {
    pub start: DiskState,
    pub marker: Marker,
    /// The total encoded size of its entries.
    pub bytes: u64,
}

/// Opens the log in `dir`, or creates one if there is none and `options` allow it.
pub(super) fn open(dir: &Path, options: &LogOptions) -> Result<Opened, OpenError> {
    options.check().map_err(OpenError::Options)?;
    let io = |error| OpenError::Io { dir: dir.to_owned(), error };
    let paths = Paths::new(dir);
    if !dir.exists() {
        if !options.create {
            return Err(OpenError::Absent(dir.to_owned()));
        }
        fs::create_dir_all(dir).map_err(io)?;
    }
    let lock_file = try_lock(&paths.lock).map_err(io)?.ok_or_else(|| OpenError::Locked(dir.to_owned()))?;
    let marker = Marker::read(&paths.marker)
        .map_err(|e| OpenError::Marker { path: paths.marker.clone(), reason: e.to_string() })?;
    match marker {
        Some(marker) => {
            options.on_locked.iter().for_each(|notify| notify());
            rewrite::recover(&paths).map_err(io)?;
            let lock_clone = lock_file.try_clone().map_err(io)?;
            let opened = reopen(&paths, options, marker, lock_file)?;
            let file_bytes = opened.start.db_file.metadata().map_err(io)?.len();
            if !rewrite::is_due(file_bytes, opened.bytes, options.freed_bytes_min) {
                return Ok(opened);
            }
            let Opened { start, marker, .. } = opened;
            match rewrite::rewrite(&paths, &marker, start) {
                Ok(false) => tracing::debug!("compaction would not shrink the log file ({} MiB)", file_bytes >> 20),
                Ok(true) => tracing::info!("compacted the log file, which had grown to {} MiB", file_bytes >> 20),
                Err(reason) if options.freed_bytes_min == 0 => return Err(reason),
                Err(reason) => tracing::warn!("can't compact the log file: {reason}"),
            }
            rewrite::recover(&paths).map_err(io)?;
            reopen(&paths, options, marker, lock_clone)
        }
        None if paths.has_data() && !paths.marker_creating.exists() => Err(OpenError::MarkerMissing(paths.dir)),
        None if !options.create => Err(OpenError::Absent(dir.to_owned())),
        None => create(&paths, options, lock_file),
    }
}

fn create(paths: &Paths, options: &LogOptions, lock_file: File) -> Result<Opened, OpenError> {
    let io = |error| OpenError::Io { dir: paths.dir.clone(), error };
    // Write this marker first, so that an interrupted creation is recognized and can safely be repeated.
    let marker = Marker::generate(options.segment_bytes, options.chunk_bytes).map_err(io)?;
    marker.write(&paths.marker_creating).map_err(io)?;
    sync_dir(&paths.dir).map_err(io)?;
    failpoint!("log.create-begun");
    if paths.sled.exists() {
        fs::remove_dir_all(&paths.sled).map_err(io)?;
    }
    fs::create_dir(&paths.sled).map_err(io)?;
    let db = open_sled(paths, options.cache_bytes, &marker)?;
    let first = CommitMeta { sequence: 1, bounds: Bounds::EMPTY, committed: None, vote: None };
    let mut batch = sled::Batch::default();
    batch.insert(keys::IDENTITY, record::seal(keys::IDENTITY, marker.identity.as_bytes()));
    batch.insert(keys::LAST, first.to_meta());
    for filler in keys::FILLERS {
        batch.insert(filler, &[]);
    }
    db.apply_batch(batch).and_then(|()| db.flush()).map_err(|e| sled_error(paths, e))?;
    failpoint!("log.create-before-sync");
    let db_file = File::open(&paths.db).map_err(io)?;
    db_file.sync_all().map_err(io)?;
    let watermark = Watermark::create(&paths.watermark, first.sequence, 0).map_err(io)?;
    let layout = Layout::small(options.segment_bytes);
    Journal::create(&paths.journal, layout).map_err(io)?;
    let journal = Journal::open(&paths.journal, layout, marker.identity.as_bytes(), first.sequence).map_err(io)?;
    sync_all(paths).map_err(io)?;
    failpoint!("log.create-before-rename");
    fs::rename(&paths.marker_creating, &paths.marker).map_err(io)?;
    failpoint!("log.create-after-rename");
    sync_dir(&paths.dir).map_err(io)?;
    let start = DiskState {
        db,
        db_file,
        flusher_file: File::open(&paths.db).map_err(io)?,
        _lock_file: lock_file,
        watermark,
        journal,
        segment_bytes: marker.segment_bytes,
        bounds: first.bounds,
        sequence: first.sequence,
        committed: None,
        vote: None,
        oldest: 0,
        backlog: false,
    };
    Ok(Opened { start, marker, bytes: 0 })
}

fn reopen(paths: &Paths, options: &LogOptions, marker: Marker, lock_file: File) -> Result<Opened, OpenError> {
    let io = |error| OpenError::Io { dir: paths.dir.clone(), error };
    let watermark = check_files(paths, &marker)?;
    delete_unfinished_snapshots(&paths.sled).map_err(io)?;
    sync_and_evict(paths).map_err(io)?;
    failpoint!("log.open");
    let db = open_sled(paths, options.cache_bytes, &marker)?;
    // sled can panic on a damaged file, even long after opening it.
    let verified = catch_unwind(AssertUnwindSafe(|| replay_and_verify(paths, &marker, &watermark, &db)));
    let verified = verified.unwrap_or_else(|_| Err(panicked(paths)));
    let (commit_meta, oldest, bytes, db_file) = match verified {
        Ok(verified) => verified,
        Err(e) => {
            drop_db(db);
            return Err(e);
        }
    };
    let CommitMeta { sequence, bounds, committed, vote } = commit_meta;
    let layout = journal_layout(paths, &marker).map_err(io)?;
    let journal = Journal::open(&paths.journal, layout, marker.identity.as_bytes(), sequence).map_err(io)?;
    let start = DiskState {
        db,
        db_file,
        flusher_file: File::open(&paths.db).map_err(io)?,
        _lock_file: lock_file,
        watermark,
        journal,
        segment_bytes: marker.segment_bytes,
        bounds,
        sequence,
        committed: committed.min(bounds.last),
        vote,
        oldest,
        backlog: oldest < bounds.first,
    };
    Ok(Opened { start, marker, bytes })
}

/// Syncs sled's file and evicts it from the page cache. Must run before sled opens it.
///
/// A killed process may have left unsynced data. sled would sync a snapshot that refers to it, and a power failure
/// could then keep the snapshot but lose the data. The eviction makes sled read what is really on disk, without cached
/// pages whose write failed. The journal supplies what is missing.
pub(super) fn sync_and_evict(paths: &Paths) -> io::Result<()> {
    let file = File::open(&paths.db)?;
    file.sync_all()?;
    raftlet_disk::drop_page_cache(&file, 0, None)
}

/// Checks the marker, and that all files exist. Must run before sled opens, which would replace a missing file with an
/// empty database.
pub(super) fn check_files(paths: &Paths, marker: &Marker) -> Result<Watermark, OpenError> {
    let dir = || paths.dir.clone();
    let io = |error| OpenError::Io { dir: dir(), error };
    let missing = |what| OpenError::DataMissing { dir: dir(), what };
    marker
        .check()
        .and_then(|()| super::check_sizes(marker.segment_bytes, marker.chunk_bytes))
        .map_err(|reason| OpenError::Marker { path: paths.marker.clone(), reason })?;
    match fs::metadata(&paths.db) {
        Ok(file) if file.len() > 0 => {}
        Ok(_) => return Err(missing("sled/db is empty")),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(missing("there is no sled/db")),
        Err(e) => return Err(io(e)),
    }
    match Layout::of(&paths.journal, marker) {
        Ok(Some(_)) => {}
        Ok(_) => return Err(missing("the journal has the wrong size")),
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Err(missing("there is no journal")),
        Err(e) => return Err(io(e)),
    }
    Watermark::open(&paths.watermark).map_err(io)?.ok_or_else(|| missing("the watermark file is missing or damaged"))
}

/// Replays the journal and verifies the whole log against the marker and the watermark. Returns the newest commit
/// metadata, the index of the oldest stored value, the total size of the entries, and a file handle for syncs.
pub(super) fn replay_and_verify(
    paths: &Paths,
    marker: &Marker,
    watermark: &Watermark,
    db: &sled::Db,
) -> Result<(CommitMeta, u64, u64, File), OpenError> {
    let dir = || paths.dir.clone();
    let io = |error| OpenError::Io { dir: dir(), error };
    check_identity(paths, marker, db)?;
    let read_error = |error| match error {
        ReadError::Damage(damage) => OpenError::Damaged { dir: dir(), damage },
        ReadError::Sled(e) => sled_error(paths, e),
    };
    replay(paths, marker, db).map_err(io)?.map_err(read_error)?;
    let commit_meta = commit_meta::newest(db).map_err(read_error)?;
    if commit_meta.sequence < watermark.sequence {
        let lost = commit_meta.bounds.next()..watermark.next;
        return Err(OpenError::RolledBack {
            dir: dir(),
            found: commit_meta.sequence,
            durable: watermark.sequence,
            lost,
        });
    }
    let (oldest, bytes) = verify(db, commit_meta.bounds).map_err(read_error)?;
    let db_file = File::open(&paths.db).map_err(io)?;
    let parts = Parts::new(marker.segment_bytes, marker.chunk_bytes);
    drop_beyond(db, &db_file, commit_meta.bounds, &parts).map_err(io)?;
    db.flush().map_err(|e| sled_error(paths, e))?;
    db_file.sync_all().map_err(io)?;
    sync_all(paths).map_err(io)?;
    Ok((commit_meta, oldest, bytes, db_file))
}

fn journal_layout(paths: &Paths, marker: &Marker) -> io::Result<Layout> {
    Layout::of(&paths.journal, marker)?.ok_or_else(|| io::Error::other("the journal has the wrong size"))
}

/// Applies the commits that only the journal has to sled. Idempotent. It syncs only to keep sled's limit (`parts.rs`).
pub(super) fn replay(paths: &Paths, marker: &Marker, db: &sled::Db) -> io::Result<Result<(), ReadError>> {
    let (file, layout, db_file) = (fs::read(&paths.journal)?, journal_layout(paths, marker)?, File::open(&paths.db)?);
    let (parts, mut unsynced, mut synced) =
        (Parts::new(marker.segment_bytes, marker.chunk_bytes), Unsynced::default(), 0);
    Ok((|| {
        let sled_sequence = commit_meta::newest(db)?.sequence;
        let records = journal::read(&file, layout, marker.identity.as_bytes(), sled_sequence)?;
        if let (Some(first), Some(last)) = (records.first(), records.last()) {
            tracing::debug!(first = first.sequence, last = last.sequence, "replaying commits from the journal");
        }
        for record in records {
            if let SyncAction::Blocking(upto) = unsynced.add(record.sequence, &record.write, synced, &parts) {
                flusher::sync(db, &db_file).map_err(sled::Error::Io)?;
                synced = upto;
            }
            record.write.apply(db)?;
        }
        failpoint!("log.replayed");
        Ok(())
    })())
}

/// Checks that the database and the marker belong to the same log.
pub(super) fn check_identity(paths: &Paths, marker: &Marker, db: &sled::Db) -> Result<(), OpenError> {
    let Some(identity) = db.get(keys::IDENTITY).map_err(|e| sled_error(paths, e))? else {
        return Err(OpenError::DataMissing { dir: paths.dir.clone(), what: "sled opened as an empty database" });
    };
    let expected = marker.identity.as_bytes();
    if record::unseal(keys::IDENTITY, &identity, expected.len()) != Some(expected) {
        return Err(OpenError::OtherIdentity(paths.dir.clone()));
    }
    Ok(())
}

/// Drops a database that may be damaged. sled flushes on drop, and panics if that fails.
pub(super) fn drop_db(db: sled::Db) {
    drop(catch_unwind(AssertUnwindSafe(|| drop(db))));
}

pub(super) fn panicked(paths: &Paths) -> OpenError {
    OpenError::Sled { dir: paths.dir.clone(), reason: "sled panicked; its file sled/db is damaged".into() }
}

/// Reads and verifies all entries. Returns the index of the oldest stored value, which may be purged and awaiting
/// deletion, and the total size of the entries.
fn verify(db: &sled::Db, bounds: Bounds) -> Result<(u64, u64), ReadError> {
    let end = bounds.next();
    let mut walk = Walk::new(bounds.first);
    let (mut last, mut total) = (None, 0);
    let mut touch = Touch::default();
    for item in db.range(walk::range(db, bounds.first, end)?) {
        let (key, value) = item?;
        walk.step(&key, &value, |entry, bytes| {
            last = Some(entry.log_id);
            total += bytes as u64;
        })?;
        touch.read(db, &key, value.len())?;
    }
    walk.finish(end)?;
    // A fully purged log has a last log id but no entries.
    if last.is_some() && last != bounds.last {
        return Err(ReadError::Damage(Damage::Meta("last")));
    }
    let oldest = db.range(keys::range(0, Some(bounds.first))).keys().next().transpose()?;
    Ok((oldest.and_then(|key| keys::parse_chunk(&key)).map_or(bounds.first, |(index, _)| index), total))
}

/// Deletes the values after the last entry: chunks of a partially written entry, or the remains of a truncation.
fn drop_beyond(db: &sled::Db, db_file: &File, bounds: Bounds, parts: &Parts) -> io::Result<()> {
    let beyond = || db.range(keys::range(bounds.next(), None)).keys();
    let mut count = 0;
    loop {
        let mut batch = sled::Batch::default();
        let before = count;
        for key in beyond().take(parts.deletions_max) {
            batch.remove(key.map_err(super::sled_error)?);
            count += 1;
        }
        if count == before {
            break;
        }
        db.apply_batch(batch).map_err(super::sled_error)?;
        flusher::sync(db, db_file)?;
    }
    if count > 0 {
        tracing::warn!(last = ?bounds.last, count, "discarded values after the log's last entry; they were never acknowledged");
    }
    Ok(())
}

pub(super) fn open_sled(paths: &Paths, cache_bytes: u64, marker: &Marker) -> Result<sled::Db, OpenError> {
    let config = sled::Config::new()
        .path(&paths.sled)
        .cache_capacity(cache_bytes)
        .segment_size(marker.segment_bytes)
        .flush_every_ms(None)
        .use_compression(false);
    let io = |error| OpenError::Io { dir: paths.dir.clone(), error };
    enable_dirsync(&paths.sled).map_err(io)?;
    let started = Instant::now();
    loop {
        let opened = catch_unwind(AssertUnwindSafe(|| config.open())).map_err(|_| panicked(paths))?;
        match opened {
            Ok(db) => {
                // If `enable_dirsync` had no effect, this narrows the unsafe window to milliseconds.
                sync_dir(&paths.sled).map_err(io)?;
                return Ok(db);
            }
            Err(e) if !e.to_string().contains("could not acquire lock") => return Err(sled_error(paths, e)),
            Err(_) if started.elapsed() > SLED_LOCK_TIMEOUT => return Err(OpenError::Locked(paths.dir.clone())),
            Err(_) => std::thread::sleep(Duration::from_millis(5)),
        }
    }
}

/// Syncs the files and directories that sled never syncs.
fn sync_all(paths: &Paths) -> io::Result<()> {
    File::open(&paths.conf)?.sync_all()?;
    for dir in [&paths.blobs, &paths.sled, &paths.dir] {
        sync_dir(dir)?;
    }
    match paths.dir.parent() {
        Some(parent) if parent.as_os_str().is_empty() => sync_dir(Path::new(".")),
        Some(parent) => sync_dir(parent),
        None => Ok(()),
    }
}

pub(super) fn sled_error(paths: &Paths, error: sled::Error) -> OpenError {
    OpenError::Sled { dir: paths.dir.clone(), reason: error.to_string() }
}
