//! Parses the commands, flags and environment variables from a `raftlet` binary's `--help`.

use std::path::Path;
use std::process;

pub struct Command {
    /// `node`, `start`.
    pub words: Vec<String>,
    pub flags: Vec<Flag>,
}

pub struct Flag {
    /// The name with its two dashes.
    pub name: String,
    /// What the help calls its value.
    pub value: Option<String>,
    /// If only some values are allowed.
    pub choices: Vec<String>,
    pub default: Option<String>,
    pub variable: Option<String>,
}

/// All commands below this one, and itself.
pub fn commands(binary: &Path, words: &[String]) -> Vec<Command> {
    let help = help(binary, words);
    let inner = section(&help, "Commands:").filter_map(|line| line.split_whitespace().next());
    let inner =
        inner.filter(|word| *word != "help").flat_map(|word| commands(binary, &[words, &[word.into()]].concat()));
    let own = Command { words: words.to_vec(), flags: flags(&help) };
    [own].into_iter().chain(inner.collect::<Vec<_>>()).collect()
}

fn help(binary: &Path, words: &[String]) -> String {
    try_help(binary, words, &[]).unwrap_or_else(|error| panic!("raftlet {}: {error}", words.join(" ")))
}

/// The help of a command. clap parses the arguments first, so this returns its error if one is unknown.
pub fn try_help(binary: &Path, words: &[String], args: &[String]) -> Result<String, String> {
    // In lines that aren't broken.
    let done = process::Command::new(binary).args(words).args(args).arg("--help").env("COLUMNS", "1000").output();
    let done = done.expect("the program runs");
    let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
    if done.status.success() { Ok(text(done.stdout)) } else { Err(text(done.stderr)) }
}

/// The lines below a title, up to the next empty one.
fn section<'a>(help: &'a str, title: &str) -> impl Iterator<Item = &'a str> {
    help.lines().skip_while(move |line| *line != title).skip(1).take_while(|line| !line.is_empty())
}

/// The flags of one command.
pub fn flags_of(binary: &Path, words: &[String]) -> Vec<Flag> {
    flags(&help(binary, words))
}

fn flags(help: &str) -> Vec<Flag> {
    let mut flags: Vec<Flag> = Vec::new();
    for line in help.lines() {
        if let Some(flag) = flag(line) {
            flags.push(flag);
        }
        // What is said of it, on its own line or on later ones.
        let Some(flag) = flags.last_mut() else { continue };
        let between =
            |start: &str| line.split_once(start).and_then(|(_, rest)| rest.split_once(']')).map(|(found, _)| found);
        if let Some(variable) = between("[env: ") {
            flag.variable = variable.split('=').next().map(str::to_owned);
        }
        // Another one, before the variable, is a description.
        if line.trim_start().starts_with("[default: ") || line.contains("] [default: ") {
            flag.default = line.rsplit_once("[default: ").map(|(_, found)| found.trim_end_matches(']').to_owned());
        }
        if let Some(choices) = between("[possible values: ") {
            flag.choices = choices.split(", ").map(str::to_owned).collect();
        }
        if let Some((choice, _)) = line.trim_start().strip_prefix("- ").and_then(|line| line.split_once(':')) {
            flag.choices.push(choice.to_owned());
        }
    }
    flags
}

/// `-f, --follow`, `--dir <DIR>`, and perhaps its description after two spaces. An example has its value without brackets.
fn flag(line: &str) -> Option<Flag> {
    let (names, _) = line.trim_start().split_once("  ").unwrap_or((line.trim_start(), ""));
    let name = names.split_once(", ").map_or(names, |(_, long)| long);
    let (name, value) = name.split_once(' ').map_or((name, None), |(name, value)| (name, Some(value)));
    let value = value.map(|value| value.strip_prefix('<')?.strip_suffix('>')).map_or(Some(None), |v| v.map(Some))?;
    // `--public[=<BOOL>]` needs none.
    let name = name.split_once("[=").map_or(name, |(name, _)| name);
    let is_flag = name.starts_with("--") && name != "--help" && name != "--version";
    is_flag.then(|| Flag {
        name: name.into(),
        value: value.map(str::to_owned),
        choices: Vec::new(),
        default: None,
        variable: None,
    })
}
