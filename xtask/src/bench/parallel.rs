//! `cargo xtask bench --parallel-modules`: how much more two CPU-bound modules do than one, on a single node.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use xshell::Shell;

use super::cluster::{Cluster, Programs};
use super::report::{median, median_and_range};
use super::scenarios::ONE;
use crate::guests::OUT_DIR;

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

pub fn run(sh: &Shell, programs: &Programs, rounds: usize, is_quick: bool) -> Result<()> {
    let duration = Duration::from_secs(if is_quick { 1 } else { 4 });
    println!("| Request | Two modules against one | One, requests per second | Two |\n|---|---|---|---|");
    for load in [RUST, HONO] {
        let home = tempfile::Builder::new().prefix("raftlet-bench-").tempdir_in("/var/tmp")?;
        let cluster = Cluster::start(programs, ONE, home.path())?.context("Raftlet was not started")?;
        let module = load.file()?;
        ["/a", "/b"].into_iter().try_for_each(|path| cluster.deploy(sh, programs, &module, path))?;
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
        let file = Path::new(OUT_DIR).join(self.module).with_extension("wasm");
        ensure!(file.exists(), "{} is missing: run `cargo xtask guests` and `cargo xtask javascript`", file.display());
        Ok(file)
    }

    /// Requests per second, of all these modules together.
    pub fn rate(&self, url: &str, modules: &[&str], duration: Duration) -> Result<f64> {
        let (address, started) = (url.trim_start_matches("http://"), Instant::now());
        let requests = thread::scope(|scope| {
            let start = |module| scope.spawn(move || self.send_until(address, module, started + duration));
            let clients: Vec<_> = modules.repeat(CLIENTS_PER_MODULE).into_iter().map(start).collect();
            clients.into_iter().map(|client| client.join().expect("a client doesn't panic")).sum::<Result<u32>>()
        })?;
        Ok(f64::from(requests) / started.elapsed().as_secs_f64())
    }

    /// Sends one request after the other, and counts them. The client is minimal, because it shares the node's cores.
    fn send_until(&self, address: &str, module: &str, end: Instant) -> Result<u32> {
        let Load { path, body, .. } = self;
        let request =
            format!("POST {module}{path} HTTP/1.1\r\nhost: {address}\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        let (mut connection, mut count) = (BufReader::new(TcpStream::connect(address)?), 0);
        while Instant::now() < end {
            connection.get_mut().write_all(request.as_bytes())?;
            let mut head = String::new();
            while !head.ends_with("\r\n\r\n") {
                ensure!(connection.read_line(&mut head)? > 0, "the node closed the connection");
            }
            ensure!(head.starts_with("HTTP/1.1 2"), "{module}{path} failed: {head}");
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).context("no length")?;
            connection.read_exact(&mut vec![0; length.parse()?])?;
            count += 1;
        }
        Ok(count)
    }
}
