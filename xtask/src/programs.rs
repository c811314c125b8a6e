//! `cargo xtask proof programs`: backward compatibility with an earlier commit. Runs that commit's system tests, with
//! its client and modules built by its SDK, against the current binary. Then tests the current client against the last
//! release's binary.

use std::path::Path;

use anyhow::{Context, Result};
use xshell::{Shell, cmd};

use crate::earlier::{self, Earlier};
use crate::guests::OUT_DIR;
use crate::proof::has_test;

pub const NAME: &str = "programs";
pub const ABOUT: &str = "an earlier commit's tests, client and modules against the current binary; --from COMMIT";

/// The commit of the last release.
pub const RELEASED: &str = "644f2bb";
/// What clients, modules and operators do. The commit's other tests are about faults, and the present ones have those, too.
const TESTS: [&str; 24] = [
    "backups",
    "bad_input",
    "bulk",
    "cli",
    "client",
    "cluster",
    "deploy",
    "examples",
    "exactly_once",
    "live",
    "machines",
    "members",
    "modules",
    "operators",
    "page",
    "sale",
    "security",
    "services",
    "snapshots",
    "talk",
    "tenants",
    "time",
    "transfer",
    "workers",
];
/// Tests of the last release that can't pass any more: (why that harms nobody, their names in that release).
const DIFFERENT: [(&str, &[&str]); 2] = [
    (
        "they give nodes that commit's key-value module and expect it to be the built-in one, which is newer now",
        &["another_module_than_the_clusters_is_refused_at_the_start"],
    ),
    (
        "they match text for people that has been reworded; their current versions check the same behavior",
        &[
            // backups
            "a_store_that_breaks_off_has_no_half_backup_and_gets_the_next",
            "a_refusal_names_its_cause",
            "a_folder_keeps_the_newest_backups",
            // deploy
            "a_migration_that_fails_changes_nothing",
            "modules_at_paths_of_their_own_know_nothing_of_each_other",
            "a_module_has_host_names_of_its_own",
            "a_dry_run_says_what_would_happen_and_changes_nothing",
            "clients_notice_no_deployment",
            "nodes_with_another_engine_come_one_after_the_other_by_failpoint",
            // examples
            "module_test_compares_with_what_was_recorded",
            // members
            "a_place_goes_to_one_of_those_who_are_invited_to_it",
            "a_stolen_folder_is_worth_nothing_when_the_key_was_replaced",
            "a_new_node_asks_until_there_is_a_majority",
            "three_become_five_and_three_again",
            "the_launcher_adds_nodes_to_a_cluster_of_its_own",
            "a_stranger_learns_who_a_node_is_and_nothing_else",
            "one_survivor_goes_on_when_a_majority_is_lost",
            // operators
            "the_first_machines_service_has_started_before_there_are_others",
            "a_restore_takes_no_other_clusters_backup",
            // page
            "the_page_shows_the_cluster_and_who_leads_after_the_leader_is_killed",
            // security
            "a_token_opens_what_it_is_for_until_it_is_revoked",
            // snapshots
            "a_full_disk_stops_no_node",
            // tenants
            "a_tenants_operator_has_its_own_module_alone",
            "a_module_can_have_an_origin_of_its_own",
            // transfer
            "a_node_that_was_down_for_too_long_gets_the_snapshot",
            "a_transfer_that_was_cut_off_goes_on_where_it_was",
            "the_next_leader_goes_on_when_the_first_dies_in_a_transfer",
            "a_node_whose_snapshots_are_damaged_takes_its_state_from_a_peer",
            "a_node_that_rejoins_has_a_peers_state_and_its_own_vote_and_log",
            "a_restore_can_correct_the_clock",
            "the_launcher_restores_a_whole_cluster",
            "what_is_no_snapshot_is_refused_by_name",
            "a_damaged_backup_is_refused_and_the_cluster_is_not_the_place_to_save_from_a_client_port",
        ],
    ),
];

/// `program` is the current binary.
pub fn run(sh: &Shell, from: Option<&str>, program: &Path) -> Result<()> {
    let cargo = &std::env::var("CARGO").unwrap_or_else(|_| "cargo".into());
    let Earlier { source, target } = earlier::check_out(sh, from.unwrap_or(RELEASED), "debug")?;
    let guests = source.join(OUT_DIR);
    {
        let _source = sh.push_dir(&source);
        let _target = sh.push_env("CARGO_TARGET_DIR", &target);
        println!("=== building modules with the earlier SDK");
        cmd!(sh, "{cargo} xtask guests").run()?;
        cmd!(sh, "{cargo} xtask javascript").run()?;
        println!("=== running the earlier tests against {}", program.display());
        DIFFERENT.iter().for_each(|(why, tests)| println!("skipping these tests, because {why}: {}", tests.join(", ")));
        let tests = TESTS.iter().filter(|test| has_test(&source, test)).flat_map(|test| ["--test", test]);
        let skipped = DIFFERENT.iter().flat_map(|(_, tests)| *tests).flat_map(|test| ["--skip", test]);
        cmd!(sh, "{cargo} test --locked --workspace --no-fail-fast {tests...} -- --test-threads 2 {skipped...}")
            .env("RAFTLET_BIN", program)
            .env("RAFTLET_GUESTS", &guests)
            .run()
            .context("the earlier commit's tests fail against the current binary")?;
    }
    println!("=== testing the current client against the last release");
    cmd!(sh, "{cargo} test --locked --workspace --test client -- --test-threads 2")
        .env("RAFTLET_BIN", "released")
        .env("RAFTLET_GUESTS", &guests)
        .run()
        .context("the current client doesn't work with the last release")
}
