//! Implements the admin API ([`Admin`]) on top of the Raft group: backups, modules, membership, tokens and scheduled
//! requests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use raftlet_contract::{Header, Method, OPERATOR, Request};
use raftlet_group::Group;
use raftlet_http::{
    Admin, Api as _, Backup, BackupFile, CertificateMatch, Client, ClientCertificates, Consistency, DataError,
    DataResponse, ModuleChange, ModuleLines, TOKEN_PREFIX, TokenRequest,
};

use raftlet_admin::{
    DataRequest, Deployed, Invitation, ModuleSchedule, ModuleStatus, Node, NodeChange, NodesChanged, Overview,
    Schedule, ScheduleChanged, ScheduleRequest, Scheduled, StoreEntry, StorePage, Token, TokenChanged, Upgraded,
};
use raftlet_budget::Job;
use raftlet_budget::memory;
use raftlet_disk::ScratchFile;
use raftlet_entry::{LogId, ReadAt as _};
use raftlet_platform::thread;
use raftlet_program::Rejection;
use raftlet_program::schedule::{self, ScheduleKey, ScheduledRequest};
use raftlet_program::{
    Access, Caller, ChangeError, CommandReply, Failure, Feature, KeyRange, ModuleResponse, Order, PREFIX,
    ReadStore as _, RequestError, RequestId, Scope,
};
use raftlet_raft::identity::random;
use raftlet_raft::{MemberChange, secret};
use raftlet_state::snapshot::{BACKUP_BYTES_MAX, PacedFile, write_module, write_without_uploads};
use raftlet_state::{ROOT, ScheduleChange, State, TokenChange};
use tokio::time::timeout;

use crate::deployments::Plan;
use crate::log_buffer::{self, Logs};
use crate::service::Service;
use crate::status_types::module_status;

/// Timeout for getting a read index, and again for applying it.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for building a snapshot of the largest state.
const BUILD_TIMEOUT: Duration = Duration::from_secs(600);
/// A backup is usually this node's snapshot, which includes unfinished uploads. With more of them, it is written separately.
const UPLOAD_BYTES_MAX: usize = 1 << 20;
/// How often a request to a module is tried if the module keeps changing.
const ATTEMPTS_MAX: usize = 8;

pub struct AdminService {
    pub group: Arc<Group>,
    pub service: Arc<Service>,
    pub logs: Logs,
    pub client_certificates: Arc<ClientCertificates>,
}

impl AdminService {
    /// Returns a state in which the module at this path has applied all writes that were acknowledged before the call.
    pub(super) async fn current_state(&self, path: &str) -> Result<Arc<State>, Rejection> {
        // Check before waiting: a quarantined node applies nothing.
        self.group.consensus.serving.may_serve()?;
        let (index, mut view) = (self.wait_for_read_index().await?, self.group.view.clone());
        let covered = timeout(CATCH_UP_TIMEOUT, view.wait_for(|state| state.covers(&[path], index))).await;
        let state = covered.ok().and_then(Result::ok).map(|state| state.clone());
        state.ok_or_else(|| format!("the module at {path} has not applied entry {index} in time")).map_err(Into::into)
    }

    async fn backup_of(&self, path: &str) -> Result<Backup, Rejection> {
        let state = self.current_state(path).await?;
        // Until its first deployment has run, a module is only an empty placeholder.
        let deployed = state.mount(path).filter(|mount| mount.is_compiled());
        let at = deployed.and(state.find_context(path)).ok_or_else(|| format!("no module is deployed at {path}"))?;
        let path = path.to_owned();
        self.write_backup(at.log_id, move |file| write_module(&state, &path, file)).await
    }

    /// Writes a backup of the state after the entry `last` to a temporary file.
    async fn write_backup(
        &self,
        last: LogId,
        write: impl FnOnce(&mut PacedFile) -> Option<io::Result<u64>> + Send + 'static,
    ) -> Result<Backup, Rejection> {
        let (dir, space) = (self.service.process.config.dir.clone(), self.group.space.clone());
        let written = thread::spawn_blocking(Job::inherit(move || {
            let file = ScratchFile::from(tempfile::tempfile_in(dir)?);
            let written = write(&mut PacedFile::new(
                file.try_clone()?,
                Box::new(move |bytes, _| {
                    Job::check().map_err(io::Error::other).and_then(|()| space.check_reserve(bytes))
                }),
            ));
            written.ok_or_else(|| io::Error::other("it has no data yet"))?.map(|bytes| (file, bytes))
        }));
        let written = written.await.map_err(|e| e.to_string())?;
        let (file, bytes) = written.map_err(|e| format!("the backup can't be written: {e}"))?;
        Ok(Backup {
            name: format!("{}.snapshot", last.index),
            index: last.index,
            term: last.leader_id.term,
            bytes,
            read: Arc::new(move |bytes, at| file.read_exactly(bytes, at)),
        })
    }

