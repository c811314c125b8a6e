//! The result of a request: an [`ModuleResponse`] if it was executed, or a [`RequestError`], which says whether it may have taken
//! effect. A client's batch request gets a [`BatchResponse`]. Mapping these to HTTP statuses is left to `http/`.

use std::pin::Pin;
use std::sync::Arc;

use std::fmt;
use std::hash::{BuildHasher as _, RandomState};

use crate::MEMORY_FULL;
use crate::ReadSets;
use bytes::Bytes;
use raftlet_budget::Exhausted;
use raftlet_contract::{ArchivedReplies, ArchivedReply, InvalidArchive, Replies, Reply};

/// The result of a request that was executed.
#[derive(Debug, Clone)]
pub struct ModuleResponse {
    /// Log index of the entry that was applied, or of the state that was read.
    pub index: u64,
    pub term: u64,
    pub id: RequestId,
    pub reply: CommandReply,
    /// What the response depends on, if the client subscribes to it.
    pub read_set: Option<Arc<ReadSets>>,
}

/// Resolves when the result of a query may have changed.
pub type Changed = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The result of a subscriber's query.
pub struct SubscriptionResponse {
    pub response: ModuleResponse,
    pub changed: Changed,
    /// One for each of [`ReadSets::parts`].
    pub parts: Vec<Changed>,
}

/// The result of a client's batch request.
#[derive(Debug, Clone)]
pub struct BatchResponse {
    /// Log index of the entry that was applied, or of the oldest state that was read.
    pub index: u64,
    pub term: u64,
    /// The id of its first request.
    pub id: RequestId,
    pub replies: BatchReplies,
}

/// Identifies a request in responses and in the nodes' log output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RequestId {
    /// For commands, the log index, which is the same on all nodes. For queries, which often share an index, a random
    /// number.
    batch: u64,
    position: usize,
}

impl RequestId {
    /// The id of the first command of the entry at this index.
    pub const fn of_commands(index: u64) -> RequestId {
        RequestId { batch: index, position: 0 }
    }

    /// The id of the first query of a new batch.
    pub fn of_queries() -> RequestId {
        // Each `RandomState` has different keys.
        RequestId { batch: RandomState::new().hash_one(()), position: 0 }
    }

    /// The id of the request `position` places after this one.
    pub fn at(self, position: usize) -> RequestId {
        RequestId { position: self.position + position, ..self }
    }
}

impl fmt::Display for RequestId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.batch, self.position)
    }
}

/// The responses to a batch: one per command or query, in order.
#[derive(Debug, Clone)]
pub enum BatchReplies {
    /// The module's archive as it returned it. This fast path avoids any work per response.
    Whole(ModuleReplies),
    Each(Vec<CommandReply>),
}

/// A validated archive of replies. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct ModuleReplies {
    archive: Bytes,
}

