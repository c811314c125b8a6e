//! The optional exports `maintenance` and `tables`, in the canonical ABI. The host adds their types to the module, and hosts
//! before 0.4.0 ignore them.

use std::cell::RefCell;

use super::table::Table;
use super::verify::{self, Budget, Cursor, Unindexable};
use crate::guest::abi::List;
use crate::guest::{Level, Store, log};

/// `cause.recheck`
const RECHECK: u32 = 2;

thread_local! {
    static CURRENT_RECORD: RefCell<Option<(&'static Table, Vec<u8>)>> = const { RefCell::new(None) };
}

#[repr(C)]
struct Progress {
    cursor: List<u8>,
    is_done: bool,
    changes: List<List<u8>>,
    warnings: List<List<u8>>,
}

#[repr(C)]
struct TableInfo {
    name: List<u8>,
    key_type: List<u8>,
}

#[repr(C)]
struct Change {
    table: List<u8>,
    key: List<u8>,
    json: List<u8>,
}

#[repr(C)]
struct Rejection {
    position: u32,
    reason: List<u8>,
}

/// Names the record in the message of a panic that follows, for example in the module's `indexes()`.
pub(super) fn set_current_record(table: &'static Table, key: &[u8]) {
    CURRENT_RECORD.set(Some((table, key.to_vec())));
}

/// The exports reach this code only through a [`Table`], so the linker leaves it out of modules that have none.
pub(super) struct Operations {
    start: fn(Tables, (bool, bool, bool), &[u8]) -> Progress,
    step: fn(Tables, &[u8]) -> Progress,
    check_written: fn(Tables, &[&[u8]]) -> usize,
    change: fn(Tables, &[Change], bool) -> Vec<Rejection>,
}

type Tables<'a> = &'a [&'static Table];

pub(super) static OPERATIONS: Operations = Operations {
    start: |tables, flags, rehearsal| {
        let rehearsal: Option<Cursor> = serde_json::from_slice(rehearsal).ok();
        progress(&verify::start(&mut begin(), tables, flags, rehearsal.as_ref()))
    },
    step: |tables, cursor| {
        let (mut store, mut cursor) = (begin(), serde_json::from_slice(cursor).expect("this module has written it"));
        verify::step(&mut store, tables, &mut cursor, Budget::STEP);
        progress(&cursor)
    },
    check_written: |tables, keys| super::written::check(&mut begin(), tables, keys, Budget::STEP),
    change: |tables, changes, force| {
        let mut store = begin();
        let rejection = |(position, Change { table, key, json }): (u32, &Change)| {
            let change = (&*String::from_utf8_lossy(table.items()), key.items(), json.items());
            let reason = super::operator::change(&mut store, tables, change, force).err()?;
            Some(Rejection { position, reason: List::new(reason.into()) })
        };
        (0..).zip(changes).filter_map(rejection).collect()
    },
};

fn begin() -> Store {
    std::panic::set_hook(Box::new(|panic| {
        let record = CURRENT_RECORD.take().map(|(table, key)| format!("{}: ", table.record_name(&key)));
        let reason =
            panic.payload().downcast_ref().map_or_else(|| panic.to_string(), |Unindexable(reason)| reason.clone());
        log(Level::Error, &format!("{}{reason}", record.unwrap_or_default()));
    }));
    Store::new()
}

fn progress(cursor: &Cursor) -> Progress {
    let texts = |texts: Vec<String>| List::new(texts.into_iter().map(|text| List::new(text.into())).collect());
    let (changes, warnings) = cursor.messages();
    Progress {
        cursor: List::new(serde_json::to_vec(cursor).expect("text and numbers can be serialized")),
        is_done: cursor.is_done(),
        changes: texts(changes),
        warnings: texts(warnings),
    }
}

fn maintain(run: impl FnOnce(&Operations, Tables) -> Progress) -> *const Progress {
    let tables = Table::all();
    let done = || Progress {
        cursor: List::new(vec![]),
        is_done: true,
        changes: List::new(vec![]),
        warnings: List::new(vec![]),
    };
    Box::leak(Box::new(tables.first().map_or_else(done, |table| run(table.operations, &tables))))
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#start")]
extern "C" fn start(
    cause: u32,
    is_migrating: u32,
    first: *const u8,
    count: usize,
    is_incomplete: u32,
) -> *const Progress {
    let flags = (cause == RECHECK, is_migrating != 0, is_incomplete != 0);
    maintain(|own, tables| (own.start)(tables, flags, List { first, count }.items()))
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#step")]
extern "C" fn step(first: *const u8, count: usize) -> *const Progress {
    maintain(|own, tables| (own.step)(tables, List { first, count }.items()))
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#check-written")]
extern "C" fn check_written(first: *const List<u8>, count: usize) -> usize {
    let (tables, keys) = (Table::all(), List { first, count });
    let keys: Vec<&[u8]> = keys.items().iter().map(List::items).collect();
    tables.first().map_or(count, |table| (table.operations.check_written)(&tables, &keys))
}

#[unsafe(export_name = "raftlet:machine/tables@0.1.0#get-tables")]
extern "C" fn get_tables() -> *const List<TableInfo> {
    let (tables, mut infos) = (Table::all(), Vec::<TableInfo>::new());
    for table in tables.iter().map(|table| verify::types_of(&tables, table.name)[0]) {
        if infos.iter().all(|info| info.name.items() != table.name.as_bytes()) {
            infos
                .push(TableInfo { name: List::new(table.name.into()), key_type: List::new((table.key_type)().into()) });
        }
    }
    Box::leak(Box::new(List::new(infos)))
}

#[unsafe(export_name = "raftlet:machine/tables@0.1.0#change-records")]
extern "C" fn change_records(first: *const Change, count: usize, force: u32) -> *const List<Rejection> {
    // The host passes only changes of tables that `get-tables` has listed.
    let tables = Table::all();
    Box::leak(Box::new(List::new((tables[0].operations.change)(&tables, List { first, count }.items(), force != 0))))
}
