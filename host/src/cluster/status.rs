//! `raftlet cluster status`: gets the membership from one node, then each member's status from the member itself.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{anyhow, bail};
use clap::Args;
use futures_util::future::join_all;
use indicatif::HumanBytes;
use serde_json::{Value, json};

use super::start::DIR;
use crate::admin_client::{self, AccessArgs, AdminArgs};
use crate::config_sources::ValueSources;
use crate::hints::Rejected;
use crate::node_status::status;
use crate::output::{print_line, print_lines, table};
use crate::version::named;
use raftlet_admin::Overview;
use raftlet_admin::{Member, ModuleStatus, Status};
use raftlet_client::Url;
use raftlet_group::built_in_digest;
use raftlet_http::text::one_line;
use raftlet_node::CLOCK_AHEAD_MAX;

const TIMEOUT: Duration = Duration::from_secs(3);
/// Hexadecimal digits of a digest that are shown in the table.
const DIGEST_DIGITS: usize = 12;
/// A node's slowest module is named if it lags by this many entries.
const MODULE_LAG_MIN: u64 = 10;

/// Show the role, health and replication progress of each node
///
/// Exits with status 1 if no node is ready.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet cluster status --url http://127.0.0.1:8081 --json")]
pub struct StatusArgs {
    #[command(flatten)]
    sources: ValueSources,
    /// Client URL of any node [default: a node in --dir]
    #[arg(long, env = "RAFTLET_URL")]
    pub url: Option<Url>,
    /// Admin address (--admin-listen) of any node, as an alternative to --url. The environment variable applies only if
    /// neither --url nor --dir is set
    #[arg(long, env = "RAFTLET_ADMIN", value_name = "HOST:PORT")]
    pub admin: Option<Url>,
    /// Data directory of a cluster or node that is running on this machine
    #[arg(long, env = "RAFTLET_DIR", value_name = "DIR", default_value = DIR)]
    pub dir: PathBuf,
    #[command(flatten)]
    pub access: AccessArgs,
    /// Print the status as a JSON object
    #[arg(long)]
    pub json: bool,
}

/// A member with its own status, or the reason why that is unavailable.
struct MemberStatus {
    member: Member,
    url: Option<Url>,
    response: Result<Status, String>,
}

/// The status of the node that the flags select, and that node's client URL.
async fn first_status(args: &StatusArgs) -> anyhow::Result<(Status, Url)> {
    let url = match (&args.admin, &args.url) {
        (Some(admin), _) => {
            let node = AdminArgs { admin: Some(admin.clone()), dir: args.dir.clone(), access: args.access.clone() };
            let overview = node.call(async |admin| admin.overview().await).await;
            let Overview { status, .. } = overview.map_err(|error| match error.downcast_ref() {
                Some(Rejected { status: 403, .. }) => anyhow!("{error}\npass a node's client URL with --url instead"),
                _ => error,
            })?;
            let url = client_urls(status.node_id, &[&status]).pop().unwrap_or_else(|| admin.clone());
            return Ok((status, url));
        }
        (None, Some(url)) => args.access.to(url)?,
        (None, None) => admin_client::any(&args.dir, args.access.ca.as_deref()).await?,
    };
    Ok((status(&url, TIMEOUT).await?, url))
}

pub async fn run(mut args: StatusArgs) -> anyhow::Result<()> {
    // Scripts that set RAFTLET_ADMIN for other commands select the node of this one with --url or --dir.
    if args.sources.is_from_environment("admin") && (args.url.is_some() || !args.sources.is_default("dir")) {
        args.admin = None;
    }
    let (first, url) = first_status(&args).await?;
    // For a node found through --dir, reuse the credentials from its directory. Otherwise use --token and --ca.
    let with_credentials = |other: Url| match (&args.admin, &args.url) {
        (None, None) => Some(other.with_access(url.access())),
        _ => args.access.to(&other).ok(),
    };
    let queried = query_members(&first, &url, &with_credentials).await;
    if args.json {
        print_line(to_json(&first, &queried));
    } else {
        print_lines(to_table(&first, &queried));
    }
    let is_ready = |queried: &MemberStatus| queried.response.as_ref().is_ok_and(|status| status.unready.is_none());
    if !queried.iter().any(is_ready) {
        bail!("no node is ready to serve requests");
    }
    Ok(())
}

