//! A caller's identity and permissions: role, path scope and groups.

use std::collections::BTreeSet;

use crate::Rejection;
use serde::{Deserialize, Serialize};

/// The BLAKE3 hash of what a caller presents: a token or a TLS client certificate.
pub type Credential = [u8; 32];

/// A caller's role. Each role includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Access {
    /// May send queries.
    Read,
    /// May also send commands.
    Write,
    /// May also use the admin API.
    Admin,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Caller {
    /// The name as modules see it.
    pub name: String,
    pub access: Access,
    /// The paths that the caller may request.
    pub path: Scope,
    /// Passed to modules, which define their meaning. From feature level 3, the log and snapshots store them separately
    /// from the other fields.
    #[serde(skip)]
    pub groups: BTreeSet<String>,
}

const GROUPS_MAX: usize = 32;

/// The paths that a caller may request.
///
/// The string is replicated, and nodes of older releases treat it as a plain prefix. Newer kinds of scope therefore end
/// with a character that no request path contains, so that an old node denies access instead of granting too much.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Scope(String);

/// Suffix of a scope that covers a path and its subtree. It is the URL fragment delimiter, so it occurs neither in
/// request paths nor in tokens created by 0.2.0 or earlier.
const SUBTREE_SUFFIX: char = '#';
/// Characters that no request path contains, or that would end the query parameter in which a scope is sent.
const NOT_IN_PATHS: &str = "?#<>`&";

impl Access {
    pub fn name(self) -> &'static str {
        match self {
            Access::Read => "read",
            Access::Write => "write",
            Access::Admin => "admin",
        }
    }

    pub fn from_name(name: &str) -> Option<Access> {
        [Access::Read, Access::Write, Access::Admin].into_iter().find(|access| access.name() == name)
    }
}

/// The scope of a path and its subtree. With a trailing `/`, only the subtree.
impl From<&str> for Scope {
    fn from(path: &str) -> Self {
        Scope(if path.ends_with('/') { path.into() } else { format!("{path}{SUBTREE_SUFFIX}") })
    }
}

impl Scope {
    /// The path as the operator wrote it.
    pub fn path(&self) -> &str {
        self.0.strip_suffix(SUBTREE_SUFFIX).unwrap_or(&self.0)
    }

    /// Whether this is a plain prefix, as in tokens created by 0.2.0 or earlier: `/team-1` then also covers `/team-10`.
    pub fn is_prefix(&self) -> bool {
        !self.0.ends_with(['/', SUBTREE_SUFFIX])
    }

    fn has(&self, path: &str) -> bool {
        let rest = path.strip_prefix(self.path());
        rest.is_some_and(|rest| !self.0.ends_with(SUBTREE_SUFFIX) || rest.is_empty() || rest.starts_with('/'))
    }

    /// Whether the scope is narrower than `/`.
    pub fn is_restricted(&self) -> bool {
        self.path() != "/"
    }

    /// The scope's path without a trailing slash, which is how module paths are written.
    pub fn module(&self) -> &str {
        match self.path().trim_end_matches('/') {
            "" => "/",
            path => path,
        }
    }

    /// Whether the scope covers the whole module at this path.
    pub fn has_module(&self, module: &str) -> bool {
        let scope_path = self.module();
        scope_path == "/"
            || module.strip_prefix(scope_path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    }

    /// Returns those of the given module paths that serve any part of the scope.
    pub fn serving_modules<'m>(&self, modules: impl Iterator<Item = &'m str> + Clone) -> Vec<&'m str> {
        let scope_path = self.module();
        let contains_scope = |module: &str| {
            module == "/"
                || scope_path.strip_prefix(module).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let above = modules.clone().filter(|module| contains_scope(module)).max_by_key(|module| module.len());
        modules.filter(|module| self.has_module(module) || Some(*module) == above).collect()
    }

    /// Describes the scope for an error message.
    fn describe(&self) -> String {
        match self.0.strip_suffix(SUBTREE_SUFFIX) {
            Some(path) => format!("{path} and the paths below it"),
            None => format!("paths that begin with {}", self.0),
        }
    }
}

