//! `listening.json`, in which a node records its address so that CLI commands can find it through `--dir`. The boot ID
//! reveals a stale file. The file also holds the node's `--tls-cert` certificate for the commands to pin, because they
//! connect to an IP address that the certificate may not cover.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use raftlet_disk::{read_checked, write_checked};
use serde::{Deserialize, Serialize};

const FILE: &str = "listening.json";
/// Polling interval for changes of the certificate file.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A node presents its old certificate until the new one and its key match, so several are remembered.
const RECENT_CERTIFICATES_MAX: usize = 4;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Listening {
    /// The client listener's address.
    pub address: SocketAddr,
    /// Whether the client listener and the admin listener use TLS.
    pub tls: [bool; 2],
    /// Identifies this run of the node, as in its status.
    pub boot_id: String,
    /// The absolute path of `--tls-cert`.
    #[serde(default)]
    pub certificate: Option<PathBuf>,
    /// The recent certificates from that file, in PEM, newest last.
    #[serde(default)]
    pub shown: Vec<String>,
}

impl Listening {
    /// Writes the file, and returns a background task that rewrites it whenever the certificate changes.
    pub(super) fn keep_updated(mut self, dir: PathBuf) -> impl Future<Output = ()> {
        if self.address.ip().is_unspecified() {
            self.address.set_ip(Ipv4Addr::LOCALHOST.into());
        }
        self.refresh();
        self.write(&dir);
        async move {
            loop {
                tokio::time::sleep(POLL_INTERVAL).await;
                if self.refresh() {
                    self.write(&dir);
                }
            }
        }
    }

    fn write(&self, dir: &Path) {
        if let Err(e) = write_checked(dir, FILE, self) {
            tracing::warn!("can't write {FILE}, so CLI commands won't find this node through --dir: {e}");
        }
    }

    /// Rereads the certificate and returns whether it has changed.
    fn refresh(&mut self) -> bool {
        let current = self.current().filter(|current| self.shown.last() != Some(current));
        let is_new = current.is_some();
        self.shown.extend(current);
        self.shown.drain(..self.shown.len().saturating_sub(RECENT_CERTIFICATES_MAX));
        is_new
    }

    /// The first certificate in the file, which may also contain a chain and even the private key.
    fn current(&self) -> Option<String> {
        let text = fs::read_to_string(self.certificate.as_ref()?).ok()?;
        let from = text.find("-----BEGIN CERTIFICATE-----")?;
        let end = "-----END CERTIFICATE-----";
        let to = from + text[from..].find(end)? + end.len();
        Some(format!("{}\n", &text[from..to]))
    }

    /// All certificates that the node may present, in PEM, including one that is newer than this record. Empty without
    /// `--tls-cert`.
    pub fn certificates(&self) -> String {
        self.shown.iter().cloned().chain(self.current()).collect()
    }

    /// Reads the record of the node that last ran in this directory.
    pub fn read(dir: &Path) -> Option<Listening> {
        read_checked(dir, FILE).ok().flatten()
    }
}
