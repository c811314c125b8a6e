//! Tests the precedence of configuration sources, and the errors for an invalid file.

use clap::{Parser, Subcommand};

use super::*;

#[derive(Parser, Debug)]
struct Outer {
    #[command(subcommand)]
    inner: Inner,
}

#[derive(Subcommand, Debug)]
enum Inner {
    #[command(args_override_self = true)]
    Start {
        #[arg(long, env = "RAFTLET_TEST_PEERS", value_parser = str::parse::<String>)]
        peers: String,
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        shared: SharedSettings,
    },
}

/// Parses `raftlet start --config FILE` and `flags`, where the file contains `text`.
fn start(text: &str, flags: &[&str]) -> anyhow::Result<(String, SharedSettings)> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("my.toml");
    std::fs::write(&file, text).unwrap();
    let arguments = ["raftlet", "start", "--config"].map(OsString::from).into_iter().chain([file.into()]);
    let matches = parse(<Outer as clap::CommandFactory>::command(), arguments.chain(flags.iter().map(Into::into)))?;
    let Inner::Start { peers, shared, .. } = Outer::from_arg_matches(&matches)?.inner;
    Ok((peers, shared))
}

#[test]
fn flag_beats_environment_beats_file_beats_default() {
    const VARIABLE: &str = "RAFTLET_BATCH_MAX_OPS";
    let resolve = |text: &str, flags: &[&str]| {
        let given: Vec<_> = ["--peers=a"].iter().chain(flags).copied().collect();
        start(text, &given).unwrap().1.settings.batching.max_ops
    };
    if std::env::var_os(VARIABLE).is_some_and(|v| v == "8") {
        assert_eq!(resolve("batch-max-ops = 7", &[]), 8);
        assert_eq!(resolve("batch-max-ops = 7", &["--batch-max-ops", "9"]), 9);
        return;
    }
    assert_eq!(resolve("", &[]), 1024);
    assert_eq!(resolve("batch-max-ops = 7", &[]), 7);
    assert_eq!(resolve("batch-max-ops = 7", &["--batch-max-ops", "9"]), 9);
    // Concurrent tests would see the variable, so set it only in a child process.
    let own_name = std::thread::current().name().unwrap().to_string();
    let test_binary = std::env::current_exe().unwrap();
    let output = std::process::Command::new(test_binary).args(["--exact", &own_name]).env(VARIABLE, "8").output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

#[test]
fn a_file_accepts_all_toml_forms_and_satisfies_required_flags() {
    let (peers, shared) =
        start("peers = { 1 = \"a:1\", 2 = \"b:2\" }\nbatching = false\nheartbeat = \"50ms\"", &[]).unwrap();
    assert_eq!(peers, "1=a:1,2=b:2");
    assert_eq!(shared.settings.batching.mode, raftlet_config::Batching::Off);
    let (peers, _) = start("peers = [\"1=a:1\", \"2=b:2\"]", &[]).unwrap();
    assert_eq!(peers, "1=a:1,2=b:2");
    assert!(start("", &[]).unwrap_err().to_string().contains("--peers"));
}

#[test]
fn flags_for_a_child_mean_the_same_settings() {
    let (_, shared) =
        start("peers = \"a\"\nbatch-max-bytes = \"64KiB\"", &["--batching=off", "--heartbeat=50ms"]).unwrap();
    let flags = shared.child_flags(1000);
    let flags: Vec<_> = flags.iter().map(|flag| flag.to_str().unwrap()).collect();
    let (_, mut child) = start("peers = \"a\"", &flags).unwrap();
    assert_eq!(std::mem::take(&mut child.settings.worker_threads), 1);
    child.settings.config = shared.settings.config.clone();
    assert_eq!(child.settings, shared.settings);
}

#[test]
fn errors_name_the_file_and_the_key() {
    for (text, reason) in [
        ("batch-max-op = 5", "my.toml: unknown key `batch-max-op`; valid keys: "),
        ("batch-max-op = 5", ", batch-max-ops, "),
        // Flags for a single run are not valid in the file.
        ("once = true", "my.toml: unknown key `once`"),
        ("config = \"other\"", "my.toml: unknown key `config`"),
        ("batch-max-ops = \"many\"", "my.toml: key `batch-max-ops`: \"many\": invalid digit"),
        ("batch-max-ops = 0", "my.toml: key `batch-max-ops`: \"0\": must be at least 1"),
        ("batch-max-ops = [1, 2]", "my.toml: key `batch-max-ops`: \"1,2\": invalid digit"),
        ("batch-max-ops = 1.5", "my.toml: key `batch-max-ops`: \"1.5\": invalid digit"),
        ("batching = \"maybe\"", "my.toml: key `batching`: \"maybe\": valid values: "),
        ("batch-max-delay = 2", "key `batch-max-delay`: \"2\": time unit needed"),
        ("batching", "my.toml: not valid TOML"),
    ] {
        let error = start(text, &["--peers=a"]).unwrap_err();
        assert!(error.is::<ConfigError>() && error.to_string().contains(reason), "{error}");
    }
    let of_flag = start("batch-max-ops = 7", &["--peers=a", "--batch-max-ops=x"]).unwrap_err();
    assert!(of_flag.is::<clap::Error>(), "{of_flag}");
}
