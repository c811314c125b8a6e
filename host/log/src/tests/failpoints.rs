//! Checks that the table in `lib.rs` lists exactly this crate's failpoints.

use std::collections::BTreeSet;

const SOURCES: [&str; 7] = [
    include_str!("../writer/enlargement.rs"),
    include_str!("../writer/mod.rs"),
    include_str!("../writer/deletions.rs"),
    include_str!("../flusher.rs"),
    include_str!("../open.rs"),
    include_str!("../files.rs"),
    include_str!("../rewrite.rs"),
];

#[test]
fn documented_failpoints_match_sources() {
    let quoted = |text: &str| {
        text.split("failpoint!(\"").skip(1).map(|rest| rest.split('"').next().unwrap().to_owned()).collect::<Vec<_>>()
    };
    let used: BTreeSet<String> = SOURCES.iter().flat_map(|source| quoted(source)).collect();
    let listed = include_str!("../lib.rs").lines().filter_map(|line| line.strip_prefix("//! | `log."));
    let listed: BTreeSet<String> = listed.map(|line| format!("log.{}", line.split('`').next().unwrap())).collect();
    assert_eq!(listed, used);
}
