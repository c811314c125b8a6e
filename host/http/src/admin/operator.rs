//! An authenticated operator, and its share of the admin port. Tenants have budgets apart from the cluster's operators, so that
//! those always get through.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Version;
use hyper::body::{Body as _, Incoming};
use raftlet_admin::Deployed;
use raftlet_budget::{Budget, Canceled, Job, Owner, Permit, memory, owner_of};
use raftlet_contract::problems::ProblemType;
use raftlet_program::{ChangeError, Scope};
use tokio::time::timeout;

use super::{ModuleChange, Port};
use crate::auth::authentication::Identity;
use crate::listener::backpressure;
use crate::problem::Problem;
use crate::requests::body;
use crate::requests::module_request::body_problem;

/// Maximum number of attempts for a change that conflicts with concurrent changes to the module.
const ATTEMPTS_MAX: usize = 8;
/// How often a waiting request checks whether its token has been revoked.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A body of this size is accepted however little memory is left.
const SMALL_BODY_BYTES: usize = 2 << 20;

pub(super) struct Budgets {
    pub requests: Arc<Budget>,
    /// In bytes.
    bodies: Arc<Budget>,
    /// Results and exports that are being made or sent. Each can hold tens of megabytes, or an old state.
    pub downloads: Arc<Budget>,
    /// Turns for deployments, dry runs, restores and imports.
    pub changes: Arc<Budget>,
    /// Turns for SQL and for reading a store.
    pub queries: Arc<Budget>,
}

impl Budgets {
    pub fn of_tenants() -> Budgets {
        Budgets {
            requests: Budget::with_share_max(96, 32),
            bodies: Budget::with_share_max(256 << 20, raftlet_admin::BODY_BYTES_MAX),
            downloads: Budget::with_share_max(16, 2),
            changes: Budget::with_share_max(4, 1),
            queries: Budget::with_share_max(4, 1),
        }
    }

    /// Here, each module is an owner.
    pub fn of_cluster_operators() -> Budgets {
        Budgets {
            requests: Budget::new(usize::MAX),
            bodies: Budget::new(256 << 20),
            downloads: Budget::with_share_max(16, 4),
            changes: Budget::with_share_max(8, 2),
            queries: Budget::with_share_max(4, 2),
        }
    }
}

#[derive(Clone)]
pub(super) struct Operator {
    pub port: Arc<Port>,
    pub identity: Identity,
    /// The tenant's scope, or `None` for an operator of the whole cluster.
    pub scope: Option<Scope>,
}

impl Operator {
    pub fn budgets(&self) -> &Budgets {
        if self.scope.is_some() { &self.port.tenants } else { &self.port.cluster_operators }
    }

    pub fn owner(&self, at: &str) -> Owner {
        owner_of(self.scope.as_ref().map_or(at, Scope::module))
    }

    /// A tenant's work must not raise the memory alarm, which would stop the writes of all others.
    fn spare_bytes(&self, usage: memory::Usage) -> u64 {
        if self.scope.is_some() { usage.bytes_until_alarm() } else { usage.spare_bytes() }
    }

    /// Fails if the token has been revoked since the request began.
    pub fn check(&self) -> Result<(), Problem> {
        self.port.authenticator.check(&self.identity, false).map_err(|problem| {
            let detail =
                "`raftlet node rekey` also revokes the credentials of running commands, which can then be repeated";
            Problem::unauthorized(format!("{}; {detail}", problem.detail))
        })
    }

    /// Waits for something without an effect, until the token is revoked.
    pub async fn while_authorized<T>(&self, wait: impl Future<Output = T>) -> Result<T, Problem> {
        let mut wait = std::pin::pin!(wait);
        loop {
            let result = timeout(CHECK_INTERVAL, &mut wait).await;
            self.check()?;
            if let Ok(result) = result {
                return Ok(result);
            }
        }
    }

