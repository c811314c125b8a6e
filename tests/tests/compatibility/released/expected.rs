//! The expected responses of a cluster that a release wrote. A file lists requests, each followed by its response. `?`
//! marks a response that `BLESS=1` will record. Recorded responses never change, because they are the released
//! behaviour. A file has some of these sections:
//!
//! | section | a request | its response |
//! |---|---|---|
//! | `alone` | a node that is started while the others are down | the last entry that it applies, and the digest of its state then |
//! | `queries` | a line for `POST /_/batch` | the line that every node gives back |
//! | `etcd` | `METHOD PATH TOKEN BODY` | status and body; of its header only the revision |
//! | `operators` | `METHOD PATH TOKEN BODY` | status and what lasts of the body |
//! | `clients` | `METHOD PATH TOKEN BODY`; some write | status and body; of the host's own errors only the type |
//! | `stable_part` | as `clients`, but each can be repeated: it is sent again after `cluster upgrade`, and to the rebuilt shops | as there |
//! | `finally` | as `clients`, after all of that: these end sessions and tasks | as there |
//! | `certificates` | `PATH NAME`: a GET over TLS with that client certificate | as there |
//! | `backup` | the command about `backup.snapshot` | what it prints |
//! | `restored` | as `clients`, to a node that was made of the backup | as there |
//! | `module` | as `clients`, to a new cluster that has restored `module.snapshot` at `/moved`, and `database.snapshot` at `/books` | as there |
//!
//! `TOKEN` names a line of the cluster's `.tokens` file, which is a token or a session cookie; `-` is an anonymous caller. `{NAME}` in a
//! path stands for the value of such a line, for example a task's id. With `TOKEN+NAME`, that line is the request's idempotency key, and
//! the response ends with the cookie that it sets.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Map, Value, json};

const UNKNOWN: &str = "?";
const SECTION: &str = "== ";
const SECTIONS: &[&str] = &[
    "alone",
    "queries",
    "etcd",
    "operators",
    "clients",
    "lasting",
    "finally",
    "certificates",
    "backup",
    "restored",
    "module",
];
/// The stable part of a built-in endpoint's response: without the leader, tokens' last use and modules' descriptions.
const STABLE_FIELDS: [(&str, &[&str]); 3] = [
    ("GET /_/modules ", &["path", "name", "version", "schema", "digest", "previous_digest", "limits", "migration"]),
    ("GET /_/nodes ", &["id"]),
    ("GET /_/tokens ", &["name", "path", "role", "groups", "prefix", "certificate_name", "created_ms"]),
];

pub struct Expected {
    path: PathBuf,
    lines: Vec<String>,
    mismatches: Vec<String>,
}

impl Expected {
    pub fn read(cluster: &Path) -> Expected {
        let path = cluster.with_added_extension("txt");
        let text = fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        let lines: Vec<String> = text.lines().map(str::to_owned).collect();
        let unknown = lines.iter().filter_map(|line| line.strip_prefix(SECTION)).find(|name| !SECTIONS.contains(name));
        assert!(unknown.is_none(), "{}: no test asks what is in the section {unknown:?}", path.display());
        Expected { path, lines, mismatches: Vec::new() }
    }

    /// The requests of a section, each with the line number of its response. None if the file has no such section.
    pub fn requests(&self, section: &str) -> Vec<(usize, String)> {
        let is_title = |line: &String| line.strip_prefix(SECTION) == Some(section);
        let Some(title) = self.lines.iter().position(is_title) else { return Vec::new() };
        let lines = self.lines[title + 1..].iter().take_while(|line| !line.starts_with(SECTION));
        let requests = lines.step_by(2).enumerate();
        requests.map(|(number, request)| (title + 2 + 2 * number, request.clone())).collect()
    }

    /// Checks the response that `source` returned to the request above that line.
    pub fn check(&mut self, line: usize, source: &str, response: &str) {
        self.check_with(is_same, line, source, response);
    }

