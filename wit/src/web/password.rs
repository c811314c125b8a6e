//! Sign-up and login with a password. Hashing is slow on purpose, so it happens in `before` hooks: once, on the node that received the
//! request, and no log contains a password. `wit/js/auth/password.js` does the same, and makes the same hashes.

use std::cell::Cell;
use std::time::Duration;

use argon2::password_hash::{self, PasswordVerifier as _};
use argon2::{Argon2, Params, Version};
use axum::extract::{FromRequest, FromRequestParts as _, Request};
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse as _, Response};
use axum::{Form, Json};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use unicode_normalization::UnicodeNormalization as _;

use super::router::KEEP;
use super::{Problem, RateLimit, Record};
use crate::crypto::{self, Argon2Params};
use crate::guest::{Context, Store, StoreView};

/// An Argon2id password hash. Deserialization accepts only such a hash, so a route that lacks its [`hash_password`]
/// hook can't store a plaintext password.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct PasswordHash(String);

/// An account that users log in to with a name and a password. Implement `find_by_name` and `password`.
///
/// ```
/// use raftlet_machine::web::prelude::*;
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct User { name: String, password: PasswordHash }
/// # impl Record for User {
/// #     const TABLE: &'static str = "users";
/// #     type Key = String;
/// #     fn key(&self) -> String { self.name.clone() }
/// # }
///
/// impl HasPassword for User {
///     fn find_by_name(store: &StoreView, name: &str) -> Option<Self> {
///         store.load(name.to_owned())
///     }
///
///     fn password(&self) -> &PasswordHash {
///         &self.password
///     }
/// }
///
/// let router = Router::new()
///     .route("/login", post(async |LoggedIn(user): LoggedIn<User>| format!("Hello, {}", user.name)))
///     .before("/login", check_password::<User>);
/// ```
pub trait HasPassword: Record {
    /// How many failed logins lock the account until the limit's window ends. The default is 10 in 15 minutes.
    const FAILED_LOGIN_LIMIT: RateLimit = Self::WRONG;

    /// The former name of [`HasPassword::FAILED_LOGIN_LIMIT`], which defaults to it.
    const WRONG: RateLimit = RateLimit::new(10, Duration::from_secs(15 * 60));

    /// Returns the account with this login name. Every implementation must provide this method (or `named`).
    fn find_by_name(store: &StoreView, name: &str) -> Option<Self> {
        Self::named(store, name)
    }

    /// The former name of [`HasPassword::find_by_name`].
    fn named(store: &StoreView, name: &str) -> Option<Self> {
        let _guard = RecursionGuard::enter();
        Self::find_by_name(store, name)
    }

    /// Returns the account's password hash.
    fn password(&self) -> &PasswordHash;
}

/// `find_by_name` and `named` default to each other, so the compiler accepts an implementation that has neither. This turns
/// the endless recursion into a panic that names the remedy.
struct RecursionGuard;

thread_local! {
    static RECURSION_DEPTH: Cell<u32> = const { Cell::new(0) };
}

impl RecursionGuard {
    /// An implementation may look up another name or another type of account, so some nesting is legitimate.
    const DEPTH_MAX: u32 = 32;

    fn enter() -> Self {
        assert!(
            RECURSION_DEPTH.get() < Self::DEPTH_MAX,
            "an implementation of HasPassword must provide `find_by_name`"
        );
        RECURSION_DEPTH.set(RECURSION_DEPTH.get() + 1);
        RecursionGuard
    }
}

impl Drop for RecursionGuard {
    fn drop(&mut self) {
        RECURSION_DEPTH.set(RECURSION_DEPTH.get() - 1);
    }
}

/// Extracts the account whose name and password the request has. The route needs the hook [`check_password`]. Rejects
/// wrong credentials with status 401, and a locked account with 429. A failed login counts even if the handler or a
/// middleware replaces that response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LoggedIn<T>(pub T);

