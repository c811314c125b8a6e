//! Login with OpenID Connect, such as "Log in with Google". The login page redirects to the issuer and returns with an
//! ID token, which a `before` hook verifies. The Raft log contains only the claims that the module uses, and never the
//! token.
//!
//! ```text
//! browser                                issuer                    module
//!   GET /login/google ------------------------------------------->   oidc_login_page
//!   keeps a random verifier as a cookie
//!   nonce = SHA-256(verifier) --------->   the user logs in
//!   <---- code, for a token with the nonce
//!   POST /login/google: token, cookie --------------------------->   check_id_token, then the handler
//! ```
//!
//! The nonce binds the token to the cookie of the browser that requested it. It is also the PKCE challenge (RFC 7636),
//! so nobody else can redeem the code. The page also derives `state` from the verifier, and ignores a response with
//! another value.

mod keys;

use std::marker::PhantomData;
use std::pin::Pin;

use axum::extract::{FromRequest, FromRequestParts as _, Request};
use axum::handler::Handler;
use axum::http::request::Parts;
use axum::response::{Html, IntoResponse as _, Response};
use axum::routing::{MethodRouter, get};
use axum::{Json, RequestExt as _};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::password::decoded_body;
use super::session::{cookies, is_local};
use super::{Paging, Problem, Record};
use crate::crypto::{self, Hash};
use crate::guest::{Context, Store};

/// Extracts the claims of a verified OpenID Connect ID token. The route needs the hook [`check_id_token`]. Rejects
/// other requests with status 401.
///
/// Identify users by `sub`, their ID at this issuer. Don't use the email address: it may be unverified
/// (`email_verified`), and it can be reassigned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IdToken<T>(pub T);

/// The maximum age of a token.
const AGE_SECONDS_MAX: f64 = 600.0;
/// The clock skew that is allowed for the issuer.
const AHEAD_SECONDS_MAX: f64 = 60.0;
/// How many expired nonces each login removes.
const EXPIRED_PER_LOGIN: u32 = 4;
/// The names of the verifier cookie. The `__Host-` prefix restricts the first to this host; the second is for
/// `http://localhost`.
const VERIFIERS: [&str; 2] = ["__Host-login", "login"];
const PAGE: &str = include_str!("id_token/log_in.html");

/// The issuer's discovery document, from `/.well-known/openid-configuration`.
#[derive(Deserialize)]
struct Discovery {
    issuer: String,
    authorization_endpoint: String,
    /// `None` if the issuer returns the token directly to the page (implicit flow).
    token_endpoint: Option<String>,
}

#[derive(Deserialize)]
struct Claims {
    iss: String,
    sub: Option<String>,
    aud: Audience,
    azp: Option<String>,
    iat: f64,
    exp: f64,
    nbf: Option<f64>,
    nonce: Option<String>,
}

#[derive(Deserialize)]
#[serde(untagged)]
enum Audience {
    One(String),
    Several(Vec<String>),
}

#[derive(Deserialize)]
struct Sent {
    id_token: String,
}

/// The result of [`check_id_token`], which is logged instead of the token.
#[derive(Debug, Serialize, Deserialize)]
struct Checked {
    /// The claims that the module uses, as JSON.
    customer: String,
    nonce: String,
    ends_ms: u64,
    proof: [u8; 32],
}

/// A nonce that was already used.
#[derive(Debug, Serialize, Deserialize)]
struct Used {
    ends_ms: u64,
    nonce: String,
}

impl Record for Used {
    const TABLE: &'static str = "raftlet-nonces";
    /// Ordered by expiry, so that expired nonces come first.
    type Key = (u64, String);

    fn key(&self) -> (u64, String) {
        (self.ends_ms, self.nonce.clone())
    }
}

/// Returns a required setting. `description` describes it in the panic message.
fn setting(ctx: &Context, name: &str, description: &str) -> String {
    ctx.setting(name).unwrap_or_else(|| panic!("the setting {name} is missing; set it to {description}"))
}

fn client(ctx: &Context, issuer: &str) -> String {
    setting(ctx, &format!("{issuer}_CLIENT"), "the client ID from the issuer")
}

