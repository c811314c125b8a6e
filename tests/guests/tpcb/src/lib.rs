//! The statements of pgbench's scripts `tpcb-like` and `select-only`. The benchmark creates the tables with `raftlet sql`.

use raftlet_machine::web::prelude::*;

async fn transact(
    sql: Sql,
    Path((account, teller, branch, delta)): Path<(u32, u32, u32, i32)>,
) -> Result<String, Problem> {
    sql.execute("UPDATE accounts SET abalance = abalance + ? WHERE aid = ?", (delta, account))?;
    let balance: i64 = sql.query_one("SELECT abalance FROM accounts WHERE aid = ?", [account])?;
    sql.execute("UPDATE tellers SET tbalance = tbalance + ? WHERE tid = ?", (delta, teller))?;
    sql.execute("UPDATE branches SET bbalance = bbalance + ? WHERE bid = ?", (delta, branch))?;
    sql.execute(
        "INSERT INTO history (tid, bid, aid, delta, mtime) VALUES (?, ?, ?, ?, current_timestamp)",
        (teller, branch, account, delta),
    )?;
    Ok(balance.to_string())
}

async fn balance(sql: Sql, Path(account): Path<u32>) -> Result<String, Problem> {
    Ok(sql.query_one::<i64>("SELECT abalance FROM accounts WHERE aid = ?", [account])?.to_string())
}

fn router() -> Router {
    Router::new().route("/{account}", get(balance)).route("/{account}/{teller}/{branch}/{delta}", post(transact))
}

raftlet_machine::serve!(router);