/// A borrowed view of one response in a batch.
#[derive(Clone, Copy)]
pub enum ReplyView<'a> {
    Module(&'a ArchivedReply),
    Failed(&'a Failure),
    Replayed(&'a CommandReply),
}

/// Selects the queries of an archived batch that run together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Run {
    /// The id of the batch's first query.
    pub id: RequestId,
    pub positions: std::ops::Range<u32>,
    /// Maximum total size of the responses; the remaining queries fail with [`Failure::BatchBudget`]. It only applies
    /// to queries that run one by one, because the output of a single module call is bounded anyway.
    pub reply_bytes_max: usize,
    /// Lowers the module's memory limit. The caller repeats a query that exceeds it, so that failure isn't logged.
    pub memory_bytes_max: Option<u64>,
    /// Whether to record read sets, for a subscription.
    pub is_followed: bool,
}

/// The response to one command or query.
#[derive(Debug, Clone)]
pub enum CommandReply {
    /// The module's response.
    Module(ModuleReply),
    /// The module produced no response. The failure is the same on every replica, and the command's writes were rolled
    /// back.
    Failed(Failure),
    /// The recorded response to the first command with this idempotency key, never itself a `Replayed`. This command
    /// was not run.
    Replayed(Box<CommandReply>),
}

impl CommandReply {
    /// A header of the module's response, if it is text without control characters.
    pub fn header(&self, name: &str) -> Option<&str> {
        let CommandReply::Module(reply) = self else { return None };
        let value = &reply.get().headers.iter().find(|header| header.name == name)?.value;
        str::from_utf8(value).ok().filter(|value| !value.contains(char::is_control))
    }

    /// Approximate size in memory.
    pub fn bytes(&self) -> usize {
        match self {
            CommandReply::Module(reply) => {
                let ArchivedReply { content_type, headers, body, .. } = reply.get();
                let headers: usize = headers.iter().map(|header| header.name.len() + header.value.len()).sum();
                size_of::<CommandReply>() + content_type.len() + headers + body.len()
            }
            CommandReply::Replayed(first) => first.bytes(),
            CommandReply::Failed(_) => size_of::<CommandReply>(),
        }
    }
}

/// One reply inside an archive that was validated. Cloning is cheap.
#[derive(Debug, Clone)]
pub struct ModuleReply {
    archive: Bytes,
    position: usize,
}

/// Why a command has no response from its module. Deterministic: it depends only on fuel, limits and the module.
///
/// The texts in the variants are stored in idempotency records, and the `Display` texts in failed scheduled requests
/// and migrations. Both are replicated state, so changing one requires a new feature level.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// The module trapped; the text names the trap.
    Trap(String),
    /// The command used up its own fuel.
    OutOfFuel,
    /// The module's memory would have grown beyond its limit.
    OutOfMemory,
    /// The batch ran out of fuel, or a batch of queries out of time, before this request ran. It is safe to retry.
    BatchBudget,
    /// The module's response violates the contract; the text says how.
    InvalidReply(String),
    /// A query exceeded its time limit. Never happens to a command.
    QueryTimeout,
    /// The first command with this idempotency key was run, but its recorded response exceeds what this batch may
    /// replay. The client gets the response by retrying.
    ReplayBudget,
    /// No module served the request's path at that index.
    NoModule,
    /// The idempotency key was used for another request before.
    KeyReused,
    /// The idempotency table is full. The command was not run.
    KeysFull,
    /// The module's store has reached its limit, and the command would have made it larger.
    StoreFull,
    /// The memory alarm is raised, and the command would have made the store larger.
    MemoryFull,
    /// The operators skipped the entry because it crashed the nodes. The command was not run.
    Skipped,
    /// A command with this idempotency key was run, but its record can no longer be compared with this one, or decrypted.
    KeyUnverifiable,
    /// The module has no route for the command, which was not logged.
    NoRoute,
    /// The command's client session has ended or belongs to another caller, or the client has acknowledged the command.
    /// It was not run, but an earlier attempt may have been.
    SessionExpired,
    /// The request needs data that the module's maintenance hasn't updated yet; the text says which. It is safe to retry.
    IndexNotReady(String),
}

/// What the client may conclude from a refusal (the member `outcome` of the problem document).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The request had no effect and never will.
    Rejected,
    /// The request may have taken effect, or may still do so.
    Unknown,
}

