//! Every public path of release 0.4.0's SDK and client still compiles. The lists come from that release's rustdoc, and only grow.

#![allow(deprecated, dead_code, unused_imports, unused_variables)]

const _: () = {
    use raftlet_machine::{
        __export_state_machine_impl, __export_world_state_machine_cabi, __serve, AGAIN, ArchivedBatch, ArchivedHeader,
        ArchivedMethod, ArchivedReplies, ArchivedReply, ArchivedRequest, BEFORE, Batch, BatchResolver, CALLER,
        CHANGES_AT, CHANGES_WITH, CLUSTER, ELECTING, FOLLOW, FOLLOW_PARTS, FORMAT_VERSION, FORWARDED_HEADERS, FeedPart,
        GROUPS, Header, HeaderResolver, IDEMPOTENCY_KEY, InvalidArchive, METRICS, Method, MethodResolver, NEEDS_PARTS,
        OMIT_HEADERS, OPERATOR, Replies, RepliesResolver, Reply, ReplyResolver, Request, RequestResolver, SCHEDULED,
        SESSION, SESSION_TOKEN_PREFIX, SLASH, STREAM, THEN, WITHOUT_LEADER, axum, conditions, crypto, evades, export,
        fits, guest, is_forwarded, limits, problems, record_keys, serve, sql, web, wit_bindgen_rt,
    };
};
const _: () = {
    use raftlet_machine::conditions::{Conditions, Malformed, Verdict};
};
const _: () = {
    use raftlet_machine::crypto::{
        Argon2Error, Argon2Params, Curve, Hash, INPUT_BYTES_MAX, RSA_BITS, RsaPadding, Verdict, argon2id,
        constant_time_eq, digest, hmac, verify_ecdsa, verify_ed25519, verify_rsa,
    };
};
const _: () = {
    use raftlet_machine::crypto::Hash::{Sha1, Sha256, Sha384, Sha512};
};
const _: () = {
    use raftlet_machine::crypto::Curve::{P256, P384};
};
const _: () = {
    use raftlet_machine::crypto::RsaPadding::{Pkcs1v15, Pss};
};
const _: () = {
    use raftlet_machine::crypto::Verdict::{Invalid, InvalidKey, Valid};
};
const _: () = {
    use raftlet_machine::crypto::Argon2Error::{OutOfMemory, OutOfRange};
};
const _: () = {
    use raftlet_machine::guest::{
        Answer, Backup, Client, Context, Done, Entry, KeyRange, Level, Machine, MalformedEncoding, Restore, Route,
        Schedule, SettingsReport, Store, StoreUsage, StoreView, TestHost, bindings, changes_with, lifecycle, log,
        migration_time_ms, percent_decode, percent_decode_into, percent_encode, run,
    };
};
const _: () = {
    use raftlet_machine::guest::bindings::{
        __export_world_state_machine_cabi, __link_custom_section_describing_imports, __post_return_apply,
        __post_return_describe, __post_return_migrate, __post_return_query, _export_apply_cabi, _export_describe_cabi,
        _export_migrate_cabi, _export_query_cabi, Context, Description, Guest, export_component, raftlet,
    };
};
const _: () = {
    use raftlet_machine::guest::lifecycle::{Restore, SettingsReport};
};
const _: () = {
    use raftlet_machine::guest::run::{Done, replies};
};
const _: () = {
    use raftlet_machine::limits::{
        BATCH_COMMANDS_MAX, IDEMPOTENCY_KEY_BYTES_MAX, KEY_BYTES_MAX, REPLIES_BYTES_MAX, REQUEST_BODY_BYTES_MAX,
        VALUE_BYTES_MAX, counter_floor,
    };
};
const _: () = {
    use raftlet_machine::problems::{PROBLEMS, ProblemType};
};
const _: () = {
    use raftlet_machine::problems::ProblemType::{
        BadBatch, BadBody, BadConsistency, BadIdempotencyKey, BadParameter, BadPath, BadText, BadWebSocket,
        BatchBudget, ByHostOnly, ClientSessionExpired, DiskFull, ForeignOrigin, Founding, Held, IdempotencyKeyReused,
        IdempotencyKeyUnverifiable, IdempotencyKeysFull, InDoubt, IndexNotReady, InvalidReply, InvalidStatus, Lagging,
        LocalFault, MethodNotAllowed, ModuleBusy, ModuleChanged, ModuleTrap, NoActiveModule, NoData, NoHost, NoLeader,
        NoModule, NoRoute, NotAllowed, NotChanged, NotDeployed, NotFound, NotImplemented, NotReady, OutOfFuel,
        OutOfMemory, Overloaded, PartialBody, Quarantined, QueryTimeout, RepeatedParameter, Replaced, ReplayBudget,
        RepliesTooLarge, ShuttingDown, Skipped, SlowBody, Starting, StoreFull, StreamEnded, Timeout, TooLarge,
        TooManyHeaders, UnknownCaller, UnknownHost, UnsupportedMediaType,
    };
};
const _: () = {
    use raftlet_machine::record_keys::{INDEX, KeyType, RECORD, from_hex, key_json, to_hex};
};
const _: () = {
    use raftlet_machine::record_keys::KeyType::{Bool, Integer, Optional, Text, Tuple};
};
const _: () = {
    use raftlet_machine::sql::{
        Column, Parameter, Params, Rows, Sql, SqlAccount, SqlError, ToSql, Value, include_dir, migrations_of, wire,
    };
};
const _: () = {
    use raftlet_machine::sql::wire::{BLOCK_BYTES, Call, Migration, Response, Wire, is_same_schema};
};
const _: () = {
    use raftlet_machine::sql::Value::{Blob, Integer, Null, Real, Text};
};
const _: () = {
    use raftlet_machine::web::{
        Caller, ChangesAt, ChangesWith, Conditions, DAY, ETag, Follow, Forward, Groups, HOUR, HasPassword, HashMap,
        IdToken, Index, Limit, List, LoggedIn, Page, Paging, PasswordHash, Problem, Proto, RateLimit, Record, Router,
        SaveError, Scheduled, Session, SessionCookie, SessionToken, Sessions, Taken, Task, Tasks, answer,
        check_id_token, check_password, checked_webhook, finish, hash_password, hook_paths, log_in_page,
        oidc_login_page, prelude, queries, records, routes, routes_complete, verify_webhook,
    };
};
const _: () = {
    use raftlet_machine::web::records::{Index, List, Page, Paging, Record, SaveError, Taken};
};
const _: () = {
    use raftlet_machine::web::prelude::{
        Caller, Conditions, Context, DAY, ETag, Follow, Forward, Groups, HOUR, HasPassword, Html, IdToken, Index,
        IntoResponse, Json, Limit, LoggedIn, Method, Page, Paging, PasswordHash, Path, Problem, Query, RateLimit,
        Record, Redirect, Request, Router, Schedule, Scheduled, Session, Sessions, Sql, SqlAccount, SqlError,
        StatusCode, Store, StoreView, Task, Tasks, check_id_token, check_password, checked_webhook, delete, get,
        hash_password, log_in_page, oidc_login_page, patch, percent_encode, post, put, verify_webhook,
    };
};
const _: () = {
    use raftlet_machine::web::prelude::Method::{Delete, Get, Head, Patch, Post, Put};
};
const _: () = {
    use raftlet_machine::ArchivedMethod::{Delete, Get, Head, Patch, Post, Put};
};
const _: () = {
    use raftlet_machine::MethodResolver::{Delete, Get, Head, Patch, Post, Put};
};
const _: () = {
    use raftlet_client::{
        Access, Builder, Client, Consistency, Error, Figures, Header, Method, Refusal, Replies, Reply, Request, Stats,
        Task, Url, http, keyed, request, with_idempotency_key,
    };
};
const _: () = {
    use raftlet_client::http::{Broken, Connection, Request, Response, get};
};

