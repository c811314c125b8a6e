//! Helpers for tests of the etcd API: the Go programs in `tests/etcd`, and clusters that run the `etcd` module.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::cluster::{Cluster, Options};
use crate::{paths, prerequisites};

/// For every Go build, so that they share Go's cache. Without inlining and debug information, compiling takes a fifth less. Stamping
/// the commit into a binary fails in a clone that belongs to another user.
pub const GOFLAGS: &str = "'-gcflags=all=-l -dwarf=false' -ldflags=-s -buildvcs=false";

/// The directory with `compare`, `coredns`, `watches`, `etcdctl`, `etcdutl`, and `server`, which is etcd.
pub fn bin_dir() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        let go = prerequisites::binary(prerequisites::GO, "go");
        // Test binaries run at the same time. Without the lock, each would compile the same packages.
        let lock = File::create(paths::target().join("etcd.lock")).expect("the target directory is writable");
        lock.lock().expect("the file can be locked");
        let out = paths::target().join("etcd/");
        let etcds = ["etcdctl", "etcdutl", "server"].map(|name| format!("go.etcd.io/etcd/{name}/v3"));
        let packages = ["./compare", "./coredns", "./watches"].map(String::from).into_iter().chain(etcds);
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("etcd");
        let built = Command::new(go)
            .env("GOFLAGS", GOFLAGS)
            .env("GOGC", "400") // the compiler spends less time on garbage collection
            .arg("build")
            .arg("-o")
            .arg(&out)
            .args(packages)
            .current_dir(source)
            .status();
        assert!(built.expect("go starts").success(), "the programs of tests/etcd don't build");
        out
    })
}

/// The module is named, not a file.
pub fn start(nodes: u64, options: Options) -> Cluster {
    Cluster::start_with(nodes, Options { module: Some("etcd".into()), ..options })
}