    /// Waits until this node has applied all writes that were acknowledged before the call, and returns that index.
    async fn wait_for_read_index(&self) -> Result<u64, Rejection> {
        let seconds = CATCH_UP_TIMEOUT.as_secs();
        let index = timeout(CATCH_UP_TIMEOUT, self.group.read_index()).await.map_err(|_| {
            format!(
                "no leader was confirmed within {seconds} s; a backup or a read needs a quorum to include all acknowledged writes"
            )
        })?;
        let mut view = self.group.view.clone();
        let applied = timeout(CATCH_UP_TIMEOUT, view.wait_for(|s| s.applied_index() >= index)).await;
        match applied {
            Ok(Ok(_)) => Ok(index),
            Ok(Err(_)) => Err("this node's state machine has stopped".into()),
            Err(_) => Err(format!(
                "this node has not applied entry {index} within {seconds} s; try another node with --admin"
            )
            .into()),
        }
    }
}

/// Maximum number of items in a listing.
const LIST_ITEMS_MAX: usize = 100;
/// Keys and values are truncated to this many characters.
const DISPLAY_CHARS_MAX: usize = 500;

fn scheduled(
    ScheduleKey { time_ms, number }: ScheduleKey,
    request: ScheduledRequest,
    error: Option<String>,
) -> Scheduled {
    Scheduled { id: format!("{time_ms}-{number}"), name: request.name, time_ms, error }
}

/// Formats bytes for display: text with escaped control characters, or the length and start of binary data.
fn display_bytes(bytes: &[u8]) -> String {
    let Ok(text) = str::from_utf8(bytes) else {
        return format!("{} bytes: {}", bytes.len(), bytes[..bytes.len().min(32)].escape_ascii());
    };
    let mut escaped = String::new();
    for char in text.chars().take(DISPLAY_CHARS_MAX) {
        if char.is_control() {
            escaped.extend(char.escape_default());
        } else {
            escaped.push(char);
        }
    }
    if text.chars().nth(DISPLAY_CHARS_MAX).is_some() {
        escaped.push('…');
    }
    escaped
}

#[async_trait]
impl Admin for AdminService {
    async fn snapshot(&self, module: Option<&str>) -> Result<Backup, Rejection> {
        if let Some(path) = module {
            return self.backup_of(path).await;
        }
        self.group.consensus.serving.may_serve()?;
        let index = self.wait_for_read_index().await?;
        if self.group.view.borrow().uploads.0.iter().map(|upload| upload.bytes()).sum::<usize>() > UPLOAD_BYTES_MAX {
            let state = self.group.consensus.serving.state().await?;
            let last = state.applied.ok_or("the cluster has no data yet")?;
            return self.write_backup(last, move |file| write_without_uploads(state, file)).await;
        }
        let file = self.group.consensus.serving.at_least(index, BUILD_TIMEOUT).await?;
        let (index, term) = file.meta.last_log_id.map_or((0, 0), |l| (l.index, l.leader_id.term));
        let name = file.path.file_name().map(|n| n.to_string_lossy().into_owned()).unwrap_or_default();
        Ok(Backup {
            name,
            index,
            term,
            bytes: file.bytes,
            read: Arc::new(move |bytes, at| file.file.read_exactly(bytes, at)),
        })
    }

    async fn change(
        &self,
        path: &str,
        change: ModuleChange,
        tenant: Option<&Scope>,
        revoked: &mut Vec<String>,
    ) -> Result<Deployed, ChangeError> {
        let quota_bytes = self.service.process.config.settings.disk.quota_bytes;
        Plan { group: &self.group, quota_bytes, path, tenant }.execute(change, revoked).await
    }

