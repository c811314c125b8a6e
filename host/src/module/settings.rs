//! Parses module settings: `--set`, and `--set-file` for secrets, since command lines are visible to all users of a
//! machine. They are sent to a node in a header, or through a pipe to a child process that bootstraps a cluster.
//! `host/group/src/settings.rs` stores them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::process::Stdio;

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use raftlet_config::BootstrapOptions;

use crate::output::eprint_line;

/// Size limit of the JSON-encoded settings of one deployment. The admin listener accepts 128 KiB of headers in total.
const BYTES_MAX: usize = 120 << 10;

#[derive(Args, Debug)]
pub struct SettingsArgs {
    /// Set a configuration variable, which only the module can read. An empty VALUE removes it. Can be repeated
    #[arg(long = "set", value_name = "NAME=VALUE")]
    texts: Vec<String>,
    /// Set a configuration variable to the exact contents of FILE. Use it for secrets, because other users of the
    /// machine can see command lines. Can be repeated
    #[arg(long = "set-file", value_name = "NAME=FILE")]
    files: Vec<String>,
}

/// The equivalents of `module deploy`'s flags for the first module of a new cluster.
#[derive(Args, Debug)]
pub struct BootstrapArgs {
    /// Set a configuration variable of a new cluster's module. Can be repeated
    #[arg(long = "set", env = "RAFTLET_SET", hide_env_values = true, value_name = "NAME=VALUE")]
    texts: Vec<String>,
    /// Set a configuration variable of a new cluster's module to the exact contents of FILE, for secrets. Can be
    /// repeated
    #[arg(long = "set-file", env = "RAFTLET_SET_FILE", value_name = "NAME=FILE")]
    files: Vec<String>,
    /// Let a new cluster's module accept requests without a token
    #[arg(long, env = "RAFTLET_PUBLIC", value_name = "BOOL", num_args = 0..=1, require_equals = true,
        default_missing_value = "true")]
    public: Option<bool>,
    /// Read the settings from standard input (see [`to_child`]).
    #[arg(long, hide = true)]
    set_by_parent: bool,
}

/// Returns the flags and the standard input that pass `bootstrap_options` to a child process.
pub fn to_child(bootstrap_options: &BootstrapOptions) -> io::Result<(Vec<OsString>, Stdio)> {
    let mut flags: Vec<OsString> =
        bootstrap_options.is_public.map(|public| format!("--public={public}").into()).into_iter().collect();
    if bootstrap_options.settings.is_empty() {
        return Ok((flags, Stdio::null()));
    }
    flags.push("--set-by-parent".into());
    let text = serde_json::to_vec(&bootstrap_options.settings)?;
    let (reader, mut writer) = io::pipe()?;
    // In a thread, because the pipe's buffer may be too small. An error means that the child has exited.
    std::thread::spawn(move || drop(writer.write_all(&text)));
    Ok((flags, reader.into()))
}

impl BootstrapArgs {
    pub fn read(self) -> anyhow::Result<BootstrapOptions> {
        let BootstrapArgs { texts, files, public: is_public, set_by_parent } = self;
        let settings = match set_by_parent {
            true => serde_json::from_reader(io::stdin()).context("can't read the settings from the parent process")?,
            false => SettingsArgs { texts, files }.read()?,
        };
        Ok(BootstrapOptions { settings, is_public })
    }
}

impl SettingsArgs {
    pub fn read(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let pair = |text: &str| text.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut settings = BTreeMap::new();
        for text in &self.texts {
            let (name, value) = pair(text).with_context(|| format!("--set takes NAME=VALUE, not {text:?}"))?;
            settings.insert(name, value);
        }
        for text in &self.files {
            let (name, file) = pair(text)
                .filter(|(name, file)| !name.is_empty() && !file.is_empty())
                .with_context(|| format!("--set-file takes NAME=FILE, not {text:?}"))?;
            let value = content(&name, &file)?;
            if settings.insert(name.clone(), value).is_some() {
                bail!("the setting {name} is given twice");
            }
        }
        Ok(settings)
    }
}

