//! `raftlet cluster start`: validates the arguments, launches the nodes (`launcher.rs`), and reports events until it
//! gets a signal.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::Args;

use super::dir::{ClusterDir, Manifest};
use super::launcher::{Cluster, Plan, START_TIMEOUT};
use super::ports::{self, BasePorts, Ports};
use super::process::DRAIN_TIMEOUT;
use super::watch::Watch;
use crate::admin_client::{AccessArgs, AdminArgs};
use crate::config_sources::SharedSettings;
use crate::module::read_module_file;
use crate::module::settings::BootstrapArgs;
use crate::output::{counted, eprint_line, event, print_line, print_lines, table};
use crate::signals::ShutdownSignals;
use crate::snapshot::BackupArgs;
use raftlet_admin::Status;
use raftlet_client::Url;
use raftlet_config::{BootstrapOptions, ConfigError};
use raftlet_group::read_module;
use raftlet_node::restore::{Restore, Restored, ca_notice};

/// The default size of a new cluster: the smallest that tolerates a node failure.
const NODES: u64 = 3;
/// The default of `--dir`.
pub const DIR: &str = "./raftlet-data";
/// Extra startup time per MiB of the module. A JavaScript module has 12 MiB and takes 110 s to compile on one slow
/// core.
const COMPILE_TIMEOUT_PER_MIB: Duration = Duration::from_secs(10);
/// Startup timeout after a restore, when every node must first receive the whole state.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(3600);
/// Polling interval while the cluster is healthy.
const HEALTHY_POLL: Duration = Duration::from_secs(1);
/// Polling interval while a node or the leader is missing.
const DEGRADED_POLL: Duration = Duration::from_millis(200);

/// Start a local cluster with one process per node, and run it until Ctrl-C
///
/// Node N keeps its data, `pid` and `log` in DIR/node-N/. If DIR already contains a cluster, that cluster is restarted
/// with its data.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet cluster start\n  raftlet cluster start --nodes 5 --port 7000 --dir /var/lib/raftlet\n  raftlet cluster start --module etcd"
)]
pub struct StartArgs {
    /// Number of nodes, up to 99. A higher number than before adds nodes to the cluster [default: 3, or the size of the
    /// existing cluster]
    #[arg(long, env = "RAFTLET_NODES", value_name = "N")]
    pub nodes: Option<u64>,
    /// Directory for the data of all nodes
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub ports: BasePorts,
    /// Module to deploy at / in a new cluster: a WebAssembly file, or the built-in `kv` or `etcd` [default: kv, or the
    /// module in the backup]
    #[arg(long, env = "RAFTLET_MODULE", value_name = "FILE")]
    pub module: Option<PathBuf>,
    #[command(flatten)]
    pub bootstrap_options: BootstrapArgs,
    /// Create a new cluster from this backup file, or from the newest backup in this directory or S3 prefix
    #[arg(long, value_name = "FILE")]
    pub restore: Option<PathBuf>,
    #[command(flatten)]
    pub key: BackupArgs,
    /// With --restore, reset the cluster's clock to this machine's time. Use it if the old cluster's clock was wrong
    #[arg(long, requires = "restore")]
    pub reset_clock: bool,
    /// Don't restart nodes that exit. By default they are restarted with exponential backoff
    #[arg(long)]
    pub no_restart: bool,
    #[command(flatten)]
    pub settings: SharedSettings,
}

