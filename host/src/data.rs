//! `raftlet data`: reads and changes one module's data through the admin API.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use clap::{Args, Subcommand};
use raftlet_admin::{BODY_BYTES_MAX, Client, ClientError, DataRequest, DisplayedEntry, Operation};
use raftlet_contract::record_keys::from_hex;
use serde_json::Value;
use serde_json::value::RawValue;

use super::admin_client::AdminArgs;
use super::block_on;
use super::hints::Name;
use super::hints::partial;
use super::output::{counted, eprint_line, print_line, print_lines, table};

/// The size of one request. A single line may be twice as large.
const PART_BYTES: usize = 32 << 20;
/// The most entries that the admin API returns at once.
const PAGE_MAX: u64 = 1_000;
const HEADER: &[u8] = b"\"raftlet_export\"";
const LAST_LINE: &[u8] = b"{\"end\":true}\n";

#[derive(Subcommand, Debug)]
pub enum DataCommand {
    List(ListArgs),
    Get(GetArgs),
    Export(ExportArgs),
    Import(ImportArgs),
    Delete(DeleteArgs),
}

#[derive(Args, Debug)]
pub struct Target {
    /// Path of the module
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub at: String,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// List a module's records and raw keys, in key order
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet data list --at /shop\n  raftlet data list --at /shop --table orders --json --limit 0"
)]
pub struct ListArgs {
    /// List only the records of this table
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// List only keys that begin with this text or, if they begin with a number, with that number
    #[arg(long, value_name = "TEXT")]
    prefix: Option<String>,
    /// The most entries to list; 0 lists all
    #[arg(long, value_name = "N", default_value_t = 100)]
    limit: u64,
    /// Print one line of JSON per entry, with complete values, as `export` does
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Print one record, or the value of one raw key
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet data get --table users 7\n  raftlet data get --table seats '[\"show\",12]'\n  raftlet data get orders/7"
)]
pub struct GetArgs {
    /// The key, as `list` shows it
    #[arg(allow_negative_numbers = true)]
    key: String,
    /// The record's table [default: KEY is a raw key]
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Print a line of JSON with the table and the key too, as `export` does
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// Write a consistent copy of a module's data as NDJSON
///
/// The export has the records, the raw keys and the scheduled requests. It includes all writes that were acknowledged
/// before the command began.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet data export shop.ndjson --at /shop")]
pub struct ExportArgs {
    /// The file to write [default: standard output]
    file: Option<PathBuf>,
    /// Export only the records of this table
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    #[command(flatten)]
    target: Target,
}

/// Insert, replace or delete records and raw keys from an NDJSON file
///
/// All lines are checked first; if any is bad, nothing is imported. The module keeps serving requests meanwhile, and
/// updates its indexes. Data that the file doesn't mention stays.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet data import shop.ndjson --at /shop\n  raftlet data import users.ndjson --table users"
)]
pub struct ImportArgs {
    /// A file in the format of `export`, or `-` for standard input
    file: PathBuf,
    /// Each line is a bare record of this table
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Only check the file
    #[arg(long)]
    dry_run: bool,
    /// Accept an incomplete export, one of another module or schema, and records that are invalid or violate a unique
    /// index
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    target: Target,
}

/// Delete records, with their index entries, or raw keys
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet data delete --at /shop --table users 7 8")]
pub struct DeleteArgs {
    /// The keys, as `list` shows them
    #[arg(required = true, value_name = "KEY", allow_negative_numbers = true)]
    keys: Vec<String>,
    /// The records' table [default: they are raw keys]
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    #[command(flatten)]
    target: Target,
}

impl DataCommand {
    pub fn run(self) -> anyhow::Result<()> {
        block_on(async {
            match self {
                DataCommand::List(args) => args.run().await,
                DataCommand::Get(args) => args.run().await,
                DataCommand::Export(args) => args.run().await,
                DataCommand::Import(args) => args.run().await,
                DataCommand::Delete(args) => args.run().await,
            }
        })
    }
}

impl Target {
    pub async fn call<T>(
        &self,
        request: impl AsyncFnOnce(Client, &str) -> Result<T, ClientError>,
    ) -> anyhow::Result<T> {
        self.node.call_on(Name::Module(&self.at), async |admin| request(admin, &self.at).await).await
    }

    pub async fn download(
        &self,
        request: DataRequest,
        mut write: impl FnMut(&[u8]) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        self.call(async |admin, at| {
            admin.download(Operation::Data { at: at.into(), request }, |chunk, _| write(chunk)).await
        })
        .await
    }
}

