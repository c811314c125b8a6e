//! Every way to log in, for the whole-system tests. `js/index.js` is the same service in JavaScript.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hmac::{Hmac, Mac as _};
use raftlet_machine::axum::http::{HeaderMap, Uri};
use raftlet_machine::axum::response::Response;
use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::Sha256;

#[derive(Serialize, Deserialize)]
struct Member {
    #[serde(alias = "sub")]
    name: String,
    /// None for members who log in with OpenID Connect.
    password: Option<PasswordHash>,
}

impl Record for Member {
    const TABLE: &'static str = "members";
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }
}

impl HasPassword for Member {
    fn named(store: &StoreView, name: &str) -> Option<Self> {
        store.load::<Member>(name.to_owned()).filter(|member| member.password.is_some())
    }

    fn password(&self) -> &PasswordHash {
        self.password.as_ref().expect("`named` finds no others")
    }
}

async fn sign_up(mut store: Store, Json(member): Json<Member>) -> Result<StatusCode, Problem> {
    if store.load::<Member>(member.key()).is_some() {
        return Err(Problem::conflict("the name is taken"));
    }
    store.save(&member)?;
    Ok(StatusCode::CREATED)
}

async fn log_in(mut sessions: Sessions, LoggedIn(member): LoggedIn<Member>) -> impl IntoResponse {
    (sessions.begin(&member, DAY), "welcome")
}

async fn token(mut sessions: Sessions, LoggedIn(member): LoggedIn<Member>) -> impl IntoResponse {
    sessions.begin_bearer(&member, DAY)
}

/// Records a failed login, and replaces its response.
async fn audited(mut store: Store, ctx: Context, uri: Uri, member: Result<LoggedIn<Member>, Response>) -> Response {
    let Err(rejection) = member else { return StatusCode::OK.into_response() };
    store.set(format!("audit/{}", ctx.command_number).as_bytes(), uri.to_string().as_bytes());
    let header = uri.query().and_then(|query| query.strip_prefix("header=")).unwrap_or("x-failed");
    if rejection.status() == 429 { rejection } else { (StatusCode::SEE_OTHER, [(header, "1")]).into_response() }
}

async fn by_issuer(
    mut store: Store,
    mut sessions: Sessions,
    IdToken(member): IdToken<Member>,
) -> Result<impl IntoResponse, Problem> {
    store.save(&member)?;
    Ok((sessions.begin(&member, DAY), Redirect::to("../me")))
}

async fn me(Session(member): Session<Member>) -> String {
    member.name
}

async fn leave(mut store: Store, Session(member): Session<Member>) {
    store.remove::<Member>(member.name);
}

/// Returns the subject of a JWT that is signed with HS256 and hasn't expired.
fn verify(ctx: &Context, token: &str) -> Option<String> {
    let (signed, signature) = token.rsplit_once('.')?;
    let mac = Hmac::<Sha256>::new_from_slice(ctx.setting("JWT_SECRET")?.as_bytes()).ok()?;
    mac.chain_update(signed).verify_slice(&URL_SAFE_NO_PAD.decode(signature).ok()?).ok()?;
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(signed.split_once('.')?.1).ok()?).ok()?;
    (claims["exp"].as_u64()? > ctx.time_ms / 1_000).then_some(claims["sub"].as_str()?.to_owned())
}

async fn authenticate(ctx: Context, headers: HeaderMap, request: Forward) -> Result<Forward, Problem> {
    let token = headers.get("authorization").and_then(|value| value.to_str().ok()?.strip_prefix("Bearer "));
    let user = token.and_then(|token| verify(&ctx, token)).ok_or_else(|| Problem::new(401, "invalid token"))?;
    Ok(request.without_header("authorization").with_header("x-user", &user))
}

async fn echo(headers: HeaderMap, body: String) -> Json<Value> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let (user, authorization) = (header("x-user"), header("authorization"));
    Json(json!({ "user": user, "authorization": authorization, "type": header("content-type"), "body": body }))
}

fn router() -> Router {
    Router::new()
        .route("/signup", post(sign_up))
        .before("/signup", hash_password)
        .route("/login", post(log_in))
        .before("/login", check_password::<Member>)
        .route("/token", post(token))
        .before("/token", check_password::<Member>)
        .route("/audited", post(audited))
        .before("/audited", check_password::<Member>)
        .route("/login/op", log_in_page("OP", "").post(by_issuer))
        .before("/login/op", check_id_token::<Member>("OP"))
        .route("/logout", post(async |mut sessions: Sessions| (sessions.end(), "bye")))
        .route("/me", get(me).post(me).delete(leave))
        .route("/api/echo/{id}", get(echo).post(echo))
        .before_all("/api/{*rest}", authenticate)
}

raftlet_machine::serve!(router, headers = ["authorization", "cookie", "origin"]);
