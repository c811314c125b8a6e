//! Builds the manual with mdBook, and checks the site as a reader uses it: navigation, links and search.

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use raftlet_tests::process::run_binary;
use raftlet_tests::{prerequisites, wait};

/// What an engineer would type into the search box, and the page that explains it.
const TOPICS: &[(&str, &str)] = &[
    ("install", "start/installation"),
    ("typescript", "start/tutorial-javascript"),
    ("quorum", "concepts/replication"),
    ("consensus", "concepts/replication"),
    ("deterministic", "concepts/determinism"),
    ("sandbox", "concepts/determinism"),
    ("transaction", "concepts/consistency"),
    ("linearizable", "concepts/consistency"),
    ("isolation level", "concepts/consistency"),
    ("network partition", "concepts/failure-modes"),
    ("split brain", "concepts/failure-modes"),
    ("clock skew", "concepts/failure-modes"),
    ("noisy neighbor", "concepts/multi-tenancy"),
    ("encryption at rest", "concepts/security"),
    ("rqlite", "concepts/comparison"),
    ("sharding", "concepts/faq"),
    ("middleware", "services/handlers"),
    ("pagination", "services/records"),
    ("secondary index", "services/records"),
    ("cron", "services/scheduled-requests"),
    ("outbox", "services/outbound-calls"),
    ("websocket", "services/grpc-websocket"),
    ("authentication", "services/authentication"),
    ("OIDC", "services/authentication"),
    ("random numbers", "services/cryptography"),
    ("secrets", "services/configuration"),
    ("debugging", "services/debugging"),
    ("unit test", "services/testing"),
    ("schema migration", "services/deployment"),
    ("rollback", "services/deployment"),
    ("retry", "services/clients"),
    ("load balancer", "services/clients"),
    ("hardware requirements", "operations/production-checklist"),
    ("firewall", "operations/production-checklist"),
    ("docker", "operations/running"),
    ("add node", "operations/membership"),
    ("authorization", "operations/access-control"),
    ("mTLS", "operations/tls"),
    ("key rotation", "operations/tls"),
    ("quota", "operations/tenants"),
    ("backup", "operations/backup-restore"),
    ("disaster recovery", "operations/disaster-recovery"),
    ("rolling upgrade", "operations/upgrades"),
    ("prometheus", "operations/monitoring"),
    ("election timeout", "operations/tuning"),
    ("configure", "reference/configuration"),
    ("environment variables", "reference/configuration"),
    ("CORS", "reference/http"),
    ("idempotency", "reference/http"),
    ("compare-and-swap", "reference/kv"),
    ("feature level", "reference/releases"),
    ("throughput", "reference/benchmarks"),
];

/// A topic counts as found if its page is among this many results, which is about one screen.
const RESULTS_READ: usize = 5;

/// Runs the site's own search library on its index, and prints the URLs of each query's results as JSON.
const SEARCH: &str = r"
const [library, index, ...queries] = process.argv.slice(1);
const elasticlunr = require(library);
globalThis.window = { search: {} };
require(index);
const { search } = window;
const loaded = elasticlunr.Index.load(search.index);
const urls = (query) => loaded.search(query, search.search_options).map((result) => search.doc_urls[result.ref]);
console.log(JSON.stringify(queries.map(urls)));
";

struct Site {
    dir: PathBuf,
    build_log: String,
    _temporary: tempfile::TempDir,
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("this crate is in the workspace")
}

fn site() -> Site {
    let mdbook = prerequisites::binary(prerequisites::MDBOOK, "mdbook");
    let temporary = tempfile::tempdir().expect("a directory");
    let dir = temporary.path().join("book");
    let args = [OsStr::new("build"), repository().as_os_str(), OsStr::new("--dest-dir"), dir.as_os_str()];
    let built = run_binary(&mdbook, &args, wait::LONG);
    assert!(built.status.success(), "mdbook failed:\n{}", built.stderr);
    Site { dir, build_log: built.stderr, _temporary: temporary }
}

