//! `cargo xtask bindings`: generates the SDK's bindings from the WIT contract. They are checked in, because the
//! wit-bindgen macro would take nearly half of a new module's build time.

use anyhow::Result;
use xshell::{Shell, cmd};

const CONTRACT: &str = "wit/wit/machine.wit";
const BINDINGS: &str = "wit/src/guest/bindings.rs";
/// The version of `wit-bindgen` in `Cargo.lock`.
const VERSION: &str = "0.61.1";
const OPTIONS: [&str; 10] = [
    "--world",
    "state-machine",
    "--format",
    "--pub-export-macro",
    "--export-macro-name",
    "export_component",
    "--default-bindings-module",
    "raftlet_machine::guest::bindings",
    "--runtime-path",
    "::raftlet_machine::wit_bindgen_rt",
];

pub fn build(sh: &Shell) -> Result<()> {
    let tools = sh.current_dir().join("target/tools");
    let cargo = crate::build::cargo_path();
    let install = ["--locked", "--no-default-features", "--features", "rust", "--version", VERSION];
    cmd!(sh, "{cargo} install {install...} --root {tools} wit-bindgen-cli").run()?;
    let made = tools.join("made");
    let program = tools.join("bin/wit-bindgen");
    cmd!(sh, "{program} rust {CONTRACT} {OPTIONS...} --out-dir {made}").run()?;
    let bindings = sh.read_file(made.join("state_machine.rs"))?;
    Ok(sh.write_file(BINDINGS, format!("{}\n{bindings}", source(&sh.read_file(CONTRACT)?)))?)
}

/// The first line of the bindings, which identifies the contract that they were generated from.
fn source(contract: &str) -> String {
    format!("// {CONTRACT}, BLAKE3 {}", blake3::hash(contract.as_bytes()).to_hex())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_sdk_has_the_bindings_of_this_contract() {
        let root = crate::workspace();
        let read = |file: &str| fs::read_to_string(root.join(file)).unwrap();
        let is_present = read(BINDINGS).starts_with(&source(&read(CONTRACT)));
        assert!(is_present, "{CONTRACT} has changed: run `cargo xtask bindings`");
        let version = format!("name = \"wit-bindgen\"\nversion = \"{VERSION}\"");
        assert!(read("Cargo.lock").contains(&version), "wit-bindgen has another version: change it in {}", file!());
    }
}
