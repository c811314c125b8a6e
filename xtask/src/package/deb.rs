//! The Debian package: the binary and its systemd service.

use std::path::Path;

use anyhow::Result;
use xshell::cmd;

use super::Release;

pub fn make(release: &Release) -> Result<String> {
    let Release { sh, version, tree, out, .. } = release;
    release.install_binary("usr/")?;
    let from = Path::new("host/package");
    release.install(&[
        (&from.join("raftlet.service"), "lib/systemd/system/raftlet.service", "644"),
        (&from.join("raftlet-backup.service"), "lib/systemd/system/raftlet-backup.service", "644"),
        (&from.join("raftlet.toml"), "etc/raftlet/raftlet.toml", "644"),
        (&from.join("backup"), "etc/raftlet/backup", "600"),
        (&from.join("copyright"), "usr/share/doc/raftlet/copyright", "644"),
        (&from.join("postinst"), "DEBIAN/postinst", "755"),
        (&from.join("prerm"), "DEBIAN/prerm", "755"),
        (&from.join("postrm"), "DEBIAN/postrm", "755"),
    ])?;
    sh.write_file(tree.join("DEBIAN/conffiles"), "/etc/raftlet/raftlet.toml\n/etc/raftlet/backup\n")?;
    let architecture = cmd!(sh, "dpkg --print-architecture").quiet().read()?;
    let size = cmd!(sh, "du -sk --apparent-size --exclude=DEBIAN {tree}").quiet().read()?;
    let size = size.split_whitespace().next().unwrap_or_default();
    let libc = libc(release)?;
    let control = format!(
        "Package: raftlet\n\
         Version: {version}\n\
         Architecture: {architecture}\n\
         Maintainer: Raftlet's maintainers <raftlet@localhost>\n\
         Installed-Size: {size}\n\
         Depends: adduser{libc}\n\
         Section: database\n\
         Priority: optional\n\
         Description: host for replicated state machines\n \
         Write your service as if it ran on one machine that never fails: Raftlet\n \
         runs it as a WebAssembly module on a cluster. Brings a key-value store and\n \
         etcd's API.\n"
    );
    sh.write_file(tree.join("DEBIAN/control"), control)?;
    let file = format!("raftlet_{version}_{architecture}.deb");
    let to = out.join(&file);
    // xz's levels above 6, its default, need more memory to unpack. It has a level 0.
    let level = (release.compression - 1).min(6).to_string();
    cmd!(sh, "dpkg-deb -z{level} --root-owner-group --build {tree} {to}").quiet().run()?;
    Ok(file)
}

/// The C library's version that the program needs. A static one needs none.
fn libc(release: &Release) -> Result<String> {
    let (sh, executable) = (release.sh, &release.executable);
    let symbols = cmd!(sh, "objdump -T {executable}").quiet().ignore_stderr().ignore_status().read()?;
    let versions = symbols.split("GLIBC_").skip(1).filter_map(|rest| {
        let version = rest.split(|c: char| !c.is_ascii_digit() && c != '.').next()?;
        version.split('.').map(|part| part.parse::<u32>().ok()).collect::<Option<Vec<_>>>()
    });
    Ok(versions.max().map_or_else(String::new, |version| {
        let version: Vec<String> = version.iter().map(ToString::to_string).collect();
        format!(", libc6 (>= {}), libgcc-s1", version.join("."))
    }))
}
