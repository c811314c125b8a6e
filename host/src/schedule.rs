//! `raftlet schedule`: lists and manages the scheduled requests of modules.

use clap::{Args, Subcommand};
use raftlet_admin::{Schedule, ScheduleChanged, ScheduleRequest, Scheduled};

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
                let schedule = block_on(node.call(async |admin| admin.schedule().await))?;
                if json {
                    print_line(serde_json::json!(schedule))
                } else {
                    show(&schedule)
                }
                Ok(())
            }
            ScheduleCommand::Run(item) => item.change(ScheduleRequest::Run),
            ScheduleCommand::Drop(item) => item.change(ScheduleRequest::Drop),
            ScheduleCommand::Resume(ResumeArgs { node }) => {
                let response = block_on(node.call(async |admin| admin.change_schedule(ScheduleRequest::Resume).await))?;
                print_change(&response);
                Ok(())
            }
        }
    }
}

impl ItemArgs {
    fn change(&self, request: fn(String, String) -> ScheduleRequest) -> anyhow::Result<()> {
        let ItemArgs { id, at, node } = self;
        let request = request(at.clone(), id.clone());
        print_change(&block_on(
            node.call_on(Name::FailedRequest { at, id }, async |admin| admin.change_schedule(request).await),
        )?);
        Ok(())
    }
}

fn print_change(response: &ScheduleChanged) {
    print_line(response.change.as_deref().unwrap_or("done"));
}

fn show(schedule: &Schedule) {
    if schedule.paused {
        eprint_line(
            "note: this cluster was restored, so scheduled requests are paused until you run `raftlet schedule resume`",
        );
    }
    let mut rows = Vec::new();
    for module in &schedule.modules {
        for Scheduled { id, name, time_ms, error } in module.failed.iter().chain(&module.pending).cloned() {
            rows.push([module.path.clone(), id, time(time_ms), name, error.unwrap_or_default()]);
        }
    }
    print_lines(table(["module", "id", "when", "request", "error"], rows));
}
