//! Single-module backups. Such a backup is an ordinary snapshot with one module and without cluster-wide data, so the
//! same code reads both, and a tenant's backup reveals nothing about other tenants.

use std::io::{self, Read, Write};
use std::sync::Arc;

use super::read::{Reader, Sink};
use super::{Header, LoadedSnapshot, MAGIC, load, write};
use crate::cluster::level::check_level;
use crate::map::Map;
use crate::module::Installed;
use crate::module::tracking::untracked;
use crate::{COMMAND_NUMBER_MAX, ClusterState, ConsistentState, Mount, State, idempotency};
use raftlet_contract::limits::{KEY_BYTES_MAX, REPLIES_BYTES_MAX, VALUE_BYTES_MAX};
use raftlet_program::Rejection;
use raftlet_program::{Feature, schedule};

/// Maximum size of a backup below feature level 4.
pub const BACKUP_BYTES_MAX: u64 = 64 << 20;
/// Maximum decompressed size of a backup's content below feature level 4.
const CONTENT_BYTES_MAX: u64 = 1 << 30;
/// The limit of 0.3.0. All nodes must accept the same backups.
const HEADER_BYTES_MAX: u32 = 1 << 20;

/// What the proposer of a restore lets a backup contain.
#[derive(Debug, Clone, Copy)]
pub struct BackupBounds {
    /// The whole content, decompressed.
    pub memory_bytes: u64,
    pub store_bytes: u64,
}

impl BackupBounds {
    pub const NONE: BackupBounds = BackupBounds { memory_bytes: u64::MAX, store_bytes: u64::MAX };
}

/// Writes a backup of the module at this path, and returns its size. Returns None if there is no such module.
pub fn write_module(state: &State, path: &str, out: impl Write + Send) -> Option<io::Result<u64>> {
    let (mount, applied) = (state.mount(path)?, state.find_context(path)?);
    let Installed { active, compiled, .. } = &*mount.module;
    let module = Arc::new(Installed { active: active.clone(), compiled: compiled.clone(), previous: None });
    let cluster = ClusterState {
        applied: Some(applied.log_id),
        time_ms: applied.time_ms,
        leadership: applied.leadership,
        first_command: mount.first_command,
        cluster_id: state.cluster_id,
        level: state.level,
        ..ClusterState::default()
    };
    let mounts = [Mount { module, map: untracked(&mount.map), ..mount.clone() }].into();
    let single_module = ConsistentState { state: State { cluster, mounts, ..State::default() }, digest: [0; 32] };
    let header = Header::of(&single_module)?;
    Some(write::write_state(out, header, &single_module).map(|(_, summary)| summary.file_bytes))
}

/// Reads and validates a module backup, which is in these chunks. It is untrusted: it comes from a client, or from the
/// log of a cluster at this feature level.
///
/// # Errors
/// The backup is invalid. The decision is the same on all nodes.
pub fn read_module(chunks: &[impl AsRef<[u8]>], level: u32, bounds: BackupBounds) -> Result<LoadedSnapshot, Rejection> {
    let start: Vec<u8> = chunks.iter().flat_map(AsRef::as_ref).take(MAGIC.len() + 8).copied().collect();
    let number =
        |at: usize| start.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |number| u32::from_le_bytes(*number));
    let (version, header_bytes) = (number(MAGIC.len()), number(MAGIC.len() + 4));
    let damaged = "this file is not a module backup, or it is damaged or too large";
    if header_bytes > HEADER_BYTES_MAX {
        return Err(damaged.into());
    }
    let left = if Feature::LargeRestores.is_enabled_at(level) { u64::MAX } else { CONTENT_BYTES_MAX };
    let mut sink = Bounded { loading: load::LoadSink::default(), left, bounds, store_bytes: 0, is_too_large: false };
    let read = Reader::open(Chunks { current: &[], rest: chunks.iter() }).and_then(|reader| reader.walk(&mut sink));
    if sink.is_too_large {
        return Err(format!(
            "the backup is too large: it needs more than {} bytes of memory; check the module's quota (store_bytes_max) \
             and the node's free memory",
            bounds.memory_bytes
        ).into());
    }
    if sink.store_bytes > bounds.store_bytes && read.is_ok() {
        return Err(format!(
            "the backup has {} bytes of data, but the module is limited to {} (store_bytes_max); raise store_bytes_max \
             first, with `raftlet module deploy [MODULE] --at PATH --limit store_bytes_max=SIZE`",
            sink.store_bytes, bounds.store_bytes
        )
        .into());
    }
    let loaded = sink.loading.finish(read.map_err(|_| damaged)?);
    let [head] = &loaded.header.mounts[..] else {
        return Err(
            "the backup must contain exactly one module; create it with `raftlet snapshot save --at PATH`".into()
        );
    };
    // Nodes of 0.3.0 can't read these, and all nodes must decide alike.
    let exceeds = |map: &Map, (key_max, value_max)| {
        map.iter().any(|entry| entry.key().len() > key_max || entry.value().len() > value_max)
    };
    let needs_level_4 = |(map, records): &(Map, Map)| {
        idempotency::needs_level_4(records)
            || exceeds(map, (KEY_BYTES_MAX, VALUE_BYTES_MAX))
            || exceeds(records, (64 << 10, REPLIES_BYTES_MAX + (1 << 20)))
    };
    // Nodes of 0.4.0 can't read a later format.
    if version > 4 {
        check_level(level, version, "backups in this format are")?;
    }
    if version > 3 || loaded.stores.iter().any(needs_level_4) {
        check_level(level, Feature::SealedResponses.level(), "backups in this format are")?;
    }
    let is_valid = loaded.header.parts.is_empty()
        && head.first_command < COMMAND_NUMBER_MAX
        && loaded.stores.iter().all(|(map, _)| schedule::is_valid(map, level));
    if is_valid { Ok(loaded) } else { Err("the backup has invalid content that no Raftlet cluster writes".into()) }
}

