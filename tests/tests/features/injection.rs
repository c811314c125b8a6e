//! Injection tests: text from a module or a client is escaped in everything that a node or the CLI generates. The
//! module emits the corpus in `src/hostile.rs`, and each format's real parser checks the result. `external/browser.rs` does the
//! same for the status page.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use raftlet_tests::cluster::Options;
use raftlet_tests::hostile::{self, CORPUS, FORGERY, SCHEDULES, TRAPS};
use raftlet_tests::process::{Finished, run};
use raftlet_tests::{Cluster, prerequisites, wait};
use serde_json::Value;

/// One node with the hostile module at `/hostile`.
struct Node {
    cluster: Cluster,
    module: PathBuf,
}

impl Node {
    fn start() -> Node {
        let mut options = Options::long_timeouts();
        options.args.push("--admin-listen=127.0.0.1:0".into());
        let cluster = Cluster::start_with(1, options);
        let node = Node { module: hostile::module(cluster.directory(), 1), cluster };
        node.run_ok(&["module", "deploy", plain(&node.module), "--at", "/hostile"]);
        node
    }

    /// Runs a CLI command, and checks whatever it prints.
    fn raftlet(&self, command: &[&str]) -> Finished {
        let done = run(&[command, &["--dir", plain(&self.cluster.data(1))]].concat(), wait::LONG);
        assert_plain(&format!("{command:?}"), &[&*done.stdout, &*done.stderr].concat());
        done
    }

    fn run_ok(&self, command: &[&str]) -> String {
        let done = self.raftlet(command);
        assert!(done.status.success(), "{command:?}: {done:?}");
        done.stdout
    }

    fn get(&self, path: &str) -> String {
        let response = self.cluster.client(1).get(path).expect("a response");
        assert_eq!(response.status, 200, "{path}: {response}");
        String::from_utf8(response.body).expect("UTF-8")
    }
}

fn plain(path: &Path) -> &str {
    path.to_str().expect("a plain path")
}

/// No line is forged, and nothing commands a terminal.
#[track_caller]
fn assert_plain(what: &str, text: &str) {
    for line in text.split('\n') {
        let is_unsafe = |c: char| c.is_control() || "\u{2028}\u{2029}\u{202e}".contains(c);
        assert!(!line.contains(is_unsafe) && !line.trim_start().starts_with("1999-"), "{what}: {line:?}");
    }
}

#[track_caller]
fn assert_success(command: &mut Command) -> Output {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
    output
}

