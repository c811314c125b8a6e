//! `raftlet snapshot save`: downloads a backup from a node, once or periodically, verifies it, optionally encrypts it,
//! and stores it through `host/backup/src/lib.rs`.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use age::x25519::Recipient;
use anyhow::{Context as _, anyhow, bail, ensure};
use clap::Args;
use indicatif::{HumanBytes, ProgressBar};

use super::describe;
use crate::admin_client::AdminArgs;
use crate::hints;
use crate::output::{eprint_line, event, print_line};
use crate::progress::Progress;
use crate::signals::ShutdownSignals;
use raftlet_admin::{Client, ClientError, Operation};
use raftlet_backup::encryption::RECIPIENTS_MAX;
use raftlet_backup::{self as backup, BackupDir, Name, Position, TempFile, encryption, write_error};
use raftlet_client::Url;
use raftlet_raft::identity::random;
use raftlet_state::snapshot::{Summary, verify};

/// The delay after a failed backup. It doubles with each failure, up to the backup interval.
const BACKOFF_FIRST: Duration = Duration::from_secs(60);
/// How often to check the wall clock while waiting.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// Save a backup of a running cluster to a file, a directory or S3
///
/// The backup contains every write that was acknowledged before the command started. It gets its final name only when
/// it is complete and verified.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  raftlet snapshot save monday.snapshot\n  raftlet snapshot save monday.snapshot --admin 127.0.0.1:7080\n  raftlet snapshot save team-a.snapshot --at /team-a\n  raftlet snapshot save s3://backups/raftlet --every 1h --keep 24\n  raftlet snapshot save s3://backups/raftlet --every 1h --keep 24 --at /team-a\n\nFor S3, set AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and, for temporary credentials, AWS_SESSION_TOKEN. Set AWS_REGION for Amazon S3, or AWS_ENDPOINT_URL for another provider (`https://BUCKET.HOST` if it requires virtual-hosted-style requests). AWS_CA_BUNDLE names a file with CA certificates for the endpoint."
)]
pub struct SaveArgs {
    /// File to write. With --every or --keep, a directory; or `s3://BUCKET/PREFIX`. In those cases each backup is named
    /// automatically
    pub file: PathBuf,
    #[command(flatten)]
    pub node: AdminArgs,
    /// Back up only the module at this path, for `raftlet module restore`. In a directory or S3 prefix, its backups are
    /// below `modules/PATH`
    #[arg(long, value_name = "PATH")]
    pub at: Option<String>,
    /// Overwrite FILE if it exists
    #[arg(long)]
    pub force: bool,
    /// Save a backup now and then at this interval, until Ctrl-C. FILE must be a directory or S3 prefix
    #[arg(long, value_name = "TIME", value_parser = parse_interval)]
    pub every: Option<Duration>,
    /// After saving, delete all but the newest N backups of this cluster. FILE must be a directory or S3 prefix
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// Encrypt the backup for this public key from age-keygen. Can be repeated
    #[arg(short, long = "recipient", value_name = "KEY", value_parser = encryption::recipient)]
    pub recipients: Vec<Recipient>,
}

fn parse_interval(text: &str) -> Result<Duration, String> {
    let every = humantime::parse_duration(text).map_err(|e| e.to_string())?;
    let allowed = Duration::from_secs(1)..=Duration::from_secs(366 * 86400);
    if allowed.contains(&every) { Ok(every) } else { Err("must be at least 1s and at most a year".into()) }
}

/// The outcome of one backup round.
enum Saved {
    /// This process saved a backup. `message` is the line to print, and `of` the cluster ID.
    Here { message: String, of: u64 },
    /// Another machine has saved a recent backup. Check again at this time.
    ByAnother(SystemTime),
}