fn discovery(ctx: &Context, issuer: &str) -> Discovery {
    let text = setting(ctx, issuer, "the document at the issuer's /.well-known/openid-configuration");
    serde_json::from_str(&text)
        .unwrap_or_else(|error| panic!("the setting {issuer} is not a valid OpenID configuration: {error}"))
}

/// Serves an OpenID Connect login page: `.route("/login/google", oidc_login_page("GOOGLE", "email").post(log_in))`.
///
/// The page redirects to the issuer, posts the resulting ID token to its own path, and then follows the handler's
/// redirect or goes to `/`. It exchanges the code for the token in the browser, so the issuer must allow this origin
/// (in Keycloak: Web origins).
///
/// `scope` lists the scopes to request in addition to `openid`, such as `email profile`. `issuer` is the prefix of
/// three settings that the module needs: `GOOGLE` (the document at the issuer's `/.well-known/openid-configuration`),
/// `GOOGLE_KEYS` (the document at its `jwks_uri`) and `GOOGLE_CLIENT` (the client ID).
pub fn oidc_login_page(issuer: &'static str, scope: &'static str) -> MethodRouter {
    get(async move |ctx: Context| {
        let Discovery { authorization_endpoint, token_endpoint, .. } = discovery(&ctx, issuer);
        let config = serde_json::json!({
            "authorization_endpoint": authorization_endpoint,
            "token_endpoint": token_endpoint,
            "client_id": client(&ctx, issuer),
            "scope": format!("openid {scope}").trim_end(),
        });
        Html(PAGE.replace("ISSUER", &config.to_string().replace('<', "\\u003c")))
    })
}

/// A `before` hook that verifies the field `id_token` of a JSON or form body:
/// `.before("/login/google", check_id_token::<Person>("GOOGLE"))`. The handler takes [`IdToken<Person>`](IdToken). Only
/// the fields of `Person` are written to the Raft log.
///
/// The token must be signed with one of the issuer's keys (RS256 or ES256), be issued for this client ID and this
/// browser, and be at most ten minutes old. It can be used once. The module must request the headers `cookie` and
/// `origin`.
pub fn check_id_token<T: Serialize + DeserializeOwned + 'static>(issuer: &'static str) -> impl Handler<(), ()> {
    Hook::<T> { issuer, customer: PhantomData }
}

struct Hook<T> {
    issuer: &'static str,
    customer: PhantomData<fn() -> T>,
}

impl<T> Clone for Hook<T> {
    fn clone(&self) -> Self {
        Hook { ..*self }
    }
}

impl<T: Serialize + DeserializeOwned + 'static> Handler<(), ()> for Hook<T> {
    type Future = Pin<Box<dyn Future<Output = Response> + Send>>;

    fn call(self, request: Request, (): ()) -> Self::Future {
        Box::pin(async move {
            let (mut parts, body) = request.into_parts();
            let Ok(ctx) = Context::from_request_parts(&mut parts, &()).await;
            match decoded_body::<Sent>(Request::from_parts(parts.clone(), body)).await {
                Ok(Sent { id_token }) => check::<T>(&ctx, self.issuer, &parts, &id_token).map(Json).into_response(),
                Err(rejection) => rejection,
            }
        })
    }
}

fn unauthorized(reason: &str) -> Problem {
    Problem::new(401, reason)
}

