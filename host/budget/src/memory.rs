//! Measures memory on Linux. The page cache doesn't count, because the kernel can reclaim it. On other systems all values are 0.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use parking_lot::Mutex;

/// Work that the node can refuse leaves the rest of the limit free.
const USABLE_PERCENT: u64 = 92;
/// Where a node raises the memory alarm.
pub const ALARM_PERCENT: u64 = 80;

static RELEASE: OnceLock<fn(bool)> = OnceLock::new();
static LATEST: Mutex<Usage> = Mutex::new(Usage { used_bytes: 0, limit_bytes: 0 });

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    pub used_bytes: u64,
    /// 0 if it is unknown.
    pub limit_bytes: u64,
}

impl Usage {
    /// This percentage of the limit, in bytes.
    pub fn percent(self, percent: u64) -> u64 {
        if self.limit_bytes == 0 { u64::MAX } else { self.limit_bytes / 100 * percent }
    }

    /// How much more the node can use without raising the alarm.
    pub fn bytes_until_alarm(self) -> u64 {
        self.percent(ALARM_PERCENT).saturating_sub(self.used_bytes)
    }

    /// How much more an import or a compilation may use.
    pub fn spare_bytes(self) -> u64 {
        self.percent(USABLE_PERCENT).saturating_sub(self.used_bytes)
    }
}

/// The last result of [`measure`]. A running node keeps it up to date.
pub fn latest() -> Usage {
    *LATEST.lock()
}

/// The usage of the lowest limit: the machine's RAM, `limit_bytes` unless that is 0, or that of a cgroup, which counts all its
/// processes.
pub fn measure(limit_bytes: u64) -> Usage {
    let usage = measure_in(Path::new("/"), limit_bytes);
    *LATEST.lock() = usage;
    usage
}

/// Registers the allocator's function for [`release`].
pub fn set_release(release: fn(bool)) {
    RELEASE.get_or_init(|| release);
}

/// Returns freed memory to the kernel, which the allocator doesn't do in an idle process. Unless it `is_urgent`, memory that was
/// freed recently is kept for reuse.
pub fn release(is_urgent: bool) {
    RELEASE.get().inspect(|release| release(is_urgent));
}

/// This process's resident set size, including mapped files.
pub fn resident_bytes() -> u64 {
    sum(Path::new("/proc/self/status"), &["VmRSS:"]) << 10
}

/// The memory of another process.
pub fn used_by(pid: u32) -> u64 {
    sum(Path::new(&format!("/proc/{pid}/status")), PROCESS_FIELDS) << 10
}

const PROCESS_FIELDS: &[&str] = &["RssAnon:", "RssShmem:"];

fn measure_in(root: &Path, limit_bytes: u64) -> Usage {
    let ram = sum(&root.join("proc/meminfo"), &["MemTotal:"]) << 10;
    let own = sum(&root.join("proc/self/status"), PROCESS_FIELDS) << 10;
    let mut usage = Usage { used_bytes: own, limit_bytes: if limit_bytes == 0 { ram } else { ram.min(limit_bytes) } };
    for line in fs::read_to_string(root.join("proc/self/cgroup")).unwrap_or_default().lines() {
        let (group, mount, file, fields) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => (group, "", "memory.max", ["anon", "shmem"]),
            [_, "memory", group] => (group, "memory", "memory.limit_in_bytes", ["total_rss", "total_shmem"]),
            _ => continue,
        };
        for group in Path::new(group.trim_start_matches('/')).ancestors() {
            let dir = root.join("sys/fs/cgroup").join(mount).join(group);
            let limit = fs::read_to_string(dir.join(file)).ok().and_then(|limit| limit.trim().parse().ok());
            if let Some(limit_bytes) = limit.filter(|limit| *limit < usage.limit_bytes) {
                usage = Usage { used_bytes: sum(&dir.join("memory.stat"), &fields).max(own), limit_bytes };
            }
        }
    }
    usage
}

/// Adds up the numbers in the lines with these names, such as `RssAnon: 1234 kB`.
fn sum(file: &Path, names: &[&str]) -> u64 {
    let number = |line: &str| {
        let mut words = line.split_whitespace();
        words.next().filter(|name| names.contains(name)).and_then(|_| words.next()?.parse::<u64>().ok())
    };
    fs::read_to_string(file).unwrap_or_default().lines().filter_map(number).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lowest_limit_applies_and_the_page_cache_does_not_count() {
        let root = tempfile::tempdir().unwrap();
        let write = |file: &str, text: &str| {
            let file = root.path().join(file);
            fs::create_dir_all(file.parent().unwrap()).and_then(|()| fs::write(file, text)).unwrap();
        };
        let check = |flag, used_bytes, limit_bytes| {
            assert_eq!(measure_in(root.path(), flag), Usage { used_bytes, limit_bytes })
        };
        check(5, 0, 0);
        write("proc/meminfo", "MemTotal:  1000 kB\n");
        write("proc/self/status", "VmRSS:\t 90 kB\nRssAnon:\t 9 kB\nRssFile:\t 80 kB\nRssShmem:\t 1 kB\n");
        check(0, 10_240, 1_024_000);
        write("proc/self/cgroup", "4:memory:/docker/1\n0::/pod/node\n");
        write("sys/fs/cgroup/pod/node/memory.max", "max\n");
        write("sys/fs/cgroup/pod/memory.max", "500000\n");
        write("sys/fs/cgroup/pod/memory.stat", "anon 20000\nfile 400000\nshmem 5\nanon_thp 7\n");
        check(0, 20_005, 500_000);
        check(400_000, 10_240, 400_000);
        // In a container with version 1, the group is mounted as the root.
        write("sys/fs/cgroup/memory/memory.limit_in_bytes", "300000\n");
        write("sys/fs/cgroup/memory/memory.stat", "total_cache 200000\ntotal_rss 30000\n");
        check(400_000, 30_000, 300_000);
    }
}