pub async fn run(args: StartArgs) -> anyhow::Result<()> {
    let StartArgs {
        nodes,
        dir,
        ports: first,
        module,
        bootstrap_options,
        restore,
        key,
        reset_clock,
        no_restart,
        settings,
    } = args;
    settings.settings.validate()?;
    // Validate as much as possible before anything is written or started.
    let bytes = module.as_deref().map_or(Ok(0), module_bytes)?;
    let ports = ports::plan(first, nodes.unwrap_or(NODES))?;
    // Don't create the directory if the ports are taken. An existing one is checked below, once its number of nodes is
    // known.
    if !dir.exists() {
        ports::check_free(&ports)?;
    }
    let cluster_dir = ClusterDir::new(&dir);
    let is_bootstrapped = |manifest: &Option<Manifest>| manifest.as_ref().is_some_and(|manifest| manifest.founded);
    let bootstrap_options = if is_bootstrapped(&cluster_dir.manifest()?) {
        BootstrapOptions::default()
    } else {
        bootstrap_options.read()?
    };
    // Installed before the lock is taken, so that from here on a signal causes a graceful shutdown.
    let mut signals = ShutdownSignals::new()?;
    let _lock = cluster_dir.lock()?;
    let manifest = cluster_dir.manifest()?;
    let wanted = highest_node_id(nodes, manifest.as_ref(), &dir)?;
    let mut ports = ports::plan(first, wanted)?;
    ports::check_free(&ports)?;
    // Additional nodes join once the existing ones are ready.
    let founded = is_bootstrapped(&manifest);
    let Manifest { nodes, gone, .. } = manifest.clone().unwrap_or(Manifest { nodes: wanted, ..Manifest::default() });
    let missing = ports.split_off(nodes as usize);
    let restoring = restore.is_some();
    if let Some(backup) = restore {
        if manifest.is_some() {
            bail!("{} already contains a cluster, and --restore creates a new one; use another --dir", dir.display());
        }
        let address = format!("127.0.0.1:{}", ports[0].peer);
        let source = key.of(backup);
        let (dir, module, bootstrap_options) = (cluster_dir.node(1), module.clone(), bootstrap_options.clone());
        let restore = Restore { source, dir, node: 1, address, module, bootstrap_options, reset_clock, code_dir: None };
        let Restored { backup, summary, next_steps, warnings, .. } = restore.run().await?;
        print_line(format_args!(
            "Restored {} up to entry {} from {}",
            counted(summary.keys, "key"),
            summary.header.last.index,
            backup.display()
        ));
        warnings.iter().for_each(|warning| crate::output::eprint_line(format_args!("warning: {warning}")));
        print_line(ca_notice(&cluster_dir.node(1)));
        print_line(next_steps);
    }
    cluster_dir.write_manifest(&Manifest { nodes, founded, gone: gone.clone() })?;

    let verb = if founded { "Continuing" } else { "Starting" };
    let members = nodes - gone.len() as u64;
    print_line(format_args!(
        "{verb} {} in {} (logs: {})",
        counted(members, "node"),
        dir.display(),
        dir.join("node-N/log").display()
    ));
    let executable = std::env::current_exe().context("can't find the raftlet executable")?;
    let restart = !no_restart;
    let (bootstrap, module_file) = (!founded, module.clone());
    let plan = Plan {
        executable,
        cluster_dir: cluster_dir.clone(),
        ports,
        bootstrap,
        module: module_file,
        bootstrap_options,
        settings,
        restart,
        gone,
    };
    let cluster = Cluster::launch(plan);
    let timeout = if restoring { RESTORE_TIMEOUT } else { START_TIMEOUT };
    // Every node compiles the module, and they share the cores.
    let timeout = timeout + COMPILE_TIMEOUT_PER_MIB * (nodes as usize * (bytes >> 20)) as u32;
    supervise(cluster, &cluster_dir, missing, module.as_deref(), timeout, &mut signals).await
}

fn module_bytes(module: &Path) -> anyhow::Result<usize> {
    let read = read_module_file(module)?;
    Ok(read.len())
}

/// Returns the highest node ID for the requested number of members. IDs of removed nodes are never reused, and the
/// cluster can't shrink this way.
fn highest_node_id(requested: Option<u64>, manifest: Option<&Manifest>, dir: &Path) -> Result<u64, ConfigError> {
    let Some(Manifest { nodes, gone, .. }) = manifest else { return Ok(requested.unwrap_or(NODES)) };
    let gone = gone.len() as u64;
    let members = nodes - gone;
    match requested {
        Some(requested) if requested < members => Err(ConfigError(format!(
            "{} has a cluster of {members} nodes, not {requested}; shrink it with `raftlet node remove ID`, or use \
             another --dir",
            dir.display()
        ))),
        requested => Ok(requested.unwrap_or(members) + gone),
    }
}

