//! Scripts, unit files and configuration for the last release still work: the current binary accepts each of its
//! commands, flags, variables and keys.

use std::collections::BTreeSet;
use std::io::Write as _;

use raftlet_tests::{paths, released};

use crate::help::{self, Command, Flag};

/// A value for each name that the help has for one.
const VALUES: [(&str, &str); 30] = [
    ("1=HOST:PORT,2=...", "7=localhost:7"),
    ("CLIENTS", "7"),
    ("CONNECTIONS", "7"),
    ("DIR", "directory"),
    ("FILE", "/dev/null"),
    ("HOST:PORT", "localhost:7"),
    ("HOST:PORT,...", "localhost:7,localhost:8"),
    ("ID", "0123456789abcdef"),
    ("INDEX", "7"),
    ("INDEX:CHECKSUM", "7:0123456789abcdef"),
    ("INVITATION", "7"),
    ("IP:PORT", "127.0.0.1:7"),
    ("KEY", "age1jnf2ekaedf6337kpz7yrlqnvdu66x2xcmvm5pmajy9ycyk0hkgtqkdp94j"),
    ("N", "7"),
    ("NAME", "name"),
    ("NAME,...", "example.com,example.org"),
    ("NAME=FILE", "NAME=/dev/null"),
    ("NAME=VALUE", "fuel_per_command=7"),
    ("OPS", "7"),
    ("ORIGIN,...", "https://example.com"),
    ("PATH", "/path"),
    ("PORT", "7"),
    ("READ_PERCENT", "7"),
    ("SEED", "7"),
    ("SIZE", "7MiB"),
    ("TEXT", "text"),
    ("TIME", "7s"),
    ("TOKEN", "token"),
    ("URL", "http://localhost:7"),
    ("VALUE_BYTES", "7"),
];

/// A value for a flag: one of those that are allowed, by its number, or the default, or one of its kind.
fn value(flag: &Flag, number: usize) -> Option<String> {
    let kind = flag.value.as_ref()?;
    let allowed = flag.choices.get(number % flag.choices.len().max(1)).or(flag.default.as_ref());
    let some =
        || VALUES.iter().find(|(name, _)| name == kind).unwrap_or_else(|| panic!("no value for {kind}")).1.into();
    Some(allowed.cloned().unwrap_or_else(some))
}

#[test]
fn commands_flags_variables_and_keys_are_understood() {
    if !released::can_run() {
        return;
    }
    let commands = help::commands(&released::binary(), &[]);
    let incompatibilities: Vec<String> = commands.iter().flat_map(incompatibilities).collect();
    assert!(
        commands.len() > 40 && incompatibilities.is_empty(),
        "of {} commands:\n{}",
        commands.len(),
        incompatibilities.join("\n")
    );
}

/// The parts of a command that the current binary doesn't accept.
fn incompatibilities(Command { words, flags }: &Command) -> Vec<String> {
    let binary = paths::raftlet();
    let name = words.join(" ");
    let mut incompatibilities = Vec::new();
    let mut try_help = |args: Vec<String>, about: &str| {
        let error = help::try_help(&binary, words, &args);
        incompatibilities.extend(error.err().map(|error| format!("raftlet {name} {}\n{about}{error}", args.join(" "))));
    };
    let with_value = |flag: &Flag, number| {
        let value = value(flag, number).map(|value| format!("={value}"));
        format!("{}{}", flag.name, value.unwrap_or_default())
    };
    // Often enough to try every allowed value.
    for number in 0..flags.iter().map(|flag| flag.choices.len()).max().unwrap_or(0).max(1) {
        try_help(flags.iter().map(|flag| with_value(flag, number)).collect(), "");
    }
    // What has a variable has a key, too.
    let settings: Vec<&Flag> = flags.iter().filter(|flag| flag.variable.is_some() && flag.name != "--config").collect();
    if flags.iter().any(|flag| flag.name == "--config") {
        let key = |flag: &&Flag| format!("{} = {:?}\n", &flag.name[2..], value(flag, 0).unwrap_or("true".into()));
        let mut file = tempfile::NamedTempFile::new().expect("a temporary file");
        let text: String = settings.iter().map(key).collect();
        file.write_all(text.as_bytes()).expect("the file can be written");
        try_help(vec![format!("--config={}", file.path().display())], &text);
    }
    let known: BTreeSet<_> = help::flags_of(&binary, words).into_iter().filter_map(|flag| flag.variable).collect();
    let unknown =
        settings.iter().filter_map(|flag| flag.variable.as_ref()).filter(|variable| !known.contains(*variable));
    incompatibilities.extend(unknown.map(|variable| format!("raftlet {name} doesn't read {variable}")));
    incompatibilities
}
