//! `cargo xtask dist`: the build for packages and benchmarks, with profile-guided optimisation (PGO). The profile is
//! checked in (`PROFILE`), so that the build is reproducible; `--bless` records a new one. A plain `cargo build
//! --profile dist`, and the build for systems without glibc, don't use the profile and are slower.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use xshell::{Shell, cmd};

use crate::{bench, setup};

const PROFILE: &str = "host/package/profile.xz";

/// The oldest supported glibc, if `cargo zigbuild` links the binary: that of Debian 10 and RHEL 8.
const GLIBC: &str = "2.28";

/// The profiling workloads for the key-value module, as arguments of `raftlet bench`, which starts three nodes for each.
const LOADS: [&str; 4] = [
    "--ops 200000",
    "--ops 60000 --client direct --read-percent 50",
    "--ops 300000 --bulk 100",
    "--ops 2000 --clients 1",
];

#[derive(Args)]
pub struct Options {
    /// Record a new PGO profile before a release, which needs Go; then commit `host/package/profile.xz`
    #[arg(long)]
    bless: bool,
}

pub fn run(sh: &Shell, options: &Options) -> Result<()> {
    if options.bless {
        record_profile(sh)?;
    }
    build(sh).map(drop)
}

/// Builds `target/dist/raftlet`, and returns its path.
pub fn build(sh: &Shell) -> Result<PathBuf> {
    let out = sh.create_dir(crate::build::target_dir(sh).join("dist"))?;
    let (packed, profile) = (out.join("profile.xz"), out.join("profile"));
    // With its time, by which cargo sees whether it is another one.
    cmd!(sh, "cp --preserve=timestamps {PROFILE} {packed}").run()?;
    cmd!(sh, "xz --decompress --force {packed}").run()?;
    let has_zig = is_installed(sh, "cargo-zigbuild");
    if !has_zig {
        println!(
            "it needs this system's C library, or a newer one. `pip install cargo-zigbuild` makes one for glibc {GLIBC}"
        );
    }
    let host = host(sh)?;
    let (command, target) = if has_zig { ("zigbuild", format!("{host}.{GLIBC}")) } else { ("build", host.clone()) };
    compile(sh, command, &target, &out.join("build"), &[&format!("-Cprofile-use={}", profile.display())])?;
    let built = out.join("build").join(host).join("dist/raftlet");
    let binary = out.join("raftlet");
    sh.remove_path(&binary)?; // may be a hard link to a file of cargo's
    sh.copy_file(built, &binary)?;
    println!("built {}", binary.display());
    Ok(binary)
}

/// Builds a statically linked binary, if the toolchain for it is installed.
pub fn build_static(sh: &Shell) -> Result<Option<PathBuf>> {
    let target = format!("{}-unknown-linux-musl", std::env::consts::ARCH);
    let library = PathBuf::from(cmd!(sh, "rustc --print target-libdir --target {target}").quiet().read()?);
    if !library.exists() || !is_installed(sh, "musl-gcc") {
        println!("skipping the Alpine archive: it needs `rustup target add {target}` and Debian's musl-tools");
        return Ok(None);
    }
    println!("=== static build for systems without glibc");
    let directory = crate::build::target_dir(sh).join("dist/static");
    compile(sh, "build", &target, &directory, &[])?;
    Ok(Some(directory.join(target).join("dist/raftlet")))
}

fn is_installed(sh: &Shell, program: &str) -> bool {
    cmd!(sh, "{program} --version").quiet().ignore_stdout().ignore_stderr().run().is_ok()
}

/// Writes `PROFILE`.
fn record_profile(sh: &Shell) -> Result<()> {
    let directory = crate::build::target_dir(sh).join("counting");
    let (raw_profiles, profile) = (directory.join("counts"), directory.join("profile"));
    let merge = llvm_profdata(sh)?;
    println!("=== instrumented build");
    let host = host(sh)?;
    compile(
        sh,
        "build",
        &host,
        &directory.join("build"),
        &[&format!("-Cprofile-generate={}", raw_profiles.display())],
    )?;
    let instrumented = directory.join("build").join(host).join("dist/raftlet");
    println!("=== profiling workloads (about two minutes)");
    sh.remove_path(&raw_profiles)?;
    for load in LOADS {
        let args = load.split(' ');
        cmd!(sh, "{instrumented} bench {args...}").run()?;
    }
    bench::exercise_etcd_module(sh, &instrumented)?;
    cmd!(sh, "{merge} merge --sparse --output {profile} {raw_profiles}").run()?;
    cmd!(sh, "xz --force -9 {profile}").run()?;
    sh.copy_file(directory.join("profile.xz"), PROFILE)?;
    println!("updated {PROFILE}; commit it");
    Ok(())
}

fn host(sh: &Shell) -> Result<String> {
    Ok(cmd!(sh, "rustc --print host-tuple").quiet().read()?)
}

/// With a directory for each flag, the next build compiles only what has changed. With a target that is named, cargo passes
/// the flags to the crates of the binary, but not to macros and build scripts.
fn compile(sh: &Shell, command: &str, target: &str, directory: &Path, flags: &[&str]) -> Result<()> {
    let cargo = crate::build::cargo_path();
    // Makes the binary independent of the checkout's path.
    let here = format!("--remap-path-prefix={}=.", sh.current_dir().display());
    let _flags = sh.push_env("CARGO_ENCODED_RUSTFLAGS", [flags, &[&here]].concat().join("\x1f"));
    cmd!(sh, "{cargo} {command} --locked --profile dist --package raftlet --target {target} --target-dir {directory}")
        .run()?;
    Ok(())
}

/// `llvm-profdata`, as new as rustc's LLVM: from rustup's component `llvm-tools`, or Debian's.
fn llvm_profdata(sh: &Shell) -> Result<PathBuf> {
    let sysroot = PathBuf::from(cmd!(sh, "rustc --print sysroot").quiet().read()?);
    let host = cmd!(sh, "rustc --print host-tuple").quiet().read()?;
    let component = sysroot.join("lib/rustlib").join(host).join("bin/llvm-profdata");
    if component.exists() {
        return Ok(component);
    }
    let version_info = cmd!(sh, "rustc --version --verbose").quiet().read()?;
    let version = version_info.lines().find_map(|line| line.strip_prefix("LLVM version: ")?.split('.').next());
    let version = version.context("rustc did not report its LLVM version")?;
    let program = format!("llvm-profdata-{version}");
    if cmd!(sh, "{program} --help").quiet().ignore_stdout().ignore_stderr().run().is_err() {
        setup::install_as_root(sh, &[&format!("llvm-{version}")])
            .context("llvm-profdata is missing; run `rustup component add llvm-tools`")?;
    }
    Ok(program.into())
}
