//! `raftlet cluster upgrade`: raises the cluster's feature level.

use clap::Args;
use hyper::{HeaderMap, Method};

use crate::admin_client::AdminArgs;
use crate::output::print_line;

/// Raise the cluster's feature level to enable the features of a new release
///
/// Run it after a rolling upgrade, when all nodes run the new binary. It can't be undone: afterwards the cluster
/// rejects older binaries.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet cluster status && raftlet cluster upgrade")]
pub struct UpgradeArgs {
    #[command(flatten)]
    pub node: AdminArgs,
}

pub async fn run(args: UpgradeArgs) -> anyhow::Result<()> {
    let response = args.node.request(Method::POST, "/_/upgrade", HeaderMap::new(), Vec::new()).await?;
    match response["index"].as_u64() {
        Some(index) => {
            print_line(format_args!("the cluster is now at feature level {} (log entry {index})", response["level"]))
        }
        None => print_line(format_args!(
            "the cluster is already at feature level {}; nothing has changed",
            response["level"]
        )),
    }
    Ok(())
}