/// All files below `dir` with this extension.
fn files(dir: &Path, extension: &str) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir).expect("the directory is readable") {
        let path = entry.expect("the directory is readable").path();
        if path.is_dir() {
            found.extend(files(&path, extension));
        } else if path.extension().is_some_and(|actual| actual == extension) {
            found.push(path);
        }
    }
    found
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The values of an attribute in a page's tags. Code examples don't match, because their `<` is escaped.
fn attributes<'a>(html: &'a str, name: &str) -> Vec<&'a str> {
    let start = format!(" {name}=\"");
    let tags = html.split('<').filter_map(|rest| Some(rest.split_once('>')?.0));
    tags.filter_map(|tag| Some(tag.split_once(&start)?.1.split_once('"')?.0)).collect()
}

#[test]
fn the_site_builds_without_warnings() {
    let site = site();
    let warnings: Vec<&str> = site.build_log.lines().filter(|line| !line.trim_start().starts_with("INFO")).collect();
    assert!(warnings.is_empty(), "{}", warnings.join("\n"));
}

#[test]
fn every_page_is_in_the_table_of_contents() {
    let docs = repository().join("docs");
    let contents = read(&docs.join("SUMMARY.md"));
    let pages = files(&docs, "md");
    let names = pages.iter().map(|page| page.strip_prefix(&docs).expect("it is in docs/").display().to_string());
    let missing: Vec<String> =
        names.filter(|name| name != "SUMMARY.md" && !contents.contains(&format!("]({name})"))).collect();
    assert!(missing.is_empty(), "add these pages to docs/SUMMARY.md: {missing:?}");
}

/// A link can work in the repository and still break on the site: it may leave `docs/`, or mdBook may derive another anchor.
#[test]
fn links_within_the_site_resolve() {
    let site = site();
    let root = site.dir.canonicalize().expect("the site exists");
    let pages: BTreeMap<PathBuf, String> =
        files(&root, "html").into_iter().map(|page| (page.clone(), read(&page))).collect();
    let ids: BTreeMap<&PathBuf, Vec<&str>> = pages.iter().map(|(page, html)| (page, attributes(html, "id"))).collect();
    let (mut checked, mut broken) = (0, Vec::new());
    for (page, html) in &pages {
        let links = [attributes(html, "href"), attributes(html, "src")].concat();
        for link in links.into_iter().filter(|link| !link.contains("://") && *link != "/") {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let target = if path.is_empty() { page.clone() } else { page.with_file_name(path) };
            let resolves = target.canonicalize().is_ok_and(|target| {
                let has_anchor = anchor.is_empty() || ids.get(&target).is_some_and(|ids| ids.contains(&anchor));
                target.starts_with(&root) && has_anchor
            });
            checked += 1;
            if !resolves {
                broken.push(format!("{}: {link}", page.strip_prefix(&root).expect("it is in the site").display()));
            }
        }
    }
    assert!(checked > pages.len(), "found only {checked} links in {} pages", pages.len());
    assert!(broken.is_empty(), "broken links:\n{}", broken.join("\n"));
}

#[test]
fn search_finds_topics_by_their_usual_names() {
    let node = prerequisites::binary(prerequisites::NODE, "node");
    let site = site();
    let scripts = files(&site.dir, "js");
    // mdBook appends a hash to each file name.
    let script = |name: &str| {
        let is_named = |script: &&PathBuf| {
            script.file_name().is_some_and(|file_name| file_name.to_string_lossy().starts_with(name))
        };
        scripts.iter().find(is_named).unwrap_or_else(|| panic!("the site has no script {name}")).as_os_str()
    };
    let mut args = vec![OsStr::new("--eval"), OsStr::new(SEARCH), script("elasticlunr"), script("searchindex")];
    args.extend(TOPICS.iter().map(|(query, _)| OsStr::new(query)));
    let searched = run_binary(&node, &args, wait::LONG);
    assert!(searched.status.success(), "the search failed:\n{}", searched.stderr);
    let results: Vec<Vec<String>> = serde_json::from_str(&searched.stdout).expect("the script prints JSON");
    assert_eq!(results.len(), TOPICS.len());

    let mut missed = Vec::new();
    for ((query, page), mut urls) in TOPICS.iter().zip(results) {
        urls.truncate(RESULTS_READ);
        if !urls.iter().any(|url| url.starts_with(&format!("{page}.html"))) {
            missed.push(format!("{query:?} should find {page}, but the first results are {urls:?}"));
        }
    }
    assert!(missed.is_empty(), "{}", missed.join("\n"));
}
