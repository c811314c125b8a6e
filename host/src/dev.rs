//! `raftlet dev`: builds a project's module, runs it on a single-node cluster, and redeploys it whenever a source file
//! changes. The cluster is a `raftlet cluster start` child process, and its data survives reloads and restarts.

mod js;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, bail};
use clap::Args;
use raftlet_admin::ModuleSpec;
use raftlet_config::BootstrapOptions;
use raftlet_guest::native::{FUNCTIONS, exit_with_parent};
use raftlet_program::RejectionCause;
use rustix::process::Signal;
use serde_json::Value;
use tokio::process::{Child, Command};
use tokio::time::sleep;

use self::js::JsBuilder;
use super::admin_client::{AccessArgs, AdminArgs};
use super::cluster::dir::ClusterDir;
use super::cluster::ports::BasePorts;
use super::module::logs;
use super::module::settings::{SettingsArgs, check_size, to_child};
use super::output::{eprint_line, eprint_lines, print_line};
use super::signals::ShutdownSignals;
use crate::hints::Rejected;

const TARGET: &str = "wasm32-unknown-unknown";
const DATA: &str = ".raftlet-dev";
/// Where release 0.1 kept the data. It is moved from there, because `cargo clean` and `npm ci` delete these directories.
const LEGACY_DATA: [&str; 2] = ["target/raftlet-dev", "node_modules/raftlet-dev"];
/// Extensions of watched files. Other files are watched only if the compiler read them, because people often redirect logs
/// and responses into the project.
const SOURCES: [&str; 16] =
    ["sql", "rs", "toml", "proto", "sql", "html", "css", "json", "js", "cjs", "mjs", "jsx", "ts", "cts", "mts", "tsx"];
/// Light optimization costs rustc little time and makes the module smaller, so the node compiles it sooner.
const PROFILE: [&str; 2] = ["profile.dev.opt-level=1", "profile.dev.debug=false"];
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Run a project on a single-node cluster and reload it when a source file changes
///
/// Prints the module's routes and log messages. If a build fails, the previous version keeps running. The data is kept across
/// reloads and restarts, in the project's .raftlet-dev directory.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet dev --project shop")]
pub struct DevArgs {
    /// Project directory, which contains Cargo.toml or package.json
    #[arg(long, value_name = "DIR", default_value = ".")]
    pub project: PathBuf,
    #[command(flatten)]
    pub ports: BasePorts,
    /// Delete the data of earlier runs before starting
    #[arg(long)]
    pub fresh: bool,
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Allow requests without a token, even if the cluster requires tokens; --public=false turns this off [default: unchanged]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub public: Option<bool>,
}

pub async fn run(args: DevArgs) -> anyhow::Result<()> {
    let DevArgs { project, ports, fresh, settings, public: is_public } = args;
    let is_js = project.join("package.json").exists();
    if !is_js && !project.join("Cargo.toml").exists() {
        bail!(
            "{} contains no Cargo.toml or package.json; select a project with --project, or create one with `raftlet module new NAME`",
            project.display()
        );
    }
    let bootstrap_options = BootstrapOptions { settings: settings.read()?, is_public };
    // Reject settings that cannot be deployed before starting a cluster.
    check_size(&bootstrap_options.settings)?;
    let mut signals = ShutdownSignals::new()?;
    let data = data(&project, fresh)?;
    let js = is_js.then(JsBuilder::default);
    let mut dev =
        Dev { project, js, ports, data, bootstrap_options, cluster: None, routes: Vec::new(), read: Vec::new() };
    tokio::select! {
        ended = dev.work() => return ended,
        _ = signals.next() => {}
    }
    if let Some(mut cluster) = dev.cluster.take() {
        // Ctrl-C reaches the whole process group, but SIGTERM must be forwarded.
        if let Some(pid) = cluster.id().and_then(|pid| rustix::process::Pid::from_raw(pid as i32)) {
            let _ = rustix::process::kill_process(pid, Signal::TERM);
        }
        drop(cluster.wait().await);
    }
    Ok(())
}

/// Prepares the cluster's data directory and returns its path.
fn data(project: &Path, fresh: bool) -> anyhow::Result<PathBuf> {
    let data = project.join(DATA);
    for before in LEGACY_DATA.map(|dir| project.join(dir)) {
        if before.exists() && !data.exists() {
            // Fails while a cluster is running there.
            let _lock = ClusterDir::new(&before).lock()?;
            fs::rename(&before, &data).with_context(|| format!("cannot move {}", before.display()))?;
        }
    }
    if fresh && data.exists() {
        fs::remove_dir_all(&data).with_context(|| format!("cannot remove {}", data.display()))?;
    }
    let created = fs::create_dir_all(&data).and_then(|()| fs::write(data.join(".gitignore"), "*\n"));
    created.with_context(|| format!("cannot write to {}", data.display()))?;
    Ok(data)
}