/// The methods and fields of the types that are now re-exported from `raftlet-contract`.
fn members() {
    use raftlet_machine::*;

    let _ = (crypto::Argon2Params::check,);
    let _ = (
        problems::ProblemType::ALL,
        problems::ProblemType::status,
        problems::ProblemType::name,
        problems::ProblemType::title,
        problems::ProblemType::when,
        problems::ProblemType::remedy,
        problems::ProblemType::named,
        problems::ProblemType::is_doubtful,
        problems::ProblemType::is_outcome_unknown,
    );
    let _ = (record_keys::KeyType::of, record_keys::KeyType::to_json, record_keys::KeyType::read);
    let _ = (sql::Rows::iter,);
    let _ = (sql::SqlError::is_constraint, sql::SqlError::is_not_found);
    let _ = (sql::Value::as_str,);
    let _ = (
        web::prelude::Method::ALL,
        web::prelude::Method::is_query,
        web::prelude::Method::name,
        web::prelude::Method::of_name,
    );
    let _ = (web::prelude::Request::new,);
    let _ = (FeedPart::ALL, FeedPart::parse);
    let _ = (Batch::to_bytes, Batch::access);
    let _ = (
        ArchivedRequest::method,
        ArchivedRequest::path,
        ArchivedRequest::path_after,
        ArchivedRequest::parameter,
        ArchivedRequest::header,
        ArchivedRequest::headers,
        ArchivedRequest::caller,
        ArchivedRequest::groups,
        ArchivedRequest::body,
        ArchivedRequest::body_text,
        ArchivedRequest::to_request,
    );
    let _ = (Replies::to_bytes, Replies::access, Replies::from_bytes);
    let _ = (Reply::status, Reply::not_found, Reply::method_not_allowed);
    let _ = |crypto::Argon2Params { memory_kib, passes, lanes, output_bytes }: crypto::Argon2Params| ();
    let _ = |sql::Column { name, declared_type }: sql::Column| ();
    let _ = |sql::Parameter { name, value }: sql::Parameter| ();
    let _ = |sql::Rows { columns, values, changes, last_insert_rowid }: sql::Rows| ();
    let _ = |sql::SqlError { code, message }: sql::SqlError| ();
    let _ = |web::prelude::Request { method, path, query, headers, body }: web::prelude::Request| ();
    let _ = |FeedPart { name, cursor, changes_with, changes_at_ms }: FeedPart| ();
    let _ = |Batch { commands }: Batch| ();
    let _ = |ArchivedBatch { commands }: ArchivedBatch| ();
    let _ = |ArchivedRequest { method, path, query, headers, body }: ArchivedRequest| ();
    let _ = |Header { name, value }: Header| ();
    let _ = |ArchivedHeader { name, value }: ArchivedHeader| ();
    let _ = |Replies { replies }: Replies| ();
    let _ = |ArchivedReplies { replies }: ArchivedReplies| ();
    let _ = |Reply { status, content_type, headers, body }: Reply| ();
    let _ = |ArchivedReply { status, content_type, headers, body }: ArchivedReply| ();
    let _ = sql::SqlError::new(1, "");
    let _ = Request::new(Method::Get, "/").with_header("", "").with_body("");
    let _ = [
        Reply::ok(""),
        Reply::text(200, ""),
        Reply::json(""),
        Reply::bad_request("").with_header("", "").with_body("", ""),
    ];
    // Handlers return this error, and the client takes the SDK's requests.
    let _ = <sql::SqlError as axum::response::IntoResponse>::into_response;
    let _ = |request: Request| -> raftlet_client::Request { request };
}
