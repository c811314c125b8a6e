//! The etcd module with two validation rules and a custom operation. Clients need no changes: they see a rejected write
//! as an etcd error with the message from this file.

use etcd::{Kv, Rules};

/// The schema of values under `/config/`.
#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(dead_code)]
struct Config {
    image: String,
    replicas: u8,
}

const KEYS_PER_TEAM_MAX: u64 = 100;

struct CustomRules;

impl Rules for CustomRules {
    const NAME: &'static str = "etcd-rules";

    fn check(kv: &Kv) -> Result<(), String> {
        for change in kv.changes() {
            let key = String::from_utf8_lossy(&change.key);
            let Some(value) = change.value else { continue }; // it was deleted
            if key.starts_with("/config/") {
                serde_json::from_slice::<Config>(&value)
                    .map_err(|error| format!("{key} is not a valid configuration: {error}"))?;
            }
            if let Some((team, _)) = key.strip_prefix("/teams/").and_then(|rest| rest.split_once('/'))
                && kv.count(&format!("/teams/{team}/")) > KEYS_PER_TEAM_MAX
            {
                return Err(format!("team {team} has {KEYS_PER_TEAM_MAX} keys, and can't have more"));
            }
        }
        Ok(())
    }

    /// `POST /add/KEY` atomically adds the number in the body to the key's value and returns the sum. This replaces a
    /// compare-and-swap retry loop with one request.
    fn call(kv: &mut Kv, path: &str, body: &[u8]) -> Option<Result<String, String>> {
        let key = path.strip_prefix("/add/")?;
        let number = |bytes: &[u8]| std::str::from_utf8(bytes).ok()?.trim().parse::<i64>().ok();
        let old = kv.get(key).map_or(Some(0), |value| number(&value));
        let sum = old.zip(number(body)).and_then(|(old, more)| old.checked_add(more));
        let Some(sum) = sum else { return Some(Err(format!("{key}, the body and their sum must be 64-bit integers"))) };
        kv.set(key, sum.to_string());
        Some(Ok(sum.to_string()))
    }
}

etcd::export!(CustomRules);

#[cfg(test)]
mod tests;