impl SaveArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        ensure!(
            self.recipients.len() <= RECIPIENTS_MAX,
            "--recipient can be given at most {RECIPIENTS_MAX} times, not {}",
            self.recipients.len()
        );
        let is_directory = backup::is_remote(&self.file) || self.every.is_some() || self.keep.is_some();
        if is_directory { self.to_directory().await } else { self.to_file().await }
    }

    async fn to_file(&self) -> anyhow::Result<()> {
        let file = &self.file;
        let path_text = file.display();
        if file.is_dir() {
            bail!(
                "{path_text} is a directory; give a file name, or add --keep or --every to name backups automatically"
            );
        }
        if file.exists() && !self.force {
            bail!("{path_text} already exists; choose another name, or add --force to overwrite it");
        }
        let admin = self.node.url().await?;
        let name = file.file_name().ok_or_else(|| anyhow!("{path_text} has no file name"))?;
        let directory = file.parent().filter(|p| !p.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let temp_file = TempFile::named(directory, name).map_err(write_error(directory))?;
        let summary = self.make(&admin, &temp_file).await?;
        temp_file.finish(file, self.force).with_context(|| format!("can't write {path_text}"))?;
        print_line(format_args!("saved {path_text}: {}", describe(&summary)));
        Ok(())
    }

    async fn to_directory(&self) -> anyhow::Result<()> {
        if backup::is_file(&self.file) {
            bail!(
                "{} is the name of a backup file; give a directory or S3 prefix, in which backups are named \
                 automatically",
                self.file.display()
            );
        }
        let mut signals = ShutdownSignals::new()?;
        let mut directory = BackupDir::of(&self.file, self.at.as_deref())?;
        let mut due = SystemTime::now();
        let mut backoff = BACKOFF_FIRST;
        let mut cluster = None;
        loop {
            let saved = async {
                sleep_until(due, self.every.unwrap_or_default()).await;
                if let Some((cluster, every)) = cluster.zip(self.every)
                    && let Some(later) = saved_by_another(&directory.list().await?, cluster, every, SystemTime::now())
                {
                    return Ok(Saved::ByAnother(later));
                }
                self.save(&mut directory).await
            };
            let started = due.max(SystemTime::now());
            let saved = tokio::select! {
                saved = saved => saved,
                signal = signals.next() => {
                    directory.abort_uploads().await;
                    if self.every.is_some() {
                        return Ok(());
                    }
                    bail!("interrupted by {signal} before the backup was saved")
                }
            };
            let Some(every) = self.every else {
                if let Saved::Here { message, .. } = saved? {
                    print_line(message);
                }
                return Ok(());
            };
            match saved {
                Ok(Saved::Here { message, of }) => {
                    event(message);
                    cluster = Some(of);
                    (due, backoff) = (started + every, BACKOFF_FIRST);
                }
                Ok(Saved::ByAnother(later)) => (due, backoff) = (later, BACKOFF_FIRST),
                Err(error) => {
                    let (now, wait) = (SystemTime::now(), backoff.min(every));
                    let delay = humantime::format_duration(wait);
                    eprint_line(format_args!(
                        "{} {error:#}; retrying in {delay}",
                        humantime::format_rfc3339_seconds(now)
                    ));
                    (due, backoff) = (now + wait, backoff * 2);
                }
            }
        }
    }

    /// Saves one backup, then deletes old ones as `--keep` requires.
    async fn save(&self, directory: &mut BackupDir) -> anyhow::Result<Saved> {
        // The given directory must exist, because a missing one may be a volume that isn't mounted.
        if let Some(at) = self.at.as_deref().filter(|_| self.file.is_dir()) {
            let module_dir = backup::module_location(&self.file, at)?;
            raftlet_disk::create_durably(&module_dir).map_err(write_error(&module_dir))?;
        }
        // Fail before the node does the work of building a snapshot.
        directory.check().await?;
        let started = SystemTime::now();
        // Look the node up each time: the previous one may be down.
        let admin = self.node.url().await?;
        let temp_file = directory.begin()?;
        let summary = self.make(&admin, &temp_file).await?;
        let bytes = temp_file.file().metadata()?.len();
        let (header, of) = (&summary.header, summary.header.cluster);
        let name = Name::new(started, Position::of(header), of, !self.recipients.is_empty());
        let spinner = ProgressBar::new_spinner().with_message(format!("storing {}", HumanBytes(bytes)));
        spinner.enable_steady_tick(Duration::from_millis(100));
        let stored = directory.put(&name, temp_file).await;
        spinner.finish_and_clear();
        stored?;
        let saved = format!("saved {}: {}", directory.path(&name).display(), describe(&summary));
        let Some(keep) = self.keep else { return Ok(Saved::Here { message: saved, of }) };
        let deleted = directory
            .apply_retention(keep as usize, &name, bytes)
            .await
            .with_context(|| format!("{saved}; but deleting older backups failed"))?;
        let message = if deleted > 0 { format!("{saved}; {deleted} older deleted") } else { saved };
        Ok(Saved::Here { message, of })
    }

    /// Writes a verified backup to `temp_file`, encrypted if there are recipients.
    async fn make(&self, admin: &Url, temp_file: &TempFile) -> anyhow::Result<Summary> {
        if self.recipients.is_empty() {
            return self.fetch(admin, temp_file).await;
        }
        // The plaintext must not be written to the backup directory.
        let plaintext = TempFile::anonymous(&backup::temp_dir()).map_err(write_error(&backup::temp_dir()))?;
        let summary = self.fetch(admin, &plaintext).await?;
        let done = encryption::encrypt(&plaintext.path(), temp_file.file(), &self.recipients);
        done.with_context(|| format!("can't write into {}", temp_file.directory.display()))?;
        Ok(summary)
    }

    async fn fetch(&self, admin: &Url, temp_file: &TempFile) -> anyhow::Result<Summary> {
        let Some(at) = &self.at else { return fetch(&self.node, admin, Operation::DownloadCluster, temp_file).await };
        let fetched = fetch(&self.node, admin, Operation::DownloadModule { at: at.clone() }, temp_file).await;
        self.node.with_valid_names(hints::Name::Module(at), fetched).await
    }
}

