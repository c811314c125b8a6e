//! Reads the history, leases and users from an etcd database, as import messages in revision order.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | revision 8, `_`, place in its transaction 8, and `t` if it is a deletion; big-endian | `KeyValue`; of a deletion only its key |
//! | `lease` | id 8, big-endian | its id, its seconds, and how many are left |
//! | `auth` | `authEnabled`, `authRevision` | 0 or 1; 8 bytes, big-endian |
//! | `authUsers`, `authRoles` | name | the user, the role |
//! | `alarm` | `AlarmMember` | none |
//! | `meta` | `scheduledCompactRev`, `finishedCompactRev` and others | begins with a revision |

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::io::Read as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, bail, ensure};
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::bolt::{BoltFile, Bucket, Visitor};
use crate::messages::{AlarmMember, AlarmType, ImportAuth, ImportChange, ImportLease, ImportRequest, KeyValue};

/// `etcdctl snapshot save` appends a SHA-256 hash to the database. The file in etcd's data directory has none.
const HASH_BYTES: u64 = 32;

/// An etcd database that has been fully validated.
#[derive(Debug)]
pub struct Snapshot {
    file: BoltFile,
    buckets: BTreeMap<Vec<u8>, Bucket>,
    pub summary: SnapshotSummary,
}

/// A summary of a database's contents.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SnapshotSummary {
    /// The number of key changes in the retained history.
    pub changes: u64,
    pub revision: i64,
    pub compacted: i64,
    pub leases: u64,
    pub users: u64,
    /// About how many bytes of the module's quota the data takes.
    pub store_bytes: u64,
    pub key_bytes_max: usize,
    pub value_bytes_max: usize,
    pub has_nospace_alarm: bool,
    pub has_corrupt_alarm: bool,
}

/// What the module stores besides keys and values: for a change, for a key, for a key's lease, and for a lease with its expiry.
const CHANGE_BYTES: usize = 65;
const KEY_BYTES: usize = 37;
const ATTACHMENT_BYTES: usize = 9;
const LEASE_BYTES: u64 = 200;

/// Other formats that backups of etcd come in: a signature, its offset, and what to do.
const OTHER_FORMATS: [(&[u8], usize, &str); 8] = [
    (b"\x1f\x8b", 0, "compressed with gzip; decompress it with `gunzip` first"),
    (b"PK\x03\x04", 0, "a ZIP archive; extract the snapshot with `unzip` first"),
    (b"\x28\xb5\x2f\xfd", 0, "compressed with zstd; decompress it with `unzstd` first"),
    (b"\xfd7zXZ\0", 0, "compressed with xz; decompress it with `unxz` first"),
    (b"BZh", 0, "compressed with bzip2; decompress it with `bunzip2` first"),
    (b"ustar", 257, "a tar archive; extract the snapshot with `tar -xf` first"),
    (b"age-encryption.org/", 0, "encrypted with age; decrypt it first"),
    (b"raftletS", 0, "a Raftlet backup; restore it with `raftlet module restore`"),
];

