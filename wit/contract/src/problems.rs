//! The errors that a node itself returns, as problem documents (RFC 9457). The host builds its responses from this list,
//! clients use it to decide whether to retry, and a test generates `docs/reference/errors.md` from it.

/// The prefix of a problem document's `type` field. The problem's [name](ProblemType::name) follows it.
pub const PROBLEMS: &str = "/_/problems/";

macro_rules! problems {
    ($($name:ident $status:literal $type:literal $title:literal $when:literal $remedy:literal,)*) => {
        /// An error that the host returns. Modules define their own errors.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        #[non_exhaustive]
        pub enum ProblemType {
            $(#[doc = $when] $name,)*
        }

        impl ProblemType {
            /// Every problem type that this release knows.
            pub const ALL: &[ProblemType] = &[$(ProblemType::$name,)*];

            /// The HTTP status code of the response.
            pub fn status(self) -> u16 {
                match self { $(ProblemType::$name => $status,)* }
            }

            /// The last segment of the document's `type`. `no-module` is used with two status codes.
            pub fn name(self) -> &'static str {
                match self { $(ProblemType::$name => $type,)* }
            }

            /// A short summary. Those of recorded failures never change, so that every release replays them alike.
            pub fn title(self) -> &'static str {
                match self { $(ProblemType::$name => $title,)* }
            }

            /// The cause of the error, in Markdown.
            pub fn when(self) -> &'static str {
                match self { $(ProblemType::$name => $when,)* }
            }

            /// What to do about the error, in Markdown. Links are relative to the manual's reference section.
            pub fn remedy(self) -> &'static str {
                match self { $(ProblemType::$name => $remedy,)* }
            }
        }
    };
}

