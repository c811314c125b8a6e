//! One `raftlet node start` process with its data directory and its ports. Every test builds that command line here. `cluster.rs`
//! adds the flags that make several nodes a cluster.

use std::ffi::OsString;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::ExitStatus;

use crate::cluster::{Cluster, START_TIMEOUT};
use crate::http::Client;
use crate::ports::Reserved;
use crate::process::{Process, Signal, assert_no_panic, tail};
use crate::{paths, wait};

pub(crate) const TAIL_LINES: usize = 40;

/// A failing test prints the end of its log, and its panic fails the test.
#[derive(Debug)]
pub struct Node {
    name: String,
    /// The directory of its output.
    directory: PathBuf,
    /// Its data directory.
    pub dir: PathBuf,
    /// The address that its client port listens on.
    pub host: IpAddr,
    pub listen: Reserved,
    pub peer: Reserved,
    /// Free for `--admin-listen`.
    pub admin: Reserved,
    pub binary: PathBuf,
    /// Additional arguments of every start.
    pub args: Vec<OsString>,
    /// Additional environment variables of the next start, and of that one only.
    pub environment: Vec<(String, String)>,
    process: Option<Process>,
}

/// The command line of a node that listens at these addresses.
pub fn command_line(dir: &Path, listen: SocketAddr, peer: SocketAddr) -> Vec<OsString> {
    let addresses = ["--listen".into(), listen.to_string(), "--peer-listen".into(), peer.to_string()];
    ["node", "start", "--dir"]
        .map(Into::into)
        .into_iter()
        .chain([dir.into()])
        .chain(addresses.map(Into::into))
        .collect()
}

impl Node {
    /// Reserves ports, without starting a process. Its data and its output will be in `directory`, under `name`.
    pub fn new(directory: &Path, name: &str) -> Node {
        let [listen, peer, admin] = [(); 3].map(|()| Reserved::any().expect("a free port"));
        Node {
            name: name.into(),
            directory: directory.into(),
            dir: directory.join(name),
            host: Ipv4Addr::LOCALHOST.into(),
            listen,
            peer,
            admin,
            binary: paths::raftlet(),
            args: Vec::new(),
            environment: Vec::new(),
            process: None,
        }
    }

    /// Starts a node that joins the cluster with an invitation.
    pub fn join(cluster: &Cluster, name: &str, invitation: &str) -> Node {
        Self::join_with(&paths::raftlet(), cluster.directory(), name, invitation)
    }

    /// The same with a binary other than the one under test.
    pub fn join_with(binary: &Path, directory: &Path, name: &str, invitation: &str) -> Node {
        let mut node = Self::new(directory, name);
        node.binary = binary.into();
        node.run(&["--join", invitation]);
        node
    }

    /// Its command line, without [`Node::args`].
    pub fn command_line(&self) -> Vec<OsString> {
        command_line(&self.dir, SocketAddr::new(self.host, self.listen.address().port()), self.peer.address())
    }

    /// Starts it with these additional arguments, after killing it if it runs. Does not wait.
    pub fn run(&mut self, more: &[&str]) {
        self.run_as(&[self.command_line(), self.args.clone(), more.iter().map(Into::into).collect()].concat());
    }

    /// Like [`Node::run`], with exactly this command line.
    pub fn run_as(&mut self, args: &[OsString]) {
        self.kill();
        let environment = std::mem::take(&mut self.environment);
        self.process =
            Some(Process::start_binary(&self.binary, &self.name, &self.directory, args, &environment, Signal::KILL));
    }

    /// Sends SIGKILL unless it has exited, and waits until it is gone.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Whether it was started and not killed. It may have exited.
    pub fn is_started(&self) -> bool {
        self.process.is_some()
    }

    #[track_caller]
    pub fn process(&mut self) -> &mut Process {
        self.process.as_mut().expect("the node was started")
    }

    #[track_caller]
    pub fn pid(&self) -> u32 {
        self.process.as_ref().expect("the node was started").pid()
    }

    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.process.as_mut().and_then(Process::exited)
    }

    pub fn client(&self) -> Client {
        Client::new(self.listen.address())
    }

    /// Its stderr output from all its runs. A background thread writes the log, so a line may appear after its effect.
    pub fn log(&self) -> String {
        let path = self.directory.join(format!("{}.err", self.name));
        String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
    }

    /// Waits until it is ready, or returns its status if it exits first.
    #[track_caller]
    pub fn try_ready(&mut self) -> Result<(), ExitStatus> {
        wait::until(&format!("{} is ready", self.name), START_TIMEOUT, || {
            let ready = || self.client().get("/_/ready").ok().filter(|response| response.status == 200);
            if ready().is_some() { Some(Ok(())) } else { self.exited().map(Err) }
        })
    }

    #[track_caller]
    pub fn wait_ready(&mut self) {
        if let Err(status) = self.try_ready() {
            panic!("{} exited ({status}) before it was ready", self.name);
        }
    }

    /// Waits until its state is that of the node at this address.
    #[track_caller]
    pub fn assert_same(&self, other: SocketAddr) {
        wait::until("both have the same state", wait::LONG, || {
            (state(self.client())? == state(Client::new(other))?).then_some(())
        });
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        if std::thread::panicking() {
            println!("--- the end of the log of {}\n{}", self.name, tail(&self.log(), TAIL_LINES));
        } else {
            assert_no_panic(&self.name, &self.log());
        }
    }
}

/// The index that a node has applied, and the digest of its state there. None while a slow module lags.
pub fn state(mut client: Client) -> Option<(u64, String)> {
    let status = client.get("/_/status").ok()?.json();
    let digest = status["state_digest"].as_str().filter(|digest| !digest.is_empty())?;
    Some((status["applied_index"].as_u64()?, digest.to_owned()))
}
