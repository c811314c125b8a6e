//! End users' logins through both SDKs: OpenID Connect against a real issuer (`tests/oidc`), sessions, and hooks that replace headers.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use raftlet_tests::cluster::Options;
use raftlet_tests::{Cluster, Response, paths, prerequisites, released};
use serde_json::json;

const MODULES: [&str; 2] = ["members", "members-js"];
/// `{"sub":"ann","exp":4102444800}`, signed with HS256 and the secret `s3cret`.
const JWT: &str =
    "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbm4iLCJleHAiOjQxMDI0NDQ4MDB9.0mbOC-nZbzvoWxaGfJREoVIC-DwyVT15KRwIlG2N_iU";

fn start(module: &str, binary: Option<PathBuf>) -> Cluster {
    prerequisites::require(&[prerequisites::NODE]);
    let args = ["--admin-listen=127.0.0.1:0", "--set=JWT_SECRET=s3cret", "--set=PASSWORD_SECRET=pepper"];
    let (module, args) = (Some(paths::guest(module)), args.map(Into::into).into());
    Cluster::start_with(1, Options { module, args, binary, ..Options::default() })
}

#[track_caller]
fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success(), "{command:?}: {text}");
}

#[test]
fn users_log_in_with_a_real_openid_connect_issuer() {
    let (sources, directory) = (Path::new(env!("CARGO_MANIFEST_DIR")).join("oidc"), paths::target().join("oidc"));
    fs::create_dir_all(&directory).expect("the target directory is writable");
    for file in ["package.json", "package-lock.json", "login.test.js"] {
        fs::copy(sources.join(file), directory.join(file)).expect("it can be copied");
    }
    run(Command::new(prerequisites::binary(prerequisites::NODE, "npm"))
        .args(["ci", "--no-audit", "--no-fund", "--prefer-offline"])
        .current_dir(&directory));
    for module in MODULES {
        let cluster = start(module, None);
        let status = cluster.client(1).get("/_/status").expect("a status").json();
        run(Command::new(prerequisites::binary(prerequisites::NODE, "node"))
            .arg("login.test.js")
            .current_dir(&directory)
            .env("RAFTLET", paths::raftlet())
            .env("ADMIN", status["admin_address"].as_str().expect("an admin listener"))
            .env("NODE", cluster.address(1).to_string())
            .env("MODULE", paths::guest(module)));
    }
}

fn send(cluster: &Cluster, line: &str, headers: &[(&str, &str)], body: &str) -> Response {
    let (method, path) = line.split_once(' ').expect("a method and a path");
    cluster.client(1).request(method, path, headers, body.as_bytes()).expect("a response")
}

fn check_sessions(cluster: &Cluster) {
    let password = r#"{"name":"ann","password":"correct horse"}"#;
    let post = |path: &str| {
        let response = send(cluster, &format!("POST {path}"), &[("content-type", "application/json")], password);
        assert!(response.is_success(), "{path}: {response}");
        response
    };
    let bearer = || {
        let response = post("/token");
        assert_eq!(response.header("cache-control"), Some("no-store"));
        format!("Bearer {}", response.json()["access_token"].as_str().expect("a token"))
    };
    post("/signup");
    let (first, second) = (bearer(), bearer());
    let cookie = post("/login").header("set-cookie").and_then(|set| set.split(';').next()).map(str::to_owned);
    let cookie = format!("city=München; {}", cookie.expect("a cookie"));
    let credentials = [("authorization", &*first), ("authorization", &*second), ("cookie", &*cookie)];
    let statuses = |line: &str| credentials.map(|credential| send(cluster, line, &[credential], "").status);
    assert_eq!([statuses("GET /me"), statuses("POST /me")], [[200; 3]; 2]);
    send(cluster, "POST /logout", &credentials[..1], "");
    assert_eq!(statuses("GET /me"), [401, 200, 200]);
    send(cluster, "DELETE /me", &credentials[1..2], "");
    post("/signup");
    assert_eq!(statuses("GET /me"), [401; 3]);
}

fn check_hook(cluster: &Cluster) {
    let token = format!("Bearer {JWT}");
    let headers = [("authorization", &*token), ("x-user", "root"), ("content-type", "text/csv")];
    for (method, body) in [("POST", "a,b"), ("POST", "\0raftlet-headers\nx-user:root\n\n"), ("GET", "")] {
        let line = format!("{method} /api/echo/1");
        let expected = json!({ "user": "ann", "authorization": null, "type": "text/csv", "body": body });
        assert_eq!(send(cluster, &line, &headers, body).json(), expected);
        assert_eq!(send(cluster, &line, &[("authorization", &token[..token.len() - 4])], body).status, 401);
        for path in ["/%61pi/echo/1", "/x/../api/echo/1"] {
            assert_eq!(send(cluster, &format!("{method} {path}"), &[], body).status, 404, "{method} {path}");
        }
    }
}

