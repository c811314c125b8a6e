//! Generates `docs/reference/cli.md` and `docs/reference/configuration.md` from the clap definitions, and checks that
//! the committed pages are up to date. `BLESS=1` rewrites them. The text above each page's marker is written by hand.

use std::fmt::Write as _;

use clap::{Arg, Args as _, Command, CommandFactory as _};
use raftlet_config::{NodeConfig, Settings};

use super::Cli;
use super::admin_client::AdminArgs;

const PAGES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference");
const MARKER: &str = "<!-- Generated from here on. To update: BLESS=1 cargo xtask test raftlet::reference -->\n";
const WIDTH: usize = 120;

#[test]
fn the_pages_match_the_flags() {
    for (name, generated) in [("cli.md", cli_page()), ("configuration.md", configuration_page())] {
        let path = format!("{PAGES}/{name}");
        let page = std::fs::read_to_string(&path).expect("the page can be read");
        let (by_hand, _) = page.split_once(MARKER).expect("the page has the marker");
        let expected = format!("{by_hand}{MARKER}{generated}");
        if std::env::var_os("BLESS").is_some() {
            std::fs::write(&path, expected).expect("the page can be written");
        } else {
            assert!(page == expected, "docs/reference/{name} is out of date; run this test with BLESS=1");
        }
    }
}

#[test]
fn every_command_and_flag_has_help() {
    let mut missing = Vec::new();
    for (path, command) in commands(&Cli::command(), "raftlet") {
        let flags = visible(&command).map(|arg| (format!("{path} {}", syntax(arg)), arg.get_help()));
        for (what, help) in flags.chain([(path.clone(), command.get_about())]) {
            // One or two words, such as "Its name", make sense only next to another text.
            if help.is_none_or(|help| help.to_string().split_whitespace().count() < 3) {
                missing.push(what);
            }
        }
    }
    assert!(missing.is_empty(), "these have no help text that stands alone: {missing:#?}");
}

/// All visible commands below `parent` with their full names, each group before its subcommands.
fn commands(parent: &Command, path: &str) -> Vec<(String, Command)> {
    let mut all = Vec::new();
    for command in parent.get_subcommands().filter(|command| !command.is_hide_set()) {
        let path = format!("{path} {}", command.get_name());
        all.push((path.clone(), command.clone()));
        all.extend(commands(command, &path));
    }
    all
}

fn visible(command: &Command) -> impl Iterator<Item = &Arg> {
    command.get_arguments().filter(|arg| !arg.is_hide_set())
}

/// Flags that several commands have, and that are documented once.
struct SharedFlags {
    flags: Command,
    link: &'static str,
}

impl SharedFlags {
    fn contains(&self, arg: &Arg) -> bool {
        visible(&self.flags).any(|own| own.get_id() == arg.get_id() && own.get_help() == arg.get_help())
    }
}

fn cli_page() -> String {
    let connection = AdminArgs::augment_args(Command::new(""));
    let mut page = format!("\n## Connection flags\n{}", table(visible(&connection)));
    let shared = [
        SharedFlags { flags: connection, link: "the [connection flags](#connection-flags)" },
        SharedFlags {
            flags: NodeConfig::augment_args(Command::new("")),
            link: "all flags in [Node configuration](configuration.md)",
        },
        SharedFlags {
            flags: Settings::augment_args(Command::new("")),
            link: "`--config` and the [node settings](configuration.md#batching) from Batching onwards",
        },
    ];
    for (path, command) in commands(&Cli::command(), "raftlet") {
        let level = "#".repeat(path.split(' ').count());
        writeln!(page, "\n{level} {path}").unwrap();
        page += &paragraphs(&command.get_long_about().or(command.get_about()).expect("it has help").to_string());
        if !command.has_subcommands() {
            page += &usage(&path, &command, &shared);
        }
    }
    page
}

