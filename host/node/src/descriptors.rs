//! Budgets file descriptors, so that client connections can't use up those needed for peers and files.

use rustix::process::{Resource, getrlimit, setrlimit};

/// The admin port's connections and uploads take up to 224. Peers, the log, snapshots and the runtime need fewer than 100 in a cluster
/// of seven.
const RESERVED: u64 = 324;

/// Raises the soft limit on open files to the hard limit, and returns how many of the `wanted` client connections fit.
pub(super) fn for_clients(wanted: usize) -> usize {
    let mut limit = getrlimit(Resource::Nofile);
    let soft = limit.current;
    limit.current = limit.maximum;
    if let Err(e) = setrlimit(Resource::Nofile, limit) {
        tracing::warn!("can't raise the limit on open files from {soft:?}: {e}");
        limit.current = soft;
    }
    let fitting = fitting(limit.current, wanted);
    if fitting < wanted {
        let most = limit.current.unwrap_or(u64::MAX);
        tracing::warn!(
            "accepting at most {fitting} client connections instead of {wanted} (--connections-max), because the \
             limit on open files is {most} (ulimit -n)"
        );
    }
    fitting
}

/// How many client connections fit next to the descriptors that compiled modules hold now.
pub(super) fn left_for_clients() -> usize {
    let limit = getrlimit(Resource::Nofile).current;
    fitting(limit.map(|limit| limit.saturating_sub(raftlet_guest::descriptors() as u64)), usize::MAX)
}

fn fitting(limit: Option<u64>, wanted: usize) -> usize {
    let left = limit.map_or(u64::MAX, |limit| limit.saturating_sub(RESERVED).max(limit / 2));
    wanted.min(usize::try_from(left).unwrap_or(usize::MAX)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn descriptors_are_reserved_for_peers_and_files() {
        assert_eq!(fitting(None, 10_000), 10_000);
        assert_eq!(fitting(Some(1_048_576), 10_000), 10_000);
        assert_eq!(fitting(Some(1024), 10_000), 700);
        assert_eq!(fitting(Some(256), 10_000), 128);
        assert_eq!(fitting(Some(1024), 5), 5);
    }
}
