//! Decides whether this node bootstraps a cluster, and with which module and settings. The bootstrap itself is in
//! `raft/src/members/bootstrap.rs`.

use std::borrow::Cow;
use std::path::Path;
use std::sync::OnceLock;
use std::time::Duration;

use anyhow::Context as _;
use raftlet_config::NodeConfig;
use raftlet_entry::{LEVEL, Upgrade};
use raftlet_program::Rejection;
use raftlet_program::{Compiler, Description, Feature, Limits, Settings};
use raftlet_raft::Bootstrap;
use raftlet_raft::identity::{Identity, random};
use raftlet_raft::secret::{self, Keys};
use raftlet_state::{Activation, Exposure, ROOT, View, check_migrations, check_settings, generate_secret};

use super::built_in::{KEY_VALUE_MODULE, read_module};
use super::settings::merge_settings;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the bootstrap that this node has to perform, if any. Validates the module and its settings before it writes
/// anything to disk.
pub fn plan(
    config: &NodeConfig,
    identity: &mut Identity,
    compiler: &dyn Compiler,
    view: &View,
) -> anyhow::Result<Option<Bootstrap>> {
    let proposed = match &config.module {
        Some(path) => Some(checked_module(path, compiler)?),
        None => None,
    };
    let settings = merge_settings(Settings::new(), &config.bootstrap_options.settings).map_err(anyhow::Error::msg)?;
    let planned = Bootstrap::pending(&config.dir)?;
    if identity.cluster.is_none() && (config.bootstrap || planned.is_some()) {
        // An existing plan wins: the node crashed after writing it, before it recorded the cluster id.
        if planned.is_none() {
            if let Some(module) = proposed.as_deref().filter(|_| !settings.is_empty()) {
                check_bootstrap_settings(module, &settings, compiler).map_err(anyhow::Error::msg)?;
            }
            Bootstrap::plan(&config.dir, proposed.as_deref().unwrap_or(KEY_VALUE_MODULE))?;
        }
        secret::save(&config.dir, &Keys::generate())?;
        identity.join(&config.dir, random())?;
    }
    let module = Bootstrap::pending(&config.dir)?;
    if module.is_none() && !(identity.cluster.is_some() && Bootstrap::invites_seeds(&config.dir)) {
        return Ok(None);
    }
    let cluster = identity.cluster.context("the data directory has a bootstrap plan but no cluster id")?;
    let level = initial_level();
    let (engine, view) = (compiler.identity(level).to_owned(), view.clone());
    let compiled =
        module.as_ref().and_then(|module| compiler.compile(module, Limits::default().of_engine(&engine)).ok());
    // A restored cluster already has its modules, and its plan holds a placeholder that doesn't compile.
    let needs = compiled.map(|compiled| compiled.description().limits.clone()).unwrap_or_default();
    let limits = Limits::default().at_least(&needs, &[]);
    let settings = compiler.seal(&settings).map_err(anyhow::Error::msg)?;
    let reach = config.bootstrap_options.is_public.map(Exposure::without_names);
    let activation = move |module: &[u8]| {
        let activation = Activation::of(module, cluster, limits, &engine);
        Activation { settings: settings.clone(), ..activation }.to_payload(reach.as_ref())
    };
    let active = move || view.borrow().is_bootstrapped();
    let secret = compiler.seal(&generate_secret()).map_err(anyhow::Error::msg)?;
    let level = Upgrade { level, engine: compiler.identity(level).into(), secret };
    Ok(Some(Bootstrap::new(config.dir.clone(), module, &config.seeds.0, &level, activation, active)))
}

/// Tests use a failpoint to get a cluster from before the last release.
fn initial_level() -> u32 {
    #[cfg(debug_assertions)]
    if raftlet_disk::failpoint_hit!("bootstrap.level-3") {
        return 3;
    }
    LEVEL
}

fn check_bootstrap_settings(module: &[u8], settings: &Settings, compiler: &dyn Compiler) -> Result<(), Rejection> {
    let compiled = compiler.compile(module, Limits::default().of_engine(compiler.identity(LEVEL)))?;
    let names: Vec<&str> = settings.keys().map(String::as_str).collect();
    for warning in check_settings(&*compiled.with_settings(settings.clone()), &names, LEVEL)? {
        tracing::warn!("{warning}");
    }
    Ok(())
}

fn checked_module(path: &Path, compiler: &dyn Compiler) -> anyhow::Result<Cow<'static, [u8]>> {
    let bytes = read_module(path).with_context(|| format!("can't read the module {}", path.display()))?;
    // A new cluster starts at this binary's feature level.
    let limits = Limits::default().of_engine(compiler.identity(LEVEL));
    compiler
        .check(&bytes, limits)
        .and_then(|level| match Feature::Sql.is_enabled_at(level) {
            true => check_migrations(&*compiler.compile(&bytes, limits)?),
            false => Ok(()),
        })
        .map_err(|reason| anyhow::anyhow!("the module {} can't be deployed: {reason}", path.display()))?;
    Ok(bytes)
}

/// Resolves with an error message if `--module` differs from the module that the cluster runs at `/`. The comparison
/// waits until this node has caught up.
pub async fn module_mismatch(config: &NodeConfig, view: &View, needed: &OnceLock<u64>) -> String {
    let named =
        config.module.as_ref().filter(|_| !config.bootstrap).and_then(|path| Some((path, read_module(path).ok()?)));
    let Some((path, proposed)) = named else { return std::future::pending().await };
    while !(needed.get().is_some() && view.borrow().is_bootstrapped()) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let state = view.borrow().clone();
    let active = state.mount(ROOT).map(|mount| &mount.module);
    if active.is_some_and(|module| module.active.activation.digest == *blake3::hash(&proposed).as_bytes()) {
        return std::future::pending().await;
    }
    let runs = active.map_or_else(
        || "has no module at /".into(),
        |module| {
            let Description { name, version, .. } = module.compiled.description();
            format!("runs {name} {version}")
        },
    );
    let path = path.display();
    format!(
        "this cluster {runs}, but --module specifies a different module; start the node without --module, and then \
         run `raftlet module deploy {path}`"
    )
}