/// Waits for startup, then reports events until shutdown.
async fn supervise(
    mut cluster: Cluster,
    cluster_dir: &ClusterDir,
    missing: Vec<Ports>,
    module: Option<&Path>,
    timeout: Duration,
    signals: &mut ShutdownSignals,
) -> anyhow::Result<()> {
    let started = tokio::select! {
        started = start_all(&mut cluster, cluster_dir, missing, timeout) => started,
        signal = signals.next() => return stop(cluster, signal, signals).await,
    };
    let node_statuses = match started {
        Ok(node_statuses) => node_statuses,
        Err(error) => {
            cluster.stop(signals.another()).await;
            return Err(error);
        }
    };
    if let Some(reason) = module.and_then(|file| module_mismatch(file, &node_statuses)) {
        cluster.stop(signals.another()).await;
        bail!(reason);
    }
    print_welcome(cluster_dir, &cluster.nodes().urls, &node_statuses);
    let newest = node_statuses.iter().filter_map(|s| Some((s.term, s.leader_id?))).max();
    let mut watch = Watch::new(cluster.members(), newest.map(|(term, id)| (id, term)));
    let all = cluster.nodes().clone();
    loop {
        let is_degraded = watch.is_degraded();
        let poll = async {
            tokio::time::sleep(if is_degraded { DEGRADED_POLL } else { HEALTHY_POLL }).await;
            let statuses = all.brief_statuses().await;
            // While the cluster is healthy, skip the readiness requests.
            let ready = if is_degraded { all.ready().await } else { vec![true; statuses.len()] };
            (statuses, ready)
        };
        // A child's event cancels the poll in progress; the next poll catches up.
        tokio::select! {
            biased;
            signal = signals.next() => return stop(cluster, signal, signals).await,
            process_event = cluster.next_event() => match process_event {
                Some(process_event) => {
                    event(watch.process(&process_event, |id| cluster.last_log_line(id)));
                    cluster_dir.write_manifest(&cluster.manifest())?;
                }
                None => bail!("all nodes have exited; see the logs in {}", cluster_dir.path().display()),
            },
            (statuses, ready) = poll => watch.poll(&statuses, &ready).into_iter().for_each(event),
        }
    }
}

/// Waits until the existing nodes are ready, then adds the missing ones one at a time.
async fn start_all(
    cluster: &mut Cluster,
    cluster_dir: &ClusterDir,
    missing: Vec<Ports>,
    timeout: Duration,
) -> anyhow::Result<Vec<Status>> {
    let before = cluster.manifest().gone;
    let mut node_statuses = cluster.wait_until_ready(timeout).await?;
    let manifest = cluster.manifest();
    cluster_dir.write_manifest(&manifest)?;
    manifest.gone.difference(&before).for_each(|id| print_line(format_args!("node {id} was removed from the cluster")));
    for ports in missing {
        let admin = node_statuses
            .iter()
            .find_map(|status| status.admin_address.as_ref())
            .context("adding nodes needs the admin API; set --admin-port")?;
        let node =
            AdminArgs { admin: Some(admin.parse()?), dir: cluster_dir.path().into(), access: AccessArgs::default() };
        let response = node.call(async |admin| admin.invite(Duration::from_hours(1), false, None).await).await?;
        cluster.add(ports, response.invitation);
        node_statuses = cluster.wait_until_ready(timeout).await?;
        cluster_dir.write_manifest(&cluster.manifest())?;
        print_line(format_args!("node {} has joined", cluster.manifest().nodes));
    }
    Ok(node_statuses)
}

/// Returns an error message if `file` is not the module that the cluster runs at `/`.
fn module_mismatch(file: &Path, node_statuses: &[Status]) -> Option<String> {
    let wanted = blake3::hash(&read_module(file).ok()?).to_hex();
    let module = node_statuses.iter().find_map(|status| status.modules.iter().find(|module| module.path == "/"))?;
    (module.digest != wanted.as_str()).then(|| {
        let (name, version, file) = (&module.name, &module.version, file.display());
        format!(
            "this cluster runs {name} {version}, but --module is a different module; start without --module, then run \
             `raftlet module deploy {file}`"
        )
    })
}

