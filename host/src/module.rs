//! `raftlet module`: inspects module files, and manages the modules of a cluster through the admin API.
//! `module/settings.rs` and `module/limits.rs` parse the flags of a deployment, and `module/report.rs` prints its
//! result.

mod limits;
mod report;
mod restore;
pub(super) mod settings;

pub(super) use self::restore::upload;
use std::borrow::Cow;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use clap::{Args, Subcommand, ValueEnum};
use indicatif::HumanBytes;
use raftlet_admin::ModuleStatus;
use raftlet_http::module_client::{Language, source};

use super::admin_client::AdminArgs;
use super::block_on;
use super::hints::Name;
use super::new::NewArgs;
use super::output::{print_line, print_lines, table};
use super::script::TestArgs;
use crate::hints::Rejected;
use raftlet_admin::{ModuleSpec, Operation};
use raftlet_entry::LEVEL;
use raftlet_guest::{Engine, Module, REQUIRED_EXPORTS, Worker};
use raftlet_node::is_line_of;
use raftlet_program::RejectionCause;
use raftlet_program::{Compiler as _, Limits, Route};
use report::{maintenance, print_change, print_dry_run};
use restore::RestoreArgs;
use settings::SettingsArgs;

#[derive(Subcommand, Debug)]
pub enum ModuleCommand {
    New(NewArgs),
    Test(TestArgs),
    Check(CheckArgs),
    Client(ClientArgs),
    Deploy(DeployArgs),
    List(ListArgs),
    Rollback(RollbackArgs),
    Restore(RestoreArgs),
    Remove(RemoveArgs),
    Logs(LogsArgs),
}

