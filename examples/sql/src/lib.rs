//! A database without code of your own: rqlite's data API (<https://rqlite.io/docs/api/api/>) on the module's SQLite.

mod declared;
mod results;
mod statements;

use std::collections::BTreeMap;

use raftlet_machine::axum::body::Bytes;
use raftlet_machine::axum::http::HeaderMap;
use raftlet_machine::axum::http::header::CONTENT_TYPE;
use raftlet_machine::axum::response::{IntoResponse, Response};
use raftlet_machine::sql::Rows;
use raftlet_machine::web::prelude::*;
use serde_json::json;

use self::results::Style;
use self::statements::Statement;

/// The query string. rqlite's options are flags, whatever their value is.
type Options = Query<BTreeMap<String, String>>;

/// In a transaction, the first error ends the request and undoes it. Otherwise each statement stands alone.
fn run(sql: &Sql, statements: Vec<Statement>, is_transaction: bool) -> Vec<Result<Rows, SqlError>> {
    let execute = |Statement { text, parameters }| sql.execute(&text, parameters);
    if !is_transaction {
        let alone = |statement| match (execute(statement), sql.commit()) {
            (Ok(_), Err(error)) => Err(error),
            (result, _) => result,
        };
        return statements.into_iter().map(alone).collect();
    }
    let mut results = Vec::new();
    let all = sql.savepoint(|| {
        statements.into_iter().try_for_each(|statement| execute(statement).map(|rows| results.push(Ok(rows))))
    });
    let committed = sql.commit();
    results.extend(all.and(committed).err().map(Err));
    results
}

fn respond(sql: &Sql, statements: Vec<Statement>, Query(options): Options, style: Style) -> Response {
    let has = |flag: &str| options.contains_key(flag);
    let style = Style { is_associative: has("associative"), has_blob_arrays: has("blob_array"), ..style };
    let results = run(sql, statements, has("transaction"));
    let body = json!({ "results": Vec::from_iter(results.into_iter().map(|result| style.format(result))) });
    ([(CONTENT_TYPE, "application/json")], if has("pretty") { format!("{body:#}") } else { body.to_string() })
        .into_response()
}

async fn execute(sql: Sql, options: Options, headers: HeaderMap, body: Bytes) -> Result<Response, Problem> {
    Ok(respond(&sql, statements::parse(&headers, &body)?, options, Style { hides_reads: true, ..Style::default() }))
}

async fn request(sql: Sql, options: Options, headers: HeaderMap, body: Bytes) -> Result<Response, Problem> {
    Ok(respond(&sql, statements::parse(&headers, &body)?, options, Style::default()))
}

async fn query(sql: Sql, options: Options) -> Result<Response, Problem> {
    let text = options.get("q").filter(|text| !text.is_empty()).cloned();
    let text = text.ok_or_else(|| Problem::bad_request("the parameter q is missing"))?;
    Ok(respond(&sql, vec![Statement { text, parameters: Vec::new() }], options, Style::default()))
}

fn router() -> Router {
    Router::new()
        .route("/db/execute", post(execute))
        .query("/db/query", get(query).post(request))
        .route("/db/request", post(request))
}

// A statement here may be a whole migration.
raftlet_machine::serve!(router, limits = { fuel_per_command: 1_000_000_000 });
