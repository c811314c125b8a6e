//! `cargo xtask setup`: installs the third-party programs that tests and release checks start. The list is shared with the tests:
//! `tests/src/prerequisites/list.rs`. Debian's packages go into the system, conda-forge's into `target/programs`.

use anyhow::{Context, Result, ensure};
use xshell::{Shell, cmd};

use crate::prerequisites::{self, Prerequisite, Source};

/// Installs what is missing, with one call of each package manager. Fails if anything is still missing afterwards.
pub fn run(sh: &Shell, only_for_ci: bool) -> Result<()> {
    let target = crate::build::target_dir(sh);
    let wanted = if only_for_ci { &prerequisites::FOR_CI[..] } else { &prerequisites::ALL };
    let missing = || wanted.iter().filter(|prerequisite| !prerequisite.is_installed(&target));
    let (mut debian, mut conda) = (Vec::new(), Vec::new());
    for prerequisite in missing() {
        match prerequisite.source {
            Source::Debian(packages) => debian.extend(packages.split(' ')),
            Source::CondaForge(packages) => conda.extend(packages.split(' ')),
        }
    }
    // One package manager may work although the other doesn't.
    for error in
        [install_with_apt(sh, &debian), install_with_micromamba(sh, &conda)].into_iter().filter_map(Result::err)
    {
        eprintln!("{error:#}");
    }
    let names: Vec<&str> = missing().map(|prerequisite| prerequisite.name).collect();
    ensure!(names.is_empty(), "still missing: {}", names.join("; "));
    println!("all {} prerequisites are installed", wanted.len());
    Ok(())
}

/// Fails, and says how to get it, unless it is installed.
pub fn require(sh: &Shell, prerequisite: Prerequisite) -> Result<()> {
    ensure!(prerequisite.is_installed(&crate::build::target_dir(sh)), "this {}", prerequisite.install_hint());
    Ok(())
}

/// Installs Debian packages if this user is root. Only `cargo xtask setup` uses sudo.
pub fn install_as_root(sh: &Shell, packages: &[&str]) -> Result<()> {
    ensure!(is_root(), "as root, run: apt-get install {}", packages.join(" "));
    install_with_apt(sh, packages)
}

fn is_root() -> bool {
    // SAFETY: the call has no arguments and can't fail.
    unsafe { libc::geteuid() == 0 }
}

fn install_with_apt(sh: &Shell, packages: &[&str]) -> Result<()> {
    if packages.is_empty() {
        return Ok(());
    }
    let names = packages.join(" ");
    ensure!(sh.path_exists("/etc/debian_version"), "this is not Debian; install your system's equivalents of: {names}");
    let apt_get = |args: &[&str]| {
        // dpkg refuses to run without the directories for administrators on the PATH.
        let environment = ["PATH=/usr/sbin:/usr/bin:/sbin:/bin", "DEBIAN_FRONTEND=noninteractive"];
        let env = if is_root() { cmd!(sh, "env") } else { cmd!(sh, "sudo env") };
        env.args(environment).args(["apt-get", "-qq"]).args(args).ignore_stdout().run()
    };
    apt_get(&["update"])
        .and_then(|()| apt_get(&[&["install", "-y", "--no-install-recommends"], packages].concat()))
        .with_context(|| format!("as root, run: apt-get install {names}"))
}

fn install_with_micromamba(sh: &Shell, packages: &[&str]) -> Result<()> {
    if packages.is_empty() {
        return Ok(());
    }
    let prefix = crate::build::target_dir(sh).join(prerequisites::CONDA_PREFIX);
    // `create` would remove what an earlier run has installed.
    let verb = if prefix.join("conda-meta").is_dir() { "install" } else { "create" };
    cmd!(sh, "micromamba {verb} --yes --quiet --prefix {prefix} --channel conda-forge {packages...}")
        .run()
        .with_context(|| {
            format!(
                "micromamba can't install conda-forge's {}; these programs may also be on the PATH",
                packages.join(" ")
            )
        })
}
