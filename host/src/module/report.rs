//! Prints the result of a deployment, rollback, restore, removal or dry run.

use anyhow::Context as _;
use indicatif::HumanBytes;
use raftlet_admin::{DryRunReport, ModuleChanged};
use raftlet_admin::{MaintenanceStatus, ModuleStatus};

use crate::output::{counted, eprint_line, print_line};

/// Prints the admin API's response to a module change.
pub fn print_change(response: &ModuleChanged) -> anyhow::Result<()> {
    let module = response.module.as_ref();
    response.warnings.iter().for_each(|warning| eprint_line(format_args!("warning: {warning}")));
    let Some(change) = &response.change else {
        let module = module.context("the response names no module")?;
        print_line(format_args!(
            "{} {} is already active at {}; nothing has changed",
            module.name, module.version, module.path
        ));
        return Ok(());
    };
    print_line(format_args!("{change} (log entry {})", response.index.unwrap_or(0)));
    if let Some(line) = migration(response.keys_migrated.unwrap_or(0), module) {
        print_line(line);
    }
    if let Some(module) = &module {
        let is_new = response.maintenance_started;
        let changes = module.maintenance.iter().filter(|_| is_new).flat_map(|maintenance| &maintenance.changes);
        changes.for_each(|change| print_line(format_args!("  {change}")));
        maintenance(module).iter().for_each(print_line);
    }
    if let Some(ModuleStatus { bytes, limits, .. }) = &module
        && (1..*bytes).contains(&limits.store_bytes_max)
    {
        let (used, quota) = (HumanBytes(*bytes), HumanBytes(limits.store_bytes_max));
        print_line(format_args!(
            "its store ({used}) exceeds store_bytes_max ({quota}), so writes that add data are rejected"
        ));
    }
    if response.limits_retained {
        print_line(match module {
            Some(_) => "it has the limits of the module that was removed at this path, except those given with --limit",
            None => "its limits are retained for the next module at this path",
        });
    }
    let names = |names: &[String]| (!names.is_empty()).then(|| names.join(", "));
    if let Some(names) = names(&response.revoked_tokens) {
        print_line(format_args!("revoked tokens: {names}"));
    }
    if let Some(names) = names(&response.tokens) {
        let which = if module.is_some() { "this module" } else { "the next module at this path" };
        print_line(format_args!(
            "these tokens give access to {which}: {names}; if no other module needs one, revoke it with `raftlet token revoke NAME`"
        ));
    }
    Ok(())
}

/// Describes the module's index maintenance, unless it has ended without warnings.
pub fn maintenance(module: &ModuleStatus) -> Vec<String> {
    let Some(MaintenanceStatus { done, steps, failed, changes, warnings }) = &module.maintenance else {
        return Vec::new();
    };
    let subject = format!("index maintenance at {}", module.path);
    let state = match failed {
        Some(reason) => Some(format!("{subject} has stopped: {reason}; fix the cause and deploy the module again")),
        None if *done => None,
        None => {
            let stage = if module.migration.is_some() {
                "waits for the migration".into()
            } else {
                format!("is at step {steps}")
            };
            let effect = if changes.is_empty() {
                ""
            } else {
                "; requests that need a changed index get status 503 until it is ready"
            };
            Some(format!("{subject} {stage}{effect}"))
        }
    };
    state.into_iter().chain(warnings.iter().map(|warning| format!("warning for {}: {warning}", module.path))).collect()
}

/// Describes the state of the module's migration, whose first step changed `keys` keys.
fn migration(keys: u64, module: Option<&ModuleStatus>) -> Option<String> {
    let Some(running) = module.and_then(|module| module.migration.as_ref()) else {
        return (keys > 0).then(|| "its migration has finished".into());
    };
    if let Some(reason) = &running.failed {
        return Some(format!("its migration is stuck: {reason}"));
    }
    Some(format!(
        "its migration continues in the background; the first step changed {}. It has finished when `raftlet \
         module list` no longer shows `from {}` in the schema column",
        counted(keys, "key"),
        running.from_schema
    ))
}

/// Prints the result of a dry run.
pub fn print_dry_run(at: &str, report: &DryRunReport) {
    print_line(format_args!(
        "dry run, nothing was changed; {} {} would be deployed at {at}",
        report.name, report.version
    ));
    print_line(format_args!("writes would pause for about {} ms", report.pause_ms));
    report.migrations.iter().for_each(|name| print_line(format_args!("the SQL migration {name} would be applied")));
    let keys = &report.keys;
    if !keys.is_empty() {
        let rest = if report.more_steps { " in its first step" } else { "" };
        print_line(format_args!(
            "its migration would change {}{rest}, such as {}",
            counted(report.keys_migrated, "key"),
            keys.join(", ")
        ));
    }
    if !report.index_changes.is_empty() {
        print_line("its index maintenance would make these changes:");
        report.index_changes.iter().for_each(|change| print_line(format_args!("  {change}")));
    }
    report.warnings.iter().for_each(|warning| print_line(format_args!("warning: {warning}")));
    if let Some(reason) = &report.would_get_stuck {
        print_line(format_args!("warning: in a later step, {reason}"));
    }
    if report.is_incomplete {
        print_line(
            "its migration or index maintenance takes too long to be tried to the end, and a rollback wasn't tried",
        );
    }
    if let Some(reason) = &report.no_way_back {
        print_line(format_args!(
            "`raftlet module rollback` couldn't undo it, because the current version would fail: {reason}"
        ));
    }
    print_line(comparison(report.commands, report.different));
    for example in &report.examples {
        print_line(format_args!("  {} ({})", example.request, example.id));
        print_line(format_args!("    current: {}", example.now));
        print_line(format_args!("    new:     {}", example.then));
    }
}

/// Summarizes how the new version responded to the recent commands.
fn comparison(commands: u64, different: u64) -> String {
    match (commands, different) {
        (0, _) => "no recent commands were available for replay, so no responses were compared".into(),
        (1, 0) => "the last command would have received the same response".into(),
        (1, _) => "the last command would have received a different response".into(),
        _ => format!("{different} of the last {commands} commands would have received a different response"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raftlet_admin::MigrationStatus;

    #[test]
    fn running_migration_is_not_reported_as_finished() {
        let module = |migration| ModuleStatus { migration, ..ModuleStatus::default() };
        let status = |failed| Some(MigrationStatus { from_schema: 1, steps: 1, failed });
        let message = migration(2000, Some(&module(status(None)))).unwrap();
        assert!(
            message.contains("continues") && message.contains("2000 keys") && message.contains("module list"),
            "{message}"
        );
        assert!(migration(0, Some(&module(status(None)))).unwrap().contains("continues"), "its first step only read");
        assert!(migration(9, Some(&module(status(Some("why".into()))))).unwrap().contains("stuck: why"));
        assert!(migration(2000, Some(&module(None))).unwrap().contains("has finished"));
        assert_eq!(migration(0, Some(&module(None))), None);
    }

    #[test]
    fn a_dry_run_without_commands_does_not_claim_a_comparison() {
        assert!(comparison(0, 0).contains("no responses were compared"));
        assert!(comparison(1, 0).ends_with("the same response") && comparison(1, 1).ends_with("a different response"));
        assert!(comparison(2, 1).starts_with("1 of the last 2 commands"));
    }
}
