//! Assigns ports to the nodes of a local cluster and checks that they are free.

use std::net::{Ipv4Addr, TcpListener};

use anyhow::{anyhow, bail};
use clap::Args;

use raftlet_config::ConfigError;

/// Peer ports are this much above client ports.
pub const PEER_OFFSET: u16 = 1000;
/// By default, admin ports are this much below client ports.
pub const ADMIN_OFFSET: u16 = 1000;
/// More nodes on one machine only slow each other down.
pub const NODES_MAX: u64 = 99;

/// The listeners of one node, all on 127.0.0.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    pub client: u16,
    pub peer: u16,
    /// None: no admin listener.
    pub admin: Option<u16>,
}

/// The ports of node 1. The other nodes use the following ports.
#[derive(Args, Debug, Clone, Copy, Default)]
pub struct BasePorts {
    /// Client port of node 1. The other nodes use the following ports
    #[arg(long = "port", env = "RAFTLET_PORT", value_name = "PORT", default_value = "8080")]
    pub client: u16,
    /// Peer (Raft) port of node 1 [default: --port plus 1000]
    #[arg(long = "peer-port", env = "RAFTLET_PEER_PORT", value_name = "PORT")]
    pub peer: Option<u16>,
    /// Admin port of node 1 [default: --port minus 1000]
    // If the default is not a valid port, the admin listeners are disabled.
    #[arg(long = "admin-port", env = "RAFTLET_ADMIN_PORT", value_name = "PORT")]
    pub admin: Option<u16>,
}

impl BasePorts {
    /// The command-line flags that select these ports.
    pub fn flags(&self) -> Vec<String> {
        let flags = [("--port", Some(self.client)), ("--peer-port", self.peer), ("--admin-port", self.admin)];
        flags.iter().filter_map(|(flag, port)| Some(format!("{flag}={}", (*port)?))).collect()
    }
}

pub fn plan(BasePorts { client, peer, admin }: BasePorts, nodes: u64) -> Result<Vec<Ports>, ConfigError> {
    if !(1..=NODES_MAX).contains(&nodes) {
        return Err(ConfigError(format!("--nodes must be from 1 to {NODES_MAX}, not {nodes}")));
    }
    for (name, first, example) in [("port", Some(client), 8080), ("peer-port", peer, 9080), ("admin-port", admin, 7080)]
    {
        if first == Some(0) {
            return Err(ConfigError(format!("--{name} can't be 0; give the port of node 1, such as {example}")));
        }
        if let Some(first) = first.filter(|first| u64::from(*first) + nodes > u64::from(u16::MAX) + 1) {
            return Err(ConfigError(format!(
                "--{name} {first} is too high: with {nodes} nodes the ports would exceed 65535"
            )));
        }
    }
    let first_peer =
        peer.or_else(|| client.checked_add(PEER_OFFSET)).filter(|peer| peer.checked_add(nodes as u16 - 1).is_some());
    let Some(first_peer) = first_peer else {
        let highest = u64::from(u16::MAX) - u64::from(PEER_OFFSET) - (nodes - 1);
        return Err(ConfigError(format!(
            "--port {client} is too high: with {nodes} nodes the peer ports would exceed 65535; {highest} is the \
             highest, unless you set --peer-port"
        )));
    };
    let first_admin = admin.or_else(|| client.checked_sub(ADMIN_OFFSET).filter(|admin| *admin > 0));
    let node = |n| Ports { client: client + n, peer: first_peer + n, admin: first_admin.map(|first| first + n) };
    let ports: Vec<Ports> = (0..nodes as u16).map(node).collect();
    let clients: Vec<u16> = ports.iter().map(|ports| ports.client).collect();
    if let Some(peer) = ports.iter().map(|ports| ports.peer).find(|peer| clients.contains(peer)) {
        return Err(ConfigError(format!(
            "port {peer} would be both a peer port and a client port; choose another --peer-port"
        )));
    }
    let taken: Vec<u16> = ports.iter().flat_map(|p| [p.client, p.peer]).collect();
    if let Some(admin) = ports.iter().filter_map(|p| p.admin).find(|admin| taken.contains(admin)) {
        return Err(ConfigError(format!(
            "port {admin} would be both an admin port and a client or peer port; choose another --admin-port"
        )));
    }
    Ok(ports)
}