const PASSWORD: &str = "password";
/// Lengths are in Unicode code points.
const CHARACTERS_MIN: usize = 8;
/// The maximum length of a password or a name.
const CHARACTERS_MAX: usize = 1_000;
/// A character decomposes into at most this many.
const DECOMPOSED_MAX: usize = 4;
/// OWASP's choice for servers that have little memory to spare.
const PARAMS: Argon2Params = Argon2Params { memory_kib: 7 << 10, passes: 5, lanes: 1, output_bytes: 32 };
const SALT_BYTES: usize = 16;
/// An upper bound for the size of a failed-login counter in the store. Its name is in the key, and escaped in the
/// value.
const COUNT_BYTES: usize = 128;
const COUNT_BYTES_PER_BYTE: usize = 8;
/// Without the host, a hook has fuel for two hashes. Only a password that mixes composed and decomposed characters has a third form.
const FORMS_MAX: usize = if cfg!(all(target_arch = "wasm32", not(feature = "host-crypto"))) { 2 } else { 3 };

/// The result of [`check_password`], which is logged instead of the password.
#[derive(Debug, Serialize, Deserialize)]
struct Checked {
    name: String,
    /// `None` if the credentials are wrong.
    proof: Option<[u8; 32]>,
}

impl PasswordHash {
    /// Hashes the composed form (NFC) of a password, so that it doesn't matter how a keyboard encodes accents.
    pub fn new(ctx: &Context, password: &str) -> Self {
        let (salt, password) = (ctx.random::<SALT_BYTES>(), password.nfc().collect::<String>());
        let output = crypto::argon2id(password.as_bytes(), &salt, PARAMS).unwrap_or_else(|_| {
            // Longer than the host allows. The hooks accept no such password, but a handler may.
            let Argon2Params { memory_kib, passes, lanes, output_bytes } = PARAMS;
            let params = Params::new(memory_kib, passes, lanes, None).expect("they are within the limits");
            let mut output = vec![0; output_bytes as usize];
            let hashed = Argon2::from(params).hash_password_into(password.as_bytes(), &salt, &mut output);
            hashed.map(|()| output).expect("passwords may have any length")
        });
        PasswordHash::encode(&salt, &output)
    }

    /// Verifies a password. Release 0.3.0 hashed whatever was typed, so that and the decomposed form are tried beside the composed one.
    /// It is slow on purpose, so call it only in `before` hooks.
    pub fn verify(&self, password: &str) -> bool {
        let hash = password_hash::PasswordHash::new(&self.0).expect("it was checked");
        let forms = [password.to_owned(), password.nfc().collect(), password.nfd().collect()];
        let mut distinct = forms.iter().enumerate().filter(|(at, form)| !forms[..*at].contains(form)).take(FORMS_MAX);
        // Imported hashes may have an older version, or parameters that the host doesn't allow.
        let in_module = |form: &str| Argon2::default().verify_password(form.as_bytes(), &hash).is_ok();
        distinct.any(|(_, form)| verify_with_crypto(&hash, form).unwrap_or_else(|| in_module(form)))
    }

    /// The former name of [`PasswordHash::verify`].
    pub fn fits(&self, password: &str) -> bool {
        self.verify(password)
    }

    /// Returns the hash in the PHC string format.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    fn encode(salt: &[u8], output: &[u8]) -> Self {
        let Argon2Params { memory_kib, passes, lanes, .. } = PARAMS;
        let [salt, output] = [salt, output].map(|bytes| STANDARD_NO_PAD.encode(bytes));
        PasswordHash(format!("$argon2id$v=19$m={memory_kib},t={passes},p={lanes}${salt}${output}"))
    }

    /// A hash that no password matches, and that takes as long to verify as a new one.
    fn unmatchable() -> Self {
        PasswordHash::encode(&[0; SALT_BYTES], &[0; PARAMS.output_bytes as usize])
    }
}

