//! Lists and exports a module's store.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use raftlet_admin::{DataPage, DisplayedEntry};
use raftlet_contract::record_keys::{INDEX, KeyType, RECORD, key_json, to_hex};
use raftlet_program::Rejection;
use raftlet_program::schedule::{self, RESERVED, ScheduledRequest};
use raftlet_program::{KeyRange, Order, ReadStore, RecordChange};
use raftlet_state::{DataChange, Mount};
use serde_json::json;
use serde_json::value::RawValue;

use super::FORMAT;
use super::keys::{self, as_json, bytes_json};

/// A page, or a piece of an export, ends when it has this many bytes.
const CHUNK_BYTES: usize = 1 << 20;
/// For display, keys and values are truncated to this many characters.
const CHARS_SHOWN: usize = 500;
/// The type of an undeclared table's keys is guessed from this many records.
const SAMPLES: usize = 20;
const TABLES_MAX: usize = 1_000;

/// Which part of the store to read.
#[derive(Debug, Clone, Default)]
pub struct Selection {
    pub table: Option<String>,
    /// The beginning of a raw key, or of the string with which a record's key begins; or another first part of its key.
    pub prefix: String,
    /// One key, as a user types it.
    pub key: Option<String>,
}

#[derive(Debug, Clone, Default)]
pub struct Page {
    pub after: Option<Vec<u8>>,
    pub limit: usize,
    /// Returns keys and values as shortened text, which needs no exact JSON parser.
    pub for_display: bool,
}

/// What a key of the store is.
enum Item<'a> {
    Record {
        table: &'a str,
        key: &'a [u8],
        json: &'a str,
        key_type: Option<&'a str>,
    },
    /// The module derives the entries of a declared table, so an export leaves them out.
    IndexEntry {
        is_declared: bool,
    },
    Raw,
}

fn classify<'a>(mount: &'a Mount, key: &'a [u8], value: &'a [u8]) -> Item<'a> {
    if let Some((table, kind, key)) = mount.table_of(key) {
        let record = |json| Item::Record { table: &table.name, key, json, key_type: Some(&table.key_type) };
        return if kind == INDEX {
            Item::IndexEntry { is_declared: true }
        } else {
            as_json(value).map_or(Item::Raw, record)
        };
    }
    let Some(end) = key.iter().position(|byte| *byte <= INDEX).filter(|end| *end > 0) else { return Item::Raw };
    let Ok(table) = str::from_utf8(&key[..end]) else { return Item::Raw };
    if key[end] == INDEX {
        let names_record = value.strip_prefix(table.as_bytes()).is_some_and(|rest| rest.first() == Some(&RECORD));
        return if names_record { Item::IndexEntry { is_declared: false } } else { Item::Raw };
    }
    as_json(value).map_or(Item::Raw, |json| Item::Record { table, key: &key[end + 1..], json, key_type: None })
}

fn record_key_json(key: &[u8], json: &str, key_type: Option<&str>) -> String {
    let key_type = key_type.map_or_else(|| keys::infer(key, json), KeyType::of);
    let decoded = key_json(key_type.as_ref(), key);
    // `Some(None)` looks like `None`.
    let is_exact = keys::encode(key_type.as_ref(), &decoded).is_ok_and(|encoded| encoded == key);
    if is_exact { decoded } else { key_json(None, key) }
}

