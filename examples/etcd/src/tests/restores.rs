//! The promise of a restore: the keys are those of the backup, no revision is issued twice, and no watch misses a change
//! without being told.

use std::collections::BTreeMap;
use std::time::Duration;

use raftlet_machine::guest::KeyRange;

use super::snapshots::delete;
use super::*;
use crate::proto::pb::{WatchOp, WatchRequest, WatchResponse};

type Keys = BTreeMap<Vec<u8>, Vec<u8>>;

/// A client that lists the keys, and then keeps its copy current with a watch, as Kubernetes does.
struct Informer {
    keys: Keys,
    stream: Stream,
}

fn list(host: &mut Host, revision: i64) -> Result<(Keys, i64), String> {
    let all = pb::RangeRequest { key: vec![0], range_end: vec![0], revision, ..Default::default() };
    let found: pb::RangeResponse = call(host, "/etcdserverpb.KV/Range", &all)?;
    Ok((found.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect(), found.header.unwrap().revision))
}

impl Informer {
    fn new(host: &mut Host) -> Informer {
        let (keys, revision) = list(host, 0).unwrap();
        let create = pb::WatchCreateRequest {
            key: vec![0],
            range_end: vec![0],
            start_revision: revision + 1,
            ..Default::default()
        };
        let mut stream = Stream::new("/etcdserverpb.Watch/Watch");
        stream.send::<WatchResponse>(host, &WatchRequest { watch_op: Some(WatchOp::CreateRequest(create)) });
        Informer { keys, stream }
    }

    fn catch_up(&mut self, host: &mut Host) {
        for response in self.stream.poll::<WatchResponse>(host) {
            if response.canceled {
                assert!(response.compact_revision > 0);
                return *self = Informer::new(host);
            }
            for event in response.events {
                match (event.r#type(), event.kv.unwrap()) {
                    (pb::EventType::Put, kv) => self.keys.insert(kv.key, kv.value),
                    (pb::EventType::Delete, kv) => self.keys.remove(&kv.key),
                };
            }
        }
    }
}

#[test]
fn random_restores_reuse_no_revision_and_mislead_no_watch() {
    for seed in 0..40 {
        let (mut rng, mut host) = (fastrand::Rng::with_seed(seed), Host::default());
        // With a clock that stands still, only the live revision bounds the next one.
        let has_clock = seed % 2 == 0;
        host.context.time_ms = if has_clock { 1_800_000_000_000 } else { 0 };
        let (mut model, mut highest) = (Keys::new(), 1);
        let mut backups = vec![(host.backup(), model.clone())];
        let mut informer = Informer::new(&mut host);
        for step in 0..150 {
            let key = rng.u8(..6).to_string();
            host.advance(Duration::from_millis(if has_clock { rng.u64(1..3_000) } else { 0 }));
            match rng.u8(..12) {
                0 => backups.push((host.backup(), model.clone())),
                1 => {
                    let (backup, keys) = &backups[rng.usize(..backups.len())];
                    if has_clock && rng.bool() {
                        // After a disaster, the backup is restored into a new module.
                        let time_ms = host.context.time_ms;
                        host = Host::default();
                        host.context.time_ms = time_ms;
                    }
                    host.restore(backup);
                    model = keys.clone();
                    assert!(list(&mut host, highest).unwrap_err().contains("compacted"), "seed {seed}");
                }
                2 => {
                    delete(&mut host, &key, "");
                    model.remove(key.as_bytes());
                }
                3..6 => {
                    informer.catch_up(&mut host);
                    assert_eq!(informer.keys, model, "seed {seed}, step {step}");
                }
                _ => {
                    assert!(put(&mut host, &key, &step.to_string(), 0) > highest, "seed {seed}, step {step}");
                    model.insert(key.into(), step.to_string().into());
                }
            }
            let (keys, revision) = list(&mut host, 0).unwrap();
            assert!(keys == model && (highest..1 << 53).contains(&revision), "seed {seed}, step {step}");
            highest = revision;
        }
    }
}

#[test]
fn a_restore_frees_the_history_renews_leases_and_raises_the_auth_revision() {
    let mut host = Host::default();
    let grant = pb::LeaseGrantRequest { id: 7, ttl: 30 };
    let _: pb::LeaseGrantResponse = call(&mut host, "/etcdserverpb.Lease/LeaseGrant", &grant).unwrap();
    (0..5).for_each(|_| _ = put(&mut host, "a", "x", 7));
    let backup = host.backup();
    host.advance(Duration::from_secs(100));
    host.restore(&backup);
    host.advance(Duration::from_secs(29));
    assert_eq!((get(&mut host, "a").as_deref(), host.store().count(&KeyRange::prefix(b"h"))), (Some("x"), 1));
    host.advance(Duration::from_secs(2));
    assert_eq!(get(&mut host, "a"), None);
    let status: pb::AuthStatusResponse = call(&mut host, "/etcdserverpb.Auth/AuthStatus", &pb::Empty {}).unwrap();
    assert_eq!(status.auth_revision, 100_000_000);
}

#[test]
fn a_restore_never_disables_authentication() {
    use super::users::{authenticate, put_with, with_users};
    let mut open = Host::default();
    put_with(&mut open, "x", "").unwrap();
    let mut host = with_users();
    let with_authentication = host.backup();
    host.restore(&open.backup());
    assert_eq!(put_with(&mut host, "x", ""), Err("etcdserver: user name is empty".into()));
    let [root, ann] = ["root", "ann"].map(|name| authenticate(&mut host, name));
    assert_eq!(put_with(&mut host, "token", &ann), Err("etcdserver: permission denied".into()));
    assert_eq!(put_with(&mut host, "token", &root), Ok(()));

    open.restore(&with_authentication);
    assert!(put_with(&mut open, "x", "").is_err());
}
