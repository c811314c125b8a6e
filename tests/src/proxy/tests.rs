//! Tests each kind of fault on a link between the test and its own listener.

use std::io::{Read, Write};
use std::net;

use super::*;

const TIMEOUT: Duration = crate::wait::LONG;
const SILENCE: Duration = Duration::from_millis(300);

/// A network of nodes 1 and 2, where the test is node 1 and the listener node 2.
fn pair() -> (Network, net::TcpListener) {
    let listener = net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let nobody = SocketAddr::from((Ipv4Addr::LOCALHOST, 9));
    let network = Network::between(&[(1, nobody), (2, listener.local_addr().unwrap())]).unwrap();
    (network, listener)
}

fn dial(network: &Network) -> net::TcpStream {
    let stream = net::TcpStream::connect(network.address(1, 2)).unwrap();
    stream.set_read_timeout(Some(crate::wait::blocking())).unwrap();
    stream
}

fn accept(listener: &net::TcpListener) -> net::TcpStream {
    let (stream, _) = listener.accept().unwrap();
    stream.set_read_timeout(Some(crate::wait::blocking())).unwrap();
    stream
}

fn assert_receives(stream: &mut net::TcpStream, expected: &[u8]) {
    let mut bytes = vec![0; expected.len()];
    stream.read_exact(&mut bytes).unwrap();
    assert_eq!(bytes, expected);
}

fn assert_silent(stream: &mut net::TcpStream) {
    stream.set_read_timeout(Some(SILENCE)).unwrap();
    let received = stream.read(&mut [0; 8]);
    assert!(matches!(&received, Err(e) if e.kind() == io::ErrorKind::WouldBlock), "{received:?}");
    stream.set_read_timeout(Some(crate::wait::blocking())).unwrap();
}

#[test]
fn a_cut_link_is_silent_and_delivers_its_data_when_healed() {
    let (network, listener) = pair();
    let mut client = dial(&network);
    let mut server = accept(&listener);
    client.write_all(b"before").unwrap();
    assert_receives(&mut server, b"before");
    network.cut_one_way(1, 2);
    client.write_all(b"held").unwrap();
    assert_silent(&mut server);
    server.write_all(b"back").unwrap();
    assert_receives(&mut client, b"back");
    network.cut_one_way(2, 1);
    server.write_all(b"also").unwrap();
    assert_silent(&mut client);
    // A new connection hangs; it isn't refused.
    let mut new = dial(&network);
    new.write_all(b"new").unwrap();
    assert_silent(&mut new);
    network.heal();
    assert_receives(&mut server, b"held");
    assert_receives(&mut client, b"also");
    assert_receives(&mut accept(&listener), b"new");
    let all = || (network.bytes_delivered() == 6 + 4 + 4 + 4 + 3).then_some(());
    crate::wait::until("all bytes are counted", TIMEOUT, all);
    drop(client);
    assert_eq!(server.read(&mut [0; 8]).unwrap(), 0, "an end is passed on");
}

#[test]
fn a_reset_affects_only_existing_connections() {
    let (network, listener) = pair();
    let mut client = dial(&network);
    let mut server = accept(&listener);
    client.write_all(b"before").unwrap();
    assert_receives(&mut server, b"before");
    network.reset(1, 2);
    for stream in [&mut client, &mut server] {
        let ended = stream.read(&mut [0; 8]);
        assert!(matches!(&ended, Err(e) if e.kind() == io::ErrorKind::ConnectionReset), "{ended:?}");
    }
    dial(&network).write_all(b"new").unwrap();
    assert_receives(&mut accept(&listener), b"new");
}

#[test]
fn late_bytes_arrive_after_those_of_the_new_connection() {
    let (network, listener) = pair();
    let mut client = dial(&network);
    let mut server = accept(&listener);
    network.cut_one_way(1, 2);
    client.write_all(b"old").unwrap();
    assert_silent(&mut server);
    let started = Instant::now();
    network.reconnect_late(1, 2, SILENCE);
    network.heal();
    assert_eq!(client.read(&mut [0; 8]).unwrap(), 0, "closed towards the dialler");
    dial(&network).write_all(b"new").unwrap();
    assert_receives(&mut accept(&listener), b"new");
    assert_receives(&mut server, b"old");
    assert!(started.elapsed() >= SILENCE);
    assert_eq!(server.read(&mut [0; 8]).unwrap(), 0);
}

#[test]
fn a_slow_link_is_slow_one_way() {
    const BYTES: usize = 8_000;
    let (network, listener) = pair();
    let mut client = dial(&network);
    let mut server = accept(&listener);
    network.set_one_way(1, 2, Flow::Slow { latency: SILENCE, bytes_per_second: 40_000 });
    let started = Instant::now();
    client.write_all(&[7; BYTES]).unwrap();
    assert_receives(&mut server, &[7; BYTES]);
    assert!(started.elapsed() >= SILENCE + Duration::from_millis(200), "{:?}", started.elapsed());
    // Nothing comes back if this is the way back, too.
    network.set_one_way(1, 2, Flow::Slow { latency: 2 * TIMEOUT, bytes_per_second: 1 });
    server.write_all(b"back").unwrap();
    assert_receives(&mut client, b"back");
}
