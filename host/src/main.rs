//! The `raftlet` binary, which is only the command line: it parses the arguments, dispatches to one file per command, and turns errors
//! into exit statuses. The `///` comments on clap types are the `--help` texts and the source of `docs/reference/cli.md`.

use std::future::Future;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::error::ErrorKind;
use clap::{CommandFactory as _, FromArgMatches as _, Parser, Subcommand};

use raftlet_config::ConfigError;
use raftlet_entry::LEVEL;
use raftlet_guest::Engine;
use raftlet_program::Compiler as _;
use rustix::fs::Mode;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

mod admin_client;
mod allocator;
mod bench;
mod cluster;
mod config_sources;
mod data;
mod dev;
mod etcd;
mod health;
mod hints;
mod input;
mod journal;
mod log;
mod log_budget;
mod log_fields;
mod manual;
mod members;
mod module;
mod new;
mod node;
mod node_status;
mod output;
mod progress;
#[cfg(test)]
mod reference;
mod schedule;
mod script;
mod sdk_copy;
mod signals;
mod snapshot;
mod sql;
mod suggestions;
mod token;
mod version;

/// Run HTTP services as WebAssembly modules on a fault-tolerant Raft cluster
#[derive(Parser, Debug)]
#[command(name = "raftlet", version, arg_required_else_help = true)]
#[command(
    after_help = "Get started:\n  raftlet cluster start\n  raftlet bench --verify\n\nA node setting can be given as a flag, an environment variable (RAFTLET_...) or a key in the --config file, in that order of precedence."
)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand, Debug)]
enum Command {
    /// Start or stop a local cluster; show the status of any cluster, or upgrade it
    #[command(subcommand)]
    Cluster(cluster::ClusterCommand),
    /// Run or repair a single node; add and remove cluster members
    #[command(subcommand)]
    Node(node::NodeCommand),
    Dev(dev::DevArgs),
    Bench(Box<bench::BenchArgs>),
    /// Create, test, deploy and manage modules
    #[command(subcommand)]
    Module(module::ModuleCommand),
    /// List, export, import and delete a module's data
    #[command(subcommand)]
    Data(data::DataCommand),
    Sql(sql::SqlArgs),
    /// Create, list and revoke access tokens
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// List scheduled requests, and retry or drop failed ones
    #[command(subcommand)]
    Schedule(schedule::ScheduleCommand),
    /// Inspect or verify the Raft log of a stopped node
    #[command(subcommand)]
    Log(log::LogCommand),
    /// Save, list, verify and restore backups
    #[command(subcommand)]
    Snapshot(snapshot::SnapshotCommand),
    /// Migrate data from an etcd cluster into the etcd module
    #[command(subcommand)]
    Etcd(etcd::EtcdCommand),
    Completions(manual::CompletionsArgs),
    #[command(hide = true)]
    Man(manual::ManualArgs),
}

/// Runs the command. The exit status is 0 for success, 1 for a failure, and 2 for invalid usage or configuration.
fn main() -> ExitCode {
    let mut arguments = std::env::args().skip(1);
    if arguments.next().as_deref() == Some(raftlet_guest::native::WORKER) {
        return raftlet_guest::native::run_worker(&arguments.collect::<Vec<_>>()).into();
    }
    raftlet_disk::failpoint::setup();
    allocator::register();
    // Files may contain secrets, so only their owner gets access.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    // So may memory, and containers often enable core dumps. To get one: `prlimit --core=unlimited --pid PID`.
    let core = getrlimit(Resource::Core);
    let _ = setrlimit(Resource::Core, Rlimit { current: Some(0), ..core });
    let cli = config_sources::parse(Cli::command(), std::env::args_os())
        .and_then(|matches| Ok(Cli::from_arg_matches(&matches)?));
    let Err(error) = cli.and_then(|cli| cli.command.run()) else { return ExitCode::SUCCESS };
    if let Some(usage) = error.downcast_ref::<clap::Error>() {
        if usage.kind() == ErrorKind::DisplayVersion {
            let engine =
                Engine::new().map_or_else(|error| error.to_string(), |engine| engine.identity(LEVEL).to_owned());
            output::print_lines(version::text(&engine));
            return ExitCode::SUCCESS;
        }
        // `--help` also arrives here. A closed pipe is not an error.
        drop(usage.print());
        return ExitCode::from(u8::try_from(usage.exit_code()).unwrap_or(2));
    }
    // `{:#}` prints the chain of causes. Library errors include their cause in the message and have no source, so none
    // is printed twice.
    output::eprint_lines(format_args!("error: {error:#}"));
    if error.is::<ConfigError>() { ExitCode::from(2) } else { ExitCode::FAILURE }
}

impl Command {
    fn run(self) -> anyhow::Result<()> {
        match self {
            Command::Cluster(command) => command.run(),
            Command::Node(command) => command.run(),
            Command::Dev(args) => block_on(dev::run(args)),
            Command::Bench(args) => block_on(bench::run(*args)),
            Command::Module(command) => command.run(),
            Command::Data(command) => command.run(),
            Command::Sql(args) => args.run(),
            Command::Token(command) => command.run(),
            Command::Schedule(command) => command.run(),
            Command::Log(command) => command.run(),
            Command::Snapshot(command) => command.run(),
            Command::Etcd(command) => command.run(),
            Command::Completions(args) => manual::complete(&args),
            Command::Man(args) => manual::write(&args),
        }
    }
}

