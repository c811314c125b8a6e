//! A module that misbehaves in the way that the path names, for tests of the engine. Commands and queries take the
//! same paths. `GET /get/{key}` and `PUT /put/{key}` behave, so that a test can see what is left of the others.
//!
//! | path | what it does |
//! |---|---|
//! | `/trap` | writes `trap`, then executes `unreachable` |
//! | `/panic` | writes `panic`, then panics |
//! | `/loop` | writes `loop`, then never returns |
//! | `/recurse` | recurses until the stack ends |
//! | `/dive/{n}` | recurses n times, on the stack that the module can't see |
//! | `/until/{ms}` | `later`, and `now` from this time on |
//! | `/alloc` | grows its memory until that fails, then traps |
//! | `/alloc/{n}` | holds n MiB, then replies |
//! | `/chase/{n}` | reads n MiB in an order that defeats the caches, forever |
//! | `/compute/{n}` | multiplies n times |
//! | `/static` | replies with a static counter: 1 for the first command of an instance |
//! | `/scan/{n}` | scans the whole store n times; replies with the entries seen |
//! | `/delete-range` | deletes the whole store; replies with how many keys |
//! | `/rollback` | writes `rollback`, then rolls back |
//! | `/put/{key}`, `/get/{key}`, `/delete/{key}` | writes the body, reads, deletes |
//! | `/big-value/{n}`, `/big-key/{n}` | sets a value or a key of n bytes |
//! | `/big-reply/{n}` | replies with n bytes |
//! | `/status/{n}` | replies with that status |
//! | `/bad-header` | replies with a header that HTTP can't carry |
//! | `/float-nan` | replies with the bits of a NaN that arithmetic made |
//! | `/context` | replies with all of the context |
//! | `/own` | replies with random bytes, a derived key and the seed; a command also writes them as `own` |
//! | `/log` | logs the body |
//! | `/write` | writes `write`, in a query too |
//! | `/count-wrong` | its batch gets one reply too many |
//! | `/count-short` | its batch gets one reply too few |
//! | `/garbage` | its batch gets bytes that are no archive |
//! | `/begin-wrong` | begins a command that is not in the batch |

use std::hint::black_box;
use std::sync::atomic::{AtomicU32, Ordering};

use raftlet_machine::guest::bindings::raftlet::machine::{store as host_store, types};
use raftlet_machine::guest::{Context, KeyRange, Level, Machine, Store, StoreView, bindings, log};
use raftlet_machine::{ArchivedBatch, ArchivedRequest, Batch, CHANGES_AT, Replies, Reply};

struct Hostile;

impl Machine for Hostile {
    const NAME: &'static str = "hostile";
    const VERSION: &'static str = env!("CARGO_PKG_VERSION");

    fn apply(ctx: &Context, request: &ArchivedRequest, store: &mut Store) -> Reply {
        let (name, rest) = split(request);
        match name {
            "put" => {
                store.set(rest.as_bytes(), request.body());
                Reply::status(204)
            }
            "delete" => Reply::text(200, store.delete(rest.as_bytes())),
            "delete-range" => Reply::text(200, store.delete_range(&KeyRange::all())),
            "rollback" => {
                store.set(b"rollback", b"x");
                store.rollback();
                Reply::status(204)
            }
            "big-value" => {
                store.set(b"big", &vec![7; number(rest)]);
                Reply::status(204)
            }
            "big-key" => {
                store.set(&vec![b'k'; number(rest)], b"");
                Reply::status(204)
            }
            "own" => {
                let reply = read(ctx, request, store);
                store.set(b"own", &reply.body);
                reply
            }
            "trap" | "panic" | "loop" => {
                store.set(name.as_bytes(), b"x");
                read(ctx, request, store)
            }
            _ => read(ctx, request, store),
        }
    }

    fn query(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
        read(ctx, request, store)
    }
}

