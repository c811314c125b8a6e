//! Questions to records, against a list that is sorted and filtered by hand.
#![cfg(feature = "axum")]

mod allocations;

use allocations::ALLOCATIONS;
use proptest::prelude::*;
use raftlet_machine::guest::TestHost;
use raftlet_machine::web::prelude::*;
use raftlet_machine::web::{List, Taken};
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
struct Order {
    id: u16,
    name: String,
    balance: i64,
}

impl Order {
    /// What an index is sorted by, and then the key.
    fn by_name(&self) -> (String, u16) {
        (self.name.clone(), self.id)
    }

    fn by_balance(&self) -> (i64, u16) {
        (self.balance, self.id)
    }
}

impl Record for Order {
    const TABLE: &'static str = "orders";
    type Key = u16;

    fn key(&self) -> u16 {
        self.id
    }

    fn indexes(&self) -> Vec<Index> {
        let side = if self.balance < 0 { "debt" } else { "credit" };
        vec![
            Index::new("name", &self.name),
            Index::new("balance", self.balance),
            Index::new("side", (side, self.balance)),
            Index::unique("id", self.id),
        ]
    }
}

async fn save(mut store: Store, Json(orders): Json<Vec<Order>>) -> Result<(), Taken> {
    orders.iter().try_for_each(|order| store.save(order))
}

async fn newest(store: Store, paging: Query<Paging>) -> Result<Json<Page<Order>>, Problem> {
    Ok(Json(store.list::<Order>().reversed().page(&paging)?))
}

fn router() -> Router {
    Router::new()
        .route("/orders", get(newest).post(async |store, orders| save(store, orders).await.map_err(Problem::from)))
}

raftlet_machine::serve!(router);

fn host(orders: &[Order]) -> TestHost<Service> {
    let mut host = TestHost::default();
    assert_eq!(host.call("POST /orders", orders).status(), 200);
    host
}

fn order(id: u16, name: &str, balance: i64) -> Order {
    Order { id, name: name.into(), balance }
}

fn ids(orders: &[Order]) -> Vec<u16> {
    orders.iter().map(|order| order.id).collect()
}

/// All pages one after the other.
fn pages(list: &List<'_, Order>, limit: u32) -> Vec<Order> {
    let (mut all, mut paging) = (Vec::new(), Paging { limit: Some(limit), after: None });
    loop {
        let page = list.page(&paging).unwrap();
        assert!(page.next.is_none() || page.items.len() == limit as usize);
        all.extend(page.items);
        paging.after = page.next;
        if paging.after.is_none() {
            return all;
        }
    }
}

/// Whatever way a list is read, it has these records.
fn check(list: List<'_, Order>, mut expected: Vec<Order>, is_reversed: bool, limit: u32) {
    let list = if is_reversed { list.reversed() } else { list };
    if is_reversed {
        expected.reverse();
    }
    assert_eq!(pages(&list, limit), expected);
    assert_eq!((list.count(), list.first()), (expected.len() as u64, expected.first().cloned()));
    assert_eq!(list.all(), expected);
}

fn sorted<K: Ord>(orders: &[Order], by: fn(&Order) -> K, is_wanted: impl Fn(&Order) -> bool) -> Vec<Order> {
    let mut found: Vec<Order> = orders.iter().filter(|order| is_wanted(order)).cloned().collect();
    found.sort_by_key(by);
    found
}

fn some_orders() -> impl Strategy<Value = Vec<Order>> {
    // Zeros and ones are what the encoding of a text escapes.
    let one = ("[\0\u{1}abä\u{10ffff}]{0,3}", prop_oneof![-3..3_i64, any::<i64>()]);
    let order = |(id, (name, balance)): (usize, (String, i64))| Order { id: id as u16 * 100, name, balance };
    prop::collection::vec(one, 0..20).prop_map(move |orders| orders.into_iter().enumerate().map(order).collect())
}

