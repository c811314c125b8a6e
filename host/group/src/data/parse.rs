//! Parses one line of an import.

use std::collections::BTreeMap;

use raftlet_contract::record_keys::{INDEX, KeyType, RECORD};
use raftlet_program::RecordChange;
use raftlet_state::{DataChange, Mount, ScheduledChange};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde::de::{Deserializer, Error as _, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::FORMAT;
use super::keys::{self, json_bytes};

pub(super) enum Line {
    Change(DataChange),
    /// An export's header, with the next command number.
    Header(u64),
    /// An export's last line, or an index entry that the module derives itself.
    Nothing,
}

/// The members of a line that haven't been used yet.
struct Members<'a>(BTreeMap<String, &'a RawValue>);

/// Limits on what takes many times its size once it is parsed.
const MEMBERS_MAX: usize = 64;
const STRUCTURE_BYTES_MAX: usize = 1 << 20;

impl<'a> Deserialize<'a> for Members<'a> {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_map(Members(BTreeMap::new()))
    }
}

impl<'a> Visitor<'a> for Members<'a> {
    type Value = Self;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some((name, value)) = map.next_entry::<String, &RawValue>()? {
            if ["key", "headers"].contains(&&*name)
                && value.get().starts_with('[')
                && value.get().len() > STRUCTURE_BYTES_MAX
            {
                return Err(A::Error::custom(format!("{name:?} exceeds the limit of {STRUCTURE_BYTES_MAX} bytes")));
            }
            self.0.insert(name, value);
            if self.0.len() > MEMBERS_MAX {
                return Err(A::Error::custom(format!("it exceeds the limit of {MEMBERS_MAX} members")));
            }
        }
        Ok(self)
    }
}

impl<'a> Members<'a> {
    fn raw(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name).map(RawValue::get)
    }

    fn optional<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        self.raw(name)
            .map(|json| serde_json::from_str(json).map_err(|error| format!("invalid {name:?}: {}", reason(&error))))
            .transpose()
    }

    fn required<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, String> {
        self.optional(name)?.ok_or_else(|| format!("{name:?} is missing"))
    }

    fn bytes(&mut self, name: &str) -> Result<Option<Vec<u8>>, String> {
        self.raw(name).map(|json| json_bytes(json).map_err(|error| format!("invalid {name:?}: {error}"))).transpose()
    }
}

/// serde's message without its position, whose line would always be 1.
fn reason(error: &serde_json::Error) -> String {
    let text = error.to_string();
    text.rsplit_once(" at line ").map_or(&*text, |(reason, _)| reason).into()
}

fn invalid_json(error: serde_json::Error) -> String {
    format!("expected one JSON object per line: {} at column {}", reason(&error), error.column())
}

