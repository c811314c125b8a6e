//! The preflight checks of a migration, which find what could fail during the cutover while the clients still run. `raftlet etcd
//! check` runs only them; `import` and `mirror` run them first.

use anyhow::{Context as _, bail, ensure};
use clap::Args;
use indicatif::HumanBytes;
use raftlet_admin::ModuleStatus;
use raftlet_etcd::messages::{
    AuthUserListResponse, ImportRequest, ImportResponse, KeyValue, RangeRequest, RangeResponse,
};
use raftlet_etcd::snapshot::SnapshotSummary;
use raftlet_http::text::one_line;

use super::source::{RANGE, Source, SourceArgs, USERS, all_keys};
use super::target::Target;
use super::writers::{format_keys, written_keys};
use super::{ModuleArgs, summarize};
use crate::output::{eprint_line, print_line};

/// The module's limit on a key: the store's, minus its prefix.
const KEY_BYTES_MAX: usize = raftlet_contract::limits::KEY_BYTES_MAX - 16;
/// The default of the module's `MAX_REQUEST_BYTES`.
const REQUEST_BYTES_DEFAULT: usize = 3 << 19;
/// The module rejects writes when only this fraction of its quota is left.
const RESERVE: u64 = 16;
/// How many keys are compared to recognize the source.
const SAMPLE: i64 = 50;
const PAGE: i64 = 10_000;

/// Check whether a running etcd can be migrated into an etcd module, without changing either
///
/// It checks access to both, downloads and validates a snapshot, and compares its size with the module's quota. After a
/// migration, it reports whether anything has written to the old cluster since.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet etcd check http://10.0.0.1:2379 --at /team-a")]
pub struct CheckArgs {
    #[command(flatten)]
    pub source: SourceArgs,
    #[command(flatten)]
    pub module: ModuleArgs,
}

pub const UNRECOGNIZED: &str = "the source has compacted the module's revision, and no key shows that it is the etcd that the module \
                                has copied; check the URL, and run `raftlet etcd mirror` without --cutover to copy it again";

/// The source is not the cluster that the module has copied. Retrying can't help.
#[derive(Debug, thiserror::Error)]
#[error("{url} is not the etcd that the module has copied: {reason}. Check the URL; nothing was changed")]
pub struct WrongSource {
    url: String,
    reason: String,
}

impl CheckArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let (source, mut target) = (self.source.connect().await?, Target::new(self.module));
        let version = check_source(&source).await?;
        let progress = target.take(&ImportRequest::default()).await?;
        if !progress.importing && progress.opened > 0 {
            print_line(check_unchanged(&source, &progress, target.at()).await?);
            return Ok(());
        }
        check_module(&mut target).await?;
        check_distinct(&source, &mut target).await?;
        if !check_same_source(&source, &mut target).await? {
            eprint_line(format_args!("warning: {UNRECOGNIZED}"));
        }
        if progress.importing {
            // The module may have only a part of its last revision.
            compare(&source, &mut target, progress.revision - 1).await?;
        }
        let summary = source.snapshot().await?.summary;
        check_data(&summary, &target).await?;
        print_line(format_args!("etcd {version} at {} has {}.", source.url, summarize(&summary)));
        print_line(format_args!(
            "It can be migrated into the module at {}, where it needs about {}.",
            target.at(),
            HumanBytes(summary.store_bytes)
        ));
        Ok(())
    }
}

/// Makes each kind of call that the cutover makes. Returns the source's version.
pub async fn check_source(source: &Source) -> anyhow::Result<String> {
    let checked = async {
        let version = source.status().await?.version;
        source.watch(source.revision().await? + 1, false).await?.next().await?;
        source.leases().await?;
        source.has_users().await?;
        source.auth().await?;
        anyhow::Ok(version)
    };
    checked.await.with_context(|| format!("can't migrate from {}", source.url))
}

