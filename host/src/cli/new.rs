//! `raftlet module new`: creates a project from the templates in `project/`.
//!
//! The project needs nothing but the package registry to build. A binary that was installed from the registry refers to
//! the SDK there; any other binary copies the SDK's source, which it embeds, into the project.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;
use include_dir::{Dir, DirEntry, include_dir};

use super::output::{print_line, print_lines};

static SOURCE: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/src");
static CONTRACT: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/wit");
static CLIENT_SOURCE: Dir<'_> = include_dir!("$CARGO_MANIFEST_DIR/sdk/client");
const SDK: &str = "raftlet-machine";
const CLIENT: &str = "raftlet-client";
const PUBLISHED: &str = concat!("version = \"", env!("CARGO_PKG_VERSION"), "\"");
/// The source of the SDK dependency in a new project's manifest.
const SDK_FROM: &str = if cfg!(published) { PUBLISHED } else { "path = \"raftlet-machine\"" };
/// The source of the client dependency in a worker's manifest.
const CLIENT_FROM: &str = if cfg!(published) { PUBLISHED } else { "path = \"../raftlet-client\"" };
const WORKSPACE: &str = include_str!("../../sdk/workspace.toml");
/// The SDK's dependencies. Their versions and features come from the workspace manifest.
const DEPENDENCIES: [&str; 21] = [
    "argon2",
    "axum",
    "base64",
    "ed25519-dalek",
    "getrandom",
    "hmac",
    "include_dir",
    "p256",
    "p384",
    "prost",
    "rkyv",
    "rsa",
    "serde",
    "serde_json",
    "sha1",
    "sha2",
    "storekey",
    "subtle",
    "tower-service",
    "unicode-normalization",
    "wit-bindgen",
];
/// The client's dependencies.
const CLIENT_DEPENDENCIES: [&str; 17] = [
    "bytes",
    "futures-util",
    "getrandom",
    "http-body-util",
    "hyper",
    "hyper-util",
    "rkyv",
    "rustls",
    "rustls-native-certs",
    "serde",
    "serde_json",
    "slab",
    "thiserror",
    "tokio",
    "tokio-rustls",
    "tokio-util",
    "tracing",
];
/// Each file's path in the project, and its content.
type Files = [(&'static str, &'static str)];
const RUST: &Files = &[
    ("Cargo.toml", include_str!("project/rust/Cargo.toml.txt")),
    ("src/lib.rs", include_str!("project/rust/lib.rs.txt")),
    ("README.md", include_str!("project/rust/README.md.txt")),
    ("requests.http", include_str!("project/rust/requests.http.txt")),
    (".gitignore", "/target\n"),
    (".cargo/config.toml", include_str!("project/rust/config.toml.txt")),
];
const JS: &Files = &[
    ("package.json", include_str!("project/js/package.json.txt")),
    ("tsconfig.json", include_str!("project/js/tsconfig.json.txt")),
    ("src/index.js", include_str!("project/js/index.js.txt")),
    ("test/index.test.js", include_str!("project/js/test.js.txt")),
    ("README.md", include_str!("project/js/README.md.txt")),
    ("requests.http", include_str!("project/js/requests.http.txt")),
    (".gitignore", "node_modules\n/dist\n"),
];
/// Files that `--worker` adds or replaces.
const RUST_WORKER: &Files = &[
    ("src/lib.rs", include_str!("project/rust/worker/lib.rs.txt")),
    ("requests.http", include_str!("project/rust/worker/requests.http.txt")),
    ("worker/Cargo.toml", include_str!("project/rust/worker/Cargo.toml.txt")),
    ("worker/src/main.rs", include_str!("project/rust/worker/main.rs.txt")),
];
const JS_WORKER: &Files = &[
    ("src/index.js", include_str!("project/js/worker/index.js.txt")),
    ("test/index.test.js", include_str!("project/js/worker/test.js.txt")),
    ("requests.http", include_str!("project/js/worker/requests.http.txt")),
    ("worker.mjs", include_str!("project/js/worker/worker.mjs.txt")),
];
/// Files that `--sql` adds or replaces.
const RUST_SQL: &Files = &[
    ("src/lib.rs", include_str!("project/rust/sql/lib.rs.txt")),
    ("build.rs", include_str!("project/rust/sql/build.rs.txt")),
    MIGRATION,
];
const JS_SQL: &Files = &[("src/index.js", include_str!("project/js/sql/index.js.txt")), MIGRATION];
const MIGRATION: (&str, &str) = ("migrations/0001_tasks.sql", include_str!("project/0001_tasks.sql.txt"));
/// The replacements that `--sql` makes in the other files.
const WITH_SQL: [(&str, &str); 4] = [
    ("\"host-crypto\"] }", "\"host-crypto\", \"sql\"] }"),
    (
        "[profile.release]",
        "# In tests, this interpreter runs the cluster's SQLite.\n[profile.dev.package]\n\
         wasmi = { opt-level = 2, debug = false, debug-assertions = false }\n\
         wasmi_core = { opt-level = 2, debug = false, debug-assertions = false }\n\
         wasmi_ir = { opt-level = 2, debug = false, debug-assertions = false }\n\n[profile.release]",
    ),
    ("  \"scripts\": {", "  \"raftlet\": {\n    \"migrations\": \"migrations\"\n  },\n  \"scripts\": {"),
    (
        "## Deploy\n",
        "The tables are defined in `migrations/`. While `raftlet dev` runs, `raftlet sql --dir .raftlet-dev` opens a shell.\n\n## Deploy\n",
    ),
];
/// The JavaScript SDK, which is the npm package `raftlet`: its directories, and the files in its root.
static JS_DIRECTORIES: [(&str, Dir<'_>); 5] = [
    ("auth", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/auth")),
    ("build", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/build")),
    ("runtime", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/runtime")),
    ("tasks", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/tasks")),
    ("testing", include_dir!("$CARGO_MANIFEST_DIR/sdk/js/testing")),
];
const JS_ROOT: &Files = &[
    ("build.js", include_str!("../../sdk/js/build.js")),
    ("index.d.ts", include_str!("../../sdk/js/index.d.ts")),
    ("machine.wit", include_str!("../../sdk/wit/machine.wit")),
    ("package.json", include_str!("../../sdk/js/package.json")),
];

/// Create a project for a new module
///
/// The project contains a small example service, a copy of the SDK, and tests that run without a cluster.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet module new shop && cd shop && cargo test && raftlet dev")]
pub struct NewArgs {
    /// Name of the module and of its crate or npm package
    pub name: String,
    /// Directory to create the project in; it must not exist yet [default: NAME]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Programming language of the module
    #[arg(long, value_enum, default_value = "rust")]
    pub lang: Lang,
    /// Add a worker: an application outside the cluster that makes outbound calls for the module, for example to a payment provider
    #[arg(long)]
    pub worker: bool,
    /// Keep the data in a SQLite database, with migrations
    #[arg(long, conflicts_with = "worker")]
    pub sql: bool,
}

#[derive(clap::ValueEnum, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Lang {
    /// Rust, with axum's router
    Rust,
    /// JavaScript, with Hono or any `fetch` handler. Requests take several times more CPU time than in Rust
    #[value(alias = "javascript")]
    Js,
    /// TypeScript; otherwise the same as `js`
    #[value(alias = "typescript")]
    Ts,
}

/// The replacements that turn the JavaScript templates into TypeScript.
const TO_TYPESCRIPT: [(&str, &str); 7] = [
    ("import { Hono } from 'hono';\n", "import { Hono } from 'hono';\nimport type { Env } from 'raftlet';\n"),
    (
        "/** @type {Hono<{ Bindings: import('raftlet').Env }>} */\nconst app = new Hono();",
        "const app = new Hono<{ Bindings: Env }>();",
    ),
    ("src/index.js", "src/index.ts"),
    ("service in JavaScript", "service in TypeScript"),
    // Node.js 20 doesn't look for TypeScript tests by itself.
    (" --test\"", " --test test/*.test.*\""),
    ("\"node --import ", "\"tsc && node --import tsx --import "),
    ("\"file:./raftlet\"", "\"file:./raftlet\",\n    \"tsx\": \"^4.20.0\",\n    \"typescript\": \"^5.9.3\""),
];

impl Lang {
    /// Adapts the path or the text of a template to this language.
    fn adapt(self, text: &str) -> String {
        if self != Lang::Ts {
            return text.into();
        }
        let mut text = TO_TYPESCRIPT.iter().fold(text.to_owned(), |text, (js, ts)| text.replace(js, ts));
        if let (Some(start), Some(end)) = (text.find("## Use TypeScript"), text.find("## Documentation")) {
            text.replace_range(start..end, "");
        }
        text
    }
}

impl NewArgs {
    pub fn run(self) -> anyhow::Result<()> {
        let NewArgs { name, dir, lang, worker, sql } = self;
        let is_name = name.starts_with(|c: char| c.is_ascii_lowercase())
            && name.bytes().all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-' || b == b'_');
        if !is_name {
            bail!(
                "invalid project name {name:?}; start with a lowercase letter and use only lowercase letters, digits, - and _, \
                 for example my-shop"
            );
        }
        if name == SDK || name == CLIENT {
            bail!("the project name {name:?} belongs to one of Raftlet's own crates; choose another name");
        }
        let dir = dir.unwrap_or_else(|| name.clone().into());
        if dir.exists() {
            bail!("{} already exists; choose another name, or another directory with --dir", dir.display());
        }
        let write_templates = |files: &Files| {
            files.iter().try_for_each(|(file, text)| {
                let text = lang.adapt(text).replace("NAME", &name).replace("FILE", &name.replace('-', "_"));
                let text = WITH_SQL.iter().filter(|_| sql).fold(text, |text, (from, to)| text.replace(from, to));
                write(
                    &dir.join(lang.adapt(file)),
                    text.replace("{ SDK", &format!("{{ {SDK_FROM}"))
                        .replace("{ CLIENT", &format!("{{ {CLIENT_FROM}"))
                        .as_bytes(),
                )
            })
        };
        let (files, with_worker, worker_readme) = match lang {
            Lang::Rust => (RUST, RUST_WORKER, include_str!("project/rust/worker/README.md.txt")),
            Lang::Js | Lang::Ts => (JS, JS_WORKER, include_str!("project/js/worker/README.md.txt")),
        };
        write_templates(files)?;
        if sql {
            write_templates(if lang == Lang::Rust { RUST_SQL } else { JS_SQL })?;
        }
        if worker {
            write_templates(with_worker)?;
            append(&dir.join("README.md"), &worker_readme.replace("NAME", &name))?;
        }
        let next = match lang {
            Lang::Rust => {
                if worker {
                    append(&dir.join("Cargo.toml"), "members = [\"worker\"]\n")?;
                }
                if !cfg!(published) {
                    vendor_crates(&dir, worker)?;
                }
                "cargo test"
            }
            Lang::Js | Lang::Ts => {
                let sdk = dir.join("raftlet");
                JS_ROOT.iter().try_for_each(|(file, text)| write(&sdk.join(file), text.as_bytes()))?;
                JS_DIRECTORIES.iter().try_for_each(|(name, files)| extract(files, &sdk.join(name)))?;
                write(&sdk.join("sqlite.wasm"), raftlet_guest::SQLITE)?;
                "npm install && npm test"
            }
        };
        print_line(format_args!("Created {}. Next steps:", dir.display()));
        print_lines(format_args!("  cd {}\n  {next}\n  raftlet dev", dir.display()));
        if worker {
            print_line("README.md explains how to start the worker.");
        }
        Ok(())
    }
}

/// Copies the SDK, and optionally the client, into the project.
fn vendor_crates(dir: &Path, with_client: bool) -> anyhow::Result<()> {
    let sdk = dir.join(SDK);
    write(&sdk.join("Cargo.toml"), manifest()?.as_bytes())?;
    extract(&SOURCE, &sdk.join("src"))?;
    extract(&CONTRACT, &sdk.join("wit"))?;
    write(&sdk.join("sqlite/sqlite.wasm"), raftlet_guest::SQLITE)?;
    if with_client {
        let client = dir.join(CLIENT);
        let manifest = with_dependencies(include_str!("project/client.toml.txt"), &CLIENT_DEPENDENCIES, |_| false)?;
        write(&client.join("Cargo.toml"), manifest.as_bytes())?;
        extract(&CLIENT_SOURCE, &client.join("src"))?;
    }
    Ok(())
}

/// The SDK's manifest for use outside this workspace.
fn manifest() -> anyhow::Result<String> {
    let manifest = with_dependencies(include_str!("project/sdk.toml.txt"), &DEPENDENCIES, |name| name != "rkyv")?;
    with_dependencies(
        &format!("{manifest}\n[target.'cfg(not(target_arch = \"wasm32\"))'.dependencies]\n"),
        &["wasmi"],
        |_| true,
    )
}

/// Appends dependencies to a manifest, with the versions and features of the workspace.
fn with_dependencies(manifest: &str, names: &[&str], is_optional: fn(&str) -> bool) -> anyhow::Result<String> {
    let workspace: toml::Table = WORKSPACE.parse()?;
    let mut text = manifest.to_owned();
    for name in names {
        let mut dependency = match workspace["workspace"]["dependencies"].get(*name) {
            Some(toml::Value::String(version)) => toml::Table::from_iter([("version".into(), version.clone().into())]),
            Some(toml::Value::Table(table)) => table.clone(),
            _ => bail!("the embedded workspace manifest has no dependency {name}"),
        };
        if is_optional(name) {
            dependency.insert("optional".into(), true.into());
        }
        text += &format!("{name} = {}\n", toml::Value::Table(dependency));
    }
    Ok(text)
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

fn write(path: &Path, bytes: &[u8]) -> anyhow::Result<()> {
    let dir = path.parent().expect("a file has a parent directory");
    fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    fs::write(path, bytes).with_context(|| format!("cannot write {}", path.display()))
}

fn append(path: &Path, text: &str) -> anyhow::Result<()> {
    let before = fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    write(path, (before + text).as_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typescript_project_has_types_and_checks_them() {
        for worker in [false, true] {
            let parent = tempfile::tempdir().unwrap();
            let dir = parent.path().join("shop");
            NewArgs { name: "shop".into(), dir: Some(dir.clone()), lang: Lang::Ts, sql: false, worker }.run().unwrap();
            let read = |file: &str| fs::read_to_string(dir.join(file)).unwrap();
            let package: serde_json::Value = serde_json::from_str(&read("package.json")).unwrap();
            let source = read(package["main"].as_str().unwrap());
            assert!(source.contains("import type { Env }") && !source.contains("@type"), "{source}");
            assert!(package["scripts"]["test"].as_str().unwrap().starts_with("tsc "));
            assert!(package["devDependencies"]["typescript"].is_string() && !dir.join("src/index.js").exists());
            assert!(!read("README.md").contains("Use TypeScript"));
        }
    }
}
