//! The container image, in the format of `docker load` and `podman load`: the binary, its shared libraries and a
//! dedicated user.

use std::io::Write;
use std::path::Path;

use anyhow::{Context as _, Result};
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tar::{Builder, EntryType, Header};
use xshell::cmd;

use super::Release;

const USER: u64 = 10001;
const DATA: &str = "var/lib/raftlet";
/// Debian's CA certificates, for connections to backup stores. The image has them at the same path.
const CA_CERTIFICATES: &str = "/etc/ssl/certs/ca-certificates.crt";

pub fn make(release: &Release) -> Result<String> {
    let Release { sh, version, executable, out, .. } = release;
    let mut layer = Layer::new(release)?;
    for directory in ["etc", "etc/ssl", "etc/ssl/certs", "tmp", "usr", "usr/bin", "var", "var/lib"] {
        layer.directory(directory, if directory == "tmp" { 0o1777 } else { 0o755 }, 0)?;
    }
    layer.directory(DATA, 0o700, USER)?;
    layer.file("etc/passwd", 0o644, format!("raftlet:x:{USER}:{USER}::/{DATA}:/\n").as_bytes())?;
    let ca_certificates = std::fs::read(CA_CERTIFICATES)
        .with_context(|| format!("the image needs {CA_CERTIFICATES}, which the package ca-certificates has"))?;
    layer.file(CA_CERTIFICATES.trim_start_matches('/'), 0o644, &ca_certificates)?;
    layer.file("usr/bin/raftlet", 0o755, &std::fs::read(executable)?)?;
    // A static program has none.
    let libraries = cmd!(sh, "ldd {executable}").quiet().ignore_status().ignore_stderr().read()?;
    for library in libraries.split_whitespace().filter(|word| word.starts_with('/')) {
        let path = library.trim_start_matches('/');
        let mut directories: Vec<&Path> =
            Path::new(path).ancestors().skip(1).filter(|at| *at != Path::new("")).collect();
        directories.reverse();
        for directory in directories {
            layer.directory(directory.to_str().context("a path in UTF-8")?, 0o755, 0)?;
        }
        layer.file(path, 0o755, &std::fs::read(library)?)?;
    }
    let layer = layer.0.into_inner()?;

    let digest = hex(&layer);
    let created = cmd!(sh, "git log -1 --format=%cI").quiet().read()?;
    let config = json!({
        "architecture": cmd!(sh, "dpkg --print-architecture").quiet().read()?,
        "os": "linux",
        "created": created,
        "config": {
            "User": USER.to_string(),
            "Entrypoint": ["/usr/bin/raftlet"],
            "Cmd": ["node", "start"],
            "Env": [
                "PATH=/usr/bin",
                format!("RAFTLET_DIR=/{DATA}"),
                "RAFTLET_LISTEN=0.0.0.0:8080",
                "RAFTLET_PEER_LISTEN=0.0.0.0:9080",
                "RAFTLET_ADMIN_LISTEN=127.0.0.1:7080",
            ],
            "ExposedPorts": { "8080/tcp": {}, "9080/tcp": {} },
            "Volumes": { format!("/{DATA}"): {} },
            "Healthcheck": {
                "Test": ["CMD", "/usr/bin/raftlet", "node", "health"],
                "Interval": 10_000_000_000_u64,
                "StartPeriod": 60_000_000_000_u64,
            },
            "Labels": { "org.opencontainers.image.version": version },
        },
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{digest}")] },
        "history": [{ "created": created, "created_by": "cargo xtask package" }],
    });
    let config = config.to_string().into_bytes();
    let (named, layer_name) = (format!("{}.json", hex(&config)), format!("{digest}/layer.tar"));
    let tag = format!("raftlet:{version}");
    let manifest = json!([{ "Config": named, "RepoTags": [tag], "Layers": [layer_name] }]).to_string();

    let mut image = Layer::new(release)?;
    image.file(&named, 0o644, &config)?;
    image.directory(&digest, 0o755, 0)?;
    image.file(&layer_name, 0o644, &layer)?;
    image.file("manifest.json", 0o644, manifest.as_bytes())?;
    let name = format!("raftlet-{version}-{}-image.tar", std::env::consts::ARCH);
    let file = out.join(&name);
    std::fs::File::create(&file)?.write_all(&image.0.into_inner()?)?;
    let level = release.compression.to_string();
    cmd!(sh, "gzip -{level} -n {file}").quiet().run()?;
    Ok(name + ".gz")
}

/// A tar file in memory, whose entries all have the time of the commit.
struct Layer(Builder<Vec<u8>>, u64, Vec<String>);

impl Layer {
    fn new(release: &Release) -> Result<Layer> {
        Ok(Layer(Builder::new(Vec::new()), release.time.parse()?, Vec::new()))
    }

    fn directory(&mut self, path: &str, mode: u32, owner: u64) -> Result<()> {
        if self.2.iter().any(|made| made == path) {
            return Ok(());
        }
        self.2.push(path.into());
        self.add(&format!("{path}/"), EntryType::Directory, (mode, owner), &[])
    }

    fn file(&mut self, path: &str, mode: u32, content: &[u8]) -> Result<()> {
        self.add(path, EntryType::Regular, (mode, 0), content)
    }

    fn add(&mut self, path: &str, kind: EntryType, (mode, owner): (u32, u64), content: &[u8]) -> Result<()> {
        let mut header = Header::new_gnu();
        header.set_entry_type(kind);
        header.set_mode(mode);
        header.set_uid(owner);
        header.set_gid(owner);
        header.set_mtime(self.1);
        header.set_size(content.len() as u64);
        Ok(self.0.append_data(&mut header, path, content)?)
    }
}

/// The SHA-256 of these bytes.
pub fn hex(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}
