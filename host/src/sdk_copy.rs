//! Copies an SDK into a new project. The binary embeds their sources through the links in `host/sdk`, which make them part of this
//! crate when it is packaged.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Context as _;
use include_dir::{Dir, DirEntry, include_dir};
use toml::{Table, Value};

pub const SDK: &str = "raftlet-machine";
pub const CLIENT: &str = "raftlet-client";

static SDK_SOURCE: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/src");
static CONTRACT_SOURCE: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/contract");
static CLIENT_SOURCE: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/client");
static WIT: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/wit");

/// The JavaScript SDK, which is the npm package `raftlet`: its directories, and the files in its root.
static JS_DIRECTORIES: [(&str, Dir<'_>); 5] = [
    ("auth", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/auth")),
    ("bundler", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/bundler")),
    ("runtime", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/runtime")),
    ("tasks", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/tasks")),
    ("testing", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/testing")),
];
const JS_ROOT: [(&str, &str); 4] = [
    ("build.js", include_str!("../sdk/js/build.js")),
    ("index.d.ts", include_str!("../sdk/js/index.d.ts")),
    ("machine.wit", include_str!("../sdk/wit/machine.wit")),
    ("package.json", include_str!("../sdk/js/package.json")),
];

/// Copies the Rust SDK, and optionally the client. The contract is inside the SDK's directory, so that replacing that directory
/// updates both.
pub fn rust(project: &Path, with_client: bool) -> anyhow::Result<()> {
    let copy_crate = |dir: &Path, manifest: &str, source: &Dir<'_>, contract: &str| {
        write(&dir.join("Cargo.toml"), standalone_manifest(manifest, contract)?.as_bytes())?;
        extract(source, &dir.join("src"))
    };
    let sdk = project.join(SDK);
    copy_crate(&sdk, include_str!("../sdk/machine.toml"), &SDK_SOURCE, "contract")?;
    copy_crate(&sdk.join("contract"), include_str!("../sdk/contract.toml"), &CONTRACT_SOURCE, ".")?;
    extract(&WIT, &sdk.join("wit"))?;
    write(&sdk.join("sqlite/sqlite.wasm"), raftlet_guest::SQLITE)?;
    if with_client {
        let contract = format!("../{SDK}/contract");
        copy_crate(&project.join(CLIENT), include_str!("../sdk/client.toml"), &CLIENT_SOURCE, &contract)?;
    }
    Ok(())
}

pub fn javascript(project: &Path) -> anyhow::Result<()> {
    let sdk = project.join("raftlet");
    JS_ROOT.iter().try_for_each(|(file, text)| write(&sdk.join(file), text.as_bytes()))?;
    JS_DIRECTORIES.iter().try_for_each(|(name, files)| extract(files, &sdk.join(name)))?;
    write(&sdk.join("sqlite.wasm"), raftlet_guest::SQLITE)?;
    // npm does this only when it first links the package, and not after its directory has been replaced.
    fs::set_permissions(sdk.join("build.js"), Permissions::from_mode(0o755)).context("cannot make build.js executable")
}

/// A crate's manifest for use outside this workspace: its features and dependencies, with the versions that it inherits here.
/// `contract` is the path from the crate to `raftlet-contract`.
fn standalone_manifest(manifest: &str, contract: &str) -> anyhow::Result<String> {
    let workspace: Table = include_str!("../sdk/workspace.toml").parse()?;
    let (workspace, mut manifest) = (&workspace["workspace"], manifest.parse::<Table>()?);
    let resolve = |section: &mut Table| {
        let dependencies = section.get_mut("dependencies").and_then(Value::as_table_mut).into_iter().flatten();
        for (name, dependency) in dependencies.filter_map(|(name, value)| Some((name, value.as_table_mut()?))) {
            dependency.remove("workspace");
            match &workspace["dependencies"][name] {
                _ if name == "raftlet-contract" => dependency.extend([("path".into(), contract.into())]),
                Value::Table(inherited) => dependency.extend(inherited.clone()),
                version => dependency.extend([("version".into(), version.clone())]),
            }
        }
    };
    resolve(&mut manifest);
    let targets = manifest.get_mut("target").and_then(Value::as_table_mut).into_iter().flatten();
    targets.filter_map(|(_, target)| target.as_table_mut()).for_each(resolve);

    let (name, package) = (manifest["package"]["name"].clone(), &workspace["package"]);
    manifest.retain(|section, _| ["features", "dependencies", "target"].contains(&section));
    let (edition, license) = (&package["edition"], &package["license"]);
    // The version is the same in all releases, so that updating the copy changes little in a project's lock file.
    Ok(format!(
        "# Part of Raftlet, copied here by `raftlet module new`.\n\
         [package]\nname = {name}\nversion = \"0.1.0\"\nedition = {edition}\nlicense = {license}\n\n{manifest}"
    ))
}

fn extract(source: &Dir<'_>, to: &Path) -> anyhow::Result<()> {
    for entry in source.entries() {
        let path = to.join(entry.path());
        match entry {
            DirEntry::Dir(inner) => extract(inner, to)?,
            DirEntry::File(file) => write(&path, file.contents())?,
        }
    }
    Ok(())
}

pub fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let dir = path.parent().expect("a file has a parent directory");
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}
