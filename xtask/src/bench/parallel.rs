//! The table of handlers: what one node does with one module, and with two.

use std::fmt::Write;
use std::time::Duration;

use anyhow::Result;

use super::cluster::{self, Cluster, ONE_NODE};
use super::report::{median, median_and_range};
use super::{Suite, http};

const CLIENTS_PER_MODULE: usize = 32;
const MODULES: [&str; 2] = ["/a", "/b"];
/// Name, module, path and body.
const LOADS: [[&str; 4]; 4] = [
    ["Rust, a million multiplications", "hostile", "/compute/1000000", ""],
    ["Rust with axum, storing nothing", "members", "/logout", ""],
    ["JavaScript with Hono, storing nothing", "members-js", "/logout", ""],
    ["JavaScript with Hono, storing a record", "todo-js", "/lists/a", r#"{"text":"a"}"#],
];

pub fn run(suite: &Suite<'_>) -> Result<String> {
    let duration = Duration::from_secs(if suite.is_quick() { 1 } else { 3 });
    let mut table = "| Handler | One module, per second | Two modules | Speed-up |\n|---|---|---|---|\n".to_owned();
    for [name, module, path, body] in LOADS {
        let (cluster, module) = (Cluster::start(&suite.raftlet, ONE_NODE)?, cluster::module_file(module)?);
        MODULES.into_iter().try_for_each(|at| cluster.deploy(suite.sh, &module, at))?;
        let [one, two] = suite.interleave(|last| {
            let request =
                |client: usize| http::request("POST", &format!("{}{path}", MODULES[client % (last + 1)]), body);
            Ok(http::load(cluster.leader()?, CLIENTS_PER_MODULE * (last + 1), duration, request)?.per_second)
        })?;
        let ratio = median(&two, |rate| *rate) / median(&one, |rate| *rate);
        writeln!(table, "| {name} | {} | {} | {ratio:.2}× |", median_and_range(&one, ""), median_and_range(&two, ""))?;
    }
    Ok(table)
}