/// Returns None if [`crypto::argon2id`] can't compute this kind of hash.
fn verify_with_crypto(hash: &password_hash::PasswordHash<'_>, password: &str) -> Option<bool> {
    let params = Params::try_from(hash).ok()?;
    if hash.version != Some(Version::V0x13.into()) || !params.data().is_empty() {
        return None;
    }
    let (salt, expected) = (STANDARD_NO_PAD.decode(hash.salt?.as_str()).ok()?, hash.hash?);
    let (memory_kib, passes, lanes) = (params.m_cost(), params.t_cost(), params.p_cost());
    let params = Argon2Params { memory_kib, passes, lanes, output_bytes: expected.len() as u32 };
    let output = crypto::argon2id(password.as_bytes(), &salt, params).ok()?;
    Some(crypto::constant_time_eq(&output, expected.as_bytes()))
}

impl TryFrom<String> for PasswordHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        let is_argon2id =
            password_hash::PasswordHash::new(&text).is_ok_and(|hash| hash.algorithm.as_str() == "argon2id");
        is_argon2id
            .then_some(PasswordHash(text))
            .ok_or("the password is not hashed: this route needs the `before` hook hash_password")
    }
}

/// A `before` hook for routes where users choose a password: `.before("/signup", hash_password)`. It accepts JSON or a
/// form. The handler receives the same fields as JSON, with `password` replaced by a [`PasswordHash`].
///
/// # Errors
/// Status 400 if the password is missing, or has fewer than 8 or more than 1,000 characters.
pub async fn hash_password(ctx: Context, request: Request) -> Result<Json<Map<String, Value>>, Response> {
    let (mut fields, password) = with_password(request).await?;
    if password.nfc().count() < CHARACTERS_MIN {
        let reason = format!("a password must have at least {CHARACTERS_MIN} characters");
        return Err(Problem::bad_request(reason).into_response());
    }
    let hash = Value::from(PasswordHash::new(&ctx, &password).0);
    // A field such as `password_confirmation` would be logged. A handler that compares the two still can.
    for (name, value) in &mut fields {
        let name = name.to_lowercase();
        if value.as_str() == Some(&password) && (name.contains("pass") || name.contains("confirm")) {
            value.clone_from(&hash);
        }
    }
    fields.insert(PASSWORD.into(), hash);
    Ok(Json(fields))
}

/// A `before` hook for login routes: `.before("/login", check_password::<User>)`. It accepts `name` and `password` as
/// JSON or as a form, and the handler takes [`LoggedIn`]. Unknown names take as long to check as known ones.
///
/// # Errors
/// Status 400 if the name or the password is missing, and 429 after too many failed logins.
pub async fn check_password<T: HasPassword>(
    ctx: Context,
    store: Store,
    request: Request,
) -> Result<Response, Response> {
    let (mut fields, password) = with_password(request).await?;
    let name = take_text(&mut fields, "name").map_err(Problem::into_response)?;
    let account = T::find_by_name(&store, &name);
    for counter in counters(&name, account.as_ref()) {
        T::FAILED_LOGIN_LIMIT.check(&store, &ctx, &counter).map_err(Problem::into_response)?;
    }
    let is_correct = account.as_ref().map_or(&PasswordHash::unmatchable(), T::password).verify(&password);
    let proof = account.filter(|_| is_correct).map(|account| proof(&ctx, &name, &account));
    Ok(Json(Checked { name, proof }).into_response())
}

async fn with_password(request: Request) -> Result<(Map<String, Value>, String), Response> {
    let mut fields: Map<String, Value> = decoded_body(request).await?;
    let password = take_text(&mut fields, PASSWORD).map_err(Problem::into_response)?;
    Ok((fields, password))
}

fn take_text(fields: &mut Map<String, Value>, field: &str) -> Result<String, Problem> {
    let Some(Value::String(text)) = fields.remove(field) else {
        return Err(Problem::bad_request(format!("a {field} is missing")));
    };
    let typed = text.chars().count();
    if typed <= CHARACTERS_MAX || typed <= DECOMPOSED_MAX * CHARACTERS_MAX && text.nfc().count() <= CHARACTERS_MAX {
        return Ok(text);
    }
    Err(Problem::bad_request(format!("a {field} must have at most {CHARACTERS_MAX} characters")))
}

