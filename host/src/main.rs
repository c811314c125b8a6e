//! The `raftlet` binary. `cli/` implements the commands, `node.rs` assembles a running node from the crates next to
//! `src/`, `backup.rs` stores backups, and `restore.rs` and `recover.rs` rebuild a cluster. `ARCHITECTURE.md` has the
//! map.

mod backup;
mod cli;
mod node;
mod recover;
mod restore;
mod version;

/// The system allocator grows and shrinks per-thread heaps with system calls, which is slow because a write crosses
/// many threads.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> std::process::ExitCode {
    let mut arguments = std::env::args().skip(1);
    if arguments.next().as_deref() == Some(raftlet_guest::native::WORKER) {
        return raftlet_guest::native::run_worker(&arguments.collect::<Vec<_>>()).into();
    }
    raftlet_disk::failpoint::setup();
    cli::main()
}