/// Checks that the module can receive a migration, and that clients will reach it.
pub async fn check_module(target: &mut Target) -> anyhow::Result<()> {
    if !target.take(&ImportRequest::default()).await?.importing {
        let RangeResponse { count, .. } = target.call(RANGE, &RangeRequest { count_only: true, ..all_keys(0) }).await?;
        let AuthUserListResponse { users: names, .. } = target.call(USERS, &()).await?;
        ensure!(count == 0 && names.is_empty(), target.not_empty());
    }
    let at = target.at();
    if target.status().await.is_some_and(|module| module.hosts.is_empty() && at != "/") {
        eprint_line(format_args!(
            "note: the module at {at} has no host name, so etcd clients reach it only with a certificate for this path; add one \
             with `raftlet module deploy --at {at} --host NAME`"
        ));
    }
    Ok(())
}

/// Checks that the source isn't the module itself.
pub async fn check_distinct(source: &Source, target: &mut Target) -> anyhow::Result<()> {
    let one = RangeRequest { key: vec![0], ..RangeRequest::default() };
    let (RangeResponse { header, .. }, in_source) = (target.call(RANGE, &one).await?, source.header().await?);
    // Modules from before feature level 4 share their cluster's ID.
    let is_same = header.is_some_and(|in_target| {
        (in_target.cluster_id, in_target.revision) == (in_source.cluster_id, in_source.revision)
    });
    ensure!(!is_same, "{} is the module at {} itself; give the URL of the old etcd", source.url, target.at());
    Ok(())
}

/// Checks that the data of a snapshot fits the module.
pub async fn check_data(found: &SnapshotSummary, target: &Target) -> anyhow::Result<()> {
    ensure!(
        found.key_bytes_max <= KEY_BYTES_MAX,
        "the source has a key of {} bytes, but the module's limit is {KEY_BYTES_MAX}; delete that key, and compact the source",
        found.key_bytes_max
    );
    if let Some(module) = target.status().await {
        check_quota(&module, found.store_bytes)?;
    }
    if found.value_bytes_max > REQUEST_BYTES_DEFAULT {
        eprint_line(format_args!(
            "warning: the source has a value of {}; to write such values, clients need the module setting MAX_REQUEST_BYTES, and \
             above 2 MiB the nodes' --body-bytes-max",
            HumanBytes(found.value_bytes_max as u64)
        ));
    }
    if found.revision <= 1 {
        eprint_line("warning: nothing has ever been written to the source; check that it is the right one");
    }
    if found.has_nospace_alarm {
        eprint_line(
            "note: the source has a NOSPACE alarm, which is not imported, because the module has its own quota",
        );
    }
    if found.has_corrupt_alarm {
        eprint_line(
            "warning: the source has a CORRUPT alarm, so the module will reject requests too; check the data, and then run \
             `etcdctl alarm disarm` on the module",
        );
    }
    Ok(())
}

/// Checks that a module with so many bytes still accepts writes.
pub fn check_quota(module: &ModuleStatus, bytes: u64) -> anyhow::Result<()> {
    let (at, quota) = (one_line(&module.path), module.limits.store_bytes_max);
    ensure!(
        quota == 0 || bytes < quota - quota / RESERVE,
        "the keys and their history need about {}, which leaves no space in the quota of the module at {at} ({}); compact the \
         source, or raise the quota with `raftlet module deploy --at {at} --limit store_bytes_max=SIZE`",
        HumanBytes(bytes),
        HumanBytes(quota)
    );
    Ok(())
}

