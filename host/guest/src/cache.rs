//! The on-disk cache of compiled code. It saves compilation after a restart or a rollback, and nodes that share the
//! directory compile a module only once.
//!
//! A file's name is a hash of the component and the engine. Its content is a BLAKE3 checksum followed by the code. A
//! damaged file is treated as a cache miss.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, Metadata, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use super::config::NATIVE_TARGET;
use super::depth;
use super::runtime::Runtime;

/// The most recently used modules that are kept besides those in use, whatever their size.
const MODULES_MIN: usize = 16;
/// Older modules are kept as long as all of them together fit into this size.
pub(super) const BYTES_MAX: u64 = 128 << 20;
/// The minimum size that each file counts as.
const FILE_BYTES_MIN: u64 = 64 << 10;
const HASH_BYTES: usize = 32;

pub(super) fn name(runtime: &Runtime, component: &[u8], is_counted: bool) -> String {
    let mut hasher = blake3::Hasher::new();
    let identity = runtime.code_identity(is_counted);
    hasher.update(&(identity.len() as u64).to_le_bytes()).update(identity.as_bytes());
    hasher.update(&[runtime.is_small().into()]).update(component);
    if is_counted {
        hasher.update(&depth::VERSION.to_le_bytes());
    }
    if NATIVE_TARGET.ends_with("musl") {
        hasher.update(b"musl");
    }
    format!("{}.code", hasher.finalize().to_hex())
}

pub(super) fn find(dir: &Path, name: &str) -> Option<Vec<u8>> {
    let path = dir.join(name);
    let mut file = fs::read(&path).ok()?;
    let is_intact = file.split_first_chunk::<HASH_BYTES>().is_some_and(|(hash, code)| blake3::hash(code) == *hash);
    if !is_intact {
        tracing::warn!("the cache file {} is damaged; recompiling the module", path.display());
        return None;
    }
    touch(&path);
    Some(file.split_off(HASH_BYTES))
}

/// Marks a file as recently used. If that fails, it is merely evicted sooner.
fn touch(path: &Path) {
    drop(File::options().append(true).open(path).and_then(|file| file.set_modified(SystemTime::now())));
}

/// A file lock that lets one process compile a module while the others wait. The kernel releases it if the holder
/// exits.
pub(super) struct CompileLock(File);

impl CompileLock {
    pub(super) fn new(dir: &Path, name: &str) -> io::Result<CompileLock> {
        fs::create_dir_all(dir)?;
        File::options().create(true).append(true).open(dir.join(name).with_extension("lock")).map(CompileLock)
    }

    /// Tries to take the lock. Also returns true if the file system doesn't support locking.
    pub(super) fn try_acquire(&self) -> bool {
        !matches!(self.0.try_lock(), Err(TryLockError::WouldBlock))
    }
}

pub(super) fn save(dir: &Path, name: &str, code: &[u8]) -> io::Result<()> {
    let unfinished = dir.join(name).with_extension("unfinished");
    fs::write(&unfinished, [&blake3::hash(code).as_bytes()[..], code].concat())?;
    fs::rename(unfinished, dir.join(name))
}

/// Deletes the least recently used modules, each with its lock file and what an interrupted write has left. Those with the
/// names `in_use` stay, and count as just used for other processes that share the directory.
pub(super) fn evict(dir: &Path, in_use: &HashSet<String>, bytes_max: u64) -> io::Result<()> {
    in_use.iter().for_each(|name| touch(&dir.join(name)));
    let is_used = |path: &Path| {
        path.with_extension("code").file_name().is_some_and(|name| in_use.contains(&*name.to_string_lossy()))
    };
    let mut modules: BTreeMap<PathBuf, Vec<(PathBuf, Metadata)>> = BTreeMap::new();
    for file in fs::read_dir(dir)? {
        let path = file?.path();
        if !is_cache_file(&path) || is_used(&path) {
            continue;
        }
        // Another node that shares the directory may have deleted or renamed it.
        if let Ok(metadata) = path.metadata() {
            modules.entry(path.with_extension("")).or_default().push((path, metadata));
        }
    }
    let mut modules: Vec<_> = modules.into_values().collect();
    modules.sort_by_key(|files| Reverse(files.iter().filter_map(|(_, metadata)| metadata.modified().ok()).max()));
    let mut bytes = 0;
    for (newer, files) in modules.iter().enumerate() {
        // Empty files count too, or the locks of modules that failed to compile would pile up.
        bytes += files.iter().map(|(_, metadata)| metadata.len().max(FILE_BYTES_MIN)).sum::<u64>();
        if newer >= MODULES_MIN && bytes > bytes_max {
            for (path, _) in files {
                match fs::remove_file(path) {
                    Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                    _ => {}
                }
            }
        }
    }
    Ok(())
}

