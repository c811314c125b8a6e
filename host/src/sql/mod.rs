//! `raftlet sql`: a shell for a module's SQLite database, and its export and import.

mod file;
mod output;
mod statements;

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand, ValueEnum as _};
use raftlet_admin::SqlValue;
use raftlet_http::text::counted;

use self::output::{Format, Rows};
use self::statements::Splitter;
use super::block_on;
use super::hints::partial;
use super::output::{eprint_line, eprint_lines};
use crate::data::Target;

const HELP: &str = "\
.tables          list the tables and views
.schema [TABLE]  show the CREATE statements
.mode FORMAT     print results as table, csv or json
.quit            leave the shell

End each statement with a semicolon. Statements from BEGIN to COMMIT are sent together.";

/// Run SQL on a module's database, or export or import it
///
/// Without SQL, this is a shell that reads statements from standard input. Reads see all acknowledged writes.
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  raftlet sql --at /shop\n  raftlet sql --at /shop --format csv 'select * from orders'\n  raftlet sql --at /shop --write < changes.sql"
)]
pub struct SqlArgs {
    #[command(subcommand)]
    command: Option<Command>,
    /// Statements to run as one transaction. The result of the last one is printed
    #[arg(value_name = "SQL")]
    sql: Option<String>,
    /// Allow statements that write. They go through the Raft log
    #[arg(long)]
    write: bool,
    /// How to print results
    #[arg(long, value_enum, default_value = "table")]
    format: Format,
    #[command(flatten)]
    target: Target,
    /// How many transactions of a script have succeeded.
    #[arg(skip)]
    completed: u64,
}

#[derive(Subcommand, Debug)]
enum Command {
    Export(file::ExportArgs),
    Import(file::ImportArgs),
}

async fn first_row(target: &Target, sql: &str) -> anyhow::Result<Option<Vec<SqlValue>>> {
    Ok(target.call(async |admin, at| admin.sql(at, sql.into(), false).await).await?.rows.into_iter().next())
}

/// Whether the module is known to have SQL tables.
pub async fn has_database(target: &Target) -> bool {
    matches!(first_row(target, "SELECT 1 FROM sqlite_schema LIMIT 1").await, Ok(Some(_)))
}

impl SqlArgs {
    pub fn run(mut self) -> anyhow::Result<()> {
        block_on(async {
            match (self.command.take(), self.sql.take()) {
                (Some(Command::Export(args)), _) => args.run().await,
                (Some(Command::Import(args)), _) => args.run().await,
                (None, Some(sql)) if sql.starts_with('.') => self.dot_command(&sql).await.map(drop),
                (None, Some(sql)) => self.execute(sql).await,
                (None, None) => self.shell().await,
            }
        })
    }

    async fn request(&self, sql: String) -> anyhow::Result<Rows> {
        self.target.call(async |admin, at| admin.sql(at, sql, self.write).await).await.map(Rows)
    }

    async fn execute(&self, sql: String) -> anyhow::Result<()> {
        self.request(sql).await?.print(self.format)
    }

    /// A terminal gets a prompt, and continues after errors. A script stops at its first error.
    async fn shell(&mut self) -> anyhow::Result<()> {
        let is_interactive = io::stdin().is_terminal();
        if is_interactive {
            self.request("SELECT 1".into()).await?;
            let access = if self.write { "writable" } else { "read-only; --write allows writes" };
            eprint_line(format_args!("connected to {} ({access}); enter .help for help", self.target.at));
        }
        let mut splitter = Splitter::default();
        for number in 1.. {
            if is_interactive {
                write!(io::stderr(), "{}", if splitter.is_empty() { "sql> " } else { "...> " })?;
            }
            let mut line = String::new();
            let is_end = io::stdin().read_line(&mut line).context("can't read standard input as UTF-8")? == 0;
            match self.take_line(&mut splitter, line.trim_start_matches('\u{feff}'), is_end).await {
                Ok(true) if !is_end => {}
                Ok(_) => break,
                Err(error) if is_interactive && !is_end => eprint_line(format_args!("error: {error:#}")),
                Err(error) => {
                    let error = error.context(format!("line {}", number - u64::from(is_end)));
                    let done = format_args!("{} before this one succeeded", counted(self.completed, "transaction"));
                    return Err(if self.write && self.completed > 0 { partial(&error, done) } else { error });
                }
            }
        }
        Ok(())
    }

    /// Returns false after `.quit`.
    async fn take_line(&mut self, splitter: &mut Splitter, line: &str, is_end: bool) -> anyhow::Result<bool> {
        if splitter.is_empty() && line.starts_with('.') {
            return self.dot_command(line).await;
        }
        for sql in splitter.push(line).into_iter().chain(is_end.then(|| splitter.finish()).flatten()) {
            self.execute(sql).await?;
            self.completed += 1;
        }
        Ok(true)
    }

    async fn dot_command(&mut self, line: &str) -> anyhow::Result<bool> {
        let schema = "FROM sqlite_schema WHERE sql NOTNULL AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_raftlet_*'";
        match line.trim().trim_end_matches(';').split_whitespace().collect::<Vec<_>>()[..] {
            [".quit" | ".exit"] => return Ok(false),
            [".help"] => eprint_lines(HELP),
            [".mode", name] if let Ok(format) = Format::from_str(name, true) => self.format = format,
            [".tables"] => self
                .request(format!("SELECT name {schema} AND type IN ('table', 'view') ORDER BY 1"))
                .await?
                .print_lines(),
            [".schema"] => self.request(format!("SELECT sql || ';' {schema}")).await?.print_lines(),
            [".schema", table] => {
                let table = table.replace('\'', "''");
                self.request(format!("SELECT sql || ';' {schema} AND tbl_name = '{table}' COLLATE NOCASE"))
                    .await?
                    .print_lines();
            }
            _ => bail!("unknown command {:?}; enter .help for a list", line.trim()),
        }
        Ok(true)
    }
}
