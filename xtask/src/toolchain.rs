//! Finds or installs the compiler for the guests: either rustup's Wasm target for the pinned toolchain, or Debian's
//! rustc with the standard library's sources.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use xshell::{Shell, cmd};

use crate::setup::install_as_root;

pub const TARGET: &str = "wasm32-unknown-unknown";
const DEBIAN_RUSTC: &str = "/usr/bin/rustc";
const DEBIAN_LINKER: &str = "wasm-ld-22";
const DEBIAN_PACKAGES: [&str; 3] = ["rustc-web", "rust-web-src", "lld-22"];
const DOWNLOAD_TIME_MAX: Duration = Duration::from_secs(180);
/// The environment for builds that link nothing: build scripts get a C compiler and an archiver that do nothing.
pub const WITHOUT_C: [(&str, &str); 2] = [("CC", "true"), ("AR", "true")];

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Compiler {
    /// The pinned toolchain with its prebuilt standard library.
    Rustup,
    /// `/usr/bin/rustc`; cargo builds the standard library from source.
    Debian,
}

/// A compiler that can build guests.
pub struct Toolchain {
    kind: Compiler,
    /// Identifies everything other than the sources that affects the output.
    pub identity: String,
    /// Directories that must not appear in the built files.
    pub sysroot: PathBuf,
}

impl Toolchain {
    /// Finds the requested compiler, or any if none is requested. In the latter case, installs one if necessary.
    pub fn get(sh: &Shell, choice: Option<Compiler>) -> Result<Self> {
        if let Some(found) = find(sh, choice)? {
            return Ok(found);
        }
        if choice.is_none() {
            println!("no compiler for {TARGET} yet; installing one");
            let rustup = add_target(sh, TARGET);
            if let Some(found) = find(sh, choice)? {
                return Ok(found);
            }
            let debian = install_as_root(sh, &DEBIAN_PACKAGES);
            if let Some(found) = find(sh, choice)? {
                return Ok(found);
            }
            let why = |result: Result<()>| result.err().map_or("it is still missing".into(), |e| format!("{e:#}"));
            eprintln!("rustup: {}\napt-get: {}", why(rustup), why(debian));
        }
        bail!(
            "no compiler for {TARGET}. Install one with either of:\n  \
             rustup target add {TARGET}\n  \
             apt-get install {}   (Debian, as root)",
            DEBIAN_PACKAGES.join(" ")
        )
    }

    /// Arguments for `cargo build` beside the usual ones.
    pub fn cargo_args(&self) -> &'static [&'static str] {
        match self.kind {
            Compiler::Rustup => &[],
            Compiler::Debian => &["-Zbuild-std=std,panic_abort"],
        }
    }

    /// Environment for `cargo build`.
    pub fn cargo_env(&self) -> &'static [(&'static str, &'static str)] {
        match self.kind {
            Compiler::Rustup => &[],
            Compiler::Debian => &[
                ("RUSTC", DEBIAN_RUSTC),
                ("RUSTC_BOOTSTRAP", "1"),
                ("CARGO_TARGET_WASM32_UNKNOWN_UNKNOWN_LINKER", DEBIAN_LINKER),
            ],
        }
    }

    /// The same as [`Self::cargo_args`] and [`Self::cargo_env`], for a cargo that somebody else starts.
    pub fn environment(&self) -> Vec<(&'static str, OsString)> {
        let standard_library = match self.kind {
            Compiler::Rustup => None,
            Compiler::Debian => Some(("CARGO_UNSTABLE_BUILD_STD", "std,panic_abort")),
        };
        self.cargo_env().iter().copied().chain(standard_library).map(|(name, value)| (name, value.into())).collect()
    }

    /// The target directory's name. Two compilers that shared one would keep invalidating each other's builds.
    pub fn name(&self) -> &'static str {
        match self.kind {
            Compiler::Rustup => "rustup",
            Compiler::Debian => "debian",
        }
    }
}

fn find(sh: &Shell, choice: Option<Compiler>) -> Result<Option<Toolchain>> {
    if choice != Some(Compiler::Debian) {
        let sysroot = sysroot(sh, "rustc")?;
        if sysroot.join("lib/rustlib").join(TARGET).join("lib").is_dir() {
            let identity = version(sh, "rustc", "-V")?;
            return Ok(Some(Toolchain { kind: Compiler::Rustup, identity, sysroot }));
        }
    }
    let works = |program: &str| cmd!(sh, "{program} --version").quiet().ignore_stdout().ignore_stderr().run().is_ok();
    if choice != Some(Compiler::Rustup) && works(DEBIAN_RUSTC) && works(DEBIAN_LINKER) {
        let sysroot = sysroot(sh, DEBIAN_RUSTC)?;
        if sysroot.join("lib/rustlib/src/rust/library/std/Cargo.toml").is_file() {
            let (rustc, linker) = (version(sh, DEBIAN_RUSTC, "-V")?, version(sh, DEBIAN_LINKER, "--version")?);
            let identity = format!("{rustc}; std from source; {linker}");
            return Ok(Some(Toolchain { kind: Compiler::Debian, identity, sysroot }));
        }
    }
    Ok(None)
}

/// Installs the standard library for `target` with rustup, unless it is there.
pub fn add_target(sh: &Shell, target: &str) -> Result<()> {
    if sysroot(sh, "rustc")?.join("lib/rustlib").join(target).join("lib").is_dir() {
        return Ok(());
    }
    let path = cmd!(sh, "rustup which rustc").quiet().ignore_stderr().read().context("rustup is not installed")?;
    println!("rustup target add {target}   ({path})");
    // Bypasses the shell library, because a hanging download needs a timeout.
    let mut child = std::process::Command::new("rustup").args(["target", "add", target]).spawn()?;
    let started = Instant::now();
    while started.elapsed() < DOWNLOAD_TIME_MAX {
        if let Some(status) = child.try_wait()? {
            return if status.success() { Ok(()) } else { bail!("rustup target add: {status}") };
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    child.kill()?;
    child.wait()?;
    bail!("rustup target add: timed out after {} s", DOWNLOAD_TIME_MAX.as_secs())
}

/// cargo's home directory.
pub fn cargo_home() -> PathBuf {
    std::env::var_os("CARGO_HOME")
        .map_or_else(|| std::env::home_dir().unwrap_or_default().join(".cargo"), PathBuf::from)
}

fn sysroot(sh: &Shell, rustc: &str) -> Result<PathBuf> {
    let path = cmd!(sh, "{rustc} --print sysroot").quiet().read().with_context(|| format!("{rustc} can't be run"))?;
    Ok(path.into())
}

fn version(sh: &Shell, program: &str, flag: &str) -> Result<String> {
    Ok(cmd!(sh, "{program} {flag}").quiet().read()?.trim().to_string())
}
