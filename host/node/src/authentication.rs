//! Authentication and TLS setup of the listeners. Tokens are in the replicated state. Anyone who can read the node's
//! data directory can derive an operator token from the cluster key.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use parking_lot::Mutex;
use raftlet_config::NodeConfig;
use raftlet_group::Group;
use raftlet_http::{
    Authenticator, CertificateAuthority, Certificates, ClientCa, ClientCertificates, RENEW_AFTER, TOKEN_PREFIX,
};
use raftlet_program::{Access, Caller, Credential};
use raftlet_raft::clock::now_ms;
use raftlet_raft::secret;

/// The file in the data directory with the CA certificates that clients should trust.
pub const CA_FILE: &str = "ca.pem";
/// A token's time of last use is updated at most this often.
const LAST_USED_INTERVAL_MS: u64 = 600_000;
/// Polling interval for changes of the cluster key.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Token uses are written to the log once per this many polls.
const POLLS_PER_FLUSH: u32 = 60;
/// How many earlier CAs `ca.pem` has at most.
const OLD_AUTHORITIES_MAX: usize = 8;

pub struct Callers {
    group: Arc<Group>,
    config: NodeConfig,
    clients: Arc<ClientCertificates>,
    /// Token uses that are not yet logged, in milliseconds since the Unix epoch.
    uses: Mutex<BTreeMap<Credential, u64>>,
}

impl Callers {
    pub fn new(group: Arc<Group>, config: NodeConfig, clients: Arc<ClientCertificates>) -> Arc<Callers> {
        Arc::new(Callers { group, config, clients, uses: Mutex::default() })
    }

    /// The TLS and authentication configuration for the listener on this address.
    pub fn authenticator(self: &Arc<Self>, address: SocketAddr) -> anyhow::Result<Arc<Authenticator>> {
        let callers = self.clone();
        let requires_tokens = self.config.security.requires_token(address);
        let group = self.group.clone();
        let module_host_names = move |server_name: Option<&str>| {
            let state = group.view.borrow().clone();
            match server_name {
                Some(name) => state.at_host(name).map(|_| name.to_owned()).into_iter().collect(),
                // A client may verify a name that it doesn't send, as nginx does by default.
                None => state.mounts.iter().flat_map(|mount| mount.reach.names().cloned()).collect(),
            }
        };
        let certificates = certificates(&self.config, address, module_host_names)?;
        let certificates = certificates.map(|certificates| certificates.with_clients(self.clients.clone()));
        let authenticator =
            Authenticator::new(certificates, requires_tokens, move |credential| callers.authenticate(credential));
        let view = self.group.view.clone();
        Ok(Arc::new(authenticator.with_revocations(move |credential| view.borrow().was_revoked(credential))))
    }

    fn authenticate(&self, credential: &Credential) -> Option<Caller> {
        let state = self.group.view.borrow().clone();
        let Some(token) = state.tokens.get(credential) else {
            let operator = Caller::new("operator", Access::Admin, "/").expect("a name and a path");
            return self.is_operator(credential).then_some(operator);
        };
        let now = now_ms();
        if token.used_ms.is_none_or(|used| used + LAST_USED_INTERVAL_MS < now) {
            self.uses.lock().insert(*credential, now);
        }
        Some(token.caller.clone())
    }

    /// Reads the key each time, because it may have been rotated.
    fn is_operator(&self, credential: &Credential) -> bool {
        let Ok(keys) = secret::of_member(&self.config.dir) else { return false };
        let token = secret::operator_token(keys.in_use(), TOKEN_PREFIX);
        blake3::hash(token.as_bytes()) == *credential
    }

    /// Background task that keeps `ca.pem` up to date and records token uses.
    pub async fn run_housekeeping(self: Arc<Self>) {
        let mut view = self.group.view.clone();
        if view.wait_for(|state| state.is_bootstrapped()).await.is_err() {
            return;
        }
        let dir = &self.config.dir;
        let path = dir.join(CA_FILE);
        let mut written = Ok(Vec::new());
        loop {
            for _ in 0..POLLS_PER_FLUSH {
                let trusted = trusted(dir);
                if trusted != written {
                    let pem =
                        trusted.clone().and_then(|keys| keys.iter().map(authority).collect::<Result<String, _>>());
                    let done = pem.and_then(|pem| std::fs::write(&path, pem).map_err(|e| e.to_string()));
                    done.unwrap_or_else(|reason| {
                        tracing::warn!("can't write the CA certificate {}: {reason}", path.display())
                    });
                    written = trusted;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let uses = std::mem::take(&mut *self.uses.lock());
            if !uses.is_empty() {
                self.group.deployer.record_token_uses(uses.into_iter().collect()).await;
            }
        }
    }
}

/// Reads `--client-ca`, if one of the listeners with these addresses uses TLS.
pub fn client_certificates(
    config: &NodeConfig,
    mut listeners: impl Iterator<Item = SocketAddr>,
) -> anyhow::Result<Arc<ClientCertificates>> {
    let security = &config.security;
    let file = security.client_ca.clone().filter(|_| listeners.any(|address| security.has_tls(address)));
    let ca = file.map(ClientCa::open).transpose().map_err(|reason| anyhow!("--client-ca can't be used: {reason}"))?;
    Ok(Arc::new(ClientCertificates::new(ca)))
}

/// The listener's certificates, or `None` without TLS. `module_host_names` returns the modules' host names for a server name.
pub fn certificates(
    config: &NodeConfig,
    address: SocketAddr,
    module_host_names: impl Fn(Option<&str>) -> Vec<String> + Send + Sync + 'static,
) -> anyhow::Result<Option<Certificates>> {
    let security = &config.security;
    if !security.has_tls(address) {
        return Ok(None);
    }
    if let (Some(certificate), Some(key)) = (&security.tls_cert, &security.tls_key) {
        let certificates =
            Certificates::from_files(certificate.clone(), key.clone()).map_err(|reason| anyhow!(reason))?;
        return Ok(Some(certificates));
    }
    let dir = config.dir.clone();
    let allowed_names: Vec<String> = config.settings.limits.allowed_hosts.names().map(str::to_owned).collect();
    let names =
        move |server_name: Option<&str>| allowed_names.iter().cloned().chain(module_host_names(server_name)).collect();
    let newest = move || CertificateAuthority::of(secret::of_member(&dir).map_err(|e| e.to_string())?.in_use());
    Ok(Some(Certificates::for_cluster(newest, names)))
}

/// The keys whose CAs clients should trust: the current one and, while nodes may still present certificates from before a rotation,
/// the previous one. After rotations in quick succession, those that are still in the file stay too.
fn trusted(dir: &Path) -> Result<Vec<secret::Key>, String> {
    let keys = secret::of_member(dir).map_err(|e| e.to_string())?;
    let mut trusted = vec![*keys.in_use()];
    if secret::age(dir).is_some_and(|age| age < RENEW_AFTER) {
        let file = std::fs::read(dir.join(CA_FILE)).unwrap_or_default();
        let is_in_file =
            |key: &&secret::Key| CertificateAuthority::of(key).is_ok_and(|authority| authority.is_in(&file));
        let mut others = keys.valid[1..].iter().chain(keys.old.iter().rev()).take(OLD_AUTHORITIES_MAX);
        trusted.extend(others.next());
        trusted.extend(others.filter(is_in_file));
    }
    Ok(trusted)
}

fn authority(key: &secret::Key) -> Result<String, String> {
    CertificateAuthority::of(key).map(|authority| authority.pem().to_owned()).map_err(Into::into)
}
