//! Reads and reports the contents of a stopped node's log, for `host/src/log.rs`. Unlike a starting node, it continues
//! after damage. It repairs nothing, and changes only what opening a log changes, such as replaying the journal into
//! sled.

use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;

use sled::Db;

use super::commit_meta::{self, CommitMeta, ReadError};
use super::files::{Marker, Paths, try_lock};
use super::open::{self, OpenError};
use super::record::{Damage, KIND_GROUP};
use super::walk::{Touch, Walk};
use super::{LogOptions, group, keys};
use raftlet_entry::{Entry, LogId, Vote};

/// The log's metadata as of its newest commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bounds {
    /// Counts commits since the log was created.
    pub sequence: u64,
    pub purged: Option<LogId>,
    /// Index of the first entry, if there is one.
    pub first: u64,
    pub last: Option<LogId>,
    pub committed: Option<LogId>,
    pub vote: Option<Vote>,
}

/// How an entry is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryLayout {
    /// In a group of this many entries.
    Group(u32),
    /// Split into this many chunks.
    Chunks(u32),
}

/// An entry or a defect, reported in log order.
#[derive(Debug)]
#[allow(clippy::large_enum_variant)]
pub enum LogItem {
    Entry {
        entry: Entry,
        /// The size of its encoded record.
        bytes: usize,
        layout: EntryLayout,
    },
    /// A missing or damaged entry.
    Damage(Damage),
}

/// The summary of an inspection.
#[derive(Debug, Default)]
pub struct Report {
    /// `None` if the newest commit metadata is damaged or missing.
    pub bounds: Option<Bounds>,
    /// Values of entries that were purged but not yet deleted. They are not read.
    pub purged_values: u64,
    /// Values after the last entry. They were never acknowledged, and the next start deletes them.
    pub values_beyond: u64,
    /// Entries of the log that were read.
    pub entries: u64,
    pub bytes: u64,
    pub groups: u64,
    pub chunks: u64,
    /// The reasons why a node would refuse to start with this log. Each names a file or an index.
    pub damage: Vec<String>,
}

/// Reads the log in `dir` (the `raft-log` directory), and passes the entries and defects in `range` to `on_item`, in
/// order.
///
/// # Errors
/// The log doesn't exist, is in use, has an unreadable marker, or can't be opened by sled. All other problems are in
/// the report.
pub fn inspect(dir: &Path, range: Range<u64>, mut on_item: impl FnMut(LogItem)) -> Result<Report, OpenError> {
    let io = |error| OpenError::Io { dir: dir.to_owned(), error };
    let paths = Paths::new(dir);
    let marker = Marker::read(&paths.marker)
        .map_err(|e| OpenError::Marker { path: paths.marker.clone(), reason: e.to_string() })?;
    let marker = match marker {
        Some(marker) => marker,
        None if paths.has_data() => return Err(OpenError::MarkerMissing(paths.dir)),
        None => return Err(OpenError::Absent(paths.dir)),
    };
    let _lock = try_lock(&paths.lock).map_err(io)?.ok_or_else(|| OpenError::Locked(dir.to_owned()))?;
    super::rewrite::recover(&paths).map_err(io)?;
    let mut report = Report::default();
    let watermark = match open::check_files(&paths, &marker) {
        Ok(watermark) => Some(watermark),
        Err(e @ OpenError::DataMissing { .. }) if paths.db.metadata().is_ok_and(|db| db.len() > 0) => {
            report.damage.push(e.to_string());
            None
        }
        Err(e) => return Err(e),
    };
    super::files::delete_unfinished_snapshots(&paths.sled).map_err(io)?;
    open::sync_and_evict(&paths).map_err(io)?;
    let db = open::open_sled(&paths, LogOptions::default().cache_bytes, &marker)?;
    // sled can panic on a damaged file.
    let scanned = catch_unwind(AssertUnwindSafe(|| {
        if let Err(e) = open::check_identity(&paths, &marker, &db) {
            report.damage.push(e.to_string());
        }
        match open::replay(&paths, &marker, &db) {
            Ok(Ok(())) => {}
            Ok(Err(ReadError::Damage(damage))) => report.damage.push(damage.to_string()),
            Ok(Err(ReadError::Sled(e))) => return Err(e),
            Err(e) => report.damage.push(format!("the journal can't be read: {e}")),
        }
        let durable = watermark.map(|watermark| (watermark.sequence, watermark.next));
        scan(&db, durable, range, &mut report, &mut on_item)
    }));
    open::drop_db(db);
    match scanned {
        Ok(Ok(())) => {}
        Ok(Err(e)) => report.damage.push(format!("sled can't read any further: {e}")),
        Err(_) => report.damage.push(open::panicked(&paths).to_string()),
    }
    Ok(report)
}

