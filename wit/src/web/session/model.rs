//! Compares sessions with a model, on random histories of accounts with a simple and with a compound key.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::guest::TestHost;
use crate::web::prelude::*;
use crate::web::records::encode;

const LIVES_MINUTES: u64 = 64;

trait Account: Record<Key: Serialize + DeserializeOwned> + Send + 'static {
    fn named(name: String) -> Self;
}

#[derive(Serialize, Deserialize)]
struct Simple(String);

impl Record for Simple {
    const TABLE: &'static str = "simple";
    type Key = String;

    fn key(&self) -> String {
        self.0.clone()
    }
}

impl Account for Simple {
    fn named(name: String) -> Self {
        Simple(name)
    }
}

#[derive(Serialize, Deserialize)]
struct Compound(String);

impl Record for Compound {
    const TABLE: &'static str = "compound";
    type Key = (u16, String);

    fn key(&self) -> (u16, String) {
        (7, self.0.clone())
    }
}

impl Account for Compound {
    fn named(name: String) -> Self {
        Compound(name)
    }
}

async fn act<T: Account>(
    mut store: Store,
    mut sessions: Sessions,
    Path((action, name)): Path<(String, String)>,
) -> Response {
    let (account, lifetime) = (T::named(name), Duration::from_secs(60 * LIVES_MINUTES));
    match &*action {
        "save" => store.save(&account).unwrap(),
        "cookie" => return (sessions.begin(&account, lifetime), ()).into_response(),
        "bearer" => return sessions.begin_bearer(&account, lifetime).into_response(),
        "begin-and-save" => {
            let cookie = sessions.begin(&account, lifetime);
            store.save(&account).unwrap();
            return (cookie, ()).into_response();
        }
        "end" => drop(sessions.end()),
        "end-bearer" => sessions.end_bearer(),
        "end-all" => sessions.end_all(&account),
        "remove" => drop(store.remove::<T>(account.key())),
        // As a module built with 0.3.0 does.
        "delete" => _ = store.delete(&[T::TABLE.as_bytes(), &[0], &encode(&account.key())].concat()),
        _ => unreachable!(),
    }
    ().into_response()
}

fn router() -> Router {
    fn of<T: Account>() -> Router {
        let me = async |Session(account): Session<T>| Json(account);
        Router::new().route("/me", get(me)).route("/{action}/{name}", post(act::<T>))
    }
    Router::new().nest("/simple", of::<Simple>()).nest("/compound", of::<Compound>())
}

crate::serve!(router, headers = ["cookie", "authorization"]);

