//! Detects clients that still write to the source cluster. Expiring leases create revisions too, but don't count: the module
//! expires them by itself.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::bail;
use prost::Message as _;
use raftlet_etcd::messages::{Event, WatchResponse};
use tokio::time::{sleep, timeout};

use super::source::Source;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const EVENTS_TIMEOUT: Duration = Duration::from_secs(10);
const LISTED_KEYS_MAX: usize = 5;
/// How many leases are checked for renewals.
const LEASES_MAX: usize = 500;
/// Remaining TTLs are whole seconds, and are read one after the other.
const TTL_TOLERANCE_SECONDS: i64 = 2;

/// Some of the keys that clients have written after the revision `from`, up to `to`.
pub async fn written_keys(source: &Source, mut from: i64, to: i64) -> anyhow::Result<Vec<Vec<u8>>> {
    let mut keys = BTreeSet::new();
    if from >= to {
        return Ok(Vec::new());
    }
    let mut responses = source.watch(from + 1, true).await?;
    while from < to && keys.is_empty() {
        let response = timeout(EVENTS_TIMEOUT, responses.next()).await.unwrap_or(Ok(None))?;
        let Some(response) = response.map(WatchResponse::decode).transpose()?.filter(|response| !response.canceled)
        else {
            bail!("{} has changed since revision {from}, and no longer has the history that shows how", source.url);
        };
        for Event { r#type: kind, kv, prev_kv } in response.events {
            if kind == 1 && prev_kv.is_none() {
                bail!(
                    "{} has deleted a key since revision {from}, and no longer has the history that shows whether its lease had expired",
                    source.url
                );
            }
            let (kv, lease) = (kv.unwrap_or_default(), prev_kv.map_or(0, |before| before.lease));
            from = kv.mod_revision;
            let has_expired = kind == 1 && lease != 0 && source.lease_time(lease).await?.granted_ttl <= 0;
            keys.extend((!has_expired).then_some(kv.key));
        }
    }
    Ok(keys.into_iter().collect())
}

/// Keys, for a message.
pub fn format_keys(keys: &[Vec<u8>]) -> String {
    let quoted = keys.iter().take(LISTED_KEYS_MAX).map(|key| format!("\"{}\"", key.escape_ascii()));
    quoted.chain((keys.len() > LISTED_KEYS_MAX).then(|| "...".into())).collect::<Vec<_>>().join(", ")
}

/// Observes the source from some moment on.
pub struct Observer {
    since: Instant,
    /// No client has written between that moment and this revision.
    revision: i64,
    /// Leases with their remaining TTLs, and when each was read.
    leases: Vec<(i64, i64, Instant)>,
}

impl Observer {
    pub async fn begin(source: &Source) -> anyhow::Result<Observer> {
        let (since, revision, mut leases) = (Instant::now(), source.revision().await?, Vec::new());
        for id in source.leases().await?.into_iter().take(LEASES_MAX) {
            leases.push((id, source.lease_time(id).await?.ttl, Instant::now()));
        }
        Ok(Observer { since, revision, leases })
    }

    /// The keys that were written since the last call.
    pub async fn written_keys(&mut self, source: &Source) -> anyhow::Result<Vec<Vec<u8>>> {
        let now = source.revision().await?;
        written_keys(source, std::mem::replace(&mut self.revision, now), now).await
    }

    /// Waits until no client has written a key or renewed a lease for this long. Clients that are just stopping get one such
    /// period to do so.
    pub async fn wait_until_quiet(&mut self, source: &Source, period: Duration) -> anyhow::Result<()> {
        let first_started = self.since;
        loop {
            let is_over = self.since.elapsed() >= period;
            let keys = self.written_keys(source).await?;
            if !keys.is_empty() {
                if first_started.elapsed() >= period {
                    return Err(still_written(source, &keys));
                }
                *self = Observer::begin(source).await?;
            } else if is_over {
                return self.check_leases(source).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn check_leases(&self, source: &Source) -> anyhow::Result<()> {
        for (id, before, read) in &self.leases {
            let expected = before - read.elapsed().as_secs() as i64;
            if source.lease_time(*id).await?.ttl > (expected + TTL_TOLERANCE_SECONDS).max(0) {
                bail!(
                    "a client of {} still renews the lease {id:x}; `etcdctl lease timetolive {id:x} --keys` shows its keys. Stop \
                     all clients, and run --cutover again",
                    source.url
                );
            }
        }
        Ok(())
    }
}

pub fn still_written(source: &Source, keys: &[Vec<u8>]) -> anyhow::Error {
    anyhow::anyhow!(
        "{} is still receiving writes, to {}; stop all writers, and run --cutover again",
        source.url,
        format_keys(keys)
    )
}
