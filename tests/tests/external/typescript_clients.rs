//! TypeScript clients: the one that `raftlet module client` generates, and one that third-party tools generate from
//! `/_/openapi.json`. The programs that use them are in `tests/web`.

use std::fs;
use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use raftlet_tests::cluster::Options;
use raftlet_tests::{Cluster, paths, prerequisites};

/// A copy of `tests/web` with its packages.
fn directory() -> PathBuf {
    prerequisites::require(&[prerequisites::NODE, prerequisites::CURL]);
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("web");
    let directory = paths::target().join("web");
    fs::create_dir_all(&directory).expect("a directory");
    for file in fs::read_dir(&sources).expect("it is there").map(|file| file.expect("a file")) {
        if file.path().is_file() {
            fs::copy(file.path(), directory.join(file.file_name())).expect("it can be copied");
        }
    }
    run(Command::new("npm").args(["ci", "--no-audit", "--no-fund"]).current_dir(&directory));
    directory
}

fn run(command: &mut Command) -> String {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    text
}

#[test]
fn clients_generated_from_a_modules_routes_work() {
    let directory = directory();
    let tool = |name: &str| {
        let mut command = Command::new(directory.join("node_modules/.bin").join(name));
        command.current_dir(&directory);
        command
    };
    let mut cluster = Cluster::start_with(3, Options { module: Some(paths::guest("seats")), ..Options::default() });
    let urls: Vec<String> = cluster.addresses().iter().map(|address| format!("http://{address}")).collect();

    run(Command::new("curl")
        .args(["-fsS", "-o", "openapi.json", &format!("{}/_/openapi.json", urls[0])])
        .current_dir(&directory));
    run(tool("validate-api").arg("openapi.json"));
    run(tool("openapi-typescript").args(["openapi.json", "--output", "api.d.ts"]));
    // The others are only compiled: what a file needs follows from its module's routes.
    for name in ["seats", "chat", "kv"] {
        let source = run(Command::new(paths::raftlet()).args(["module", "client"]).arg(paths::guest(name)));
        fs::write(directory.join(name).with_extension("ts"), source).expect("it can be written");
    }
    run(&mut tool("tsc"));

    let mut client = Command::new("node")
        .arg("own.js")
        .args(&urls)
        .current_dir(&directory)
        .stdout(Stdio::piped())
        .spawn()
        .expect("node starts");
    let mut lines = BufReader::new(client.stdout.take().expect("it is piped")).lines().map_while(Result::ok);
    assert_eq!(lines.next().as_deref(), Some("begun"));
    // The first that it asks.
    let first = cluster.ids().next().expect("there are three");
    cluster.kill(first);
    assert_eq!(lines.next().as_deref(), Some("done"));
    assert!(client.wait().expect("it is our child").success());
    let output = run(Command::new("node").arg("generated.js").arg(&urls[1]).current_dir(&directory));
    assert_eq!(output.trim(), r#"[true,{"free":0,"held":0,"confirmed":20},404]"#);
}