/// The operator chooses the directory, so it may contain other files too.
fn is_cache_file(path: &Path) -> bool {
    let Some((stem, extension)) = path.file_name().and_then(|name| name.to_str()?.split_once('.')) else {
        return false;
    };
    blake3::Hash::from_hex(stem).is_ok() && ["code", "lock", "unfinished"].contains(&extension)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_code_is_not_found() {
        let dir = tempfile::tempdir().unwrap();
        let dir = &dir.path().join("compiled");
        assert_eq!(find(dir, "a"), None);
        let (lock, other) = (CompileLock::new(dir, "a").unwrap(), CompileLock::new(dir, "a").unwrap());
        assert!(lock.try_acquire() && !other.try_acquire());
        drop(lock);
        assert!(other.try_acquire());
        save(dir, "a", b"the code").unwrap();
        assert_eq!(find(dir, "a").unwrap(), b"the code");
        let intact = fs::read(dir.join("a")).unwrap();
        for at in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[at] ^= 4;
            fs::write(dir.join("a"), &damaged).unwrap();
            assert_eq!(find(dir, "a"), None, "byte {at}");
        }
        fs::write(dir.join("a"), &intact[..7]).unwrap();
        assert_eq!(find(dir, "a"), None);
    }

    #[test]
    fn eviction_keeps_recent_modules_by_count_and_older_ones_by_size() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let name = |age: usize| format!("{age:064x}.code");
        fs::write(dir.join("notes.code"), "not ours").unwrap();
        fs::create_dir(dir.join("lost+found")).unwrap();
        File::open(dir.join("notes.code")).unwrap().set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let total = MODULES_MIN + 10;
        for age in 0..total {
            drop(CompileLock::new(dir, &name(age)).unwrap());
            save(dir, &name(age), b"x").unwrap();
            let used = SystemTime::now() - std::time::Duration::from_secs(60 + age as u64);
            for file in [name(age), format!("{age:064x}.lock")] {
                File::options().append(true).open(dir.join(file)).unwrap().set_modified(used).unwrap();
            }
        }
        let cached = || (0..total).filter(|age| dir.join(name(*age)).exists()).collect::<Vec<_>>();
        assert_eq!(cached().len(), total, "small modules are all kept");
        assert!(find(dir, &name(total - 1)).is_some(), "the oldest is used again");
        evict(dir, &HashSet::new(), (MODULES_MIN as u64 + 4) * 2 * FILE_BYTES_MIN).unwrap();
        assert_eq!(cached(), (0..MODULES_MIN + 3).chain([total - 1]).collect::<Vec<_>>());
        evict(dir, &[name(MODULES_MIN), name(MODULES_MIN + 1)].into(), 0).unwrap();
        let used = [MODULES_MIN, MODULES_MIN + 1, total - 1];
        assert_eq!(cached(), (0..MODULES_MIN - 1).chain(used).collect::<Vec<_>>(), "those in use are kept in addition");
        evict(dir, &HashSet::new(), 0).unwrap();
        assert_eq!(cached(), (0..MODULES_MIN - 3).chain(used).collect::<Vec<_>>());
        assert_eq!(fs::read_dir(dir).unwrap().count(), 2 * MODULES_MIN + 2, "locks go, other files stay");
    }
}
