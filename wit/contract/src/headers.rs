//! The headers that have a meaning between the host and a module.

/// Request header with which the host deduplicates retries of a command. The module gets the key without quotes.
/// Queries never get this header.
pub const IDEMPOTENCY_KEY: &str = "idempotency-key";

/// Request header with the caller's identity: the name of its access token or client certificate. Clients can't set it.
pub const CALLER: &str = "raftlet-caller";

/// Request header with the caller's groups, separated by commas. It is absent if the caller has no groups, and below
/// feature level 3. Clients can't set it.
pub const GROUPS: &str = "raftlet-groups";

/// Response header with a continuation cursor: the query string (without `?`) that a subscription requests next.
///
/// For example, a feed responds to `/events?after=41` with events 42 to 50 and the cursor `after=50`. A cursor equal to
/// the current query string means that there is nothing new. With status 204, the subscription advances without sending
/// anything to the client. An empty cursor ends the subscription.
///
/// A module can also request it as a request header. A message on a bidirectional stream then carries the stream's
/// current cursor, so that a command can change the subscription without losing events. Clients can't set it.
pub const FOLLOW: &str = "raftlet-follow";

/// Header that splits the subscription of a bidirectional stream into parts, which the host wakes separately. See
/// [`FeedPart`](crate::FeedPart).
pub const FOLLOW_PARTS: &str = "raftlet-follow-parts";

/// Response header with which a query asks to be run again with more [`FOLLOW_PARTS`]: their names, separated by commas,
/// or `*` for all. The rest of the response is ignored.
pub const NEEDS_PARTS: &str = "raftlet-needs-parts";

/// Response header for a POST whose response also has [`FOLLOW`]: over plain HTTP, the subscription's responses are
/// streamed in the same body. The value is ignored.
pub const STREAM: &str = "raftlet-stream";

/// Response header that requests a trailing-slash redirect: a browser that opens `/shop` is sent to `/shop/`, so that
/// the page's relative links resolve inside the module. The value is ignored.
pub const SLASH: &str = "raftlet-slash";

/// Response header that marks the body as OpenMetrics text, without the final `# EOF`. The host appends its own metrics
/// for this module and node, including their aliases (`Machine::metric_aliases`). The value is ignored.
pub const METRICS: &str = "raftlet-metrics";

/// Response header with the time, in milliseconds since the Unix epoch, at which a query's result changes without a
/// write. Subscribers get a new response at that time.
pub const CHANGES_AT: &str = "raftlet-changes-at";

/// Response header that lists the keys on which a query's result depends. It replaces the read set that the host tracks
/// for subscriptions.
///
/// The value is a comma-separated list of ranges in hexadecimal: `START-END`, `START-` (unbounded) or `START` (one
/// key). `guest::changes_with` formats it. An empty list means that no write changes the result.
pub const CHANGES_WITH: &str = "raftlet-changes-with";

/// Request header with the cluster's status as JSON, for queries of modules that request it. Clients can't set it.
///
/// The fields are `cluster`, `node`, `leader`, `term`, `index`, `store_bytes`, `store_keys` and `members`. Each member
/// has `id`, `address` (its client address, or null if unknown), `peer_address` and `learner`.
pub const CLUSTER: &str = "raftlet-cluster";

/// Request header that a query has while the cluster has no leader, if the module requests it. Clients can't set it.
///
/// Such a query runs immediately on this node's state, which may be stale. To wait for a leader instead, set the same
/// header on the response. The request's value is [`ELECTING`] at first, and `true` after several failed elections.
pub const WITHOUT_LEADER: &str = "raftlet-without-leader";

/// The value of [`WITHOUT_LEADER`] while an election may still be in progress.
pub const ELECTING: &str = "electing";

/// Request header that marks a scheduled request. The value is the request's name. Clients can't set it.
pub const SCHEDULED: &str = "raftlet-scheduled";

/// Request header for pre-replication hooks (`Machine::before_paths`). It is empty when the host calls the hook, and
/// non-empty on the command that carries the hook's result. Clients can't set it.
pub const BEFORE: &str = "raftlet-before";

/// Response header with which a query requests a deferred, best-effort write, for example to record a session's last
/// use. The value is `/path?query` within the module. The host sends that as a POST with [`AGAIN`] and doesn't wait for
/// it, so it may be lost. Queries in a batch request can't use it.
pub const THEN: &str = "raftlet-then";

/// Request header that marks a host-initiated request: one that the module itself specified with [`THEN`], or with
/// [`FOLLOW`] on the same stream. The module can therefore trust its query string. Clients can't set it. Nodes before
/// 0.3.0 don't set it.
pub const AGAIN: &str = "raftlet-again";

/// Request header with the ID of a login session. It replaces the session cookie, which stays out of the Raft log.
/// Clients can't set it.
///
/// The host recognizes a session cookie by its value: an ID and a signature of 32 hexadecimal digits each. The
/// signature is the first half of the module's `Context::secret("COOKIE/ID")`. Nodes before 0.3.0 forward the cookie.
pub const SESSION: &str = "raftlet-session";

/// The prefix of a login session's bearer token: `Authorization: Bearer rlsess_...`. An ID and a signature follow, 32
/// hexadecimal digits each; the signature is the first half of the module's `Context::secret("bearer/ID")`. The host
/// removes the token from the request, and adds [`SESSION`] if it is valid. Nodes before 0.4.0 forward the token.
pub const SESSION_TOKEN_PREFIX: &str = "rlsess_";

/// A header of a `before` hook's response: the names of request headers, separated by commas, that the host leaves out of the logged request.
/// Nodes before 0.4.0 ignore it.
pub const OMIT_HEADERS: &str = "raftlet-omit-headers";

/// Request header that marks a request from an operator of the cluster, for modules that request it. Such a module can
/// exempt operators from its own access control. Trust it only at feature level 3 or later (`Context::has_secret`):
/// before that, clients can set it.
pub const OPERATOR: &str = "raftlet-operator";

/// The request headers that every module receives, in lower case. A module requests others with
/// `Machine::REQUEST_HEADERS`, or with the option `headers` of `serve!`.
pub const FORWARDED_HEADERS: [&str; 10] = [
    "accept",
    "content-encoding",
    "content-type",
    IDEMPOTENCY_KEY,
    "if-match",
    "if-modified-since",
    "if-none-match",
    "if-unmodified-since",
    "prefer",
    "range",
];

/// Returns whether a module that requests the headers in `requested` receives the header `name` (in lower case).
pub fn is_forwarded(name: &str, requested: &[String]) -> bool {
    name != CALLER && (FORWARDED_HEADERS.contains(&name) || requested.iter().any(|requested| requested == name))
}

/// The response headers that only the host may set: message framing (RFC 9110 §7.6.1, RFC 9112 §6), and its own. A response
/// with one of them fails its request.
pub const HOST_HEADERS: [&str; 9] = [
    "connection",
    "content-length",
    "content-type",
    "keep-alive",
    "raftlet-index",
    "raftlet-term",
    "trailer",
    "transfer-encoding",
    "upgrade",
];
