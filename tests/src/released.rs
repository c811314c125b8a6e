//! Unpacks the data directories of earlier releases, and the last release's binary, from `tests/released/VERSION`.
//! `tests/released/README.md` describes them.
//!
//! `RAFTLET_OLD_BIN` selects another old binary. The stored one is for Linux on x86_64.

use std::fs::{self, File, Permissions};
use std::io::{self, BufReader, Read};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use ruzstd::decoding::StreamingDecoder;

use crate::{paths, wait};

const OLD_BIN: &str = "RAFTLET_OLD_BIN";
/// How the name of a cluster's packed directories ends.
const DIRECTORIES: &str = "tar.zst";
/// Until no other process has the new file open for writing.
const EXECUTABLE_TIMEOUT: Duration = wait::LONG;

/// All that are stored, the last release at the end.
pub fn versions() -> Vec<String> {
    let directories =
        fs::read_dir(directory("")).expect("tests/released is there").map(|entry| entry.expect("an entry"));
    let names =
        directories.filter(|entry| entry.path().is_dir()).map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut versions: Vec<String> = names.collect();
    versions.sort_by_key(|version| version.split('.').map(|part| part.parse().unwrap_or(0)).collect::<Vec<u32>>());
    versions
}

/// The last release.
pub fn last() -> String {
    versions().pop().expect("there is a release")
}

/// Where a release's files are.
pub fn directory(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("released").join(version)
}

/// The clusters of all releases. Each is the common beginning of some files: `VERSION/NAME`.
pub fn clusters() -> Vec<PathBuf> {
    let of_version = |version: String| {
        let files =
            fs::read_dir(directory(&version)).expect("it is a directory").map(|entry| entry.expect("an entry").path());
        let mut clusters: Vec<PathBuf> = files
            .filter_map(|file| Some(file.to_str()?.strip_suffix(DIRECTORIES)?.strip_suffix('.')?.into()))
            .collect();
        clusters.sort();
        clusters
    };
    versions().into_iter().flat_map(of_version).collect()
}

/// Unpacks the directories of a cluster's nodes: `node-1`, `node-2` and `node-4`.
#[track_caller]
pub fn unpack(cluster: &Path, into: &Path) {
    let packed = cluster.with_added_extension(DIRECTORIES);
    tar::Archive::new(decompress(&packed)).unpack(into).expect("the directories can be unpacked");
}

/// Whether this machine can run the last release's binary. If not, reports the test as skipped.
pub fn can_run() -> bool {
    let can = std::env::var_os(OLD_BIN).is_some() || cfg!(all(target_os = "linux", target_arch = "x86_64"));
    if !can {
        crate::prerequisites::skip(&format!(
            "the released binary is for Linux on x86_64; {OLD_BIN} can name one for this machine"
        ));
    }
    can
}

/// The binary of the last release.
///
/// # Panics
/// If it isn't for this machine ([`can_run`]).
#[track_caller]
pub fn binary() -> PathBuf {
    static UNPACKED: OnceLock<PathBuf> = OnceLock::new();
    assert!(can_run(), "there is no released program for this machine");
    std::env::var_os(OLD_BIN).map_or_else(|| UNPACKED.get_or_init(unpack_binary).clone(), PathBuf::from)
}

/// Several test binaries may do this at once, so each writes its own file and renames it when it is complete.
fn unpack_binary() -> PathBuf {
    let version = last();
    let directory = paths::target().join("released");
    let binary = directory.join(format!("raftlet-{version}"));
    if binary.exists() {
        return binary;
    }
    fs::create_dir_all(&directory).expect("the target directory can be written");
    let file = tempfile::Builder::new().permissions(Permissions::from_mode(0o755)).tempfile_in(&directory);
    let mut file = file.expect("the target directory can be written");
    io::copy(&mut decompress(&self::directory(&version).join("raftlet.zst")), &mut file)
        .expect("the program can be unpacked");
    let file = file.into_temp_path();
    // A child that another thread is starting may still have the file open, and what is open for writing can't be run.
    wait::until("the released program runs", EXECUTABLE_TIMEOUT, || Command::new(&file).arg("--version").output().ok());
    // Never replace the file of another test program: its nodes start their compilers by this path.
    if let Err(failed) = file.persist_noclobber(&binary) {
        assert_eq!(failed.error.kind(), io::ErrorKind::AlreadyExists, "{}: {}", binary.display(), failed.error);
    }
    binary
}

fn decompress(path: &Path) -> impl Read {
    let file = File::open(path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    StreamingDecoder::new(BufReader::new(file)).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}