fn check<T: Serialize + DeserializeOwned>(
    ctx: &Context,
    issuer: &str,
    parts: &Parts,
    token: &str,
) -> Result<Checked, Problem> {
    let key_set = setting(ctx, &format!("{issuer}_KEYS"), "the document at the issuer's jwks_uri");
    let payload = keys::verify_signature(&key_set, token)?;
    let claims: Claims = serde_json::from_slice(&payload).map_err(|_| unauthorized("the ID token is malformed"))?;
    if claims.sub.as_ref().is_none_or(String::is_empty) {
        return Err(unauthorized("the token has no subject (sub)"));
    }
    if claims.iss != discovery(ctx, issuer).issuer {
        return Err(unauthorized("the token is from another issuer"));
    }
    if !claims.is_for(&client(ctx, issuer)) {
        return Err(unauthorized("the token is for another client (aud)"));
    }
    let now = ctx.time_ms as f64 / 1_000.0;
    if claims.iat.max(claims.nbf.unwrap_or(claims.iat)) > now + AHEAD_SECONDS_MAX {
        return Err(unauthorized("the token isn't valid yet"));
    }
    let ends_ms = (claims.exp.min(claims.iat + AGE_SECONDS_MAX) * 1_000.0) as u64;
    if ends_ms <= ctx.time_ms {
        return Err(unauthorized("the token has expired; log in again"));
    }
    let mut nonces = verifiers(parts)
        .into_iter()
        .map(|verifier| URL_SAFE_NO_PAD.encode(crypto::digest(Hash::Sha256, verifier.as_ref())));
    let Some(nonce) = nonces.find(|nonce| claims.nonce.as_ref() == Some(nonce)) else {
        return Err(unauthorized("the token was not requested by this browser; log in again"));
    };
    let customer: T = serde_json::from_slice(&payload)
        .map_err(|error| Problem::bad_request(format!("the token lacks a required claim: {error}")))?;
    let customer = serde_json::to_string(&customer).map_err(Problem::bad_request)?;
    let proof = proof(ctx, parts, (&customer, &nonce, ends_ms));
    Ok(Checked { customer, nonce, ends_ms, proof })
}

impl Claims {
    fn is_for(&self, client: &str) -> bool {
        let is_audience = match &self.aud {
            Audience::One(one) => one == client,
            // With several audiences, `azp` must name the client.
            Audience::Several(several) => {
                several.iter().any(|one| one == client) && (several.len() == 1 || self.azp.is_some())
            }
        };
        is_audience && self.azp.as_ref().is_none_or(|azp| azp == client)
    }
}

/// Returns the browser's verifiers. The unprefixed cookie is accepted only on localhost, because another host of the
/// same site could set it.
fn verifiers(parts: &Parts) -> Vec<&str> {
    let names = if is_local(parts) { &VERIFIERS[..] } else { &VERIFIERS[..1] };
    cookies(parts).filter(|(name, _)| names.contains(name)).map(|(_, verifier)| verifier).collect()
}

/// Proves to the handler that the hook verified the token. Only the module can compute it. It is bound to the path, and
/// so to one issuer.
fn proof(ctx: &Context, parts: &Parts, (customer, nonce, ends_ms): (&str, &str, u64)) -> [u8; 32] {
    ctx.secret(&format!("id-token/{nonce}/{ends_ms}{} {customer}", parts.uri.path()))
}

impl<S: Send + Sync, T: DeserializeOwned> FromRequest<S> for IdToken<T> {
    type Rejection = Response;

    async fn from_request(mut request: Request, state: &S) -> Result<Self, Response> {
        let Ok(mut store) = request.extract_parts::<Store>().await;
        let Ok(ctx) = request.extract_parts::<Context>().await;
        let (parts, body) = request.into_parts();
        let checked = Json::<Checked>::from_request(Request::from_parts(parts.clone(), body), state).await;
        let Json(Checked { customer, nonce, ends_ms, proof: presented }) =
            checked.map_err(|error| error.into_response())?;
        if presented != proof(&ctx, &parts, (&customer, &nonce, ends_ms)) {
            return Err(unauthorized("the token was not verified: this route needs the before hook check_id_token")
                .into_response());
        }
        let used = Used { ends_ms, nonce };
        if ends_ms <= ctx.time_ms || store.load::<Used>(used.key()).is_some() {
            return Err(unauthorized("the token was used already; log in again").into_response());
        }
        let first = store.list::<Used>().page(&Paging { limit: Some(EXPIRED_PER_LOGIN), after: None });
        for expired in
            first.expect("the first page needs no cursor").items.into_iter().filter(|used| used.ends_ms <= ctx.time_ms)
        {
            store.remove::<Used>(expired.key());
        }
        store.save(&used).expect("no index is unique");
        let customer = serde_json::from_str(&customer).map_err(|error| Problem::bad_request(error).into_response())?;
        Ok(IdToken(customer))
    }
}

#[cfg(test)]
mod tests;
