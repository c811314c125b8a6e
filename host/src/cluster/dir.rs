//! The directory of a local cluster: its layout, its manifest, and the launcher's lock. Never reads a node's data.
//!
//! ```text
//! DIR/lock           held by the running launcher
//! DIR/cluster.toml   the manifest: number of nodes, and whether bootstrap has finished
//! DIR/compiled/      native code of modules, for all nodes
//! DIR/node-N/        node N's data
//! DIR/node-N/pid     its process id while it runs
//! DIR/node-N/log     what it printed
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use rustix::fs::{FlockOperation, fcntl_lock};
use rustix::process::{Flock, FlockType, Pid, fcntl_getlk};
use serde::Deserialize;

use raftlet_disk::create_durably;

/// A log larger than this is renamed to `log.old` when its node starts.
const LOG_ROTATE_BYTES: u64 = 16 << 20;
/// How much of the end of a log is read for an error message.
const TAIL_BYTES: u64 = 8 << 10;

/// The directory of one local cluster.
#[derive(Debug, Clone)]
pub struct ClusterDir {
    dir: PathBuf,
}

/// The contents of `cluster.toml`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The highest node ID.
    pub nodes: u64,
    /// False until the cluster has had its first leader. Until then node 1 is started with `--bootstrap`.
    pub founded: bool,
    /// IDs of nodes that have been removed.
    #[serde(default)]
    pub gone: BTreeSet<u64>,
}

/// The launcher's exclusive lock on the directory. The kernel releases it when the process exits. This must be the
/// process's only open handle to the file, because closing any handle releases a POSIX lock.
#[derive(Debug)]
pub struct DirLock {
    _lock: File,
}

impl ClusterDir {
    pub fn new(dir: &Path) -> ClusterDir {
        ClusterDir { dir: dir.into() }
    }

    pub fn path(&self) -> &Path {
        &self.dir
    }

    pub fn node(&self, id: u64) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    pub fn code(&self) -> PathBuf {
        std::env::var_os("RAFTLET_CODE_DIR").map_or_else(|| self.dir.join("compiled"), PathBuf::from)
    }

    pub fn pid_file(&self, id: u64) -> PathBuf {
        self.node(id).join("pid")
    }

    pub fn log_file(&self, id: u64) -> PathBuf {
        self.node(id).join("log")
    }

    fn lock_file(&self) -> PathBuf {
        self.dir.join("lock")
    }

    fn manifest_file(&self) -> PathBuf {
        self.dir.join("cluster.toml")
    }

    /// Creates the directory if necessary and locks it.
    pub fn lock(&self) -> anyhow::Result<DirLock> {
        create_durably(&self.dir).with_context(|| format!("can't create {}", self.dir.display()))?;
        let path = self.lock_file();
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path);
        let mut file = file.with_context(|| format!("can't open {}", path.display()))?;
        match fcntl_lock(&file, FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => {}
            Err(rustix::io::Errno::AGAIN | rustix::io::Errno::ACCESS) => {
                let dir = self.dir.display();
                bail!(
                    "a cluster is already running in {dir}; stop it with `raftlet cluster stop --dir {dir}`, or use \
                     another --dir"
                );
            }
            Err(error) => return Err(error).with_context(|| format!("can't lock {}", path.display())),
        }
        // Informational only: `launcher` gets the process ID from the kernel.
        file.set_len(0)?;
        writeln!(file, "{}", std::process::id())?;
        Ok(DirLock { _lock: file })
    }

    /// The process that currently holds the lock. Unlike a PID file, this is never stale.
    pub fn launcher(&self) -> anyhow::Result<Option<Pid>> {
        let file = match File::open(self.lock_file()) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error).with_context(|| format!("can't open {}", self.lock_file().display())),
        };
        let Some(held) = fcntl_getlk(&file, &Flock::from(FlockType::WriteLock))? else { return Ok(None) };
        match held.pid {
            Some(pid) => Ok(Some(pid)),
            None => bail!("the cluster in {} is running in another container; stop it there", self.dir.display()),
        }
    }

    /// Reads the manifest. Returns `None` if no cluster was ever started here.
    pub fn manifest(&self) -> anyhow::Result<Option<Manifest>> {
        let path = self.manifest_file();
        let text = match fs::read_to_string(&path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                // A launcher may have created both since the read.
                if self.node(1).exists() && !path.exists() {
                    let (dir, name) = (self.dir.display(), path.display());
                    bail!("{dir} contains nodes but no {name}; restore that file, or use another --dir");
                }
                return Ok(None);
            }
            Err(error) => return Err(error).with_context(|| format!("can't read {}", path.display())),
        };
        let manifest: Manifest = toml::from_str(&text).with_context(|| format!("{} is damaged", path.display()))?;
        Ok(Some(manifest))
    }

    /// Replaces the manifest atomically.
    pub fn write_manifest(&self, manifest: &Manifest) -> anyhow::Result<()> {
        let Manifest { nodes, founded, gone } = manifest;
        let mut text = format!(
            "# Written by `raftlet cluster start`, which reads it at the next start.\nnodes = {nodes}\nfounded = \
             {founded}\n"
        );
        // Omitted when empty, because older releases reject the key.
        if !gone.is_empty() {
            text += &format!("gone = {:?}\n", gone.iter().collect::<Vec<_>>());
        }
        write_atomically(&self.manifest_file(), text.as_bytes()).context("can't write cluster.toml")
    }

    pub fn write_pid(&self, id: u64, pid: u32) -> io::Result<()> {
        write_atomically(&self.pid_file(id), format!("{pid}\n").as_bytes())
    }

    pub fn remove_pid(&self, id: u64) {
        // A leftover file is harmless: the next start overwrites it, and its PID is never signalled.
        drop(fs::remove_file(self.pid_file(id)));
    }

    /// Opens the node's log for appending, and creates the node's directory if necessary.
    pub fn open_log(&self, id: u64) -> anyhow::Result<File> {
        let path = self.log_file(id);
        fs::create_dir_all(self.node(id)).with_context(|| format!("can't create {}", self.node(id).display()))?;
        if fs::metadata(&path).is_ok_and(|m| m.is_file() && m.len() > LOG_ROTATE_BYTES) {
            fs::rename(&path, path.with_extension("old"))?;
        }
        let file = OpenOptions::new().append(true).create(true).open(&path);
        file.with_context(|| format!("can't write {}", path.display()))
    }

    /// The last lines of a node's log, or a placeholder if it is empty.
    pub fn log_tail(&self, id: u64, lines: usize) -> String {
        let tail = read_end(&self.log_file(id)).unwrap_or_default();
        let all: Vec<&str> = tail.lines().collect();
        if all.is_empty() { "(its log is empty)".into() } else { all[all.len().saturating_sub(lines)..].join("\n") }
    }
}