proptest! {
    #[test]
    fn queries_match_sorted_list(
        orders in some_orders(),
        (low, high) in (-4..4_i64, -4..4_i64),
        (name, other) in ("[\0\u{1}abä]{0,2}", "[\0\u{1}abä]{0,2}"),
        is_reversed: bool,
        limit in 1..5_u32,
    ) {
        let host = host(&orders);
        let list = || host.store().list::<Order>();
        let check = |list, expected| check(list, expected, is_reversed, limit);
        check(list(), orders.clone());
        check(list().range(200_u16..=700), sorted(&orders, |order| order.id, |order| (200..=700).contains(&order.id)));
        check(list().by("balance").range(low..high), sorted(&orders, Order::by_balance, |order| (low..high).contains(&order.balance)));
        check(list().by("balance").range(..=high), sorted(&orders, Order::by_balance, |order| order.balance <= high));
        check(list().by("name").range(&*name..), sorted(&orders, Order::by_name, |order| order.name >= name));
        check(list().by("name").range(&*name..&*other), sorted(&orders, Order::by_name, |order| name <= order.name && order.name < other));
        check(list().by("name").starting_with(&name), sorted(&orders, Order::by_name, |order| order.name.starts_with(&name)));
        check(list().by("side").under("debt").range(low..), sorted(&orders, Order::by_balance, |order| (low..0).contains(&order.balance)));
        check(host.store().find("name", &name), sorted(&orders, Order::by_name, |order| order.name == name));
    }
}

#[test]
fn conditions_narrow_a_list_together() {
    let host = host(&[order(1, "ann", 5), order(2, "anna", -5), order(3, "bob", 0), order(4, "anton", 7)]);
    let list = || host.store().list::<Order>();
    assert_eq!(ids(&list().by("name").starting_with("an").range("anna"..).all()), [2, 4]);
    assert_eq!(ids(&list().by("name").range("anna"..).starting_with("ann").all()), [2]);
    assert_eq!(ids(&list().by("side").range(("credit", 5_i64)..).all()), [1, 4, 2]);
    assert_eq!(ids(&list().by("side").range(..="credit").all()), [3, 1, 4]);
    assert_eq!(list().by("name").range("b".."a").count(), 0);
    assert_eq!(list().by("name").range("b".."a").all(), []);
}

#[test]
fn page_resumes_after_cursor() {
    let mut host = host(&[order(1, "a", 0), order(2, "b", 0), order(3, "c", 0), order(4, "d", 0)]);
    let page = host.call("GET /orders?limit=2", ()).json();
    assert_eq!((&page["items"][1]["id"], &page["next"]), (&json!(3), &json!("0003")));
    assert_eq!(host.call("GET /orders?limit=2&after=0003", ()).json()["items"][0]["id"], 2);
    // Nobody has such a key, or has it any more.
    assert_eq!(host.call("GET /orders?after=00027f", ()).json()["items"][0]["id"], 2);
    for invalid in ["x", "000", "0003%20", "%C3%A4"] {
        let response = host.call(&format!("GET /orders?after={invalid}"), ());
        assert_eq!(
            (response.status(), &response.json()["detail"]),
            (400, &json!("after must be the cursor (next) of a previous page"))
        );
    }
}

#[test]
#[should_panic(expected = "must follow directly after list()")]
fn index_must_be_selected_before_range() {
    let host = host(&[]);
    let _ = host.store().list::<Order>().range(1_u16..).by("name");
}

#[test]
#[should_panic(expected = "a feed can't be reversed")]
fn feed_cannot_be_reversed() {
    let _ = host(&[]).store().list::<Order>().reversed().feed(&Paging::default());
}

#[test]
fn query_cost_is_independent_of_table_size() {
    let cost = |count: u16| {
        let orders: Vec<Order> = (0..count).map(|id| order(id, &format!("name {id:05}"), id.into())).collect();
        let host = host(&orders);
        let list = || host.store().list::<Order>();
        let before = ALLOCATIONS.get();
        assert_eq!(list().by("balance").reversed().count(), u64::from(count));
        assert_eq!(list().by("balance").range(3_i64..).first().unwrap().id, 3);
        assert_eq!(
            list().by("name").starting_with("name 0000").reversed().page(&Paging::default()).unwrap().items.len(),
            10
        );
        ALLOCATIONS.get() - before
    };
    assert_eq!(cost(10), cost(10_000));
}
