//! Locates the binary and the built modules, and explains how to build any that are missing.

use std::env;
use std::path::{Path, PathBuf};

use crate::released;

/// The `raftlet` binary: `RAFTLET_BIN`, else the dev build of this workspace. `released` means the program of the last release.
pub fn raftlet() -> PathBuf {
    let path = match env::var_os("RAFTLET_BIN") {
        Some(name) if name == "released" => released::binary(),
        given => given.map_or_else(|| profile().join("raftlet"), PathBuf::from),
    };
    assert!(
        path.is_file(),
        "there is no raftlet binary at {}; run the test with `cargo xtask test`, or set RAFTLET_BIN",
        path.display()
    );
    path
}

/// A built module, by `name` without its extension: from `RAFTLET_GUESTS`, or else from `target/guests`.
pub fn guest(name: &str) -> PathBuf {
    let directory = env::var_os("RAFTLET_GUESTS").map_or_else(|| target().join("guests"), PathBuf::from);
    let path = directory.join(name).with_extension("wasm");
    assert!(
        path.is_file(),
        "there is no guest at {}; build the guests with `cargo xtask guests`, or set RAFTLET_GUESTS",
        path.display()
    );
    path
}

/// The recorder of file operations, to be loaded below a process: `RAFTLET_RECORDER`, else the dev build of this
/// workspace.
pub fn recorder() -> PathBuf {
    let built = || profile().join("libraftlet_recorder.so");
    let path = env::var_os("RAFTLET_RECORDER").map_or_else(built, PathBuf::from);
    assert!(
        path.is_file(),
        "there is no recorder at {}; run the test with `cargo xtask test`, or set RAFTLET_RECORDER",
        path.display()
    );
    path
}

/// Where all nodes that run this binary cache compiled modules. The released binary has a directory of its own, because it evicts all
/// but 16 modules.
pub fn code(binary: &Path) -> PathBuf {
    target().join(if binary.starts_with(target().join("released")) { "code-released" } else { "code" })
}

/// The directory of the binaries that were built with this test's profile.
pub fn profile() -> PathBuf {
    // A test binary is target/PROFILE/deps/NAME.
    let own = env::current_exe().expect("the test binary has a path");
    own.ancestors().nth(2).expect("the test binary is in a target directory").into()
}

/// The workspace's target directory, also when `CARGO_TARGET_DIR` moved it.
pub fn target() -> PathBuf {
    profile().parent().expect("the test binary is in a target directory").into()
}
