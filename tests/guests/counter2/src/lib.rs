//! `examples/counter` in a later version: it stores totals as text, migrates them in steps, and reads both forms until that
//! is done. `GET /setting/NAME` reveals a setting; `GET /caller` and `GET /groups` return the caller's identity. A counter named `refuse`, `panic` or `forever` makes its migration step fail in that way.
//! One named `endless` makes the migration start over.

use raftlet_machine::guest::{Context, Entry, KeyRange, Machine, Store, StoreView};
use raftlet_machine::{ArchivedRequest, Reply};

struct Counter;

impl Machine for Counter {
    const NAME: &'static str = "counter";
    const VERSION: &'static str = "2.0.0";
    const SCHEMA: u32 = 2;

    fn apply(_: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        let Some(Ok(name)) = request.path_after("/counter/") else { return Reply::not_found() };
        let Ok(step) = request.body_text().unwrap_or_default().trim().parse::<i64>() else {
            return Reply::bad_request("not a number");
        };
        let total = read(store, &name).wrapping_add(step);
        write(store, &name, total);
        Reply::text(200, total)
    }

    fn query(context: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        if let Some(Ok(name)) = request.path_after("/setting/") {
            let found = std::str::from_utf8(&name).ok().and_then(|name| context.setting(name));
            return found.map_or_else(Reply::not_found, |value| Reply::text(200, value));
        }
        if request.path() == "/caller" {
            return Reply::text(200, request.caller().unwrap_or("nobody"));
        }
        if request.path() == "/groups" {
            return Reply::text(200, request.groups().collect::<Vec<_>>().join(" "));
        }
        let Some(Ok(name)) = request.path_after("/counter/") else { return Reply::not_found() };
        Reply::text(200, read(store, &name))
    }

    fn migrate(from_schema: u32, cursor: &[u8], store: &mut Store) -> Result<Option<Vec<u8>>, String> {
        assert_eq!(from_schema, 1);
        let mut range = KeyRange::all();
        if !cursor.is_empty() {
            range = range.after(cursor);
        }
        let entries = store.scan(&range, STEP_KEYS, 1 << 20);
        for Entry { key: name, value: total } in &entries {
            match name.as_slice() {
                b"refuse" => return Err("there is a counter called refuse".into()),
                b"panic" => panic!("there is a counter called panic"),
                b"forever" => loop {
                    store.set(name, b"again");
                },
                b"endless" => return Ok(Some(vec![0])),
                // A command was faster.
                _ if total.starts_with(TEXT) => {}
                _ => write(store, name, number(total)),
            }
        }
        Ok(entries.last().map(|last| last.key.clone()))
    }
}

/// Keys of one step of the migration.
const STEP_KEYS: u32 = 1000;
/// Begins a total in this version's form: no total of 8 bytes does.
const TEXT: &[u8] = b"the total is ";

fn number(total: &[u8]) -> i64 {
    match total.strip_prefix(TEXT) {
        Some(text) => std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).unwrap_or(0),
        None => total.try_into().map_or(0, i64::from_le_bytes),
    }
}

fn read(store: &StoreView, name: &[u8]) -> i64 {
    store.get(name).map_or(0, |total| number(&total))
}

fn write(store: &mut Store, name: &[u8], total: i64) {
    store.set(name, &[TEXT, total.to_string().as_bytes()].concat());
}

raftlet_machine::export!(Counter);