    async fn backup_file(&self, path: &str, tenant: Option<&Scope>) -> Result<BackupFile, Rejection> {
        // So that an earlier removal isn't taken for one during the restore. Without a quorum, the restore fails later.
        drop(self.wait_for_read_index().await);
        let (config, state) = (&self.service.process.config, self.group.view.borrow().clone());
        let plan = Plan { group: &self.group, quota_bytes: config.settings.disk.quota_bytes, path, tenant };
        let by_level = if state.has(Feature::LargeRestores) { u64::MAX } else { BACKUP_BYTES_MAX };
        let limits = [
            (by_level, "run `raftlet cluster upgrade`, because larger ones need feature level 4"),
            (plan.backup_bytes_max(&state)?, "it can't fit into the module's quota (store_bytes_max)"),
            (self.group.space.state().free_bytes / 2, "this node needs more free disk space to receive and log it"),
            (
                (memory::latest().spare_bytes() / 5 * 2).max(1 << 20),
                "this node needs 2.5 times its size in free memory (--memory-limit)",
            ),
        ];
        let (bytes_max, remedy) = limits.into_iter().min().expect("there are four");
        let file = tempfile::tempfile_in(&config.dir).map_err(|e| format!("this node can't store the backup: {e}"))?;
        let space = self.group.space.clone();
        Ok(BackupFile {
            check_space: Box::new(move |bytes| space.check_reserve(bytes)),
            file: file.into(),
            bytes_max,
            remedy,
            replaces: state.mount(path).map(|mount| mount.key_epoch),
        })
    }

    async fn call_module(
        &self,
        path: &str,
        to: &str,
        body: Bytes,
        tenant: Option<&Scope>,
    ) -> Result<ModuleResponse, RequestError> {
        let below = if path == ROOT { to.to_owned() } else { format!("{path}{to}") };
        // Without a module in the tenant's scope, the one above would take the tenant for one of its own operators.
        let is_foreign = || {
            let module = self.service.prefix(&below).unwrap_or_else(|| ROOT.into());
            tenant.is_some_and(|scope| !scope.has_module(&module))
        };
        let no_module = || ModuleResponse {
            index: 0,
            term: 0,
            id: RequestId::of_queries(),
            reply: CommandReply::Failed(Failure::NoModule),
            read_set: None,
        };
        for _ in 0..ATTEMPTS_MAX {
            let basis = self.service.basis(&below);
            if is_foreign() {
                return Ok(no_module());
            }
            let header = |name: &str, value: String| Header { name: name.into(), value: value.into() };
            let prefix = self.service.prefix(&below).map(|prefix| header(PREFIX, prefix));
            let headers = std::iter::once(header(OPERATOR, "true".into())).chain(prefix).collect();
            let request = Request {
                method: Method::Post,
                path: below.clone(),
                query: String::new(),
                headers,
                body: body.to_vec(),
            };
            if self.service.is_read_only_post(&below) {
                let response = self.service.query(&Client::HOST, request, Consistency::Linearizable).await?;
                return Ok(if is_foreign() { no_module() } else { response });
            }
            match self.service.command(&Client::HOST, request, basis).await {
                Err(RequestError::Outdated) => {}
                response => return response,
            }
        }
        Err(RequestError::Outdated)
    }

    fn modules(&self, scope: Option<&Scope>) -> Vec<ModuleStatus> {
        let state = self.group.view.borrow().clone();
        let visible = state.mounts.iter().filter(|mount| scope.is_none_or(|scope| scope.has_module(mount.path())));
        let visible = visible.filter(|mount| mount.is_compiled());
        visible.map(|mount| module_status(mount)).collect()
    }

    fn enforces_tenant_scopes(&self) -> bool {
        self.group.view.borrow().has(Feature::TenantTokens)
    }

    async fn nodes(&self) -> Vec<Node> {
        self.service.nodes().await
    }

