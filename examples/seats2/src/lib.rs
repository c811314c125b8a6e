//! The second version of `examples/seats`: events have a price, and a sold seat records what was paid.

use raftlet_machine::web::prelude::*;
use serde::{Deserialize, Serialize};

const HOLD_MS: u64 = 120_000;

#[derive(Serialize, Deserialize)]
struct Event {
    name: String,
    seats: u32,
    /// The price in cents. Events of the first version were free.
    #[serde(default)]
    price: u32,
}

impl Record for Event {
    const TABLE: &'static str = "events";
    type Key = String;

    fn key(&self) -> String {
        self.name.clone()
    }
}

async fn create(mut store: Store, Json(event): Json<Event>) -> Result<(StatusCode, Json<Event>), Problem> {
    if store.load::<Event>(event.key()).is_some() {
        return Err(Problem::conflict("an event with this name already exists"));
    }
    store.save(&event)?;
    Ok((StatusCode::CREATED, Json(event)))
}

/// A seat that a customer holds or has bought. Free seats have no record.
#[derive(Serialize, Deserialize)]
#[serde(from = "Stored")]
struct Seat {
    event: String,
    number: u32,
    customer: String,
    state: State,
}

#[derive(Serialize, Deserialize, PartialEq, Clone, Copy)]
#[serde(rename_all = "lowercase")]
enum State {
    Held { until_ms: u64 },
    Sold { price: u32 },
}

/// A stored seat in either schema.
#[derive(Deserialize)]
#[serde(untagged)]
enum Stored {
    V2 { event: String, number: u32, customer: String, state: State },
    V1 { event: String, number: u32, customer: String, held_until_ms: Option<u64> },
}

impl From<Stored> for Seat {
    fn from(stored: Stored) -> Self {
        match stored {
            Stored::V2 { event, number, customer, state } => Seat { event, number, customer, state },
            Stored::V1 { event, number, customer, held_until_ms } => {
                let state = held_until_ms.map_or(State::Sold { price: 0 }, |until_ms| State::Held { until_ms });
                Seat { event, number, customer, state }
            }
        }
    }
}

/// Rewrites the seats in schema 2, 1,000 per step. Requests run between the steps, so they can find seats in either schema.
fn migrate_up(_: u32, cursor: &[u8], store: &mut Store) -> Result<Option<Vec<u8>>, String> {
    store.convert(cursor, |seat: Seat| seat)
}

impl Record for Seat {
    const TABLE: &'static str = "seats";
    type Key = (String, u32);

    fn key(&self) -> (String, u32) {
        (self.event.clone(), self.number)
    }

    fn indexes(&self) -> Vec<Index> {
        vec![Index::new("customer", &self.customer)]
    }
}

impl Seat {
    fn is_taken(&self, ctx: &Context) -> bool {
        !matches!(self.state, State::Held { until_ms } if until_ms <= ctx.time_ms)
    }
}

/// The query string, for example `?customer=ann`.
#[derive(Deserialize)]
struct Buyer {
    customer: String,
}

/// The event's name and the seat's number.
type SeatPath = Path<(String, u32)>;

async fn hold(mut store: Store, ctx: Context, path: SeatPath, buyer: Query<Buyer>) -> Result<Json<Seat>, Problem> {
    let Path((event, number)) = path;
    let seats = store.require::<Event>(event.clone())?.seats;
    if !(1..=seats).contains(&number) {
        return Err(Problem::not_found(format!("this event has seats 1 to {seats}")));
    }
    let taken = store.load::<Seat>((event.clone(), number)).filter(|seat| seat.is_taken(&ctx));
    if taken.is_some_and(|seat| matches!(seat.state, State::Sold { .. }) || seat.customer != buyer.customer) {
        return Err(Problem::conflict("this seat is taken"));
    }
    let seat =
        Seat { event, number, customer: buyer.0.customer, state: State::Held { until_ms: ctx.time_ms + HOLD_MS } };
    store.save(&seat)?;
    Ok(Json(seat))
}

async fn confirm(mut store: Store, ctx: Context, path: SeatPath, buyer: Query<Buyer>) -> Result<Json<Seat>, Problem> {
    let mut seat: Seat = store.require(path.0)?;
    let Event { price, .. } = store.require(seat.event.clone())?;
    if seat.customer != buyer.customer || !seat.is_taken(&ctx) {
        return Err(Problem::conflict("you do not hold this seat"));
    }
    seat.state = State::Sold { price };
    store.save(&seat)?;
    Ok(Json(seat))
}

async fn release(mut store: Store, Path(key): SeatPath, buyer: Query<Buyer>) -> Result<StatusCode, Problem> {
    if store.require::<Seat>(key.clone())?.customer != buyer.customer {
        return Err(Problem::conflict("this seat belongs to another customer"));
    }
    store.remove::<Seat>(key);
    Ok(StatusCode::NO_CONTENT)
}

async fn list(store: Store, Path(event): Path<String>, paging: Query<Paging>) -> Result<Json<Page<Seat>>, Problem> {
    store.list::<Seat>().under(event).page(&paging).map(Json)
}

#[derive(Serialize)]
struct Report {
    free: u32,
    held: u32,
    sold: u32,
    /// The income in cents.
    income: u64,
}

