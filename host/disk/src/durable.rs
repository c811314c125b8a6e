//! Crash-safe file operations: atomic replacement of small files, durable creation of directories, and JSON files with
//! a checksum that detects corruption.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

/// A JSON file with a checksum. Without it, a corrupted digit would go unnoticed.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Checked {
    /// The checksum of the value as compact JSON.
    crc32: u32,
    value: serde_json::Value,
}

impl Checked {
    fn of(value: serde_json::Value) -> Checked {
        Checked { crc32: crc32fast::hash(value.to_string().as_bytes()), value }
    }
}

/// Returns the bytes that [`write_checked`] writes for a value.
pub fn checked<T: Serialize>(value: &T) -> Vec<u8> {
    let value = serde_json::to_value(value).expect("texts and numbers can be written as JSON");
    serde_json::to_vec_pretty(&Checked::of(value)).expect("JSON can be written")
}

/// Writes a value as JSON with a checksum, using [`write_durably`].
pub fn write_checked<T: Serialize>(dir: &Path, name: &str, value: &T) -> io::Result<()> {
    write_durably(dir, name, &checked(value))
}

/// Reads a file that [`write_checked`] wrote. Returns `None` if it doesn't exist.
///
/// # Errors
/// The file is unreadable or damaged. The message includes its path.
pub fn read_checked<T: DeserializeOwned>(dir: &Path, name: &str) -> io::Result<Option<T>> {
    let path = dir.join(name);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(io::Error::new(e.kind(), format!("{}: {e}", path.display()))),
    };
    let damaged = |reason: String| io::Error::new(io::ErrorKind::InvalidData, format!("{}: {reason}", path.display()));
    let Checked { crc32, value } = serde_json::from_slice(&bytes).map_err(|e| damaged(e.to_string()))?;
    let read = Checked::of(value);
    if read.crc32 != crc32 {
        return Err(damaged("checksum mismatch; the file is damaged".into()));
    }
    serde_json::from_value(read.value).map(Some).map_err(|e| damaged(e.to_string()))
}

/// Deletes a file if it exists, and syncs the directory.
pub fn remove_durably(dir: &Path, name: &str) -> io::Result<()> {
    let path = dir.join(name);
    match fs::remove_file(&path) {
        Ok(()) => File::open(dir)?.sync_all(),
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(e) => Err(io::Error::new(e.kind(), format!("can't remove {}: {e}", path.display()))),
    }
}

/// Replaces a file atomically and durably: writes a temporary file, syncs it, renames it, and syncs the directory.
/// After a crash, the file has either its old or its new contents.
pub fn write_durably(dir: &Path, name: &str, bytes: &[u8]) -> io::Result<()> {
    let temporary = dir.join(temporary(name));
    let mut file = File::create(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// The name of the temporary file that a crash during [`write_durably`] can leave behind.
pub fn temporary(name: &str) -> String {
    format!("{name}.new")
}

/// Creates a directory and any missing parents, and syncs each directory that gained an entry. If the directory already
/// exists, its parent is still synced, because its creator may not have done so.
pub fn create_durably(dir: &Path) -> io::Result<()> {
    let missing = dir.ancestors().take_while(|a| !a.as_os_str().is_empty() && !a.exists()).count();
    fs::create_dir_all(dir)?;
    for parent in dir.ancestors().skip(1).take(missing.max(1)) {
        let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
        match File::open(parent).and_then(|dir| dir.sync_all()) {
            // This user can't read the parent, so someone else created the directory and is responsible for syncing.
            Err(e) if missing == 0 && e.kind() == io::ErrorKind::PermissionDenied => {}
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checked_file_detects_every_bit_flip() {
        let dir = tempfile::tempdir().unwrap();
        let value = ("a text".to_owned(), 17u64, vec![1u8, 2]);
        assert_eq!(read_checked::<(String, u64, Vec<u8>)>(dir.path(), "file").unwrap(), None);
        write_checked(dir.path(), "file", &value).unwrap();
        let read = || read_checked::<(String, u64, Vec<u8>)>(dir.path(), "file");
        assert_eq!(read().unwrap().as_ref(), Some(&value));
        let good = fs::read(dir.path().join("file")).unwrap();
        for (at, bit) in (0..good.len()).flat_map(|at| (0..8).map(move |bit| (at, bit))) {
            let mut bad = good.clone();
            bad[at] ^= 1 << bit;
            fs::write(dir.path().join("file"), &bad).unwrap();
            match read() {
                // A change from one whitespace character to another is harmless.
                Ok(found) => assert_eq!(found.as_ref(), Some(&value), "{}", String::from_utf8_lossy(&bad)),
                Err(e) => assert!(e.to_string().contains("file"), "{e}"),
            }
        }
    }

    #[test]
    fn a_directory_is_created_with_its_parents_and_may_exist() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("a/b/c");
        create_durably(&dir).unwrap();
        assert!(dir.is_dir());
        create_durably(&dir).unwrap();
        fs::write(root.path().join("file"), "").unwrap();
        assert!(create_durably(&root.path().join("file/below")).is_err());
    }
}
