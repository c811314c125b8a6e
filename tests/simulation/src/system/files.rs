//! What a crash leaves of a data directory. The files are real, and each sync records what has become durable: a file's bytes,
//! or the names in a directory.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// Files with their bytes, and directories, each before what it contains.
pub type Image = Vec<(PathBuf, Option<Vec<u8>>)>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Loss {
    /// Only the process has ended.
    Nothing,
    /// The power has failed, after the file system had written its directories.
    UnsyncedBytes,
    UnsyncedBytesAndNames,
}

/// What is durable, by inode.
#[derive(Default)]
pub struct Files {
    bytes: BTreeMap<u64, Vec<u8>>,
    names: BTreeMap<u64, BTreeMap<OsString, Metadata>>,
    /// Open, so that their inodes aren't reused.
    pinned: BTreeMap<u64, fs::File>,
}

fn list(directory: &Path) -> BTreeMap<OsString, Metadata> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name(), entry.metadata().unwrap())).collect()
}

impl Files {
    pub fn sync(&mut self, descriptor: i32) {
        self.sync_path(format!("/proc/self/fd/{descriptor}").as_ref());
    }

    fn sync_path(&mut self, path: &Path) {
        let mut pin =
            |inode, path: &Path| _ = self.pinned.entry(inode).or_insert_with(|| fs::File::open(path).unwrap());
        let metadata = fs::metadata(path).unwrap();
        pin(metadata.ino(), path);
        if metadata.is_dir() {
            let names = list(path);
            names.iter().for_each(|(name, file)| pin(file.ino(), &path.join(name)));
            self.names.insert(metadata.ino(), names);
        } else {
            self.bytes.insert(metadata.ino(), fs::read(path).unwrap());
        }
    }

    /// What the directory would contain after a crash now.
    pub fn image(&self, directory: &Path, loss: Loss) -> Image {
        self.image_of(directory.into(), &fs::metadata(directory).unwrap(), loss)
    }

    fn image_of(&self, path: PathBuf, file: &Metadata, loss: Loss) -> Image {
        if !file.is_dir() {
            let bytes = if loss == Loss::Nothing { fs::read(&path).ok() } else { self.bytes.get(&file.ino()).cloned() };
            return vec![(path, Some(bytes.unwrap_or_default()))];
        }
        let names = match loss {
            Loss::UnsyncedBytesAndNames => self.names.get(&file.ino()).cloned().unwrap_or_default(),
            _ => list(&path),
        };
        let contents = names.iter().flat_map(|(name, file)| self.image_of(path.join(name), file, loss));
        [(path.clone(), None)].into_iter().chain(contents).collect()
    }

    /// Replaces the directory with its image, all of which is then durable.
    pub fn restore(image: &Image) -> Files {
        fs::remove_dir_all(&image[0].0).unwrap();
        for (path, bytes) in image {
            bytes.as_ref().map_or_else(|| fs::create_dir(path), |bytes| fs::write(path, bytes)).unwrap();
        }
        let mut files = Files::default();
        image.iter().for_each(|(path, _)| files.sync_path(path));
        files
    }
}
