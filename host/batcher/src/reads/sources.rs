//! Fairness among network sources for pre-replication hooks, which are expensive and can be started by anonymous
//! callers. A caller with many connections gets no more turns and no more memory than a caller with one.

use std::collections::{HashMap, VecDeque};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use super::Waiting;
use super::fair_queue::FairQueue;

/// Returns the client's IPv4 address or its IPv6 /64 network, because one IPv6 user controls a whole /64.
pub(super) fn source(client: SocketAddr) -> IpAddr {
    match client.ip().to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address => address,
    }
}

/// Round robin among sources, and within a source among its connections.
#[derive(Default)]
pub(super) struct Sources {
    order: VecDeque<IpAddr>,
    queues: HashMap<IpAddr, FairQueue>,
}

impl Sources {
    pub(super) fn is_empty(&self) -> bool {
        self.order.is_empty()
    }

    pub(super) fn push(&mut self, source: IpAddr, query: Waiting) {
        let new = || {
            self.order.push_back(source);
            FairQueue::default()
        };
        self.queues.entry(source).or_insert_with(new).push(query);
    }

    /// Takes up to `count` queries.
    pub(super) fn take(&mut self, count: usize) -> Vec<Waiting> {
        let mut taken = Vec::new();
        while taken.len() < count
            && let Some(source) = self.order.pop_front()
        {
            let queues = self.queues.get_mut(&source).expect("each source in the order has turns");
            taken.extend(queues.take(if self.order.is_empty() { count - taken.len() } else { 1 }));
            if queues.is_empty() {
                self.queues.remove(&source);
            } else {
                self.order.push_back(source);
            }
        }
        taken
    }
}

#[cfg(test)]
mod tests {
    use raftlet_contract::{Method, Request};
    use tokio::time::Instant;

    use super::*;
    use crate::{Budget, Waiter};

    fn waiting(client: &str) -> Waiting {
        let (path, query, headers, body) = Default::default();
        let (respond, since) = (tokio::sync::oneshot::channel().0, Instant::now());
        let waiter = Waiter { respond, since, basis: 0, _reservation: Budget::new(1).empty(None) };
        Waiting {
            is_repeat: false,
            client: client.parse().unwrap(),
            request: Request { method: Method::Post, path, query, headers, body },
            waiter,
            since,
        }
    }

    #[test]
    fn a_flood_delays_another_caller_by_one_turn() {
        type Flood = fn(u16) -> String;
        let floods: [(Flood, &str); 3] = [
            (|_| "127.0.0.1:1".into(), "127.0.0.1:2"),
            (|number| format!("127.0.0.1:{number}"), "127.0.0.2:1"),
            (|number| format!("[2001:db8::{number:x}]:1"), "[2001:db8:0:1::1]:1"),
        ];
        for (flood, other) in floods {
            let mut sources = Sources::default();
            for query in (1..100).map(|number| waiting(&flood(number))).chain([waiting(other)]) {
                sources.push(source(query.client), query);
            }
            let order: Vec<Waiting> = std::iter::from_fn(|| sources.take(1).pop()).collect();
            assert_eq!((order.len(), order[1].client), (100, other.parse().unwrap()));
        }
    }

    #[test]
    fn one_source_gets_only_its_share_of_memory() {
        let (shares, [one, other]) =
            (Budget::with_share_max(usize::MAX, 100), [[127, 0, 0, 1], [127, 0, 0, 2]].map(raftlet_budget::owner_of));
        let taken = [shares.try_take(one, 60).unwrap(), shares.try_take(one, 40).unwrap()];
        assert!(shares.try_take(one, 1).is_err() && shares.try_take(other, 500).is_ok());
        drop(taken);
        assert!(shares.used() == 0);
    }
}