/// Reads chunks as one stream, without joining them.
struct Chunks<'a, C> {
    current: &'a [u8],
    rest: std::slice::Iter<'a, C>,
}

impl<C: AsRef<[u8]>> Read for Chunks<'_, C> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(next) = self.rest.next() else { return Ok(0) };
            self.current = next.as_ref();
        }
        self.current.read(buffer)
    }
}

/// Limits the decompressed size, which can be many times that of the file.
struct Bounded {
    loading: load::LoadSink,
    /// Of the replicated limit.
    left: u64,
    /// `memory_bytes` is what is left.
    bounds: BackupBounds,
    store_bytes: u64,
    is_too_large: bool,
}

impl Bounded {
    fn take(&mut self, bytes: usize) -> io::Result<()> {
        self.expect(bytes)?;
        self.bounds.memory_bytes -= bytes as u64;
        let left = self.left.checked_sub(bytes as u64);
        self.left = left.ok_or_else(|| io::Error::other("the decompressed data exceeds the limit"))?;
        Ok(())
    }
}

impl Sink for Bounded {
    fn expect(&mut self, bytes: usize) -> io::Result<()> {
        self.is_too_large = bytes as u64 > self.bounds.memory_bytes;
        if self.is_too_large { Err(io::ErrorKind::FileTooLarge.into()) } else { Ok(()) }
    }

    fn module(&mut self, part: &[u8]) -> io::Result<()> {
        self.take(part.len())?;
        self.loading.module(part)
    }

    fn upload_data(&mut self, part: &[u8]) -> io::Result<()> {
        self.take(part.len())?;
        self.loading.upload_data(part)
    }

    fn entry(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.take(key.len() + value.len())?;
        self.store_bytes += (key.len() + value.len()) as u64;
        // The rest is only counted, for the error.
        if self.store_bytes > self.bounds.store_bytes { Ok(()) } else { self.loading.entry(mount, key, value) }
    }

    fn idempotency_record(&mut self, mount: usize, key: &[u8], value: &[u8]) -> io::Result<()> {
        self.take(key.len() + value.len())?;
        // The tree takes more memory than a tiny record does.
        self.bounds.memory_bytes = self.bounds.memory_bytes.saturating_sub(32);
        self.loading.idempotency_record(mount, key, value)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::map::Entry;
    use crate::testing::{at_level, mount};

    fn read_in_chunks(bytes: &[u8], level: u32) -> Result<LoadedSnapshot, Rejection> {
        read_module(&Vec::from_iter(bytes.chunks(7)), level, BackupBounds::NONE)
    }

    fn backup(entries: &[(&[u8], &[u8])], first_command: u64) -> Result<LoadedSnapshot, Rejection> {
        let mut map = Map::new();
        for (key, value) in entries {
            map.insert(Entry::new(key, value));
        }
        let one = Mount { first_command, ..mount("/a", map) };
        let state = State { mounts: [one, mount("/b", Map::new())].into(), ..at_level(3, &[]) };
        let mut bytes = Vec::new();
        write_module(&state, "/a", &mut bytes).unwrap().unwrap();
        read_in_chunks(&bytes, 3)
    }

    #[test]
    fn backup_unreadable_by_previous_release_is_rejected() {
        let read = |level, cluster_level, settings_bytes| {
            let mut one = mount("/a", Map::new());
            Arc::get_mut(&mut one.module).unwrap().active.activation.settings = vec![0; settings_bytes];
            let state = State { mounts: [one].into(), ..at_level(level, &[]) };
            let mut bytes = Vec::new();
            write_module(&state, "/a", &mut bytes).unwrap().unwrap();
            read_in_chunks(&bytes, cluster_level).is_ok()
        };
        assert_eq!(
            [read(3, 3, 1 << 19), read(3, 3, 1 << 20), read(4, 4, 0), read(4, 3, 0)],
            [true, false, true, false]
        );
        assert_eq!([read(5, 5, 0), read(4, 5, 0), read(5, 4, 0)], [true, true, false]);
    }

    #[test]
    fn keys_and_values_above_the_default_limits_are_read_back() {
        for (key, value) in [(KEY_BYTES_MAX + 1, 0), (1, VALUE_BYTES_MAX + 1)] {
            let map = Map::from_iter([Entry::new(&vec![b'k'; key], &vec![7; value])]);
            let (state, mut bytes) = (State { mounts: [mount("/a", map)].into(), ..at_level(3, &[]) }, Vec::new());
            write_module(&state, "/a", &mut bytes).unwrap().unwrap();
            assert_eq!(read_in_chunks(&bytes, 4).unwrap().stores[0].0.bytes(), (key + value) as u64);
            assert!(read_in_chunks(&bytes, 3).is_err(), "release 0.3.0 rejects it");
        }
    }

    #[test]
    fn backup_with_invalid_content_is_rejected() {
        let valid = backup(&[(b"key", b"value")], 5).unwrap();
        assert_eq!((valid.header.mounts.len(), valid.stores[0].0.len()), (1, 1));
        let reserved = [&schedule::RESERVED[..], &[1], &[0; 16]].concat();
        assert!(backup(&[(&reserved, b"no request")], 5).is_err());
        assert!(backup(&[], u64::MAX).is_err());
        assert!(read_in_chunks(b"raftletS", 3).is_err());
    }
}
