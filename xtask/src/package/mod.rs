//! `cargo xtask package`: reproducibly builds a Debian package, an archive, a container image, an archive for systems
//! without glibc, and their checksums. The packaged files other than the binary are in `host/package/`.

mod deb;
mod image;

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use clap::Args;
use xshell::{Shell, cmd};

use crate::dist;

#[derive(Args)]
pub struct Options {
    /// Package this binary instead of building one with `dist`
    #[arg(long, value_name = "FILE")]
    binary: Option<PathBuf>,
    /// Output directory
    #[arg(long, value_name = "DIR", default_value = "target/package")]
    out: PathBuf,
    /// Compression level, from 1 (fastest) to 9 (smallest)
    #[arg(long, value_name = "LEVEL", default_value_t = 9, value_parser = clap::value_parser!(u8).range(1..=9))]
    compression: u8,
}

/// What all packages have in common.
struct Release<'a> {
    sh: &'a Shell,
    version: &'static str,
    /// The commit's time in seconds, used as the modification time of all files.
    time: String,
    /// The program, stripped.
    executable: PathBuf,
    /// `linux`, and the C library if it isn't glibc.
    system: &'static str,
    /// The staging directory, recreated for each package.
    tree: PathBuf,
    out: &'a Path,
    compression: u8,
}

pub fn make(sh: &Shell, options: &Options) -> Result<()> {
    let binary = match &options.binary {
        Some(binary) => binary.clone(),
        None => dist::build(sh)?,
    };
    let work = crate::build::target_dir(sh).join("package-work");
    sh.remove_path(&work)?;
    sh.create_dir(&work)?;
    sh.remove_path(&options.out)?;
    let out = sh.create_dir(&options.out)?;
    let executable = work.join("raftlet");
    let strip = |binary: &Path| cmd!(sh, "strip -o {executable} {binary}").run();
    strip(&binary)?;
    let time = cmd!(sh, "git log -1 --format=%ct").quiet().read()?;
    let mut release = Release {
        sh,
        version: env!("CARGO_PKG_VERSION"),
        time,
        executable: executable.clone(),
        system: "linux",
        tree: work.join("tree"),
        out: &out,
        compression: options.compression,
    };
    let _time = sh.push_env("SOURCE_DATE_EPOCH", &release.time);
    let mut artifacts = vec![deb::make(&release)?, archive(&release)?, image::make(&release)?];
    if options.binary.is_none()
        && let Some(binary) = dist::build_static(sh)?
    {
        strip(&binary)?;
        release.system = "linux-musl";
        artifacts.push(archive(&release)?);
    }
    let sums: String = artifacts.iter().map(|file| checksum_line(&out, file)).collect::<Result<_>>()?;
    sh.write_file(out.join("SHA256SUMS"), sums)?;
    println!("{} has {}", out.display(), artifacts.join(", "));
    Ok(())
}

fn checksum_line(directory: &Path, file: &str) -> Result<String> {
    let bytes = std::fs::read(directory.join(file))?;
    Ok(format!("{}  {file}\n", image::hex(&bytes)))
}

impl Release<'_> {
    /// Copies files into the tree, from the workspace: `(from, to, mode)`.
    fn install(&self, files: &[(&Path, &str, &str)]) -> Result<()> {
        for (from, to, mode) in files {
            let to = self.tree.join(to);
            cmd!(self.sh, "install -D -m {mode} {from} {to}").quiet().run()?;
        }
        Ok(())
    }

    /// The program, its manual pages and its completions, below `prefix`.
    fn install_binary(&self, prefix: &str) -> Result<()> {
        let Release { sh, executable, tree, .. } = self;
        sh.remove_path(tree)?;
        self.install(&[(executable, &format!("{prefix}bin/raftlet"), "755")])?;
        let manual = sh.create_dir(tree.join(format!("{prefix}share/man/man1")))?;
        cmd!(sh, "{executable} man {manual}").quiet().run()?;
        for page in sh.read_dir(&manual)? {
            cmd!(sh, "chmod 644 {page}").quiet().run()?;
            cmd!(sh, "gzip -9n {page}").quiet().run()?;
        }
        for (shell, to) in [
            ("bash", "bash-completion/completions/raftlet"),
            ("zsh", "zsh/vendor-completions/_raftlet"),
            ("fish", "fish/vendor_completions.d/raftlet.fish"),
        ] {
            let text = cmd!(sh, "{executable} completions {shell}").quiet().read()?;
            let to = tree.join(format!("{prefix}share/{to}"));
            sh.create_dir(to.parent().context("it is in a directory")?)?;
            sh.write_file(to, text + "\n")?;
        }
        for licence in ["LICENSE-MIT", "LICENSE-APACHE"] {
            self.install(&[(Path::new(licence), &format!("{prefix}share/doc/raftlet/{licence}"), "644")])?;
        }
        Ok(())
    }

    /// Creates a reproducible tar archive of a directory.
    fn tar(&self, directory: &Path, entry: &str, to: &Path, more: &[&str]) -> Result<()> {
        let time = format!("--mtime=@{}", self.time);
        let reproducible =
            ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--format=gnu", "--mode=u+rw,go-w,a+rX"];
        cmd!(self.sh, "tar {reproducible...} {time} {more...} -C {directory} -cf {to} {entry}").quiet().run()?;
        Ok(())
    }
}

fn archive(release: &Release) -> Result<String> {
    let name = format!("raftlet-{}-{}-{}", release.version, std::env::consts::ARCH, release.system);
    release.install_binary(&format!("{name}/"))?;
    for file in ["raftlet.service", "raftlet.toml", "raftlet-backup.service", "backup"] {
        release.install(&[(&Path::new("host/package").join(file), &format!("{name}/share/raftlet/{file}"), "644")])?;
    }
    let file = format!("{name}.tar.gz");
    let gzip = format!("--use-compress-program=gzip -{}n", release.compression);
    release.tar(&release.tree, &name, &release.out.join(&file), &[&gzip])?;
    Ok(file)
}
