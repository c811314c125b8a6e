//! Finds broken references: file names in comments and documents, and links between documents. It checks only that the
//! target exists, not what is said about it.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};

/// The file extensions to look for.
const EXTENSIONS: [&str; 5] = [".js", ".md", ".rs", ".toml", ".wit"];
/// Files whose comments are read, and what begins one. Documents (`.md`) are read as a whole.
const COMMENTS: [(&str, &str); 4] = [("js", "//"), ("rs", "//"), ("toml", "#"), ("wit", "//")];
/// Files in directories that users have, and names that only look like files.
const IGNORED_NAMES: [&str; 10] = [
    "cluster.toml",
    "node.toml",
    "src/lib.rs",
    "src/index.js",
    "../src/index.js",
    "test/index.test.js",
    "worker/src/main.rs",
    "./_/client.js",
    "../_/client.js",
    "Node.js",
];
/// Generated directories.
const GENERATED_DIRS: [&str; 3] = ["node_modules", "raftlet-data", "target"];
/// This file may name files that are gone.
const CHANGELOG: &str = "CHANGELOG.md";

type Texts = HashMap<PathBuf, String>;

/// Fails if a file or a heading isn't there.
pub fn check(root: &Path) -> Result<()> {
    let mut texts = Texts::new();
    read(root, &mut texts)?;
    let mut errors = Vec::new();
    for (file, text) in &texts {
        let short = file.strip_prefix(root)?.display();
        let mut broken = links(file, text);
        broken.retain(|(_, link)| !link_resolves(file, link, &texts));
        let is_reported = |at: usize, name: &str| broken.iter().any(|(line, link)| *line == at && link.contains(name));
        let missing = names(file, text).into_iter().filter(|(_, name)| !file_exists(root, file, name));
        let missing = missing.filter(|(line, name)| !is_reported(*line, name));
        errors.extend(missing.map(|(line, name)| format!("{short}:{line}: there is no {name}")));
        errors.extend(broken.iter().map(|(line, link)| format!("{short}:{line}: the link {link} leads nowhere")));
    }
    errors.sort();
    errors.dedup();
    ensure!(
        errors.is_empty(),
        "{}\nIf users have such a file, name it in `IGNORED_NAMES` in {}",
        errors.join("\n"),
        file!()
    );
    Ok(())
}

fn read(directory: &Path, texts: &mut Texts) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        // What a link leads to is read where it is.
        if entry.file_type()?.is_symlink() {
            continue;
        }
        let (entry, name) = (entry.path(), entry.file_name());
        let name = name.to_string_lossy();
        if entry.is_dir() && !name.starts_with('.') && !GENERATED_DIRS.contains(&&*name) {
            read(&entry, texts)?;
        } else if entry.is_file() && (is_document(&entry) || comment(&entry).is_some()) {
            let text = fs::read_to_string(&entry)?;
            texts.insert(entry, text);
        }
    }
    Ok(())
}

fn is_document(file: &Path) -> bool {
    file.extension().is_some_and(|extension| extension == "md")
}

/// What begins a comment in this file.
fn comment(file: &Path) -> Option<&'static str> {
    let extension = file.extension()?;
    COMMENTS.iter().find(|(its, _)| extension == *its).map(|(_, begin)| *begin)
}

/// The files that are named in comments and documents, each with its line.
fn names<'a>(file: &Path, text: &'a str) -> Vec<(usize, &'a str)> {
    let comment_text = |line: &'a str| {
        let Some(begin) = comment(file) else { return Some(line) };
        line.split_once(begin)
            .filter(|(code, _)| code.is_empty() || code.ends_with(' '))
            .map(|(_, comment_text)| comment_text)
    };
    let is_part = |c: char| c.is_ascii_alphanumeric() || "_-./*".contains(c);
    // A part in capitals stands for another name, as in `DIR/log.json`.
    let is_placeholder = |word: &str| {
        word.contains('*')
            || word.split('/').any(|part| !part.is_empty() && part.chars().all(|c| c.is_ascii_uppercase()))
    };
    let is_name = |word: &str| {
        let is_file =
            EXTENSIONS.iter().any(|extension| word.strip_suffix(extension).is_some_and(|stem| !stem.is_empty()));
        is_file && !word.starts_with(['/', '-']) && !is_placeholder(word) && !IGNORED_NAMES.contains(&word)
    };
    let lines = (1..).zip(text.lines()).filter(|_| !file.ends_with(CHANGELOG));
    let words = lines.filter_map(|(number, line)| Some((number, comment_text(line)?.split(move |c| !is_part(c)))));
    let words = words.flat_map(|(number, words)| words.map(move |word| (number, word.trim_end_matches('.'))));
    words.filter(|(_, word)| is_name(word)).collect()
}

