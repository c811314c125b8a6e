//! Builds the guests as core modules, which the host turns into components. The build of the embedded ones must be reproducible across
//! checkouts, because the full tier compares `host/modules` with a fresh build.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use crate::build;
use crate::toolchain::{self, Compiler, TARGET, Toolchain};

/// Packages that cargo builds together, and therefore with the same features of the SDK.
struct Group {
    packages: &'static [&'static str],
    /// The features of all of them, so that building only some doesn't compile the SDK again.
    features: &'static str,
    /// Whether calls are inlined more eagerly than with the settings that a user's project has.
    is_inlined: bool,
}

const fn group(features: &'static str, packages: &'static [&'static str]) -> Group {
    Group { packages, features, is_inlined: false }
}

/// The guests that the binary embeds, each with a sidecar that describes it.
const EMBEDDED: [Group; 2] = [Group { is_inlined: true, ..group("guest", &["guest-kv"]) }, group("guest", &["etcd"])];
/// `host-crypto` and `sql` would make the others need feature level 4. `grpc` changes no module that doesn't use it, but without it
/// syn would have other features, and cargo would compile everything that uses a derive macro again.
const OTHERS: [Group; 5] = [
    Group {
        is_inlined: true,
        ..group(
            "guest",
            &["bulky", "bulky2", "counter", "counter2", "etcd-rules", "hostile", "later", "ranges", "watch"],
        )
    },
    group("grpc", &["calls", "chat", "cron", "ledger", "limits", "lock", "queue", "seats", "seats2", "users"]),
    group("grpc auth", &["members", "shop"]),
    group("grpc auth host-crypto", &["crypto-rust", "tickets"]),
    group("grpc sql", &["library", "sql", "tpcb"]),
];
const EMBEDDED_DIR: &str = "host/modules";
/// The output directory of `cargo xtask guests`, relative to the workspace root.
pub const OUT_DIR: &str = "target/guests";
/// The profiles in `Cargo.toml`.
const OPTIMIZED: &str = "guest";
const FOR_TESTS: &str = "test-guest";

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

/// `cargo xtask guests`: builds all guests with full optimization, or only the embedded ones to update or check them.
pub fn build(sh: &Shell, options: &Options) -> Result<()> {
    let (toolchain, out) = (Toolchain::get(sh, options.compiler)?, sh.current_dir().join(OUT_DIR));
    println!("building guests with {}", toolchain.identity);
    let others = if options.bless || options.check { &[][..] } else { &OTHERS };
    for group in EMBEDDED.iter().chain(others) {
        compile(sh, &toolchain, OPTIMIZED, group, group.packages, &out)?;
    }
    for name in embedded_names() {
        let fresh = sh.read_binary_file(out.join(name).with_extension("wasm"))?;
        if options.bless {
            bless(sh, &toolchain, name, &fresh)?;
        } else if options.check {
            check(sh, &toolchain, name, &fresh)?;
        }
    }
    Ok(())
}

/// Fails if a module that the binary embeds differs from what its source builds.
pub fn check_embedded(sh: &Shell) -> Result<()> {
    build(sh, &Options { check: true, ..Options::default() })
}

/// Fails if the source of an embedded module has changed since it was built. Unlike [`check_embedded`], this builds nothing.
pub fn check_sources(sh: &Shell) -> Result<()> {
    for name in embedded_names() {
        let (embedded, sidecar) = files(name);
        if Sidecar::read(sh, &sidecar)?.source != source_digest(sh, name)? {
            bail!("the source of {embedded} has changed. Run `cargo xtask guests --bless` and commit {EMBEDDED_DIR}");
        }
    }
    Ok(())
}

/// A hash of the module's own source, and of the parts of the SDK that it uses.
fn source_digest(sh: &Shell, name: &str) -> Result<String> {
    let own = if name == "kv" { "guest-kv" } else { "examples/etcd" };
    let inputs = [own, "wit/contract/src", "wit/src/guest", "wit/src/conditions.rs", "wit/src/lib.rs"];
    let (mut paths, mut hasher) = (Vec::from_iter(inputs.iter().map(PathBuf::from)), blake3::Hasher::new());
    while let Some(path) = paths.pop() {
        let file = path.file_name().unwrap_or_default().to_string_lossy();
        if ["test", "simulation", "crypto", "sql", "target", "."].iter().any(|unused| file.starts_with(unused)) {
            continue;
        }
        match sh.read_dir(&path) {
            Ok(entries) => paths.extend(entries),
            Err(_) if [".rs", ".proto", ".toml"].iter().any(|end| file.ends_with(end)) => {
                hasher.update(&sh.read_binary_file(&path)?);
            }
            Err(_) => {}
        }
    }
    Ok(hasher.finalize().to_hex().to_string())
}

/// The directory of the tests' modules. They find it through `RAFTLET_GUESTS`.
pub fn test_dir(sh: &Shell) -> PathBuf {
    build::target_dir(sh).join("test-guests")
}

/// Builds these guests, or all, as quickly as tests allow. The embedded ones are copied.
pub fn build_for_tests(sh: &Shell, only: Option<&[String]>) -> Result<()> {
    let (toolchain, out) = (Toolchain::get(sh, None)?, sh.create_dir(test_dir(sh))?);
    for name in embedded_names() {
        sh.copy_file(files(name).0, &out)?;
    }
    for group in &OTHERS {
        let is_wanted = |package: &&str| only.is_none_or(|only| only.iter().any(|name| name == package));
        let packages: Vec<&str> = group.packages.iter().copied().filter(is_wanted).collect();
        if !packages.is_empty() {
            compile(sh, &toolchain, FOR_TESTS, &Group { is_inlined: false, ..*group }, &packages, &out)?;
        }
    }
    Ok(())
}

fn module_name(package: &str) -> &str {
    package.trim_start_matches("guest-")
}

fn embedded_names() -> impl Iterator<Item = &'static str> {
    EMBEDDED.iter().flat_map(|group| group.packages).map(|package| module_name(package))
}