/// A deployment carries its settings in a request header.
pub fn check_size(settings: &BTreeMap<String, String>) -> anyhow::Result<()> {
    let text = serde_json::to_string(settings)?;
    ensure!(
        text.len() <= BYTES_MAX,
        "the settings have {} bytes, but a deployment is limited to {BYTES_MAX}; settings are kept between \
         deployments, so split them over several",
        text.len()
    );
    Ok(())
}

/// Reads a setting from a file or pipe. Errors never quote the contents.
fn content(name: &str, file: &str) -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let read = File::open(file).and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes));
    read.with_context(|| format!("can't read {file} for the setting {name}"))?;
    ensure!(bytes.len() <= BYTES_MAX, "{file} is too large for the setting {name}; the limit is {BYTES_MAX} bytes");
    let Ok(text) = String::from_utf8(bytes) else {
        bail!("{file} isn't UTF-8, which the setting {name} must be; encode it with base64");
    };
    ensure!(!text.is_empty(), "{file} is empty; to remove the setting {name}, use --set {name}=");
    // Probably left by `echo`. Warn now, because settings can't be read back.
    if text.find('\n') == Some(text.len() - 1) {
        eprint_line(format_args!("warning: the setting {name} ends with a line break, because {file} does"));
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    fn parse_settings(texts: &[&str], files: &[String]) -> Result<BTreeMap<String, String>, String> {
        let texts = texts.iter().map(|text| (*text).to_owned()).collect();
        let args = SettingsArgs { texts, files: files.to_vec() };
        args.read().and_then(|settings| check_size(&settings).map(|()| settings)).map_err(|e| format!("{e:#}"))
    }

    #[test]
    fn setting_file_is_read_verbatim() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &[u8]| {
            fs::write(dir.path().join(name), content).unwrap();
            format!("{name}={}", dir.path().join(name).display())
        };
        let key = "-----BEGIN KEY-----\nä=\u{7f}\"\r\n-----END KEY-----\n";
        let settings =
            parse_settings(&["colour=a=b"], &[file("key", key.as_bytes()), file("token", b"s3cret\n")]).unwrap();
        let settings: Vec<(&str, &str)> = settings.iter().map(|(name, value)| (&**name, &**value)).collect();
        assert_eq!(settings, [("colour", "a=b"), ("key", key), ("token", "s3cret\n")]);
    }

    #[test]
    fn errors_name_cause_without_leaking_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str, content: &[u8]| {
            fs::write(dir.path().join(name), content).unwrap();
            format!("token={}", dir.path().join(name).display())
        };
        let one = file("one", b"s3cret");
        for (texts, files, word) in [
            (&[][..], vec!["token=/nowhere/token".to_owned()], "/nowhere/token for the setting token: No such file"),
            (&[], vec![file("bytes", b"s3cret\xff")], "isn't UTF-8"),
            (&[], vec![file("empty", b"")], "--set token="),
            (&[], vec![file("long", &[b'a'; BYTES_MAX + 1])], "is too large"),
            (&[], vec![one.clone(), one.clone()], "the setting token is given twice"),
            (&["token=s3cret"], vec![one.clone()], "the setting token is given twice"),
            (&[], vec!["token".into()], "NAME=FILE"),
            (&[], vec!["=token".into()], "NAME=FILE"),
        ] {
            let error = parse_settings(texts, &files).unwrap_err();
            assert!(error.contains(word) && !error.contains("s3cret"), "{error}");
        }
        let half = format!("other={}", "a".repeat(BYTES_MAX / 2));
        let error = parse_settings(&[&half, &half.replace("other", "third")], &[one]).unwrap_err();
        assert!(error.contains("split them"), "{error}");
        // As in earlier releases.
        assert_eq!(parse_settings(&["a=1", "a=2"], &[]).unwrap()["a"], "2");
    }
}
