#!/bin/sh
# Compiles the workspace's own crates in `cargo xtask test`. clippy's driver is a rustc, so the lints need no second compilation.
#
# Test binaries aren't optimised, because optimising one takes longer than running it. Cargo's profiles can't express that: they give
# a crate's unit tests the optimisation level of the crate.
for argument; do
    if [ "$argument" = --test ]; then
        exec clippy-driver "$@" -C opt-level=0
    fi
done
exec clippy-driver "$@"