/// Builds these packages of a group, and copies their modules into `out`.
fn compile(
    sh: &Shell,
    toolchain: &Toolchain,
    profile: &str,
    group: &Group,
    packages: &[&str],
    out: &Path,
) -> Result<()> {
    // With `--remap-path-prefix`, cargo keeps only one build of a crate for all flags. In one directory, the groups would overwrite each
    // other's dependencies, and every run would compile everything again.
    let suffix = if group.is_inlined { "-inlined" } else { "" };
    let target_dir = build::target_dir(sh).join(format!("guests-build/{}{suffix}", toolchain.name()));
    let (cargo, args) = (build::cargo_path(), toolchain.cargo_args());
    let selection = packages.iter().map(|package| format!("--package={package}"));
    let features = group.features.split(' ').map(|feature| format!("--features=raftlet-machine/{feature}"));
    // Ignore the flags in the caller's environment, which would change the output.
    let mut flags = rustflags(sh, toolchain)?;
    flags.extend(group.is_inlined.then(|| format!("-Cllvm-args=-inline-threshold={INLINE_THRESHOLD}")));
    cmd!(sh, "{cargo} build --quiet --locked --lib --profile {profile} --target {TARGET} --target-dir {target_dir}")
        .args(selection.chain(features))
        .args(args)
        .env("CARGO_ENCODED_RUSTFLAGS", flags.join("\x1f"))
        .env_remove("RUSTFLAGS")
        .env_remove("CARGO_INCREMENTAL")
        .envs(toolchain.cargo_env().iter().copied())
        .quiet()
        .run()
        .context("failed to build the guests")?;
    for package in packages {
        let built = target_dir.join(TARGET).join(profile).join(package.replace('-', "_")).with_extension("wasm");
        let (module, file) = (sh.read_binary_file(built)?, out.join(module_name(package)).with_extension("wasm"));
        println!("{}  {} bytes", file.strip_prefix(sh.current_dir()).unwrap_or(&file).display(), module.len());
        sh.write_file(file, module)?;
    }
    Ok(())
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

/// What the file next to an embedded module says about it.
#[derive(PartialEq, Eq)]
struct Sidecar {
    compiler: String,
    blake3: String,
    bytes: i64,
    source: String,
}

impl Sidecar {
    fn of(toolchain: &Toolchain, module: &[u8], source: String) -> Self {
        let blake3 = blake3::hash(module).to_hex().to_string();
        Sidecar { compiler: toolchain.identity.clone(), blake3, bytes: module.len() as i64, source }
    }

    fn read(sh: &Shell, sidecar: &str) -> Result<Self> {
        let table: toml::Table = sh.read_file(sidecar)?.parse().with_context(|| format!("{sidecar} can't be read"))?;
        let text = |key: &str| table.get(key).and_then(toml::Value::as_str).map(String::from);
        let bytes = table.get("bytes").and_then(toml::Value::as_integer);
        let missing = || format!("{sidecar} must have compiler, blake3, bytes and source");
        Ok(Sidecar {
            compiler: text("compiler").with_context(missing)?,
            blake3: text("blake3").with_context(missing)?,
            bytes: bytes.with_context(missing)?,
            source: text("source").with_context(missing)?,
        })
    }

    fn to_toml(&self, name: &str) -> String {
        let Sidecar { compiler, blake3, bytes, source } = self;
        format!(
            "# About {name}.wasm, which the binary embeds. Written by `cargo xtask guests --bless`.\n\
             compiler = \"{compiler}\"\nblake3 = \"{blake3}\"\nbytes = {bytes}\nsource = \"{source}\"\n"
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
    sh.write_file(&sidecar, Sidecar::of(toolchain, fresh, source_digest(sh, name)?).to_toml(name))?;
    println!("updated {embedded}; commit it with {sidecar}");
    Ok(())
}

fn check(sh: &Shell, toolchain: &Toolchain, name: &str, fresh: &[u8]) -> Result<()> {
    let (embedded, sidecar) = files(name);
    let bytes = sh.read_binary_file(&embedded)?;
    let facts = Sidecar::read(sh, &sidecar)?;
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
