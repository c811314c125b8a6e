//! `raftlet schedule`: lists and manages the scheduled requests of modules.

use clap::{Args, Subcommand};
use hyper::{HeaderMap, Method};
use serde_json::Value;

use super::admin_client::AdminArgs;
use super::block_on;
use super::hints::Name;
use super::output::{eprint_line, print_line, print_lines, table, time};

#[derive(Subcommand, Debug)]
pub enum ScheduleCommand {
    /// List the upcoming and the failed scheduled requests of all modules
    List(ListArgs),
    /// Retry a failed scheduled request
    #[command(after_help = "Example:\n  raftlet schedule run 17 --at /shop")]
    Run(ItemArgs),
    /// Delete a failed scheduled request
    #[command(after_help = "Example:\n  raftlet schedule drop 17 --at /shop")]
    Drop(ItemArgs),
    Resume(ResumeArgs),
}

#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet schedule list")]
pub struct ListArgs {
    /// Print the scheduled requests as a JSON object
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    pub node: AdminArgs,
}

#[derive(Args, Debug)]
pub struct ItemArgs {
    /// ID of the failed request, as shown by `raftlet schedule list`
    pub id: String,
    /// Path of the module
    #[arg(long, value_name = "PATH", default_value = "/")]
    pub at: String,
    #[command(flatten)]
    pub node: AdminArgs,
}

/// Resume scheduled requests in a restored cluster
///
/// They are paused after a restore, so that a copy of a cluster doesn't repeat the work of the original.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet schedule resume")]
pub struct ResumeArgs {
    #[command(flatten)]
    pub node: AdminArgs,
}

impl ScheduleCommand {
    pub fn run(self) -> anyhow::Result<()> {
        match self {
            ScheduleCommand::List(ListArgs { json, node }) => {
                let schedule = block_on(node.request(Method::GET, "/_/schedule", HeaderMap::new(), Vec::new()))?;
                if json {
                    print_line(schedule)
                } else {
                    show(&schedule)
                }
                Ok(())
            }
            ScheduleCommand::Run(item) => item.change(Method::POST),
            ScheduleCommand::Drop(item) => item.change(Method::DELETE),
            ScheduleCommand::Resume(ResumeArgs { node }) => {
                let response =
                    block_on(node.request(Method::POST, "/_/schedule/resume", HeaderMap::new(), Vec::new()))?;
                print_change(&response);
                Ok(())
            }
        }
    }
}

impl ItemArgs {
    fn change(&self, method: Method) -> anyhow::Result<()> {
        let ItemArgs { id, at, node } = self;
        let target = format!("/_/schedule/{id}?at={at}");
        print_change(&block_on(node.request_with_hints(Name::FailedRequest { at, id }, method, &target))?);
        Ok(())
    }
}

fn print_change(response: &Value) {
    print_line(response["change"].as_str().unwrap_or("done"));
}

fn show(schedule: &Value) {
    if schedule["paused"] == true {
        eprint_line(
            "note: this cluster was restored, so scheduled requests are paused until you run `raftlet schedule resume`",
        );
    }
    let mut rows = Vec::new();
    for module in schedule["modules"].as_array().into_iter().flatten() {
        let text = |item: &Value, name: &str| item[name].as_str().unwrap_or_default().to_owned();
        for item in ["failed", "pending"].iter().flat_map(|state| module[state].as_array().into_iter().flatten()) {
            let when = item["time_ms"].as_u64().map_or_else(String::new, time);
            rows.push([text(module, "path"), text(item, "id"), when, text(item, "name"), text(item, "error")]);
        }
    }
    print_lines(table(["module", "id", "when", "request", "error"], rows));
}
