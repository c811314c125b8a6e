//! Builds `host/sqlite` into `wit/sqlite/sqlite.wasm`. The file is checked in, so only a change to it needs a C compiler for
//! WebAssembly.

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use crate::guests;
use crate::toolchain::{TARGET, Toolchain};

const MODULE: &str = "wit/sqlite/sqlite.wasm";
const SIDECAR: &str = "wit/sqlite/sqlite.toml";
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
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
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
    sh.write_file(MODULE, sh.read_binary_file(target_dir.join(TARGET).join("guest/raftlet_sqlite.wasm"))?)?;
    let sidecar = format!(
        "# About sqlite.wasm. Written by `cargo xtask sqlite`.\ncompilers = \"{}, clang {version}\"\n{}",
        toolchain.identity,
        digests(sh)?
    );
    sh.write_file(SIDECAR, sidecar)?;
    println!("updated {MODULE}; commit it with {SIDECAR}");
    Ok(())
}

/// Fails if the module or its sources have changed since it was built.
pub fn check(sh: &Shell) -> Result<()> {
    let is_current = sh.read_file(SIDECAR)?.ends_with(&digests(sh)?);
    ensure!(is_current, "{MODULE} is out of date: run `cargo xtask sqlite`");
    Ok(())
}

fn digests(sh: &Shell) -> Result<String> {
    let mut files = sh.read_dir("host/sqlite/src")?;
    files.extend(["wit/src/sql/types.rs", "wit/src/sql/wire.rs"].map(Into::into));
    let mut sources = blake3::Hasher::new();
    sources.update(OPTIONS.concat().as_bytes());
    for file in files {
        sources.update(&sh.read_binary_file(file)?);
    }
    Ok(format!("sources = \"{}\"\nblake3 = \"{}\"\n", sources.finalize(), blake3::hash(&sh.read_binary_file(MODULE)?)))
}