/// Runs a future on the main thread, as every command but `node start` does. Launchers require that (see
/// `cluster/launcher.rs`), and it leaves the other cores to the cluster during a benchmark.
fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("can't start the runtime")?.block_on(work)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_are_well_formed() {
        Cli::command().debug_assert();
    }

    #[test]
    fn documented_command_lines_parse() {
        let valid = [
            "raftlet cluster start",
            "raftlet cluster start --nodes 3 --dir ./raftlet-data --port 8080 --module m.wasm --no-restart",
            "raftlet cluster start --batching off --batch-max-ops 1 --batch-max-bytes 64KiB --batch-max-delay 0s",
            "raftlet cluster status --url http://127.0.0.1:8081 --json",
            "raftlet cluster stop --dir data",
            "raftlet cluster upgrade --admin 127.0.0.1:7081",
            "raftlet module deploy kv",
            "raftlet node start --id 1 --dir d --listen 127.0.0.1:8080 --peer-listen 127.0.0.1:9080 --peers \
             1=a:1,2=b:2 --bootstrap --module m.wasm --batching on",
            "raftlet bench",
            "raftlet bench --url http://a:1 --url http://b:2 --clients 50 --ops 50000 --value-bytes 100 \
             --read-percent 0 --verify --json",
            "raftlet bench --batching off --client direct",
            "raftlet bench --client batched --connections 4 --duration 10s --bulk 1000 --value-bytes 16",
            "raftlet bench --rate 20000 --duration 30s",
            "raftlet bench --target etcd --url http://127.0.0.1:2379 --clients 50 --read-percent 90 --json",
            "raftlet module check m.wasm",
            "raftlet module deploy m.wasm --at /shop --limit fuel_per_command=5 --admin 127.0.0.1:7081",
            "raftlet module new shop --dir elsewhere",
            "raftlet module test shop.wasm requests.http --bless",
            "raftlet dev --project shop --port 9000 --fresh",
            "raftlet module list --json --dir d",
            "raftlet module remove --at /shop",
            "raftlet module logs --follow",
            "raftlet node invite --learner --expires-in 10m",
            "raftlet node list --json",
            "raftlet node health --dir d",
            "raftlet node replace 3 --dir d",
            "raftlet node remove 3",
            "raftlet node start --dir d --join TOKEN",
            "raftlet token create --name ci --role write --path /kv/ci/ --dir d",
            "raftlet token list --json",
            "raftlet token revoke ci --admin https://db:7080 --token T --ca ca.pem",
            "raftlet module rollback --admin 127.0.0.1:7081",
            "raftlet log inspect --dir d --from 5 --to 9 --limit 3 --commands",
            "raftlet log verify --dir d",
            "raftlet cluster start --restore monday.snapshot --admin-port 6080 --snapshot-bandwidth 0",
            "raftlet node rejoin --dir data",
            "raftlet snapshot save monday.snapshot --admin 127.0.0.1:7081 --force",
            "raftlet snapshot save s3://backups/raftlet --every 1h --keep 24",
            "raftlet snapshot list s3://backups/raftlet",
            "raftlet node start --dir d --restore s3://backups/raftlet --identity key.txt --reset-clock --of-cluster \
             0123456789abcdef",
            "raftlet snapshot verify monday.snapshot --json",
            "raftlet snapshot verify backups --cluster-id 0123456789abcdef",
            "raftlet etcd mirror http://10.0.0.1:2379 --cutover",
            "raftlet etcd follow http://10.0.0.1:2379 --switch",
            "raftlet snapshot restore monday.snapshot --dir d --id 1 --address 10.0.0.1:9080",
        ];
        for line in valid {
            Cli::try_parse_from(line.split(' ')).map(drop).unwrap_or_else(|e| panic!("{line}: {e}"));
        }
    }

    #[test]
    fn every_size_flag_takes_a_unit() {
        let mut commands = vec![Cli::command()];
        let mut checked = 0;
        while let Some(command) = commands.pop() {
            for arg in command.get_arguments() {
                let long = arg.get_long().unwrap_or_default();
                if !long.contains("bytes") && arg.get_value_names().is_none_or(|names| names[0] != "SIZE") {
                    continue;
                }
                let alone = clap::Command::new("").no_binary_name(true).arg(arg.clone());
                let accepts = |size| alone.clone().try_get_matches_from([format!("--{long}={size}")]).is_ok();
                assert!(["64KiB", "1GiB"].into_iter().any(accepts), "--{long} of {}", command.get_name());
                checked += 1;
            }
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(checked > 10, "only {checked} flags were found");
    }

    #[test]
    fn error_cause_is_printed_once() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("file");
        std::fs::write(&file, "").unwrap();
        let file = file.to_str().unwrap();
        let fails = [
            format!("raftlet snapshot verify {file}/x"),
            format!("raftlet snapshot restore {file}/x --dir {file}/y --id 1 --address a:1"),
            format!("raftlet snapshot restore x --dir {file} --id 1 --address a:1"),
            format!("raftlet node rejoin --dir {file}"),
            format!("raftlet cluster stop --dir {file}"),
            format!("raftlet module check {file}/x"),
        ];
        let mut errors: Vec<_> =
            fails.map(|line| Cli::try_parse_from(line.split(' ')).unwrap().command.run().expect_err(&line)).into();
        std::fs::create_dir(dir.path().join("lock")).unwrap();
        errors.push(raftlet_log::SledLog::lock_dir(dir.path()).map(drop).expect_err("a directory is no lock").into());
        for error in errors {
            let message = format!("{error:#}");
            assert_eq!(message.matches("(os error").count(), 1, "{message}");
        }
    }

    #[test]
    fn invalid_arguments_are_usage_errors() {
        for line in ["raftlet --nope", "raftlet cluster start --nodes many", "raftlet bench --clients 0", "raftlet x"] {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            assert_eq!(error.exit_code(), 2, "{line}");
            assert!(error.to_string().starts_with("error: "), "{error}");
        }
    }
}
