//! The release artifacts: the packages that `cargo xtask package` builds, and the crates.

use std::fs;
use std::path::Path;
use std::process::Command;

use raftlet_tests::{paths, prerequisites};
use serde_json::Value;

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{command:?}: {stdout}{}", String::from_utf8_lossy(&output.stderr));
    stdout
}

fn workspace() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the tests are in the workspace")
}

#[test]
fn packages_are_complete() {
    prerequisites::require(&[prerequisites::PACKAGING]);
    let directory = tempfile::tempdir().expect("a directory");
    let out = directory.path().join("out");
    let mut package = Command::new(paths::profile().join("xtask"));
    package.args(["package", "--compression", "1"]);
    run(package.arg("--binary").arg(paths::raftlet()).arg("--out").arg(&out).current_dir(workspace()));
    run(Command::new("sha256sum").args(["--check", "SHA256SUMS"]).current_dir(&out));

    let find = |end: &str| {
        let mut files = fs::read_dir(&out).expect("it is there").map(|file| file.expect("a file").path());
        files.find(|file| file.to_string_lossy().ends_with(end)).expect("there is one")
    };
    let root = directory.path().join("root");
    run(Command::new("dpkg-deb").arg("--extract").arg(find(".deb")).arg(&root));
    let unpacked = directory.path().join("archive");
    fs::create_dir(&unpacked).expect("a directory");
    run(Command::new("tar").args(["--strip-components=1", "-xzf"]).arg(find("-linux.tar.gz")).current_dir(&unpacked));
    let version = run(Command::new(paths::raftlet()).arg("--version"));
    for binary in [root.join("usr/bin/raftlet"), unpacked.join("bin/raftlet")] {
        assert_eq!(run(Command::new(binary).arg("--version")), version);
    }
    let image = directory.path().join("image");
    fs::create_dir(&image).expect("a directory");
    run(Command::new("tar").arg("-xzf").arg(find("image.tar.gz")).current_dir(&image));
    let manifest: Value =
        serde_json::from_slice(&fs::read(image.join("manifest.json")).expect("a file")).expect("JSON");
    let layer = image.join(manifest[0]["Layers"][0].as_str().expect("it has one"));
    let authorities = run(Command::new("tar").arg("-xOf").arg(layer).arg("etc/ssl/certs/ca-certificates.crt"));
    assert!(authorities.contains("BEGIN CERTIFICATE"), "it reaches stores by https");
    for file in ["usr/share/man/man1/raftlet-node-start.1.gz", "lib/systemd/system/raftlet.service"] {
        assert!(root.join(file).is_file(), "{file}");
    }
}

/// The crates that a registry may have, with all files that they need.
#[test]
fn crates_can_be_packaged() {
    let cargo = || {
        let mut cargo = Command::new("cargo");
        cargo.current_dir(workspace());
        cargo
    };
    let metadata = run(cargo().args(["metadata", "--no-deps", "--format-version=1"]));
    let metadata: Value = serde_json::from_str(&metadata).expect("cargo writes JSON");
    let all = metadata["packages"].as_array().expect("there are some");
    let published: Vec<&str> = all
        .iter()
        .filter(|package| package["publish"].is_null())
        .filter_map(|package| package["name"].as_str())
        .collect();
    assert!(
        ["raftlet", "raftlet-client", "raftlet-machine"].iter().all(|name| published.contains(name)),
        "{published:?}"
    );
    let directory = tempfile::tempdir().expect("a directory");
    let mut package = cargo();
    package.args(["package", "--no-verify", "--allow-dirty", "--target-dir"]).arg(directory.path());
    run(package.args(published.iter().flat_map(|name| ["--package", name])));
    let archive = directory.path().join("package").join(format!("raftlet-{}.crate", env!("CARGO_PKG_VERSION")));
    let files = run(Command::new("tar").arg("-tzf").arg(archive));
    assert!(files.contains("/sdk/js/runtime/web.js") && !files.contains("node_modules"), "{files}");
}
