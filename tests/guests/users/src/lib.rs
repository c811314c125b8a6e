//! A service for the tests of index maintenance and of `raftlet data`. To get its other versions without building them,
//! a test replaces the last byte of `VERSION` in the module's file.

use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

/// 1 adds a unique index, 2 drops it and changes another, and 3 has an index that fails for the name "long".
static VERSION: [u8; 17] = *b"index-definition0";

#[derive(Serialize, Deserialize)]
struct User {
    id: u64,
    email: String,
    name: String,
}

impl Record for User {
    const TABLE: &'static str = "users";
    type Key = u64;

    fn key(&self) -> u64 {
        self.id
    }

    fn indexes(&self) -> Vec<Index> {
        let version = std::hint::black_box(&VERSION)[16];
        let email = if version == b'2' { self.email.to_lowercase() } else { self.email.clone() };
        let name = match version {
            b'1' => Some(Index::unique("name", &self.name)),
            b'3' => Some(Index::new("name", self.name.repeat(if self.name == "long" { 2_000 } else { 1 }))),
            _ => None,
        };
        [Index::unique("email", email), Index::new("parity", self.id % 2)].into_iter().chain(name).collect()
    }
}

/// Is only read, so its records come from `raftlet data import`.
#[derive(Serialize, Deserialize)]
struct Price {
    shop: String,
    article: i128,
    euros: f64,
}

impl Record for Price {
    const TABLE: &'static str = "prices";
    type Key = (String, i128);

    fn key(&self) -> (String, i128) {
        (self.shop.clone(), self.article)
    }
}

async fn save(mut store: Store, Json(users): Json<Vec<User>>) -> Result<(), Problem> {
    users.iter().try_for_each(|user| Ok(store.try_save(user)?))
}

/// The size of an index, and the ids at an offset.
async fn list(store: Store, Path((index, offset)): Path<(String, u64)>) -> Json<(u64, Vec<u64>)> {
    let list = store.list::<User>().by(index.leak());
    Json((list.count(), list.skip(offset).keys().take(3).collect()))
}

/// A write that needs the index `name`.
async fn tally(mut store: Store) -> String {
    let earlier = store.get(b"tallies").unwrap_or_default();
    store.set(b"tallies", &[&earlier[..], b"x"].concat());
    format!("{} {}", earlier.len() + 1, store.list::<User>().by("name").count())
}

async fn tally_later(ctx: Context, mut schedule: Schedule, Path(ms): Path<u64>) -> String {
    schedule.at(ctx.time_ms + ms, Request::new(Method::Post, "/tally").with_body([0xff, 0]));
    ctx.command_number.to_string()
}

fn router() -> Router {
    Router::new()
        .route("/users", post(save))
        .route("/users/{id}", delete(async |mut store: Store, Path(id): Path<u64>| _ = store.remove::<User>(id)))
        .route("/by/{index}/{offset}", get(list))
        .route("/tally", post(tally).get(async |store: Store| store.get(b"tallies").unwrap_or_default()))
        .route("/tally/{ms}", post(tally_later))
        .route("/prices", get(async |store: Store| Json(store.list::<Price>().all())))
}

raftlet_machine::serve!(router);
