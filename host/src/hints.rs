//! Makes the errors of admin API requests actionable: names the flag to correct, and lists the valid names when a
//! module, node, token or scheduled request doesn't exist.
//!
//! Hints come from further requests, not from the wording of the error, so they also work with nodes of other releases.
//! Those requests use the caller's own credentials and reveal nothing that the caller couldn't list.

use std::fmt::Display;
use std::time::Duration;

use anyhow::{anyhow, bail};
use raftlet_admin::ModuleStatus;
use raftlet_admin::{Client, ClientError};
use raftlet_client::http;
use raftlet_http::text::one_line;
use raftlet_program::RejectionCause;

use super::admin_client::AdminArgs;

/// Timeout of a request that only improves an error message.
const HINT_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer lists of names are cut off.
const NAMES_MAX: usize = 20;
const CHECK_ADMIN: &str = "check that --admin is a node's --admin-listen address; for TLS, use https:// and --ca";
const CHECK_CA: &str = "pass the cluster's current ca.pem with --ca; the CA changes with a restore or `node rekey`";

/// A node has responded with an error, so it is reachable for further requests.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub struct Rejected {
    pub status: u16,
    pub cause: RejectionCause,
    pub message: String,
}

/// What a command refers to by a name that the user has typed.
#[derive(Debug, Clone, Copy)]
pub enum Name<'a> {
    Module(&'a str),
    Node(u64),
    Token(&'a str),
    FailedRequest { at: &'a str, id: &'a str },
}

impl AdminArgs {
    /// Appends the valid names to a [`Rejected`] error, unless `name` is one of them or the caller lacks permission,
    /// which no other name would change.
    pub async fn with_valid_names<T>(&self, name: Name<'_>, result: anyhow::Result<T>) -> anyhow::Result<T> {
        match result {
            Err(error) if error.downcast_ref().is_some_and(|Rejected { status, .. }| !matches!(status, 401 | 403)) => {
                match tokio::time::timeout(HINT_TIMEOUT, self.valid_names(name)).await {
                    Ok(Some(names)) => bail!("{error:#}\n{names}"),
                    _ => Err(error),
                }
            }
            other => other,
        }
    }

    /// Returns `None` if `name` exists or the names can't be listed.
    async fn valid_names(&self, name: Name<'_>) -> Option<String> {
        let admin = Client::new(self.url().await.ok()?);
        if let Name::Module(at) | Name::FailedRequest { at, .. } = name {
            let modules = admin.modules().await.ok()?;
            if modules.iter().all(|module| module.path != at) {
                return Some(deployed_modules(&modules));
            }
        }
        let (title, given, names): (_, _, Vec<_>) = match name {
            Name::Module(_) => return None,
            Name::Node(id) => {
                ("members", id.to_string(), admin.nodes().await.ok()?.iter().map(|node| node.id.to_string()).collect())
            }
            Name::Token(name) => {
                ("tokens", name.into(), admin.tokens().await.ok()?.into_iter().map(|token| token.name).collect())
            }
            Name::FailedRequest { at, id } => {
                let module = admin.schedule().await.ok()?.modules.into_iter().find(|module| module.path == at)?;
                ("failed requests", id.into(), module.failed.into_iter().map(|failed| failed.id).collect())
            }
        };
        (!names.contains(&given)).then(|| list(title, names))
    }

    /// The status of the module at this path, if there is one and the caller can list it.
    pub async fn module_at(&self, at: &str) -> Option<ModuleStatus> {
        let modules = tokio::time::timeout(HINT_TIMEOUT, self.call(async |admin| admin.modules().await)).await;
        modules.ok()?.ok()?.into_iter().find(|module| module.path == at)
    }

    /// Adds hints to an error, and escapes the text that comes from the node.
    pub async fn explain(&self, error: ClientError) -> anyhow::Error {
        if let ClientError::Rejected { status, .. } | ClientError::Unexpected { status, .. } = error
            && let Err(error) = self.check_admin_port(status).await
        {
            return error;
        }
        match error {
            ClientError::Rejected { status, cause, detail } => {
                let hint =
                    if status == 401 && self.admin.is_some() { "\npass an admin token with --token" } else { "" };
                // The node has removed line breaks from the reasons of an import, so each line is one of its own.
                let detail = if cause == RejectionCause::BadLines { detail } else { one_line(detail) };
                Rejected { status, cause, message: detail + hint }.into()
            }
            ClientError::Unreachable(_) | ClientError::Unexpected { .. } => self.unreachable(one_line(error)),
            ClientError::Unknown { .. } if self.admin.is_some() && self.health().await.is_none() => {
                self.unreachable(error)
            }
            other => other.into(),
        }
    }

    /// The status of `/_/health` at `--admin`, if that speaks HTTP.
    async fn health(&self) -> Option<u16> {
        let url = self.access.to(self.admin.as_ref()?).ok()?;
        http::get(&url, "/_/health", HINT_TIMEOUT).await.ok().map(|response| response.status)
    }

    /// Fails if a request got this status because `--admin` is a client port. Only that port serves `/_/health`.
    pub async fn check_admin_port(&self, status: u16) -> anyhow::Result<()> {
        let Some(admin) = self.admin.as_ref().filter(|_| matches!(status, 401 | 403 | 404)) else { return Ok(()) };
        if self.health().await == Some(200) {
            bail!("{admin} is a client port, not an admin port; pass the node's --admin-listen address to --admin");
        }
        Ok(())
    }

    /// The error for a connection that failed or doesn't lead to the admin API.
    pub fn unreachable(&self, reason: impl Display) -> anyhow::Error {
        let reason = reason.to_string();
        // rustls's errors for a certificate of another CA, with the same name or a different one.
        let is_other_ca = ["BadSignature", "UnknownIssuer"].iter().any(|error| reason.contains(error));
        match &self.admin {
            Some(_) if is_other_ca => anyhow!("{reason}\n{CHECK_CA}"),
            Some(_) => anyhow!("{reason}\n{CHECK_ADMIN}"),
            None => anyhow!("{reason}"),
        }
    }
}

/// The hint for an `--at` at which no module is deployed.
pub fn deployed_modules(modules: &[ModuleStatus]) -> String {
    list("modules for --at", modules.iter().map(|module| format!("{} ({})", module.path, module.name)).collect())
}

/// The error of a command that makes several changes, after some of them were applied. `done` says which.
pub fn partial(error: &anyhow::Error, done: impl Display) -> anyhow::Error {
    anyhow::anyhow!("{error:#}\nthe command was partly applied: {done}")
}

fn list(title: &str, mut names: Vec<String>) -> String {
    names.sort();
    let more = names.len().saturating_sub(NAMES_MAX);
    names.truncate(NAMES_MAX);
    if more > 0 {
        names.push(format!("and {more} more"));
    }
    let names = if names.is_empty() { "none".into() } else { names.join(", ") };
    // Tenants choose the names of their modules.
    one_line(format_args!("{title}: {names}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_names_is_one_bounded_line() {
        assert_eq!(list("tokens", Vec::new()), "tokens: none");
        assert!(!list("tokens", vec!["a\nerror: forged".into()]).contains('\n'));
        let names = |count: usize| (0..count).map(|n| format!("t{n:02}")).collect();
        assert!(list("tokens", names(NAMES_MAX)).ends_with("t18, t19"));
        assert!(list("tokens", names(NAMES_MAX + 3)).ends_with("t19, and 3 more"));
    }
}