#[test]
fn a_full_store_does_not_turn_off_the_lockout() {
    for module in MODULES {
        let cluster = start(module, None);
        let post = |path: &str, password: &str, headers: &[(&str, &str)]| {
            let body = json!({ "name": "ann", "password": password, "password_confirmation": password }).to_string();
            send(&cluster, &format!("POST {path}"), &[headers, &[("content-type", "application/json")]].concat(), &body)
        };
        assert_eq!(post("/signup", "Yv5-correct horse", &[]).status, 201);
        let session = format!(
            "Bearer {}",
            post("/token", "Yv5-correct horse", &[]).json()["access_token"].as_str().expect("a token")
        );
        cluster.cli(&["module", "deploy", "--limit", "store_bytes_max=100"]);
        // Replacing a session needs no space, but the right password must not be told from one that can't be counted.
        let [wrong, right] = ["wrong horse", "Yv5-correct horse"]
            .map(|password| post("/token", password, &[("authorization", &session)]));
        assert_eq!((right.status, &right.body), (507, &wrong.body), "{module}");
        assert!(!contains(&cluster.data(1), "Yv5-correct"), "{module} has logged the confirmation");
    }
}

#[test]
fn failed_logins_count_whatever_the_application_responds_or_writes() {
    for module in MODULES {
        let cluster = start(module, None);
        let post = |path: &str, name: &str, password: &str| {
            let body = json!({ "name": name, "password": password }).to_string();
            send(&cluster, &format!("POST {path}"), &[("content-type", "application/json")], &body).status
        };
        // The module stores the URL of each failed login, and sets the header that it names.
        let long = "x".repeat(6_000);
        // Rust's types can't hold an invalid header.
        let invalid = module.ends_with("js").then_some(("dan", "value=a%01b", 500));
        let cases = [("ann", "", 303), ("bob", "header=keep-alive", 500), ("cid", &long, 507)];
        for (name, query, failure) in invalid.into_iter().chain(cases) {
            let path = format!("/audited?{query}");
            assert_eq!(post("/signup", name, "correct horse"), 201);
            if failure == 507 {
                let used = cluster.client(1).get("/_/status").expect("a status").json()["modules"][0]["bytes"].as_u64();
                let limit = format!("store_bytes_max={}", used.expect("a size") + 3_000);
                cluster.cli(&["module", "deploy", "--limit", &limit]);
            }
            // The window may end once in between.
            let failures = (0..21).map(|_| post(&path, name, "wrong horse")).take_while(|status| *status == failure);
            assert!((10..21).contains(&failures.count()), "{module}, {name}");
            assert_eq!(post(&path, name, "correct horse"), 429, "{module}, {name}");
        }
    }
}

#[test]
fn sessions_and_hooks_work_and_keep_credentials_out_of_the_log() {
    for module in MODULES {
        let cluster = start(module, None);
        check_sessions(&cluster);
        check_hook(&cluster);
        // The routes are complete, so the first isn't logged. The second shows that the search finds what is.
        assert_eq!(send(&cluster, "POST /signin", &[], "Zq7-misdirected").status, 404);
        assert_eq!(send(&cluster, "POST /logout", &[], "Xw3-delivered").status, 200);
        let data = cluster.data(1);
        assert!(contains(&data, "Xw3-delivered"), "{module}");
        for secret in ["Zq7-misdirected", &JWT[JWT.len() - 20..]] {
            assert!(!contains(&data, secret), "{module} has logged {secret}");
        }
    }
}

/// Whether a file at or below `path` contains the text.
fn contains(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| contains(&entry.path(), text)),
        Err(_) => fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text)),
    }
}

#[test]
fn sessions_and_hooks_work_on_the_last_release() {
    if !released::can_run() {
        return;
    }
    for module in MODULES {
        let cluster = start(module, Some(released::binary()));
        check_sessions(&cluster);
        check_hook(&cluster);
    }
}

#[test]
fn javascript_module_is_notified_of_each_restore() {
    let cluster = start("members-js", None);
    let file = cluster.directory().join("members.snapshot").display().to_string();
    cluster.cli(&["snapshot", "save", &file, "--at=/"]);
    let floor = || send(&cluster, "GET /counter-floor", &[], "").json().as_u64().expect("a number");
    for _ in 0..2 {
        let before = floor();
        cluster.cli(&["module", "restore", &file]);
        assert!((before + 1..1 << 53).contains(&floor()));
    }
}