/// Checks that the source continues the history that the module has copied so far, if any. The cluster ID isn't enough: etcd
/// derives it from its configuration, so one that has lost its data keeps it. Returns false if it is impossible to tell.
pub async fn check_same_source(source: &Source, target: &mut Target) -> anyhow::Result<bool> {
    let progress = target.take(&ImportRequest::default()).await?;
    if !progress.importing || progress.revision <= 1 {
        return Ok(true);
    }
    let revision = progress.revision;
    check_identity(source, progress.source, revision).await?;
    let sample = |revision| RangeRequest { limit: SAMPLE, ..all_keys(revision) };
    let at_revision = source.range(&sample(revision)).await?;
    let mut is_recognized = at_revision.is_some();
    let in_source = match at_revision {
        Some(in_source) => in_source,
        None => source.range(&sample(0)).await?.unwrap_or_default(),
    };
    // The module may have only a part of its last revision.
    for expected in in_source.kvs.iter().filter(|kv| kv.create_revision < revision) {
        let one = RangeRequest { key: expected.key.clone(), ..RangeRequest::default() };
        let RangeResponse { kvs, .. } = target.call(RANGE, &one).await?;
        let is_same = |in_target: &KeyValue| {
            in_target == expected
                || expected.mod_revision >= revision && in_target.create_revision == expected.create_revision
        };
        let reason =
            || format!("its key {} differs at revision {revision}", format_keys(std::slice::from_ref(&expected.key)));
        ensure!(kvs.first().is_some_and(is_same), WrongSource { url: source.url.to_string(), reason: reason() });
        is_recognized = true;
    }
    Ok(is_recognized)
}

/// Compares all keys on both sides at a revision. Revisions are preserved, so equal revisions imply equal values. Returns false
/// if the source doesn't have that revision.
pub async fn compare(source: &Source, target: &mut Target, revision: i64) -> anyhow::Result<bool> {
    if revision < 1 {
        return Ok(false);
    }
    let mut page = RangeRequest { keys_only: true, limit: PAGE, ..all_keys(revision) };
    loop {
        let Some(mut in_source) = source.range(&page).await? else { return Ok(false) };
        let mut in_target: RangeResponse = target.call(RANGE, &page).await?;
        // Only older versions of etcd include the lease when they are asked for keys.
        in_source.kvs.iter_mut().chain(&mut in_target.kvs).for_each(|kv| kv.lease = 0);
        if in_source.kvs != in_target.kvs {
            let same = in_source
                .kvs
                .iter()
                .zip(&in_target.kvs)
                .take_while(|(in_source, in_target)| in_source == in_target)
                .count();
            let key =
                [in_source.kvs.get(same), in_target.kvs.get(same)].into_iter().flatten().map(|kv| kv.key.clone()).min();
            bail!(
                "the key {} differs from the source's at revision {revision}; check the URL",
                format_keys(key.as_slice())
            );
        }
        let Some(last) = in_target.kvs.last().filter(|_| in_target.more || in_source.more) else { return Ok(true) };
        page.key = [&last.key[..], &[0]].concat();
    }
}

/// Returns the source's revision, if it has this ID (unless that is 0) and at least this revision.
async fn check_identity(source: &Source, id: u64, revision: i64) -> anyhow::Result<i64> {
    let header = source.header().await?;
    let reason = if ![0, header.cluster_id].contains(&id) {
        format!("its cluster ID is {:x}, not {id:x}", header.cluster_id)
    } else if header.revision < revision {
        format!("it is at revision {}, before the module's {revision}, so it may have lost its data", header.revision)
    } else {
        return Ok(header.revision);
    };
    Err(WrongSource { url: source.url.to_string(), reason }.into())
}

/// Checks that no client has written to the source since the module was opened. Returns a sentence that says so.
pub async fn check_unchanged(source: &Source, progress: &ImportResponse, at: &str) -> anyhow::Result<String> {
    let (url, opened) = (&source.url, progress.opened);
    let keys = written_keys(source, opened, check_identity(source, progress.source, opened).await?).await?;
    if !keys.is_empty() {
        bail!(
            "{url} was written to after revision {opened}, at which the module at {at} was opened: {}\n\
             the module lacks these writes; stop that client, and copy what it has written",
            format_keys(&keys)
        );
    }
    Ok(format!("No client has written to {url} since revision {opened}, at which the module at {at} was opened."))
}
