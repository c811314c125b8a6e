//! The Rust examples of the manual, compiled as one test binary. `build.rs` extracts them, `markdown.rs` has the rules
//! for code blocks, and `behavior.rs` checks that the examples do what their pages say. `public_api.rs` compiles the
//! public paths of the last release.

#![cfg(test)]
#![deny(warnings)]

mod behavior;
mod markdown;
mod public_api;

// An example may show a function without calling it.
#[allow(dead_code)]
mod manual {
    include!(concat!(env!("OUT_DIR"), "/manual.rs"));
}

// The migration test in `docs/services/deployment.md` depends on the previous version of its service as `shop_v1`.
extern crate self as shop_v1;
use manual::services::deployment::roll_back_a_schema_change::Service;
