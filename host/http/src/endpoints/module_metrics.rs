//! Completes the metrics response of a module ([`METRICS`]): the host adds its own metrics, also under the names that the module's
//! protocol has for them, so that dashboards and alerts find them. The crate `raftlet-metrics` defines what `/_/metrics` contains.
//!
//! The module's lines and names are parsed before they are used. What is malformed, or has the name of one of the host's metrics, is
//! left out, so a module can neither forge the host's metrics nor hide them.

use std::collections::BTreeSet;

use bytes::Bytes;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use raftlet_contract::METRICS;
use raftlet_metrics::exposition::{Content, Line, family, is_label_name, is_metric_name};
use raftlet_program::CommandReply;
use raftlet_program::Failure;

use crate::problem::Problem;
use crate::requests::reply::{OPENMETRICS, Reply};

/// The prefix of the metrics about a module's gRPC calls.
const CALLS: &str = "grpc_server_";
/// Limits on the module's own metrics, which take many times their size once they are parsed.
const BYTES_MAX: usize = 4 << 20;
const LINES_MAX: usize = 50_000;

pub(crate) fn are_requested(reply: &CommandReply) -> bool {
    let CommandReply::Module(reply) = reply else { return false };
    reply.get().headers.iter().any(|header| header.name == METRICS)
}

/// The host's metrics, to be appended to a module's response.
pub(crate) struct HostMetrics<'a> {
    /// The text of `/_/metrics`.
    pub all: &'a str,
    /// The module's path, and its aliases for the host's metrics.
    pub module: &'a str,
    pub words: &'a [(String, String)],
    /// If false, only the metrics about the module's calls are added.
    pub includes_all: bool,
}

impl HostMetrics<'_> {
    pub(crate) fn to(&self, reply: Reply) -> Result<Reply, Problem> {
        let (mut head, body) = reply.into_parts();
        if body.is_empty() {
            return Ok(Reply::from_parts(head, body));
        }
        if body.len() > BYTES_MAX || memchr::memchr_iter(b'\n', &body).count() > LINES_MAX {
            let reason = format!("its metrics exceed the limit of {LINES_MAX} lines or {BYTES_MAX} bytes");
            return Err(Problem::failed(&Failure::InvalidReply(reason)));
        }
        let text = self.document(&String::from_utf8_lossy(&body));
        head.headers.insert(CONTENT_TYPE, HeaderValue::from_static(OPENMETRICS));
        Ok(Reply::from_parts(head, Bytes::from(text)))
    }

    fn document(&self, module_lines: &str) -> String {
        let host_lines: Vec<Line<'_>> = self.all.lines().filter_map(Line::parse).collect();
        let mut taken: BTreeSet<&str> = host_lines.iter().map(|line| family(line.name)).collect();
        let mut described = BTreeSet::new();
        let is_allowed = |line: &Line<'_>| !taken.contains(family(line.name));
        let module_lines =
            module_lines.lines().filter_map(Line::parse).filter(is_allowed).filter(|line| match line.content {
                Content::Metadata { keyword, .. } => described.insert((keyword, line.name)),
                Content::Sample { .. } => true,
            });
        let module_lines: Vec<Line<'_>> = module_lines.collect();
        taken.extend(module_lines.iter().map(|line| family(line.name)));
        let host_lines: Vec<Line<'_>> = host_lines.into_iter().filter_map(|line| self.filter_line(line)).collect();
        let mut text: String = module_lines.iter().chain(&host_lines).map(Line::to_string).collect();
        for (from, to) in self.words {
            let (name, label) = from.split_once('{').unwrap_or((from, ""));
            let (new_name, new_label) = to.split_once('{').unwrap_or((to, label));
            let is_valid = is_metric_name(new_name) && (label.is_empty() || is_label_name(new_label));
            if is_valid && taken.insert(family(new_name)) {
                text += &renamed(&host_lines, [name, new_name], [label, new_label]).unwrap_or_default();
            }
        }
        text + "# EOF\n"
    }

    /// Filters one of the host's lines for this module. Of the gRPC metrics only its own remain, without the label
    /// `module`.
    fn filter_line<'l>(&self, mut line: Line<'l>) -> Option<Line<'l>> {
        if !line.name.starts_with(CALLS) {
            return self.includes_all.then_some(line);
        }
        if let Content::Sample { labels, .. } = &mut line.content {
            let at = labels.iter().position(|label| *label == ("module", self.module))?;
            labels.remove(at);
        }
        Some(line)
    }
}

/// Copies the lines of one metric under another name. Returns `None` if the label can't be renamed without a conflict.
fn renamed(lines: &[Line<'_>], [name, new_name]: [&str; 2], [label, new_label]: [&str; 2]) -> Option<String> {
    let mut text = String::new();
    for line in lines.iter().filter(|line| line.name == name || family(line.name) == name) {
        let new_name = format!("{new_name}{}", &line.name[name.len()..]);
        let mut line = Line { name: &new_name, content: line.content.clone() };
        if let Content::Sample { labels, .. } = &mut line.content {
            if label != new_label
                && labels.iter().any(|(other, _)| *other == new_label || *other == label && label == "le")
            {
                return None;
            }
            labels.iter_mut().filter(|(other, _)| *other == label).for_each(|(other, _)| *other = new_label);
        }
        // The new name may not end with the unit any more.
        if line.is_consistent() {
            text += &line.to_string();
        }
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn module_gets_own_grpc_metrics_and_node_metric_aliases() {
        let all = "# TYPE raftlet_fsync_seconds histogram\nraftlet_fsync_seconds_count 4\n\
            raftlet_peer_sent_bytes_total{node=\"2\"} 5\n# TYPE grpc_server_started counter\n\
            grpc_server_started_total{module=\"/a\",grpc_method=\"Put\"} 2\n\
            grpc_server_started_total{module=\"/b\",grpc_method=\"Put\"} 3\n\
            grpc_server_handling_seconds_bucket{le=\"1\",module=\"/a\"} 2\n\
            grpc_server_sent_bytes_total{module=\"/a\"} 7\n# EOF\n";
        let words = [
            ("raftlet_fsync_seconds", "wal_fsync"),
            ("raftlet_peer_sent_bytes{node", "network_sent{To"),
            ("grpc_server_sent_bytes", "client_sent"),
            ("timeout", "14 timed out"),
        ];
        let words = words.map(|(host_name, alias)| (host_name.to_owned(), alias.to_owned()));
        let text = |includes_all| {
            let host_metrics = HostMetrics { all, module: "/a", words: &words, includes_all };
            String::from_utf8(host_metrics.to(Reply::new("own 1\n".into())).unwrap().into_body().into()).unwrap()
        };
        let calls = "# TYPE grpc_server_started counter\ngrpc_server_started_total{grpc_method=\"Put\"} 2\n\
            grpc_server_handling_seconds_bucket{le=\"1\"} 2\n\
            grpc_server_sent_bytes_total 7\n";
        assert_eq!(text(false), format!("own 1\n{calls}client_sent_total 7\n# EOF\n"));
        let syncs = |name| format!("# TYPE {name} histogram\n{name}_count 4\n");
        let sent = |name, label| format!("{name}_total{{{label}=\"2\"}} 5\n");
        let all = format!("{}{}{calls}", syncs("raftlet_fsync_seconds"), sent("raftlet_peer_sent_bytes", "node"));
        let renamed = format!("{}{}client_sent_total 7\n", syncs("wal_fsync"), sent("network_sent", "To"));
        assert_eq!(text(true), format!("own 1\n{all}{renamed}# EOF\n"));
    }
}