/// Deploy a module, or a new version of one, to a running cluster
///
/// A new version keeps the module's data. All nodes compile it first and switch at the same log entry. If the schema
/// version has changed, the module's `migrate` function converts the data. If the deployment fails, the old version
/// keeps running and nothing changes.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet module deploy target/wasm32-unknown-unknown/release/shop.wasm\n  raftlet module deploy stock.wasm --at /stock --limit fuel_per_command=1000000000\n  raftlet module deploy blog.wasm --at /blog --host blog.example.com --public\n  raftlet module deploy shop.wasm --set-file MAIL_TOKEN=/run/secrets/mail\n  raftlet module deploy kv\n  raftlet module deploy --at /shop --limit store_bytes_max=1GiB"
)]
pub struct DeployArgs {
    /// WebAssembly component or core module, or the built-in `kv` or `etcd` [default: the deployed module, to change
    /// only its limits or settings]
    pub file: Option<PathBuf>,
    /// Path to deploy the module at. It serves this path and everything below it
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub at: String,
    /// Route all requests for this host name to the module: `NAME/x` is served as `PATH/x`. Can be repeated; `--host=`
    /// removes all names [default: unchanged]
    #[arg(long = "host", value_name = "NAME")]
    pub hosts: Vec<String>,
    /// Serve the module only through its host names, not at its path. `--host-only=false` turns this off [default:
    /// unchanged]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub host_only: Option<bool>,
    /// Accept requests without a token and leave authentication to the module. `--public=false` turns this off
    /// [default: unchanged]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub public: Option<bool>,
    /// Set a resource limit, such as `store_bytes_max=1GiB` or `fuel_per_command=100000000`. Can be repeated. `raftlet
    /// module list --json` shows the current limits [default: unchanged]
    #[arg(long = "limit", value_name = "NAME=VALUE", value_parser = limits::parse)]
    pub limits: Vec<(String, u64)>,
    #[command(flatten)]
    pub settings: SettingsArgs,
    /// Don't deploy; report how long writes would pause, and which keys, indexes and responses would change
    #[arg(long)]
    pub dry_run: bool,
    /// If no module is at PATH yet, first revoke the existing tokens for PATH, such as those of a removed tenant
    #[arg(long)]
    pub revoke_tokens: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// List the modules of a cluster, with the size and quota of their stores
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet module list")]
pub struct ListArgs {
    /// Print the modules, including their limits, as a JSON array
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Roll a module back to its previous version
///
/// If the schema version has changed, the previous version's `migrate` function must be able to convert the data back.
/// A second rollback returns to the current version.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet module rollback --at /shop")]
pub struct RollbackArgs {
    /// Path of the module
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub at: String,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Remove a module and all its data
///
/// The module's limits are retained for the next module at its path. Tokens for the path stay valid unless you revoke them.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet snapshot save before.snapshot && raftlet module remove --at /stock")]
pub struct RemoveArgs {
    /// Path of the module
    #[arg(long, value_name = "PATH")]
    pub at: String,
    /// Also revoke the tokens that give access only to this module
    #[arg(long)]
    pub revoke_tokens: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Print the log messages of modules, and the errors of their failed commands, from one node
///
/// Every node logs all commands, but only the queries that it served itself.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet module logs --at /shop --follow")]
pub struct LogsArgs {
    /// Print only the lines of the module at this path [default: all modules]
    #[arg(long, value_name = "PATH")]
    pub at: Option<String>,
    /// Keep running and print new lines as they are logged
    #[arg(long, short)]
    pub follow: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Validate and compile a module, and show its name, version, imports, exports and routes
///
/// Exits with status 1 and the reason if a cluster would reject the module.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet module check target/wasm32-unknown-unknown/guest/counter.wasm")]
pub struct CheckArgs {
    /// WebAssembly component or core module, or the built-in `kv` or `etcd`
    pub file: PathBuf,
}

/// Generate a TypeScript or JavaScript client with a function for each of a module's routes
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet module client shop.wasm > src/shop.ts\n  raftlet module client --at /shop > src/shop.ts"
)]
pub struct ClientArgs {
    /// WebAssembly file of the module [default: the deployed module at --at]
    pub file: Option<PathBuf>,
    /// Language of the generated client
    #[arg(long, value_enum, default_value_t = ClientLanguage::Ts)]
    pub lang: ClientLanguage,
    /// Path of the deployed module, if no file is given
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub at: String,
    #[command(flatten)]
    pub node: AdminArgs,
}

#[derive(ValueEnum, Debug, Clone, Copy)]
pub enum ClientLanguage {
    /// TypeScript
    Ts,
    /// JavaScript, identical to the `./_/client.js` that the module serves
    Js,
}

impl ModuleCommand {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            ModuleCommand::New(args) => args.run(),
            ModuleCommand::Test(args) => block_on(args.run()),
            ModuleCommand::Check(args) => args.run(),
            ModuleCommand::Client(args) => args.run(),
            ModuleCommand::Deploy(args) => block_on(args.run()),
            ModuleCommand::Rollback(RollbackArgs { at, node }) => {
                print_change(&block_on(node.call_on(Name::Module(&at), async |admin| admin.roll_back(&at).await))?)
            }
            ModuleCommand::Restore(args) => print_change(&block_on(args.run())?),
            ModuleCommand::Remove(RemoveArgs { at, revoke_tokens, node }) => print_change(&block_on(
                node.call_on(Name::Module(&at), async |admin| admin.remove(&at, revoke_tokens).await),
            )?),
            ModuleCommand::Logs(LogsArgs { at, follow, node }) => block_on(logs(&node, at.as_deref(), follow)),
            ModuleCommand::List(ListArgs { json, node }) => {
                let modules = block_on(node.call(async |admin| admin.modules().await))?;
                if json {
                    print_line(serde_json::json!(modules));
                    return Ok(());
                }
                list(&modules);
                Ok(())
            }
        }
    }
}

/// Reads a module file, or the built-in module of that name.
pub(super) fn read_module_file(file: &Path) -> anyhow::Result<Cow<'static, [u8]>> {
    raftlet_group::read_module(file).map_err(|error| {
        let is_name = error.kind() == io::ErrorKind::NotFound && file.extension().is_none();
        let hint = match error.kind() {
            io::ErrorKind::IsADirectory => "; build the project, and pass its .wasm file",
            _ if is_name => "; the built-in modules are kv and etcd",
            _ => "",
        };
        anyhow!("can't read the module {}: {error}{hint}", file.display())
    })
}

