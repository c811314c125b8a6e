//! Builds the guests as core modules, which the host turns into components. The build must be reproducible across
//! checkouts, because the binary embeds `host/modules/kv.wasm` and CI compares it with a fresh build.

use std::path::PathBuf;

use anyhow::{Context, Result, bail};
use wit_component::{ComponentEncoder, StringEncoding, embed_component_metadata};
use wit_parser::Resolve;
use xshell::{Shell, cmd};

use crate::toolchain::{self, Compiler, TARGET, Toolchain};

/// (package, crate file, module file).
type Guest = (&'static str, &'static str, &'static str);
const GUESTS: [Guest; 8] = [
    ("guest-kv", "guest_kv", "kv"),
    ("counter", "counter", "counter"),
    ("counter2", "counter2", "counter2"),
    ("etcd-rules", "etcd_rules", "etcd-rules"), // not beside etcd, its library, which would export itself, too
    ("hostile", "hostile", "hostile"),
    ("later", "later", "later"),
    ("ranges", "ranges", "ranges"),
    ("watch", "watch", "watch"),
];
/// Guests that use the SDK's `axum` feature. They are built separately, so that cargo doesn't enable it for the others,
/// and with the settings that a user's project has.
const SERVICES: [Guest; 11] = [
    ("calls", "calls", "calls"),
    ("chat", "chat", "chat"),
    ("cron", "cron", "cron"),
    ("etcd", "etcd", "etcd"),
    ("ledger", "ledger", "ledger"),
    ("limits", "limits", "limits"),
    ("lock", "lock", "lock"),
    ("queue", "queue", "queue"),
    ("seats", "seats", "seats"),
    ("seats2", "seats2", "seats2"),
    ("users", "users", "users"),
];
/// Guests that use the SDK's `auth` feature, built separately for the same reason.
const PUBLIC: [Guest; 2] = [("members", "members", "members"), ("shop", "shop", "shop")];
/// With the feature `host-crypto` too, which would make the others need feature level 4.
const HOST_CRYPTO: [Guest; 2] = [("crypto-rust", "crypto_rust", "crypto-rust"), ("tickets", "tickets", "tickets")];
/// With the feature `sql`.
const SQL: [Guest; 3] = [("library", "library", "library"), ("sql", "sql", "sql"), ("tpcb", "tpcb", "tpcb")];
/// Guests that the binary embeds, each with a sidecar that describes it.
const EMBEDDED: [&str; 2] = ["kv", "etcd"];
const EMBEDDED_DIR: &str = "host/modules";
/// The output directory, relative to the workspace root. Tests find it through `RAFTLET_GUESTS`.
pub const OUT_DIR: &str = "target/guests";

#[derive(clap::Args, Default)]
pub struct Options {
    /// Update the embedded kv.wasm and etcd.wasm (host/modules/) from this build
    #[arg(long, conflicts_with = "check")]
    pub bless: bool,
    /// Fail if an embedded module differs from what this source builds
    #[arg(long)]
    pub check: bool,
    /// Use this compiler only, and install nothing
    #[arg(long, value_enum)]
    pub compiler: Option<Compiler>,
}

/// Builds all guests and returns the directory they are in.
pub fn build(sh: &Shell, options: &Options) -> Result<PathBuf> {
    let toolchain = Toolchain::get(sh, options.compiler)?;
    println!("building guests with {}", toolchain.identity);
    let inlined = format!("-Cllvm-args=-inline-threshold={INLINE_THRESHOLD}");
    let mut cores = compile(sh, &toolchain, &GUESTS, &[], Some(inlined))?;
    cores.extend(compile(sh, &toolchain, &SERVICES, &[], None)?);
    // These don't use gRPC. But without the feature, syn would have other features than above, and cargo would compile it and
    // everything that uses a derive macro again.
    let grpc = ["--features", "raftlet-machine/grpc"];
    cores.extend(compile(sh, &toolchain, &PUBLIC, &grpc, None)?);
    cores.extend(compile(sh, &toolchain, &HOST_CRYPTO, &grpc, None)?);
    cores.extend(compile(sh, &toolchain, &SQL, &grpc, None)?);
    let out = sh.current_dir().join(OUT_DIR);
    sh.create_dir(&out)?;
    for (name, file) in cores {
        let core = sh.read_binary_file(file)?;
        check_contract(&core).with_context(|| format!("{name} does not match the WIT contract"))?;
        println!("{OUT_DIR}/{name}.wasm  {} bytes", core.len());
        sh.write_file(out.join(name).with_extension("wasm"), core)?;
    }
    if options.bless {
        EMBEDDED.iter().try_for_each(|name| bless(sh, &toolchain, name, &built(sh, name)?))?;
    }
    if options.check {
        check_embedded(sh, options.compiler)?;
    }
    Ok(out)
}

/// Fails if a module that the binary embeds differs from the one that was last built.
pub fn check_embedded(sh: &Shell, compiler: Option<Compiler>) -> Result<()> {
    let toolchain = Toolchain::get(sh, compiler)?;
    EMBEDDED.iter().try_for_each(|name| check(sh, &toolchain, name, &built(sh, name)?))
}

fn built(sh: &Shell, name: &str) -> Result<Vec<u8>> {
    sh.read_binary_file(format!("{OUT_DIR}/{name}.wasm")).context("`cargo xtask guests` builds the modules")
}

/// Builds the core modules, and returns the name and the file of each.
fn compile(
    sh: &Shell,
    toolchain: &Toolchain,
    guests: &[Guest],
    features: &[&str],
    flag: Option<String>,
) -> Result<Vec<(&'static str, PathBuf)>> {
    // With `--remap-path-prefix`, cargo keeps only one build of a crate for all flags. In one directory, the passes would overwrite each
    // other's dependencies, and every run would compile everything again.
    let suffix = if flag.is_some() { "-inlined" } else { "" };
    let target_dir = sh.current_dir().join(format!("target/guests-build/{}{suffix}", toolchain.name()));
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let packages = guests.iter().flat_map(|(package, ..)| ["--package", package]);
    let args = [features, toolchain.cargo_args()].concat();
    // Ignore the flags in the caller's environment, which would change the output.
    let flags: Vec<_> = rustflags(sh, toolchain)?.into_iter().chain(flag).collect();
    let mut build = cmd!(
        sh,
        "{cargo} build --quiet --locked --lib --profile guest --target {TARGET} --target-dir {target_dir} {packages...} {args...}"
    )
    .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
    .env_remove("RUSTFLAGS")
    .env_remove("CARGO_INCREMENTAL");
    for (name, value) in toolchain.cargo_env() {
        build = build.env(name, value);
    }
    build.run().context("failed to build the guests")?;
    let built = target_dir.join(TARGET).join("guest");
    Ok(guests.iter().map(|(_, file, name)| (*name, built.join(file).with_extension("wasm"))).collect())
}

/// An instance's memory is searched for written pages after each batch, its stack too, and the default is 1 MiB.
const STACK_BYTES: usize = 128 << 10;
/// A call costs more in a fuel-metered module than the compiler assumes. Its default threshold is about a fifth of
/// this.
const INLINE_THRESHOLD: u32 = 1_200;

/// The stack as above, and this machine's directories are taken out of the file names that panics carry, so that every
/// checkout builds the same bytes.
pub fn rustflags(sh: &Shell, toolchain: &Toolchain) -> Result<Vec<String>> {
    let cargo_home = toolchain::cargo_home();
    let library = toolchain.sysroot.join("lib/rustlib/src/rust");
    let mut remaps = vec![
        (sh.current_dir(), "/raftlet"),
        (toolchain.sysroot.clone(), "/sysroot"),
        (library.canonicalize().unwrap_or_else(|_| library.clone()), "/rust"),
        (library, "/rust"),
    ];
    // The directory's name has a hash of the registry's address, which mirrors change.
    let sources = cargo_home.join("registry/src");
    let registries = if sources.is_dir() { sh.read_dir(&sources)? } else { Vec::new() };
    remaps.push((cargo_home, "/cargo"));
    remaps.extend(registries.into_iter().map(|directory| (directory, "/registry")));
    // rustc takes the last one that fits: the longer paths come later.
    remaps.sort_by_key(|(from, _)| from.as_os_str().len());
    let mut flags: Vec<_> =
        remaps.iter().map(|(from, to)| format!("--remap-path-prefix={}={to}", from.display())).collect();
    flags.push(format!("-Clink-arg=-zstack-size={STACK_BYTES}"));
    Ok(flags)
}

/// Validates a module as the host does: it must convert to a component that matches its metadata.
fn check_contract(core: &[u8]) -> Result<()> {
    // The SDK doesn't name the functions that came later: see `host/guest/src/inspect.rs`.
    let mut resolve = Resolve { all_features: true, ..Resolve::default() };
    resolve.push_str("machine.wit", include_str!("../../wit/wit/machine.wit"))?;
    let later =
        "package raftlet:host; world later { import raftlet:machine/store@0.1.0; import raftlet:machine/crypto@0.1.0;
                 import raftlet:machine/sql@0.1.0; }";
    let package = resolve.push_str("later.wit", later)?;
    let world = resolve.select_world(&[package], None)?;
    let mut core = core.to_vec();
    embed_component_metadata(&mut core, &resolve, world, StringEncoding::UTF8)?;
    ComponentEncoder::default().module(&core)?.validate(true).encode().map(drop)
}

