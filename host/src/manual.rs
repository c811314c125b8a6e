//! Generates man pages and shell completions from the CLI definition.

use std::io::{self, Write as _};
use std::path::PathBuf;

use anyhow::Context as _;
use clap::{Args, Command, CommandFactory as _};
use clap_complete::Shell;

use super::Cli;

/// Print a shell completion script
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet completions bash > ~/.local/share/bash-completion/completions/raftlet\n  raftlet completions fish > ~/.config/fish/completions/raftlet.fish\n  raftlet completions zsh > \"${fpath[1]}/_raftlet\""
)]
pub struct CompletionsArgs {
    /// Shell to generate the script for
    pub shell: Shell,
}

/// Write the man pages to a directory
#[derive(Args, Debug)]
pub struct ManualArgs {
    /// Output directory
    pub dir: PathBuf,
}

pub fn complete(args: &CompletionsArgs) -> anyhow::Result<()> {
    let mut text = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "raftlet", &mut text);
    match io::stdout().write_all(&text) {
        Err(e) if e.kind() != io::ErrorKind::BrokenPipe => Err(e.into()),
        _ => Ok(()),
    }
}

pub fn write(args: &ManualArgs) -> anyhow::Result<()> {
    // One page per command, such as `raftlet-node-start.1`, but none for `help`.
    let mut all = Cli::command().disable_help_subcommand(true);
    all.build();
    pages(&all, args)
}

fn pages(command: &Command, args: &ManualArgs) -> anyhow::Result<()> {
    let page = clap_mangen::Man::new(command.clone());
    page.generate_to(&args.dir).with_context(|| format!("can't write into {}", args.dir.display()))?;
    command.get_subcommands().filter(|inner| !inner.is_hide_set()).try_for_each(|inner| pages(inner, args))
}