struct Dev {
    project: PathBuf,
    /// None for a Rust project.
    js: Option<JsBuilder>,
    ports: BasePorts,
    data: PathBuf,
    /// Settings that the next deployment must apply. They are sent even after a bootstrap that included them, because that
    /// may have resumed an interrupted bootstrap with other settings.
    bootstrap_options: BootstrapOptions,
    cluster: Option<Child>,
    /// The example commands that were printed last.
    routes: Vec<String>,
    /// The files that the compiler read during the last successful build.
    read: Vec<PathBuf>,
}

impl Dev {
    /// Builds, deploys and waits for changes, in a loop. Returns only on an error.
    async fn work(&mut self) -> anyhow::Result<()> {
        print_line("Building the module; the first build can take a few minutes");
        loop {
            // The first build has no save time to report.
            let (last_modified, saved) = (self.newest(), self.cluster.as_ref().map(|_| Instant::now()));
            let built = match &mut self.js {
                Some(js) => js.build(&self.project).await?,
                None => self.build().await?,
            };
            match built {
                None if self.cluster.is_none() => eprint_line("The build failed. Waiting for changes"),
                None => eprint_line("The build failed; the previous version keeps running. Waiting for changes"),
                Some(module) => {
                    if self.cluster.is_none() {
                        self.start(&module).await?;
                    }
                    if let Err(error) = self.deploy(&module, saved).await {
                        eprint_lines(format_args!("{error:#}"));
                        if let Some(Rejected { cause: RejectionCause::SqlMigration, .. }) = error.downcast_ref() {
                            eprint_line(
                                "To delete the data and apply all migrations again, restart with `raftlet dev --fresh`",
                            );
                        }
                    }
                }
            }
            if let Some(js) = &mut self.js {
                js.prepare().await;
            }
            while self.newest() == last_modified {
                self.check_node()?;
                sleep(POLL_INTERVAL).await;
            }
        }
    }

    /// Returns the module's path, or `None` if the build failed. Cargo prints the errors.
    async fn build(&mut self) -> anyhow::Result<Option<PathBuf>> {
        let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
        let mut build = Command::new(cargo);
        build.args(["build", "--lib", "--target", TARGET, "--message-format=json-render-diagnostics"]);
        build.args(PROFILE.iter().flat_map(|setting| ["--config", setting]));
        build.current_dir(&self.project).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
        // `output` would capture the compiler's diagnostics instead of showing them.
        let built =
            build.spawn().context("cannot run cargo; install Rust and add it to PATH")?.wait_with_output().await?;
        if !built.status.success() {
            return Ok(None);
        }
        let messages = String::from_utf8_lossy(&built.stdout);
        let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let files = messages.flat_map(|message| message["filenames"].as_array().cloned().unwrap_or_default());
        let mut modules = files.filter_map(|file| Some(PathBuf::from(file.as_str()?)));
        let module = modules.rfind(|file| file.extension().is_some_and(|extension| extension == "wasm"));
        let module = module.context(
            "the build produced no .wasm file; add crate-type = [\"cdylib\", \"rlib\"] to [lib] in Cargo.toml",
        )?;
        self.read = dependency_files(&module);
        Ok(Some(module))
    }

    /// Deploys the module, and prints its routes if they changed.
    async fn deploy(&mut self, module: &Path, saved: Option<Instant>) -> anyhow::Result<()> {
        let bytes = fs::read(module).with_context(|| format!("cannot read {}", module.display()))?;
        let BootstrapOptions { settings, is_public } = &self.bootstrap_options;
        let spec = ModuleSpec {
            module: bytes.into(),
            settings: settings.clone(),
            public: *is_public,
            ..ModuleSpec::default()
        };
        let response = self.node().call(async |admin| admin.deploy("/", spec).await).await?;
        self.bootstrap_options = BootstrapOptions::default();
        let module = response.module.context("the response names no module")?;
        let after = saved.map_or_else(String::new, |saved| format!(", {:.1?} after you saved", saved.elapsed()));
        print_line(format_args!("{} is running at http://localhost:{}{after}", module.name, self.ports.client));
        let routes: Vec<String> = module.routes.iter().map(|route| self.command(&route.method, &route.path)).collect();
        if routes != self.routes {
            routes.iter().for_each(|command| print_line(format_args!("  {command}")));
            self.routes = routes;
        }
        Ok(())
    }

