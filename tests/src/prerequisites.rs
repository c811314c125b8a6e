//! How a test declares that it needs a third-party program, or that it can't run on this machine. `cargo xtask test` lists such
//! tests as skipped. Installs nothing: `prerequisites/list.rs` has the programs, and `cargo xtask setup` installs them.

mod list;

use std::path::PathBuf;

pub use list::*;

use crate::paths;

/// Ends the test unless all of these are installed. Call it on the test's own thread.
///
/// # Panics
/// If one is missing. `cargo test` and CI report that as a failure, `cargo xtask test` as a skipped test.
#[track_caller]
pub fn require(prerequisites: &[Prerequisite]) {
    for prerequisite in prerequisites {
        assert!(prerequisite.is_installed(&paths::target()), "{MISSING}{}", prerequisite.install_hint());
    }
}

/// The path of the executable `name`, which is part of `prerequisite`.
///
/// # Panics
/// As [`require`].
#[track_caller]
pub fn binary(prerequisite: Prerequisite, name: &str) -> PathBuf {
    require(&[prerequisite]);
    let path = search_path(&paths::target());
    let found = std::env::split_paths(&path).map(|directory| directory.join(name)).find(|file| file.is_file());
    found.unwrap_or_else(|| panic!("{} has no executable {name}", prerequisite.name))
}

/// Reports that the test, or a part of it, doesn't run, for a reason that no installation would change.
pub fn skip(reason: &str) {
    println!("{SKIPPED}{reason}");
}