/// Parses a JSON or form body.
pub(super) async fn decoded_body<T: DeserializeOwned>(request: Request) -> Result<T, Response> {
    let content_type = request.headers().get(CONTENT_TYPE).map_or(&b""[..], |value| value.as_bytes());
    if content_type.starts_with(b"application/x-www-form-urlencoded") {
        Form::from_request(request, &())
            .await
            .map(|Form(decoded_body)| decoded_body)
            .map_err(|error| error.into_response())
    } else {
        Json::from_request(request, &())
            .await
            .map(|Json(decoded_body)| decoded_body)
            .map_err(|error| error.into_response())
    }
}

/// Proves to the handler that the hook verified the password. Only the module can compute it, and a password change
/// invalidates it.
fn proof<T: HasPassword>(ctx: &Context, name: &str, account: &T) -> [u8; 32] {
    ctx.secret(&format!("{PASSWORD}/{}/{} {name}", T::TABLE, account.password().0))
}

/// The counters of wrong passwords that apply to a login. One belongs to the account, whatever name finds it. The other belongs to the name
/// in any case, so that a lockout doesn't show which accounts exist.
fn counters<T: Record>(name: &str, account: Option<&T>) -> Vec<String> {
    let mut counters = vec![format!("{PASSWORD}/{}/{}", T::TABLE, name.trim().to_lowercase().nfc())];
    if let Some(account) = account {
        let key = storekey::encode_vec(&account.key()).expect("writing into memory can't fail");
        counters.push(format!("{PASSWORD}-of/{}/{}", T::TABLE, STANDARD_NO_PAD.encode(key)));
    }
    counters
}

impl<S: Send + Sync, T: HasPassword> FromRequest<S> for LoggedIn<T> {
    type Rejection = Response;

