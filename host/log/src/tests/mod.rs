//! Tests of the whole log, with a real sled database in a temporary directory.

mod conformance;
mod corruption;
mod durability;
mod endurance;
mod failpoints;
mod golden;
mod groups;
mod inspect;
mod journal;
mod model;
mod parts;
mod reopen;
mod rewrite;

pub(crate) mod support;
