//! What a node can say about a retried command without logging it. Reads the idempotency records (`idempotency.rs`), and never changes them.

use raftlet_contract::{Batch, Request};
use raftlet_program::{CommandReply, Description, Feature};

use crate::State;

/// Whether the logged form of a request depends on this module, because it has hooks or asks for client headers.
pub(crate) fn prepares(description: &Description) -> bool {
    !description.steps.is_empty() || description.request_headers.iter().any(|name| !name.starts_with("raftlet-"))
}

impl State {
    /// What this command would get because its idempotency key is known: the recorded response, or a failure. `now_ms`: this node's clock,
    /// because the replicated one stands still on an idle cluster.
    pub fn recorded_reply(&self, command: Request, now_ms: u64) -> Option<CommandReply> {
        let (at, _) = self.route(&command.path)?;
        let (mount, applied) = (&self.mounts[at], self.context_of(at));
        let logged = Batch { commands: vec![command] }.to_bytes();
        let rewritten = mount.archive(self.level, Batch::access(&logged).ok()?, 0..1);
        let command = &Batch::access(&rewritten).ok()?.commands[0];
        let limits = &mount.module.active.activation.idempotency;
        let mut rules = applied.record_rules(mount, applied.secrets_of(mount));
        // The command would be in a later entry.
        rules.sessions.iter_mut().for_each(|sessions| sessions.index += 1);
        mount.idempotency.recorded(command, now_ms.max(applied.time_ms), limits, rules)
    }

    /// Whether a command whose fingerprint differs from its key's record may be a faithful retry all the same. A fingerprint covers the
    /// request as it was logged, and that depends on the deployment, the module's key and the release of the node that received it.
    pub fn may_be_retry(&self, path: &str, key: &[u8]) -> bool {
        let Some((at, _)) = self.route(path) else { return true };
        let mount = &self.mounts[at];
        let description = mount.module.compiled.description();
        let is_prepared = prepares(description) || mount.has_prepared;
        let has_credentials =
            description.request_headers.iter().any(|name| name == "authorization" || name == "cookie");
        let is_older =
            mount.idempotency.recorded_ms(key).is_none_or(|recorded_ms| recorded_ms <= self.changes.last_ms(path));
        is_prepared && is_older || !self.has(Feature::CredentialsRemoved) && has_credentials
    }
}
