//! `raftlet bench`: runs the load generator (`host/bench`) against the given URLs or a temporary cluster.

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::{Context as _, bail};
use clap::Args;
use raftlet_bench::{LoadArgs, measure};
use raftlet_client::Url;
use raftlet_config::BootstrapOptions;

use super::admin_client::AccessArgs;
use super::cluster::dir::ClusterDir;
use super::cluster::launcher::{Cluster, Plan, START_TIMEOUT};
use super::cluster::ports;
use super::config_sources::SharedSettings;
use super::output::eprint_line;
use super::signals::ShutdownSignals;

/// Nodes of the temporary cluster.
const NODES: u64 = 3;

/// Measure the throughput and latency of a cluster
///
/// Each client sends its next request when it has received the previous response, unless --rate is given.
///
/// Without --url, the command starts a temporary three-node cluster in $TMPDIR or /var/tmp, to which the node settings
/// apply. A cluster given with --url must run the `kv` module. Exits with status 1 if an operation fails or a value
/// that is read back is wrong.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet bench --verify\n  raftlet bench --url http://127.0.0.1:8080 --url http://127.0.0.1:8081 --clients 200 --read-percent 50\n  raftlet bench --batching off --client direct --json\n  raftlet bench --bulk 1000 --value-bytes 16 --clients 4 --duration 10s\n  raftlet bench --target etcd --url http://127.0.0.1:2379"
)]
pub struct BenchArgs {
    #[command(flatten)]
    load: LoadArgs,
    #[command(flatten)]
    access: AccessArgs,
    /// Settings of the temporary cluster.
    #[command(flatten)]
    settings: SharedSettings,
}

pub async fn run(BenchArgs { load: args, access, settings }: BenchArgs) -> anyhow::Result<()> {
    args.check()?;
    settings.settings.validate()?;
    let limit = settings.settings.limits.body_bytes_max;
    if args.value_bytes > limit {
        eprint_line(format_args!("note: values of {} bytes exceed --body-bytes-max ({limit})", args.value_bytes));
    }
    let mut signals = ShutdownSignals::new()?;
    if !args.url.is_empty() {
        let urls = args.url.iter().map(|url| access.to(url)).collect::<anyhow::Result<Vec<Url>>>()?;
        return tokio::select! {
            result = measure(&args, &urls) => result,
            signal = signals.next() => bail!("benchmark interrupted by {signal}"),
        };
    }
    let home = temporary_home()?;
    let mut cluster = launch(home.path(), settings)?;
    let result = tokio::select! {
        result = start_and_measure(&mut cluster, &args) => result,
        signal = signals.next() => Err(anyhow::anyhow!("benchmark interrupted by {signal}")),
    };
    cluster.stop(signals.another()).await;
    // Dropping would also remove it, but would hide an error.
    let path = home.path().to_path_buf();
    home.close().with_context(|| format!("can't remove {}", path.display()))?;
    result
}

async fn start_and_measure(cluster: &mut Cluster, args: &LoadArgs) -> anyhow::Result<()> {
    cluster.wait_until_ready(START_TIMEOUT).await.context("the temporary cluster did not start")?;
    let urls = cluster.nodes().urls.clone();
    tokio::select! {
        result = measure(args, &urls) => result,
        event = cluster.next_event() => bail!("{}", cluster.explain(event.as_ref())),
    }
}

/// Prefers `/var/tmp`, because `/tmp` may be in memory, where a free fsync would inflate the results.
fn temporary_home() -> anyhow::Result<tempfile::TempDir> {
    let new = |parent: &Path| tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in(parent);
    let default = std::env::temp_dir();
    let home = if std::env::var_os("TMPDIR").is_some() { new(&default) } else { new(Path::new("/var/tmp")) };
    home.or_else(|_| new(&default)).with_context(|| format!("can't create a directory in {}", default.display()))
}

fn launch(temp_dir: &Path, settings: SharedSettings) -> anyhow::Result<Cluster> {
    Ok(Cluster::launch(Plan {
        executable: std::env::current_exe().context("can't find the raftlet executable")?,
        cluster_dir: ClusterDir::new(temp_dir),
        ports: ports::find_free(NODES)?,
        bootstrap: true,
        module: None,
        bootstrap_options: BootstrapOptions::default(),
        settings,
        restart: false,
        gone: BTreeSet::new(),
    }))
}
