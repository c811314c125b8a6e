//! `raftlet sql export` and `import`.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::Args;
use raftlet_admin::{DataRequest, Operation};
use raftlet_program::database::MAGIC;
use serde_json::json;

use super::{Target, first_row};
use crate::input;
use crate::module::upload;
use crate::output::{eprint_line, print_line};

const WAL_HEADER_BYTES: usize = 32;
const FRAME_HEADER_BYTES: usize = 24;
const JOURNAL_MAGIC: &[u8] = b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7";

/// Write a module's database to a SQLite file
///
/// The file includes all writes that were acknowledged before the command began.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet sql export shop.db --at /shop")]
pub struct ExportArgs {
    /// The file to write, or `-` for standard output
    file: PathBuf,
    #[command(flatten)]
    target: Target,
}

/// Replace a module's database with a SQLite file
///
/// The file is checked first, and the module's migrations that it lacks are applied. If anything fails, nothing changes. A
/// write-ahead log next to the file (FILE-wal) is included. No program may write to the file meanwhile.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet sql import shop.db --at /shop --baseline 1")]
pub struct ImportArgs {
    /// The database file
    file: PathBuf,
    /// The file already has the changes of the migrations up to this number, so only record them as applied
    #[arg(long, value_name = "N")]
    baseline: Option<u64>,
    #[command(flatten)]
    target: Target,
}

fn sidecar_path(file: &Path, suffix: &str) -> PathBuf {
    let mut name = fs::canonicalize(file).unwrap_or_else(|_| file.into()).into_os_string();
    name.push(suffix);
    name.into()
}

impl ExportArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let (file, write_error) = (&self.file, || format!("can't write {}", self.file.display()));
        if file == Path::new("-") {
            return self.write_to(&mut io::stdout()).await;
        }
        // Renaming would replace a device or a pipe.
        if fs::metadata(file).is_ok_and(|existing| !existing.is_file()) {
            return self.write_to(&mut fs::File::create(file).with_context(write_error)?).await;
        }
        for stale in ["-wal", "-journal"].map(|suffix| sidecar_path(file, suffix)) {
            let exists = fs::metadata(&stale).is_ok_and(|stale| stale.len() > 0);
            ensure!(!exists, "SQLite would apply {} to the export; delete it, or choose another name", stale.display());
        }
        let mut partial =
            tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new(""))).with_context(write_error)?;
        self.write_to(&mut partial).await?;
        partial.flush().and_then(|()| partial.as_file().sync_all()).with_context(write_error)?;
        let bytes = partial.persist(file).with_context(write_error)?.metadata()?.len();
        print_line(format_args!("exported {bytes} bytes to {}", file.display()));
        Ok(())
    }

    async fn write_to(&self, out: &mut impl io::Write) -> anyhow::Result<()> {
        self.target.download(DataRequest::ExportDatabase, |chunk| out.write_all(chunk)).await
    }
}

impl ImportArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let database = read(&self.file).with_context(|| format!("can't import {}", self.file.display()))?;
        let import =
            Operation::ImportDatabase { at: self.target.at.clone(), baseline: self.baseline, reports_progress: true };
        print_line(upload(&self.target.node, import, database).await?.change.unwrap_or_default());
        // No reason to reject the file: SQLite doesn't enforce foreign keys by default, so many files have such rows.
        match first_row(&self.target, "SELECT * FROM pragma_foreign_key_check LIMIT 1").await {
            Ok(None) => {}
            Ok(Some(row)) => eprint_line(format_args!(
                "warning: the table {} has rows whose foreign key has no match in {}. Migrations that rebuild a table fail until \
                 they are fixed; `PRAGMA foreign_key_check` lists them",
                json!(row.first()),
                json!(row.get(2))
            )),
            Err(error) => eprint_line(format_args!("warning: the foreign keys were not checked: {error:#}")),
        }
        Ok(())
    }
}

fn read(file: &Path) -> anyhow::Result<Bytes> {
    let database = input::open(file)?;
    ensure!(
        database.starts_with(MAGIC),
        "it is not a SQLite database, or it is encrypted; to run a file of statements, use `raftlet sql --write < FILE`"
    );
    let optional = |suffix| match input::open(&sidecar_path(file, suffix)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Bytes::new()),
        result => result.with_context(|| format!("can't read its file {suffix}")),
    };
    if optional("-journal")?.starts_with(JOURNAL_MAGIC) {
        bail!(
            "it has an unfinished transaction in its -journal file; read from it once with sqlite3, which rolls that back"
        );
    }
    let wal = optional("-wal")?;
    let Committed { pages, file_bytes } =
        read_wal(&database, &wal).context("its -wal file doesn't belong to it, or is damaged")?;
    if pages.is_empty() {
        return Ok(database);
    }
    Ok(input::temporary(|copy| {
        copy.write_all(&database)?;
        pages.iter().try_for_each(|(index, page)| copy.write_all_at(page, (index * page.len()) as u64))?;
        copy.set_len(file_bytes)
    })?)
}

#[derive(Default)]
struct Committed<'w> {
    /// By their index in the database.
    pages: BTreeMap<usize, &'w [u8]>,
    file_bytes: u64,
}

/// Finds the committed pages of a write-ahead log (<https://sqlite.org/fileformat.html#the_write_ahead_log>).
/// As in SQLite, the log ends at the first frame with a wrong salt or checksum.
fn read_wal<'w>(database: &[u8], wal: &'w [u8]) -> Option<Committed<'w>> {
    let mut committed = Committed::default();
    let Some((header, frames)) = wal.split_at_checked(WAL_HEADER_BYTES) else { return Some(committed) };
    let number = |bytes: &[u8], at: usize| u32::from_be_bytes([bytes[at], bytes[at + 1], bytes[at + 2], bytes[at + 3]]);
    let word: fn([u8; 4]) -> u32 = match number(header, 0) {
        0x377f_0682 => u32::from_le_bytes,
        0x377f_0683 => u32::from_be_bytes,
        _ => return None,
    };
    let add = |sum: [u32; 2], bytes: &[u8]| {
        bytes.as_chunks::<4>().0.chunks_exact(2).fold(sum, |[first, second], pair| {
            let first = first.wrapping_add(word(pair[0])).wrapping_add(second);
            [first, second.wrapping_add(word(pair[1])).wrapping_add(first)]
        })
    };
    let (page_bytes, mut sum) = (number(header, 8) as usize, add([0; 2], &header[..24]));
    let own_page_bytes = usize::from(*database.get(16)?) << 8 | usize::from(*database.get(17)?) << 16;
    if sum != [number(header, 24), number(header, 28)] || page_bytes != own_page_bytes {
        return None;
    }
    let mut uncommitted = Vec::new();
    for frame in frames.chunks_exact(FRAME_HEADER_BYTES + page_bytes) {
        let page = &frame[FRAME_HEADER_BYTES..];
        sum = add(add(sum, &frame[..8]), page);
        if frame[8..16] != header[16..24] || sum != [number(frame, 16), number(frame, 20)] {
            break;
        }
        uncommitted.push(((number(frame, 0) as usize).checked_sub(1)?, page));
        if let pages @ 1.. = number(frame, 4) as usize {
            committed.file_bytes = (pages * page_bytes) as u64;
            committed.pages.extend(uncommitted.drain(..).filter(|(index, _)| *index < pages));
        }
    }
    Some(committed)
}