/// Calls each function of a client with a `fetch` that only notes the URL, and prints how many requests there were.
const CALL_ALL: &str = r#"
const [file, base] = process.argv.slice(1);
const Client = Object.entries(await import(file)).find(([name]) => name !== 'Refusal')[1];
const requests = [];
globalThis.fetch = async (url) => (requests.push(new URL(url, 'http://own.invalid/').href), new Response(''));
for (const name of Object.getOwnPropertyNames(Client.prototype).filter((name) => !/^(constructor$|follow|subscribe)/.test(name))) {
  for (const text of ['x', '/other.invalid']) {
    const client = new Client({ urls: [base], patience: 0 });
    await client[name](text, text, text).catch((error) => assert.match(error.message, /can't begin with/));
  }
}
assert.equal(globalThis.injected, undefined);
for (const url of requests) assert.ok(url.startsWith(`http://own.invalid${base}/`), url);
console.log(String(requests.length));
"#;

#[test]
fn generated_clients_and_openapi_are_valid_and_inject_no_code() {
    prerequisites::require(&[prerequisites::NODE]);
    let node = Node::start();
    let directory = node.cluster.directory().join("web");
    fs::create_dir(&directory).expect("a directory");
    for file in ["package.json", "package-lock.json", "tsconfig.json"] {
        fs::copy(Path::new(env!("CARGO_MANIFEST_DIR")).join("web").join(file), directory.join(file)).expect("copied");
    }
    let tool = |binary: &str| {
        let mut command = Command::new(if binary == "tsc" || binary == "validate-api" {
            directory.join("node_modules/.bin").join(binary)
        } else {
            binary.into()
        });
        command.current_dir(&directory);
        command
    };
    let served = node.get("/hostile/_/client.js");
    let typed = node.run_ok(&["module", "client", "--at", "/hostile"]);
    for (file, source) in [("served.js", &served), ("typed.ts", &typed)] {
        assert_plain(file, source);
        assert!(!source.contains("</script") && !source.contains("<!--"), "{file}");
        fs::write(directory.join(file), source).expect("written");
    }
    assert_success(tool("npm").args(["ci", "--no-audit", "--no-fund"]));
    assert_success(&mut tool("tsc"));
    for (file, base) in [("./served.js", "/hostile"), ("./served.js", ""), ("./typed.js", "")] {
        let script = format!("import assert from 'node:assert';{CALL_ALL}");
        let called = assert_success(tool("node").args(["--input-type=module", "--eval", &script, file, base]));
        let requests: usize = String::from_utf8_lossy(&called.stdout).trim().parse().expect("a number");
        assert!(requests > 2 * CORPUS.len(), "{file}: {requests}");
    }

    let document = node.get("/_/openapi.json");
    fs::write(directory.join("openapi.json"), &document).expect("written");
    assert_success(tool("validate-api").arg("openapi.json"));
    // What OpenAPI requires, and its schema can't express.
    let document: Value = serde_json::from_str(&document).expect("JSON");
    let mut ids = Vec::new();
    for (path, operations) in document["paths"].as_object().expect("paths") {
        assert!(
            ["/hostile/", "/kv", "/_/"].iter().any(|own| path.starts_with(own)) && !path.contains("/../"),
            "{path}"
        );
        for operation in operations.as_object().expect("operations").values() {
            ids.push(operation["operationId"].as_str().expect("an id"));
            let names = |place: &str| {
                let all = operation["parameters"].as_array().expect("parameters").iter();
                let names = all.filter(|one| one["in"] == place).map(|one| one["name"].as_str().expect("a name"));
                names.collect::<Vec<_>>()
            };
            let in_path: Vec<_> = path.split('{').skip(1).map(|rest| rest.split('}').next().expect("one")).collect();
            assert_eq!(names("path"), in_path, "{path}");
            assert_unique(in_path);
            assert_unique(names("query"));
        }
    }
    assert!(ids.len() > CORPUS.len() && ids.iter().all(|id| id.bytes().all(|c| c.is_ascii_alphanumeric())), "{ids:?}");
    assert_unique(ids);
}

#[track_caller]
fn assert_unique(mut names: Vec<&str>) {
    names.sort_unstable();
    assert_eq!(names.windows(2).find(|pair| pair[0] == pair[1]), None);
}

#[test]
fn metrics_are_valid_and_modules_cannot_forge_host_metrics() {
    prerequisites::require(&[prerequisites::CURL, prerequisites::PROMETHEUS]);
    let node = Node::start();
    // On this module's route, clients choose the labels of gRPC calls.
    for method in ["a\"b\\", "a\",module=\"", "é\u{9b}"] {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--noproxy", "*", "--http2-prior-knowledge", "--data", ""]);
        curl.args(["--header", "content-type: application/grpc", "--request-target", &format!("/hostile/s/{method}")]);
        assert_success(curl.arg(format!("http://{}", node.cluster.address(1))));
    }
    for path in ["/_/metrics", "/hostile/metrics"] {
        let text = node.get(path);
        let file = node.cluster.directory().join("metrics.txt");
        fs::write(&file, &text).expect("written");
        let mut promtool = Command::new("promtool");
        let checked = promtool.args(["check", "metrics"]).stdin(fs::File::open(file).expect("a file")).output();
        let checked = checked.expect("promtool starts");
        // 3: it can be parsed, and promtool has advice on style.
        assert!(matches!(checked.status.code(), Some(0 | 3)), "{path}: {checked:?}");
        assert_eq!(text.find("\n# EOF\n"), Some(text.len() - "\n# EOF\n".len()), "{path}");
        let samples: Vec<&str> = text.lines().filter(|line| !line.starts_with('#')).collect();
        assert_eq!(
            samples.iter().filter(|line| line.starts_with("raftlet_ready")).collect::<Vec<_>>(),
            [&"raftlet_ready 1"]
        );
        assert!(text.contains(r#"grpc_method="a\"b\\""#), "{text}");
        if path == "/hostile/metrics" {
            assert!(samples.contains(&"own_metric 1") && text.contains("\n# TYPE term_aB gauge\n"), "{text}");
        }
    }
}

#[test]
fn logs_responses_and_the_cli_have_no_forged_lines() {
    let node = Node::start();
    node.run_ok(&["module", "deploy", "kv", "--at", "/victim"]);
    let mut client = node.cluster.client(1);
    let target = "/hostile/\u{9b}2J\u{2028}\u{202e}";
    for (bytes, status) in [(0, 500), (TRAPS, 500), (SCHEDULES, 200)] {
        assert_eq!(client.put(target, &vec![0; bytes]).expect("a response").status, status);
    }
    let failed = wait::until("the scheduled request fails", wait::LONG, || {
        let schedule: Value = serde_json::from_str(&node.run_ok(&["schedule", "list", "--json"])).expect("JSON");
        schedule["modules"].as_array()?.iter().find_map(|module| module["failed"].get(0).cloned())
    });
    assert_eq!((&failed["name"], &failed["error"]), (&FORGERY.into(), &format!("500 {FORGERY}").into()));

    let modules: Vec<Value> = serde_json::from_str(&node.run_ok(&["module", "list", "--json"])).expect("JSON");
    assert!(modules.iter().any(|module| module["name"] == CORPUS.concat()), "JSON output is exact");
    let (same, next) = (plain(&node.module), hostile::module(node.cluster.directory(), 2));
    let id = failed["id"].as_str().expect("an id");
    for command in [
        &["module", "list"][..],
        &["schedule", "list"],
        &["cluster", "status"],
        &["module", "deploy", same, "--at", "/hostile"],
        &["module", "deploy", same, "--at", "/hostile", "--dry-run"],
        &["schedule", "drop", id, "--at", "/hostile"],
    ] {
        assert!(node.run_ok(command).contains("forged"), "{command:?}");
    }
    for more in [&[][..], &["--dry-run"]] {
        let rejected = node.raftlet(&[&["module", "deploy", plain(&next), "--at", "/hostile"], more].concat());
        assert!(rejected.stderr.contains("forged") && rejected.stderr.lines().count() == 1, "{rejected:?}");
    }
    assert_plain("module check", &run(&["module", "check", same], wait::LONG).stdout);

    // The host quotes a client's text in problem documents.
    for text in ["\"}", "\\", "é\u{9b}"] {
        let problem = client.get(&format!("/_/{text}")).expect("a response");
        assert_eq!((problem.status, problem.header("content-type")), (404, Some("application/problem+json")));
        assert!(problem.json()["detail"].as_str().expect("a detail").starts_with(&format!("/_/{text} ")));
    }

    let status = client.get("/_/status").expect("a response").json();
    let logs_of = |path: &str| {
        let token = node.run_ok(&["token", "create", "--name", &path[1..], "--role", "admin", "--path", path]);
        let admin = status["admin_address"].as_str().expect("an address");
        node.run_ok(&["module", "logs", "--admin", admin, "--token", token.trim()])
    };
    assert_eq!(logs_of("/victim"), "");
    let own = logs_of("/hostile");
    assert!(own.contains("the scheduled request") && own.contains("unreachable executed"), "{own}");
    for line in node.run_ok(&["module", "logs"]).lines() {
        let origin = line.split_whitespace().nth(2).expect("a time, a level and an origin");
        assert!(origin.starts_with("module{at=\"/hostile\"}") || origin.ends_with("describe:"), "{line}");
    }
    node.cluster.wait_for_log(1, 0, "the scheduled request");
    assert_plain("the node's log", &node.cluster.log(1));
}