fn line(item: &Item<'_>, raw_key: &[u8], value: &[u8]) -> String {
    match item {
        Item::Record { table, key, json, key_type } => {
            // A guessed key is only for the reader.
            let exact = key_type.map_or_else(|| format!(r#","raw_key":{}"#, bytes_json(raw_key)), |_| String::new());
            format!(
                r#"{{"table":{},"key":{},"record":{json}{exact}}}"#,
                json!(table),
                record_key_json(key, json, *key_type)
            )
        }
        _ => match as_json(value) {
            Some(json) => format!(r#"{{"key":{},"json":{json}}}"#, bytes_json(raw_key)),
            None => format!(r#"{{"key":{},"value":{}}}"#, bytes_json(raw_key), bytes_json(value)),
        },
    }
}

fn display_line(item: &Item<'_>, raw_key: &[u8], value: &[u8]) -> String {
    let short = |mut text: String| {
        if let Some((end, _)) = text.char_indices().nth(CHARS_SHOWN) {
            text.replace_range(end.., "…");
        }
        text
    };
    let (table, key) = match item {
        Item::Record { table, key, json, key_type } => (Some(table), record_key_json(key, json, *key_type)),
        _ => (None, bytes_json(raw_key)),
    };
    // Without quotes if it can be typed like that.
    let bare = serde_json::from_str::<String>(&key).ok();
    let bare = bare.filter(|text| !text.is_empty() && text.trim() == text && key.len() == text.len() + 2);
    let value = match str::from_utf8(value) {
        Ok(text) if !text.contains('\0') => text.chars().take(CHARS_SHOWN + 1).collect(),
        _ => format!("{} bytes: {}", value.len(), value[..value.len().min(CHARS_SHOWN / 4)].escape_ascii()),
    };
    json!(DisplayedEntry {
        table: table.map(|table| table.to_string()),
        key: short(bare.unwrap_or(key)),
        value: short(value)
    })
    .to_string()
}

fn scan<'a>(mount: &'a Mount, prefix: &'a [u8], start: &'a [u8]) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
    let range = KeyRange { start: Some(start.max(prefix)), end: Some(&RESERVED), order: Order::Ascending };
    mount.map.scan(range).take_while(move |(key, _)| key.starts_with(prefix))
}

fn table_prefix(table: &str) -> Vec<u8> {
    [table.as_bytes(), &[RECORD]].concat()
}

/// The declared tables and those that have records, each with its number of records.
fn tables(mount: &Mount) -> BTreeMap<String, u64> {
    let count = |table: &str| mount.map.count(Some(&table_prefix(table)), Some(&[table.as_bytes(), &[INDEX]].concat()));
    let declared = mount.module.compiled.description().tables.iter();
    let mut tables: BTreeMap<String, u64> = declared.map(|table| (table.name.clone(), count(&table.name))).collect();
    let mut start = Vec::new();
    while tables.len() < TABLES_MAX {
        let name_of = |(key, value)| match classify(mount, key, value) {
            Item::Record { table, .. } => Some(table.to_owned()),
            _ => None,
        };
        let Some(table) = scan(mount, &[], &start).find_map(name_of) else { break };
        start = [table.as_bytes(), &[INDEX + 1]].concat();
        tables.insert(table.clone(), count(&table));
    }
    tables
}

fn check_table(mount: &Mount, table: &str) -> Result<(), Rejection> {
    if mount.table(table).is_some() || scan(mount, &table_prefix(table), &[]).next().is_some() {
        return Ok(());
    }
    let names: Vec<String> = tables(mount).into_keys().take(20).collect();
    let others =
        if names.is_empty() { "it has only raw keys".into() } else { format!("its tables: {}", names.join(", ")) };
    Err(format!("the module at {} has no table {table:?}; {others}", mount.path()).into())
}

/// The declared type of a table's keys, or some guesses.
fn key_types(mount: &Mount, table: &str) -> Vec<Option<KeyType>> {
    let prefix = table_prefix(table);
    let infer = |(key, value): (&[u8], &[u8])| keys::infer(&key[prefix.len()..], as_json(value)?);
    match mount.table(table) {
        Some(table) => vec![KeyType::of(&table.key_type)],
        None => scan(mount, &prefix, &[]).take(SAMPLES).map(infer).collect(),
    }
}

/// Encodes the beginning of a string, or else the whole first part of a key.
fn key_prefix(mount: &Mount, table: &str, text: &str) -> Result<Vec<u8>, Rejection> {
    let mut first = key_types(mount, table).into_iter().flatten().next();
    while let Some(KeyType::Tuple(parts)) = first {
        first = parts.into_iter().next();
    }
    if text.is_empty() || first == Some(KeyType::Text) {
        return Ok(keys::escaped(text).collect());
    }
    keys::encode(first.as_ref(), text)
        .map_err(|_| format!("{text} is not a possible first part of the keys of table {table:?}"))
        .map_err(Into::into)
}

/// The store key of an existing record or raw key.
fn find(mount: &Mount, table: Option<&str>, text: &str) -> Result<Vec<u8>, Rejection> {
    let exists = |key: &Vec<u8>| *key < RESERVED.to_vec() && mount.map.get(key).is_some();
    let Some(table) = table else {
        let hint = if tables(mount).is_empty() { "" } else { "; for a record, name its table too" };
        let key = Some(keys::json_bytes(&keys::typed(text, true))?).filter(exists);
        return key
            .ok_or_else(|| format!("the module at {} has no key {text}{hint}", mount.path()))
            .map_err(Into::into);
    };
    check_table(mount, table)?;
    let prefix = table_prefix(table);
    let encode = |key_type: &Option<KeyType>| {
        keys::encode(key_type.as_ref(), &keys::typed(text, *key_type == Some(KeyType::Text)))
    };
    let encoded: Vec<_> = key_types(mount, table).iter().map(encode).collect();
    if let Some(Err(reason)) = encoded.first().filter(|_| encoded.iter().all(Result::is_err)) {
        return Err(format!("table {table:?} has no record {text}; {reason}").into());
    }
    let found = encoded.iter().flatten().map(|key| [&prefix[..], key].concat()).find(exists);
    found.ok_or_else(|| format!("table {table:?} has no record {text}")).map_err(Into::into)
}

/// The change that deletes a record or a raw key.
///
/// # Errors
/// It doesn't exist.
pub fn deletion(mount: &Mount, table: Option<&str>, key: &str) -> Result<DataChange, Rejection> {
    let key = find(mount, table, key)?;
    Ok(match table {
        Some(table) => DataChange::Record(RecordChange {
            table: table.into(),
            key: key[table.len() + 1..].into(),
            json: String::new(),
        }),
        None => DataChange::Delete { key },
    })
}

/// One page of records and raw keys. The first page of the whole store also lists the tables.
///
/// # Errors
/// The selected table or key doesn't exist.
pub fn page(
    mount: &Mount,
    selection: &Selection,
    Page { after, limit, for_display }: &Page,
) -> Result<DataPage, Rejection> {
    let prefix = match selection {
        Selection { table, key: Some(key), .. } => find(mount, table.as_deref(), key)?,
        Selection { table: Some(table), prefix, .. } => {
            check_table(mount, table)?;
            [table_prefix(table), key_prefix(mount, table, prefix)?].concat()
        }
        Selection { prefix, .. } => prefix.clone().into(),
    };
    let start = after.as_ref().map_or_else(Vec::new, |after| [after, &[0][..]].concat());
    let found = scan(mount, &prefix, &start).take(if selection.key.is_some() { 1 } else { usize::MAX });
    let found = found.map(|(key, value)| (classify(mount, key, value), key, value));
    let mut found =
        found.filter(|(item, ..)| selection.key.is_some() || !matches!(item, Item::IndexEntry { .. })).peekable();
    let (mut entries, mut bytes, mut next) = (Vec::new(), 0, None);
    while entries.len() < *limit
        && bytes < CHUNK_BYTES
        && let Some((item, key, value)) = found.next()
    {
        entries.push(if *for_display { display_line(&item, key, value) } else { line(&item, key, value) });
        bytes += entries.last().map_or(0, String::len);
        next = found.peek().map(|_| key);
    }
    let is_whole_store = prefix.is_empty() && after.is_none() && selection.key.is_none();
    let tables = is_whole_store.then(|| tables(mount));
    let entries =
        entries.into_iter().map(RawValue::from_string).collect::<Result<_, _>>().map_err(|error| error.to_string())?;
    Ok(DataPage { entries, next: next.map(to_hex), tables })
}

/// The lines of an export, in pieces: a header, the data, the scheduled requests, and a line that marks the end.
///
/// # Errors
/// The table doesn't exist, or a migration is in progress.
pub fn export(mount: Arc<Mount>, table: Option<String>) -> Result<impl Iterator<Item = String> + Send, Rejection> {
    table.as_ref().map_or(Ok(()), |table| check_table(&mount, table))?;
    let description = mount.module.compiled.description();
    if let Some(migration) = &mount.migration {
        return Err(format!(
            "the data at {} is being migrated from schema {} to {}, so an export would have both formats; wait until that \
             has ended, or take a backup",
            mount.path(),
            migration.from_schema,
            description.schema
        ).into());
    }
    let (name, schema, number) = (json!(description.name), description.schema, mount.first_command);
    let header =
        format!("{{\"raftlet_export\":{FORMAT},\"module\":{name},\"schema\":{schema},\"next_command\":{number}}}\n");
    // A table's records and index entries are adjacent.
    let (mut start, end) = match &table {
        Some(table) => (Some(table_prefix(table)), Some([table.as_bytes(), &[INDEX + 1]].concat())),
        None => (Some(Vec::new()), None),
    };
    let store = mount.map.clone();
    let chunks = std::iter::from_fn(move || {
        let (from, mut chunk) = (start.take()?, String::new());
        for (key, value) in scan(&mount, &[], &from).take_while(|(key, _)| end.as_deref().is_none_or(|end| *key < end))
        {
            if chunk.len() >= CHUNK_BYTES {
                start = Some(key.to_vec());
                return Some(chunk);
            }
            match classify(&mount, key, value) {
                Item::IndexEntry { is_declared: true } => {}
                item => _ = writeln!(chunk, "{}", line(&item, key, value)),
            }
        }
        Some(chunk)
    });
    let mut cursor = Vec::new();
    let scheduled = std::iter::from_fn(move || {
        let (next, schedule_key, scheduled, error) = schedule::after(&store, &cursor).filter(|_| table.is_none())?;
        cursor = next;
        Some(scheduled_line(schedule_key.time_ms, &scheduled, error.as_deref()))
    });
    Ok(std::iter::once(header).chain(chunks).chain(scheduled).chain(["{\"end\":true}\n".into()]))
}

fn scheduled_line(time_ms: u64, scheduled: &ScheduledRequest, error: Option<&str>) -> String {
    let request = scheduled.request();
    let headers: Vec<_> =
        request.headers.iter().map(|header| (&header.name, String::from_utf8_lossy(&header.value))).collect();
    let (name, method, path, query) =
        (json!(scheduled.name), json!(request.method.name()), json!(request.path), json!(request.query));
    let error = error.map(|reason| format!(r#","error":{}"#, json!(reason))).unwrap_or_default();
    let request = format!(
        r#""method":{method},"path":{path},"query":{query},"headers":{},"body":{}"#,
        json!(headers),
        bytes_json(&request.body)
    );
    format!("{{\"scheduled\":{name},\"time_ms\":{time_ms},{request}{error}}}\n")
}
