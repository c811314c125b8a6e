//! Double-entry bookkeeping: each transfer debits one account and credits another, so the total never changes.

use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

/// Money enters and leaves the ledger through this account. It is the only one whose balance may be negative.
const WORLD: &str = "world";

#[derive(Serialize, Deserialize)]
struct Account {
    name: String,
    /// The balance in cents.
    balance: i64,
}

impl Record for Account {
    const TABLE: &'static str = "accounts";
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }
}

/// An immutable record of a completed transfer.
#[derive(Serialize, Deserialize)]
struct Transfer {
    id: u64,
    time_ms: u64,
    #[serde(flatten)]
    order: Order,
}

#[derive(Serialize, Deserialize)]
struct Order {
    from: String,
    to: String,
    /// The amount in cents.
    amount: u32,
}

impl Record for Transfer {
    const TABLE: &'static str = "transfers";
    type Key = u64;

    fn key(&self) -> u64 {
        self.id
    }

    fn indexes(&self) -> Vec<Index> {
        vec![Index::new("account", &self.order.from), Index::new("account", &self.order.to)]
    }
}

async fn transfer(
    mut store: Store,
    ctx: Context,
    Json(order): Json<Order>,
) -> Result<(StatusCode, Json<Transfer>), Problem> {
    if order.amount == 0 || order.from == order.to {
        return Err(Problem::bad_request("a transfer needs a positive amount and two different accounts"));
    }
    for (name, change) in [(&order.from, -i64::from(order.amount)), (&order.to, i64::from(order.amount))] {
        let mut account = store.load(name.clone()).unwrap_or_else(|| Account { name: name.clone(), balance: 0 });
        account.balance += change;
        if account.balance < 0 && account.name != WORLD {
            return Err(Problem::conflict(format!("{name} has insufficient funds")));
        }
        store.save(&account)?;
    }
    let transfer = Transfer { id: ctx.command_number, time_ms: ctx.time_ms, order };
    store.save(&transfer)?;
    Ok((StatusCode::CREATED, Json(transfer)))
}

async fn accounts(store: Store, Query(paging): Query<Paging>) -> Result<Json<Page<Account>>, Problem> {
    store.list().page(&paging).map(Json)
}

async fn account(store: Store, Path(name): Path<String>) -> Result<Json<Account>, Problem> {
    store.require(name).map(Json)
}

async fn statement(
    store: Store,
    Path(name): Path<String>,
    Query(paging): Query<Paging>,
) -> Result<Json<Page<Transfer>>, Problem> {
    store.find("account", name).page(&paging).map(Json)
}

fn router() -> Router {
    Router::new()
        .route("/transfers", post(transfer))
        .route("/accounts", get(accounts))
        .route("/accounts/{name}", get(account))
        .route("/accounts/{name}/transfers", get(statement))
}

raftlet_machine::serve!(router);

#[cfg(test)]
mod tests {
    use raftlet_machine::guest::TestHost;
    use serde_json::json;

    use super::*;

    #[test]
    fn overdraft_is_rejected() {
        let mut host = TestHost::<Service>::default();
        let mut transfer = |from: &str, to: &str, amount: i32| {
            host.call("POST /transfers", json!({ "from": from, "to": to, "amount": amount })).status()
        };
        assert_eq!(transfer("world", "ann", 100), 201);
        assert_eq!(transfer("ann", "bob", 60), 201);
        assert_eq!(transfer("ann", "bob", 60), 409);
        assert_eq!(transfer("ann", "ann", 1), 400);
        assert_eq!(transfer("ann", "bob", -1), 422);
        let mut balance = |name: &str| host.call(&format!("GET /accounts/{name}"), ()).json()["balance"].clone();
        assert_eq!([balance("world"), balance("ann"), balance("bob")], [-100, 40, 60]);
        let statement = host.call("GET /accounts/ann/transfers", ()).json();
        assert_eq!(statement["items"].as_array().unwrap().len(), 2);
    }
    #[test]
    fn the_total_never_changes() {
        let transfer = r#"POST /transfers {"from": "{world|ann|bob}", "to": "{world|ann|bob}", "amount": {1-100}}"#;
        TestHost::<Service>::default().simulate(&[transfer], |host| {
            let accounts = host.store().list::<Account>().all();
            assert_eq!(accounts.iter().map(|account| account.balance).sum::<i64>(), 0);
            assert!(accounts.iter().all(|account| account.balance >= 0 || account.name == WORLD));
        });
    }
}
