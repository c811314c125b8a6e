//! Backup storage in a local directory or an S3-compatible store (`s3.rs`): listing, retention, and turning a
//! backup into a readable local file. `host/src/snapshot/save.rs` downloads backups from nodes.

pub mod encryption;
mod exchange;
pub mod lineage;
mod name;
mod s3;
mod temp_file;

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

pub use name::{Name, Position, is_file};
pub use temp_file::TempFile;

use name::UnrelatedClusters;

/// The first bytes of a snapshot file, in every format version.
const MAGIC: &[u8] = b"raftletS";

/// Why a backup can't be stored, found or read.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error("{location}: {reason}")]
    Store { location: String, reason: String },
    #[error("{}: {error}", .path.display())]
    Io { path: PathBuf, error: io::Error },
    #[error("can't write into {}: {error}", .directory.display())]
    Write { directory: PathBuf, error: io::Error },
    #[error(
        "{0} contains no backup that `raftlet snapshot save` has named automatically; give the name of a backup file"
    )]
    Empty(String),
    #[error("{0} is missing or has the wrong size after saving, so no older backup was deleted")]
    Missing(String),
    #[error("{location} contains backups of several independent clusters; select one with:{unrelated}")]
    UnrelatedClusters { location: String, unrelated: UnrelatedClusters },
    #[error("{0} contains no backup of cluster {1:016x}; select another one with:{2}")]
    NoBackupOfCluster(String, u64, UnrelatedClusters),
    #[error("{0} is encrypted; pass its private key with --identity FILE")]
    Encrypted(String),
    #[error(
        "{} is not a Raftlet backup; if it is compressed, decompress it first. `raftlet snapshot save` creates one, and \
         `raftlet etcd import` reads etcd's snapshots",
        .0.display()
    )]
    OtherFormat(PathBuf),
}

/// Identifies the backup to read.
#[derive(Debug, Clone)]
pub struct Source {
    /// A local or S3 file, or a directory, in which case its newest backup is used.
    pub location: PathBuf,
    /// If `location` is a directory, consider only this cluster's backups.
    pub cluster: Option<u64>,
    /// The age identity file, for an encrypted backup.
    pub identity: Option<PathBuf>,
}

/// A local directory or S3 prefix with backups. Other files in it are never touched.
pub struct BackupDir {
    /// The location as the user gave it.
    location: PathBuf,
    store: Option<s3::Prefix>,
}

/// Whether this is an `s3://` URL.
pub fn is_remote(location: &Path) -> bool {
    location.to_str().is_some_and(|location| location.starts_with(s3::SCHEME))
}

/// The directory for temporary files. Avoids `/tmp` if possible, which may be in memory.
pub fn temp_dir() -> PathBuf {
    let disk = Path::new("/var/tmp");
    if std::env::var_os("TMPDIR").is_none() && disk.is_dir() { disk.to_owned() } else { std::env::temp_dir() }
}

/// Converts an I/O error into a failure to write to this directory.
pub fn write_error(directory: &Path) -> impl FnOnce(io::Error) -> BackupError {
    |error| BackupError::Write { directory: directory.to_owned(), error }
}

/// Where the automatically named backups of the module at this path are: in a directory of their own, so that `--keep` counts
/// each module's separately, and a cluster is never restored from one by mistake.
pub fn module_location(location: &Path, at: &str) -> Result<PathBuf, BackupError> {
    raftlet_state::check_path(at)
        .map_err(|reason| BackupError::Store { location: location.display().to_string(), reason: reason.into() })?;
    Ok(location.join(format!("modules{}", at.trim_end_matches('/'))))
}

impl BackupDir {
    /// The backups of the module at this path or, without one, of the cluster.
    pub fn of(location: &Path, module: Option<&str>) -> Result<BackupDir, BackupError> {
        BackupDir::at(&module.map_or_else(|| Ok(location.to_owned()), |at| module_location(location, at))?)
    }