    /// A curl command that calls this route.
    fn command(&self, method: &str, path: &str) -> String {
        let url = format!("'localhost:{}{}'", self.ports.client, path.replace('\'', "%27"));
        // People paste these into a shell.
        let method = method.replace(|c: char| !c.is_ascii_alphabetic(), "");
        match &*method {
            "GET" => format!("curl {url}"),
            "DELETE" => format!("curl -X DELETE {url}"),
            _ => format!("curl -X {method} {url} -H 'content-type: application/json' -d '{{}}'"),
        }
    }

    /// Starts the cluster and waits until it responds. There is no timeout: the node first compiles the module, which can take
    /// minutes for a JavaScript module on a slow machine.
    async fn start(&mut self, module: &Path) -> anyhow::Result<()> {
        print_line("Starting a single-node cluster");
        let mut command = Command::new(std::env::current_exe()?);
        command.args(["cluster", "start", "--nodes=1", "--dir"]).arg(&self.data).args(self.ports.flags());
        command.stdin(Stdio::null());
        if !self.is_bootstrapped()? {
            let (flags, stdin) = to_child(&self.bootstrap_options)?;
            command.arg("--module").arg(module).args(flags).stdin(stdin);
        }
        command.env(FUNCTIONS, self.data.join("functions")).stdout(Stdio::null());
        // SAFETY: between fork and exec, the closure only makes a system call.
        unsafe { command.pre_exec(|| exit_with_parent(Signal::TERM)) };
        self.cluster = Some(command.spawn().context("cannot start the node")?);
        // The admin API responds earlier than the module does.
        while !self.is_bootstrapped()? || self.node().call(async |admin| admin.modules().await).await.is_err() {
            self.check_node()?;
            sleep(POLL_INTERVAL).await;
        }
        let node = self.node();
        tokio::spawn(async move {
            loop {
                // The stream ends when the node exits. The launcher restarts the node, so reconnect.
                drop(logs(&node, None, true).await);
                sleep(POLL_INTERVAL).await;
            }
        });
        Ok(())
    }

    fn is_bootstrapped(&self) -> anyhow::Result<bool> {
        Ok(ClusterDir::new(&self.data).manifest()?.is_some_and(|manifest| manifest.founded))
    }

    /// Fails if the launcher has exited, which means that the node will not be restarted.
    fn check_node(&mut self) -> anyhow::Result<()> {
        if let Some(cluster) = &mut self.cluster
            && let Some(status) = cluster.try_wait()?
        {
            let log = Some(self.data.join("node-1/log")).filter(|log| log.exists());
            let hint = log.map_or_else(String::new, |log| format!("; see its log in {}", log.display()));
            bail!("the node exited ({status}){hint}");
        }
        Ok(())
    }

    fn node(&self) -> AdminArgs {
        AdminArgs { admin: None, dir: self.data.clone(), access: AccessArgs::default() }
    }

    /// The latest modification time of the module's sources.
    fn newest(&self) -> Option<SystemTime> {
        let read = self.read.iter().filter_map(|file| file.metadata().ok()?.modified().ok());
        newest(&self.project).into_iter().chain(read).max()
    }
}

/// The files in cargo's dep-info file for the module. They can be of any type, and belong to other crates of the workspace.
fn dependency_files(module: &Path) -> Vec<PathBuf> {
    let list = fs::read_to_string(module.with_extension("d")).unwrap_or_default();
    let files = list.lines().filter_map(|line| line.split_once(": ")).flat_map(|(_, files)| {
        // Spaces in file names are escaped with a backslash.
        files.replace("\\ ", "\0").split(' ').map(|file| PathBuf::from(file.replace('\0', " "))).collect::<Vec<_>>()
    });
    // Ignore the output of build scripts: each build rewrites it.
    let output = module.parent();
    files.filter(|file| !output.is_some_and(|output| file.starts_with(output))).collect()
}

/// The latest modification time of the source files below `dir`.
fn newest(dir: &Path) -> Option<SystemTime> {
    let entries = fs::read_dir(dir).ok()?.flatten();
    let times = entries.filter_map(|entry| {
        let name = entry.file_name();
        let is_generated =
            ["target", "Cargo.lock", "dist", "node_modules", "package-lock.json"].iter().any(|output| name == *output);
        if is_generated || name.to_string_lossy().starts_with('.') {
            return None;
        }
        let (metadata, path) = (entry.metadata().ok()?, entry.path());
        if metadata.is_dir() {
            return newest(&path);
        }
        let is_source = path.extension().is_some_and(|extension| SOURCES.iter().any(|source| extension == *source));
        metadata.modified().ok().filter(|_| is_source)
    });
    times.max()
}
