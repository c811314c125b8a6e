//! Parsers for setting values (sizes, durations, addresses, host names), with their range checks.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::str::FromStr;
use std::time::Duration;

/// An invalid setting. The message names the setting and the remedy. The CLI exits with status 2.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ConfigError(pub String);

/// Identifies a log entry by its index and a prefix of its BLAKE3 hash: `4711:0123456789abcdef`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SkipEntry {
    pub index: u64,
    pub checksum: [u8; 8],
}

impl FromStr for SkipEntry {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let invalid =
            || ConfigError(format!("invalid entry {text:?}; expected INDEX:CHECKSUM, as in hold.skip of /_/status"));
        let (index, digits) = text.split_once(':').ok_or_else(invalid)?;
        let is_hex = digits.len() == 16 && digits.bytes().all(|b| b.is_ascii_hexdigit());
        let checksum = u64::from_str_radix(digits, 16).ok().filter(|_| is_hex).ok_or_else(invalid)?;
        Ok(SkipEntry { index: index.parse().map_err(|_| invalid())?, checksum: checksum.to_be_bytes() })
    }
}

/// Checks that `value` is in the range. `display` formats a bound for the error message.
fn check_range<T: PartialOrd + Copy>(
    value: T,
    allowed: &RangeInclusive<T>,
    display: fn(T) -> String,
) -> Result<T, ConfigError> {
    let (min, max) = (*allowed.start(), *allowed.end());
    if value < min {
        return Err(ConfigError(format!("must be at least {}", display(min))));
    }
    if value > max { Err(ConfigError(format!("must be at most {}", display(max)))) } else { Ok(value) }
}

/// Parses an integer.
pub fn count(allowed: RangeInclusive<usize>) -> impl Fn(&str) -> Result<usize, ConfigError> + Clone {
    move |text| {
        let number = text.parse().map_err(|e| ConfigError(format!("{e}")))?;
        check_range(number, &allowed, |number| number.to_string())
    }
}

/// Parses a size in bytes, with an optional binary unit: `65536`, `64KiB`, `1MiB`.
pub fn size(allowed: RangeInclusive<usize>) -> impl Fn(&str) -> Result<usize, ConfigError> + Clone {
    const UNITS: [(&str, usize); 4] = [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10), ("", 1)];
    let display = |bytes| {
        let (name, unit) = UNITS.into_iter().find(|(_, unit)| bytes % unit == 0).expect("1 divides all");
        format!("{}{name}", bytes / unit)
    };
    move |text| {
        let mut parts = UNITS.iter().filter_map(|(name, unit)| Some((text.strip_suffix(name)?, unit)));
        let bytes = parts.next().and_then(|(number, unit)| number.trim_end().parse::<usize>().ok()?.checked_mul(*unit));
        let bytes = bytes.ok_or_else(|| {
            ConfigError("expected a whole number of bytes, KiB, MiB or GiB, for example 65536 or 64KiB".into())
        })?;
        check_range(bytes, &allowed, display)
    }
}

/// Widens a size parser's result to `u64`.
pub fn as_u64(
    read: impl Fn(&str) -> Result<usize, ConfigError> + Clone,
) -> impl Fn(&str) -> Result<u64, ConfigError> + Clone {
    move |text| read(text).map(|bytes| bytes as u64)
}

/// Parses a duration with a unit: `1500us`, `2ms`, `10s`. The range is in milliseconds.
pub fn time(allowed: RangeInclusive<u64>) -> impl Fn(&str) -> Result<Duration, ConfigError> + Clone {
    let allowed = Duration::from_millis(*allowed.start())..=Duration::from_millis(*allowed.end());
    move |text| {
        let time = humantime::parse_duration(text).map_err(|e| ConfigError(format!("{e}")))?;
        check_range(time, &allowed, |time| humantime::format_duration(time).to_string())
    }
}

/// Also accepts zero, which disables the setting.
pub fn or_zero<T: Default, E: Display>(
    read: impl Fn(&str) -> Result<T, E> + Clone,
) -> impl Fn(&str) -> Result<T, ConfigError> + Clone {
    move |text| match text {
        "0" | "0s" => Ok(T::default()),
        text => read(text).map_err(|e| ConfigError(format!("{e}, or 0 to disable it"))),
    }
}

/// The allowed values of the `Host` header: `kv.example.com,localhost`, or `*` for any.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostNames(Vec<String>);

impl HostNames {
    /// The names, without the wildcard.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str).filter(|name| *name != "*")
    }

    /// Adds the host of this URL, unless it is an IP address.
    pub fn add_url_host(&mut self, url: &str) {
        let site = url.split_once("://").map_or(url, |(_, site)| site);
        let name = site.rsplit_once(':').map_or(site, |(name, _)| name);
        let is_address = name.starts_with('[') || name.parse::<IpAddr>().is_ok();
        if !is_address && !self.0.iter().any(|known| known.eq_ignore_ascii_case(name)) {
            self.0.push(name.to_owned());
        }
    }

    /// Whether this host name, given without a port, is allowed.
    pub fn allow(&self, name: &str) -> bool {
        self.0.iter().any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(name))
    }
}