    pub fn at(location: &Path) -> Result<BackupDir, BackupError> {
        let Some(url) = location.to_str().filter(|_| is_remote(location)) else {
            return Ok(BackupDir { location: location.to_owned(), store: None });
        };
        let variable = |name: &str| std::env::var(name).ok();
        let store =
            s3::Prefix::new(url, variable).map_err(|reason| BackupError::Store { location: url.into(), reason })?;
        Ok(BackupDir { location: location.to_owned(), store: Some(store) })
    }

    /// The full name of a backup, for messages.
    pub fn path(&self, name: impl ToString) -> PathBuf {
        self.location.join(name.to_string())
    }

    /// Creates a temporary file to pass to [`Self::put`].
    pub fn begin(&self) -> Result<TempFile, BackupError> {
        match self.store {
            Some(_) => TempFile::anonymous(&temp_dir()).map_err(write_error(&temp_dir())),
            None => TempFile::named(&self.location, "backup".as_ref()).map_err(write_error(&self.location)),
        }
    }

    fn store_error(&self, reason: String) -> BackupError {
        BackupError::Store { location: self.location.display().to_string(), reason }
    }

    /// Checks that the location is usable, before there is anything to store.
    pub async fn check(&self) -> Result<(), BackupError> {
        match &self.store {
            Some(store) => store.check().await.map_err(|reason| self.store_error(reason)),
            None if self.location.is_dir() => Ok(()),
            None => Err(self.store_error("the directory doesn't exist; create it first".into())),
        }
    }

    /// Stores a backup atomically and durably.
    pub async fn put(&mut self, name: &Name, temp_file: TempFile) -> Result<(), BackupError> {
        let destination = self.path(name);
        if let Some(store) = &mut self.store {
            let file = File::open(temp_file.path()).map_err(write_error(&temp_file.directory))?;
            let put = store.put(&name.to_string(), &file).await;
            return put.map_err(|reason| self.store_error(reason));
        }
        temp_file.finish(&destination, true).map_err(|error| BackupError::Io { path: destination, error })
    }

    /// Aborts the upload of a [`Self::put`] that was cancelled.
    pub async fn abort_uploads(&mut self) {
        if let Some(store) = &mut self.store {
            store.abort_uploads().await;
        }
    }

    /// Lists the automatically named backups with their sizes, by cluster and newest first.
    pub async fn list(&self) -> Result<Vec<(Name, u64)>, BackupError> {
        let names = match &self.store {
            Some(store) => store.list().await.map_err(|reason| self.store_error(reason))?,
            None => files(&self.location).map_err(|error| BackupError::Io { path: self.location.clone(), error })?,
        };
        let backups = names.into_iter().filter_map(|(name, bytes)| Some((name.parse().ok()?, bytes)));
        let mut backups: Vec<(Name, u64)> = backups.collect();
        backups.sort_by(|(a, _), (b, _)| (a.cluster, b).cmp(&(b.cluster, a)));
        Ok(backups)
    }

    /// Deletes all but the newest `count` backups of `new`'s cluster, after checking that `new` is stored with the
    /// right size. Returns the number deleted.
    pub async fn apply_retention(&self, count: usize, new: &Name, bytes: u64) -> Result<usize, BackupError> {
        let all = self.list().await?;
        if !all.contains(&(new.clone(), bytes)) {
            return Err(BackupError::Missing(self.path(new).display().to_string()));
        }
        let old = backups_to_delete(all.into_iter().map(|(name, _)| name), count, new);
        for name in &old {
            match &self.store {
                Some(store) => store.delete(&name.to_string()).await.map_err(|reason| self.store_error(reason))?,
                None => {
                    let path = self.path(name);
                    fs::remove_file(&path).map_err(|error| BackupError::Io { path, error })?;
                }
            }
        }
        Ok(old.len())
    }
}

