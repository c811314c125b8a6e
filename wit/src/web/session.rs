//! Login sessions of end users, who have a cookie or a bearer token instead of a token of the cluster.
//!
//! Both consist of an id and a signature that only the module can compute. The host verifies them, and passes on the id alone ([`SESSION`]). The
//! store has a record of each session, so a session that has ended is invalid on every node, also for someone who has copied the credential.
//! The record is rewritten only occasionally while the session is used. `session/accounts.rs` ends the sessions of deleted accounts.

pub(super) mod accounts;
#[cfg(test)]
mod model;

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Json;
use axum::extract::{FromRequestParts, OptionalFromRequestParts};
use axum::http::HeaderValue;
use axum::http::header::{AUTHORIZATION, CACHE_CONTROL, COOKIE, ORIGIN, SET_COOKIE};
use axum::http::request::Parts;
use axum::response::{IntoResponse, IntoResponseParts, Response, ResponseParts};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Index, Paging, Problem, Record};
use crate::guest::{Context, Store, StoreView};
use crate::record_keys::to_hex;
use crate::{AGAIN, ArchivedRequest, Header, Reply, SESSION, SESSION_TOKEN_PREFIX, THEN};

/// Extracts the current record of the logged-in user. Rejects requests without a valid session with status 401; use
/// `Option<Session<User>>` to allow them.
///
/// The module must request the header `cookie`, or `authorization` for bearer sessions. If a request has both, the
/// bearer token takes precedence.
///
/// [`Store::remove`] of the record ends its sessions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Session<T>(pub T);

/// An extractor that starts and ends login sessions: `(sessions.begin(&user, 14 * DAY), "welcome")`.
pub struct Sessions {
    store: Store,
    context: Context,
    /// The sessions that the request came with, or has begun.
    current: Vec<StoredSession>,
    name: &'static str,
    /// The cookie's attributes.
    attributes: String,
}

/// A response part that sets or clears the session cookie.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use = "include it in the response"]
pub struct SessionCookie(String);

/// The token of a bearer session, which the client sends as `Authorization: Bearer rlsess_...`.
///
/// As a response, it is `{"access_token": "rlsess_...", "token_type": "Bearer"}`. As a part of one, it leaves the body to you:
/// `(token.clone(), Json(json!({ "token": token.as_str() })))`. Both set `Cache-Control: no-store`.
#[derive(Clone, PartialEq, Eq)]
#[must_use = "it belongs in the response"]
pub struct SessionToken(String);

/// One hour, for session lifetimes and rate limits.
pub const HOUR: Duration = Duration::from_secs(3_600);
/// 24 hours, for session lifetimes and rate limits.
pub const DAY: Duration = Duration::from_secs(24 * 3_600);

/// The `__Host-` prefix restricts a cookie to this host, and `__Secure-` to HTTPS. The last name is for
/// `http://localhost`.
const NAMES: [&str; 3] = ["__Host-session", "__Secure-session", "session"];
/// What a bearer token is signed for, in place of a cookie's name.
const BEARER: &str = "bearer";
/// The longest cookie lifetime that browsers allow. The store has the session's real expiry.
const COOKIE_SECONDS: u32 = 400 * 24 * 3_600;
/// A session is extended at most once per this fraction of its lifetime.
const EXTEND_FRACTION: u64 = 16;
/// How many other sessions each login checks for expiry.
const EXPIRY_CHECKS: u32 = 8;
/// The path of the deferred write that extends a session after a query. The query string is the session's ID.
const USED: &str = "/raftlet/session-used";

#[derive(Debug, Serialize, Deserialize)]
struct StoredSession {
    id: u128,
    /// The account's table and key.
    customer: String,
    /// The idle timeout.
    lives_ms: u64,
    ends_ms: u64,
    // Modules built with 0.3.0 ignore the remaining fields, and may drop them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_bearer: bool,
    /// The handler began the session before it saved the new account.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    precedes_account: bool,
    /// See [`stamp_of`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    stamp: Option<String>,
}

impl Record for StoredSession {
    const TABLE: &'static str = "raftlet-sessions";
    type Key = u128;

    fn key(&self) -> u128 {
        self.id
    }

    fn indexes(&self) -> Vec<Index> {
        vec![Index::new("customer", &self.customer)]
    }
}