async fn report(store: Store, ctx: Context, Path(event): Path<String>) -> Result<Json<Report>, Problem> {
    let Event { name, seats, .. } = store.require(event)?;
    let taken: Vec<Seat> =
        store.list().under(name).all().into_iter().filter(|seat: &Seat| seat.is_taken(&ctx)).collect();
    let paid = |seat: &Seat| if let State::Sold { price } = seat.state { Some(u64::from(price)) } else { None };
    let sold = taken.iter().filter_map(paid).count() as u32;
    let income = taken.iter().filter_map(paid).sum();
    Ok(Json(Report { free: seats - taken.len() as u32, held: taken.len() as u32 - sold, sold, income }))
}

async fn customer_seats(store: Store, Path(customer): Path<String>) -> Json<Vec<Seat>> {
    Json(store.find("customer", customer).all())
}

fn router() -> Router {
    Router::new()
        .route("/events", post(create))
        .route("/events/{event}", get(report))
        .route("/events/{event}/seats", get(list))
        .route("/events/{event}/seats/{number}", post(hold).put(confirm).delete(release))
        .route("/customers/{customer}/seats", get(customer_seats))
}

raftlet_machine::serve!(router, name = "seats", schema = 2, migrate = migrate_up);

#[cfg(test)]
mod tests {
    use raftlet_machine::guest::TestHost;
    use serde_json::json;

    use super::*;

    #[test]
    fn seats_of_the_first_version_are_kept() {
        let mut before = TestHost::<seats::Service>::default();
        before.call("POST /events", json!({ "name": "concert", "seats": 3 }));
        for number in 1..=2 {
            before.call(&format!("POST /events/concert/seats/{number}?customer=ann"), ());
        }
        before.call("PUT /events/concert/seats/1?customer=ann", ());
        let mut host: TestHost<Service> = before.upgrade().unwrap();
        let report = json!({ "free": 1, "held": 1, "sold": 1, "income": 0 });
        assert_eq!(host.call("GET /events/concert", ()).json(), report);
        assert_eq!(host.call("GET /customers/ann/seats", ()).json()[0]["state"], json!({ "sold": { "price": 0 } }));
    }

    #[test]
    fn no_seat_is_lost_during_a_migration() {
        let mut before = TestHost::<seats::Service>::default();
        before.call("POST /events", json!({ "name": "concert", "seats": 3 }));
        let host: TestHost<Service> = before.upgrade().unwrap();
        let requests = [
            "POST /events/concert/seats/{1-3}?customer={ann|bob}",
            "PUT /events/concert/seats/{1-3}?customer={ann|bob}",
        ];
        host.simulate(&requests, |host| {
            let seats = host.call("GET /events/concert/seats", ()).json();
            for (line, response) in host.history().iter().filter(|(line, _)| line.starts_with("PUT")) {
                let Some(sold) = response.as_ref().filter(|response| response.status() == 200) else { continue };
                let is_same_seat =
                    |seat: &serde_json::Value| ["number", "customer"].iter().all(|at| seat[at] == sold.json()[at]);
                assert!(seats["items"].as_array().unwrap().iter().any(is_same_seat), "{line}, and then {seats}");
            }
        });
    }

    /// The down migration that the first version needs for a rollback from the second.
    mod with_down_migration {
        use super::*;

        #[derive(Serialize, Deserialize)]
        struct Old {
            event: String,
            number: u32,
            customer: String,
            held_until_ms: Option<u64>,
        }

        impl Record for Old {
            const TABLE: &'static str = Seat::TABLE;
            type Key = (String, u32);

            fn key(&self) -> (String, u32) {
                (self.event.clone(), self.number)
            }

            fn indexes(&self) -> Vec<Index> {
                vec![Index::new("customer", &self.customer)]
            }
        }

        fn migrate_down(_: u32, cursor: &[u8], store: &mut Store) -> Result<Option<Vec<u8>>, String> {
            store.convert(cursor, |Seat { event, number, customer, state }| {
                let held_until_ms = if let State::Held { until_ms } = state { Some(until_ms) } else { None };
                Old { event, number, customer, held_until_ms }
            })
        }

        raftlet_machine::serve!(router, name = "seats", schema = 1, migrate = migrate_down);
    }

    #[test]
    fn a_rollback_needs_a_down_migration() {
        let host = || {
            let mut host = TestHost::<Service>::default();
            host.call("POST /events", json!({ "name": "concert", "seats": 3 }));
            host.call("POST /events/concert/seats/1?customer=ann", ());
            host
        };
        assert!(host().upgrade::<seats::Service>().is_err());
        let rolled_back: TestHost<with_down_migration::Service> = host().upgrade().unwrap();
        let mut first: TestHost<seats::Service> = rolled_back.upgrade().unwrap();
        assert_eq!(first.call("GET /customers/ann/seats", ()).json()[0]["held_until_ms"], HOLD_MS);
    }

    #[test]
    fn sold_seat_records_its_price() {
        let mut host = TestHost::<Service>::default();
        host.call("POST /events", json!({ "name": "concert", "seats": 3, "price": 2500 }));
        host.call("POST /events/concert/seats/1?customer=ann", ());
        host.call("PUT /events/concert/seats/1?customer=ann", ());
        assert_eq!(host.call("GET /events/concert", ()).json()["income"], 2500);
    }
}