/// Selects the backups to delete from `names`, which are sorted newest first. `new` is always kept, even if it doesn't
/// sort first.
fn backups_to_delete(names: impl Iterator<Item = Name>, count: usize, new: &Name) -> Vec<Name> {
    names.filter(|name| name.cluster == new.cluster && name != new).skip(count.saturating_sub(1)).collect()
}

fn files(directory: &Path) -> io::Result<Vec<(String, u64)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let meta = entry.metadata()?;
        if let Some(name) = entry.file_name().to_str().filter(|_| meta.is_file()) {
            found.push((name.to_owned(), meta.len()));
        }
    }
    Ok(found)
}

/// A backup as a local, unencrypted file.
pub struct LocalBackup {
    pub path: PathBuf,
    /// The backup's original name, for messages.
    pub original_path: PathBuf,
    /// Keeps the temporary file alive.
    _temp_file: Option<TempFile>,
}

/// Resolves `source`, and downloads and decrypts it if necessary, into a temporary file in the given directory.
pub async fn fetch_local(source: &Source, temp_dir: &Path) -> Result<LocalBackup, BackupError> {
    let Source { location, cluster, identity } = source;
    let location_text = location.display().to_string();
    let (directory, name) = match location_text.rsplit_once('/').filter(|_| is_remote(location) && is_file(location)) {
        Some((directory, name)) => (Some(BackupDir::at(Path::new(directory))?), Some(name.to_owned())),
        None if is_remote(location) || location.is_dir() => (Some(BackupDir::at(location)?), None),
        None => (None, None),
    };
    let name = match (&directory, name) {
        (Some(directory), None) => {
            let names: Vec<Name> = directory.list().await?.into_iter().map(|(name, _)| name).collect();
            let newest = name::newest(names.iter().cloned(), *cluster);
            let newest = newest
                .map_err(|unrelated| BackupError::UnrelatedClusters { location: location_text.clone(), unrelated })?;
            let none = || match cluster.filter(|_| !names.is_empty()) {
                Some(id) => {
                    // The list is sorted by cluster, newest first.
                    let newest = names.chunk_by(|a, b| a.cluster == b.cluster).map(|names| names[0].clone());
                    BackupError::NoBackupOfCluster(location_text.clone(), id, UnrelatedClusters(newest.collect()))
                }
                None => BackupError::Empty(location_text.clone()),
            };
            Some(newest.ok_or_else(none)?.to_string())
        }
        (_, name) => name,
    };
    let original_path = match (&directory, &name) {
        (Some(directory), Some(name)) => directory.path(name),
        _ => location.clone(),
    };
    let make =
        || fs::create_dir_all(temp_dir).and_then(|()| TempFile::anonymous(temp_dir)).map_err(write_error(temp_dir));
    let mut backup = match directory.zip(name) {
        None | Some((BackupDir { store: None, .. }, _)) => {
            LocalBackup { path: original_path.clone(), original_path, _temp_file: None }
        }
        Some((directory @ BackupDir { store: Some(_), .. }, name)) => {
            let temp_file = make()?;
            let store = directory.store.as_ref().expect("it has one");
            store
                .get(&name, temp_file.file())
                .await
                .map_err(|reason| directory.store_error(format!("{name}: {reason}")))?;
            LocalBackup { path: temp_file.path(), original_path, _temp_file: Some(temp_file) }
        }
    };
    // The caller reports an unreadable file when it opens it.
    if encryption::is_encrypted(&backup.path).unwrap_or(false) {
        let identity = identity.as_deref().ok_or_else(|| BackupError::Encrypted(location_text.clone()))?;
        let temp_file = make()?;
        let decrypted = encryption::decrypt(&backup.path, temp_file.file(), identity);
        decrypted.map_err(|reason| BackupError::Store { location: location_text, reason })?;
        backup = LocalBackup { path: temp_file.path(), _temp_file: Some(temp_file), ..backup };
    }
    if is_other_format(&backup.path).unwrap_or(false) {
        return Err(BackupError::OtherFormat(backup.original_path));
    }
    Ok(backup)
}

