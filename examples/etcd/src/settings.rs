//! Parses and checks the module's settings. A deployment with an invalid value is rejected. One that an earlier release has
//! accepted never makes a request fail: the default applies, and the compaction check logs the [`problems`].

use raftlet_machine::guest::{Context, SettingsReport};

use crate::retention::Retention;

pub const COMPACTION_MODE: &str = "AUTO_COMPACTION_MODE";
pub const COMPACTION_RETENTION: &str = "AUTO_COMPACTION_RETENTION";
pub const TOKEN_SECRET: &str = "TOKEN_SECRET";
const REQUEST_BYTES: &str = "MAX_REQUEST_BYTES";
const PROGRESS_SECONDS: &str = "WATCH_PROGRESS_NOTIFY_SECONDS";
const NAMES: [&str; 5] = [COMPACTION_MODE, COMPACTION_RETENTION, REQUEST_BYTES, TOKEN_SECRET, PROGRESS_SECONDS];

/// The default of etcd's `--max-request-bytes`. The setting can only raise it, so smaller requests needn't read it.
pub const REQUEST_BYTES_DEFAULT: usize = 3 << 19;
const PROGRESS_MS_DEFAULT: u64 = 600_000;

/// The size limit of a request.
pub fn request_bytes_max(ctx: &Context) -> usize {
    ctx.setting(REQUEST_BYTES).and_then(|text| parse_request_bytes(&text).ok()).unwrap_or(REQUEST_BYTES_DEFAULT)
}

/// The interval between a watch's progress notifications.
pub fn progress_ms(ctx: &Context) -> u64 {
    ctx.setting(PROGRESS_SECONDS).and_then(|text| parse_progress_ms(&text).ok()).unwrap_or(PROGRESS_MS_DEFAULT)
}

fn parse_request_bytes(text: &str) -> Result<usize, String> {
    const UNITS: [(&str, usize); 3] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];
    let with_unit = UNITS.iter().find_map(|(name, unit)| Some((text.strip_suffix(name)?.trim_end(), *unit)));
    let (number, unit) = with_unit.unwrap_or((text, 1));
    match number.parse::<usize>().ok().and_then(|number| number.checked_mul(unit)) {
        Some(bytes @ REQUEST_BYTES_DEFAULT..) => Ok(bytes),
        Some(_) => Err(format!("{REQUEST_BYTES} must be at least {}KiB, not {text:?}", REQUEST_BYTES_DEFAULT >> 10)),
        None => Err(format!("{REQUEST_BYTES} must be a size such as 2097152 or 2MiB, not {text:?}")),
    }
}

fn parse_progress_ms(text: &str) -> Result<u64, String> {
    let seconds: u64 =
        text.parse().map_err(|_| format!("{PROGRESS_SECONDS} must be a whole number without a unit, not {text:?}"))?;
    Ok(seconds.max(1).saturating_mul(1_000))
}

/// One message for each setting whose value is invalid.
pub fn problems(ctx: &Context) -> Vec<String> {
    let problems = [
        Retention::configured(ctx).err(),
        ctx.setting(REQUEST_BYTES).and_then(|text| parse_request_bytes(&text).err()),
        ctx.setting(PROGRESS_SECONDS).and_then(|text| parse_progress_ms(&text).err()),
    ];
    problems.into_iter().flatten().collect()
}

/// Reports invalid values, and those of `names` that are set but aren't settings of etcd.
pub fn check(ctx: &Context, names: &[&str]) -> SettingsReport {
    let unknown = names.iter().filter(|name| !NAMES.contains(name) && ctx.setting(name).is_some());
    let warnings = unknown.map(|name| format!("etcd has no setting {name}; valid settings: {}", NAMES.join(", ")));
    SettingsReport { errors: problems(ctx), warnings: warnings.collect() }
}