fn scan(
    db: &Db,
    durable: Option<(u64, u64)>,
    range: Range<u64>,
    report: &mut Report,
    on_item: &mut dyn FnMut(LogItem),
) -> sled::Result<()> {
    let commit_meta = match commit_meta::newest(db) {
        Ok(commit_meta) => Some(commit_meta),
        Err(ReadError::Damage(damage)) => {
            // Replaying the journal may have reported the same damage.
            let damage = damage.to_string();
            if !report.damage.contains(&damage) {
                report.damage.push(damage);
            }
            None
        }
        Err(ReadError::Sled(e)) => return Err(e),
    };
    if let Some(CommitMeta { sequence, bounds, committed, vote }) = commit_meta {
        let super::view::Bounds { purged, first, last } = bounds;
        report.bounds = Some(Bounds { sequence, purged, first, last, committed, vote });
        if let Some((durable, next)) = durable.filter(|(durable, _)| *durable > sequence) {
            let lost = format!("durable commit {durable} is missing: the newest commit found is {sequence}");
            report.damage.push(format!("{lost}; the next index was {next} and is now {}", bounds.next()));
        }
    }
    // Without commit metadata, inspect all values.
    let all = commit_meta.map_or(0..u64::MAX, |commit_meta| commit_meta.bounds.first..commit_meta.bounds.next());
    report.purged_values = count(db, 0, Some(all.start))?;
    report.values_beyond = match commit_meta {
        Some(_) => count(db, all.end, None)?,
        None => 0,
    };
    let start = all.start.max(range.start);
    let end = all.end.min(range.end);
    let keys = super::walk::range(db, start, end)?;
    let mut next = start;
    if commit_meta.is_none() && range.start == 0 {
        // The first index is unknown, so start at the first value.
        let first = db.range(keys.clone()).keys().next().transpose()?;
        next = first.and_then(|key| keys::parse_chunk(&key)).map_or(0, |(index, _)| index);
    }
    let mut reader = Reader { next, end, walk: None, damaged: None, report, on_item };
    let mut touch = Touch::default();
    for item in db.range(keys) {
        let (key, value) = item?;
        reader.value(&key, &value);
        touch.read(db, &key, value.len())?;
    }
    reader.finish(commit_meta.is_some());
    Ok(())
}

/// Counts the values in [start, end). `Iterator::count` could loop forever, because sled's iterator keeps returning an
/// error once it can't read.
fn count(db: &Db, start: u64, end: Option<u64>) -> sled::Result<u64> {
    db.range(keys::range(start, end)).keys().try_fold(0, |count, key| key.map(|_| count + 1))
}

/// Reads the values in order, and continues after damage.
struct Reader<'a> {
    /// Index of the entry that comes next.
    next: u64,
    /// The first index that isn't wanted.
    end: u64,
    /// `None` at the start and after damage, until a value begins a new entry.
    walk: Option<Walk>,
    /// The index under which the last damage was found.
    damaged: Option<u64>,
    report: &'a mut Report,
    on_item: &'a mut dyn FnMut(LogItem),
}

impl Reader<'_> {
    fn value(&mut self, key: &[u8], value: &[u8]) {
        let Some((index, chunk)) = keys::parse_chunk(key) else {
            return self.damage(Damage::Format { index: self.next, reason: "a key is not a valid entry key" });
        };
        if let Some(unfinished) = self.walk.as_ref().and_then(Walk::unfinished).filter(|_| index != self.next) {
            self.damage(unfinished);
            self.next += 1;
            self.walk = None;
        }
        if chunk > 0 && self.walk.is_none() && self.damaged == Some(index) {
            // Another chunk of an entry that was already reported as damaged.
            return;
        }
        if index > self.next {
            self.missing(index);
            self.next = index;
            self.walk = None;
        }
        let walk = self.walk.get_or_insert_with(|| Walk::new(self.next));
        let layout = match group::open(key, value, index) {
            Ok(group) if value.get(1) == Some(&KIND_GROUP) => EntryLayout::Group(group.count),
            _ => EntryLayout::Chunks(chunk + 1),
        };
        match layout {
            EntryLayout::Group(_) => self.report.groups += 1,
            EntryLayout::Chunks(_) => self.report.chunks += 1,
        }
        let mut entries = Vec::new();
        let stepped = walk.step(key, value, |entry, bytes| entries.push((entry, bytes)));
        for (entry, bytes) in entries {
            self.next = entry.log_id.index + 1;
            if entry.log_id.index < self.end {
                self.report.entries += 1;
                self.report.bytes += bytes as u64;
                (self.on_item)(LogItem::Entry { entry, bytes, layout });
            }
        }
        if let Err(damage) = stepped {
            self.damage(damage);
            self.walk = None;
            self.damaged = Some(index);
            self.next = self.next.max(index.saturating_add(1));
        }
    }

    /// Reports the entries from `self.next` up to `index` as missing. They may have been in a damaged group.
    fn missing(&mut self, index: u64) {
        let from = self.next;
        (self.on_item)(LogItem::Damage(Damage::Missing(from)));
        self.report.damage.push(match index - from {
            1 => Damage::Missing(from).to_string(),
            _ => format!("entries {from} to {} are missing", index - 1),
        });
    }

    fn damage(&mut self, damage: Damage) {
        self.report.damage.push(damage.to_string());
        (self.on_item)(LogItem::Damage(damage));
    }

    /// `bounded` says whether the log's last index is known.
    fn finish(mut self, bounded: bool) {
        if let Some(unfinished) = self.walk.as_ref().and_then(Walk::unfinished) {
            self.damage(unfinished);
            self.next += 1;
        }
        if bounded && self.next < self.end {
            self.missing(self.end);
        }
    }
}