async fn query_members(first: &Status, url: &Url, with_credentials: &impl Fn(Url) -> Option<Url>) -> Vec<MemberStatus> {
    // Prefer the leader's view: it is in contact with every member, while a follower's addresses may be missing or
    // stale.
    let leader = first.members.iter().find(|member| Some(member.id) == first.leader_id && member.id != first.node_id);
    let leader = match leader {
        Some(leader) => Some(query_member(leader, first, client_urls(leader.id, &[first]), with_credentials).await),
        None => None,
    };
    let statuses: Vec<&Status> =
        leader.iter().filter_map(|queried| queried.response.as_ref().ok()).chain([first]).collect();
    let others =
        first.members.iter().filter(|member| leader.as_ref().is_none_or(|leader| leader.member.id != member.id));
    let others = others.map(async |member| {
        if member.id == first.node_id {
            return MemberStatus { member: member.clone(), url: Some(url.clone()), response: Ok(first.clone()) };
        }
        query_member(member, first, client_urls(member.id, &statuses), with_credentials).await
    });
    let mut queried = join_all(others).await;
    queried.extend(leader);
    queried.sort_by_key(|queried| queried.member.id);
    queried
}

/// Gets the member's status from the first of these URLs at which that member responds.
async fn query_member(
    member: &Member,
    first: &Status,
    urls: Vec<Url>,
    with_credentials: &impl Fn(Url) -> Option<Url>,
) -> MemberStatus {
    let member = member.clone();
    let mut queried = MemberStatus { member, url: None, response: Err("its client URL is unknown".into()) };
    for url in urls.into_iter().filter_map(with_credentials) {
        match status(&url, TIMEOUT).await {
            Ok(status) if status.node_id == queried.member.id && status.cluster_id == first.cluster_id => {
                return MemberStatus { url: Some(url), response: Ok(status), ..queried };
            }
            // Another node has taken over that address.
            Ok(_) => {}
            Err(error) => (queried.url, queried.response) = (Some(url), Err(format!("{error:#}"))),
        }
    }
    queried
}

/// The client URLs that a member has announced to the nodes with these statuses. Never guesses one: the request
/// carries the operator's token, and any process could be listening on a guessed port.
fn client_urls(member: u64, statuses: &[&Status]) -> Vec<Url> {
    let known = statuses.iter().flat_map(|status| &status.members).filter(|known| known.id == member);
    let mut urls: Vec<Url> = known.filter_map(|known| known.client_url.as_ref()?.parse().ok()).collect();
    urls.dedup();
    urls
}

/// Shortens `wasmtime-48 settings-6.1 counted` to `wasmtime 48`. `--json` has the full identity.
fn engine_name(identity: &str) -> Option<String> {
    Some(identity.split_whitespace().next()?.replacen('-', " ", 1))
}