    async fn change_nodes(&self, change: NodeChange) -> Result<NodesChanged, ChangeError> {
        let members = &self.group.consensus.members;
        let change = match change {
            NodeChange::Invite { expires_in, is_learner, replaces } => {
                let invitation = members.invite(expires_in, is_learner, replaces)?;
                return Ok(NodesChanged::Invited(Invitation { invitation }));
            }
            NodeChange::Uninvite(invitation) => {
                let (id, expires_ms) = members.verify_invitation(&invitation)?;
                self.group.deployer.change_tokens(&TokenChange::RevokeInvitation(id, expires_ms)).await?;
                return Ok(NodesChanged::Nodes(self.nodes().await));
            }
            NodeChange::TransferLeadership(to) => {
                members.transfer_leadership(to).await?;
                // Until the new leader has heard from the others, it lists them as unreachable.
                let all_reachable = async {
                    while members.list_from_leader().await.iter().any(|member| member.answers != Some(true)) {
                        tokio::time::sleep(Duration::from_millis(20)).await;
                    }
                };
                _ = tokio::time::timeout(Duration::from_secs(1), all_reachable).await;
                return Ok(NodesChanged::Nodes(self.nodes().await));
            }
            NodeChange::Remove(id) => MemberChange::Remove(id),
            NodeChange::Promote(id) => MemberChange::Promote(id),
            NodeChange::Demote(id) => MemberChange::Demote(id),
            NodeChange::Rekey => MemberChange::Rekey(secret::generate()),
        };
        let is_rekeyed = matches!(change, MemberChange::Rekey(_));
        members.change_for_operator(change).await?;
        if is_rekeyed {
            let secret_error = |reason| {
                ChangeError::Unknown(format!(
                    "the cluster key was rotated, but the modules' random numbers and derived keys may still use the old \
                     secret: {reason}; run `raftlet node rekey` again"
                ))
            };
            self.group.deployer.renew_secret().await.map_err(secret_error)?;
        }
        Ok(NodesChanged::Nodes(self.nodes().await))
    }

    async fn upgrade(&self) -> Result<Upgraded, ChangeError> {
        let done = self.group.deployer.upgrade().await?;
        let level = self.group.view.borrow().level;
        Ok(Upgraded { index: done.map(|done| done.index), level })
    }

    fn tokens(&self) -> Vec<Token> {
        let state = self.group.view.borrow().clone();
        let token = |(credential, raftlet_state::Token { caller, created_ms, used_ms }): (&_, &_)| Token {
            name: caller.name.clone(),
            role: caller.access.name().into(),
            groups: caller.groups.clone(),
            path: caller.path.path().into(),
            prefix: caller.path.is_prefix(),
            created_ms: *created_ms,
            used_ms: *used_ms,
            trusts_several_cas: self.client_certificates.trusts_several_cas(credential, caller),
            any_certificate_name: self.client_certificates.is_for_any_name(credential),
        };
        state.tokens.iter().map(token).collect()
    }

    async fn change_tokens(&self, request: TokenRequest) -> Result<TokenChanged, ChangeError> {
        let (mut token, mut note) = (None, None);
        let is_limited = self.enforces_tenant_scopes();
        let is_for_all = |caller: &Caller| caller.access == Access::Admin && caller.path.is_restricted() && !is_limited;
        if let TokenRequest::Create { caller, .. } = &request
            && !caller.groups.is_empty()
        {
            self.group.view.borrow().check_level(Feature::TenantTokens.level(), "groups of tokens are")?;
        }
        let all = matches!(&request, TokenRequest::Create { caller, .. } if is_for_all(caller));
        let change = match request {
            TokenRequest::Revoke(name) => TokenChange::Revoke(name),
            TokenRequest::Create { caller, certificate: Some(certificate) } => {
                if matches!(certificate, CertificateMatch::Issued(..)) {
                    let level = Feature::CertificateIssuers.level();
                    self.group.view.borrow().check_level(level, "tokens with a certificate issuer are")?;
                }
                note = self.client_certificates.check(&certificate)?.map(Into::into);
                // Repeating a grant succeeds, so that scripts can run again.
                let exists = || {
                    self.group
                        .view
                        .borrow()
                        .tokens
                        .get(&certificate.credential())
                        .is_some_and(|existing| existing.caller == caller)
                };
                if exists() && self.wait_for_read_index().await.is_ok() && exists() {
                    return Ok(TokenChanged { token, all, note });
                }
                let other = || {
                    let name = self.group.view.borrow().tokens.get(&certificate.credential())?.caller.name.clone();
                    (name != caller.name).then_some(name)
                };
                if other().is_some()
                    && self.wait_for_read_index().await.is_ok()
                    && let Some(other) = other()
                {
                    return Err(format!("the token {other:?} is already for this certificate; revoke it first").into());
                }
                TokenChange::create(certificate.credential(), caller)
            }
            TokenRequest::Create { caller, certificate: None } => {
                let secret: String = (0..4).map(|_| format!("{:016x}", random())).collect();
                let text = token.insert(format!("{TOKEN_PREFIX}{secret}"));
                TokenChange::create(*blake3::hash(text.as_bytes()).as_bytes(), caller)
            }
        };
        self.group.deployer.change_tokens(&change).await?;
        Ok(TokenChanged { token, all, note })
    }

