//! The names of the interfaces in `machine.wit`.

// Imports.
pub(super) const STORE: &str = "raftlet:machine/store@0.1.0";
pub(super) const LOG: &str = "raftlet:machine/log@0.1.0";
pub(super) const SETTINGS: &str = "raftlet:machine/settings@0.1.0";
pub(super) const SCHEDULE: &str = "raftlet:machine/schedule@0.1.0";
pub(super) const TEXT: &str = "raftlet:machine/text@0.1.0";
pub(super) const CRYPTO: &str = "raftlet:machine/crypto@0.1.0";
pub(super) const SQL: &str = "raftlet:machine/sql@0.1.0";
pub(super) const TYPES: &str = "raftlet:machine/types@0.1.0";

// Optional exports.
pub(super) const ROUTING: &str = "raftlet:machine/routing@0.1.0";
pub(super) const CLOCK: &str = "raftlet:machine/clock@0.1.0";
pub(super) const MAINTENANCE: &str = "raftlet:machine/maintenance@0.1.0";
pub(super) const TABLES: &str = "raftlet:machine/tables@0.1.0";
pub(super) const RESTORE: &str = "raftlet:machine/restore@0.1.0";
pub(super) const SETUP: &str = "raftlet:machine/setup@0.1.0";
