//! What an operator can request, and who may. Handlers get the operation and never see the URI, so what is executed is what was
//! authorized.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raftlet_contract::problems::ProblemType;
use raftlet_program::Caller;

use crate::InvalidRequest;

/// What an operator requests. `at` is the path of a module.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    Page,
    Document,
    Metrics,
    Overview {
        as_events: bool,
    },
    ReadStore {
        at: String,
        prefix: Vec<u8>,
        after: Option<Vec<u8>>,
    },
    /// The lines of an import, and SQL statements, are the request's body.
    Data {
        at: String,
        request: DataRequest,
    },
    DownloadCluster,
    DownloadModule {
        at: String,
    },
    TakeSnapshot,
    Upgrade,
    ListModules,
    ModuleLogs {
        follow: bool,
    },
    /// The module itself is the request's body.
    Deploy {
        at: String,
        spec: ModuleSpec,
        is_dry_run: bool,
    },
    Remove {
        at: String,
        revoke_tokens: bool,
    },
    Rollback {
        at: String,
    },
    Restore {
        at: String,
        revoke_tokens: bool,
        reports_progress: bool,
    },
    ImportDatabase {
        at: String,
        baseline: Option<u64>,
        reports_progress: bool,
    },
    /// `to` is a path within the module.
    CallModule {
        at: String,
        to: String,
    },
    ListNodes,
    ChangeNodes(NodeChange),
    ListTokens,
    CreateToken {
        caller: Caller,
        certificate_name: Option<String>,
        certificate_issuer: Option<String>,
    },
    RevokeToken(String),
    ListSchedule,
    ChangeSchedule(ScheduleRequest),
}

/// A module to deploy. Whatever isn't specified keeps its current value.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModuleSpec {
    pub module: Bytes,
    pub limits: Vec<(String, u64)>,
    pub settings: BTreeMap<String, String>,
    /// Replaces all of the module's host names. Empty names are ignored.
    pub hosts: Option<Vec<String>>,
    /// Serve the module only at its host names.
    pub host_only: Option<bool>,
    pub public: Option<bool>,
    /// If no module is at the path yet, first revoke the tokens that are scoped to that path.
    pub revoke_tokens: bool,
}

/// A request to `/_/data`. A `key` is a record's if there is a `table`, and otherwise a raw key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DataRequest {
    List {
        table: Option<String>,
        prefix: String,
        key: Option<String>,
        after: Option<Vec<u8>>,
        limit: usize,
        for_display: bool,
        /// Reads this node's state without asking the leader.
        is_stale: bool,
    },
    Export {
        table: Option<String>,
    },
    Import {
        lines: Bytes,
        first_line: u64,
        table: Option<String>,
        force: bool,
        is_dry_run: bool,
    },
    Delete {
        table: Option<String>,
        key: String,
    },
    /// Runs statements on the module's database.
    Sql {
        statements: String,
        may_write: bool,
    },
    ExportDatabase,
}

/// A change to the cluster's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeChange {
    Invite {
        expires_in: Duration,
        is_learner: bool,
        /// The voter that the new node replaces.
        replaces: Option<u64>,
    },
    /// Revokes an invitation.
    Uninvite(String),
    Remove(u64),
    Promote(u64),
    Demote(u64),
    /// Makes this voter the leader, or else the most up-to-date other one.
    TransferLeadership(Option<u64>),
    /// Rotates the cluster key.
    Rekey,
}

/// A change to the scheduled requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScheduleRequest {
    /// Resumes scheduled requests, which are paused after a restore.
    Resume,
    /// Retries a failed request, given its module's path and its ID.
    Run(String, String),
    Drop(String, String),
}

impl Operation {
    /// Whether a tenant's operator (`--role admin --path /team-a/`) may do this. The cluster's operators may do everything.
    pub fn authorize(&self, Caller { name, path: scope, .. }: &Caller) -> Result<(), InvalidRequest> {
        use Operation::*;
        let reject = |reason: &str| {
            Err(InvalidRequest::new(
                ProblemType::NotAllowed,
                format!("the token {name:?} is limited to {}; {reason}", scope.path()),
            ))
        };
        let out_of_scope =
            || reject(&format!("specify a module under that path, for example with --at {}", scope.module()));
        match self {
            // Their results are filtered by the scope.
            Document | ListModules | ModuleLogs { .. } => Ok(()),
            ReadStore { at, .. }
            | Data { at, .. }
            | DownloadModule { at }
            | Deploy { at, .. }
            | Rollback { at }
            | Restore { at, .. }
            | ImportDatabase { at, .. }
            | CallModule { at, .. }
                if !scope.has_module(at) =>
            {
                out_of_scope()
            }
            DownloadCluster => out_of_scope(),
            Deploy { spec: ModuleSpec { limits, hosts, host_only, public, .. }, .. }
                if !limits.is_empty() || hosts.is_some() || host_only.is_some() || public.is_some() =>
            {
                reject("only operators of the whole cluster can set limits, host names and --public")
            }
            Deploy { spec: ModuleSpec { revoke_tokens: true, .. }, .. } | Restore { revoke_tokens: true, .. } => {
                reject("only operators of the whole cluster can revoke tokens")
            }
            ReadStore { .. }
            | Data { .. }
            | DownloadModule { .. }
            | Deploy { .. }
            | Rollback { .. }
            | Restore { .. }
            | ImportDatabase { .. }
            | CallModule { .. } => Ok(()),
            Page
            | Metrics
            | Overview { .. }
            | TakeSnapshot
            | Upgrade
            | Remove { .. }
            | ListNodes
            | ChangeNodes(_)
            | ListTokens
            | CreateToken { .. }
            | RevokeToken(_)
            | ListSchedule
            | ChangeSchedule(_) => reject("only operators of the whole cluster can do this"),
        }
    }

    /// How to find out whether it has taken effect. None if it changes nothing.
    pub fn how_to_check(&self) -> Option<&'static str> {
        use Operation::*;
        Some(match self {
            Restore { .. } => "check the module's data; restoring again would discard the writes since",
            Deploy { is_dry_run: false, .. } | Remove { .. } | Rollback { .. } => {
                "check with `raftlet module list` before you run the command again"
            }
            ImportDatabase { .. } => {
                "check the data with `raftlet sql`; importing again would discard the writes since"
            }
            Data { request: DataRequest::Sql { may_write: true, .. }, .. } => {
                "check the data with a query before you run the statements again"
            }
            Data { request: DataRequest::Import { is_dry_run: false, .. } | DataRequest::Delete { .. }, .. } => {
                "check with `raftlet data list`; importing the same file again is safe if no client has changed its keys"
            }
            CallModule { .. } => "check the module's data",
            CreateToken { .. } | RevokeToken(_) => {
                "check with `raftlet token list`; the secret of a new token is lost, so revoke it and create it again"
            }
            ChangeSchedule(_) => "check with `raftlet schedule list`",
            Upgrade => "check the feature level with `raftlet cluster status`, or run the command again",
            ChangeNodes(NodeChange::Rekey | NodeChange::Uninvite(_)) => "it is safe to run the command again",
            ChangeNodes(NodeChange::Invite { .. }) => return None,
            ChangeNodes(_) => "check with `raftlet node list`",
            Page
            | Document
            | Metrics
            | Overview { .. }
            | ReadStore { .. }
            | Data { .. }
            | DownloadCluster
            | DownloadModule { .. }
            | TakeSnapshot
            | ListModules
            | ModuleLogs { .. }
            | Deploy { .. }
            | ListNodes
            | ListTokens
            | ListSchedule => return None,
        })
    }
}
