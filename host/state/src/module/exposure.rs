//! How clients can reach a module other than by its path: its host names, and whether it accepts unauthenticated
//! callers. Replicated from feature level 2, and encoded after the activation in a log entry and after the level in a
//! snapshot. `host/http/src/auth/browser.rs` and `host/http/src/auth/authentication.rs` enforce it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use raftlet_entry::FIRST_LEVEL;
use raftlet_program::Feature;
use raftlet_program::Rejection;
use serde::{Deserialize, Serialize};

use crate::{Mount, State};

/// A marker among the host names of a module that is only reachable by them. It is not a valid host name, so older
/// binaries ignore it.
const BY_HOST_ONLY: &str = "/";

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exposure {
    /// Lowercase host names. The module serves all requests for them, whatever the path. Use [`Exposure::names`] to read
    /// them.
    hosts: BTreeSet<String>,
    /// Whether the host admits unauthenticated callers, and leaves authentication to the module.
    pub is_public: bool,
}

/// An operator's change to a [`Exposure`]. A field that is None stays unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReachChange {
    /// Replaces all host names. Empty names are ignored.
    pub hosts: Option<Vec<String>>,
    pub is_public: Option<bool>,
    pub is_by_host_only: Option<bool>,
}

const HOST_BYTES_MAX: usize = 253;

impl Exposure {
    #[cfg(test)]
    pub(crate) fn of(hosts: &[&str], is_public: bool) -> Self {
        Exposure { hosts: hosts.iter().copied().map(Into::into).collect(), is_public }
    }

    pub fn without_names(is_public: bool) -> Self {
        Exposure { is_public, ..Exposure::default() }
    }

    /// The module's host names.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().filter(|host| *host != BY_HOST_ONLY)
    }

    /// Whether the module is unreachable by its path, so that its pages share no origin with other modules.
    pub fn is_by_host_only(&self) -> bool {
        self.hosts.contains(BY_HOST_ONLY)
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        postcard::to_allocvec(self).expect("text can be encoded")
    }
}

impl State {
    /// Validates a change, and returns the resulting [`Exposure`] of the module at this path. Returns None below feature
    /// level 2.
    ///
    /// # Errors
    /// A host name is invalid, taken or missing, or the feature level is too low.
    pub fn reach(&self, path: &str, change: &ReachChange) -> Result<Option<Exposure>, Rejection> {
        if !self.has(Feature::HostNames) {
            let needed = if *change == ReachChange::default() { FIRST_LEVEL } else { Feature::HostNames.level() };
            return self.check_level(needed, "module host names and public modules are").map(|()| None);
        }
        let mut reach = self.mount(path).map(|mount| Exposure::clone(&mount.reach)).unwrap_or_default();
        let is_by_host_only = change.is_by_host_only.unwrap_or(reach.is_by_host_only());
        reach.hosts.remove(BY_HOST_ONLY);
        if let Some(hosts) = &change.hosts {
            let named = hosts.iter().filter(|host| !host.is_empty());
            reach.hosts = named.map(|host| check_host(host)).collect::<Result<_, _>>()?;
        }
        if is_by_host_only {
            if reach.hosts.is_empty() {
                return Err(format!(
                    "the module at {path} would be unreachable: --host-only requires a host name, for example --host \
                     team-a.example"
                )
                .into());
            }
            reach.hosts.insert(BY_HOST_ONLY.into());
        }
        reach.is_public = change.is_public.unwrap_or(reach.is_public);
        self.check_hosts(path, &reach).map(|()| Some(reach))
    }

    /// Runs before an activation is logged, not when it is applied, because no module's result may depend on another
    /// module (`apply/mod.rs`). If two concurrent deployments claim the same name, the module whose path sorts first gets
    /// it.
    ///
    /// # Errors
    /// Another module has one of the names.
    fn check_hosts(&self, path: &str, reach: &Exposure) -> Result<(), Rejection> {
        for other in self.mounts.iter().filter(|mount| mount.path() != path) {
            if let Some(host) = other.reach.names().find(|host| reach.hosts.contains(*host)) {
                return Err(format!(
                    "the host name {host} is already used by the module at {}; choose another one",
                    other.path()
                )
                .into());
            }
        }
        Ok(())
    }

    /// Finds the module with this host name, ignoring case. `host` must not include a port.
    pub fn at_host(&self, host: &str) -> Option<&Mount> {
        self.mounts.at_host(host)
    }
}

