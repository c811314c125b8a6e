//! Keeps the manual's reference pages in step with the code. Run these tests with `BLESS=1` to update the generated parts.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use raftlet_admin::{Operation, routes};
use raftlet_contract::problems::ProblemType;
use raftlet_program::{Access, Caller};
use serde_json::Value;

use crate::endpoints::openapi;

const ROOT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Checks that the page ends with `generated`, after a marker line that names the source.
fn check_page(name: &str, source: &str, generated: &str) {
    let path = format!("{ROOT}/docs/reference/{name}");
    let page = fs::read_to_string(&path).unwrap();
    let marker = format!("<!-- The rest of this page is generated from {source}. -->\n");
    let (written, _) = page.split_once(&marker).unwrap_or_else(|| panic!("{name} lacks the line {marker}"));
    let expected = format!("{written}{marker}{generated}");
    if std::env::var_os("BLESS").is_some() {
        fs::write(&path, expected).unwrap();
    } else {
        assert!(page == expected, "docs/reference/{name} differs from {source}; run this test with BLESS=1");
    }
}

/// A paragraph, preceded by an empty line and wrapped at 120 columns.
fn paragraph(text: &str) -> String {
    let mut lines = vec![String::new()];
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| !line.is_empty() && line.len() + word.len() < 120) {
            Some(line) => write!(line, " {word}").unwrap(),
            None => lines.push(word.into()),
        }
    }
    lines.join("\n") + "\n"
}

#[test]
fn the_error_reference_lists_every_problem_type() {
    let mut text = String::new();
    for (heading, outcome) in [("Rejected requests", "rejected"), ("Writes with an unknown outcome", "unknown")] {
        writeln!(text, "\n## {heading}").unwrap();
        let mut problems = ProblemType::ALL.to_vec();
        problems.retain(|problem| problem.is_outcome_unknown() == (outcome == "unknown"));
        problems.sort_by_key(|problem| (problem.status(), problem.name()));
        for problem in problems {
            let (name, status, title) = (problem.name(), problem.status(), problem.title());
            // Headings must be unique, and one name is used with two statuses.
            let suffix = if ProblemType::named(name) == Some(problem) { String::new() } else { format!(" ({status})") };
            writeln!(text, "\n### `{name}`{suffix}").unwrap();
            text += &paragraph(&format!("**{status} {title}.** Outcome: `{outcome}`. {}", problem.when()));
            text += &paragraph(&format!("*Action:* {}", problem.remedy()));
        }
    }
    check_page("errors.md", "wit/contract/src/problems.rs", &text);
}

#[test]
fn the_admin_reference_describes_every_route_and_parameter() {
    let endpoints = routes::endpoints();
    let document: Value = serde_json::from_slice(&openapi::document("0", &[], &endpoints)).unwrap();
    let mut text = String::from("\n## Routes\n");
    for (method, target, ..) in endpoints {
        let path = target.split('?').next().unwrap().replace("{*", "{");
        let operation = &document["paths"][&path][method.to_lowercase()];
        writeln!(text, "\n### `{method} {path}`").unwrap();
        let summary = operation["summary"].as_str().unwrap();
        let description = operation["description"].as_str().unwrap_or_default();
        text += &paragraph(format!("{summary}. {description}").trim_end());
        let role = if is_open_to_tenants(method, target) { "cluster or tenant" } else { "cluster" };
        text += &paragraph(&format!("Required role: {role} operator."));
        let parameters = operation["parameters"].as_array().unwrap();
        if !parameters.is_empty() {
            text += "\n| Parameter | In | Description |\n|---|---|---|\n";
        }
        for parameter in parameters {
            let [name, place, description] = ["name", "in", "description"].map(|field| {
                parameter[field].as_str().unwrap_or_else(|| panic!("{method} {path}: {parameter} has no {field}"))
            });
            writeln!(text, "| `{name}` | {place} | {description} |").unwrap();
        }
    }
    check_page("admin-api.md", "the admin port's OpenAPI document", &text);
}

fn rust_files(directory: &Path, files: &mut Vec<PathBuf>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        if path.is_dir() && !path.ends_with("tests") {
            rust_files(&path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") && !path.ends_with("tests.rs") {
            files.push(path);
        }
    }
}

/// The `raftlet-*` name that directly follows each occurrence of `before`.
fn names_after<'t>(text: &'t str, before: &'t str) -> impl Iterator<Item = String> + 't {
    let names = text.split(before).skip(1).filter(|rest| rest.starts_with("raftlet-"));
    names.map(|rest| rest.chars().take_while(|c| c.is_ascii_lowercase() || *c == '-').collect())
}

#[test]
fn the_header_reference_lists_exactly_the_headers_in_the_source() {
    let mut files = Vec::new();
    for directory in [
        "host/admin",
        "host/http",
        "host/raft",
        "host/src",
        "host/state",
        "host/program",
        "host/guest",
        "host/node",
        "wit/src",
        "wit/contract",
    ] {
        rust_files(&Path::new(ROOT).join(directory), &mut files);
    }
    // Headers are declared as constants or with `HeaderName::from_static`. The SDK's tables have the same prefix.
    let mut declared = BTreeSet::new();
    for file in files {
        for line in fs::read_to_string(file).unwrap().lines().filter(|line| !line.contains("TABLE")) {
            declared.extend(names_after(line, "&str = \"").chain(names_after(line, "from_static(\"")));
        }
    }
    // Names of crates and programs, and the prefix of an invitation.
    declared.retain(|name| {
        !["raftlet-build", "raftlet-client", "raftlet-contract", "raftlet-machine", "raftlet-invite-"]
            .contains(&name.as_str())
    });
    let page = fs::read_to_string(format!("{ROOT}/docs/reference/headers.md")).unwrap();
    let page = page.replace("-NAME`", "-`").to_lowercase();
    let listed: BTreeSet<String> = names_after(&page, "\n| `").collect();
    let differing: Vec<_> = declared.symmetric_difference(&listed).collect();
    assert!(differing.is_empty(), "only in the source, or only in docs/reference/headers.md: {differing:?}");
}

/// Whether a tenant's operator may use a route of [`endpoints`] on its own module, for the manual.
fn is_open_to_tenants(method: &str, target: &str) -> bool {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let path: Vec<&str> = path.split('/').map(|part| if part.starts_with('{') { "1" } else { part }).collect();
    let query = [("at=&table=&key=", "at=/team&key=a"), ("at=", "at=/team"), ("name=", "name=a")]
        .into_iter()
        .find(|(name, _)| query.starts_with(name));
    let uri = format!("{}?{}", path.join("/"), query.unwrap_or_default().1);
    let (parts, ()) = hyper::Request::builder().method(method).uri(uri).body(()).unwrap().into_parts();
    let tenant = Caller::new("team", Access::Admin, "/team/").unwrap();
    Operation::parse(&parts).unwrap().authorize(&tenant).is_ok()
}

#[test]
fn every_json_response_has_a_schema() {
    let document: Value = serde_json::from_slice(&openapi::document("0", &[], &routes::endpoints())).unwrap();
    for (path, methods) in document["paths"].as_object().unwrap() {
        for content in methods
            .as_object()
            .unwrap()
            .values()
            .flat_map(|method| method["responses"]["200"]["content"].as_object().unwrap().values())
        {
            assert!(content["schema"].as_object().is_some_and(|schema| !schema.is_empty()), "{path}");
        }
    }
    for reference in document.to_string().split("\"#").skip(1) {
        assert!(document.pointer(reference.split('"').next().unwrap()).is_some(), "{reference:.60}");
    }
}
