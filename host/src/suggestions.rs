//! Suggests the right flag for one that has another name here than in etcd or other tools. clap's own suggestions
//! compare only spellings, so it would answer `--data-dir` with `--code-dir`.

use std::ffi::OsString;

use clap::Command;
use clap::error::{ContextKind, ContextValue, ErrorKind};

use raftlet_node::limit_names;

/// A flag that users may try, and what to use instead. The first one that the command has is suggested.
const SYNONYMS: &[(&str, &str)] = &[
    ("--cacert", "--ca"),
    ("--cert-file", "--tls-cert"),
    ("--config-file", "--config"),
    ("--data-dir", "--dir"),
    ("--endpoints", "--url"),
    ("--endpoints", "--admin"),
    ("--env", "--set"),
    ("--heartbeat-interval", "--heartbeat"),
    ("--initial-advertise-peer-urls", "--advertise"),
    ("--initial-cluster", "--peers"),
    ("--key-file", "--tls-key"),
    ("--listen-client-urls", "--listen"),
    ("--listen-peer-urls", "--peer-listen"),
    ("--name", "--id"),
    ("--path", "--at"),
    ("--quota", "--disk-quota"),
    ("--quota", "--limit store_bytes_max=SIZE"),
    ("--quota-backend-bytes", "--disk-quota"),
    ("--quota-backend-bytes", "--limit store_bytes_max=SIZE"),
    ("--trusted-ca-file", "--client-ca"),
    ("--url", "--admin"),
];

/// Replaces the tip of an error about an unknown flag, if the selected subcommand has an equivalent.
pub fn improve(mut error: clap::Error, mut command: Command, arguments: &[OsString]) -> clap::Error {
    let (ErrorKind::UnknownArgument, Some(ContextValue::String(given))) =
        (error.kind(), error.get(ContextKind::InvalidArg))
    else {
        return error;
    };
    command.build();
    let mut selected = &command;
    for argument in arguments.iter().skip(1) {
        selected = selected.find_subcommand(argument).unwrap_or(selected);
    }
    let as_limit = limit_names().into_iter().filter(|name| *name == given.trim_start_matches('-').replace('-', "_"));
    let synonyms = SYNONYMS.iter().filter(|(other, _)| other == given).map(|(_, equivalent)| (*equivalent).to_owned());
    let mut candidates = synonyms.chain(as_limit.map(|name| format!("--limit {name}=VALUE")));
    let Some(equivalent) = candidates.find(|equivalent| has_flag(selected, equivalent)) else { return error };
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![format!("use '{equivalent}'").into()]));
    // The original usage line includes clap's suggestion.
    error.insert(ContextKind::Usage, ContextValue::StyledStr(selected.clone().render_usage()));
    error
}

/// Whether the command has the flag with which `suggestion` begins.
fn has_flag(command: &Command, suggestion: &str) -> bool {
    let long = suggestion.trim_start_matches('-').split(' ').next();
    command.get_arguments().any(|arg| arg.get_long() == long)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::{Cli, config_sources};

    fn error(line: &str) -> String {
        config_sources::parse(Cli::command(), line.split(' ').map(Into::into)).unwrap_err().to_string()
    }

    #[test]
    fn flag_of_another_tool_suggests_equivalent() {
        for (line, equivalent) in [
            ("raftlet node start --data-dir x", "'--dir'"),
            ("raftlet node start --data-dir=x", "'--dir'"),
            ("raftlet node start --quota 1GiB", "'--disk-quota'"),
            ("raftlet module deploy kv --quota 1GiB", "'--limit store_bytes_max=SIZE'"),
            ("raftlet module deploy --fuel-per-command 1", "'--limit fuel_per_command=VALUE'"),
            ("raftlet node list --endpoints a:1", "'--admin'"),
        ] {
            let error = error(line);
            assert!(error.contains(equivalent) && error.matches("tip:").count() == 1, "{error}");
            assert!(error.contains("Usage: raftlet ") && !error.contains("--code-dir"), "{error}");
        }
        assert!(!error("raftlet module list --quota 1").contains("--limit"), "this command has no such flag");
    }

    #[test]
    fn every_suggested_flag_exists() {
        fn is_known(command: &Command, equivalent: &str) -> bool {
            has_flag(command, equivalent) || command.get_subcommands().any(|inner| is_known(inner, equivalent))
        }
        let command = Cli::command();
        for (_, equivalent) in SYNONYMS {
            assert!(is_known(&command, equivalent), "{equivalent}");
        }
    }
}