/// A header that proves a session.
type Credential = (&'static str, String);

fn send(host: &mut TestHost<Service>, method: Method, path: &str, credentials: &[&Credential]) -> Reply {
    let request = Request::new(method, path);
    host.send(credentials.iter().fold(request, |request, (name, value)| request.with_header(name, value.clone())))
}

fn credential(reply: &Reply) -> Credential {
    let header = |name: &str| reply.headers.iter().find(|header| header.name == name).map(|header| &*header.value);
    if let Some(cookie) = header("set-cookie") {
        return ("cookie", str::from_utf8(cookie).unwrap().split(';').next().unwrap().to_owned());
    }
    assert_eq!(header("cache-control"), Some(&b"no-store"[..]));
    let body: Value = serde_json::from_slice(&reply.body).unwrap();
    ("authorization", format!("{} {}", body["token_type"].as_str().unwrap(), body["access_token"].as_str().unwrap()))
}

fn user(host: &mut TestHost<Service>, table: &str, credentials: &[&Credential]) -> Option<String> {
    let reply = send(host, Method::Get, &format!("/{table}/me"), credentials);
    assert!([200, 401].contains(&reply.status), "{reply:?}");
    (reply.status == 200).then(|| serde_json::from_slice(&reply.body).unwrap())
}

/// The model of a session.
struct Issued {
    credential: Credential,
    name: &'static str,
    /// 0: it has ended.
    minutes_left: u64,
}

const ACTIONS: [&str; 12] = [
    "save",
    "save",
    "cookie",
    "bearer",
    "begin-and-save",
    "end",
    "end-bearer",
    "end-all",
    "remove",
    "delete",
    "wait",
    "idle",
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_session_opens_only_the_account_that_it_was_begun_for(
        table in prop::sample::select(&["simple", "compound"][..]),
        steps in prop::collection::vec(
            (prop::sample::select(&ACTIONS[..]), prop::sample::select(&["a", "ab"][..]), 0..6_usize),
            40,
        ),
    ) {
        let mut host = TestHost::<Service>::default();
        let (mut accounts, mut issued) = (std::collections::BTreeSet::new(), Vec::<Issued>::new());
        for (action, name, age) in steps {
            let is_possible = match action {
                "cookie" | "bearer" => accounts.contains(name),
                "delete" => table == "simple",
                _ => true,
            };
            if !is_possible {
                continue;
            }
            if let "wait" | "idle" = action {
                let minutes = if action == "wait" { LIVES_MINUTES - 1 } else { LIVES_MINUTES };
                host.advance(Duration::from_secs(60 * minutes));
                issued.iter_mut().for_each(|one| one.minutes_left = one.minutes_left.saturating_sub(minutes));
            } else {
                let sent = issued.len().checked_sub(age + 1);
                let credentials = Vec::from_iter(sent.map(|at| &issued[at].credential));
                let reply = send(&mut host, Method::Post, &format!("/{table}/{action}/{name}"), &credentials);
                assert_eq!(reply.status, 200);
                for (at, one) in issued.iter_mut().enumerate() {
                    let has_ended = match action {
                        "cookie" | "begin-and-save" => sent == Some(at) && one.credential.0 == "cookie",
                        "bearer" | "end-bearer" => sent == Some(at) && one.credential.0 == "authorization",
                        "end" => sent == Some(at),
                        "end-all" | "remove" | "delete" => one.name == name,
                        _ => false,
                    };
                    one.minutes_left *= u64::from(!has_ended);
                }
                match action {
                    "save" | "begin-and-save" => _ = accounts.insert(name),
                    "remove" | "delete" => _ = accounts.remove(name),
                    _ => {}
                }
                if let "cookie" | "bearer" | "begin-and-save" = action {
                    issued.push(Issued { credential: credential(&reply), name, minutes_left: LIVES_MINUTES });
                }
            }
            for one in &mut issued {
                let expected = (one.minutes_left > 0).then_some(one.name);
                assert_eq!(user(&mut host, table, &[&one.credential]).as_deref(), expected, "after {action} {name}");
                one.minutes_left = expected.map_or(0, |_| LIVES_MINUTES);
            }
        }
    }
}

#[test]
fn altered_bearer_token_is_rejected() {
    let mut host = TestHost::<Service>::default();
    let [ann, bob] = [("ann", "bearer"), ("bob", "cookie")].map(|(name, kind)| {
        send(&mut host, Method::Post, &format!("/simple/save/{name}"), &[]);
        credential(&send(&mut host, Method::Post, &format!("/simple/{kind}/{name}"), &[]))
    });
    let digits = ann.1.strip_prefix("Bearer rlsess_").unwrap();
    let header = |value: String| ("authorization", value);
    for (credential, expected) in [
        (header(format!("bearer  rlsess_{digits}")), Some("ann")),
        ((SESSION, digits[..32].into()), Some("ann")),
        (header(format!("Basic rlsess_{digits}")), None),
        (header(format!("Bearer {digits}")), None),
        (header(format!("Bearer rlsess_{}", digits.to_uppercase())), None),
        (header(format!("Bearer rlsess_{}{}", &digits[..32], "0".repeat(32))), None),
        (header(format!("Bearer rlsess_{}", &bob.1[bob.1.len() - 64..])), None),
        (("cookie", format!("__Host-session={digits}")), None),
        (("cookie", format!("bearer={digits}")), None),
    ] {
        assert_eq!(user(&mut host, "simple", &[&credential]).as_deref(), expected, "{credential:?}");
    }
    assert_eq!(user(&mut host, "simple", &[&bob, &ann]).as_deref(), Some("ann"));
    send(&mut host, Method::Post, "/simple/end/-", &[&bob, &ann]);
    assert_eq!(user(&mut host, "simple", &[&bob, &ann]), None);
}

/// So the model also covers sessions that 0.3.0 began, and a module built with 0.3.0 reads the new ones.
#[test]
fn cookie_session_is_stored_as_in_0_3_0() {
    let mut host = TestHost::<Service>::default();
    send(&mut host, Method::Post, "/simple/save/ann", &[]);
    send(&mut host, Method::Post, "/simple/cookie/ann", &[]);
    let session = StoredSession { id: 1, ..host.store().list::<StoredSession>().first().unwrap() };
    let expected = json!({ "id": 1, "customer": "simple \"ann\"", "lives_ms": 3_840_000, "ends_ms": 3_840_000 });
    assert_eq!(serde_json::to_value(&session).unwrap(), expected);
    assert_eq!(session.indexes(), [Index::new("customer", "simple \"ann\"")]);
}
