//! The network. turmoil implements TCP, and this file decides when each packet arrives. A partition holds packets back, which is
//! how loss and retransmission look to an application. Each connection has its own delays.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, Waker};

use futures_util::FutureExt;
use raftlet_platform::net::{Accept, Listener, Stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use turmoil_net::shim::tokio::net::{TcpListener, TcpStream};
use turmoil_net::{EnterGuard, HostId, KernelConfig, Net, Packet, TcpFlags, TcpSegment, Transport};

use super::{node, now_ms};
use crate::plan::{EXACT_DELAY_MS, PLAN};

pub const HOSTS: usize = 8;
const PORT: u16 = 9080;
/// An attempt to connect fails after this time.
const CONNECT_TIMEOUT_MS: u64 = 2_000;

/// One direction of a connection.
type Flow = (SocketAddr, SocketAddr);

/// The faults from one host to another, each with the time at which it ends.
#[derive(Clone, Copy, Default)]
pub struct Link {
    pub blocked_until_ms: u64,
    /// Blocks both directions of the connections that the first host opens, as a firewall does.
    pub filtered_until_ms: u64,
    pub slow_until_ms: u64,
    pub slow_ms: u64,
}

struct Network {
    net: EnterGuard,
    /// turmoil can't bind a port again while it has connections, so the listeners are permanent.
    hosts: Vec<(HostId, TcpListener)>,
    is_listening: [bool; HOSTS],
    links: [[Link; HOSTS]; HOSTS],
    /// With the time at which each is due.
    in_flight: BTreeMap<Flow, VecDeque<(u64, Packet)>>,
    /// They are kept here, so that a crash closes all of them.
    sockets: BTreeMap<Flow, TcpStream>,
    blocked_writers: BTreeMap<Flow, Waker>,
}

thread_local!(static NETWORK: RefCell<Option<Network>> = const { RefCell::new(None) });
thread_local!(static MESSAGES: Cell<u64> = const { Cell::new(0) });

/// How many packets with data have been sent.
pub fn messages() -> u64 {
    MESSAGES.get()
}

fn with<T>(action: impl FnOnce(&mut Network) -> T) -> T {
    NETWORK.with_borrow_mut(|network| action(network.as_mut().unwrap()))
}

pub fn address(host: usize) -> SocketAddr {
    ([10, 0, 0, host as u8 + 1], PORT).into()
}

fn host_of(address: SocketAddr) -> usize {
    let IpAddr::V4(ip) = address.ip() else { unreachable!() };
    usize::from(ip.octets()[3] - 1)
}

pub fn start() {
    let config =
        KernelConfig::default().mtu(65_000).send_buf_cap(1 << 30).recv_buf_cap(1 << 30).retx_threshold(u32::MAX);
    let mut net = Net::with_config(config);
    let ids = Vec::from_iter((0..HOSTS).map(|host| net.add_host(address(host).ip())));
    let net = net.enter();
    let bind = |(host, id)| {
        net.set_current(id);
        (id, TcpListener::bind(address(host)).now_or_never().unwrap().unwrap())
    };
    let hosts = ids.into_iter().enumerate().map(bind).collect();
    let (is_listening, links, in_flight, sockets, blocked_writers) = Default::default();
    NETWORK.set(Some(Network { net, hosts, is_listening, links, in_flight, sockets, blocked_writers }));
}

/// The following socket calls are those of this host.
pub fn enter(host: usize) {
    with(|network| network.net.set_current(network.hosts[host].0));
}

fn segment(packet: &Packet) -> &TcpSegment {
    let Transport::Tcp(segment) = &packet.payload else { unreachable!() };
    segment
}

/// The packet that resets a connection at the source of this flow.
fn reset_of((local, remote): Flow) -> Packet {
    let (flags, payload) = (TcpFlags { rst: true, ..TcpFlags::default() }, Default::default());
    let segment =
        TcpSegment { src_port: remote.port(), dst_port: local.port(), seq: 0, ack: 0, flags, window: 0, payload };
    Packet { src: remote.ip(), dst: local.ip(), ttl: 64, payload: Transport::Tcp(segment) }
}

/// Delivers the packets that are due. Returns the time until there may be more.
pub fn deliver() -> u64 {
    with(|Network { net, is_listening, links, in_flight, blocked_writers, .. }| {
        let (now, mut sent, mut next) = (now_ms(), Vec::new(), u64::MAX);
        net.egress_all(&mut sent);
        for packet in sent {
            let flow = ((packet.src, segment(&packet).src_port).into(), (packet.dst, segment(&packet).dst_port).into());
            let link = links[host_of(flow.0)][host_of(flow.1)];
            let delay = fastrand::u64(..=if now < link.slow_until_ms { link.slow_ms } else { PLAN.network_ms });
            let delay = EXACT_DELAY_MS.get().copied().unwrap_or(delay);
            MESSAGES.set(MESSAGES.get() + u64::from(!segment(&packet).payload.is_empty()));
            in_flight.entry(flow).or_default().push_back((now + delay, packet));
        }
        in_flight.retain(|&flow @ (from, to), packets| {
            let is_connecting = |packet: &Packet| segment(packet).flags.syn && !segment(packet).flags.ack;
            let (client, server) = if to.port() == PORT { (from, to) } else { (to, from) };
            let blocked_until = links[host_of(from)][host_of(to)]
                .blocked_until_ms
                .max(links[host_of(client)][host_of(server)].filtered_until_ms);
            if packets.pop_front_if(|(due, packet)| is_connecting(packet) && *due + CONNECT_TIMEOUT_MS < now).is_some()
            {
                net.deliver(reset_of(flow));
            }
            while let Some((_, packet)) = packets.pop_front_if(|(due, _)| blocked_until.max(*due) <= now) {
                net.deliver(if is_connecting(&packet) && !is_listening[host_of(to)] { reset_of(flow) } else { packet });
                blocked_writers.remove(&flow).into_iter().for_each(Waker::wake);
                next = 0;
            }
            packets.front().inspect(|(due, _)| next = next.min(blocked_until.max(*due) - now)).is_some()
        });
        next
    })
}

pub fn change_link(from: usize, to: usize, change: impl FnOnce(&mut Link)) {
    with(|network| change(&mut network.links[from][to]));
}

pub fn heal() {
    with(|network| {
        network.links = Default::default();
        network.in_flight.values_mut().flatten().for_each(|(due, _)| *due = now_ms().min(*due));
    });
}

/// Resets connections at one end, chosen by that end's host and the other's. Their peers notice only when they send, and may still get what is in flight.
pub fn reset(is_reset: impl Fn(usize, usize) -> bool) {
    with(|network| {
        for flow in network.sockets.keys().filter(|flow| is_reset(host_of(flow.0), host_of(flow.1))) {
            network.net.deliver(reset_of(*flow));
            network.blocked_writers.remove(flow).into_iter().for_each(Waker::wake);
            if let Some(packets) = network.in_flight.get_mut(flow) {
                packets.truncate(fastrand::usize(..=packets.len()));
            }
        }
    });
}

/// Holds back some of the packets that are in flight, and so what follows them on their connections.
pub fn stall(ms: u64) {
    with(|network| {
        network
            .in_flight
            .values_mut()
            .flatten()
            .filter(|_| fastrand::bool())
            .for_each(|(due, _)| *due = (now_ms() + ms).max(*due))
    });
}

/// The running node's process has ended.
pub fn close_all() {
    let host = node::running().host.get();
    with(|network| network.sockets.retain(|flow, _| host_of(flow.0) != host));
    drop(Port(host));
}

pub fn listen() -> Listener {
    let host = node::running().host.get();
    assert!(!with(|network| std::mem::replace(&mut network.is_listening[host], true)), "the peer port is in use");
    Box::new(Port(host))
}

pub async fn connect(address: SocketAddr) -> io::Result<Stream> {
    Socket::open(TcpStream::connect(address).await?)
}

struct Port(usize);

impl Accept for Port {
    fn poll_accept(&self, context: &mut Context<'_>) -> Poll<io::Result<Stream>> {
        with(|network| network.hosts[self.0].1.poll_accept(context)).map(|accepted| Socket::open(accepted?.0))
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        with(|network| {
            network.is_listening[self.0] = false;
            while network.hosts[self.0].1.accept().now_or_never().is_some() {}
        });
    }
}

struct Socket(Flow);

impl Socket {
    fn open(stream: TcpStream) -> io::Result<Stream> {
        let flow = (stream.local_addr()?, stream.peer_addr()?);
        with(|network| network.sockets.insert(flow, stream));
        Ok(Box::new(Socket(flow)))
    }

    fn poll<T>(&self, call: impl FnOnce(Pin<&mut TcpStream>) -> Poll<T>) -> Poll<T> {
        let is_alive = node::running().is_alive();
        with(|network| network.sockets.get_mut(&self.0).filter(|_| is_alive).map(Pin::new).map_or(Poll::Pending, call))
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        with(|network| network.sockets.remove(&self.0));
    }
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_read(context, buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if with(|network| network.in_flight.get(&self.0).is_some_and(|packets| packets.len() >= PLAN.packets_max)) {
            with(|network| network.blocked_writers.insert(self.0, context.waker().clone()));
            return Poll::Pending;
        }
        self.poll(|stream| stream.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll(|stream| stream.poll_shutdown(context))
    }
}