/// Whether the file begins differently from a snapshot. A truncated snapshot doesn't: it is reported as damaged.
fn is_other_format(path: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    File::open(path)?.take(MAGIC.len() as u64).read_to_end(&mut start)?;
    Ok(!MAGIC.starts_with(&start))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    fn name(secs: u64, cluster: u64) -> Name {
        let position = Position { restores: 0, term: 1, index: 7 };
        Name::new(SystemTime::UNIX_EPOCH + Duration::from_secs(secs), position, cluster, false)
    }

    async fn put(directory: &mut BackupDir, name: &Name) {
        let temp_file = directory.begin().unwrap();
        fs::write(temp_file.path(), MAGIC).unwrap();
        directory.put(name, temp_file).await.unwrap();
    }

    #[tokio::test]
    async fn only_older_backups_of_the_same_cluster_are_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = BackupDir::at(dir.path()).unwrap();
        let others = ["monday.snapshot", "notes.txt", "20261223T051459Z-7-1.snapshot"];
        others.iter().for_each(|other| fs::write(dir.path().join(other), "bytes").unwrap());
        for backup in [name(10, 1), name(20, 1), name(5, 2), name(30, 1), name(40, 1)] {
            put(&mut directory, &backup).await;
        }
        assert_eq!(directory.apply_retention(2, &name(40, 1), MAGIC.len() as u64).await.unwrap(), 2);
        let left = |list: Vec<(Name, u64)>| list.into_iter().map(|(name, _)| name).collect::<Vec<_>>();
        assert_eq!(left(directory.list().await.unwrap()), [name(40, 1), name(30, 1), name(5, 2)]);
        assert!(others.iter().all(|other| dir.path().join(other).exists()));

        // The clock was set back.
        put(&mut directory, &name(15, 1)).await;
        assert_eq!(directory.apply_retention(1, &name(15, 1), MAGIC.len() as u64).await.unwrap(), 2);
        assert_eq!(left(directory.list().await.unwrap()), [name(15, 1), name(5, 2)]);

        // It was cut off, or has been deleted.
        put(&mut directory, &name(50, 1)).await;
        for (new, bytes) in [(name(50, 1), MAGIC.len() as u64 + 1), (name(60, 1), MAGIC.len() as u64)] {
            assert!(matches!(directory.apply_retention(1, &new, bytes).await, Err(BackupError::Missing(_))));
        }
        assert_eq!(directory.list().await.unwrap().len(), 3);
    }

    #[tokio::test]
    async fn newest_backup_in_directory_is_selected() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = BackupDir::at(dir.path()).unwrap();
        let read = async |cluster| {
            let source = Source { location: dir.path().to_owned(), cluster, identity: None };
            fetch_local(&source, Path::new("/nowhere")).await.map(|fetch_local| fetch_local.path)
        };
        assert!(matches!(read(None).await, Err(BackupError::Empty(_))));
        for backup in [name(20, 1), name(30, 1), name(10, 1)] {
            put(&mut directory, &backup).await;
        }
        assert_eq!(read(None).await.unwrap(), directory.path(name(30, 1)));
        put(&mut directory, &name(40, 2)).await;
        let error = read(None).await.unwrap_err().to_string();
        assert!(
            error.contains("--cluster-id 0000000000000001") && error.contains("--cluster-id 0000000000000002"),
            "{error}"
        );
        assert_eq!(read(Some(1)).await.unwrap(), directory.path(name(30, 1)));
        let unknown = read(Some(3)).await.unwrap_err().to_string();
        assert!(unknown.contains("no backup of cluster 0000000000000003"), "{unknown}");
        assert_eq!(unknown.matches("--cluster-id 000000000000000").count(), 2, "{unknown}");
    }
}
