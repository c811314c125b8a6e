//! `raftlet module new`: creates a project from the templates in `project/`.
//!
//! The project needs nothing but the package registry to build. A binary that was installed from the registry refers to
//! the SDK there; any other binary copies the SDK's source into the project (`sdk_copy.rs`).

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, bail};
use clap::Args;

use super::output::{print_line, print_lines};
use super::sdk_copy::{self, CLIENT, SDK, write};

const PUBLISHED: &str = concat!("version = \"", env!("CARGO_PKG_VERSION"), "\"");
/// The source of the SDK dependency in a new project's manifest.
const SDK_FROM: &str = if cfg!(published) { PUBLISHED } else { "path = \"raftlet-machine\"" };
/// The source of the client dependency in a worker's manifest.
const CLIENT_FROM: &str = if cfg!(published) { PUBLISHED } else { "path = \"../raftlet-client\"" };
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
                    sdk_copy::rust(&dir, worker)?;
                }
                "cargo test"
            }
            Lang::Js | Lang::Ts => {
                sdk_copy::javascript(&dir)?;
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