impl DeployArgs {
    async fn run(self) -> anyhow::Result<()> {
        let DeployArgs { file, at, hosts, host_only, public, limits, settings, dry_run, revoke_tokens, node } = self;
        let mut module = Vec::new();
        if let Some(file) = &file {
            module = read_module_file(file)?.into_owned();
            ensure!(!module.is_empty(), "{} is empty", file.display());
            let is_source =
                file.extension().is_some_and(|extension| ["js", "mjs", "rs", "ts"].iter().any(|e| extension == *e));
            ensure!(!is_source, "{} is source code; build the project, and pass its .wasm file", file.display());
        }
        let (settings, hosts) = (settings.read()?, Some(hosts));
        settings::check_size(&settings)?;
        let spec = ModuleSpec { module: module.into(), limits, settings, hosts, host_only, public, revoke_tokens };
        let result = match dry_run {
            true => {
                node.call(async |admin| admin.dry_run(&at, spec).await).await.map(|report| print_dry_run(&at, &report))
            }
            false => {
                node.call(async |admin| admin.deploy(&at, spec).await).await.and_then(|changed| print_change(&changed))
            }
        };
        match &file {
            Some(file) => result.map_err(|error| explain_occupied_path(error, file, &at)),
            None => node.with_valid_names(Name::Module(&at), result).await,
        }
    }
}

/// Adds the possible remedies if the deployment failed because a different module owns the path, as `kv` owns `/` in a
/// default cluster.
fn explain_occupied_path(error: anyhow::Error, file: &Path, at: &str) -> anyhow::Error {
    if !matches!(error.downcast_ref(), Some(Rejected { cause: RejectionCause::OtherModule, .. })) {
        return error;
    }
    let file = file.display();
    anyhow!(
        "{error}\n\
         to run both modules, add --at with another path\n\
         to replace the old module and delete its data, run `raftlet module remove --at {at}` first\n\
         to create a new cluster with this module, use `raftlet cluster start --module {file}` with a new --dir"
    )
}

/// The status of the module at this path. The error lists the valid paths.
async fn deployed(node: &AdminArgs, at: &str) -> anyhow::Result<ModuleStatus> {
    let modules = node.call(async |admin| admin.modules().await).await?;
    let module = modules.iter().find(|module| module.path == at).cloned();
    module.with_context(|| format!("there is no module at {at}\n{}", super::hints::deployed_modules(&modules)))
}

pub(super) async fn logs(node: &AdminArgs, at: Option<&str>, follow: bool) -> anyhow::Result<()> {
    if let Some(at) = at {
        deployed(node, at).await?;
    }
    // The node's own notices, such as the one about dropped lines, are in parentheses.
    let is_visible = |line: &&[u8]| at.is_none_or(|at| line.starts_with(b"(") || is_line_of(line, at));

    // A frame can end anywhere. If the rest of a line were printed as a line, a module could choose how that begins.
    let mut pending = Vec::new();
    let print = |frame: &[u8], _| {
        pending.extend(frame);
        if let Some(end) = pending.iter().rposition(|byte| *byte == b'\n') {
            for line in pending[..end].split(|byte| *byte == b'\n').filter(is_visible) {
                print_line(String::from_utf8_lossy(line));
            }
            pending.drain(..=end);
        }
        Ok(())
    };
    node.call(async |admin| admin.download(Operation::ModuleLogs { follow }, print).await).await
}

