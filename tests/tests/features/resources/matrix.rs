//! The resource matrix. Each row is tried at its largest size, past it, twenty at once, and stalled. Each time, the node's memory stays
//! within the documented bound, the neighbor is served, and the operator can revoke the token.

use std::collections::BTreeSet;
use std::io::Write;
use std::net::TcpStream;

use raftlet_tests::routes::{self, ADMIN_PORT, CLIENT_PORT, Rule};
use raftlet_tests::transports::{Call, Transport};
use raftlet_tests::wait;

use super::rows::{self, Request, Row};
use super::*;

/// What one tenant can add to a node with the fixture's limits: see "Memory of the host" in `docs/reference/limits.md`.
const GROWTH_MAX: u64 = 512 << 20;
const CONCURRENT: usize = 20;

impl Fixture {
    fn port(&self, request: &Request) -> SocketAddr {
        if request.is_admin { self.admin } else { self.cluster.address(1) }
    }

    /// None if the node has closed the connection.
    fn exchange(&self, token: &str, request: &Request) -> Option<Response> {
        if let Some(transport) = request.transport {
            let call = Call::new(&request.line, String::from_utf8_lossy(&request.body)).with_token(Some(token));
            return Some(transport.send(self.port(request), &call));
        }
        let mut client = Client::new(self.port(request));
        client
            .send(request.head(token).as_bytes())
            .and_then(|()| client.send(&request.body))
            .and_then(|()| client.receive(false))
            .ok()
    }

    /// Repeats a query that has timed out on a busy machine.
    fn response(&self, token: &str, request: &Request) -> Response {
        wait::until("the query is done in time", wait::LONG, || {
            Some(self.exchange(token, request).expect("a response"))
                .filter(|response| !response.is_problem("query-timeout"))
        })
    }

    /// Sends all but the end of the body, or else reads no response.
    fn stall(&self, token: &str, request: &Request, is_complete: bool) -> TcpStream {
        let mut socket = TcpStream::connect(self.port(request)).expect("the node listens");
        let body = &request.body[..request.body.len().saturating_sub((!is_complete).into())];
        drop(socket.write_all(request.head(token).as_bytes()).and_then(|()| socket.write_all(body)));
        socket
    }

    fn try_row(&self, Row { largest, past, scope, .. }: &Row, failures: &mut Vec<String>) {
        let token = self.token(scope);
        let response = self.response(&token, largest);
        if !(response.is_success() || largest.may_fail && response.status < 500) {
            failures.push(format!("{}: {:.600}", largest.line, response.to_string()));
        }
        for (request, limit) in past {
            let response = self.response(&token, request);
            let text =
                format!("{} {:?} {}", response.status, response.headers, String::from_utf8_lossy(&response.body));
            if text.len() >= MIB || !text.contains(limit) {
                failures.push(format!("{} must name {limit:?}: {text:.600}", request.line));
            }
        }
        std::thread::scope(|scope| {
            for request in [largest].into_iter().chain(past.iter().map(|(request, _)| request)).cycle().take(CONCURRENT)
            {
                scope.spawn(|| self.exchange(&token, request).map(drop));
            }
            self.check_neighbor();
        });
        // A write that has begun can't stall, and would only take time.
        let is_write = !largest.is_admin && largest.line.starts_with("POST") && largest.body.is_empty();
        let _stalled = Vec::from_iter(
            (0..if is_write { 2 } else { CONCURRENT }).map(|at| self.stall(&token, largest, at % 2 == 0)),
        );
        self.check_neighbor();
        self.exchange(&token, &rows::client("GET /t/body/1"));
        self.operate("DELETE /_/tokens/tenant", b"");
    }

    fn try_rows(&self, rows: impl IntoIterator<Item = Row>) {
        let (pid, mut failures) = (self.cluster.pid(1), Vec::new());
        let idle = memory(pid);
        for row in rows {
            let began = std::time::Instant::now();
            print!("{} ({:.60}): ", row.names, row.largest.line);
            let growth = peak_memory(pid, || self.try_row(&row, &mut failures)).saturating_sub(idle);
            println!("{} MiB in {:.1?}", growth >> 20, began.elapsed());
            failures.extend((growth > GROWTH_MAX).then(|| format!("{} takes too much memory", row.names)));
        }
        assert!(failures.is_empty(), "{failures:#?}");
        assert!(self.cluster.log(1).len() < 8 * MIB, "modules can't fill the log");
    }
}