    async fn overview(&self) -> Overview {
        let problems = self.logs.problems.read().recent;
        let log = problems.iter().rev().take(LIST_ITEMS_MAX).map(|line| String::from_utf8_lossy(line).into()).collect();
        Overview { schedule: Some(self.schedule()), log: Some(log), ..self.service.build_overview(None).await }
    }

    fn metrics(&self) -> String {
        self.service.metrics(None)
    }

    fn entries(&self, path: &str, prefix: &[u8], after: Option<&[u8]>) -> Option<StorePage> {
        let state = self.group.view.borrow().clone();
        let store = &state.mount(path)?.map;
        let start = after.map_or_else(|| prefix.to_vec(), |after| [after, &[0]].concat());
        let range = KeyRange { start: Some(&start), end: Some(&schedule::RESERVED), order: Order::Ascending };
        let mut found = store.scan(range).take_while(|(key, _)| key.starts_with(prefix));
        let page: Vec<_> = found.by_ref().take(LIST_ITEMS_MAX).collect();
        let next = found.next().and(page.last()).map(|(key, _)| percent_encode(key, NON_ALPHANUMERIC).to_string());
        let entries: Vec<_> = page
            .iter()
            .map(|(key, value)| StoreEntry { key: display_bytes(key), value: display_bytes(value) })
            .collect();
        Some(StorePage { entries, next })
    }

    async fn data(&self, path: &str, request: DataRequest) -> Result<DataResponse, DataError> {
        self.serve_data(path, request).await
    }

    fn schedule(&self) -> Schedule {
        let state = self.group.view.borrow().clone();
        let modules = state.mounts.iter().map(|mount| {
            let pending = schedule::pending(&mount.map).map(|(key, request)| scheduled(key, request, None));
            let failed =
                schedule::failed(&mount.map).map(|(key, failed)| scheduled(key, failed.scheduled, Some(failed.reason)));
            ModuleSchedule {
                path: mount.path().into(),
                pending: pending.take(LIST_ITEMS_MAX).collect(),
                failed: failed.take(LIST_ITEMS_MAX).collect(),
            }
        });
        Schedule { paused: state.is_paused, modules: modules.collect() }
    }

    async fn change_schedule(&self, request: ScheduleRequest) -> Result<ScheduleChanged, ChangeError> {
        let parse_key = |id: &str| {
            let (time_ms, number) = id.split_once('-')?;
            Some(ScheduleKey { time_ms: time_ms.parse().ok()?, number: number.parse().ok()? })
        };
        let parse_id = |id: &str| {
            parse_key(id).ok_or_else(|| format!("invalid ID {id:?}; `raftlet schedule list` shows the valid ones"))
        };
        let change = match request {
            ScheduleRequest::Resume => ScheduleChange::Resume,
            ScheduleRequest::Run(path, id) => ScheduleChange::Run(path, parse_id(&id)?),
            ScheduleRequest::Drop(path, id) => ScheduleChange::Drop(path, parse_id(&id)?),
        };
        let done = self.group.deployer.change_schedule(&change).await?;
        Ok(ScheduleChanged { change: done.result.as_ref().map(|change| change.message.clone()).ok() })
    }

    fn module_lines(&self) -> ModuleLines {
        self.logs.modules.read()
    }

    fn is_tenant_log_line(&self, line: &[u8], tenant: &Scope) -> bool {
        let path = log_buffer::path_of(line).filter(|path| tenant.has_module(path));
        let created = path.and_then(|path| Some(self.group.view.borrow().mount(path)?.created));
        // Earlier lines may be those of a removed tenant.
        created.zip(log_buffer::time_of(line)).is_some_and(|(created, logged)| created <= logged)
    }

    async fn pace(&self, bytes: u64) {
        self.group.consensus.serving.pace(bytes).await;
    }
}
