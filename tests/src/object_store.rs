//! A private S3-compatible store: MinIO on loopback, in a temporary directory. A test can inspect its files, restart
//! it, and slow or cut the connection to it.

use std::net::SocketAddr;
use std::path::Path;

use tempfile::TempDir;

use crate::http::Client;
use crate::ports::Reserved;
use crate::process::{Process, Signal};
use crate::proxy::Network;
use crate::{prerequisites, wait};

pub const BUCKET: &str = "backups";
const KEY: &str = "raftlet";
const SECRET: &str = "only-for-tests";
/// The node ids that stand for the two ends of the proxied link.
const COMMAND: u64 = 1;
const STORE: u64 = 2;

#[derive(Debug)]
pub struct Store {
    // Dropped first, so that nobody writes into the directory when it goes.
    process: Option<Process>,
    address: Reserved,
    network: Network,
    directory: TempDir,
}

impl Store {
    /// A store with an empty bucket.
    pub fn start() -> Store {
        let directory = tempfile::Builder::new().prefix("raftlet-test-").tempdir().expect("a temporary directory");
        std::fs::create_dir_all(directory.path().join("data").join(BUCKET)).expect("a directory becomes a bucket");
        let address = Reserved::any().expect("a free port");
        let ends = [(COMMAND, Reserved::any().expect("a free port").address()), (STORE, address.address())];
        let network = Network::between(&ends).expect("ports for the line");
        let mut store = Store { process: None, address, network, directory };
        store.restart();
        store
    }

    pub fn restart(&mut self) {
        let binary = prerequisites::binary(prerequisites::MINIO, "minio");
        let data = self.directory.path().join("data").into_os_string();
        let listen = self.address.address().to_string();
        let args = ["server".into(), "--quiet".into(), "--address".into(), listen.into(), data];
        // Disable the check for updates.
        let environment = [
            ("MINIO_ROOT_USER", KEY),
            ("MINIO_ROOT_PASSWORD", SECRET),
            ("MINIO_UPDATE", "off"),
            ("MINIO_BROWSER", "off"),
        ];
        let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let process = Process::start_binary(&binary, "store", self.directory.path(), &args, &environment, Signal::KILL);
        self.process = Some(process);
        wait::until("the store is ready", wait::LONG, || {
            let response = Client::new(self.address.address()).get("/minio/health/ready").ok()?;
            (response.status == 200).then_some(())
        });
    }

    /// SIGKILL.
    pub fn kill(&mut self) {
        self.process = None;
    }

    /// Between a command and the store: from 1 to 2.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// The address for CLI commands, through the proxy.
    pub fn address(&self) -> SocketAddr {
        self.network.address(COMMAND, STORE)
    }

    /// The endpoint and credentials for CLI commands. They override all real ones of the user who runs the tests.
    pub fn environment(&self) -> Vec<(String, String)> {
        let endpoint = format!("http://{}", self.address());
        let variables = [
            ("AWS_ENDPOINT_URL", &*endpoint),
            ("AWS_ENDPOINT_URL_S3", ""),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", KEY),
            ("AWS_SECRET_ACCESS_KEY", SECRET),
            ("AWS_SESSION_TOKEN", ""),
        ];
        variables.map(|(name, value)| (name.to_owned(), value.to_owned())).into()
    }

    /// Names of what is in a directory of the bucket, in their order.
    pub fn names(&self, directory: &str) -> Vec<String> {
        let directory = self.directory.path().join("data").join(BUCKET).join(directory);
        let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
        let mut names: Vec<_> = entries.map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        names.sort();
        names
    }

    /// Uploads that were begun, and neither completed nor aborted.
    pub fn unfinished_uploads(&self) -> usize {
        fn count(directory: &Path) -> usize {
            let entries = std::fs::read_dir(directory).into_iter().flatten().flatten();
            entries.map(|entry| usize::from(entry.file_name() == "xl.meta") + count(&entry.path())).sum()
        }
        count(&self.directory.path().join("data/.minio.sys/multipart"))
    }
}