problems! {
    NoHost 400 "no-host" "Missing or invalid Host header"
        "An HTTP/1.1 request has no `Host` header, or a request has a malformed or repeated one."
        "Send exactly one `Host` header.",
    BadPath 400 "bad-path" "Invalid path"
        "The request target doesn't start with `/`, or is too long."
        "Correct the URL.",
    BadBody 400 "bad-body" "Unreadable request body"
        "The body ended early, or its framing or compression is invalid."
        "Check the client's encoding, and retry.",
    BadConsistency 400 "bad-consistency" "Invalid consistency parameter"
        "The query parameter `consistency` has an unknown value, or is repeated."
        "Send `consistency=stale` or `consistency=linearizable` once, or omit it.",
    PartialBody 400 "partial-body" "Partial request bodies are not supported"
        "A write has a `Content-Range` header, and the module hasn't requested that header."
        "Send the complete body.",
    BadIdempotencyKey 400 "bad-idempotency-key" "Invalid Idempotency-Key"
        "The `Idempotency-Key` header is malformed or repeated, contains a token, or was sent for a whole batch."
        "Use the [key format](http.md#idempotency-keys). In a batch, give each write its own key.",
    BadBatch 400 "bad-batch" "Invalid batch"
        "The batch is empty or malformed, or contains an invalid request. No request in it was executed."
        "Correct the request whose position is in `detail`.",
    BadWebSocket 400 "bad-websocket" "Invalid WebSocket handshake"
        "The upgrade request doesn't conform to RFC 6455."
        "Correct what `detail` names. If there is a proxy, check that it forwards `Upgrade` and `Connection`.",
    UnknownCaller 401 "unknown-caller" "Authentication required"
        "The node requires a token or client certificate, and the request has none, or one that is invalid or revoked."
        "Send a valid [token](../operations/access-control.md) in `Authorization: Bearer`.",
    NotAllowed 403 "not-allowed" "Permission denied"
        "The token's role or path doesn't permit this request."
        "Use a [token](../operations/access-control.md) with the required role and path.",
    UnknownHost 403 "unknown-host" "Host name not allowed"
        "The node doesn't accept the host name in the request. This protects against DNS rebinding."
        "Add the name to [`--allowed-hosts`](http.md#cors-and-host-names).",
    ForeignOrigin 403 "foreign-origin" "Cross-origin request rejected"
        "A web page from another origin sent a write, opened a WebSocket, or called the admin port."
        "For the client port, add the origin to [`--allowed-origins`](http.md#cors-and-host-names).",
    ByHostOnly 403 "by-host-only" "The module is only served at its own host name"
        "The module was deployed with `--host-only`, and the request addressed it by its path or in a batch."
        "Use the module's [host name](../operations/tenants.md#give-a-tenant-a-host-name), which `raftlet module list` shows.",
    NotFound 404 "not-found" "No such endpoint"
        "The path is not a built-in endpoint of this port. Paths under `/_/` are reserved for those."
        "See `/_/openapi.json` on the same port for the valid paths.",
    NoModule 404 "no-module" "No module serves this path"
        "No module is deployed at this path or above it."
        "Check the path against `raftlet module list`.",
    MethodNotAllowed 405 "method-not-allowed" "Method not allowed"
        "The path doesn't support this HTTP method."
        "Use one of the methods in the `Allow` header.",
    SlowBody 408 "slow-body" "Request body timed out"
        "Less than 16 KiB of the request body arrived in 30 s."
        "Retry on a new connection.",
    NotDeployed 409 "not-deployed" "The module was not changed"
        "On the admin port: a deployment, rollback, restore or removal of a module failed."
        "Fix the cause in `detail`, and retry.",
    NotChanged 409 "not-changed" "The change was rejected"
        "On the admin port: a change to the members, tokens, scheduled requests, feature level or a module's data was rejected."
        "Fix the cause in `detail`, and retry.",
    TooLarge 413 "too-large" "Request too large"
        "A request body, a batch, a request in a batch, or the result of a hook exceeds a size limit."
        "Send less data, or raise the [limit](limits.md#requests-and-responses): `--body-bytes-max`, `--bulk-bytes-max` or `--header-bytes-max`.",
    UnsupportedMediaType 415 "unsupported-media-type" "Unsupported batch format"
        "The `Content-Type` of a batch is missing or unknown."
        "Use one of the two [batch formats](http.md#batch-requests).",
    BadText 422 "bad-text" "Invalid UTF-8 in a WebSocket message"
        "A WebSocket text message is not valid UTF-8. The connection closes with code 1007."
        "Send binary data in binary messages.",
    IdempotencyKeyReused 422 "idempotency-key-reused" "Idempotency-Key reused for a different request"
        "The `Idempotency-Key` was already used with a different method, path, query string, body or headers."
        "Generate a new random key for each write, and retry with an identical request.",
    TooManyHeaders 431 "too-many-headers" "Too many headers"
        "An HTTP/2 request has more than 100 headers."
        "Send fewer headers.",
    ModuleTrap 500 "module-trap" "The module trapped"
        "The module panicked or hit a WebAssembly trap. The request's writes were rolled back."
        "Look up the document's `id` with [`raftlet module logs`](../services/debugging.md), and fix the module.",
    OutOfFuel 500 "out-of-fuel" "The command used up its fuel"
        "The handler exceeded its CPU budget, the module limit `fuel_per_command`. The request's writes were rolled back."
        "Do less work in one request, or raise the [limit](limits.md#module-limits).",
    OutOfMemory 500 "out-of-memory" "The module's memory limit was reached"
        "The module exceeded its limit `memory_bytes_max`. The request's writes were rolled back."
        "Load less data in one request, or raise the [limit](limits.md#module-limits).",
    InvalidReply 500 "invalid-reply" "The module's reply breaks the contract"
        "The module's response is invalid, for example because it has a reserved header. The request's writes were rolled back."
        "Fix what `detail` names in the module. See the [reserved headers](headers.md#headers-that-a-module-cant-set).",
    Skipped 500 "skipped" "The entry was skipped"
        "An operator told the cluster to skip this write's log entry, because it crashed the nodes."
        "Don't retry until the [cause of the crash](../operations/troubleshooting.md#a-log-entry-crashes-the-node) is fixed.",
    LocalFault 500 "local-fault" "Internal node error"
        "A fault on this node prevents it from executing reads."
        "Retry on another node, and check this node's log.",
    NotImplemented 501 "not-implemented" "Unsupported encoding"
        "The request has a `Transfer-Encoding` other than `chunked`, or a gRPC message is compressed with something other than gzip."
        "Send the body without that encoding.",
    StoreFull 507 "store-full" "The module's store is full"
        "The write would grow the module's store beyond its quota, `store_bytes_max`, or [a node is low on memory](../operations/troubleshooting.md#the-memory-is-full). Writes that don't grow the store still succeed."
        "Delete data, or raise the [quota](../operations/tenants.md#set-quotas). In SQL, also [optimize full-text indexes](../services/sql.md#limits).",
    Founding 503 "founding" "The cluster is still bootstrapping"
        "Not all of the nodes in `--peers` or `--seeds` have joined the new cluster yet."
        "Start the remaining nodes, and retry.",
    NoActiveModule 503 "no-module" "No module is active"
        "The cluster has no active module yet."
        "Retry once the cluster has started and a module is deployed.",
    ModuleBusy 503 "module-busy" "The module is busy"
        "The module is still executing slow earlier writes."
        "Retry with backoff. If it persists, look for slow handlers in the module.",
    Overloaded 503 "overloaded" "The node is overloaded"
        "The node has reached a limit: `--queue-bytes-max` for queued writes or reads (one of several modules can use half of it), 128 MiB of request bodies being received, `--subscription-bytes-max`, a [budget of the admin port](limits.md#the-admin-port), or `--connections-max` for long-lived HTTP/2 streams (server-sent events, gRPC calls and long polls)."
        "Retry with backoff. If it persists, reduce the load or [raise the limit](../operations/tuning.md).",
    DiskFull 503 "disk-full" "The disk is nearly full"
        "This node, the leader or a majority of the nodes is low on disk space. Reads still work."
        "[Free disk space](../operations/troubleshooting.md#the-disk-is-full), and retry.",
    NoLeader 503 "no-leader" "The cluster has no leader"
        "The node couldn't reach a leader within `--request-timeout`. The cluster has lost its quorum, or this node is partitioned from it."
        "Retry on another node. If all nodes fail, [restore the quorum](../operations/troubleshooting.md).",
    Lagging 503 "lagging" "The node is lagging behind the leader"
        "The node didn't catch up with the leader in time to serve a linearizable read."
        "Retry on another node, or use a [stale read](http.md#read-consistency).",
    QueryTimeout 503 "query-timeout" "The read timed out"
        "A read ran for 2 s without finishing, or for 0.5 s alongside other slow reads."
        "Retry. If it persists, make the handler read less, for example with pagination.",
    IdempotencyKeysFull 503 "idempotency-keys-full" "Too many idempotency keys"
        "The module's storage for idempotency keys and their responses is full."
        "Retry after older [keys](http.md#idempotency-keys) have expired. An operator can raise the [limits](limits.md#idempotency-keys).",
    BatchBudget 503 "batch-budget" "The batch exceeded its budget"
        "Earlier requests in the same batch used up its fuel (`fuel_per_batch`) or, for reads, its time or its space for responses."
        "Retry this request, alone or in a smaller batch.",
    Quarantined 503 "quarantined" "The node is quarantined"
        "This node's state differs from that of the majority, so it has stopped serving requests."
        "Retry on another node, and [resynchronize this one](../operations/troubleshooting.md#a-node-is-in-quarantine).",
    Starting 503 "starting" "The node is starting"
        "A stale read reached a node that has just started, and may not have reapplied all the writes that it acknowledged before."
        "Retry, on this node or another.",
    Held 503 "held" "The node has suspended applying entries"
        "The node isn't applying log entries, because an entry crashed it or because the nodes' states differ and it isn't known which is correct. After a crash it still serves stale reads."
        "Retry on another node, and look up `detail` in [Troubleshooting](../operations/troubleshooting.md).",
    StreamEnded 503 "stream-ended" "The stream has ended"
        "The node ended a subscription or stream: it is shutting down or can't keep the response up to date, or the module was removed or replaced. The status is 504 and the outcome `unknown` if a write was still waiting for its first streamed response."
        "[Subscribe](http.md#subscriptions) again, on another node.",
    ShuttingDown 503 "shutting-down" "The node is shutting down"
        "The node is stopping, and accepts no new requests."
        "Retry on another node.",
    NotReady 503 "not-ready" "The node is not ready"
        "`/_/ready` reports that the node can't serve requests, or the admin port can't take a snapshot or read a module's data now."
        "Use another node, and look up `detail` in [Troubleshooting](../operations/troubleshooting.md).",
    Timeout 504 "timeout" "The request timed out"
        "A leader received the write, but this node didn't learn the result within `--request-timeout`."
        "Retry with the same `Idempotency-Key`.",
    Replaced 504 "replaced" "Outcome unknown: the node installed a snapshot"
        "A snapshot replaced this node's state while the write was in flight."
        "Retry with the same `Idempotency-Key`.",
    InDoubt 504 "in-doubt" "Outcome unknown: the node's state is in doubt"
        "This node applied the write, and then its state was found to differ from that of other nodes."
        "Retry on another node with the same `Idempotency-Key`.",
    ReplayBudget 504 "replay-budget" "The recorded response can't be replayed now"
        "The write is a retry of one that was applied, and its log entry already replays 64 MiB of recorded responses."
        "Retry with the same `Idempotency-Key`.",
    RepliesTooLarge 500 "replies-too-large" "The batch's responses are too large"
        "A write in a batch was applied, but its response doesn't fit in the 64 MiB that all responses of the batch share."
        "If the write has an idempotency key, send it again on its own to get the response.",
    InvalidStatus 500 "invalid-status" "Invalid status code from the module"
        "The module returned a status outside 200 to 599, and the write was applied. Earlier validation should make this impossible."
        "Report it as a bug in Raftlet.",
    RepeatedParameter 400 "repeated-parameter" "Repeated query parameter"
        "On the admin port: a query parameter that takes one value was given more than once."
        "Send the parameter once. Only `host` and `group` can be repeated.",
    NoRoute 404 "no-route" "The module has no such route"
        "A write matches no route of a module that declares its routes complete, or its path is another spelling of a path with a `before` hook. The request was not logged."
        "Correct the method or the path.",
    ModuleChanged 503 "module-changed" "The module changed while the request was waiting"
        "The module was redeployed repeatedly while the write was waiting."
        "Retry.",
    IdempotencyKeyUnverifiable 500 "idempotency-key-unverifiable" "The retry can't be verified"
        "A request with this `Idempotency-Key` was applied before a deployment, restore, key rotation or upgrade. The node can no longer compare it with this one, or can't decrypt its response. In a client session, this request may also differ from that one. This request was not executed."
        "Read the current state to learn the outcome of the first request.",
    ClientSessionExpired 500 "client-session-expired" "The client session has ended"
        "The write's [client session](http.md#client-sessions) has expired, began before the module was created or restored, or belongs to another cluster or caller. Or the client has already acknowledged this write. This request was not executed, but an earlier attempt may have been."
        "Start a new session. Send the write again in it only if no earlier attempt can have been applied.",
    IndexNotReady 503 "index-not-ready" "An index is being built"
        "The request needs an index that is being built after a deployment or restore, or a table whose keys are being migrated. Its writes were rolled back."
        "Retry. `raftlet module list` shows the progress of [index maintenance](../services/records.md#change-an-index), and why it has stopped if it has.",
    BadParameter 400 "bad-parameter" "Invalid query parameter"
        "On the admin port: a query parameter of `/_/data` is unknown, missing or has an invalid value."
        "Correct the parameter that `detail` names.",
    NoData 404 "no-data" "No such table, record or key"
        "On the admin port: the module's store doesn't have what a request to `/_/data` names."
        "Check the name against `raftlet data list`.",
    ChangeUnconfirmed 504 "change-unconfirmed" "Outcome unknown: the change is not confirmed"
        "On the admin port: the node didn't learn the result of a change, or only some of its steps were applied. It may still take effect."
        "Don't retry blindly: admin requests have no idempotency keys. [Check whether it was applied](../operations/troubleshooting.md#the-outcome-of-a-command-is-unknown) first.",
}

impl ProblemType {
    /// Returns the first problem type with this name, or `None` if this release doesn't know the name.
    pub fn named(name: &str) -> Option<ProblemType> {
        ProblemType::ALL.iter().copied().find(|problem| problem.name() == name)
    }

    /// The earlier name of [`ProblemType::is_outcome_unknown`].
    pub fn is_doubtful(self) -> bool {
        self.is_outcome_unknown()
    }

    /// Whether a write that fails with this error may have been applied anyway. For a particular request, use the
    /// document's `outcome` field.
    pub fn is_outcome_unknown(self) -> bool {
        use ProblemType::{
            ChangeUnconfirmed, ClientSessionExpired, IdempotencyKeyUnverifiable, InDoubt, InvalidStatus, Replaced,
            ReplayBudget, RepliesTooLarge, Timeout,
        };
        matches!(
            self,
            Timeout
                | Replaced
                | InDoubt
                | ReplayBudget
                | RepliesTooLarge
                | InvalidStatus
                | IdempotencyKeyUnverifiable
                | ClientSessionExpired
                | ChangeUnconfirmed
        )
    }
}