/// Why a request got no response from its module. Unlike a [`Failure`], this is local to one node and not replicated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    #[error("the request queue is full ({queued_bytes} of {limit_bytes} bytes); try again later")]
    Overloaded { queued_bytes: usize, limit_bytes: usize },
    #[error("no leader could be reached within {waited_ms} ms; a majority of the cluster may be down")]
    NoLeader { waited_ms: u64 },
    #[error("no module is active yet because the cluster is starting; try again shortly")]
    NoModule,
    #[error("the module is still executing earlier writes; this request was not applied and is safe to retry")]
    ModuleBusy,
    #[error("the module was changed while this request was waiting; it was not applied and is safe to retry")]
    Outdated,
    #[error(
        "the cluster is still bootstrapping: the first node is waiting for all nodes in --peers or --seeds to join"
    )]
    Bootstrapping,
    #[error("this node has just started and is still catching up; try again shortly, or use another node")]
    Starting,
    #[error("this node is shutting down")]
    ShuttingDown,
    #[error(
        "this node has not caught up with the leader within {waited_ms} ms; use another node, or request a stale read"
    )]
    Lagging { waited_ms: u64 },
    #[error("this node can't run queries: {0}")]
    LocalFault(String),
    #[error("the disk of this node is nearly full: {0}")]
    DiskFull(String),
    #[error("{MEMORY_FULL}")]
    MemoryFull,
    #[error("the result of the module's hook makes the request larger than {limit_bytes} bytes ({flag})")]
    HookTooLarge { limit_bytes: usize, flag: &'static str },
    #[error("the subscriptions on this node use too much memory (--subscription-bytes-max); try again later")]
    SubscriptionsFull,
    #[error("this node is in quarantine: {0}")]
    Quarantined(String),
    #[error("this node has stopped applying log entries: {0}")]
    Held(String),
    #[error("this node's state was replaced by a snapshot while the write was in flight; it may have taken effect")]
    Replaced,
    #[error("this node withheld the response because its state may have diverged; the write may have taken effect")]
    InDoubt,
    #[error("no response within {waited_ms} ms; the write may still take effect")]
    Timeout { waited_ms: u64 },
}

impl From<Exhausted> for RequestError {
    fn from(Exhausted { used, limit }: Exhausted) -> Self {
        RequestError::Overloaded { queued_bytes: used, limit_bytes: limit }
    }
}

impl RequestError {
    /// Whether the refused command may have taken effect.
    pub fn outcome(&self) -> Outcome {
        match self {
            RequestError::Timeout { .. } | RequestError::Replaced | RequestError::InDoubt => Outcome::Unknown,
            _ => Outcome::Rejected,
        }
    }
}

impl ModuleReplies {
    /// # Errors
    /// The bytes are not a valid archive of replies.
    pub fn new(archive: Bytes) -> Result<Self, InvalidArchive> {
        Replies::access(&archive)?;
        Ok(ModuleReplies { archive })
    }

    /// The replies, read in place.
    pub fn get(&self) -> &[ArchivedReply] {
        // SAFETY: `new` has validated the archive, and the bytes are immutable.
        let replies = unsafe { rkyv::access_unchecked::<ArchivedReplies>(&self.archive) };
        &replies.replies
    }

    /// The archive itself.
    pub fn archive(&self) -> &Bytes {
        &self.archive
    }

    fn each(&self) -> impl ExactSizeIterator<Item = CommandReply> {
        (0..self.get().len()).map(|at| CommandReply::Module(ModuleReply::new(self.archive.clone(), at)))
    }
}

impl BatchReplies {
    /// The replies of a whole archive. Validates it.
    pub fn from_archive(archive: Bytes) -> Result<Self, InvalidArchive> {
        ModuleReplies::new(archive).map(BatchReplies::Whole)
    }

    pub fn len(&self) -> usize {
        match self {
            BatchReplies::Whole(replies) => replies.get().len(),
            BatchReplies::Each(replies) => replies.len(),
        }
    }