/// With a `table`, the line is only a record.
pub(super) fn line(mount: &Mount, text: &[u8], table: Option<&str>, force: bool) -> Result<Line, String> {
    if text.strip_prefix(b"[").is_some_and(|rest| rest.trim_ascii_start().first().is_none_or(|next| *next == b'{')) {
        return Err("expected one JSON object per line, not an array; `jq -c '.[]'` converts it".into());
    }
    // What `list --json` prints is not a bare record.
    let is_listed = |table: &&str| {
        let members = serde_json::from_slice(text).map(|Members(members)| members).unwrap_or_default();
        members.keys().eq(["key", "record", "table"])
            && serde_json::from_str::<String>(members["table"].get()).is_ok_and(|listed| listed == *table)
    };
    if let Some(table) = table.filter(|table| !is_listed(table)) {
        let json = serde_json::from_slice::<&RawValue>(text).map_err(invalid_json)?.get().into();
        return Ok(Line::Change(DataChange::Record(RecordChange { table: table.into(), key: Vec::new(), json })));
    }
    let mut members = serde_json::from_slice::<Members<'_>>(text).map_err(invalid_json)?;
    let line = if let Some(format) = members.optional("raftlet_export")? {
        header(mount, format, &mut members, force)?
    } else if members.0.len() == 1 && members.raw("end").is_some() {
        Line::Nothing
    } else if let Some(name) = members.optional("scheduled")? {
        scheduled(name, &mut members)?
    } else if let Some(table) = members.optional("table")? {
        record(mount, table, &mut members, force)?
    } else {
        let key = members
            .bytes("key")?
            .ok_or(r#"the line has neither "table" nor "key"; for bare records, name their table"#)?;
        let json = members.raw("json").map(Vec::from);
        match (json, members.bytes("value")?, members.optional("delete")? == Some(true)) {
            (Some(value), None, false) | (None, Some(value), false) => raw(mount, key, Some(value))?,
            (None, None, true) => raw(mount, key, None)?,
            _ => return Err(r#"a key needs exactly one of "json", "value" and "delete": true"#.into()),
        }
    };
    members.0.keys().next().map_or(Ok(line), |name| Err(format!("unexpected member {name:?}")))
}

fn header(mount: &Mount, format: u32, members: &mut Members<'_>, force: bool) -> Result<Line, String> {
    if format != FORMAT {
        return Err(format!("this export has format {format}, but this release reads only format {FORMAT}"));
    }
    let (name, schema): (String, u32) = (members.required("module")?, members.required("schema")?);
    let description = mount.module.compiled.description();
    if !force && (&name, schema) != (&description.name, description.schema) {
        return Err(format!(
            "this is an export of {name:?} with schema {schema}, but the module at {} is {:?} with schema {}; an import runs \
             no migration, so deploy the matching version first, or use --force",
            mount.path(),
            description.name,
            description.schema
        ));
    }
    Ok(Line::Header(members.optional("next_command")?.unwrap_or(0)))
}

fn scheduled(name: String, members: &mut Members<'_>) -> Result<Line, String> {
    Ok(Line::Change(DataChange::Schedule(Box::new(ScheduledChange {
        name,
        time_ms: members.required("time_ms")?,
        method: members.required("method")?,
        path: members.required("path")?,
        query: members.optional("query")?.unwrap_or_default(),
        headers: members.optional("headers")?.unwrap_or_default(),
        body: members.bytes("body")?.unwrap_or_default(),
        error: members.optional("error")?,
    }))))
}

fn record(mount: &Mount, table: String, members: &mut Members<'_>, force: bool) -> Result<Line, String> {
    let (key, json, is_deleted) =
        (members.raw("key"), members.raw("record"), members.optional("delete")? == Some(true));
    let json = if is_deleted { "" } else { json.ok_or(r#"a line with "table" needs "record", or "delete": true"#)? };
    let key = match (members.bytes("raw_key")?, mount.table(&table)) {
        (Some(raw_key), None) if !is_deleted && !force && changes_indexed_record(mount, &table, &raw_key, json) => {
            return Err(format!(
                "this would change a record of table {table:?}, whose indexes the module can't update; delete the record first, \
                 or rebuild the module with the Rust SDK 0.4.0 or later"
            ));
        }
        (Some(raw_key), _) if !is_deleted => return raw(mount, raw_key, Some(json.into())),
        (Some(raw_key), _) => {
            let prefix = [table.as_bytes(), &[RECORD]].concat();
            raw_key.strip_prefix(&prefix[..]).ok_or(r#""raw_key" doesn't belong to this table"#)?.to_vec()
        }
        (None, None) => return Err(undeclared(mount, &table)),
        (None, Some(declared)) => match key {
            Some(key) => keys::encode(KeyType::of(&declared.key_type).as_ref(), key)
                .map_err(|error| format!("invalid \"key\": {error}"))?,
            None if is_deleted => return Err(r#""key" is missing"#.into()),
            None => Vec::new(),
        },
    };
    Ok(Line::Change(DataChange::Record(RecordChange { table, key, json: json.into() })))
}

fn changes_indexed_record(mount: &Mount, table: &str, raw_key: &[u8], json: &str) -> bool {
    let [start, end] = [INDEX, INDEX + 1].map(|kind| [table.as_bytes(), &[kind]].concat());
    mount.map.get(raw_key).is_some_and(|stored| stored.value() != json.as_bytes())
        && mount.map.count(Some(&start), Some(&end)) > 0
}

/// The error for records of a table that the module doesn't declare.
pub(super) fn undeclared(mount: &Mount, table: &str) -> String {
    let names: Vec<&str> = mount.module.compiled.description().tables.iter().map(|table| &*table.name).collect();
    if names.is_empty() {
        return format!(
            "the module can't index records of table {table:?}; only modules built with the Rust SDK 0.4.0 or later have tables"
        );
    }
    format!("the module has no table {table:?}; its tables: {}", names.join(", "))
}

/// An export of a module that declared no tables has their records and index entries as raw keys.
fn raw(mount: &Mount, key: Vec<u8>, value: Option<Vec<u8>>) -> Result<Line, String> {
    Ok(Line::Change(match (mount.table_of(&key), value) {
        (Some((table, RECORD, key)), value) => {
            let not_json = || format!("the key belongs to the table {:?}, but its value is not JSON", table.name);
            let text = |value| String::from_utf8(value).ok().filter(|json| !json.is_empty()).ok_or_else(not_json);
            let json = value.map(text).transpose()?.unwrap_or_default();
            DataChange::Record(RecordChange { table: table.name.clone(), key: key.into(), json })
        }
        (Some(_), _) => return Ok(Line::Nothing),
        (None, Some(value)) => DataChange::Set { key, value },
        (None, None) => DataChange::Delete { key },
    }))
}