/// If this period already has a backup, returns when to check again.
///
/// Several machines may back up one cluster into one directory. If each saved its own, `--keep` would cover only a
/// fraction of the intended time. The next check is slightly late, so that the same machine keeps saving while it is
/// up. Backups dated in the future are ignored.
fn saved_by_another(all: &[(Name, u64)], cluster: u64, every: Duration, now: SystemTime) -> Option<SystemTime> {
    let time = |name: &Name| humantime::parse_rfc3339(&name.time()).ok().filter(|time| *time <= now);
    let newest = all.iter().filter(|(name, _)| name.cluster == cluster).filter_map(|(name, _)| time(name)).max()?;
    let late = every / 20;
    let late = late + late.mul_f64(f64::from(random() as u32) / f64::from(u32::MAX));
    (newest + every > now).then_some(newest + every + late)
}

/// Sleeps until `due`, but at most for `longest`. Uses the wall clock, because the monotonic clock stops while the
/// machine is suspended.
async fn sleep_until(due: SystemTime, longest: Duration) {
    let latest = SystemTime::now() + longest;
    while let Ok(left) = due.min(latest).duration_since(SystemTime::now())
        && !left.is_zero()
    {
        tokio::time::sleep(left.min(CLOCK_POLL_INTERVAL)).await;
    }
}

/// Downloads a snapshot into `temp_file` and verifies it.
async fn fetch(node: &AdminArgs, admin: &Url, operation: Operation, temp_file: &TempFile) -> anyhow::Result<Summary> {
    let (mut out, directory) = (temp_file.file(), temp_file.directory.display());
    let (progress, mut bytes) = (Progress::new(), 0);
    let on_chunk = |chunk: &[u8], total: Option<u64>| {
        bytes += chunk.len() as u64;
        progress.show("saving", Some((bytes, total.unwrap_or(0))));
        out.write_all(chunk)
    };
    let fetched = Client::new(admin.clone()).download(operation, on_chunk).await;
    drop(progress);
    let error = match fetched {
        Ok(()) => return verify(&temp_file.path()).context("the downloaded snapshot is invalid"),
        Err(ClientError::Output(error)) => anyhow::bail!("can't write into {directory}: {error}"),
        Err(error) => node.explain(error).await,
    };
    Err(error.context(format!("{admin} returned no snapshot")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_backup_by_another_machine_postpones_save() {
        let at = |seconds: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000 + seconds);
        let every = Duration::from_secs(3600);
        let all = [(5000, 1), (3000, 2), (1000, 1), (0, 1)]
            .map(|(at_s, cluster)| (Name::new(at(at_s), Position::default(), cluster, false), 1));
        let next_check = |cluster, now| saved_by_another(&all, cluster, every, at(now));
        let later = next_check(1, 2000).expect("another machine has saved it at 1000");
        assert!((at(4600 + 180)..=at(4600 + 360)).contains(&later), "{later:?}");
        assert_eq!(next_check(1, 4600), None, "it is time");
        assert!(next_check(1, 5001).is_some());
        assert_eq!(next_check(3, 2000), None, "other clusters' don't count");
    }
}
