//! Tests the SDK on the interpreter, which runs the cluster's SQLite.

#[cfg(feature = "auth")]
mod accounts;
mod migrations;

use serde::{Deserialize, Serialize};

use crate::guest::TestHost;
use crate::web::prelude::*;

/// Writes to the database, the store and the schedule, once in a savepoint that fails and once outside.
async fn write(
    sql: Sql,
    mut store: Store,
    mut schedule: Schedule,
    Path(status): Path<u16>,
) -> Result<StatusCode, Problem> {
    let mut write = |store: &mut Store, name: &str| {
        store.set(name.as_bytes(), b"");
        schedule.at(1, Request::new(Method::Post, &format!("/later?{name}")));
        sql.execute("insert into t values (?)", [name]).map(drop)
    };
    write(&mut store, "outer")?;
    assert!(
        store
            .savepoint(|store| write(store, "inner").and_then(|()| write(store, "outer")))
            .unwrap_err()
            .is_constraint()
    );
    assert_ne!(status, 500);
    Ok(StatusCode::from_u16(status).unwrap())
}

fn router() -> Router {
    let later = async |sql: Sql| sql.execute("insert into t values ('later')", ()).map(drop);
    Router::new().route("/{status}", post(write)).route("/later", post(later).get(later))
}

crate::serve!(router);

#[test]
fn a_request_is_one_transaction_with_the_store_and_the_schedule() {
    let mut host = TestHost::<Service>::default();
    Sql::new(host.store()).execute("create table t (name unique)", ()).unwrap();
    for (line, status, expected) in [
        ("POST /400", 400, &[][..]),
        ("POST /500", 500, &[]),
        ("GET /later", 500, &[]),
        ("POST /200", 200, &["later", "outer"]),
    ] {
        assert_eq!(host.call(line, ()).status(), status);
        host.advance(std::time::Duration::from_secs(1));
        assert_eq!(
            Sql::new(host.store()).query::<String>("select name from t order by 1", ()).unwrap(),
            expected,
            "{line}"
        );
        assert_eq!([b"outer", b"inner"].map(|key| host.store().get(key).is_some()), [status == 200, false], "{line}");
    }
}

#[test]
fn values_survive_the_round_trip_or_get_an_error() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Size {
        Small,
        Exact(u8),
    }
    let sql = Sql::new(&Store::new());
    let values = (i64::MIN, i64::MAX as u64, f64::MIN_POSITIVE, "a\0'é".to_owned(), vec![0_u8, 255], true, None::<u8>);
    assert_eq!(sql.query_one("select ?, ?, ?, ?, ?, ?, ?", values.clone()), Ok(values));
    let nested = sql.query_one("select 'Small', ?, ?", (Json(Size::Exact(3)), Json([Size::Small])));
    assert_eq!(nested, Ok((Size::Small, Size::Exact(3), vec![Size::Small])));
    for (result, reason) in [
        (sql.query_one::<u8>("select ?", [u64::MAX]), "too large for SQLite"),
        (sql.query_one("select 256 as n", ()), "column n: invalid value"),
        (sql.query_one("select null as n", ()), "column n: invalid type"),
        (sql.query_one("select 1, 2", ()), "2 columns instead of one"),
        (sql.query_one("select 1 where false", ()), "not found"),
    ] {
        assert!(result.as_ref().is_err_and(|error| error.message.contains(reason)), "{result:?}");
    }
}