/// What [`StoredSession::customer`] is for the account with this key.
fn owner<T: Record>(key: &impl Serialize) -> String {
    let key = serde_json::to_string(key).unwrap_or_else(|error| panic!("can't serialize a key as JSON: {error}"));
    format!("{} {key}", T::TABLE)
}

/// A digest of the stamp of an account in SQL. The SDK doesn't learn when a row is deleted, so each request compares this instead.
fn stamp_of(ctx: &Context, account: &impl Record) -> Option<String> {
    let digest = ctx.secret(&format!("session-stamp/{}", account.stamp_for_session()?));
    Some(to_hex(&digest[..16]))
}

fn end_all(store: &mut Store, owner: &str) {
    for session in store.find::<StoredSession>("customer", owner).all() {
        store.remove::<StoredSession>(session.id);
    }
}

impl Sessions {
    /// Starts a cookie session for the account `of`, and replaces the browser's previous session. It expires after
    /// `lifetime` without use. Include the returned cookie in the response.
    ///
    /// # Panics
    /// On a cluster below feature level 3.
    pub fn begin<T: Record<Key: Serialize>>(&mut self, of: &T, lifetime: Duration) -> SessionCookie {
        let id = self.insert(of, lifetime, false);
        let signature = signature(&self.context, self.name, id);
        self.cookie(&format!("{id:032x}{signature:032x}"), COOKIE_SECONDS)
    }

    /// Like [`Sessions::begin`], for apps that send `Authorization: Bearer`. It replaces the request's bearer session,
    /// but not a cookie session. The module must request the header `authorization`.
    ///
    /// # Panics
    /// On a cluster below feature level 3.
    pub fn begin_bearer<T: Record<Key: Serialize>>(&mut self, of: &T, lifetime: Duration) -> SessionToken {
        let id = self.insert(of, lifetime, true);
        let signature = signature(&self.context, BEARER, id);
        super::enforced::forbid_caching();
        SessionToken(format!("{SESSION_TOKEN_PREFIX}{id:032x}{signature:032x}"))
    }

    /// Logs the user out: revokes the request's cookie and bearer sessions. Include the returned cookie in the
    /// response.
    pub fn end(&mut self) -> SessionCookie {
        self.revoke(|_| true);
        self.cookie("", 0)
    }

    /// Revokes only the request's bearer session.
    pub fn end_bearer(&mut self) {
        self.revoke(|session| session.is_bearer);
    }

    /// Revokes all sessions of an account, for example after a password change. Call [`Sessions::begin`] afterwards to
    /// keep the current user logged in.
    pub fn end_all<T: Record<Key: Serialize>>(&mut self, of: &T) {
        end_all(&mut self.store, &owner::<T>(&of.key()));
    }

    fn insert<T: Record<Key: Serialize>>(&mut self, of: &T, lifetime: Duration, is_bearer: bool) -> u128 {
        self.revoke(|session| session.is_bearer == is_bearer);
        accounts::end_marked(&mut self.store, of);
        let (id, now_ms) = (u128::from_be_bytes(self.context.random()), self.context.time_ms);
        let next = Paging { limit: Some(EXPIRY_CHECKS), after: Some(format!("{id:032x}")) };
        let others = self.store.list::<StoredSession>().page(&next).expect("this is how a key is written").items;
        for ended in others.iter().filter(|other| other.ends_ms <= now_ms) {
            self.store.remove::<StoredSession>(ended.id);
        }
        let (customer, lives_ms) = (owner::<T>(&of.key()), lifetime.as_millis() as u64);
        let precedes_account = T::load_for_session(&self.store, of.key()).is_none();
        let stamp = stamp_of(&self.context, of);
        let session =
            StoredSession { id, customer, lives_ms, ends_ms: now_ms + lives_ms, is_bearer, precedes_account, stamp };
        self.store.save(&session).expect("no index is unique");
        self.current.push(session);
        id
    }

    fn revoke(&mut self, predicate: impl Fn(&StoredSession) -> bool) {
        for session in self.current.extract_if(.., |session| predicate(session)) {
            self.store.remove::<StoredSession>(session.id);
        }
    }

    fn cookie(&self, value: &str, seconds: u32) -> SessionCookie {
        SessionCookie(format!("{}={value}; Max-Age={seconds}; {}", self.name, self.attributes))
    }
}

