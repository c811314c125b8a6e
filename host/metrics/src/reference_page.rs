//! Generates `docs/reference/metrics.md` from what a node exports. Run the test with `BLESS=1` to update the page.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use crate::exposition::{Content, Line};
use crate::{GrpcMethod, Metrics};

const PAGE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
const MARKER: &str = "<!-- The rest of this page is generated from the descriptions in host/metrics. -->\n";

/// The sections of the page, with the prefixes of their metrics after `raftlet_`. The first match is used.
const SECTIONS: [(&str, &[&str]); 8] = [
    (
        "Health",
        &[
            "ready",
            "is_leader",
            "term",
            "applied_index",
            "quarantined",
            "held",
            "audit",
            "log_lines",
            "schedule_",
            "tls_",
        ],
    ),
    ("Client requests", &["http_", "read", "replays", "replies_", "unread_", "commands_"]),
    ("Write path", &["queue_", "batch", "bulk_", "commit_", "fsync_", "guest_", "apply_"]),
    ("Modules", &["store_", "idempotency_", "module_"]),
    ("Memory and disk", &["memory_", "disk_", "process_"]),
    ("Raft log and snapshots", &["log_", "snapshot"]),
    ("Peers", &["peer_"]),
    ("gRPC", &["grpc_"]),
];

#[derive(Default)]
struct MetricInfo<'t> {
    help: &'t str,
    kind: &'t str,
    labels: Vec<&'t str>,
}

/// The metrics of a node that has at least one sample of each. A labelled metric without samples isn't exported.
fn exported() -> String {
    let metrics = Metrics::new();
    metrics.http.requests("query", 200).inc();
    metrics.peers.bytes(2);
    metrics.peers.round_trip(2, Duration::ZERO);
    let grpc = &metrics.http.grpc;
    let (module, grpc_service, grpc_method) = ("/".into(), "s".into(), "m".into());
    let method = grpc.method(GrpcMethod { module, grpc_service, grpc_method, grpc_type: "unary" });
    method.end("OK", Duration::ZERO);
    grpc.bytes("/");
    let text = metrics.encode([("/", Default::default())].into_iter());
    // `Debug` is the only way to list the contents of a registry.
    let registered = format!("{:?}{:?}", metrics.registry, grpc.registry());
    let names: Vec<&str> = registered.split("name: \"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
    assert!(names.contains(&"term"), "the Debug format of Registry has changed");
    for name in names {
        let is_exported = [" ", "_seconds "].iter().any(|end| text.contains(&format!("_{name}{end}")));
        assert!(is_exported, "{name} has no sample; record one in this function");
    }
    text
}

fn parse(text: &str) -> BTreeMap<&str, MetricInfo<'_>> {
    let mut metrics = BTreeMap::<&str, MetricInfo<'_>>::new();
    // The samples of a metric follow its metadata.
    let mut current = "";
    for Line { name, content } in text.lines().filter_map(Line::parse) {
        if matches!(content, Content::Metadata { .. }) {
            current = name;
        }
        let metric = metrics.entry(current).or_default();
        match content {
            Content::Metadata { keyword: "HELP", text } => metric.help = text,
            Content::Metadata { keyword: "TYPE", text } => metric.kind = text,
            Content::Metadata { .. } => {}
            Content::Sample { labels, .. } => {
                metric.labels = labels.iter().map(|(label, _)| *label).filter(|label| *label != "le").collect();
            }
        }
    }
    metrics
}

#[test]
fn the_reference_describes_every_metric() {
    let text = exported();
    let mut tables = SECTIONS
        .map(|(title, _)| format!("\n## {title}\n\n| Metric | Type | Labels | Description |\n|---|---|---|---|\n"));
    for (name, MetricInfo { help, kind, labels }) in parse(&text) {
        assert!(help.split(' ').count() >= 4, "{name} needs a description that makes sense alone, not {help:?}");
        let short = name.strip_prefix("raftlet_").unwrap_or(name);
        let section = SECTIONS.iter().position(|(_, prefixes)| prefixes.iter().any(|prefix| short.starts_with(prefix)));
        let section = section.unwrap_or_else(|| panic!("add {name} to SECTIONS"));
        let suffix = if kind == "counter" { "_total" } else { "" };
        let labels = labels.iter().map(|label| format!("`{label}`")).collect::<Vec<_>>().join(", ");
        let is_code = |word: &str| word.starts_with("--") || word.starts_with("raftlet_");
        let words = help.trim_end_matches('.').split(' ').map(|w| if is_code(w) { format!("`{w}`") } else { w.into() });
        let help = words.collect::<Vec<String>>().join(" ");
        writeln!(tables[section], "| `{name}{suffix}` | {kind} | {labels} | {help}. |").unwrap();
    }
    let page = std::fs::read_to_string(PAGE).unwrap();
    let (written, _) = page.split_once(MARKER).expect("the page has its marker line");
    let expected = format!("{written}{MARKER}{}", tables.concat());
    if std::env::var_os("BLESS").is_some() {
        std::fs::write(PAGE, expected).unwrap();
    } else {
        assert!(page == expected, "docs/reference/metrics.md is out of date; run this test with BLESS=1");
    }
}

#[test]
fn both_names_count_failed_connections_to_a_peer() {
    let metrics = Metrics::new();
    metrics.peers.unreachable(2);
    let text = metrics.encode(std::iter::empty());
    for name in ["unreachable", "unreached"] {
        assert!(text.contains(&format!("raftlet_peer_{name}_total{{node=\"2\"}} 1\n")), "{name}: {text}");
    }
}