/// Prints the table of nodes and some example commands.
fn print_welcome(cluster_dir: &ClusterDir, urls: &[Url], node_statuses: &[Status]) {
    let urls: Vec<Url> = node_statuses.iter().map(|status| urls[status.node_id as usize - 1].clone()).collect();
    let rows = node_statuses.iter().zip(&urls).map(|(status, url)| {
        let (id, is_leader) = (status.node_id, status.leader_id == Some(status.node_id));
        let pid = fs::read_to_string(cluster_dir.pid_file(id)).unwrap_or_default().trim().to_string();
        let admin = status.admin_address.as_deref().unwrap_or("-").to_string();
        [id.to_string(), url.to_string(), pid, admin, if is_leader { "leader" } else { "" }.to_string()]
    });
    print_lines(table(["node", "URL", "pid", "admin", ""], rows));
    let module = node_statuses.iter().find_map(|s| s.modules.iter().find(|m| m.path == "/"));
    print_line("The cluster is ready. Try:");
    for line in suggestions(&urls, module.map_or("", |module| &module.name)) {
        print_line(format_args!("  {line}"));
    }
    if let Some(url) = urls.first() {
        print_line(format_args!("The status page is at {url}/_/"));
    }
    print_line("Press Ctrl-C to stop the cluster. Events:");
}

/// Three example commands, spread over the nodes.
fn suggestions(urls: &[Url], module: &str) -> [String; 3] {
    let url = |n: usize| &urls[n % urls.len()];
    match module {
        "kv" => [
            format!("curl -X PUT --data-binary hello {}/kv/a", url(0)),
            format!("curl {}/kv/a", url(2)),
            format!("curl '{}/kv?limit=10'", url(1)),
        ],
        "etcd" => [
            format!("etcdctl --endpoints={} put a hello", url(0)),
            format!("etcdctl --endpoints={} get a", url(2)),
            format!("curl -d '{{\"key\":\"YQ==\"}}' {}/v3/kv/range", url(1)),
        ],
        _ => [
            format!("curl {}/_/status", url(0)),
            format!("curl {}/_/metrics", url(1)),
            format!("raftlet cluster status --url {}", url(2)),
        ],
    }
}

/// Shuts down gracefully. A second signal kills the nodes.
async fn stop(cluster: Cluster, signal: &str, signals: &mut ShutdownSignals) -> anyhow::Result<()> {
    event(format_args!("{signal}: stopping all nodes (repeat to kill them)"));
    let mut forced = false;
    let killed = cluster
        .stop(async {
            signals.next().await;
            forced = true;
        })
        .await;
    if forced {
        bail!("the nodes were killed; they will recover from their logs at the next start");
    }
    for id in killed {
        eprint_line(format_args!("warning: node {id} did not stop within {DRAIN_TIMEOUT:?} and was killed"));
    }
    event("all nodes have stopped");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_keeps_its_number_of_nodes() {
        let dir = Path::new("data");
        let manifest = Manifest { nodes: 5, founded: true, ..Manifest::default() };
        let five = Some(&manifest);
        assert_eq!(highest_node_id(None, None, dir), Ok(3));
        assert_eq!(highest_node_id(Some(1), None, dir), Ok(1));
        assert_eq!(highest_node_id(None, five, dir), Ok(5));
        assert_eq!(highest_node_id(Some(5), five, dir), Ok(5));
        assert_eq!(highest_node_id(Some(7), five, dir), Ok(7));
        let error = highest_node_id(Some(3), five, dir).unwrap_err().0;
        assert!(error.contains("data has a cluster of 5 nodes, not 3") && error.contains("node remove"), "{error}");
        let left = Manifest { gone: [2, 5].into(), ..manifest };
        assert_eq!(
            [None, Some(3), Some(4)].map(|requested| highest_node_id(requested, Some(&left), dir)),
            [Ok(5), Ok(5), Ok(6)]
        );
        assert!(highest_node_id(Some(2), Some(&left), dir).is_err());
    }

    #[test]
    fn suggestions_match_module_and_nodes() {
        let urls: Vec<_> = (8080..8083).map(|port| Url::new("127.0.0.1", port)).collect();
        let [put, get, list] = suggestions(&urls, "kv");
        assert_eq!(put, "curl -X PUT --data-binary hello http://127.0.0.1:8080/kv/a");
        assert_eq!(get, "curl http://127.0.0.1:8082/kv/a");
        assert_eq!(list, "curl 'http://127.0.0.1:8081/kv?limit=10'");
        assert!(suggestions(&urls[..1], "chat")[2].ends_with("status --url http://127.0.0.1:8080"));
    }
}
