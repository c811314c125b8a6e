//! A lending library.

use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

#[derive(Deserialize)]
struct NewBook {
    title: String,
    author: String,
}

#[derive(Serialize, Deserialize)]
struct Book {
    id: i64,
    title: String,
    author: String,
    /// The day on which a lent book must be back.
    due: Option<String>,
}

async fn add(sql: Sql, Json(book): Json<NewBook>) -> Result<(StatusCode, Json<Book>), Problem> {
    let insert = "insert into books (title, author) values (?, ?) returning *";
    Ok((StatusCode::CREATED, Json(sql.query_one(insert, (book.title, book.author))?)))
}

#[derive(Deserialize)]
struct Position {
    /// The ID of the last book of the previous page.
    after: Option<i64>,
    limit: Option<u8>,
}

async fn list(sql: Sql, Query(page): Query<Position>) -> Result<Json<Vec<Book>>, Problem> {
    let select = "select id, title, author, due from books left join loans on book = id
                  where id > ? order by id limit ?";
    Ok(Json(sql.query(select, (page.after.unwrap_or(0), page.limit.unwrap_or(20)))?))
}

async fn lend(sql: Sql, Path(book): Path<i64>, reader: String) -> Result<StatusCode, Problem> {
    sql.execute("insert into loans (book, reader) values (?, ?)", (book, reader))?;
    Ok(StatusCode::CREATED)
}

async fn take_back(sql: Sql, Path(book): Path<i64>) -> Result<String, Problem> {
    Ok(sql.query_one("delete from loans where book = ? returning reader", [book])?)
}

#[derive(Deserialize)]
struct Search {
    q: String,
}

async fn search(sql: Sql, Query(Search { q }): Query<Search>) -> Result<Json<Vec<Book>>, Problem> {
    // Quoted, so that FTS5 reads no operators in it. The star makes the last word a prefix.
    let phrase = format!("\"{}\"*", q.replace(['"', '\0'], " "));
    let select = "select search.rowid as id, title, author, due from search(?) left join loans on book = search.rowid
                  order by rank limit 20";
    Ok(Json(sql.query(select, [phrase])?))
}

fn router() -> Router {
    Router::new()
        .route("/books", get(list).post(add))
        .route("/books/{book}/loan", put(lend).delete(take_back))
        .route("/search", get(search))
}

raftlet_machine::serve!(router, migrations = "$CARGO_MANIFEST_DIR/migrations");

#[cfg(test)]
mod tests {
    use raftlet_machine::guest::TestHost;
    use serde_json::json;

    use super::*;

    fn library() -> TestHost<Service> {
        let mut host = TestHost::default();
        for (title, author) in [("Emma", "Jane Austen"), ("Dracula", "Bram Stoker"), ("Persuasion", "Jane Austen")] {
            assert_eq!(host.call("POST /books", json!({ "title": title, "author": author })).status(), 201);
        }
        host
    }

    #[test]
    fn a_book_is_lent_to_one_reader_at_a_time() {
        let mut host = library();
        let mut lend =
            |book: u32| host.send(Request::new(Method::Put, &format!("/books/{book}/loan")).with_body("ann")).status;
        assert_eq!([lend(2), lend(2), lend(9)], [201, 409, 409]);
        assert_eq!(host.call("GET /books?after=1&limit=1", ()).json()[0]["due"], "1970-01-15");
        assert_eq!(host.call("DELETE /books/2/loan", ()).text(), "ann");
        assert_eq!(host.call("DELETE /books/2/loan", ()).status(), 404);
    }

    #[test]
    fn search_takes_any_text() {
        let mut host = library();
        for (text, count) in [("aust", 2), ("DRACULA", 1), ("jane%22%20OR", 0), ("(%00", 0), ("", 0)] {
            assert_eq!(
                host.call(&format!("GET /search?q={text}"), ()).json().as_array().map(Vec::len),
                Some(count),
                "{text}"
            );
        }
    }
}