/// Signs a session ID. The signature covers the cookie's name, so a cookie issued for `http://localhost` is not valid
/// under a secure name.
fn signature(ctx: &Context, name: &str, id: u128) -> u128 {
    let key = ctx.secret(&format!("{name}/{id:032x}"));
    u128::from_be_bytes(*key.first_chunk().expect("it is longer"))
}

/// The names and values of the request's cookies. Other applications on the site may set any bytes, so each cookie is decoded by itself.
pub(super) fn cookies(parts: &Parts) -> impl Iterator<Item = (&str, &str)> {
    let headers = parts.headers.get_all(COOKIE).iter();
    let cookies = headers.flat_map(|header| header.as_bytes().split(|byte| *byte == b';'));
    cookies.filter_map(|cookie| str::from_utf8(cookie.trim_ascii()).ok()?.split_once('='))
}

/// The sessions that the host names, and signed credentials that it has passed on, as test hosts and earlier releases do. There may be cookies of
/// the same name from modules on other paths.
fn signed(ctx: &Context, parts: &Parts) -> impl Iterator<Item = u128> {
    let named = parts.headers.get_all(SESSION).iter().filter_map(|id| u128::from_str_radix(id.to_str().ok()?, 16).ok());
    let tokens = parts.headers.get_all(AUTHORIZATION).iter().filter_map(|header| {
        let (_, token) =
            header.to_str().ok()?.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case(BEARER))?;
        Some((BEARER, token.trim().strip_prefix(SESSION_TOKEN_PREFIX)?))
    });
    let credentials = cookies(parts).filter(|(name, _)| NAMES.contains(name)).chain(tokens);
    let signed = credentials.filter_map(|(name, value)| {
        // The host recognizes no other spelling, and would have logged it.
        let is_hex = value.len() == 64 && value.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        let (id, presented) = is_hex.then(|| value.split_at(32))?;
        let (id, presented) = (u128::from_str_radix(id, 16).ok()?, u128::from_str_radix(presented, 16).ok()?);
        (signature(ctx, name, id) == presented).then_some(id)
    });
    named.chain(signed)
}

/// The request's sessions that haven't ended, bearer sessions first.
fn current(ctx: &Context, store: &StoreView, parts: &Parts) -> Vec<StoredSession> {
    let sessions = signed(ctx, parts).filter_map(|id| store.load::<StoredSession>(id));
    let sessions = sessions.filter(|session| session.ends_ms > ctx.time_ms);
    let (mut bearers, cookies): (Vec<_>, Vec<_>) = sessions.partition(|session| session.is_bearer);
    bearers.extend(cookies);
    bearers
}

/// Whether the request comes from a page on `http://localhost`, where some browsers drop secure cookies.
pub(super) fn is_local(parts: &Parts) -> bool {
    let origin = parts.headers.get(ORIGIN).and_then(|origin| origin.to_str().ok()).unwrap_or_default();
    let Some(host) = origin.strip_prefix("http://") else { return false };
    let port = host.rfind(':').filter(|at| host[at + 1..].parse::<u16>().is_ok());
    ["localhost", "127.0.0.1", "[::1]"].contains(&&host[..port.unwrap_or(host.len())])
}

impl<S: Sync> FromRequestParts<S> for Sessions {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Infallible> {
        let store = Store::from_request_parts(parts, state).await?;
        let context = Context::from_request_parts(parts, state).await?;
        let current = current(&context, &store, parts);
        let path = parts.headers.get("x-forwarded-prefix").and_then(|prefix| prefix.to_str().ok()).unwrap_or("/");
        let (name, secure) = match (is_local(parts), path) {
            (true, _) => (NAMES[2], ""),
            (false, "/") => (NAMES[0], "; Secure"),
            (false, _) => (NAMES[1], "; Secure"),
        };
        let attributes = format!("Path={path}; HttpOnly; SameSite=Lax{secure}");
        Ok(Sessions { store, context, current, name, attributes })
    }
}

