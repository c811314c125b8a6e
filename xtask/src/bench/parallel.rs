//! `cargo xtask bench --parallel-modules`: how much more two CPU-bound modules do than one, on a single node.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result};
use xshell::Shell;

use super::cluster::{self, Binaries, Cluster};
use super::http;
use super::report::{median, median_and_range};
use super::scenarios::ONE_NODE;

const CLIENTS_PER_MODULE: usize = 32;

pub struct Load {
    name: &'static str,
    module: &'static str,
    path: &'static str,
    body: &'static str,
}

const RUST: Load =
    Load { name: "Rust, a million multiplications", module: "hostile", path: "/compute/1000000", body: "" };
pub const HONO: Load =
    Load { name: "JavaScript, a Hono handler", module: "todo-js", path: "/lists/a", body: r#"{"text":"a"}"# };

pub fn run(sh: &Shell, binaries: &Binaries, rounds: usize, is_quick: bool) -> Result<()> {
    let duration = Duration::from_secs(if is_quick { 1 } else { 4 });
    println!("| Request | Two modules against one | One, requests per second | Two |\n|---|---|---|---|");
    for load in [RUST, HONO] {
        let work_dir = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
        let cluster = Cluster::start(binaries, ONE_NODE, work_dir.path())?.context("Raftlet was not started")?;
        let module = load.file()?;
        ["/a", "/b"].into_iter().try_for_each(|path| cluster.deploy(sh, binaries, &module, path))?;
        let (mut one, mut two) = (Vec::new(), Vec::new());
        for round in 0..rounds {
            let mut runs = [(&["/a"][..], &mut one), (&["/a", "/b"][..], &mut two)];
            runs.rotate_left(round % 2);
            for (modules, rates) in runs {
                rates.push(load.rate(&cluster.urls[0], modules, duration)?);
            }
        }
        let ratio = median(&two, |rate| *rate) / median(&one, |rate| *rate);
        println!("| {} | {ratio:.2}× | {} | {} |", load.name, median_and_range(&one, ""), median_and_range(&two, ""));
    }
    Ok(())
}

impl Load {
    pub fn file(&self) -> Result<PathBuf> {
        cluster::module_file(self.module)
    }

    /// Requests per second, of all these modules together.
    pub fn rate(&self, url: &str, modules: &[&str], duration: Duration) -> Result<f64> {
        let (Load { path, body, .. }, address) = (self, url.trim_start_matches("http://"));
        let request =
            |client: usize| http::request("POST", &format!("{}{path}", modules[client % modules.len()]), body);
        Ok(http::load(address, CLIENTS_PER_MODULE * modules.len(), duration, request)?.per_second)
    }
}
