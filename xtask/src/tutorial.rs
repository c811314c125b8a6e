//! Follows the tutorials in `docs/start` as a reader would. The language of a code block decides what happens to it:
//!
//! | language | action |
//! |---|---|
//! | `sh` | Runs the commands. `raftlet dev` and `cargo run` keep running until the tutorial ends |
//! | `text` | Compares it with the output of the previous commands |
//! | `rust`, `js`, `html`, `sql`, `diff` | Writes it into the project |
//! | `console` | Nothing. These steps need a release build, and other tests cover their commands |

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use xshell::Shell;

use crate::toolchain::Toolchain;

struct Tutorial {
    page: &'static str,
    /// The example whose code the reader must end up with.
    example: Option<&'static str>,
    /// Does what the page describes only in prose, while the service is still running.
    last_step: fn(&Reader, &Shell) -> Result<()>,
}

const TUTORIALS: [Tutorial; 4] = [
    Tutorial { page: "docs/start/tutorial-rust.md", example: Some("examples/seats"), last_step: Reader::edit },
    Tutorial { page: "docs/start/tutorial-logins.md", example: Some("examples/tickets"), last_step: |_, sh| buy(sh) },
    Tutorial { page: "docs/start/tutorial-sql.md", example: Some("examples/library"), last_step: |_, _| Ok(()) },
    // Reloading works as it does for Rust, and would compile the JavaScript engine a second time.
    Tutorial { page: "docs/start/tutorial-javascript.md", example: None, last_step: |_, _| Ok(()) },
];
/// The port that the tutorials print, or another one if somebody's cluster has that. A node also takes the ports 1,000 below and above.
static PORT: LazyLock<u16> = LazyLock::new(|| {
    let is_free = |base: &u16| {
        [base - 1_000, *base, base + 1_000].iter().all(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok())
    };
    (8080..8999).step_by(20).find(is_free).unwrap_or(8080)
});
const TIMEOUT: Duration = Duration::from_secs(1_800);

/// `binaries` is the directory that contains `raftlet`.
pub fn run(sh: &Shell, binaries: &Path) -> Result<()> {
    let toolchain = Toolchain::get(sh, None)?;
    TUTORIALS.iter().try_for_each(|tutorial| follow(sh, binaries, &toolchain, tutorial).context(tutorial.page))
}

fn with_port(text: &str) -> String {
    text.replace(":8080", &format!(":{}", *PORT))
}

fn follow(sh: &Shell, binaries: &Path, toolchain: &Toolchain, tutorial: &Tutorial) -> Result<()> {
    let text = with_port(&sh.read_file(tutorial.page)?);
    let work = sh.current_dir().join("target/tutorial");
    sh.remove_path(&work)?;
    sh.create_dir(&work)?;
    let path = std::env::var_os("PATH").unwrap_or_default();
    let path = std::env::join_paths([binaries.to_path_buf()].into_iter().chain(std::env::split_paths(&path)))?;
    let target = sh.current_dir().join("target/tutorial-build").into();
    let mut environment = vec![("PATH", path), ("CARGO_TARGET_DIR", target)];
    let npm = [("npm_config_audit", "false"), ("npm_config_fund", "false"), ("npm_config_prefer_offline", "true")];
    environment.extend(npm.map(|(name, value)| (name, value.into())));
    let mut reader = Reader {
        dir: work,
        output: String::new(),
        environment,
        wasm_environment: toolchain.environment(),
        left_running: Vec::new(),
    };
    for (language, block) in blocks(&text) {
        match language {
            "sh" => reader.run(block)?,
            "text" => reader.compare(block)?,
            "rust" => reader.write_rust(sh, block)?,
            "js" => reader.write_js(sh, block)?,
            "sql" => sh.write_file(
                reader.dir.join(block.lines().next().unwrap_or_default().trim_start_matches("-- ")),
                block,
            )?,
            "diff" => reader.patch(sh, block)?,
            "html" => sh.write_file(reader.dir.join("src/page.html"), block)?,
            "console" => {}
            _ => bail!("unsupported code block language {language:?}"),
        }
    }
    (tutorial.last_step)(&reader, sh)?;
    tutorial.example.map_or(Ok(()), |example| compare_with_example(sh, &reader.dir, example))
}

/// Ignores the order of the items, and the tests.
fn compare_with_example(sh: &Shell, project: &Path, example: &str) -> Result<()> {
    let read = |file: &str| -> Result<[String; 2]> {
        Ok([sh.read_file(project.join(file))?, with_port(&sh.read_file(format!("{example}/{file}"))?)])
    };
    let code = |text: &String| -> BTreeSet<String> {
        items(text).into_iter().filter(|item| name(item) != "mod tests").map(str::to_owned).collect()
    };
    let [actual, expected] = read("src/lib.rs")?.each_ref().map(code);
    if let Some(item) = actual.symmetric_difference(&expected).next() {
        bail!("the tutorial and {example} differ in this item:\n{item}");
    }
    if project.join("src/page.html").exists() {
        let [actual, expected] = read("src/page.html")?;
        ensure!(actual == expected, "the tutorial and {example} differ in src/page.html");
    }
    Ok(())
}