/// The sidecar's three facts about the embedded module.
#[derive(PartialEq, Eq)]
struct Facts {
    compiler: String,
    blake3: String,
    bytes: i64,
}

impl Facts {
    fn of(toolchain: &Toolchain, module: &[u8]) -> Self {
        let blake3 = blake3::hash(module).to_hex().to_string();
        Facts { compiler: toolchain.identity.clone(), blake3, bytes: module.len() as i64 }
    }

    fn read(sh: &Shell, sidecar: &str) -> Result<Self> {
        let table: toml::Table = sh.read_file(sidecar)?.parse().with_context(|| format!("{sidecar} can't be read"))?;
        let text = |key: &str| table.get(key).and_then(toml::Value::as_str).map(String::from);
        let bytes = table.get("bytes").and_then(toml::Value::as_integer);
        let missing = || format!("{sidecar} must have compiler, blake3 and bytes");
        Ok(Facts {
            compiler: text("compiler").with_context(missing)?,
            blake3: text("blake3").with_context(missing)?,
            bytes: bytes.with_context(missing)?,
        })
    }

    fn to_toml(&self, name: &str) -> String {
        let Facts { compiler, blake3, bytes } = self;
        format!(
            "# About {name}.wasm, which the binary embeds. Written by `cargo xtask guests --bless`.\n\
             compiler = \"{compiler}\"\nblake3 = \"{blake3}\"\nbytes = {bytes}\n"
        )
    }
}

