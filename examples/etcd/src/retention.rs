//! Automatic compaction, configured by two module settings that correspond to etcd's `--auto-compaction-mode` and
//! `--auto-compaction-retention`. While the history grows, a scheduled request periodically samples the revision, and
//! compacts up to the latest sample that is outside the retention period.
//!
//! | key in the store | value |
//! |---|---|
//! | `b` | Empty. Marks a store that was created by a build with automatic compaction |
//! | `o` | `Notes` |

use prost::Message as _;
use raftlet_machine::guest::{Context, Level, Store, StoreView, log};

use crate::proto::pb;
use crate::schedule_at;
use crate::settings::{self, COMPACTION_MODE as MODE, COMPACTION_RETENTION as RETENTION};
use crate::write::Kv;

/// The path of the scheduled request that samples the current revision.
pub const PATH: &str = "/retain";

const NEW_STORE_KEY: &[u8] = b"b";
const TABLE: &[u8] = b"o";

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// The interval between checks if a number of revisions is retained (as in etcd), or everything.
const CHECK_INTERVAL_MS: u64 = 5 * MINUTE_MS;
/// The number of samples per retention period.
const NOTES: u64 = 10;

#[derive(Clone, PartialEq, prost::Message)]
struct Notes {
    #[prost(message, repeated, tag = "1")]
    notes: Vec<Note>,
    /// The message about the settings that has already been logged.
    #[prost(string, tag = "2")]
    complaint: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct Note {
    #[prost(uint64, tag = "1")]
    time_ms: u64,
    /// The latest revision at that time.
    #[prost(int64, tag = "2")]
    revision: i64,
}

/// The retention policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retention {
    All,
    Revisions(i64),
    Ms(u64),
}

impl Retention {
    /// The policy in effect. Invalid settings are ignored.
    fn of(ctx: &Context, store: &StoreView) -> Retention {
        let default_policy = if store.get(NEW_STORE_KEY).is_some() { Retention::Ms(HOUR_MS) } else { Retention::All };
        Retention::configured(ctx).ok().flatten().unwrap_or(default_policy)
    }

    /// The policy that the settings select, if any.
    pub fn configured(ctx: &Context) -> Result<Option<Retention>, String> {
        match (ctx.setting(MODE).as_deref(), ctx.setting(RETENTION)) {
            (mode, Some(retention)) => Retention::read(mode, &retention).map(Some),
            (Some("revision"), None) => Err(format!("{MODE}=revision needs {RETENTION}, the number of revisions")),
            // Checks only the mode.
            (mode, None) => Retention::read(mode, "0").map(|_| None),
        }
    }

    pub fn read(mode: Option<&str>, retention: &str) -> Result<Retention, String> {
        let number = retention.parse().ok().filter(|number| *number >= 0);
        let policy = match mode.unwrap_or("periodic") {
            "periodic" => match number {
                Some(hours) => Some(Retention::Ms((hours as u64).saturating_mul(HOUR_MS))),
                None => to_ms(retention).map(Retention::Ms),
            },
            "revision" => number.map(Retention::Revisions),
            mode => return Err(format!("{MODE} must be periodic or revision, not {mode:?}")),
        };
        match policy {
            Some(Retention::Ms(0) | Retention::Revisions(0)) => Ok(Retention::All),
            Some(policy) => Ok(policy),
            None => Err(format!(
                "{RETENTION} must be a number, or in periodic mode a time such as 1h30m, not {retention:?}"
            )),
        }
    }

    fn check_interval_ms(self) -> u64 {
        match self {
            Retention::Ms(ms) => (ms / NOTES).clamp(1_000, HOUR_MS),
            Retention::All | Retention::Revisions(_) => CHECK_INTERVAL_MS,
        }
    }
}

/// Parses a Go duration such as `1h30m` or `1.5h`.
fn to_ms(mut text: &str) -> Option<u64> {
    let mut ms = 0.0;
    while !text.is_empty() {
        let (number, rest) = text.split_at(text.find(|letter: char| letter != '.' && !letter.is_ascii_digit())?);
        let (unit, rest) = rest.split_at(rest.find(|letter: char| letter.is_ascii_digit()).unwrap_or(rest.len()));
        let unit_ms = match unit {
            "h" => HOUR_MS as f64,
            "m" => MINUTE_MS as f64,
            "s" => 1e3,
            "ms" => 1.0,
            "us" | "µs" => 1e-3,
            "ns" => 1e-6,
            _ => return None,
        };
        ms += number.parse::<f64>().ok()? * unit_ms;
        text = rest;
    }
    Some(ms as u64)
}

/// Called when the first command writes to an empty store.
pub fn mark_new(store: &mut Store) {
    store.set(NEW_STORE_KEY, b"");
}

impl Kv<'_> {
    /// Schedules a check. Called when the history grows and none is scheduled.
    pub(crate) fn schedule_retention_check(&mut self) {
        let policy = Retention::of(self.ctx, self.store);
        self.meta.retention_scheduled = true;
        schedule_at(self.ctx, self.store, self.ctx.time_ms + policy.check_interval_ms(), PATH);
    }

    /// Runs the scheduled check.
    pub(crate) fn retain(&mut self) {
        self.meta.retention_scheduled = false;
        let stored = self.store.get(TABLE).unwrap_or_default();
        let Notes { mut notes, complaint: logged } = Notes::decode(&*stored).expect("it was written here");
        let complaint = settings::problems(self.ctx).join(". ");
        if !complaint.is_empty() && complaint != logged {
            log(Level::Warn, &format!("{complaint}; the default applies"));
        }
        match Retention::of(self.ctx, self.store) {
            Retention::All => notes.clear(),
            Retention::Revisions(count) => {
                notes.clear();
                self.compact_to(self.meta.revision - count);
            }
            Retention::Ms(ms) => self.compact_before(&mut notes, self.ctx.time_ms.saturating_sub(ms)),
        }
        if !notes.is_empty() {
            self.schedule_retention_check();
        }
        self.store.set(TABLE, &Notes { notes, complaint }.encode_to_vec());
    }

    /// Compacts revisions older than this time, and samples the current revision.
    fn compact_before(&mut self, notes: &mut Vec<Note>, time_ms: u64) {
        let old = notes.partition_point(|note| note.time_ms <= time_ms);
        if let Some(note) = notes.drain(..old).next_back() {
            self.compact_to(note.revision);
        }
        let noted = notes.last().map_or(self.meta.compacted, |note| note.revision);
        if self.meta.revision > noted {
            notes.push(Note { time_ms: self.ctx.time_ms, revision: self.meta.revision });
        }
    }

    /// Does nothing if a later revision is already compacted, or if an import has happened since.
    fn compact_to(&mut self, revision: i64) {
        if revision > self.meta.compacted.max(0) && revision <= self.meta.revision {
            self.compact(&pb::CompactionRequest { revision, physical: false }).expect("the revision is there");
        }
    }
}
