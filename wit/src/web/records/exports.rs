//! The optional exports `maintenance` and `tables`, in the canonical ABI. The host adds their types to the module, and hosts
//! before 0.4.0 ignore them. Nothing is freed, because each call has an instance of its own.

use std::cell::RefCell;

use super::table::Table;
use super::verify::{self, Budget, Cursor};
use crate::guest::{Level, Store, log};

/// `cause.recheck`
const RECHECK: u32 = 2;

thread_local! {
    static CURRENT_RECORD: RefCell<Option<(&'static Table, Vec<u8>)>> = const { RefCell::new(None) };
}

/// `list<T>`, or `string` for bytes.
#[repr(C)]
struct List<T> {
    first: *const T,
    count: usize,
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

impl<T> List<T> {
    fn new(items: Vec<T>) -> Self {
        let items = items.leak();
        List { first: items.as_ptr(), count: items.len() }
    }

    fn items(&self) -> &[T] {
        // SAFETY: the host or `new` has allocated and initialized the items, and nothing frees them.
        unsafe { std::slice::from_raw_parts(self.first, self.count) }
    }
}

/// Names the record in the message of a panic that follows, for example in the module's `indexes()`.
pub(super) fn set_current_record(table: &'static Table, key: &[u8]) {
    CURRENT_RECORD.set(Some((table, key.to_vec())));
}

fn begin() -> (Store, Vec<&'static Table>) {
    std::panic::set_hook(Box::new(|panic| {
        let record = CURRENT_RECORD.take().map(|(table, key)| format!("{}: ", table.record_name(&key)));
        log(Level::Error, &format!("{}{panic}", record.unwrap_or_default()));
    }));
    (Store::new(), Table::all())
}

fn progress(cursor: &Cursor) -> *const Progress {
    let texts = |texts: Vec<String>| List::new(texts.into_iter().map(|text| List::new(text.into())).collect());
    let (changes, warnings) = cursor.messages();
    Box::leak(Box::new(Progress {
        cursor: List::new(serde_json::to_vec(cursor).expect("text and numbers can be serialized")),
        is_done: cursor.is_done(),
        changes: texts(changes),
        warnings: texts(warnings),
    }))
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#start")]
extern "C" fn start(cause: u32, is_migrating: u32, first: *const u8, count: usize) -> *const Progress {
    let (mut store, tables) = begin();
    let rehearsal: Option<Cursor> = serde_json::from_slice(List { first, count }.items()).ok();
    progress(&verify::start(&mut store, &tables, (cause == RECHECK, is_migrating != 0), rehearsal.as_ref()))
}

#[unsafe(export_name = "raftlet:machine/maintenance@0.1.0#step")]
extern "C" fn step(first: *const u8, count: usize) -> *const Progress {
    let (mut store, tables) = begin();
    let mut cursor = serde_json::from_slice(List { first, count }.items()).expect("this module has written the cursor");
    verify::step(&mut store, &tables, &mut cursor, Budget::STEP);
    progress(&cursor)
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
    let ((mut store, tables), mut rejections) = (begin(), Vec::new());
    for (position, Change { table, key, json }) in (0..).zip(List { first, count }.items()) {
        let table = String::from_utf8_lossy(table.items());
        if let Err(why) = super::operator::change(&mut store, &tables, (&table, key.items(), json.items()), force != 0)
        {
            rejections.push(Rejection { position, reason: List::new(why.into()) });
        }
    }
    Box::leak(Box::new(List::new(rejections)))
}
