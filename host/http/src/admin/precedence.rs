//! Gives a cluster operator's change of a module precedence over a tenant's. A change is retried if the module has
//! changed since it began, so a tenant that deploys in a loop could otherwise keep an operator from lowering its limits.

use tokio::sync::watch;

/// The paths that cluster operators are changing through this node.
#[derive(Clone, Default)]
pub(super) struct Precedence(watch::Sender<Vec<String>>);

/// Holds tenants' changes of one path back until it is dropped.
pub(super) struct Claim<'a> {
    precedence: &'a Precedence,
    path: &'a str,
}

impl Precedence {
    pub(super) fn claim<'a>(&'a self, path: &'a str) -> Claim<'a> {
        self.0.send_modify(|paths| paths.push(path.to_owned()));
        Claim { precedence: self, path }
    }

    /// Waits until no path at or below this one has a claim.
    pub(super) async fn wait(&self, path: &str) {
        let is_affected =
            |claimed: &String| claimed.strip_prefix(path).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        drop(self.0.subscribe().wait_for(|paths| !paths.iter().any(is_affected)).await);
    }
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.precedence.0.send_modify(|paths| {
            if let Some(position) = paths.iter().position(|claimed| claimed == self.path) {
                paths.swap_remove(position);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::Precedence;

    #[test]
    fn tenant_waits_only_for_claims_of_its_path() {
        let precedence = Precedence::default();
        let is_free = |path| precedence.wait(path).now_or_never().is_some();
        let (first, second) = (precedence.claim("/a"), precedence.claim("/a/b"));
        assert!(!is_free("/a") && is_free("/b") && is_free("/a/b/c"));
        drop(first);
        assert!(!is_free("/a") && !is_free("/a/b"));
        drop(second);
        assert!(is_free("/a"));
    }
}
