//! Auth tokens. Each is signed with a key of the module, so any node can verify it. Only the expiry time of a token in
//! use is stored.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac as _};
use raftlet_machine::guest::{Context, KeyRange, Level, Store, StoreView, log};
use raftlet_machine::{AGAIN, ArchivedRequest};
use sha2::Sha256;

use super::{ROOT, load_user};
use crate::call::Call;

/// A token's lifetime after its last use, as in etcd.
const TOKEN_MS: u64 = 5 * 60_000;
/// The lifetime below feature level 3, where uses can't be recorded.
const UNUSED_MS: u64 = 7 * 24 * 3_600_000;
/// The minimum interval between two recorded uses.
const RECORD_INTERVAL_MS: u64 = 60_000;
/// The path of the deferred write that records a token's use in a query. The token's claim follows after `?`.
pub const USED: &str = "/raftlet/token-used";
const TABLE: &[u8] = b"e";

/// Generates the secret to store. Below feature level 3, its only secret inputs are root's password and the setting
/// `TOKEN_SECRET`.
pub fn secret(ctx: &Context, store: &StoreView) -> [u8; 32] {
    let root = load_user(store, ROOT).map(|user| user.password).unwrap_or_default();
    sign(&root, &[&ctx.random::<32>()[..], configured_secret(ctx).unwrap_or_default().as_bytes()].concat())
}

/// Derives the signing key. With `TOKEN_SECRET`, tokens survive a restore and work on several clusters.
fn key(ctx: &Context, store: &StoreView) -> Option<[u8; 32]> {
    let stored = store.get(b"s")?;
    let stored = &stored[8..];
    Some(match configured_secret(ctx) {
        Some(configured_secret) => sign(configured_secret.as_bytes(), stored),
        None if ctx.has_secret() => sign(&ctx.secret("tokens"), stored),
        None => sign(b"", stored),
    })
}

fn configured_secret(ctx: &Context) -> Option<String> {
    ctx.setting(crate::settings::TOKEN_SECRET)
}

/// Logs on each node how tokens are protected, for the operator who enables authentication.
pub fn log_key_source(ctx: &Context) {
    match configured_secret(ctx) {
        Some(_) => {}
        None if ctx.has_secret() => log(
            Level::Info,
            "users count now; their tokens are signed with the cluster's own secret, as TOKEN_SECRET isn't set",
        ),
        None => log(
            Level::Warn,
            "users count now, and nothing secret is behind their tokens: set TOKEN_SECRET, or run `raftlet cluster upgrade`",
        ),
    }
}

/// Issues a token: `NAME.END.SIGNATURE`. The first two parts are its claim.
pub fn grant(ctx: &Context, store: &StoreView, name: &str) -> Option<String> {
    let lifetime_ms = if ctx.has_secret() { TOKEN_MS } else { UNUSED_MS };
    let claim = format!("{}.{}", URL_SAFE_NO_PAD.encode(name), ctx.time_ms + lifetime_ms);
    let signature = signature(ctx, store, name, &claim)?;
    Some(format!("{claim}.{signature}"))
}

/// A verified token.
pub struct Token<'a> {
    pub name: String,
    claim: &'a str,
    end_ms: u64,
}

impl<'a> Token<'a> {
    /// Returns `None` if the token is invalid or has expired.
    pub fn read(ctx: &Context, store: &StoreView, token: &'a str) -> Option<Token<'a>> {
        let (claim, presented) = token.rsplit_once('.')?;
        let (name, end_ms) = claim.split_once('.')?;
        let name = String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()?;
        let end_ms: u64 = end_ms.parse().ok()?;
        let end_ms =
            if end_ms > ctx.time_ms + TOKEN_MS - RECORD_INTERVAL_MS { end_ms } else { end_ms.max(end(store, claim)) };
        let is_valid = signature(ctx, store, &name, claim)? == presented && end_ms > ctx.time_ms;
        is_valid.then_some(Token { name, claim, end_ms })
    }

    /// Returns the claim, if this use must be recorded.
    pub fn claim_to_record(&self, ctx: &Context) -> Option<&'a str> {
        (ctx.has_secret() && self.end_ms <= ctx.time_ms + TOKEN_MS - RECORD_INTERVAL_MS).then_some(self.claim)
    }
}

fn store_key(claim: &str) -> Vec<u8> {
    [TABLE, claim.as_bytes()].concat()
}

fn end(store: &StoreView, claim: &str) -> u64 {
    store.get(&store_key(claim)).and_then(|end| end.try_into().ok()).map_or(0, u64::from_le_bytes)
}

/// Extends a token's lifetime. Also deletes expired records at the start of the table and after this one, so that all
/// are eventually visited.
pub fn record_use(ctx: &Context, store: &mut Store, claim: &str) {
    const SCAN_LIMIT: u32 = 32;
    let (all, own) = (KeyRange::prefix(TABLE), store_key(claim));
    for range in [all.clone(), all.after(&own)] {
        for entry in store.scan(&range, SCAN_LIMIT, u32::MAX) {
            if entry.value.try_into().map_or(0, u64::from_le_bytes) <= ctx.time_ms {
                store.delete(&entry.key);
            }
        }
    }
    store.set(&own, &(ctx.time_ms + TOKEN_MS).to_le_bytes());
}

/// The cursor parameter that identifies a subscriber, whose token may expire or whose permissions may be revoked during
/// the subscription.
const SUBSCRIBER: &str = "&as=";

pub fn with_subscriber(query: &str, name: &str) -> String {
    format!("{query}{SUBSCRIBER}{}", URL_SAFE_NO_PAD.encode(name))
}

/// Returns the subscriber for whom the host is polling, or `None` for a client's own request.
pub fn subscriber(request: &ArchivedRequest) -> Option<String> {
    request.header(AGAIN)?;
    subscriber_in(&request.query)
}

/// Returns the subscriber of the gRPC stream that a message belongs to. The cursor of a WebSocket doesn't count, because it
/// begins as the client's own query string.
pub fn previous_subscriber(call: &Call) -> Option<String> {
    call.request.header("content-type").filter(|name| *name == b"application/protobuf")?;
    subscriber_in(call.last_cursor()?)
}

fn subscriber_in(cursor: &str) -> Option<String> {
    let (_, name) = cursor.rsplit_once(SUBSCRIBER)?;
    String::from_utf8(URL_SAFE_NO_PAD.decode(name).ok()?).ok()
}

/// A signature that is valid until the user's password changes.
fn signature(ctx: &Context, store: &StoreView, name: &str, claim: &str) -> Option<String> {
    let (key, user) = (key(ctx, store)?, load_user(store, name)?);
    Some(URL_SAFE_NO_PAD.encode(sign(&key, &[&user.password, claim.as_bytes()].concat())))
}

fn sign(key: &[u8], text: &[u8]) -> [u8; 32] {
    let mut mac = Hmac::<Sha256>::new_from_slice(key).expect("a key may have any length");
    mac.update(text);
    mac.finalize().into_bytes().into()
}