/// Whether the file is there: from the directory of the file that names it, from a directory above, or from `host/`.
fn file_exists(root: &Path, file: &Path, name: &str) -> bool {
    let above = file.ancestors().skip(1).take_while(|directory| directory.starts_with(root));
    above.chain([&*root.join("host")]).any(|directory| directory.join(name).is_file())
}

/// The links of a document to files and headings, each with its line.
fn links<'a>(file: &Path, text: &'a str) -> Vec<(usize, &'a str)> {
    let of_line = |(number, line): (usize, &'a str)| {
        line.split("](").skip(1).filter_map(move |rest| Some((number, rest.split_once(')')?.0)))
    };
    let is_local = |link: &str| !link.contains(':');
    let links = prose(text).filter(|_| is_document(file)).flat_map(of_line);
    links.filter(|(_, link)| is_local(link)).collect()
}

/// The numbered lines of a document that aren't code.
fn prose(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut is_code = false;
    (1..).zip(text.lines()).filter(move |(_, line)| {
        let is_fence = line.trim_start().starts_with("```");
        is_code ^= is_fence;
        !is_code && !is_fence
    })
}

fn link_resolves(file: &Path, link: &str, texts: &Texts) -> bool {
    let (path, heading) = link.split_once('#').map_or((link, None), |(path, heading)| (path, Some(heading)));
    let target = if path.is_empty() { Some(file.to_path_buf()) } else { resolved(file, path) };
    let Some(target) = target else { return false };
    heading.is_none_or(|heading| texts.get(&target).is_some_and(|text| anchors(text).any(|anchor| anchor == heading)))
}

/// The path without `..`. None: there is nothing.
fn resolved(file: &Path, path: &str) -> Option<PathBuf> {
    let mut target = file.parent()?.to_path_buf();
    for part in path.split('/') {
        match part {
            ".." => _ = target.pop(),
            part => target.push(part),
        }
    }
    target.exists().then_some(target)
}

/// The anchors that GitHub makes of headings.
fn anchors(text: &str) -> impl Iterator<Item = String> {
    let headings =
        prose(text).filter_map(|(_, line)| line.strip_prefix('#')?.trim_start_matches('#').strip_prefix(' '));
    headings.map(|heading| {
        let kept = heading.chars().filter(|c| c.is_alphanumeric() || " -_".contains(*c));
        kept.flat_map(char::to_lowercase).map(|c| if c == ' ' { '-' } else { c }).collect()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn broken_references_are_found() {
        let root = tempfile::tempdir().expect("a directory for the test");
        let write = |name: &str, text: &str| {
            let path = root.path().join(name);
            fs::create_dir_all(path.parent().expect("it has one")).expect("a directory");
            fs::write(path, text).expect("a file");
        };
        write(
            "host/log/src/lib.rs",
            "//! Next: `open.rs`, `log/src/open.rs` and docs/log.md.\nlet not = \"gone.rs\";\n",
        );
        write("host/log/src/open.rs", "//! See lib.rs; `DIR/x.toml` and `src/lib.rs` are others'.\n");
        write(
            "docs/log.md",
            "# The log\n\n## `/_/ready`, and more\n\n[up](../README.md#a-log) [here](#_ready-and-more)\n",
        );
        write("README.md", "# A log\n\n[docs](docs/log.md), [web](https://example.org/#none), [directory](host/log)\n");
        write("target/made.md", "`gone.rs`");
        check(root.path()).expect("all of it leads somewhere");

        write(
            "README.md",
            "# Log\n\n```text\nhost/gone.rs\n[no link](gone)\n```\n\n[docs](docs/log.md#none), [gone](gone/)\n",
        );
        write("host/log/src/open.rs", "/// As `raft/gone.rs` says.\n");
        let errors = check(root.path()).expect_err("five things are wrong").to_string();
        let expected = [
            "README.md:4: there is no host/gone.rs",
            "README.md:8: the link docs/log.md#none leads nowhere",
            "README.md:8: the link gone/ leads nowhere",
            "docs/log.md:5: the link ../README.md#a-log leads nowhere",
            "host/log/src/open.rs:1: there is no raft/gone.rs",
        ];
        assert_eq!(errors.lines().take(5).collect::<Vec<_>>(), expected, "{errors}");
        assert_eq!(errors.lines().count(), 6);
    }
}
