//! `raftlet cluster`: one file per subcommand. Start reading at `start.rs`.

use clap::Subcommand;

pub mod dir;
pub mod launcher;
pub mod ports;
pub mod process;
pub mod start;
pub mod status;
pub mod stop;
pub mod upgrade;
pub mod watch;

#[derive(Subcommand, Debug)]
pub enum ClusterCommand {
    Start(Box<start::StartArgs>),
    Status(status::StatusArgs),
    Stop(stop::StopArgs),
    Upgrade(upgrade::UpgradeArgs),
}

impl ClusterCommand {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            ClusterCommand::Start(args) => super::block_on(start::run(*args)),
            ClusterCommand::Status(args) => super::block_on(status::run(args)),
            ClusterCommand::Stop(args) => super::block_on(stop::run(args)),
            ClusterCommand::Upgrade(args) => super::block_on(upgrade::run(args)),
        }
    }
}