/// The synopsis, flags and examples of one command.
fn usage(path: &str, command: &Command, shared: &[SharedFlags]) -> String {
    let mut synopsis = path.to_owned();
    for arg in visible(command).filter(|arg| arg.is_positional() || arg.is_required_set()) {
        let (open, close) = if arg.is_required_set() { ("", "") } else { ("[", "]") };
        write!(synopsis, " {open}{}{close}", syntax(arg)).unwrap();
    }
    let has_options = visible(command).any(|arg| !arg.is_positional() && !arg.is_required_set());
    let mut text = format!("\n```text\n{synopsis}{}\n```\n", if has_options { " [OPTIONS]" } else { "" });
    for alias in command.get_all_aliases() {
        writeln!(text, "\nAlias: `{alias}` in place of `{}`.", command.get_name()).unwrap();
    }
    // Link to a group only if the command has all of it.
    let is_complete = |group: &&SharedFlags| {
        visible(command).filter(|arg| group.contains(arg)).count() == visible(&group.flags).count()
    };
    let group = shared.iter().find(is_complete);
    text += &table(visible(command).filter(|arg| group.is_none_or(|group| !group.contains(arg))));
    if let Some(group) = group {
        writeln!(text, "\nIt also takes {}.", group.link).unwrap();
    }
    text + &examples(&command.get_after_help().expect("every command has an example").to_string())
}

/// Converts the text after a command's help, in which shell commands are indented by two spaces.
fn examples(after_help: &str) -> String {
    let lines: Vec<&str> = after_help.lines().filter(|line| !line.is_empty()).collect();
    let mut text = String::new();
    for block in lines.chunk_by(|a, b| a.starts_with("  ") == b.starts_with("  ")) {
        match block.iter().map(|line| line.strip_prefix("  ")).collect::<Option<Vec<_>>>() {
            Some(code) => writeln!(text, "\n```sh\n{}\n```", code.join("\n")).unwrap(),
            None => text += &paragraphs(&block.join("\n")),
        }
    }
    text
}

fn configuration_page() -> String {
    let node = NodeConfig::augment_args(Command::new(""));
    let mut headings = Vec::new();
    for heading in visible(&node).map(Arg::get_help_heading) {
        if !headings.contains(&heading) {
            headings.push(heading);
        }
    }
    let section = |heading: Option<&str>| {
        let flags = visible(&node).filter(|arg| arg.get_help_heading() == heading);
        format!("\n## {}\n{}", heading.unwrap_or("Identity and addresses"), table(flags))
    };
    headings.into_iter().map(section).collect()
}

fn table<'a>(args: impl Iterator<Item = &'a Arg>) -> String {
    let rows: String = args.map(row).collect();
    if rows.is_empty() { rows } else { format!("\n| Argument | Default | Description |\n|---|---|---|\n{rows}") }
}

fn row(arg: &Arg) -> String {
    let mut names = arg.get_short().map_or_else(String::new, |short| format!("`-{short}`, "));
    write!(names, "`{}`", syntax(arg)).unwrap();
    if let Some(variable) = arg.get_env() {
        write!(names, "<br>`{}`", variable.to_string_lossy()).unwrap();
    }
    let help = arg.get_long_help().or(arg.get_help()).expect("it has help").to_string();
    // A default that depends on other things is described in the help text.
    let (help, described) = match help.split_once(" [default: ").and_then(|(a, b)| Some((a, b.split_once(']')?))) {
        Some((before, (default, after))) => (format!("{before}{after}"), markdown(default)),
        None => (help, if arg.is_required_set() { "required".into() } else { String::new() }),
    };
    let takes_values = arg.get_action().takes_values();
    let default = arg.get_default_values().first().filter(|value| !value.is_empty());
    let default = default.filter(|_| takes_values && !arg.is_hide_default_value_set());
    let default = default.map_or(described, |value| format!("`{}`", value.to_string_lossy()));

    let mut description = sentence(&help.split_whitespace().collect::<Vec<_>>().join(" "));
    let values = if takes_values && !arg.is_require_equals_set() { arg.get_possible_values() } else { Vec::new() };
    let mut plain = Vec::new();
    for value in &values {
        match value.get_help() {
            Some(help) => write!(description, " `{}`: {}", value.get_name(), sentence(&help.to_string())).unwrap(),
            None => plain.push(format!("`{}`", value.get_name())),
        }
    }
    if !plain.is_empty() {
        write!(description, " One of {}.", plain.join(", ")).unwrap();
    }
    description += &range(arg);
    for alias in arg.get_all_aliases().unwrap_or_default() {
        write!(description, " Alias: `--{alias}`.").unwrap();
    }
    format!("| {} |\n", [names, default, description].map(|cell| cell.replace('|', "\\|")).join(" | "))
}

