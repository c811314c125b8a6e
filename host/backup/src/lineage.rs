//! How a cluster is related to those that are restored from its backups, so that the newest of all their backups can be found.

use raftlet_state::COMMANDS_SKIPPED;
use raftlet_state::snapshot::Header;

/// The number of restores in this state's history.
pub fn restores(header: &Header) -> u64 {
    header.first_command / COMMANDS_SKIPPED
}

/// The upper half of a cluster ID, which is shared by all clusters restored from that cluster's backups.
pub fn family(cluster: u64) -> u32 {
    (cluster >> 32) as u32
}

/// Generates a random ID for a cluster that is restored from this one.
pub fn restored_id(cluster: u64) -> u64 {
    let generate =
        || u64::from(family(cluster)) << 32 | u64::from(getrandom::u32().expect("the system has random numbers"));
    std::iter::repeat_with(generate).find(|new| *new != cluster && *new != 0).expect("it goes on until there is one")
}