fn read(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Reply {
    static COUNTER: AtomicU32 = AtomicU32::new(0);
    let (name, rest) = split(request);
    match name {
        "get" => store.get(rest.as_bytes()).map_or_else(Reply::not_found, Reply::ok),
        "trap" => trap(),
        "panic" => panic!("as asked"),
        "loop" => loop {
            black_box(());
        },
        "recurse" => Reply::text(200, recurse(1)),
        "dive" => Reply::text(200, dive(number(rest) as u64)),
        "alloc" => Reply::text(200, alloc(if rest.is_empty() { usize::MAX } else { number(rest) })),
        "chase" => chase(number(rest) << 20),
        "compute" => Reply::text(200, (0..number(rest)).fold(1, |x: usize, n| black_box(x.wrapping_mul(n | 1)))),
        "static" => Reply::text(200, COUNTER.fetch_add(1, Ordering::Relaxed) + 1),
        "scan" => {
            let seen: usize = (0..number(rest)).map(|_| store.scan(&KeyRange::all(), u32::MAX, u32::MAX).len()).sum();
            Reply::text(200, seen)
        }
        "big-reply" => Reply::ok(vec![7; number(rest)]),
        "status" => Reply::status(number(rest) as u16),
        "bad-header" => Reply::status(200).with_header("bad header\r\n", "a\r\nb"),
        "float-nan" => Reply::text(200, format_args!("{:016x}", (black_box(0.0_f64) / black_box(-0.0)).to_bits())),
        "until" if rest.parse().is_ok_and(|at: u64| ctx.time_ms < at) => {
            Reply::text(200, "later").with_header(CHANGES_AT, rest)
        }
        "until" => Reply::text(200, "now"),
        "context" => Reply::text(200, format_args!("{ctx:?}")),
        "own" => {
            let (first, second): ([u8; 16], [u8; 16]) = (ctx.random(), ctx.random());
            Reply::text(200, format_args!("{first:?}\n{second:?}\n{:?}\n{}", ctx.secret("test"), ctx.seed))
        }
        "log" => {
            log(Level::Info, request.body_text().unwrap_or("not UTF-8"));
            Reply::status(204)
        }
        "write" => {
            write_bypassing_sdk();
            Reply::status(204)
        }
        // What the export does to the whole batch.
        "count-wrong" | "count-short" | "garbage" | "begin-wrong" => Reply::status(200),
        _ => Reply::not_found(),
    }
}

/// `/name/rest` in two.
fn split(request: &ArchivedRequest) -> (&str, &str) {
    let path = request.path().trim_start_matches('/');
    path.split_once('/').unwrap_or((path, ""))
}

fn number(text: &str) -> usize {
    text.parse().unwrap_or(0)
}

fn trap() -> ! {
    #[cfg(target_arch = "wasm32")]
    core::arch::wasm32::unreachable();
    #[cfg(not(target_arch = "wasm32"))]
    panic!("a trap");
}

fn recurse(depth: u64) -> u64 {
    let frame = black_box([depth; 32]);
    if black_box(true) { recurse(depth + 1) + frame[7] } else { depth }
}

/// A recursion that needs none of the stack in the module's memory.
fn dive(depth: u64) -> u64 {
    if depth == 0 { 0 } else { dive(depth - 1).rotate_left(5) ^ depth }
}

/// Holds so many MiB; traps when there is no more.
fn alloc(mib_max: usize) -> usize {
    let mut held: Vec<Vec<u8>> = Vec::new();
    while held.len() < mib_max {
        let mut block = Vec::new();
        if block.try_reserve_exact(1 << 20).is_err() {
            trap();
        }
        block.resize(1 << 20, 7);
        held.push(black_box(block));
    }
    held.len()
}

/// Each read says where the next one is, and costs the fuel of one instruction. They go from line to line of the caches.
fn chase(bytes: usize) -> ! {
    let mut lines = vec![[0_usize; 16]; bytes.next_power_of_two() / 64];
    let start = lines.as_ptr();
    let last = lines.len() - 1;
    for (at, line) in lines.iter_mut().enumerate() {
        line[0] = start.wrapping_add((at * 1_103_515_245 + 12_345) & last) as usize;
    }
    let mut at = black_box(start) as *const usize;
    loop {
        for _ in 0..64 {
            // SAFETY: each first word of a line is the address of a line.
            at = unsafe { at.read_volatile() } as *const usize;
        }
    }
}

/// The SDK gives a query no way to write, so this goes to the import itself.
fn write_bypassing_sdk() {
    host_store::set(b"write", b"x");
}

/// The exports, with what no author on the SDK could do.
struct Export;

impl bindings::Guest for Export {
    fn describe() -> types::Description {
        <Hostile as bindings::Guest>::describe()
    }

    fn apply(ctx: types::Context, batch: Vec<u8>, run: Vec<u32>) -> Vec<u8> {
        corrupt(&batch, &run, |batch, run| <Hostile as bindings::Guest>::apply(ctx, batch, run))
    }

    fn query(ctx: types::Context, batch: Vec<u8>, run: Vec<u32>) -> Vec<u8> {
        corrupt(&batch, &run, |batch, run| <Hostile as bindings::Guest>::query(ctx, batch, run))
    }

    fn migrate(from_schema: u32, cursor: Vec<u8>) -> Result<Option<Vec<u8>>, String> {
        <Hostile as bindings::Guest>::migrate(from_schema, cursor)
    }
}

/// Runs the batch, then breaks the contract if one of the commands that were run asks for it.
fn corrupt(batch: &[u8], run: &[u32], execute: impl FnOnce(Vec<u8>, Vec<u32>) -> Vec<u8>) -> Vec<u8> {
    let archive = Batch::access(batch).expect("the host validates batches");
    let archived = execute(batch.to_vec(), run.to_vec());
    if is_requested(archive, run, "begin-wrong") {
        let _ = host_store::begin(u32::MAX);
    }
    if is_requested(archive, run, "garbage") {
        return b"|BATCH|\0\xff".to_vec();
    }
    let mut replies = Replies::from_bytes(&archived).expect("the SDK archives replies").replies;
    if is_requested(archive, run, "count-wrong") {
        replies.push(Reply::status(200));
    }
    if is_requested(archive, run, "count-short") {
        replies.pop();
    }
    Replies { replies }.to_bytes()
}

fn is_requested(batch: &ArchivedBatch, run: &[u32], name: &str) -> bool {
    let runs = |position: usize| run.is_empty() || run.contains(&(position as u32));
    batch.commands.iter().enumerate().any(|(at, command)| runs(at) && split(command).0 == name)
}

#[cfg(target_arch = "wasm32")]
raftlet_machine::guest::bindings::export_component!(Export with_types_in raftlet_machine::guest::bindings);
#[cfg(not(target_arch = "wasm32"))]
const _: fn(types::Context, Vec<u8>, Vec<u32>) -> Vec<u8> = <Export as bindings::Guest>::apply;