fn list(modules: &[ModuleStatus]) {
    let row = |m: &ModuleStatus| {
        let schema = match &m.migration {
            None => m.schema.to_string(),
            Some(migration) => format!("{} (from {}, step {})", m.schema, migration.from_schema, migration.steps),
        };
        let digest = m.digest.chars().take(12).collect();
        let before = m.previous_digest.as_ref().map_or_else(|| "-".into(), |digest| digest.chars().take(12).collect());
        // Without a space, so that each value is one field for awk.
        let size = |bytes| HumanBytes(bytes).to_string().replace(' ', "");
        let quota = if m.limits.store_bytes_max == 0 { "-".into() } else { size(m.limits.store_bytes_max) };
        let ModuleStatus { path, name, version, keys, bytes, .. } = m;
        [path.clone(), name.clone(), version.clone(), schema, keys.to_string(), digest, before, size(*bytes), quota]
    };
    let header = ["at", "name", "version", "schema", "keys", "digest", "previous", "size", "quota"];
    print_lines(table(header, modules.iter().map(row)));
    for module in modules {
        if !module.hosts.is_empty() {
            print_line(format_args!("the module at {} has the host names {}", module.path, module.hosts.join(", ")));
        }
        if module.host_only {
            print_line(format_args!("the module at {} is served only through its host names", module.path));
        }
        if module.public {
            print_line(format_args!("the module at {} is public: it accepts requests without a token", module.path));
        }
        if let Some(reason) = module.migration.as_ref().and_then(|migration| migration.failed.as_ref()) {
            print_line(format_args!("the migration at {} is stuck: {reason}", module.path));
        }
        maintenance(module).iter().for_each(print_line);
    }
}

impl ClientArgs {
    fn run(self) -> anyhow::Result<()> {
        let language = match self.lang {
            ClientLanguage::Ts => Language::TypeScript,
            ClientLanguage::Js => Language::JavaScript,
        };
        let write = |name: &str, version: &str, routes: &[Route]| {
            let text = source(language, name, version, routes);
            text.with_context(|| format!("{name} declares no HTTP routes, so there is no client to generate"))
        };
        if let Some(file) = &self.file {
            ensure!(self.at == "/", "--at selects a deployed module; pass either --at or {}, not both", file.display());
            let (module, ..) = compile(file)?;
            let description = module.description();
            print_lines(write(&description.name, &description.version, &description.routes)?);
            return Ok(());
        }
        let module = block_on(deployed(&self.node, &self.at))?;
        print_lines(write(&module.name, &module.version, &module.routes)?);
        Ok(())
    }
}

/// Returns the compiled module, its size in bytes, and the compilation time.
fn compile(file: &Path) -> anyhow::Result<(Module, usize, Duration)> {
    let name = file.display();
    let bytes = read_module_file(file)?;
    let engine = Engine::with_worker(Worker { executable: std::env::current_exe()?, cache: None })?;
    let started = Instant::now();
    // The limits of a new cluster.
    let limits = Limits::default().of_engine(engine.identity(LEVEL));
    let module = engine
        .load(&bytes, limits, true)
        .map_err(|error| anyhow!("{name} can't be hosted: {}", on_one_line(&error.to_string())))?;
    Ok((module, bytes.len(), started.elapsed()))
}

impl CheckArgs {
    fn run(self) -> anyhow::Result<()> {
        let (module, bytes, compiled) = compile(&self.file)?;
        let (fuel, took) = module.first_request().map_err(|fault| anyhow!("{fault}"))?;
        let (description, inspection) = (module.description(), module.inspection());
        let digest = hex::encode(module.digest());
        // A core module also exports functions for its own runtime; leave those out.
        let exports: Vec<&str> =
            REQUIRED_EXPORTS.into_iter().filter(|name| inspection.exports.iter().any(|e| e == name)).collect();
        for (label, value) in [
            ("name", description.name.clone()),
            ("version", description.version.clone()),
            ("schema", description.schema.to_string()),
            ("digest", digest),
            ("size", format!("{bytes} bytes, compiled in {compiled:.1?}")),
            ("request", format!("the first takes {fuel} fuel and {took:.0?}")),
            (
                "kind",
                if inspection.is_core { "core module (converted to a component by the host)" } else { "component" }
                    .into(),
            ),
            ("imports", inspection.imports.join(", ")),
            ("exports", exports.join(", ")),
        ] {
            print_line(format_args!("{label:8} {value}"));
        }
        if !description.routes.is_empty() {
            let rows = description.routes.iter().map(|r| [r.method.clone(), r.path.clone(), r.summary.clone()]);
            print_lines(table(["method", "path", "summary"], rows));
        }
        Ok(())
    }
}

/// The Wasm parser's errors print bytes on separate lines.
fn on_one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}
