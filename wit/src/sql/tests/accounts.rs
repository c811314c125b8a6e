//! A session opens the row that it began for, and never a later one with the same ID.

use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use crate::guest::TestHost;
use crate::web::prelude::*;

#[derive(Serialize, Deserialize)]
struct User {
    id: u8,
    token: String,
}

impl SqlAccount for User {
    const KIND: &'static str = "users";
    const SELECT: &'static str = "select * from users where id = ?";
    type Id = u8;

    fn id(&self) -> u8 {
        self.id
    }

    fn stamp(&self) -> &str {
        &self.token
    }
}

async fn log_in(sql: Sql, mut sessions: Sessions, Path(id): Path<u8>) -> Result<String, Problem> {
    sql.execute("insert or ignore into users (id) values (?)", [id])?;
    Ok(sessions.begin_bearer(&sql.query_one::<User>(User::SELECT, [id])?, DAY).as_str().into())
}

fn router() -> Router {
    Router::new()
        .route("/in/{id}", post(log_in))
        .route("/sql", post(async |sql: Sql, statement: String| sql.execute(&statement, ()).map(drop)))
        .route("/me", get(async |Session(user): Session<User>| user.id.to_string()))
}

crate::serve!(router, headers = ["authorization"]);

/// Each statement, and whether it ends the account.
const CHANGES: [(&str, bool); 4] = [
    ("delete from users where id = ID", true),
    ("replace into users (id) values (ID)", true),
    ("update users set visits = 1 where id = ID", false),
    ("begin; delete from users where id = ID; rollback", false),
];

proptest! {
    #![proptest_config(ProptestConfig::with_cases(8))]

    #[test]
    fn a_session_is_valid_exactly_while_its_row_exists(steps in prop::collection::vec((1..3_u8, 0..6_usize), 20)) {
        let mut host = TestHost::<Service>::default();
        let table = "create table users (id integer primary key, visits, token default (hex(randomblob(16))))";
        Sql::new(host.store()).execute(table, ()).unwrap();
        let mut sessions: Vec<(String, Option<u8>)> = Vec::new();
        for (id, step) in steps {
            if let Some((statement, ends)) = CHANGES.get(step) {
                let request = Request::new(Method::Post, "/sql").with_body(statement.replace("ID", &id.to_string()));
                prop_assert_eq!(host.send(request).status, 200);
                sessions.iter_mut().for_each(|(_, user)| _ = user.take_if(|user| *ends && *user == id));
            } else {
                sessions.push((host.call(&format!("POST /in/{id}"), ()).text().to_string(), Some(id)));
            }
            for (token, user) in &sessions {
                let response = host.send(Request::new(Method::Get, "/me").with_header("authorization", format!("Bearer {token}")));
                prop_assert_eq!((response.status != 401).then_some(response.body), user.map(|id| id.to_string().into()));
            }
        }
    }
}