fn to_table(first: &Status, queried: &[MemberStatus]) -> String {
    let number = |n: Option<u64>| n.map_or_else(|| "-".into(), |n| n.to_string());
    let short = |digest: &str| digest.chars().take(DIGEST_DIGITS).collect::<String>();
    let newest = queried.iter().filter_map(|queried| queried.response.as_ref().ok()?.last_log_index).max().unwrap_or(0);
    let rows = queried.iter().map(|MemberStatus { member, url, response }| {
        let id = member.id.to_string();
        let url = url.as_ref().map_or_else(|| format!("(peers: {})", member.peer_address), Url::to_string);
        match response {
            Ok(s) => {
                let name = |m: &ModuleStatus| {
                    let at = if m.path == "/" { String::new() } else { format!(" at {}", m.path) };
                    format!("{} {} {}{at}", m.name, m.version, short(&m.digest))
                };
                let modules = s.modules.iter().map(name).collect::<Vec<_>>().join(", ");
                let module = if modules.is_empty() { "-".into() } else { modules };
                let digest = short(&s.state_digest);
                let behind = newest.saturating_sub(s.applied_index.unwrap_or(0)).to_string();
                let disk = format!("{:.0}", HumanBytes(s.disk.used_bytes));
                let health = if s.unready.is_some() { "not ready" } else { "ready" };
                let admin = s.admin_address.clone().unwrap_or_else(|| "-".into());
                [
                    id,
                    url,
                    s.role.to_string(),
                    health.into(),
                    number(s.applied_index),
                    behind,
                    module,
                    digest,
                    disk,
                    named(&s.version, &s.commit),
                    admin,
                ]
            }
            Err(_) => {
                let is_leader = first.leader_id == Some(member.id);
                let role = if is_leader { "unreachable (leader)" } else { "unreachable" };
                let blank = || "-".to_string();
                let version = member.version.clone().unwrap_or_else(blank);
                [id, url, role.into(), blank(), blank(), blank(), blank(), blank(), blank(), version, blank()]
            }
        }
    });
    let header =
        ["node", "URL", "role", "health", "applied", "behind", "modules", "state digest", "disk", "version", "admin"];
    let mut text = table(header, rows);
    for MemberStatus { member, response, .. } in queried {
        match response {
            Ok(Status { unready: Some(unready), .. }) => {
                text.push_str(&format!("\nNode {} isn't ready: {}", member.id, one_line(&unready.reason)));
            }
            Ok(_) => {}
            Err(reason) => text.push_str(&format!("\nNode {} is unreachable: {}", member.id, one_line(reason))),
        }
        let lags = response.iter().flat_map(|status| &status.module_lag);
        if let Some((path, lag)) = lags.max_by_key(|(_, lag)| **lag).filter(|(_, lag)| **lag >= MODULE_LAG_MIN) {
            text.push_str(&format!(
                "\nOn node {}, the module at {} is {lag} entries behind.",
                member.id,
                one_line(path)
            ));
        }
    }
    let ahead = Duration::from_secs(first.clock_ahead_ms / 1_000);
    if ahead > CLOCK_AHEAD_MAX {
        let ahead = humantime::format_duration(ahead);
        text.push_str(&format!(
            "\nThe cluster's clock is {ahead} ahead of node {}'s; nothing expires until real time has caught up.",
            first.node_id
        ));
    }
    let statuses = queried.iter().flat_map(|member| &member.response);
    for node in std::collections::BTreeSet::from_iter(statuses.flat_map(|status| &status.memory.alarm)) {
        text.push_str(&format!("\nNode {node} is low on memory, so writes that add data are rejected."));
    }
    if first.schedule_paused {
        text.push_str(
            "\nThe cluster was restored, so scheduled requests are paused until you run `raftlet schedule resume`.",
        );
    }
    for ModuleStatus { name, path, digest, .. } in &first.modules {
        if built_in_digest(name).is_some_and(|built_in| built_in != *digest) {
            text.push_str(&format!(
                "\nThis binary includes a different version of the module {name} than the one at {path}; deploy it \
                 with `raftlet module deploy {name} --at {path}`."
            ));
        }
    }
    if first.leader_id.is_none() {
        text.push_str(&format!("\nNode {} knows no leader.", first.node_id));
    }
    text + &summary(first, queried)
}

/// The summary lines: feature level, engine versions, and whether an upgrade is possible.
fn summary(first: &Status, queried: &[MemberStatus]) -> String {
    let responses = || queried.iter().filter_map(|queried| queried.response.as_ref().ok());
    // Older releases don't report an engine.
    let mut engines: Vec<String> = responses().filter_map(|status| engine_name(&status.engine)).collect();
    engines.sort_unstable();
    engines.dedup();
    let level = responses().map(|status| status.level).max().unwrap_or(first.level);
    let mut text = format!("\nFeature level {level}, engine {}", engines.join(" and "));
    // Prefer the leader's advice, because it knows the version of every member.
    let upgrade = responses().filter_map(|status| Some((status.role != "leader", status.upgrade.as_ref()?)));
    if let Some((_, upgrade)) = upgrade.min() {
        text.push_str(&format!("\n{upgrade}"));
    }
    text
}