impl FromStr for HostNames {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
        let check = |name: &str| {
            let is_name = name == "*" || name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._".contains(&b));
            let invalid = || {
                ConfigError(format!(
                    "invalid host name {name:?}; expected a name without a port, such as kv.example.com"
                ))
            };
            if is_name { Ok(name.to_owned()) } else { Err(invalid()) }
        };
        Ok(HostNames(names.map(check).collect::<Result<_, _>>()?))
    }
}

/// The origins (RFC 6454) that may send cross-origin requests: `https://app.example.com,http://localhost:3000`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origins(Vec<String>);

impl Origins {
    /// Whether this value of an `Origin` header is allowed.
    pub fn allow(&self, origin: &str) -> bool {
        self.0.iter().any(|allowed| allowed == origin)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for Origins {
    type Err = ConfigError;

    fn from_str(text: &str) -> Result<Self, ConfigError> {
        let origins = text.split(',').map(str::trim).filter(|origin| !origin.is_empty());
        let check = |origin: &str| {
            let site = origin.strip_prefix("https://").or_else(|| origin.strip_prefix("http://"));
            let is_site = |site: &str| site.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b));
            let invalid = || {
                ConfigError(format!(
                    "invalid origin {origin:?}; expected SCHEME://HOST[:PORT], such as https://app.example.com"
                ))
            };
            let site = site.filter(|site| !site.is_empty() && is_site(site)).ok_or_else(invalid)?;
            // Browsers omit the default port and send host names in lower case.
            let usual = if origin.starts_with("https") { ":443" } else { ":80" };
            let scheme = &origin[..origin.len() - site.len()];
            Ok(format!("{scheme}{}", site.strip_suffix(usual).unwrap_or(site)).to_ascii_lowercase())
        };
        Ok(Origins(origins.map(check).collect::<Result<_, _>>()?))
    }
}

/// Parses `1=10.0.0.1:9080,2=10.0.0.2:9080` into a map from node ID to peer address.
pub fn peers(text: &str) -> Result<BTreeMap<u64, String>, ConfigError> {
    let mut peers = BTreeMap::new();
    for pair in text.split(',').map(str::trim).filter(|pair| !pair.is_empty()) {
        let parsed = pair.split_once('=').and_then(|(id, address)| Some((id.trim().parse().ok()?, address.trim())));
        let (id, address) = parsed.filter(|(id, _)| *id >= 1).ok_or_else(|| {
            ConfigError(format!("invalid peer {pair:?}; expected ID=HOST:PORT, such as 1=10.0.0.1:9080"))
        })?;
        check_peer_address(id, address)?;
        if peers.insert(id, address.to_string()).is_some() {
            return Err(ConfigError(format!("node {id} is given twice")));
        }
    }
    Ok(peers)
}

/// The value of `--seeds`: peer addresses, in order.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Seeds(pub Vec<String>);

pub fn seeds(text: &str) -> Result<Seeds, ConfigError> {
    let mut seeds = Vec::new();
    for address in text.split(',').map(str::trim).filter(|address| !address.is_empty()).map(String::from) {
        if address.contains('=') || check_peer_address(0, &address).is_err() {
            return Err(ConfigError(format!("invalid seed {address:?}; expected HOST:PORT, such as 10.0.0.1:9080")));
        }
        if seeds.contains(&address) {
            return Err(ConfigError(format!("the seed {address} is given twice")));
        }
        seeds.push(address);
    }
    Ok(Seeds(seeds))
}

/// Parses a URL without a path, such as `https://kv.example.com:8080`.
pub fn client_url(text: &str) -> Result<String, ConfigError> {
    let site = text.strip_prefix("https://").or_else(|| text.strip_prefix("http://"));
    let is_site =
        |site: &&str| !site.is_empty() && site.bytes().all(|b| b.is_ascii_alphanumeric() || b"-._:[]".contains(&b));
    let invalid =
        || ConfigError(format!("invalid URL {text:?}; expected one without a path, such as http://10.0.0.1:8080"));
    site.map(|site| site.trim_end_matches('/')).filter(is_site).ok_or_else(invalid)?;
    Ok(text.trim_end_matches('/').to_owned())
}

/// Checks that the peer address of node `id` has the form `host:port`.
///
/// # Errors
/// The message shows the expected form.
pub fn check_peer_address(id: u64, address: &str) -> Result<(), ConfigError> {
    let port = address.rsplit_once(':').filter(|(host, _)| !host.is_empty()).map(|(_, port)| port.parse::<u16>());
    if matches!(port, Some(Ok(1..))) {
        return Ok(());
    }
    Err(ConfigError(format!("the address of node {id} is {address:?}; expected HOST:PORT, such as 10.0.0.{id}:9080")))
}
