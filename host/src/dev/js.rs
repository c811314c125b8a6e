//! Builds a JavaScript project for `raftlet dev`, with `npm run build`.
//!
//! If that script is only `raftlet-build`, its process stays for further builds. `wit/js/bundler/build-reload.js` is the other
//! side. Any other script, and the SDK of an earlier release, exits after one build and is started again.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::Context as _;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::{Child, ChildStdout, Command};

use crate::output::{eprint_line, print_line};

/// The environment variable that tells `raftlet-build` to stay.
const RELOAD_VARIABLE: &str = "RAFTLET_RELOAD";
/// The lines with which it ends a build.
const SUCCEEDED: &str = "raftlet-build: succeeded";
const FAILED: &str = "raftlet-build: failed";

#[derive(Default)]
pub(super) struct JsBuilder {
    running: Option<Running>,
}

struct Running {
    npm: Child,
    output: BufReader<ChildStdout>,
    /// The `package.json` that it was started with.
    package: Value,
}

impl JsBuilder {
    /// Returns the module's path, or `None` if the build failed. The script prints its errors and warnings.
    pub(super) async fn build(&mut self, project: &Path) -> anyhow::Result<Option<PathBuf>> {
        let text = fs::read(project.join("package.json")).unwrap_or_default();
        let package: Value = match serde_json::from_slice(&text) {
            Ok(package) => package,
            Err(error) => {
                eprint_line(format_args!("package.json is not valid JSON: {error}"));
                return Ok(None);
            }
        };
        self.running.take_if(|running| running.package != package);
        let is_started = self.send("build\n").await;
        let mut running = match self.running.take() {
            Some(running) if is_started => running,
            _ => Running::start(project, package.clone())?,
        };
        let is_built = match running.result().await? {
            Some(is_built) => {
                self.running = Some(running);
                is_built
            }
            None => running.npm.wait().await?.success(),
        };
        if !is_built {
            return Ok(None);
        }
        let name = package["name"].as_str().context("package.json has no \"name\" field")?;
        Ok(Some(project.join("dist").join(format!("{name}.wasm"))))
    }

    /// Lets the script do the part of the next build that doesn't depend on the sources. Call it when the CPU is idle.
    pub(super) async fn prepare(&mut self) {
        self.send("prepare\n").await;
    }

    /// Returns false if no script is waiting for input.
    async fn send(&mut self, line: &str) -> bool {
        let Some(input) = self.running.as_mut().and_then(|running| running.npm.stdin.as_mut()) else { return false };
        input.write_all(line.as_bytes()).await.is_ok()
    }
}

impl Running {
    fn start(project: &Path, package: Value) -> anyhow::Result<Running> {
        let mut npm = Command::new("npm");
        npm.args(["run", "--silent", "build"]).env("NODE_ENV", "development");
        npm.current_dir(project).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        if can_reuse_process(&package["scripts"]) {
            // It exits when its input is closed.
            npm.env(RELOAD_VARIABLE, "1").stdin(Stdio::piped());
        }
        if package["scripts"]["build"].is_null() {
            // `--silent` hides npm's own message.
            eprint_line("package.json has no build script; add \"build\": \"raftlet-build\" to its \"scripts\"");
        }
        let mut npm = npm.spawn().context("cannot run npm; install Node.js and add it to PATH")?;
        let output = BufReader::new(npm.stdout.take().expect("it is piped"));
        Ok(Running { npm, output, package })
    }

    /// Prints the output of one build, and returns whether it succeeded. Returns `None` if the script exits instead.
    async fn result(&mut self) -> anyhow::Result<Option<bool>> {
        let mut line = Vec::new();
        while self.output.read_until(b'\n', &mut line).await? > 0 {
            match String::from_utf8_lossy(&line).trim_end() {
                SUCCEEDED => return Ok(Some(true)),
                FAILED => return Ok(Some(false)),
                other => print_line(other),
            }
            line.clear();
        }
        Ok(None)
    }
}

/// Whether `npm run build` runs nothing but `raftlet-build`. Further steps must run for each build.
fn can_reuse_process(scripts: &Value) -> bool {
    let script = scripts["build"].as_str().unwrap_or_default();
    let is_plain = script.chars().all(|c| c.is_ascii_alphanumeric() || " -=".contains(c));
    let has_hooks = ["prebuild", "postbuild"].iter().any(|hook| !scripts[hook].is_null());
    script.split(' ').next() == Some("raftlet-build") && is_plain && !has_hooks
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_script_with_further_steps_is_started_for_each_build() {
        for build in ["raftlet-build", "raftlet-build --feature-level 3"] {
            assert!(can_reuse_process(&json!({ "build": build })), "{build}");
            assert!(
                ["prebuild", "postbuild"]
                    .iter()
                    .all(|&hook| !can_reuse_process(&json!({ "build": build, hook: "tsc" })))
            );
        }
        for build in ["tsc && raftlet-build", "raftlet-build && cp a b", "raftlet-build | tee log", "raftlet-builder"] {
            assert!(!can_reuse_process(&json!({ "build": build })), "{build}");
        }
        assert!(!can_reuse_process(&Value::Null));
    }
}