impl<S: Sync, T: Record<Key: DeserializeOwned>> OptionalFromRequestParts<S> for Session<T> {
    type Rejection = Infallible;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Option<Self>, Infallible> {
        let store = Store::from_request_parts(parts, state).await?;
        let context = Context::from_request_parts(parts, state).await?;
        let found = current(&context, &store, parts).into_iter().find_map(|session| {
            let (_, key) = session.customer.split_once(' ').filter(|(table, _)| *table == T::TABLE)?;
            let customer = T::load_for_session(&store, serde_json::from_str(key).ok()?)?;
            let is_same = session.stamp == stamp_of(&context, &customer) && !accounts::is_marked(&store, &customer);
            is_same.then_some((session, customer))
        });
        let Some((session, customer)) = found else { return Ok(None) };
        let unused_ms = (context.time_ms + session.lives_ms).saturating_sub(session.ends_ms);
        if let Some(used) = parts.extensions.get::<Used>().filter(|_| unused_ms >= session.lives_ms / EXTEND_FRACTION) {
            let _already = used.0.set(session.id);
        }
        Ok(Some(Session(customer)))
    }
}

impl<S: Sync, T: Record<Key: DeserializeOwned>> FromRequestParts<S> for Session<T> {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, Problem> {
        let Ok(session) = <Self as OptionalFromRequestParts<S>>::from_request_parts(parts, state).await;
        session.ok_or_else(|| Problem::new(401, "log in first"))
    }
}

impl IntoResponseParts for SessionCookie {
    type Error = Infallible;

    fn into_response_parts(self, mut reply: ResponseParts) -> Result<ResponseParts, Infallible> {
        let cookie = HeaderValue::try_from(self.0).expect("it is made of a path and digits");
        reply.headers_mut().append(SET_COOKIE, cookie);
        Ok(reply)
    }
}

impl SessionToken {
    /// Returns the token. Send it to the client, and don't store it: stored data ends up in snapshots and backups.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl std::fmt::Debug for SessionToken {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("SessionToken").finish_non_exhaustive()
    }
}

impl IntoResponseParts for SessionToken {
    type Error = Infallible;

    fn into_response_parts(self, mut reply: ResponseParts) -> Result<ResponseParts, Infallible> {
        reply.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        Ok(reply)
    }
}

impl IntoResponse for SessionToken {
    fn into_response(self) -> Response {
        let body = Json(serde_json::json!({ "access_token": self.0, "token_type": "Bearer" }));
        (self, body).into_response()
    }
}

/// Carries the ID of a session that needs extending from the extractor to the response.
#[derive(Clone, Default)]
pub(super) struct Used(Arc<OnceLock<u128>>);

impl Used {
    /// Returns the header that requests the deferred write.
    pub(super) fn header(&self) -> Option<Header> {
        let id = self.0.get()?;
        Some(Header { name: THEN.into(), value: format!("{USED}?{id:032x}").into() })
    }
}

/// Handles the deferred write. Returns `None` for any other request.
pub(super) fn handle_deferred_write(ctx: &Context, request: &ArchivedRequest, store: &StoreView) -> Option<Reply> {
    if request.path() != USED || request.header(AGAIN).is_none() {
        return None;
    }
    extend_session(ctx, &request.query, &mut store.share());
    Some(Reply::text(200, ""))
}

/// Extends the session directly after a command, which needs no deferred write.
pub(super) fn extend_after_command(ctx: &Context, reply: &Reply, store: &mut Store) {
    let then = reply.headers.iter().filter(|header| header.name == THEN);
    for then in then.filter_map(|header| str::from_utf8(&header.value).ok()) {
        if let Some((USED, id)) = then.split_once('?') {
            extend_session(ctx, id, store);
        }
    }
}