/// How an argument is typed: `--dir DIR`, `--public[=BOOL]` or `FILE`.
fn syntax(arg: &Arg) -> String {
    let value =
        arg.get_value_names().map_or_else(|| arg.get_id().as_str().to_uppercase(), |names| names[0].to_string());
    match arg.get_long() {
        None => value,
        Some(long) if arg.is_require_equals_set() => format!("--{long}[={value}]"),
        Some(long) if arg.get_action().takes_values() => format!("--{long} {value}"),
        Some(long) => format!("--{long}"),
    }
}

/// The valid range of a flag, taken from its errors for extreme values, so that it can't differ from the parser's.
fn range(arg: &Arg) -> String {
    let Some(long) = arg.get_long() else { return String::new() };
    let bound = |values: [&str; 2], prefix: &str| {
        values.iter().find_map(|value| {
            let arg = Arg::new("flag").long(long.to_owned()).value_parser(arg.get_value_parser().clone());
            let command = Command::new("").no_binary_name(true).arg(arg);
            let error = command.try_get_matches_from([format!("--{long}={value}")]).err()?.to_string();
            Some(error.split_once(prefix)?.1.split([',', ' ', '\n']).next()?.to_owned())
        })
    };
    match (bound(["1", "1ns"], "must be at least "), bound(["99999999", "99999999s"], "must be at most ")) {
        (Some(min), Some(max)) => format!(" Range: {min} to {max}."),
        (Some(min), None) => format!(" Minimum: {min}."),
        (None, Some(max)) => format!(" Maximum: {max}."),
        (None, None) => String::new(),
    }
}

/// Each line of a help text as a wrapped paragraph.
fn paragraphs(help: &str) -> String {
    let mut text = String::new();
    for paragraph in help.lines().filter(|line| !line.trim().is_empty()).map(sentence) {
        let mut lines = vec![String::new()];
        for word in paragraph.split_whitespace() {
            match lines.last_mut().filter(|line| line.len() + word.len() < WIDTH) {
                Some(line) if line.is_empty() => *line += word,
                Some(line) => write!(line, " {word}").unwrap(),
                None => lines.push(word.to_owned()),
            }
        }
        writeln!(text, "\n{}", lines.join("\n")).unwrap();
    }
    text
}

/// clap removes the final full stop of a help text.
fn sentence(help: &str) -> String {
    format!("{}{}", markdown(help), if help.ends_with(['.', ':']) { "" } else { "." })
}

/// Puts flags and environment variables in backticks. Otherwise mdBook would turn `--` into a dash.
fn markdown(help: &str) -> String {
    let code = |word: &str| {
        let name = word.trim_start_matches('(').trim_end_matches([')', ',', '.', ';', ':']);
        let is_code = ["--", "AWS_", "RAFTLET_", "$"].iter().any(|prefix| name.starts_with(prefix));
        if is_code { word.replacen(name, &format!("`{name}`"), 1) } else { word.replace('<', "&lt;") }
    };
    let spans = help.split('`').enumerate().map(|(at, span)| match at % 2 {
        0 => span.split(' ').map(code).collect::<Vec<_>>().join(" "),
        _ => span.to_owned(),
    });
    spans.collect::<Vec<_>>().join("`")
}