/// Prints JSON as it is. Returns false if the reader has gone.
fn print_json(json: &str) -> bool {
    // JSON may contain control characters that a terminal would interpret. Their escapes mean the same.
    let escape =
        |char: char| if char.is_control() && char > ' ' { format!("\\u{:04x}", u32::from(char)) } else { char.into() };
    writeln!(io::stdout(), "{}", json.chars().map(escape).collect::<String>()).is_ok()
}

impl ListArgs {
    async fn run(self) -> anyhow::Result<()> {
        let (mut left, mut after) = (if self.limit == 0 { u64::MAX } else { self.limit }, None::<String>);
        let (mut rows, mut tables) = (Vec::new(), None);
        loop {
            let request = DataRequest::List {
                table: self.table.clone(),
                prefix: self.prefix.clone().unwrap_or_default(),
                key: None,
                after: after.as_deref().and_then(from_hex),
                limit: left.min(PAGE_MAX) as usize,
                for_display: !self.json,
                is_stale: false,
            };
            let page = self.target.call(async |admin, at| admin.list_data(at, request).await).await?;
            for entry in &page.entries {
                if !self.json {
                    let DisplayedEntry { table, key, value } = serde_json::from_str(entry.get())?;
                    rows.push([table.unwrap_or_else(|| "-".into()), key, value]);
                } else if !print_json(entry.get()) {
                    return Ok(());
                }
            }
            (left, after, tables) = (left.saturating_sub(page.entries.len() as u64), page.next, tables.or(page.tables));
            if left == 0 || after.is_none() {
                break;
            }
        }
        if !self.json {
            print_lines(table(["table", "key", "value"], rows));
        }
        if after.is_some() {
            eprint_line(format_args!("these are the first {} entries; `--limit 0` lists all", self.limit));
        }
        if let Some(tables) = tables.filter(|tables| !tables.is_empty() && !self.json) {
            let tables: Vec<_> =
                tables.iter().map(|(name, count)| format!("{name} ({})", counted(*count, "record"))).collect();
            eprint_line(format_args!("tables: {}", tables.join(", ")));
        }
        Ok(())
    }
}

impl GetArgs {
    async fn run(self) -> anyhow::Result<()> {
        let request = DataRequest::List {
            table: self.table,
            prefix: String::new(),
            key: Some(self.key),
            after: None,
            limit: 1,
            for_display: false,
            is_stale: false,
        };
        let page = self.target.call(async |admin, at| admin.list_data(at, request).await).await?;
        let line = page.entries.first().context("the node has returned no entry")?.get();
        let members: BTreeMap<String, &RawValue> = serde_json::from_str(line)?;
        let value = ["record", "json", "value"].iter().find_map(|name| members.get(*name)).filter(|_| !self.json);
        print_json(value.map_or(line, |value| value.get()));
        Ok(())
    }
}

impl ExportArgs {
    async fn run(self) -> anyhow::Result<()> {
        let Some(file) = self.file.as_deref().filter(|file| *file != Path::new("-")) else {
            return match self.write_to(&mut io::stdout()).await {
                Err(error) if matches!(error.downcast_ref(), Some(ClientError::Output(e)) if e.kind() == io::ErrorKind::BrokenPipe) => {
                    Ok(())
                }
                result => result.map(drop),
            };
        };
        let write_error = || format!("can't write {}", file.display());
        // Renaming would replace a device or a pipe.
        if fs::metadata(file).is_ok_and(|existing| !existing.is_file()) {
            return self.write_to(&mut fs::File::create(file).with_context(write_error)?).await.map(drop);
        }
        let mut partial =
            tempfile::NamedTempFile::new_in(file.parent().unwrap_or(Path::new(""))).with_context(write_error)?;
        let lines = self.write_to(&mut partial).await?;
        partial.as_file().sync_all().with_context(write_error)?;
        partial.persist(file).with_context(write_error)?;
        print_line(format_args!("exported {} to {}", counted(lines - 2, "item"), file.display()));
        Ok(())
    }

    /// Returns the number of lines.
    async fn write_to(&self, out: &mut impl Write) -> anyhow::Result<u64> {
        let (mut lines, mut tail) = (0, Vec::new());
        let write = |chunk: &[u8]| {
            lines += chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
            tail.extend(&chunk[chunk.len().saturating_sub(LAST_LINE.len() + 1)..]);
            tail.drain(..tail.len().saturating_sub(LAST_LINE.len() + 1));
            out.write_all(chunk)
        };
        self.target.download(DataRequest::Export { table: self.table.clone() }, write).await?;
        ensure!(
            tail.strip_prefix(b"\n") == Some(LAST_LINE),
            "the export is incomplete, because the node has ended it early"
        );
        if self.table.is_none() && super::sql::has_database(&self.target).await {
            eprint_line(
                "warning: this export doesn't include the module's SQL database; use `raftlet sql export` for that",
            );
        }
        Ok(lines)
    }
}