/// Extends a session, unless it has been revoked.
fn extend_session(ctx: &Context, id: &str, store: &mut Store) {
    let session = u128::from_str_radix(id, 16).ok().and_then(|id| store.load::<StoredSession>(id));
    if let Some(session) = session.filter(|session| session.ends_ms > ctx.time_ms) {
        let ends_ms = ctx.time_ms + session.lives_ms;
        store.save(&StoredSession { ends_ms, ..session }).expect("no index is unique");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::guest::TestHost;
    use crate::web::prelude::*;

    #[derive(Debug, Serialize, Deserialize)]
    struct Customer {
        name: String,
    }

    impl Record for Customer {
        const TABLE: &'static str = "customers";
        type Key = String;

        fn key(&self) -> String {
            self.name.clone()
        }
    }

    #[derive(Debug, Serialize, Deserialize)]
    struct Clerk(String);

    impl Record for Clerk {
        const TABLE: &'static str = "clerks";
        type Key = String;

        fn key(&self) -> String {
            self.0.clone()
        }
    }

    async fn log_in(
        mut store: Store,
        mut sessions: Sessions,
        Path(name): Path<String>,
    ) -> Result<impl axum::response::IntoResponse, Problem> {
        let customer = Customer { name };
        store.save(&customer)?;
        store.save(&Clerk(customer.name.clone()))?;
        Ok((sessions.begin(&customer, HOUR), "welcome"))
    }

    async fn log_out(mut sessions: Sessions) -> impl axum::response::IntoResponse {
        (sessions.end(), "bye")
    }

    async fn log_out_everywhere(mut sessions: Sessions, Session(customer): Session<Customer>) {
        sessions.end_all(&customer);
    }

    async fn mine(Session(customer): Session<Customer>) -> String {
        customer.name
    }

    async fn anybody(session: Option<Session<Customer>>, clerk: Option<Session<Clerk>>) -> String {
        format!("{} {}", session.is_some(), clerk.is_some())
    }

    async fn leave(mut store: Store, Session(customer): Session<Customer>) {
        store.remove::<Customer>(customer.name);
    }

    fn router() -> Router {
        Router::new()
            .route("/in/{name}", post(log_in))
            .route("/out", post(log_out))
            .route("/everywhere", post(log_out_everywhere))
            .route("/mine", get(mine).post(mine).delete(leave))
            .route("/anybody", get(anybody))
    }

    crate::serve!(router, headers = ["cookie", "origin"]);

    /// Keeps cookies by their names, as far as these tests need it.
    #[derive(Default, Clone)]
    struct Browser(std::collections::BTreeMap<String, String>);

    impl Browser {
        fn request(&mut self, host: &mut TestHost<Service>, line: &str, headers: &[(&str, &str)]) -> (u16, String) {
            let (method, path) = line.split_once(' ').unwrap();
            let cookies = self.0.iter().map(|(name, value)| format!("{name}={value}")).collect::<Vec<_>>();
            let request = Request::new(Method::of_name(method).unwrap(), path);
            let request = request.with_header("cookie", format!("theme=dark; {}", cookies.join("; ")));
            let request = headers.iter().fold(request, |request, (name, value)| request.with_header(name, *value));
            let reply = host.send(request);
            let set = reply.headers.iter().filter(|header| header.name == "set-cookie");
            for cookie in set.map(|header| String::from_utf8(header.value.clone()).unwrap()) {
                let (name, value) = cookie.split(';').next().unwrap().split_once('=').unwrap();
                match cookie.contains("Max-Age=0;") {
                    true => self.0.remove(name),
                    false => self.0.insert(name.into(), value.into()),
                };
                self.0.insert("last".into(), cookie[cookie.find("Max-Age").unwrap()..].into());
            }
            (reply.status, String::from_utf8(reply.body).unwrap())
        }

        fn name(&mut self, host: &mut TestHost<Service>) -> Option<String> {
            let (status, name) = self.request(host, "GET /mine", &[]);
            assert!(status == 200 || status == 401, "{status} {name}");
            (status == 200).then_some(name)
        }
    }

    fn logged_in(host: &mut TestHost<Service>, name: &str) -> Browser {
        let mut browser = Browser::default();
        assert_eq!(browser.request(host, &format!("POST /in/{name}"), &[]).0, 200);
        browser
    }

    #[test]
    fn session_belongs_to_one_account_until_it_ends() {
        let mut host = TestHost::<Service>::default();
        assert_eq!(Browser::default().name(&mut host), None);
        let (mut ann, mut bob) = (logged_in(&mut host, "ann"), logged_in(&mut host, "bob"));
        assert_eq!((ann.name(&mut host).as_deref(), bob.name(&mut host).as_deref()), (Some("ann"), Some("bob")));
        assert_eq!(ann.request(&mut host, "GET /anybody", &[]).1, "true false");
        let mut copy = ann.clone();
        ann.request(&mut host, "POST /out", &[]);
        assert!(!ann.0.contains_key("__Host-session"));
        assert_eq!((copy.name(&mut host), bob.name(&mut host).as_deref()), (None, Some("bob")));
        bob.request(&mut host, "DELETE /mine", &[]);
        assert_eq!(bob.name(&mut host), None, "without a customer");
    }

    #[test]
    fn all_sessions_of_a_customer_end_together() {
        let mut host = TestHost::<Service>::default();
        let (mut ann, mut phone) = (logged_in(&mut host, "ann"), logged_in(&mut host, "ann"));
        let mut bob = logged_in(&mut host, "bob");
        ann.request(&mut host, "POST /everywhere", &[]);
        assert_eq!((ann.name(&mut host), phone.name(&mut host)), (None, None));
        assert_eq!(bob.name(&mut host).as_deref(), Some("bob"));
    }

    #[test]
    fn new_login_ends_previous_session() {
        let mut host = TestHost::<Service>::default();
        let mut ann = logged_in(&mut host, "ann");
        let mut copy = ann.clone();
        ann.request(&mut host, "POST /in/bob", &[]);
        assert_eq!((copy.name(&mut host), ann.name(&mut host).as_deref()), (None, Some("bob")));
    }

    #[test]
    fn active_session_is_extended_with_few_writes() {
        let mut host = TestHost::<Service>::default();
        let mut ann = logged_in(&mut host, "ann");
        for request in ["GET /mine", "POST /mine"] {
            let before = host.context.first_command;
            for _ in 0..120 {
                host.advance(Duration::from_secs(60));
                assert_eq!(ann.request(&mut host, request, &[]).0, 200, "{request}");
            }
            let commands = host.context.first_command - before;
            assert!(request != "GET /mine" || (20..=30).contains(&commands), "{commands} notes in two hours");
        }
        host.advance(HOUR);
        assert_eq!(ann.name(&mut host), None);
    }

    #[test]
    fn expired_sessions_are_removed() {
        let mut host = TestHost::<Service>::default();
        for _ in 0..200 {
            logged_in(&mut host, "ann");
            host.advance(HOUR / 10);
        }
        assert!(host.store().list::<StoredSession>().all().len() < 40);
    }

    #[test]
    fn forged_cookies_are_rejected() {
        let mut host = TestHost::<Service>::default();
        let ann = logged_in(&mut host, "ann");
        let cookie = &ann.0["__Host-session"];
        let changed = |at: usize| {
            let digit = if cookie[at..].starts_with('0') { "1" } else { "0" };
            format!("{}{digit}{}", &cookie[..at], &cookie[at + 1..])
        };
        let wrong = [
            changed(0),
            changed(32),
            changed(63),
            cookie[..63].into(),
            format!("{cookie}0"),
            "ä".repeat(32),
            String::new(),
        ];
        for (name, value) in wrong.iter().map(|value| ("__Host-session", value)).chain([("session", cookie)]) {
            let mut other = Browser([(name.to_owned(), value.clone())].into());
            assert_eq!(other.name(&mut host), None, "{name}={value}");
        }
    }

    #[test]
    fn cookie_is_scoped_to_its_module() {
        let mut host = TestHost::<Service>::default();
        let local = ("origin", "http://localhost:8080");
        for (headers, name, attributes) in [
            (&[][..], "__Host-session", "Path=/; HttpOnly; SameSite=Lax; Secure"),
            (&[("origin", "https://a.example")], "__Host-session", "Path=/; HttpOnly; SameSite=Lax; Secure"),
            (&[("origin", "http://localhost.a.example")], "__Host-session", "Path=/; HttpOnly; SameSite=Lax; Secure"),
            (&[("x-forwarded-prefix", "/shop")], "__Secure-session", "Path=/shop; HttpOnly; SameSite=Lax; Secure"),
            (&[local], "session", "Path=/; HttpOnly; SameSite=Lax"),
            (&[("origin", "http://[::1]")], "session", "Path=/; HttpOnly; SameSite=Lax"),
            (&[("x-forwarded-prefix", "/shop"), local], "session", "Path=/shop; HttpOnly; SameSite=Lax"),
        ] {
            let mut browser = Browser::default();
            browser.request(&mut host, "POST /in/ann", headers);
            assert!(browser.0.contains_key(name), "{headers:?}");
            assert_eq!(browser.0["last"], format!("Max-Age=34560000; {attributes}"), "{headers:?}");
            assert_eq!(browser.name(&mut host).as_deref(), Some("ann"));
            browser.request(&mut host, "POST /out", headers);
            assert!(!browser.0.contains_key(name), "{headers:?}");
        }
    }
}