    /// The same after a module was rebuilt: a later SDK may reword its errors and add members to its JSON.
    pub fn check_rebuilt(&mut self, line: usize, source: &str, response: &str) {
        let is_compatible = |_: &str, expected: &str, found: &str| {
            let (expected, found) = (status_and_body(expected), status_and_body(found));
            expected.0 == found.0 && (expected.0.starts_with('4') || includes(&found.1, &expected.1))
        };
        self.check_with(is_compatible, line, source, response);
    }

    fn check_with(&mut self, is_same: fn(&str, &str, &str) -> bool, line: usize, source: &str, response: &str) {
        let request = &self.lines[line - 1];
        let expected = &self.lines[line];
        if expected == UNKNOWN && std::env::var_os("BLESS").is_some() {
            self.lines[line] = stable_part(request, response);
        } else if !is_same(request, expected, response) {
            self.mismatches.push(format!("{source}: {request}\nexpected {expected}\nfound    {response}"));
        }
    }

    /// # Panics
    /// If a response was wrong.
    #[track_caller]
    pub fn finish(self) {
        assert!(
            self.mismatches.is_empty(),
            "{} answers are wrong:\n{}",
            self.mismatches.len(),
            self.mismatches.join("\n\n")
        );
        if std::env::var_os("BLESS").is_some() {
            fs::write(self.path, self.lines.join("\n") + "\n").expect("the file can be written");
        }
    }
}

/// Later versions may add to built-in endpoints, and change all of an error but its type. Modules' responses must be
/// equal.
fn is_same(request: &str, expected: &str, found: &str) -> bool {
    if request.contains(" /") && !request.contains(" /_/") && !is_problem(found) {
        return expected == found;
    }
    let (expected, found) = (status_and_body(expected), status_and_body(found));
    expected.0 == found.0 && includes(&found.1, &expected.1)
}

fn is_problem(response: &str) -> bool {
    response.contains("\"type\":\"/_/problems/")
}

/// The status, and the rest as JSON.
fn status_and_body(response: &str) -> (&str, Value) {
    let (status, rest) =
        response.split_once(' ').filter(|(status, _)| status.parse::<u16>().is_ok()).unwrap_or(("", response));
    (status, serde_json::from_str(rest).unwrap_or_else(|_| rest.into()))
}

fn includes(found: &Value, expected: &Value) -> bool {
    match (found, expected) {
        (Value::Object(found), Value::Object(expected)) => {
            expected.iter().all(|(name, expected)| includes(found.get(name).unwrap_or(&Value::Null), expected))
        }
        (Value::Array(found), Value::Array(expected)) => {
            found.len() == expected.len()
                && found.iter().zip(expected).all(|(found, expected)| includes(found, expected))
        }
        _ => found == expected,
    }
}

/// A response of etcd's API as it is stored in the file, without the leader, the term and auth tokens.
pub fn without_header(response: &str) -> String {
    let (status, mut body) = status_and_body(response);
    if let Some(header) = body.get_mut("header") {
        *header = json!({ "revision": header["revision"] });
    }
    if let Some(token) = body.get_mut("token") {
        *token = token.as_str().is_some_and(|token| !token.is_empty()).into();
    }
    format!("{status} {body}")
}

/// The recorded part of a response.
fn stable_part(request: &str, response: &str) -> String {
    let (status, mut body) = status_and_body(response);
    let keep = |value: &mut Value, names: &[&str]| {
        let Value::Object(members) = value else { return };
        *members =
            std::mem::take(members).into_iter().filter(|(name, _)| names.contains(&&**name)).collect::<Map<_, _>>();
    };
    if is_problem(response) {
        keep(&mut body, &["type"]);
    } else if let Some((_, names)) = STABLE_FIELDS.iter().find(|(page, _)| request.starts_with(page)) {
        body.as_array_mut().into_iter().flatten().for_each(|one| keep(one, names));
    } else if request.starts_with("GET /_/schedule ") {
        // etcd's periodic compaction is overdue when the data is opened later, so it runs and gets a new id and time.
        let modules = body["modules"].as_array_mut().into_iter().flatten();
        let pending = modules.filter_map(|module| module["pending"].as_array_mut()).flatten();
        pending.filter(|request| request["name"] == "POST /retain").for_each(|request| keep(request, &["name"]));
    } else {
        return response.to_owned();
    }
    format!("{status} {body}")
}
