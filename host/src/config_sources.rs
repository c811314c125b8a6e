//! Resolves configuration from its sources. In order of precedence: the flag, the environment variable, the TOML file given
//! with `--config`, and the default.
//!
//! A setting has the same name in each: `--batch-max-ops`, `RAFTLET_BATCH_MAX_OPS`, `batch-max-ops = 512`. clap handles all
//! sources except the file, so the file's values are installed as the defaults of their flags.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use clap::error::{ContextKind, ContextValue};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use raftlet_config::{ConfigError, Settings};

const CONFIG: &str = "config";

/// Parses the arguments and the configuration file that they name. A `clap::Error` is about a flag; any other error is about
/// the file.
pub fn parse(command: Command, arguments: impl IntoIterator<Item = OsString>) -> anyhow::Result<ArgMatches> {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    // The first pass only finds the file's name. The second pass reports errors.
    let first_pass = command.clone().ignore_errors(true).try_get_matches_from(&arguments)?;
    let second_pass = |command: Command| {
        let matches = command.clone().try_get_matches_from(&arguments);
        matches.map_err(|error| super::suggestions::improve(error, command, &arguments))
    };
    let Some(file) = named_file(&first_pass) else {
        return Ok(second_pass(command)?);
    };
    let text = std::fs::read_to_string(&file).with_context(|| format!("cannot read the --config file {file:?}"))?;
    let keys: toml::Table =
        text.parse().map_err(|e| ConfigError(format!("{}: not valid TOML: {e}", file.display())))?;
    let command = with_defaults(command, &first_pass, &file, &keys)?;
    second_pass(command).map_err(|error| file_error(&error, &file, &keys).unwrap_or(error.into()))
}

fn named_file(matches: &ArgMatches) -> Option<PathBuf> {
    match matches.subcommand() {
        Some((_, matches)) => named_file(matches),
        None => matches.try_get_one::<PathBuf>(CONFIG).ok().flatten().cloned(),
    }
}

/// Installs the file's values as defaults of the selected subcommand.
fn with_defaults(
    mut command: Command,
    first_pass: &ArgMatches,
    file: &Path,
    keys: &toml::Table,
) -> Result<Command, ConfigError> {
    if let Some((name, first_pass)) = first_pass.subcommand() {
        let inner = command.find_subcommand(name).expect("it was found").clone();
        let inner = with_defaults(inner, first_pass, file, keys)?;
        return Ok(command.mut_subcommand(name, |_| inner));
    }
    for (key, value) in keys {
        // A flag without an environment variable applies to a single run, so the file cannot set it either.
        let settable = || command.get_arguments().filter(|arg| arg.get_env().is_some() && arg.get_id() != CONFIG);
        let Some(id) = settable().find(|arg| arg.get_long() == Some(key)).map(|arg| arg.get_id().clone()) else {
            let mut valid: Vec<_> = settable().filter(|arg| !arg.is_hide_set()).filter_map(Arg::get_long).collect();
            valid.sort_unstable();
            return Err(ConfigError(format!(
                "{}: unknown key `{key}`; valid keys: {}",
                file.display(),
                valid.join(", ")
            )));
        };
        command = command.mut_arg(id, |arg| match arg.get_action() {
            // set = { COLOUR = "red, or green" }
            ArgAction::Append => arg.default_values(each(value)),
            _ => arg.default_value(as_text(value)).required(false),
        });
    }
    Ok(command)
}

/// The values of a flag that can be repeated.
fn each(value: &toml::Value) -> Vec<String> {
    match value {
        toml::Value::Table(pairs) => pairs.iter().map(|(name, value)| format!("{name}={}", as_text(value))).collect(),
        toml::Value::Array(values) => values.iter().map(as_text).collect(),
        one => vec![as_text(one)],
    }
}

/// Converts a TOML value to the syntax of a flag value.
fn as_text(value: &toml::Value) -> String {
    match value {
        toml::Value::String(text) => text.clone(),
        // peers = { 1 = "host:port", 2 = ... }
        // allowed-hosts = ["a.example", "b.example"]
        toml::Value::Table(_) | toml::Value::Array(_) => each(value).join(","),
        // No setting takes a date or a fraction; the flag's parser rejects those.
        other => other.to_string(),
    }
}

/// Rewrites clap's error to name the file and the key, if the invalid value came from the file.
fn file_error(error: &clap::Error, file: &Path, keys: &toml::Table) -> Option<anyhow::Error> {
    let text = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    let key = text(ContextKind::InvalidArg)?.strip_prefix("--")?.split(' ').next()?;
    let value = keys.get(key).map(as_text).filter(|value| text(ContextKind::InvalidValue) == Some(value))?;
    let allowed = || match error.get(ContextKind::ValidValue) {
        Some(ContextValue::Strings(values)) => format!("valid values: {}", values.join(", ")),
        _ => "see --help".into(),
    };
    let reason = std::error::Error::source(error).map_or_else(allowed, ToString::to_string);
    Some(ConfigError(format!("{}: key `{key}`: {value:?}: {reason}", file.display())).into())
}

/// Where each argument's value came from, which the parsed value doesn't show. Flatten it as a command's first field,
/// because the parsers of the other fields consume their matches.
#[derive(Debug)]
pub struct ValueSources(BTreeMap<String, ValueSource>);

impl ValueSources {
    /// Whether the field of this name has its default value because the user has given none.
    pub fn is_default(&self, field: &str) -> bool {
        self.0.get(field) == Some(&ValueSource::DefaultValue)
    }

    pub fn is_from_environment(&self, field: &str) -> bool {
        self.0.get(field) == Some(&ValueSource::EnvVariable)
    }
}

impl Args for ValueSources {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl FromArgMatches for ValueSources {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let sources = matches.ids().filter_map(|id| Some((id.to_string(), matches.value_source(id.as_str())?)));
        Ok(ValueSources(sources.collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|sources| *self = sources)
    }
}

/// Node settings, together with the flags that pass the same settings to a child process.
#[derive(Debug, Clone)]
pub struct SharedSettings {
    pub settings: Settings,
    flags: Vec<OsString>,
}

/// The number of CPU cores that this process may use.
pub fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

impl SharedSettings {
    /// The flags for one of `nodes` nodes on this machine. By default, the nodes divide the cores among themselves.
    pub fn child_flags(&self, nodes: usize) -> Vec<OsString> {
        let mut flags = self.flags.clone();
        if self.settings.worker_threads == 0 {
            flags.push(format!("--worker-threads={}", (cores() / nodes.max(1)).max(1)).into());
        }
        flags
    }
}

impl FromArgMatches for SharedSettings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let settings = Settings::from_arg_matches(matches)?;
        let command = Settings::augment_args(Command::new("flags"));
        let flags = command.get_arguments().filter(|arg| arg.get_id() != CONFIG).filter_map(|arg| {
            let mut flag = OsString::from(format!("--{}=", arg.get_long()?));
            flag.push(matches.get_raw(arg.get_id().as_str())?.next_back()?);
            Some(flag)
        });
        Ok(SharedSettings { settings, flags: flags.collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = SharedSettings::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for SharedSettings {
    fn augment_args(command: Command) -> Command {
        Settings::augment_args(command)
    }

    fn augment_args_for_update(command: Command) -> Command {
        Settings::augment_args(command)
    }
}

#[cfg(test)]
#[path = "config_sources_tests.rs"]
mod tests;