/// The state of a reader's terminals.
struct Reader {
    /// The working directory.
    dir: PathBuf,
    environment: Vec<(&'static str, OsString)>,
    /// Additional variables for building modules on a machine where rustup has no WebAssembly target.
    wasm_environment: Vec<(&'static str, OsString)>,
    /// What the last block of commands printed.
    output: String,
    left_running: Vec<Child>,
}

impl Reader {
    fn run(&mut self, commands: &str) -> Result<()> {
        println!("{commands}");
        let mut shell = Command::new("bash");
        shell.args(["-e", "-c"]).current_dir(&self.dir).envs(self.environment.clone()).stdin(Stdio::null());
        let (before, last) = commands.trim().rsplit_once('\n').unwrap_or(("", commands.trim()));
        if last.starts_with("raftlet dev") || last.starts_with("cargo run") {
            // `exec` replaces the shell, so that a signal reaches the command.
            let port =
                if last.starts_with("raftlet") && *PORT != 8080 { format!("--port {}", *PORT) } else { String::new() };
            let server = shell.arg(format!("{before}\nexec {} {port}", last.split(" #").next().unwrap_or(last)));
            let server = if last.starts_with("raftlet") { server.envs(self.wasm_environment.clone()) } else { server };
            return wait_for_node(self.left_running.push_mut(server.spawn()?)).with_context(|| last.to_owned());
        }
        // curl prints no final newline, so separate the outputs.
        let lines: Vec<&str> = commands.lines().collect();
        let script = format!("{}\necho; pwd", lines.join("; echo\n"));
        let result = shell.arg(script).stderr(Stdio::inherit()).output()?;
        let output = String::from_utf8(result.stdout)?;
        ensure!(result.status.success(), "these commands failed:\n{commands}\n{output}");
        let (output, dir) = output.trim_end().rsplit_once('\n').context("pwd printed nothing")?;
        self.dir = dir.into();
        self.output = output.to_owned();
        Ok(())
    }

    /// Checks that `raftlet dev` deploys a saved change and keeps the data.
    fn edit(&self, sh: &Shell) -> Result<()> {
        let file = self.dir.join("src/lib.rs");
        let before = sh.read_file(&file)?;
        let started = Instant::now();
        sh.write_file(&file, before.replace("this seat is taken", "sorry, it is taken"))?;
        let hold = ["-s", "-X", "POST", &with_port("http://localhost:8080/events/concert/seats/1?customer=bob")];
        while !String::from_utf8_lossy(&Command::new("curl").args(hold).output()?.stdout).contains("sorry") {
            ensure!(started.elapsed() < TIMEOUT, "the edited module was not deployed");
            std::thread::sleep(Duration::from_millis(200));
        }
        println!("an edit was live {:.1?} after it was saved", started.elapsed());
        Ok(sh.write_file(&file, before)?)
    }

    fn compare(&self, expected: &str) -> Result<()> {
        let lines = |text: &str| -> Vec<String> {
            text.lines().filter(|line| !line.trim().is_empty()).map(without_times).collect()
        };
        let (actual, expected) = (lines(&self.output), lines(expected));
        ensure!(
            actual == expected,
            "the page shows\n{}\nbut the output is\n{}",
            expected.join("\n"),
            actual.join("\n")
        );
        Ok(())
    }

    /// A block that starts with `//!` replaces the file. Otherwise, each item replaces the one with the same name or is appended.
    fn write_rust(&self, sh: &Shell, block: &str) -> Result<()> {
        let file = self.dir.join("src/lib.rs");
        if block.starts_with("//!") {
            return Ok(sh.write_file(file, block)?);
        }
        let mut text = sh.read_file(&file)?;
        for item in items(block) {
            let is_same = |old: &&str| name(old) == name(item);
            match items(&text).into_iter().find(is_same).map(str::to_owned) {
                Some(old) => text = text.replace(&old, item),
                None => text += &format!("\n{item}\n"),
            }
        }
        Ok(sh.write_file(file, text)?)
    }

    /// A block that starts with `// FILE` replaces that file. Any other block goes above the default export of the service.
    fn write_js(&self, sh: &Shell, block: &str) -> Result<()> {
        const EXPORT: &str = "export default app;";
        match block.lines().next().and_then(|line| line.strip_prefix("// ")) {
            Some(file) => Ok(sh.write_file(self.dir.join(file), block)?),
            None => self.replace(sh, "src/index.js", EXPORT, &format!("{block}\n{EXPORT}")),
        }
    }

    /// Replaces the `-` lines in the TypeScript source with the `+` lines.
    fn patch(&self, sh: &Shell, block: &str) -> Result<()> {
        let side = |sign| block.lines().filter_map(|line| line.strip_prefix(sign)).collect::<Vec<_>>().join("\n");
        self.replace(sh, "src/index.ts", &side('-'), &side('+'))
    }

    fn replace(&self, sh: &Shell, file: &str, old: &str, new: &str) -> Result<()> {
        let text = sh.read_file(self.dir.join(file))?;
        ensure!(text.matches(old).count() == 1, "{file} must contain this exactly once:\n{old}");
        Ok(sh.write_file(self.dir.join(file), text.replace(old, new))?)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        for child in &mut self.left_running {
            if matches!(child.try_wait(), Ok(None)) {
                // SIGTERM lets `raftlet dev` stop its node.
                // SAFETY: the call takes only integers. The child hasn't been reaped, so the ID is still its own.
                unsafe { libc::kill(child.id().cast_signed(), libc::SIGTERM) };
            }
            drop(child.wait());
        }
    }
}

/// Sends the requests that the web page sends for a purchase, and waits for the worker's receipt.
fn buy(sh: &Shell) -> Result<()> {
    let cookies = sh.create_temp_dir()?;
    let request = |path: &str, body: Option<&str>| -> Result<String> {
        let mut curl = Command::new("curl");
        curl.args(["-s", "-H", &with_port("origin: http://localhost:8080"), "-b"])
            .arg(cookies.path().join("jar"))
            .arg("-c");
        curl.arg(cookies.path().join("jar")).arg(format!("http://localhost:{}{path}", *PORT));
        curl.args(body.into_iter().flat_map(|body| ["-H", "content-type: application/json", "-d", body]));
        Ok(String::from_utf8(curl.output()?.stdout)?)
    };
    let customer = r#"{"name":"ann","password":"correct horse"}"#;
    let responses = [("/signup", customer), ("/login", customer), ("/events/concert/seats/7", "")]
        .map(|(path, body)| request(path, Some(body)))
        .into_iter()
        .collect::<Result<Vec<_>>>()?;
    let id = responses[2].split(['"', ':', ',']).find(|part| part.parse::<u64>().is_ok());
    request(&format!("/orders/{}/pay", id.with_context(|| format!("no seat is held: {responses:?}"))?), Some(""))?;
    let started = Instant::now();
    while !request("/orders", None)?.contains("\"receipt\":\"") {
        ensure!(started.elapsed() < TIMEOUT, "no worker has charged the customer: {}", request("/orders", None)?);
        std::thread::sleep(Duration::from_millis(100));
    }
    Ok(())
}

fn wait_for_node(server: &mut Child) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < TIMEOUT {
        if let Some(status) = server.try_wait()? {
            bail!("the command exited before the node was ready: {status}");
        }
        // The module is compiled for minutes, and starting curl ten times a second would take a tenth of a core.
        let mut curl = Command::new("curl");
        curl.args(["-sf", &with_port("localhost:8080/_/ready")]).stdout(Stdio::null());
        if TcpStream::connect(("127.0.0.1", *PORT)).is_ok() && curl.status()?.success() {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    bail!("`raftlet dev` is not ready after {} s", TIMEOUT.as_secs())
}

/// The language and the content of each fenced code block.
fn blocks(text: &str) -> Vec<(&str, &str)> {
    let parts: Vec<&str> = text.split("```").collect();
    parts.chunks(2).filter_map(|pair| pair.get(1)?.split_once('\n')).collect()
}

/// Splits Rust code into items. An item starts at an unindented line after an empty one.
fn items(code: &str) -> Vec<&str> {
    let mut items = Vec::new();
    let mut rest = code.trim();
    while !rest.is_empty() {
        let next = rest.match_indices("\n\n").find(|(at, _)| rest[at + 2..].starts_with(|c: char| !c.is_whitespace()));
        let (item, after) = next.map_or((rest, ""), |(at, _)| rest.split_at(at));
        items.push(item.trim());
        rest = after.trim_start();
    }
    items
}

/// The item's name, from its first line that is code.
fn name(item: &str) -> &str {
    let mut lines = item.lines().filter(|line| !line.starts_with("//") && !line.starts_with("#["));
    let line = lines.next().unwrap_or_default();
    line.split(['(', '{', '=']).next().unwrap_or_default().trim()
}

/// Masks Unix timestamps in milliseconds, which differ in each run.
fn without_times(line: &str) -> String {
    let parts = line.split_inclusive(|c: char| !c.is_ascii_digit());
    parts.map(|part| if part.len() >= 13 && part.as_bytes()[0].is_ascii_digit() { "TIME" } else { part }).collect()
}