fn to_json(first: &Status, queried: &[MemberStatus]) -> Value {
    let nodes: Vec<Value> = queried
        .iter()
        .map(|MemberStatus { member, url, response }| {
            let url = url.as_ref().map(Url::to_string);
            match response {
                Ok(status) => json!({ "node_id": member.id, "url": url, "status": status }),
                Err(error) => json!({ "node_id": member.id, "url": url, "error": error }),
            }
        })
        .collect();
    json!({ "leader_id": first.leader_id, "term": first.term, "members": first.members, "nodes": nodes })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node_status::tests::status;

    fn queried() -> (Status, Vec<MemberStatus>) {
        let first = status(1, Some(2), 7);
        let query_member = |n: usize, response| {
            let member = first.members[n].clone();
            MemberStatus { url: Some(Url::new("127.0.0.1", 8080 + n as u16)), member, response }
        };
        let nodes = vec![
            query_member(0, Ok(first.clone())),
            query_member(1, Ok(status(2, Some(2), 7))),
            query_member(2, Err("refused".into())),
        ];
        (first, nodes)
    }

    #[test]
    fn the_table_shows_each_member() {
        let (first, queried) = queried();
        let text = to_table(&first, &queried);
        let line = |id: &str| {
            let all: Vec<_> = text.lines().map(|l| l.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
            all.into_iter().find(|l| l.starts_with(id)).unwrap_or_else(|| panic!("no row {id} in\n{text}"))
        };
        assert_eq!(line("1 "), "1 http://127.0.0.1:8080 follower ready 11 1 kv 0.1.0 abababababab cdcdcdcdcdcd 0 B -");
        assert!(line("2 ").contains("http://127.0.0.1:8081 leader ready"));
        assert_eq!(line("3 "), "3 http://127.0.0.1:8082 unreachable - - - - - - - -");
        assert!(text.contains("\nNode 3 is unreachable: refused") && !text.contains("knows no leader"));
        assert!(to_table(&Status { schedule_paused: true, ..first }, &queried).contains("raftlet schedule resume"));
        let leaderless = status(1, None, 7);
        assert!(to_table(&leaderless, &queried).contains("\nNode 1 knows no leader."));
    }

    #[test]
    fn upgrade_advice_comes_from_leader() {
        let (first, mut queried) = queried();
        let mut set_upgrade = |at: usize, engine: &str, upgrade: &str| {
            let status = queried[at].response.as_mut().unwrap();
            (status.engine, status.level, status.upgrade) = (engine.into(), 1, Some(upgrade.into()));
        };
        set_upgrade(0, "wasmtime-49 settings-7.1 counted", "a follower's guess");
        set_upgrade(1, "wasmtime-48 settings-6.1", "wait for node 3");
        let summary = "\nFeature level 1, engine wasmtime 48 and wasmtime 49\nwait for node 3";
        assert!(to_table(&first, &queried).ends_with(summary));
    }

    #[test]
    fn json_output_lists_each_member() {
        let (first, queried) = queried();
        let object = to_json(&first, &queried);
        assert_eq!(object["leader_id"], 2);
        assert_eq!(object["nodes"][1]["status"]["role"], "leader");
        assert_eq!(object["nodes"][2], json!({ "node_id": 3, "url": "http://127.0.0.1:8082", "error": "refused" }));
    }

    #[test]
    fn only_announced_client_urls_are_contacted() {
        let first = status(1, Some(2), 7);
        let urls = |id: u64, statuses: &[&Status]| -> Vec<String> {
            client_urls(id, statuses).iter().map(Url::to_string).collect()
        };
        assert_eq!(urls(3, &[&first]), [""; 0], "a URL must not be derived from the peer address");
        let with_client_url = |url: &str| {
            let mut status = first.clone();
            status.members[2].client_url = Some(url.into());
            status
        };
        let (leader, follower) = (with_client_url("https://db3.example:8443"), with_client_url("http://10.0.0.3:8080"));
        assert_eq!(urls(3, &[&leader, &first]), ["https://db3.example:8443"]);
        assert_eq!(urls(3, &[&leader, &follower]), ["https://db3.example:8443", "http://10.0.0.3:8080"]);
    }
}
