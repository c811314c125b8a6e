//! An operator's view of a [`Cluster`]: the CLI, and the admin port.

use std::net::SocketAddr;

use serde_json::Value;

use crate::process::{Finished, run};
use crate::{Cluster, wait};

impl Cluster {
    /// Runs a CLI command on node 1, as an operator of the whole cluster.
    pub fn try_cli(&self, command: &[&str]) -> Finished {
        self.try_cli_on(1, command)
    }

    /// The same on this node.
    pub fn try_cli_on(&self, id: u64, command: &[&str]) -> Finished {
        run(&[command, &["--dir", self.data(id).to_str().expect("a plain path")]].concat(), wait::LONG)
    }

    /// Makes this node the leader.
    #[track_caller]
    pub fn transfer_leadership(&self, to: u64) {
        wait::until(&format!("node {to} is the leader"), wait::LONG, || {
            self.try_cli_on(to, &["node", "transfer-leadership", &to.to_string()]).status.success().then_some(())
        });
    }

    /// The same for a command that must succeed. Returns its output.
    #[track_caller]
    pub fn cli(&self, command: &[&str]) -> String {
        let done = self.try_cli(command);
        assert!(done.status.success(), "{command:?}: {done:?}");
        done.stdout.trim().into()
    }

    /// Creates a token, and waits until every running node accepts it.
    #[track_caller]
    pub fn token(&self, name: &str, role: &str, path: &str) -> String {
        let token = self.cli(&["token", "create", "--name", name, "--role", role, "--path", path]);
        self.wait_applied(&token);
        token
    }

    /// Waits until every running node has applied what any of them has applied now. `token`: any valid one.
    #[track_caller]
    pub fn wait_applied(&self, token: &str) {
        let applied = |id: u64| self.status_with_token(id, token)["applied_index"].as_u64().unwrap_or(0);
        let running = || self.ids().filter(|id| self.is_running(*id));
        let newest = running().map(applied).max().unwrap_or(0);
        wait::until("all nodes have applied it", wait::LONG, || {
            running().all(|id| applied(id) >= newest).then_some(())
        });
    }

    /// The address of a node's admin port, if it was started with `--admin-listen`.
    #[track_caller]
    pub fn admin_address(&self, id: u64, token: &str) -> SocketAddr {
        self.status_with_token(id, token)["admin_address"]
            .as_str()
            .and_then(|address| address.parse().ok())
            .expect("an admin port")
    }

    /// `/_/status` of a node that requires tokens.
    #[track_caller]
    pub fn status_with_token(&self, id: u64, token: &str) -> Value {
        let authorization = format!("Bearer {token}");
        wait::until("the node gives its status", wait::LONG, || {
            let response =
                self.client(id).request("GET", "/_/status", &[("authorization", &authorization)], b"").ok()?;
            response.is_success().then(|| response.json())
        })
    }
}
