//! `raftlet cluster upgrade`: raises the cluster's feature level.

use clap::Args;
use raftlet_admin::Upgraded;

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
    let Upgraded { index, level } = args.node.call(async |admin| admin.upgrade().await).await?;
    print_line(match index {
        Some(index) => format!("the cluster is now at feature level {level} (log entry {index})"),
        None => format!("the cluster is already at feature level {level}; nothing has changed"),
    });
    Ok(())
}