fn names(rows: &[Row]) -> impl Iterator<Item = &'static str> {
    rows.iter().flat_map(|row| row.names.split(", "))
}

#[test]
fn every_function_of_the_contract_has_a_row() {
    let mut resolve = wit_parser::Resolve { all_features: true, ..Default::default() };
    resolve.push_str("machine.wit", include_str!("../../../../wit/wit/machine.wit")).expect("the contract");
    let mut functions = BTreeSet::new();
    for (_, interface) in &resolve.interfaces {
        functions.extend(
            interface.functions.keys().map(|name| format!("{}.{name}", interface.name.as_deref().expect("a name"))),
        );
    }
    for item in resolve.worlds.iter().flat_map(|(_, world)| world.imports.values().chain(world.exports.values())) {
        if let wit_parser::WorldItem::Function(function) = item {
            functions.insert(function.name.clone());
        }
    }
    let rows: Vec<Row> = [rows::writes(), rows::reads(), rows::exports(Vec::new())].into_iter().flatten().collect();
    assert_eq!(functions, names(&rows).chain(rows::UNSIZED_FUNCTIONS.iter().copied()).map(Into::into).collect());
}

#[test]
fn writes() {
    Fixture::start().try_rows(rows::writes());
}

#[test]
fn reads() {
    Fixture::start().try_rows(rows::reads());
}

#[test]
fn exports() {
    let fixture = Fixture::start();
    fixture.try_rows(rows::exports(fixture.operate("GET /_/snapshot?at=/t", b"").body));
}

#[test]
fn routes_of_both_ports() {
    let fixture = Fixture::start();
    fixture.operate("POST /t/fill/3", b"");
    fixture.operate("POST /_/sql?at=/t/db&write=true", b"create table t as select randomblob(3500000)");
    let [backup, database] =
        ["snapshot?at=/t", "sql/database?at=/t/db"].map(|file| fixture.operate(&format!("GET /_/{file}"), b"").body);
    let mut rows = rows::routes_with_bodies(backup, database);
    for (port, routes) in [(fixture.cluster.address(1), CLIENT_PORT), (fixture.admin, ADMIN_PORT)] {
        routes::check(port, &fixture.operator, routes);
        for (route, rule) in routes {
            if names(&rows).any(|name| name == *route) && !route.starts_with("GET") {
                continue;
            }
            assert!(rows::ROUTES_WITHOUT_BODIES.contains(route), "{route} needs a row");
            let (method, path, query) = routes::example(route, if route.contains("sql") { "/t/db" } else { "/t" });
            let request = Request {
                is_admin: port == fixture.admin,
                may_fail: method != "GET",
                ..rows::client(&format!("{method} {path}?{query}"))
            };
            let past = vec![(request.clone().header("x-long", &"x".repeat(200_000)), "431")];
            // Changes of the cluster are tried by the tenant, and rejected.
            let scope = if *rule == Rule::ClusterOperator && method == "GET" { "/" } else { "/t" };
            rows.push(Row { names: route, largest: request, past, scope });
        }
    }
    fixture.try_rows(rows);
}

#[test]
fn transports() {
    let row = |transport| {
        let (bytes_max, limit) =
            if transport == Transport::WebSocket { (64 << 10, "65536") } else { (2 * MIB, "2097152") };
        let request = |bytes| Request {
            transport: Some(transport),
            may_fail: transport == Transport::WebSocket,
            ..rows::client("POST /t/body/1").body(vec![b'x'; bytes])
        };
        rows::row("a module's route", request(bytes_max), [(request(bytes_max + 1), limit)])
    };
    Fixture::start().try_rows(Transport::ALL.map(row));
}

#[test]
fn tenants_cannot_use_up_the_connections_of_the_admin_port() {
    let fixture = Fixture::start();
    let (token, upload) = (fixture.token("/t"), rows::admin("POST /_/modules?at=/t").body(vec![0; 100]));
    let _stalled = Vec::from_iter(
        (0..300).map(|at| fixture.stall(if at % 3 == 0 { "raftlet_wrong" } else { &token }, &upload, false)),
    );
    let response = fixture.exchange(&token, &rows::admin("GET /_/modules")).expect("a response");
    assert!(response.is_problem("overloaded"), "{response}");
    fixture.check_neighbor();
    fixture.operate("DELETE /_/tokens/tenant", b"");
}