    /// Approximate size in memory.
    pub fn bytes(&self) -> usize {
        match self {
            BatchReplies::Whole(replies) => replies.archive.len(),
            BatchReplies::Each(replies) => replies.iter().map(CommandReply::bytes).sum(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Iterates over the responses without copying them.
    pub fn iter(&self) -> impl Iterator<Item = ReplyView<'_>> {
        let (archived, each) = match self {
            BatchReplies::Whole(replies) => (replies.get(), &[][..]),
            BatchReplies::Each(replies) => (&[][..], &replies[..]),
        };
        archived.iter().map(ReplyView::Module).chain(each.iter().map(CommandReply::view))
    }

    /// Splits the batch into one value per command or query.
    pub fn into_each(self) -> Vec<CommandReply> {
        match self {
            BatchReplies::Whole(replies) => replies.each().collect(),
            BatchReplies::Each(replies) => replies,
        }
    }
}

impl ModuleReply {
    /// `archive` must have passed [`Replies::access`] and have a reply at `position`.
    pub fn new(archive: Bytes, position: usize) -> Self {
        ModuleReply { archive, position }
    }

    /// The reply, read in place.
    pub fn get(&self) -> &ArchivedReply {
        // SAFETY: `new` asks for an archive that was validated, and the bytes are immutable.
        let replies = unsafe { rkyv::access_unchecked::<ArchivedReplies>(&self.archive) };
        &replies.replies[self.position]
    }

    /// Copies this reply into an archive of its own, without the rest of its batch.
    pub fn to_archive(&self) -> Vec<u8> {
        let reply = rkyv::deserialize::<Reply, rkyv::rancor::Error>(self.get());
        Replies { replies: vec![reply.expect("a validated archive can be read")] }.to_bytes()
    }

    /// The body, as a zero-copy slice of the archive.
    pub fn body(&self) -> Bytes {
        self.archive.slice_ref(self.get().body.as_slice())
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Failure::Trap(message) => write!(f, "the module trapped: {message}"),
            Failure::OutOfFuel => write!(f, "the command used up its fuel"),
            Failure::OutOfMemory => write!(f, "the module's memory limit was reached"),
            Failure::BatchBudget => write!(f, "the batch's fuel or time was used up before this request was run"),
            Failure::QueryTimeout => write!(f, "the query was not done in its time"),
            Failure::ReplayBudget => write!(
                f,
                "the first command with this Idempotency-Key was run, but its reply is too large to be repeated \
                 together with those before it; send it again for its reply"
            ),
            Failure::NoModule => write!(f, "no module answers this path"),
            Failure::KeyReused => write!(f, "this Idempotency-Key was used for another request"),
            Failure::KeyUnverifiable => write!(
                f,
                "a request with this Idempotency-Key was applied, and this one differs from it, or can't be matched with it after \
                 a deployment, restore, rekey or upgrade; read the current state to learn the outcome"
            ),
            Failure::SessionExpired => write!(
                f,
                "the client session has ended, belongs to another caller, or has already acknowledged this request; \
                 the request was not executed, but an earlier attempt may have been; start a new session"
            ),
            Failure::IndexNotReady(reason) => write!(f, "{reason}; the request had no effect, so retry it shortly"),
            Failure::NoRoute => write!(f, "the module has no route for this method and path"),
            Failure::KeysFull => write!(f, "no more idempotency keys can be kept now"),
            Failure::StoreFull => write!(f, "the module's store is full (store_bytes_max)"),
            Failure::MemoryFull => f.write_str(MEMORY_FULL),
            Failure::Skipped => write!(f, "the entry of this command was skipped by the operators"),
            Failure::InvalidReply(reason) => write!(f, "the module's reply breaks the contract: {reason}"),
        }
    }
}

impl CommandReply {
    /// The response without its `Replayed` wrapper.
    pub fn original(&self) -> &CommandReply {
        match self {
            CommandReply::Replayed(first) => first.original(),
            other => other,
        }
    }

    /// The replies of a whole archive, in order. Validates it.
    pub fn split(archive: Bytes) -> Result<Vec<CommandReply>, InvalidArchive> {
        BatchReplies::from_archive(archive).map(BatchReplies::into_each)
    }

    pub fn view(&self) -> ReplyView<'_> {
        match self {
            CommandReply::Module(reply) => ReplyView::Module(reply.get()),
            CommandReply::Failed(failure) => ReplyView::Failed(failure),
            CommandReply::Replayed(first) => ReplyView::Replayed(first),
        }
    }
}