impl Snapshot {
    /// Reads the whole file, so that a corrupt one is rejected before anything is imported.
    pub fn open(path: &Path) -> anyhow::Result<Snapshot> {
        let file = File::open(path)?;
        check_format(&file)?;
        check_hash(&file)?;
        let file = BoltFile::open(file)?;
        let mut buckets = BTreeMap::new();
        file.root().walk(&file, &mut |name, value| {
            buckets.insert(name.to_vec(), Bucket::read(value)?);
            Ok(())
        })?;
        ensure!(buckets.contains_key(&b"key"[..]), "the file is a bbolt database, but not an etcd database");
        let mut snapshot = Snapshot { file, buckets, summary: SnapshotSummary::default() };
        let mut summary = SnapshotSummary { compacted: snapshot.compacted()?, ..SnapshotSummary::default() };
        let (hasher, mut keys) = (RandomState::new(), HashSet::new());
        snapshot.changes(&mut |ImportChange { kv: KeyValue { key, value, mod_revision, lease, .. }, .. }| {
            let of_key = KEY_BYTES + key.len() + if lease == 0 { 0 } else { ATTACHMENT_BYTES + key.len() };
            let is_new = keys.insert(hasher.hash_one(&key));
            summary.store_bytes += (CHANGE_BYTES + key.len() + value.len() + if is_new { of_key } else { 0 }) as u64;
            summary.key_bytes_max = summary.key_bytes_max.max(key.len());
            summary.value_bytes_max = summary.value_bytes_max.max(value.len());
            summary.changes += 1;
            summary.revision = mod_revision;
            Ok(())
        })?;
        summary.revision = summary.revision.max(summary.compacted).max(1);
        summary.leases = snapshot.leases()?.len() as u64;
        summary.store_bytes += summary.leases * LEASE_BYTES;
        let alarms = snapshot.alarms()?;
        summary.has_nospace_alarm = alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Nospace);
        summary.has_corrupt_alarm = alarms.iter().any(|alarm| alarm.alarm() == AlarmType::Corrupt);
        summary.users = snapshot.auth()?.users.len() as u64;
        snapshot.summary = summary;
        Ok(snapshot)
    }

    fn walk(&self, bucket: &str, visit: &mut Visitor) -> anyhow::Result<()> {
        let Some(bucket) = self.buckets.get(bucket.as_bytes()) else { return Ok(()) };
        bucket.walk(&self.file, visit)
    }

    fn entries(&self, bucket: &str) -> anyhow::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
        let mut entries = BTreeMap::new();
        self.walk(bucket, &mut |key, value| {
            entries.insert(key.to_vec(), value.to_vec());
            Ok(())
        })?;
        Ok(entries)
    }

    /// The compaction revision. A scheduled compaction counts, even if it hasn't finished.
    fn compacted(&self) -> anyhow::Result<i64> {
        let meta = self.entries("meta")?;
        let revision = |name: &str| meta.get(name.as_bytes()).and_then(|value| big_endian(value));
        Ok(revision("scheduledCompactRev").max(revision("finishedCompactRev")).unwrap_or(0))
    }

    /// Visits the retained history in revision order.
    pub fn changes(&self, visit: &mut dyn FnMut(ImportChange) -> anyhow::Result<()>) -> anyhow::Result<()> {
        self.walk("key", &mut |revision_key, value| {
            let change = change(revision_key, value).context("a key change is corrupt")?;
            // `etcdutl snapshot restore --bump-revision` leaves a record without a key, at a revision that it marks as compacted.
            if change.kv.key.is_empty() { Ok(()) } else { visit(change) }
        })
    }

    fn alarms(&self) -> anyhow::Result<Vec<AlarmMember>> {
        self.entries("alarm")?
            .keys()
            .map(|alarm| AlarmMember::decode(&**alarm).context("an alarm is corrupt"))
            .collect()
    }

    pub fn leases(&self) -> anyhow::Result<Vec<ImportLease>> {
        let leases = self.entries("lease")?;
        leases.values().map(|lease| ImportLease::decode(&**lease).context("a lease is corrupt")).collect()
    }

    pub fn auth(&self) -> anyhow::Result<ImportAuth> {
        let auth = self.entries("auth")?;
        let revision = auth.get(&b"authRevision"[..]).and_then(|bytes| big_endian(bytes)).unwrap_or(1);
        Ok(ImportAuth {
            enabled: auth.get(&b"authEnabled"[..]).is_some_and(|value| **value == [1]),
            revision: revision as u64,
            users: self.decode_all("authUsers").context("a user is corrupt")?,
            roles: self.decode_all("authRoles").context("a role is corrupt")?,
        })
    }

    fn decode_all<M: prost::Message + Default>(&self, bucket: &str) -> anyhow::Result<Vec<M>> {
        self.entries(bucket)?.values().map(|value| Ok(M::decode(&**value)?)).collect()
    }

    /// The last request of an import: the final revision, users, roles and alarms. `NOSPACE` is left out, because it is
    /// about the source's quota.
    pub fn final_request(&self) -> anyhow::Result<ImportRequest> {
        Ok(ImportRequest {
            revision: self.summary.revision,
            auth: Some(self.auth()?),
            alarms: self.alarms()?.into_iter().filter(|alarm| alarm.alarm() != AlarmType::Nospace).collect(),
            ..ImportRequest::default()
        })
    }
}

fn check_format(file: &File) -> anyhow::Result<()> {
    ensure!(!file.metadata()?.is_dir(), "it is a directory; in etcd's data directory, the database is member/snap/db");
    let mut start = [0; 512];
    let length = file.read_at(&mut start, 0)?;
    // The magic number of bbolt. Beyond it, a database may have any bytes.
    let is_bolt = start[16..20] == 0xed0c_daed_u32.to_le_bytes();
    for (signature, at, what) in OTHER_FORMATS {
        if !is_bolt && start[..length].get(at..).is_some_and(|rest| rest.starts_with(signature)) {
            bail!("the file is {what}");
        }
    }
    Ok(())
}

fn check_hash(mut file: &File) -> anyhow::Result<()> {
    let bytes = file.metadata()?.len();
    if bytes % 512 != HASH_BYTES {
        return Ok(());
    }
    let (mut hash, mut left, mut buffer) = (Sha256::new(), bytes - HASH_BYTES, vec![0; 1 << 20]);
    while left > 0 {
        let some = left.min(1 << 20) as usize;
        file.read_exact(&mut buffer[..some])?;
        hash.update(&buffer[..some]);
        left -= some as u64;
    }
    let mut saved = [0; HASH_BYTES as usize];
    file.read_exact(&mut saved)?;
    ensure!(hash.finalize()[..] == saved, "the file is corrupt: its checksum doesn't match");
    Ok(())
}

fn big_endian(bytes: &[u8]) -> Option<i64> {
    Some(i64::from_be_bytes(bytes.get(..8)?.try_into().ok()?))
}

fn change(revision_key: &[u8], value: &[u8]) -> Option<ImportChange> {
    let deleted = match revision_key.get(17..)? {
        [] => false,
        b"t" => true,
        _ => return None,
    };
    let kv = KeyValue { mod_revision: big_endian(revision_key)?, ..KeyValue::decode(value).ok()? };
    Some(ImportChange { kv, deleted, sub: big_endian(&revision_key[9..])? })
}