    /// The request's body, which is charged to the budget until its last copy is dropped.
    pub async fn receive(&self, at: &str, mut body: Incoming, bytes_max: usize) -> Result<Bytes, Problem> {
        struct Charged {
            bytes: Vec<u8>,
            _permit: Permit,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        let mut permit = self.budgets().bodies.empty(self.owner(at));
        let spare = (self.spare_bytes(memory::latest()) as usize / 2).saturating_sub(self.budgets().bodies.used());
        let is_too_large = body.size_hint().lower() > bytes_max as u64;
        let room = if is_too_large { bytes_max } else { spare.max(SMALL_BODY_BYTES).min(bytes_max) };
        let bytes = self
            .while_authorized(body::collect(&mut body, room, &self.port.limits, &mut permit, Version::HTTP_11))
            .await?;
        let bytes = bytes.map_err(|error| match error {
            body::BodyError::TooLarge if room < bytes_max => {
                Problem::new(ProblemType::Overloaded, Canceled::OutOfMemory.to_string())
            }
            other => body_problem(other, bytes_max),
        })?;
        Ok(Bytes::from_owner(Charged { bytes, _permit: permit }))
    }

    pub async fn turn(&self, at: &str, budget: &Arc<Budget>) -> Result<Permit, Problem> {
        let _connected = backpressure::disconnect_guard();
        self.while_authorized(budget.take(self.owner(at), 1)).await
    }

    /// Runs heavy work in its turn. If the client leaves, the work is canceled but not dropped, so that it can clean up.
    pub async fn job<T: Send + 'static>(
        &self,
        at: &str,
        budget: &Arc<Budget>,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Problem> {
        let turn = self.turn(at, budget).await?;
        let connected = Arc::new(backpressure::disconnect_guard());
        let (client, operator, before) = (Arc::downgrade(&connected), self.clone(), memory::latest());
        let job = Job::new(turn, move || match memory::latest() {
            _ if client.strong_count() == 0 => Err(Canceled::Disconnected),
            // Small jobs still run on a node that is full.
            now if operator.spare_bytes(now) == 0 && now.used_bytes > before.used_bytes + now.percent(2) => {
                Err(Canceled::OutOfMemory)
            }
            _ => operator.check().map_err(|_| Canceled::Revoked),
        });
        let failed = |_| Problem::new(ProblemType::ChangeUnconfirmed, "the operation was aborted; see the node's log");
        tokio::spawn(job.run(work)).await.map_err(failed)
    }

    /// A tenant's change waits for those of cluster operators.
    pub async fn yield_to_cluster_operators(&self, at: &str) -> Result<(), Problem> {
        if self.scope.is_some() { self.while_authorized(self.port.precedence.wait(at)).await } else { self.check() }
    }

    pub async fn change(&self, at: &str, change: ModuleChange) -> Result<Deployed, Problem> {
        if let ModuleChange::Remove { .. } = change {
            return self.try_change(at, change).await;
        }
        let (operator, path) = (self.clone(), at.to_owned());
        self.job(at, &self.budgets().changes, async move { operator.try_change(&path, change).await }).await?
    }

    async fn try_change(&self, at: &str, change: ModuleChange) -> Result<Deployed, Problem> {
        let has_precedence = self.scope.is_none() && !matches!(change, ModuleChange::DryRun(_));
        let _claim = has_precedence.then(|| self.port.precedence.claim(at));
        let mut revoked = Vec::new();
        let attempts = async {
            for _ in 0..ATTEMPTS_MAX {
                self.yield_to_cluster_operators(at).await?;
                match self.port.node.change(at, change.clone(), self.scope.as_ref(), &mut revoked).await {
                    Err(ChangeError::Outdated) => {}
                    Err(ChangeError::Rejected(_)) if let Err(revoked) = self.check() => return Err(revoked),
                    result => return result.map_err(|error| Problem::from_change_error(error, Problem::not_deployed)),
                }
            }
            Err(Problem::not_deployed(format!("the module at {at} is being changed concurrently; retry")))
        };
        attempts.await.map_err(|problem| match &revoked[..] {
            [] => problem,
            names => {
                let result = format!("the tokens {} were revoked", names.join(", "));
                Problem::from_change_error(ChangeError::from(problem.detail).after(&result), Problem::not_deployed)
            }
        })
    }
}
