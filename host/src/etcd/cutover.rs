//! `raftlet etcd mirror --cutover`: verifies the copy while it waits for the source to be quiet, and then opens the module.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use raftlet_etcd::messages::{
    AuthRoleListResponse, AuthStatusResponse, AuthUserListResponse, ImportLease, ImportRequest, ImportResponse,
    ImportStep, LeaseLeasesResponse, RangeRequest, RangeResponse,
};
use tokio::time::sleep;

use super::check::{check_quota, check_unchanged, compare};
use super::mirror::Mirror;
use super::source::{AUTH_STATUS, LEASES, RANGE, ROLES, Source, USERS, all_keys};
use super::writers::{Observer, still_written};
use crate::output::{counted, print_line};

/// Attempts to find a moment in which no lease expires.
const ATTEMPTS: u32 = 100;
/// How long the source is observed after the module was opened.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(2);

impl Mirror {
    pub(super) async fn cut_over(&mut self, source: &Source, quiet_period: Duration) -> anyhow::Result<()> {
        let (started, url, at) = (Instant::now(), &source.url, self.target.at().to_owned());
        print_line(format_args!(
            "Waiting until {url} has had no writes for {}.",
            humantime::format_duration(quiet_period)
        ));
        let mut observer = Observer::begin(source).await?;
        self.catch_up(source).await?;
        // Before leases and users are changed to match the source, which may be the wrong one.
        let has_compared = compare(source, &mut self.target, self.revision).await?;
        ensure!(has_compared, "the source was compacted meanwhile; run --cutover again");
        self.follow_compaction(source).await?;
        observer.wait_until_quiet(source, quiet_period).await?;
        self.sync_users(source).await?;
        let keys = self.settle(source, &mut observer).await?;
        if let Some(module) = self.target.status().await {
            check_quota(&module, module.bytes)?;
        }
        let progress = self.target.take(&ImportRequest::of(ImportStep::Open)).await?;
        let (keys, revision, seconds) = (counted(keys, "key"), self.revision, started.elapsed().as_secs_f64());
        print_line(format_args!("Both have the same {keys} at revision {revision}. Clients of {url} can now use the"));
        print_line(format_args!("module at {at}. The cutover took {seconds:.1} s."));
        sleep(OBSERVATION_PERIOD.min(quiet_period)).await;
        print_line(
            check_unchanged(source, &ImportResponse { opened: revision, ..progress }, &at)
                .await
                .context("the module is open")?,
        );
        print_line(
            "To check that again before you shut the source down, run `raftlet etcd check` with the same arguments.",
        );
        Ok(())
    }

    /// Brings the keys and the leases to one revision of the source. Returns the number of keys.
    async fn settle(&mut self, source: &Source, observer: &mut Observer) -> anyhow::Result<u64> {
        for _ in 0..ATTEMPTS {
            self.catch_up(source).await?;
            self.sync_leases(source).await?;
            let written = observer.written_keys(source).await?;
            ensure!(written.is_empty(), still_written(source, &written));
            let count = RangeRequest { count_only: true, ..all_keys(0) };
            let in_source = source.range(&count).await?.unwrap_or_default();
            if in_source.header.is_some_and(|header| header.revision == self.revision) {
                let RangeResponse { count: in_target, .. } = self.target.call(RANGE, &count).await?;
                ensure!(
                    in_target == in_source.count,
                    "the source has {}, but the module has {in_target}",
                    counted(in_source.count as u64, "key")
                );
                return Ok(in_target as u64);
            }
        }
        bail!("leases of {} expire faster than they can be copied; run --cutover again", source.url)
    }

    /// Synchronizes the set of leases. A lease without keys appears in no revision.
    async fn sync_leases(&mut self, source: &Source) -> anyhow::Result<()> {
        let in_source: BTreeSet<i64> = source.leases().await?.into_iter().collect();
        let LeaseLeasesResponse { leases, .. } = self.target.call(LEASES, &()).await?;
        let in_target: BTreeSet<i64> = leases.into_iter().map(|lease| lease.id).collect();
        let mut leases: Vec<ImportLease> =
            in_target.difference(&in_source).map(|id| ImportLease { id: *id, ttl: 0 }).collect();
        for id in in_source.difference(&in_target) {
            leases.push(source.lease(*id).await?);
        }
        for leases in leases.chunks(super::REQUEST_CHANGES) {
            self.send(&ImportRequest { leases: leases.to_vec(), ..ImportRequest::default() }).await?;
        }
        Ok(())
    }

    /// Synchronizes users and roles. Password hashes are available only from a snapshot.
    async fn sync_users(&mut self, source: &Source) -> anyhow::Result<()> {
        let is_current = match source.auth().await? {
            Some(in_source) => {
                let in_target: AuthStatusResponse = self.target.call(AUTH_STATUS, &()).await?;
                (in_source.enabled, in_source.auth_revision) == (in_target.enabled, in_target.auth_revision)
            }
            // etcd 3.4 doesn't say whether they have changed.
            None => {
                let (users, roles): (AuthUserListResponse, AuthRoleListResponse) =
                    (self.target.call(USERS, &()).await?, self.target.call(ROLES, &()).await?);
                users.users.is_empty() && roles.roles.is_empty() && !source.has_users().await?
            }
        };
        if is_current {
            return Ok(());
        }
        let auth = source.snapshot().await?.auth()?;
        self.send(&ImportRequest { auth: Some(auth), ..ImportRequest::default() }).await
    }
}