fn read_end(path: &Path) -> io::Result<String> {
    let mut file = File::open(path)?;
    let length = file.metadata()?.len();
    file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
    let mut bytes = Vec::new();
    file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Replaces a small file atomically and durably.
fn write_atomically(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_extension("new");
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)?;
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => File::open(parent)?.sync_all(),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cluster_dir() -> (tempfile::TempDir, ClusterDir) {
        let temporary = tempfile::tempdir().unwrap();
        let cluster_dir = ClusterDir::new(&temporary.path().join("data"));
        (temporary, cluster_dir)
    }

    #[test]
    fn manifest_round_trips_and_damage_is_reported() {
        let (_temporary, cluster_dir) = cluster_dir();
        let _lock = cluster_dir.lock().unwrap();
        assert_eq!(cluster_dir.manifest().unwrap(), None);
        let founded = Manifest { nodes: 3, founded: true, gone: [2].into() };
        for manifest in [Manifest { nodes: 3, ..Manifest::default() }, founded] {
            cluster_dir.write_manifest(&manifest).unwrap();
            assert_eq!(cluster_dir.manifest().unwrap(), Some(manifest));
        }
        fs::write(cluster_dir.manifest_file(), "nodes = 3\nfounded = true\nsize = 1\n").unwrap();
        let error = format!("{:#}", cluster_dir.manifest().unwrap_err());
        assert!(error.contains("cluster.toml is damaged") && error.contains("size"), "{error}");
    }

    #[test]
    fn nodes_without_manifest_are_rejected() {
        let (_temporary, cluster_dir) = cluster_dir();
        fs::create_dir_all(cluster_dir.node(1)).unwrap();
        assert!(cluster_dir.manifest().unwrap_err().to_string().contains("contains nodes but no"));
    }

    #[test]
    fn stale_lock_file_means_no_launcher() {
        let (_temporary, cluster_dir) = cluster_dir();
        assert_eq!(cluster_dir.launcher().unwrap(), None);
        drop(cluster_dir.lock().unwrap());
        fs::write(cluster_dir.lock_file(), format!("{}\n", std::process::id())).unwrap();
        assert_eq!(cluster_dir.launcher().unwrap(), None);
    }

    #[test]
    fn log_tail_returns_last_lines() {
        let (_temporary, cluster_dir) = cluster_dir();
        assert_eq!(cluster_dir.log_tail(1, 2), "(its log is empty)");
        let mut log = cluster_dir.open_log(1).unwrap();
        writeln!(log, "{}\none\ntwo \u{fffd}\nthree", "x".repeat(20_000)).unwrap();
        assert_eq!(cluster_dir.log_tail(1, 2), "two \u{fffd}\nthree");
    }

    #[test]
    fn large_log_is_rotated() {
        let (_temporary, cluster_dir) = cluster_dir();
        cluster_dir.open_log(1).unwrap().set_len(LOG_ROTATE_BYTES).unwrap();
        assert_eq!(cluster_dir.open_log(1).unwrap().metadata().unwrap().len(), LOG_ROTATE_BYTES);
        cluster_dir.open_log(1).unwrap().set_len(LOG_ROTATE_BYTES + 1).unwrap();
        assert_eq!(cluster_dir.open_log(1).unwrap().metadata().unwrap().len(), 0);
        assert!(cluster_dir.node(1).join("log.old").exists());
    }
}