impl Caller {
    /// Creates the caller for a new token.
    ///
    /// # Errors
    /// The name or the path is invalid.
    pub fn new(name: &str, access: Access, path: &str) -> Result<Caller, Rejection> {
        if !is_name(name) {
            return Err(
                "a token's name must be 1 to 64 characters long and contain only letters, digits and -._@".into()
            );
        }
        if !path.starts_with('/') {
            return Err(format!("invalid path {path:?}: a token's path must begin with /, for example /kv/ci/").into());
        }
        if let Some(other) = path.chars().find(|c| c.is_whitespace() || c.is_control() || NOT_IN_PATHS.contains(*c)) {
            return Err(format!(
                "a token's path can't contain {other:?}; percent-encode it as in a URL, and leave out the query string"
            )
            .into());
        }
        if has_dot_dot_segment(path) {
            return Err("a token's path can't contain a .. segment".into());
        }
        Ok(Caller { name: name.into(), access, path: path.into(), groups: BTreeSet::new() })
    }

    /// Sets the caller's groups.
    ///
    /// # Errors
    /// A group name is invalid, or there are too many groups.
    pub fn in_groups(self, groups: BTreeSet<String>) -> Result<Caller, Rejection> {
        if let Some(other) = groups.iter().find(|group| !is_name(group)) {
            return Err(format!(
                "invalid group {other:?}: a group's name must be 1 to 64 characters long and contain only letters, \
                 digits and -._@"
            )
            .into());
        }
        if groups.len() > GROUPS_MAX {
            return Err(format!("a token can belong to at most {GROUPS_MAX} groups").into());
        }
        Ok(Caller { groups, ..self })
    }

    /// Authorizes a request to a module.
    ///
    /// # Errors
    /// The caller's role or scope doesn't allow it.
    pub fn check(&self, is_query: bool, path: &str) -> Result<(), Rejection> {
        let Caller { name, access, path: allowed, .. } = self;
        if !is_query && *access < Access::Write {
            return Err(format!("the token {name:?} is read-only; use a token with the write role").into());
        }
        let more = match allowed.has(path) {
            false => "",
            true if allowed.path() != "/" && has_dot_dot_segment(path) => {
                ", and a path with a .. segment could leave that scope"
            }
            true => return Ok(()),
        };
        Err(format!("the token {name:?} is restricted to {}{more}", allowed.describe()).into())
    }
}

fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._@".contains(&byte);
    (1..=64).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Whether the path has a `..` segment in any spelling (WHATWG, "double-dot URL path segment"). A module that parses