impl ImportArgs {
    async fn run(self) -> anyhow::Result<()> {
        let text =
            crate::input::open_text(&self.file).with_context(|| format!("can't read {}", self.file.display()))?;
        let mut lines = text.trim_ascii().split(|byte| *byte == b'\n');
        let is_export = lines.next().is_some_and(|first| first.windows(HEADER.len()).any(|part| part == HEADER));
        let is_end = |line: &[u8]| {
            line.len() < 100 && serde_json::from_slice::<Value>(line).is_ok_and(|line| line["end"] == true)
        };
        ensure!(!is_export || self.table.is_none(), "--table is for a file of bare records, but this is an export");
        ensure!(
            !is_export || self.force || lines.next_back().is_some_and(is_end),
            "this export is incomplete: its last line, {{\"end\":true}}, is missing; nothing was imported. To import it anyway, \
             use --force"
        );
        let parts = parts(&text);
        if let Some((number, line)) = parts.iter().find(|(_, part)| part.len() > BODY_BYTES_MAX) {
            let hint =
                if line.starts_with(b"[") { "; `jq -c '.[]'` converts an array to one object per line" } else { "" };
            bail!("line {number} exceeds the limit of {BODY_BYTES_MAX} bytes, so nothing was imported{hint}");
        }
        // The node checks a part before it imports it. Here, that has to be done for all parts first.
        let mut changes = 0;
        for part in parts.iter().filter(|_| self.dry_run || parts.len() > 1) {
            changes += self.send(part, true).await?;
        }
        if self.dry_run {
            print_line(format_args!("dry run, nothing was changed; {} would be imported", counted(changes, "item")));
            return Ok(());
        }
        changes = 0;
        for part @ (first_line, _) in &parts {
            changes += self.send(part, false).await.map_err(|error| match first_line {
                1 => error,
                _ => partial(&error, format_args!("all lines before line {first_line} were imported")),
            })?;
        }
        print_line(format_args!("imported {} at {}", counted(changes, "item"), self.target.at));
        Ok(())
    }

    async fn send(&self, (first_line, lines): &(u64, Bytes), is_dry_run: bool) -> anyhow::Result<u64> {
        let request = DataRequest::Import {
            lines: lines.clone(),
            first_line: *first_line,
            table: self.table.clone(),
            force: self.force,
            is_dry_run,
        };
        Ok(self.target.call(async |admin, at| admin.change_data(at, request).await).await?.changes)
    }
}

/// Splits text at line ends, and returns each part with the number of its first line.
fn parts(text: &Bytes) -> Vec<(u64, Bytes)> {
    let (mut parts, mut start, mut end) = (vec![(1, Bytes::new())], 0, 0);
    for (number, line) in (1..).zip(text.split_inclusive(|byte| *byte == b'\n')) {
        if end > start && end - start + line.len() > PART_BYTES {
            parts.push((number, Bytes::new()));
            start = end;
        }
        end += line.len();
        parts.last_mut().expect("there is one").1 = text.slice(start..end);
    }
    parts
}

impl DeleteArgs {
    async fn run(self) -> anyhow::Result<()> {
        let of_table = self.table.as_ref().map(|table| format!(" from {table}")).unwrap_or_default();
        for (position, key) in self.keys.iter().enumerate() {
            let request = DataRequest::Delete { table: self.table.clone(), key: key.clone() };
            self.target.call(async |admin, at| admin.change_data(at, request).await).await.map_err(|error| {
                match position {
                    0 => error,
                    _ => partial(&error, format_args!("the keys before {key} were deleted")),
                }
            })?;
            print_line(format_args!("deleted {key}{of_table}"));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_have_all_lines_with_their_numbers() {
        let line = [&vec![b'x'; PART_BYTES / 3][..], b"\n"].concat();
        let text = Bytes::from([&line.repeat(5)[..], b"last"].concat());
        let parts = parts(&text);
        assert_eq!(parts.iter().map(|(first_line, _)| *first_line).collect::<Vec<_>>(), [1, 3, 5]);
        assert!(parts.into_iter().map(|(_, part)| part).collect::<Vec<_>>().concat() == text);
    }
}
