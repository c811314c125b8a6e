//! A node that joins an existing cluster with an invitation.

use std::ffi::OsString;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::cluster::Cluster;
use crate::http::Client;
use crate::ports::Reserved;
use crate::process::{Process, Signal};
use crate::{paths, wait};

const TIMEOUT: Duration = wait::LONG;

#[derive(Debug)]
pub struct JoiningNode {
    dir: PathBuf,
    listen: Reserved,
    pub peer: Reserved,
    /// The binary for its next start.
    pub binary: PathBuf,
    /// Variables of its next start.
    pub environment: Vec<(String, String)>,
    process: Option<Process>,
}

impl JoiningNode {
    pub fn start(cluster: &Cluster, name: &str, invitation: &str) -> JoiningNode {
        Self::start_binary(&paths::raftlet(), cluster.directory(), name, invitation)
    }

    /// Starts a binary other than the one under test. Its data directory is created in `directory`.
    pub fn start_binary(binary: &Path, directory: &Path, name: &str, invitation: &str) -> JoiningNode {
        let mut new = Self::new(binary, directory, name);
        new.run(&["--join", invitation]);
        new
    }

    /// Before its first start.
    pub fn new(binary: &Path, directory: &Path, name: &str) -> JoiningNode {
        let port = || Reserved::any().expect("a free port");
        let (listen, peer, binary) = (port(), port(), binary.to_owned());
        JoiningNode { dir: directory.join(name), listen, peer, binary, environment: Vec::new(), process: None }
    }

    /// Starts it, again if it has run before.
    pub fn run(&mut self, more: &[&str]) {
        let name = self.dir.file_name().expect("a name").to_string_lossy().into_owned();
        let mut args: Vec<OsString> = ["node", "start", "--dir"].map(Into::into).into();
        args.push(self.dir.clone().into());
        args.extend(["--listen".into(), self.listen.address().to_string().into()]);
        args.extend(["--peer-listen".into(), self.peer.address().to_string().into()]);
        args.extend(more.iter().map(Into::into));
        let directory = self.dir.parent().expect("it is in a directory");
        self.process =
            Some(Process::start_binary(&self.binary, &name, directory, &args, &self.environment, Signal::KILL));
    }

    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("it was started")
    }

    pub fn client(&self) -> Client {
        Client::new(self.listen.address())
    }

    #[track_caller]
    pub fn wait_ready(&mut self) {
        wait::until("the new node is ready", TIMEOUT, || {
            let ended = self.process().exited();
            assert!(ended.is_none(), "it ended with {ended:?}: {}", self.process().stderr());
            (self.client().get("/_/ready").ok()?.status == 200).then_some(())
        });
    }

    /// Waits until its state is that of the node at this address.
    #[track_caller]
    pub fn assert_same(&self, other: SocketAddr) {
        wait::until("both have the same state", TIMEOUT, || {
            (state(self.client())? == state(Client::new(other))?).then_some(())
        });
    }
}

/// The index that a node has applied, and the digest of its state there. None while a slow module lags.
pub fn state(mut client: Client) -> Option<(u64, String)> {
    let status = client.get("/_/status").ok()?.json();
    let digest = status["state_digest"].as_str().filter(|digest| !digest.is_empty())?;
    Some((status["applied_index"].as_u64()?, digest.to_owned()))
}
