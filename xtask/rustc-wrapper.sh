#!/bin/sh
# Wraps rustc in `cargo xtask test`. cargo doesn't take this kind of wrapper for a change, so the tests reuse what `cargo raftlet` has
# built, and the other way round.
#
# clippy's driver is a rustc, so the lints need no second compilation. It compiles everything except the product's libraries and
# binary, which it sees with their unit tests. What it compiles isn't optimized, because that would take longer than running it.
# Cargo's profiles can't express this: they give a crate's unit tests the optimization level of the crate.
case $CARGO_MANIFEST_DIR/ in
"${0%xtask/*}"target/* | "${CARGO_HOME:-$HOME/.cargo}"/*) exec $RAFTLET_RUSTC_WRAPPER "$@" ;;
"${0%xtask/*}"*) ;;
*) exec $RAFTLET_RUSTC_WRAPPER "$@" ;;
esac
case "$CARGO_CRATE_NAME $* " in
instructions* | raftlet_simulation*) exec $RAFTLET_RUSTC_WRAPPER clippy-driver "$@" -D warnings ;;
*" --test "* | raftlet_tests* | raftlet_recorder* | raftlet_sqlite* | raftlet_native*) ;;
raftlet*) exec $RAFTLET_RUSTC_WRAPPER "$@" -D warnings ;;
esac
exec $RAFTLET_RUSTC_WRAPPER clippy-driver "$@" -D warnings -C opt-level=0