    async fn from_request(request: Request, state: &S) -> Result<Self, Response> {
        let (mut parts, body) = request.into_parts();
        let Ok(mut store) = Store::from_request_parts(&mut parts, state).await;
        let Ok(ctx) = Context::from_request_parts(&mut parts, state).await;
        let checked = Json::<Checked>::from_request(Request::from_parts(parts, body), state).await;
        let Json(Checked { name, proof: presented }) = checked.map_err(|error| error.into_response())?;
        let account = T::find_by_name(&store, &name);
        let counters = counters(&name, account.as_ref());
        for counter in &counters {
            T::FAILED_LOGIN_LIMIT.check(&store, &ctx, counter).map_err(Problem::into_response)?;
        }
        // A wrong password that can't be counted must look the same as the right one, or guesses would be unlimited.
        let needed: usize = counters.iter().map(|counter| COUNT_BYTES + COUNT_BYTES_PER_BYTE * counter.len()).sum();
        if ctx.store_usage().is_some_and(|usage| usage.bytes + needed as u64 > usage.bytes_max) {
            let clean_up = move |store: &mut Store| super::rate_limit::remove_expired(store, &ctx);
            super::enforced::keep(&mut store, clean_up).map_err(Problem::into_response)?;
            return Err(([(KEEP, "1")], super::enforced::logins_disabled()).into_response());
        }
        let is_proven = |account: &T| {
            presented.is_some_and(|presented| crypto::constant_time_eq(&presented, &proof(&ctx, &name, account)))
        };
        account.filter(is_proven).map(LoggedIn).ok_or_else(|| {
            let counted = counters
                .iter()
                .try_for_each(|counter| T::FAILED_LOGIN_LIMIT.count_despite_rollback(&mut store, &ctx, counter));
            let problem = counted.err().unwrap_or_else(|| Problem::new(401, "name or password is wrong"));
            ([(KEEP, "1")], problem).into_response()
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Request;
    use crate::guest::TestHost;
    use crate::web::prelude::*;

    #[derive(Debug, Serialize, Deserialize)]
    struct Customer {
        name: String,
        password: PasswordHash,
    }

    impl Record for Customer {
        const TABLE: &'static str = "customers";
        type Key = String;

        fn key(&self) -> String {
            self.name.clone()
        }
    }

    impl HasPassword for Customer {
        const FAILED_LOGIN_LIMIT: RateLimit = RateLimit::new(3, Duration::from_secs(60));

        fn find_by_name(store: &StoreView, name: &str) -> Option<Self> {
            store.load(name.to_lowercase().replace("@example.com", ""))
        }

        fn password(&self) -> &PasswordHash {
            &self.password
        }
    }

    async fn sign_up(mut store: Store, Json(account): Json<Customer>) -> Result<StatusCode, Problem> {
        store.save(&account)?;
        Ok(StatusCode::CREATED)
    }

    async fn log_in(LoggedIn(account): LoggedIn<Customer>) -> String {
        account.name
    }

    fn router() -> Router {
        Router::new()
            .route("/signup", post(sign_up))
            .before("/signup", hash_password)
            .route("/login", post(log_in))
            .before("/login", check_password::<Customer>)
            .route("/careless", post(sign_up))
            .route("/open", post(log_in))
            .route("/replaced/login", post(log_in_bearer).layer(axum::middleware::from_fn(replace_response)))
            .before("/replaced/login", check_password::<Customer>)
    }

    async fn log_in_bearer(mut sessions: Sessions, LoggedIn(account): LoggedIn<Customer>) -> impl IntoResponse {
        sessions.begin_bearer(&account, HOUR)
    }

    /// Keeps only the status.
    async fn replace_response(
        mut store: Store,
        request: axum::extract::Request,
        next: axum::middleware::Next,
    ) -> StatusCode {
        store.set(b"own", b"1");
        next.run(request).await.status()
    }

    crate::serve!(router);

    fn with_ann() -> TestHost<Service> {
        let mut host = TestHost::<Service>::default();
        let reply = host.call("POST /signup", json!({ "name": "ann", "password": "correct horse" }));
        assert_eq!(reply.status(), 201, "{}", reply.text());
        host
    }

    fn log_in_as(host: &mut TestHost<Service>, name: &str, password: &str) -> u16 {
        host.call("POST /login", json!({ "name": name, "password": password })).status()
    }

    #[test]
    fn only_the_right_password_logs_in() {
        let mut host = with_ann();
        let stored = String::from_utf8(host.store().get(b"customers\0ann\0").unwrap()).unwrap();
        assert!(stored.contains("$argon2id$") && !stored.contains("horse"), "{stored}");
        assert_eq!(log_in_as(&mut host, "ann", "correct horse"), 200);
        assert_eq!(log_in_as(&mut host, "ann", "correct horse "), 401);
        assert_eq!(log_in_as(&mut host, "bob", "correct horse"), 401);
        let form =
            Request::new(Method::Post, "/login").with_header("content-type", "application/x-www-form-urlencoded");
        assert_eq!(host.send(form.with_body("name=ann&password=correct+horse")).body, b"ann");
    }

    #[test]
    fn wrong_passwords_are_counted() {
        let mut host = with_ann();
        let wrong = |host: &mut _, name| [(); 4].map(|()| log_in_as(host, name, "wrong horse"));
        assert_eq!(wrong(&mut host, "ann"), [401, 401, 401, 429]);
        assert_eq!(wrong(&mut host, "nobody"), [401, 401, 401, 429]);
        assert_eq!(log_in_as(&mut host, "ann", "correct horse"), 429);
        host.advance(Duration::from_secs(60));
        assert_eq!(log_in_as(&mut host, "ann", "correct horse"), 200);
        assert_eq!(log_in_as(&mut host, "ann", "wrong horse"), 401);
        assert_eq!(host.store().scan(&crate::guest::KeyRange::prefix(b"raftlet-counts"), 9, 999).len(), 2);
    }

    #[test]
    fn lockout_and_no_store_survive_replaced_response() {
        let mut host = with_ann();
        let log_in = |host: &mut TestHost<Service>, password| {
            host.call("POST /replaced/login", json!({ "name": "ann", "password": password }))
        };
        assert_eq!([(); 4].map(|()| log_in(&mut host, "wrong horse").status()), [401, 401, 401, 429]);
        assert_eq!(log_in(&mut host, "correct horse").status(), 429);
        assert_eq!(host.store().get(b"own"), None, "other writes are rolled back");
        host.advance(Duration::from_secs(60));
        let reply = log_in(&mut host, "correct horse").0;
        assert!(reply.headers.iter().any(|header| header.name == "cache-control" && header.value == b"no-store"));
    }

    #[test]
    fn the_lockout_counts_the_account_and_does_not_reveal_it() {
        let mut host = with_ann();
        let spellings = ["ann", "ann@example.com", "ANN", "Ann@example.com"];
        assert_eq!(spellings.map(|name| log_in_as(&mut host, name, "wrong horse")), [401, 401, 401, 429]);
        assert_eq!(spellings.map(|name| log_in_as(&mut host, name, "correct horse")), [429; 4]);
        let unknown = ["bob", "Bob", " BOB", "boB", "carl"];
        assert_eq!(unknown.map(|name| log_in_as(&mut host, name, "wrong horse")), [401, 401, 401, 429, 401]);
        assert_eq!(log_in_as(&mut host, &"😀".repeat(1_000), "wrong horse"), 401, "the longest name fits into a key");
    }

    #[test]
    fn hashes_beyond_the_limits_of_the_host_stay_valid() {
        use argon2::password_hash::{PasswordHasher as _, SaltString};

        let salt = SaltString::encode_b64(&[7; 16]).unwrap();
        for (version, passes) in [(Version::V0x10, 2), (Version::V0x13, 11)] {
            let argon2 = Argon2::new(argon2::Algorithm::Argon2id, version, Params::new(64, passes, 1, None).unwrap());
            let hash = PasswordHash::try_from(argon2.hash_password(b"right", &salt).unwrap().to_string()).unwrap();
            assert!(hash.verify("right") && !hash.verify("wrong"), "{hash:?}");
        }
        let long = "x".repeat(70_000);
        let ctx =
            Context { log_index: 1, term: 1, time_ms: 0, leading_since_ms: 0, command_number: 1, seed: 1, cluster: 1 };
        assert!(PasswordHash::new(&ctx, &long).verify(&long));
    }

    #[test]
    fn invalid_passwords_are_rejected() {
        let mut host = with_ann();
        for (path, body) in [
            ("/signup", json!({ "name": "bob" })),
            ("/signup", json!({ "name": "bob", "password": 12_345_678 })),
            ("/signup", json!({ "name": "bob", "password": "1234567" })),
            ("/signup", json!({ "name": "bob", "password": "x".repeat(1_001) })),
            ("/login", json!({ "password": "correct horse" })),
        ] {
            let reply = host.call(&format!("POST {path}"), &body);
            assert_eq!((reply.status(), &*reply.0.content_type), (400, Problem::CONTENT_TYPE), "{body}");
        }
    }

    #[test]
    fn route_without_its_hook_rejects_requests() {
        let mut host = with_ann();
        let bob = json!({ "name": "bob", "password": "correct horse" });
        assert_eq!(host.call("POST /careless", bob).status(), 422);
        for proof in [json!(null), json!(vec![0; 32])] {
            assert_eq!(host.call("POST /open", json!({ "name": "ann", "proof": proof })).status(), 401);
        }
    }

    #[test]
    fn login_fails_if_password_changes_after_hook() {
        let mut host = with_ann();
        let ann = json!({ "name": "ann", "password": "correct horse" }).to_string();
        let login = Request::new(Method::Post, "/login").with_header("content-type", "application/json").with_body(ann);
        let checked = host.query(vec![login.with_header(crate::BEFORE, "")]).remove(0);
        let logged = |host: &mut TestHost<Service>| {
            let request = Request::new(Method::Post, "/login").with_header("content-type", "application/json");
            host.send(request.with_header(crate::BEFORE, "mark").with_body(checked.body.clone())).status
        };
        assert_eq!(logged(&mut host), 200);
        host.call("POST /signup", json!({ "name": "ann", "password": "another horse" }));
        assert_eq!(logged(&mut host), 401);
    }
}
