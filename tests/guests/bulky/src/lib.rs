//! A module for the resource matrix. A request for `/ACTION/N` uses an import N times, or with N bytes. An export takes its N from the
//! setting with its name.
#![cfg(target_arch = "wasm32")]

mod exports;

use std::hint::black_box;

use raftlet_machine::guest::bindings::raftlet::machine::{schedule, settings};
use raftlet_machine::guest::{
    Context, KeyRange, Level, Machine, Restore, Route, SettingsReport, Store, StoreView, log,
};
use raftlet_machine::{ArchivedRequest, Header, Method, Reply};

struct Bulky;

/// `describe` has no settings, so tests replace the digits in the file.
static DESCRIPTION: [u8; 17] = *b"DESCRIBE 00000000";

#[link(wasm_import_module = "raftlet:machine/crypto@0.1.0")]
unsafe extern "C" {
    fn argon2id(
        password: *const u8,
        bytes: usize,
        salt: *const u8,
        salt_bytes: usize,
        kib: usize,
        passes: u32,
        lanes: u32,
        output: u32,
        result: *mut [usize; 2],
    );
}

fn size(export: &str) -> usize {
    settings::get(export).map_or(0, |size| size.parse().unwrap())
}

fn parse(request: &ArchivedRequest) -> (&str, usize) {
    let (action, n) = request.path()[1..].split_once('/').unwrap_or_default();
    (action, n.parse().unwrap_or(0))
}

fn text(bytes: usize) -> String {
    "x".repeat(bytes)
}

/// Adds this many MiB to the store.
fn fill(store: &mut Store, mebibytes: usize) {
    let value = vec![1; 1 << 20];
    (0..mebibytes).for_each(|at| _ = store.set(format!("fill/{at}").as_bytes(), &value));
}

/// The same, but deletes them again.
fn churn(store: &mut Store, mebibytes: usize) {
    fill(store, mebibytes);
    store.delete_range(&KeyRange::prefix(b"fill/"));
}

impl Machine for Bulky {
    const NAME: &'static str = "bulky";
    const VERSION: &'static str = "1";
    const SCHEMA: u32 = env!("CARGO_PKG_NAME").len() as u32;

    fn routes() -> &'static [Route] {
        let bytes = str::from_utf8(&black_box(&DESCRIPTION)[9..]).unwrap().parse().unwrap();
        vec![Route::new(Method::Get, "/", text(bytes).leak())].leak()
    }

    fn before_paths() -> &'static [&'static str] {
        &["/hook/{n}"]
    }

    fn apply(context: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        match parse(request) {
            ("fill", n) => fill(store, n),
            ("churn", n) => churn(store, n),
            ("rewrite", n) => {
                let value = vec![1; 1 << 20];
                (0..n).for_each(|_| _ = store.set(b"value", &value));
            }
            ("rollback", n) => {
                fill(store, n);
                store.rollback();
            }
            ("delete", n) => (0..n).for_each(|_| _ = (store.set(&[1; 4096], b""), store.delete(&[1; 4096]))),
            ("schedule", n) => {
                let (method, path, query) = ("POST".into(), "/".into(), String::new());
                schedule::put(
                    "later",
                    u64::MAX / 2,
                    &schedule::Request { method, path, query, headers: Vec::new(), body: vec![1; n] },
                );
                schedule::delete("later");
            }
            ("trap", _) => panic!("as requested"),
            ("hook", _) => {}
            _ => return Self::query(context, request, store),
        }
        Reply::text(200, "done")
    }

    fn query(_: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        let mut reply = Reply::text(200, "done");
        let range = |at: usize| KeyRange::prefix(format!("item/{at:08}/").as_bytes());
        let header = |name: &str, value: String| Header { name: name.into(), value: value.into() };
        match parse(request) {
            ("body" | "hook", n) => reply.body = text(n).into(),
            ("headers", n) => reply.headers.extend((0..n).map(|at| header(&format!("x-{at}"), text(1)))),
            ("header", n) => reply.headers.push(header("x-long", text(n))),
            ("cursor", n) => reply.headers.push(header("raftlet-follow", text(n))),
            ("metrics", n) => reply = Reply::ok("a 1\n".repeat(n)).with_header("raftlet-metrics", ""),
            ("log", n) => (0..n).for_each(|_| log(Level::Info, &text(5_000))),
            ("get", n) => (0..n).for_each(|at| _ = store.get(format!("{at}{}", text(30_000)).as_bytes())),
            ("scan", n) => (0..n).for_each(|at| {
                _ = (store.scan(&range(at), 1, 1), store.scan_heads(&range(at), 1, 1, 1), store.count(&range(at)))
            }),
            ("setting", n) => _ = settings::get(&text(n)),
            // SAFETY: the pointers are valid for their lengths.
            ("argon2id", kib) => unsafe {
                argon2id([0; 8].as_ptr(), 8, [0; 8].as_ptr(), 8, kib, 1, 1, 32, &mut [0; 2])
            },
            _ => {}
        }
        reply
    }

    fn migrate(_: u32, cursor: &[u8], _: &mut Store) -> Result<Option<Vec<u8>>, String> {
        if size("SPIN") > 0 {
            log(Level::Info, "spinning");
            while black_box(true) {}
        }
        match size("ERROR") {
            0 => Ok(cursor.is_empty().then(|| vec![1; size("MIGRATE").max(1)])),
            bytes => Err(text(bytes)),
        }
    }

    fn check_settings(_: &Context, _: &[&str]) -> SettingsReport {
        SettingsReport { errors: Vec::new(), warnings: vec![text(10_000); size("FINDINGS")] }
    }

    fn before_restore(_: &StoreView) -> Vec<u8> {
        vec![1; 8 << 20]
    }

    fn after_restore(_: &Context, _: &Restore, store: &mut Store) {
        churn(store, 16);
    }
}

raftlet_machine::export!(Bulky);