/// An embedded module and its sidecar.
fn files(name: &str) -> (String, String) {
    (format!("{EMBEDDED_DIR}/{name}.wasm"), format!("{EMBEDDED_DIR}/{name}.toml"))
}

fn bless(sh: &Shell, toolchain: &Toolchain, name: &str, fresh: &[u8]) -> Result<()> {
    let (embedded, sidecar) = files(name);
    sh.create_dir(EMBEDDED_DIR)?;
    sh.write_file(&embedded, fresh)?;
    sh.write_file(&sidecar, Facts::of(toolchain, fresh).to_toml(name))?;
    println!("updated {embedded}; commit it with {sidecar}");
    Ok(())
}

fn check(sh: &Shell, toolchain: &Toolchain, name: &str, fresh: &[u8]) -> Result<()> {
    let (embedded, sidecar) = files(name);
    let bytes = sh.read_binary_file(&embedded)?;
    let facts = Facts::read(sh, &sidecar)?;
    let compiler = facts.compiler.clone();
    let digest = blake3::hash(&bytes).to_hex().to_string();
    if facts.blake3 != digest || facts.bytes != bytes.len() as i64 {
        bail!("{embedded} does not match {sidecar}; run `cargo xtask guests --bless` to regenerate both");
    }
    if compiler != toolchain.identity {
        println!(
            "{embedded} was built by another compiler ({compiler}), so its bytes can't be compared with this build; \
             its digest is as recorded"
        );
        return Ok(());
    }
    if bytes != fresh {
        bail!(
            "{embedded} is out of date: the same compiler builds other bytes from this source. \
             Run `cargo xtask guests --bless` and commit host/modules/"
        );
    }
    println!("{embedded} is up to date");
    Ok(())
}
