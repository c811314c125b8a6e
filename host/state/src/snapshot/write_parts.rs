//! Writes the parts of a snapshot (`parts.rs`), or reuses those that haven't changed.
//!
//! A node keeps two snapshots in case one is damaged, so they must not share files. A new snapshot therefore links only to
//! the parts of the older one, which it replaces. A module that has stopped changing is written twice, and then no more.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use raftlet_entry::codec::log_id;
use raftlet_platform::limit;
use raftlet_program::{Feature, Limits};

use super::file::{sync_dir, write_unnamed};
use super::pace::Pace;
use super::parts::{Content, Part, StoredSnapshot};
use super::read::ReadError;
use super::space::SpaceCheck;
use super::write::Data;
use super::{Header, MountHeader};
use crate::map::{Map, Version};
use crate::{Activation, ConsistentState, Exposure, ModuleDigest};

/// Smaller stores and modules aren't worth the syncs of a file of their own.
const STORE_BYTES_MIN: u64 = 256 << 10;
const CODE_BYTES_MIN: usize = 2 << 20;

/// The digests of the stores in the last snapshot, by path. They hold as long as the maps have the same versions.
#[derive(Debug, Default)]
pub(super) struct KnownDigests(HashMap<String, ([Version; 2], [u8; 32])>);

impl KnownDigests {
    pub fn of(header: &Header, stores: &[(Map, Map)]) -> KnownDigests {
        let known = |part: &Part| {
            let Content::Store(mount) = part.content else { return None };
            Some((header.mounts[mount].activation.path.clone(), (versions(&stores[mount]), part.digest)))
        };
        KnownDigests(header.parts.iter().filter_map(known).collect())
    }

    fn get(&self, path: &str, store: &(Map, Map)) -> Option<[u8; 32]> {
        self.0.get(path).filter(|(known, _)| *known == versions(store)).map(|(_, digest)| *digest)
    }
}

fn versions((map, records): &(Map, Map)) -> [Version; 2] {
    [map.version(), records.version()]
}

/// The parts that a snapshot will have, each with the position of the same part in `older`, if it can be reused.
pub(super) struct Plan<'a> {
    data: &'a Data,
    parts: Vec<(Content, Option<usize>)>,
    older: Option<&'a StoredSnapshot>,
}

impl<'a> Plan<'a> {
    /// `retained` are the newer and the older snapshot, if the new one will replace the older.
    pub fn new(
        header: &Header,
        data: &'a Data,
        known: &KnownDigests,
        retained: Option<[&'a StoredSnapshot; 2]>,
    ) -> Plan<'a> {
        let mut plan = Plan { data, parts: Vec::new(), older: retained.map(|[_, older]| older) };
        // A single module has changed whenever a snapshot is due.
        if !Feature::SnapshotParts.is_enabled_at(header.level) || header.mounts.len() < 2 {
            return plan;
        }
        let mut reusable = BTreeMap::new();
        // A snapshot that came from a peer is a single file.
        if let Some([newer, older]) = retained.filter(|[_, older]| older.path_of(0).is_some()) {
            let key = |part: &Part| if let Content::Code(digest) = part.content { digest } else { part.digest };
            reusable.extend(older.header.parts.iter().enumerate().map(|(at, part)| (key(part), at)));
            for part in &newer.header.parts {
                // They may share a file if a snapshot between them was damaged.
                if reusable.get(&key(part)).is_some_and(|at| older.header.parts[*at].id == part.id) {
                    reusable.remove(&key(part));
                }
            }
        }
        for (mount, store) in data.stores.iter().enumerate() {
            if store.0.bytes() + store.1.bytes() >= limit!(STORE_BYTES_MIN) {
                let digest = known.get(&header.mounts[mount].activation.path, store);
                plan.parts.push((Content::Store(mount), digest.and_then(|digest| reusable.get(&digest).copied())));
            }
        }
        let large = data.code.iter().filter(|(_, code)| code.len() >= CODE_BYTES_MIN);
        plan.parts.extend(large.map(|(digest, _)| (Content::Code(*digest), reusable.get(digest).copied())));
        plan
    }

    pub fn is_empty(&self) -> bool {
        self.parts.is_empty()
    }

    /// The bytes that will be written, before compression.
    pub fn plain_bytes(&self) -> u64 {
        let Data { code, stores, .. } = self.data;
        let bytes = |content| match content {
            Content::Store(mount) => stores[mount].0.bytes() + stores[mount].1.bytes(),
            Content::Code(digest) => code[&digest].len() as u64,
        };
        let all = (0..stores.len()).map(Content::Store).chain(code.keys().copied().map(Content::Code));
        let reused = self.parts.iter().filter(|(_, older)| older.is_some()).map(|(content, _)| bytes(*content));
        all.map(bytes).sum::<u64>() - reused.sum::<u64>()
    }

    /// Fills a new directory, durably.
    pub fn write(&self, directory: &Path, space: &Arc<SpaceCheck>, pace: &mut Pace) -> Result<Vec<Part>, ReadError> {
        fs::create_dir(directory)?;
        let mut parts = Vec::new();
        for (at, &(content, older)) in self.parts.iter().enumerate() {
            let path = directory.join(at.to_string());
            let part = match older.and_then(|older| self.link(older, &path)) {
                Some(part) => Part { content, ..part },
                None => {
                    let (header, data) = self.part_snapshot(content);
                    let write = |out| data.write(out, header, pace).map_err(ReadError::Io);
                    let (_, summary) = write_unnamed(&path, Some(space.clone()), write)?;
                    Part { content, id: summary.header.id, bytes: summary.file_bytes, digest: summary.digest }
                }
            };
            parts.push(part);
        }
        sync_dir(directory)?;
        sync_dir(directory.parent().ok_or(io::ErrorKind::InvalidInput).map_err(io::Error::from)?)?;
        Ok(parts)
    }

    /// Reuses a part of the older snapshot, if it is still intact and the file system has hard links.
    fn link(&self, part: usize, to: &Path) -> Option<Part> {
        let older = self.older?;
        let from = older.path_of(part)?;
        if let Err(error) = older.verify_checksums(Some(part)) {
            tracing::warn!("{}; writing that part again", error.at(&from));
            return None;
        }
        fs::hard_link(from, to).ok().map(|()| older.header.parts[part])
    }

    /// The snapshot that a part is.
    fn part_snapshot(&self, content: Content) -> (Header, Data) {
        let (mut data, mut activation) = (Data::default(), Activation::of(&[], 0, Limits::default(), ""));
        match content {
            Content::Store(mount) => data.stores.push(self.data.stores[mount].clone()),
            Content::Code(digest) => {
                let code = self.data.code[&digest].clone();
                (activation.digest, activation.bytes) = (digest, code.len() as u64);
                data.code.insert(digest, code);
                data.stores.push(Default::default());
            }
        }
        let mut empty = ConsistentState::default();
        empty.state.cluster.applied = Some(log_id(0, 0));
        let head = MountHeader {
            activation,
            previous: None,
            first_command: 0,
            migration: None,
            keys: data.stores[0].0.len(),
            idempotency_keys: data.stores[0].1.len(),
            reach: Exposure::default(),
            key_epoch: 0,
            digest: ModuleDigest::default(),
        };
        (Header { mounts: vec![head], ..Header::of(&empty).expect("it has an entry") }, data)
    }
}