/// Fails at the first port that can't be bound, naming the flag that changes it.
pub fn check_free(ports: &[Ports]) -> anyhow::Result<()> {
    for (id, Ports { client, peer, admin }) in (1..).zip(ports) {
        let all = [
            (Some(*client), "client", "--port"),
            (Some(*peer), "peer", "--peer-port"),
            (*admin, "admin", "--admin-port"),
        ];
        for (port, kind, flag) in all.into_iter().filter_map(|(port, kind, flag)| Some((port?, kind, flag))) {
            let Err(error) = TcpListener::bind((Ipv4Addr::LOCALHOST, port)) else { continue };
            let needed = format!("the {kind} port of node {id}");
            if error.kind() == std::io::ErrorKind::AddrInUse {
                bail!(
                    "port {port} is in use ({needed}); stop the process that uses it, or choose other ports with {flag}"
                );
            }
            bail!("port {port} can't be used ({needed}): {error}; choose other ports with {flag}");
        }
    }
    Ok(())
}

/// Finds free ports for a temporary cluster. They are below the ephemeral port range, so outgoing connections don't
/// take them before the nodes start.
pub fn find_free(nodes: u64) -> anyhow::Result<Vec<Ports>> {
    const RANGE: std::ops::Range<u64> = 20_000..31_000;
    let start = u64::from(std::process::id()).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
    (0..500)
        .map(|attempt| RANGE.start + (start + attempt * 13) % (RANGE.end - RANGE.start))
        .filter_map(|port| plan(BasePorts { client: port as u16, ..BasePorts::default() }, nodes).ok())
        .find(|ports| check_free(ports).is_ok())
        .ok_or_else(|| anyhow!("found no free ports between {} and {}", RANGE.start, RANGE.end))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(client: u16, admin: Option<u16>, nodes: u64) -> Result<Vec<Ports>, ConfigError> {
        super::plan(BasePorts { client, peer: None, admin }, nodes)
    }

    #[test]
    fn ports_count_up_from_the_first() {
        let ports = plan(8080, None, 3).unwrap();
        assert_eq!(ports[0], Ports { client: 8080, peer: 9080, admin: Some(7080) });
        assert_eq!(ports[2], Ports { client: 8082, peer: 9082, admin: Some(7082) });
        assert_eq!(plan(8080, Some(5000), 3).unwrap()[2].admin, Some(5002));
    }

    #[test]
    fn admin_ports_must_not_overlap_other_ports() {
        assert_eq!(plan(1000, None, 1).unwrap()[0].admin, None);
        for (admin, reason) in
            [(0, "can't be 0"), (8079, "8080 would be"), (9082, "9082 would be"), (65_534, "too high")]
        {
            let error = plan(8080, Some(admin), 3).unwrap_err().0;
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn peer_ports_are_configurable() {
        let plan = |client, peer| super::plan(BasePorts { client, peer: Some(peer), admin: None }, 3);
        assert_eq!(plan(65_000, 9000).unwrap()[2], Ports { client: 65_002, peer: 9002, admin: Some(64_002) });
        for (peer, reason) in
            [(0, "can't be 0"), (8082, "8082 would be"), (8078, "8080 would be"), (65_534, "too high")]
        {
            let error = plan(8080, peer).unwrap_err().0;
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn ports_never_wrap_around() {
        assert_eq!(plan(64_533, None, 3).unwrap()[2], Ports { client: 64_535, peer: 65_535, admin: Some(63_535) });
        let error = plan(64_534, None, 3).unwrap_err().0;
        assert!(error.contains("64534 is too high") && error.contains("64533 is the highest"), "{error}");
        assert!(plan(65_535, None, 3).is_err());
        assert!(plan(0, None, 3).unwrap_err().0.contains("can't be 0"));
    }

    #[test]
    fn the_number_of_nodes_has_limits() {
        assert_eq!(plan(8080, None, 1).unwrap().len(), 1);
        assert_eq!(plan(8080, None, NODES_MAX).unwrap().len(), 99);
        for nodes in [0, NODES_MAX + 1, u64::MAX] {
            assert!(plan(8080, None, nodes).unwrap_err().0.contains("must be from 1 to 99"));
        }
    }

    #[test]
    fn a_port_in_use_is_named_with_its_purpose() {
        let holder = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let taken = holder.local_addr().unwrap().port();
        let free = find_free(2).unwrap();
        check_free(&free).unwrap();
        let error = check_free(&[free[0], Ports { peer: taken, ..free[1] }]).unwrap_err().to_string();
        assert!(error.contains(&format!("port {taken} is in use (the peer port of node 2)")), "{error}");
    }
}
