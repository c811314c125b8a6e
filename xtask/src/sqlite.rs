//! Builds `host/sqlite` for WebAssembly, as a candidate for the next feature level. It never replaces a released build such as
//! `wit/sqlite/sqlite.wasm`, whose bytes determine replicated results and fuel.

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use crate::guests;
use crate::toolchain::{TARGET, Toolchain};

const CLANG: &str = "clang-19";
/// Where Debian's package `wasi-libc` has its headers and its library. SQLite takes only string and math functions from it.
const LIBC: [&str; 2] = ["/usr/include/wasm32-wasi", "/usr/lib/wasm32-wasi"];
const STACK_BYTES: usize = 1 << 20;

/// They follow the options of the crate libsqlite3-sys, which enables FTS3, FTS5, R-Tree, dbstat and foreign keys.
const OPTIONS: [&str; 22] = [
    // `host/sqlite` has the file system and the allocator.
    "-DSQLITE_OS_OTHER=1",
    "-DSQLITE_ZERO_MALLOC",
    "-DSQLITE_OMIT_AUTOINIT",
    "-DSQLITE_TEMP_STORE=3",
    "-DSQLITE_OMIT_WAL",
    "-DSQLITE_SECURE_DELETE",
    "-USQLITE_THREADSAFE",
    "-DSQLITE_THREADSAFE=0",
    "-USQLITE_ENABLE_LOAD_EXTENSION",
    "-DSQLITE_OMIT_LOAD_EXTENSION",
    "-USQLITE_USE_URI",
    "-DSQLITE_ENABLE_MATH_FUNCTIONS",
    "-DSQLITE_ENABLE_PERCENTILE",
    // The memory of an open connection is copied for each request, so it should be small.
    "-DSQLITE_DEFAULT_LOOKASIDE=0,0",
    "-DSQLITE_DEFAULT_PCACHE_INITSZ=0",
    "-USQLITE_ENABLE_STAT4",
    // Features that cost time, and that SQL can't reach.
    "-DSQLITE_DEFAULT_MEMSTATUS=0",
    "-USQLITE_ENABLE_API_ARMOR",
    "-USQLITE_ENABLE_COLUMN_METADATA",
    "-DSQLITE_OMIT_DEPRECATED",
    "-DSQLITE_OMIT_PROGRESS_CALLBACK",
    "-DSQLITE_OMIT_SHARED_CACHE",
];

pub fn build(sh: &Shell) -> Result<()> {
    let version = cmd!(sh, "{CLANG} -dumpversion").read().context("install Debian's clang-19 and wasi-libc")?;
    let toolchain = Toolchain::get(sh, None)?;
    let cargo = crate::build::cargo_path();
    let target_dir = sh.current_dir().join("target/sqlite-build");
    let [headers, libraries] = LIBC;
    let args = toolchain.cargo_args();
    let link =
        [format!("-L{libraries}"), "-lstatic:-bundle=c".into(), format!("-Clink-arg=-zstack-size={STACK_BYTES}")];
    cmd!(
        sh,
        "{cargo} rustc --locked --package raftlet-sqlite --crate-type cdylib --profile guest --target {TARGET}
         --target-dir {target_dir} {args...} -- {link...}"
    )
    .envs(toolchain.cargo_env().iter().copied())
    .env("CARGO_ENCODED_RUSTFLAGS", guests::rustflags(sh, &toolchain)?.join("\x1f"))
    .env(format!("CC_{TARGET}"), CLANG)
    .env(
        format!("CFLAGS_{TARGET}"),
        format!("--target=wasm32-wasi -isystem {headers} -O2 -mbulk-memory -mnontrapping-fptoint"),
    )
    .env("LIBSQLITE3_FLAGS", OPTIONS.join(" "))
    .run()?;
    let built = target_dir.join(TARGET).join("guest/raftlet_sqlite.wasm");
    println!("built {} with {}, clang {version}", built.display(), toolchain.identity);
    Ok(())
}