/// Checks a host name, and returns it in lower case.
fn check_host(host: &str) -> Result<String, Rejection> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_name = host.split('.').all(|part| !part.is_empty() && part.bytes().all(is_allowed));
    let is_local = host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok();
    if !is_name || is_local || host.len() > HOST_BYTES_MAX {
        return Err(format!(
            "invalid host name {host:?}; use a DNS name such as team-a.example, without a port (not localhost or an \
             IP address)"
        )
        .into());
    }
    Ok(host.to_ascii_lowercase())
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::map::Map;
    use crate::testing::{at_level, mount};

    fn state(level: u32) -> State {
        let reach = Exposure::of(&["a.example"], true);
        let known = Mount { reach: Arc::new(reach), ..mount("/a", Map::new()) };
        State { mounts: [mount("/", Map::new()), known].into(), ..at_level(level, &[]) }
    }

    fn hosts(names: &[&str]) -> ReachChange {
        let hosts = Some(names.iter().copied().map(Into::into).collect());
        ReachChange { hosts, ..ReachChange::default() }
    }

    #[test]
    fn host_name_belongs_to_one_module() {
        let state = state(2);
        assert_eq!(state.at_host("A.Example").map(Mount::path), Some("/a"));
        assert!(state.at_host("b.example").is_none());
        assert!(
            state
                .reach("/b", &hosts(&["b.example", "A.example"]))
                .unwrap_err()
                .to_string()
                .contains("already used by the module at /a")
        );
        let reach = state.reach("/a", &hosts(&["B.example", "a.example"])).unwrap().unwrap();
        assert_eq!(reach.names().collect::<Vec<_>>(), ["a.example", "b.example"]);
        assert!(reach.is_public);
    }

    #[test]
    fn unset_fields_are_unchanged_and_empty_name_clears_hosts() {
        let state = state(2);
        let before = Exposure::clone(&state.mounts[1].reach);
        assert_eq!(state.reach("/a", &ReachChange::default()), Ok(Some(before)));
        let change = ReachChange { is_public: Some(false), ..hosts(&[""]) };
        assert_eq!(state.reach("/a", &change), Ok(Some(Exposure::default())));
    }

    #[test]
    fn host_names_are_validated() {
        for name in ["a", "a.localhost", "team-a.example"] {
            assert_eq!(check_host(name), Ok(name.into()));
        }
        for name in [
            "localhost",
            "a.example:80",
            "127.0.0.1",
            "::1",
            "a..b",
            ".a",
            "a.",
            "*",
            "a/b",
            "\u{e9}",
            &"x".repeat(254),
        ] {
            assert!(check_host(name).is_err(), "{name}");
        }
    }

    #[test]
    fn host_names_and_public_modules_require_level_2() {
        let state = state(FIRST_LEVEL);
        assert_eq!(state.reach("/a", &ReachChange::default()), Ok(None));
        for change in [hosts(&["b.example"]), ReachChange { is_public: Some(true), ..ReachChange::default() }] {
            assert!(state.reach("/a", &change).unwrap_err().to_string().contains("raftlet cluster upgrade"));
        }
    }

    #[test]
    fn host_only_module_requires_host_name_and_stays_host_only() {
        let mut state = state(2);
        let only = |is: bool| ReachChange { is_by_host_only: Some(is), ..ReachChange::default() };
        let reach = state.reach("/a", &only(true)).unwrap().unwrap();
        assert!(reach.is_by_host_only() && reach.names().eq(["a.example"]));
        assert!(state.reach("/b", &only(true)).unwrap_err().to_string().contains("requires a host name"));
        Arc::make_mut(&mut state.mounts[1]).reach = Arc::new(reach.clone());
        assert!(state.at_host("/").is_none());
        assert!(state.reach("/b", &hosts(&["b.example"])).is_ok(), "two modules may answer so");
        assert_eq!(state.reach("/a", &hosts(&["c.example"])).unwrap().unwrap().names().next().unwrap(), "c.example");
        assert!(state.reach("/a", &hosts(&["c.example"])).unwrap().unwrap().is_by_host_only(), "it stays so");
        assert!(state.reach("/a", &hosts(&[""])).unwrap_err().to_string().contains("would be unreachable"));
        assert!(!state.reach("/a", &only(false)).unwrap().unwrap().is_by_host_only());
        // As programs without it write and read it.
        assert_eq!(reach.to_bytes(), b"\x02\x01/\x09a.example\x01");
    }
}