/// the path as a URL would resolve it to another path.
fn has_dot_dot_segment(path: &str) -> bool {
    let is_dot_dot = |part: &str| matches!(&*part.to_ascii_lowercase().replace("%2e", "."), "..");
    path.split(['/', '\\']).any(is_dot_dot)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_authorized(access: Access, path: &str, is_query: bool, request_path: &str) -> bool {
        let caller = Caller { name: "ci".into(), access, path: path.into(), groups: BTreeSet::new() };
        caller.check(is_query, request_path).is_ok()
    }

    #[test]
    fn caller_is_limited_by_role_and_scope() {
        assert!(is_authorized(Access::Read, "/", true, "/kv/a"));
        assert!(!is_authorized(Access::Read, "/", false, "/kv/a"));
        assert!(is_authorized(Access::Write, "/kv/ci/", false, "/kv/ci/1"));
        assert!(!is_authorized(Access::Write, "/kv/ci/", false, "/kv/ci"));
        assert!(!is_authorized(Access::Write, "/kv/ci/", true, "/kv/other"));
        assert!(!is_authorized(Access::Admin, "/kv/", true, "/"));
        for up in ["..", "%2e%2E", ".%2e", "x/..", "..\\admin", "x\\..\\..\\admin"] {
            let request_path = format!("/kv/ci/{up}");
            for path in ["/kv/ci/", "/kv/ci"] {
                assert!(!is_authorized(Access::Write, path, false, &request_path), "{path} {up}");
            }
            assert!(is_authorized(Access::Write, "/", false, &request_path), "{up}");
        }
        assert!(is_authorized(Access::Write, "/kv/ci/", false, "/kv/ci/a..b/..."));
        for access in [Access::Read, Access::Write, Access::Admin] {
            assert_eq!(Access::from_name(access.name()), Some(access));
        }
        assert_eq!(Access::from_name("root"), None);
    }

    #[test]
    fn scope_matches_whole_path_segments() {
        for (request_path, expected) in [
            ("/team-1", true),
            ("/team-1/", true),
            ("/team-1/a", true),
            ("/team-1//a", true),
            ("/team-1/%2e/a", true),
            ("/team-10", false),
            ("/team-1%2Fa", false),
            ("/team-1\\a", false),
            ("/team-1.", false),
            ("/team-", false),
            ("//team-1", false),
            ("/", false),
        ] {
            assert_eq!(is_authorized(Access::Read, "/team-1", true, request_path), expected, "{request_path}");
        }
        assert!(is_authorized(Access::Read, "/", true, "//a"));
        assert!(!is_authorized(Access::Read, "//", true, "/a"));
    }

    #[test]
    fn scope_finds_contained_and_serving_modules() {
        let all = ["/", "/team-1", "/team-1/shop", "/team-10"];
        for (path, inside, serving) in [
            ("/", &all[..], &all[..]),
            ("/team-1", &all[1..3], &all[1..3]),
            ("/team-1/", &all[1..3], &all[1..3]),
            ("/team-1/shop/orders/", &[], &all[2..3]),
            ("/team-2/", &[], &all[..1]),
        ] {
            let scope = Scope::from(path);
            assert_eq!(all.into_iter().filter(|module| scope.has_module(module)).collect::<Vec<_>>(), inside, "{path}");
            assert_eq!(scope.serving_modules(all.into_iter()), serving, "{path}");
        }
    }

    /// What 0.2.0 has in the log, and how it decides.
    #[derive(Serialize, Deserialize)]
    struct LegacyCaller {
        name: String,
        access: Access,
        path: String,
    }

    #[test]
    fn legacy_nodes_and_tokens_are_compatible_or_deny_access() {
        let legacy = |caller: &Caller| {
            let bytes = postcard::to_allocvec(caller).unwrap();
            postcard::from_bytes::<LegacyCaller>(&bytes).unwrap()
        };
        for (path, opens) in [("/team-1/", true), ("/", true), ("/team-1", false)] {
            let caller = Caller::new("ci", Access::Read, path).unwrap();
            assert_eq!((caller.path.path(), caller.path.is_prefix()), (path, false));
            assert!(caller.check(true, "/team-1/a").is_ok());
            assert_eq!("/team-1/a".starts_with(&legacy(&caller).path), opens, "{path}");
        }
        let old = LegacyCaller { name: "ci".into(), access: Access::Read, path: "/kv/user-".into() };
        let old: Caller = postcard::from_bytes(&postcard::to_allocvec(&old).unwrap()).unwrap();
        assert_eq!((old.path.path(), old.path.is_prefix()), ("/kv/user-", true));
        assert!(old.check(true, "/kv/user-7").is_ok() && old.check(true, "/kv/users").is_err());
    }

    #[test]
    fn invalid_token_paths_and_names_are_rejected() {
        for path in
            ["", "kv/", "%2Fkv", "/a?b=1", "/a?", "/a#b", "/a#", "/a b", "/a\n", "/a&role=admin", "/a/../b", "/%2e./"]
        {
            let error = Caller::new("ci", Access::Read, path).expect_err(path);
            assert!(error.to_string().contains("a token's path"), "{path}: {error}");
        }
        for name in ["", "a b", "a&role=admin", "a/b", &"a".repeat(65)] {
            assert!(Caller::new(name, Access::Read, "/").unwrap_err().to_string().contains("name"), "{name}");
        }
    }

    #[test]
    fn invalid_or_too_many_groups_are_rejected() {
        let caller = Caller::new("ann", Access::Write, "/").unwrap();
        let with_groups = |groups: &[&str]| caller.clone().in_groups(groups.iter().copied().map(Into::into).collect());
        assert_eq!(with_groups(&["staff", "refunds"]).unwrap().groups.len(), 2);
        for group in ["", "a,b", "a b", "a&role=admin"] {
            assert!(with_groups(&["staff", group]).unwrap_err().to_string().contains("a group's name"), "{group}");
        }
        let many: Vec<String> = (0..=GROUPS_MAX).map(|n| n.to_string()).collect();
        assert!(
            with_groups(&many.iter().map(String::as_str).collect::<Vec<_>>())
                .unwrap_err()
                .to_string()
                .contains("at most")
        );
    }
}
