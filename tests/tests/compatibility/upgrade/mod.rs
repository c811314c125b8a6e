//! Two adjacent releases in one cluster: nodes are upgraded, rolled back and upgraded again, one at a time. `random_order.rs`
//! does this in random orders, with faults, client load and the operations in `operator.rs`. `client_impact.rs` measures what
//! clients notice. `feature_level.rs` raises the feature level, which prevents a rollback.
//!
//! `RAFTLET_OLD_BIN`: the previous release's binary, instead of the stored one. `RAFTLET_UPGRADE_SECONDS`: how long to
//! keep testing new clusters; the default, 0, runs a few fixed steps.

use std::path::PathBuf;
use std::time::Duration;

use raftlet_tests::{paths, released, settings};

mod client_impact;
mod feature_level;
mod operator;
mod random_order;

/// One of the two binaries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Release {
    Old,
    New,
}

impl Release {
    fn binary(self) -> PathBuf {
        match self {
            Release::Old => released::binary(),
            Release::New => paths::raftlet(),
        }
    }

    fn other(self) -> Release {
        match self {
            Release::Old => Release::New,
            Release::New => Release::Old,
        }
    }
}

/// None: the short form.
fn length() -> Option<Duration> {
    Some(Duration::from_secs(settings::number("RAFTLET_UPGRADE_SECONDS", 0))).filter(|length| !length.is_zero())
}
