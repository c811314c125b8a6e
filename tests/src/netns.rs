//! Simulates separate machines on a LAN: each has a network namespace with its own address, connected by a bridge. The
//! namespaces are private to the test and removed with it. Requires root and `ip`.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd};
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

use crate::prerequisites;

/// The thread that creates it joins the bridge's namespace, so it and its children can reach all machines.
pub struct Lan {
    switch: File,
}

pub struct Machine {
    network: File,
    address: Ipv4Addr,
}

impl Lan {
    /// # Errors
    /// If this process isn't permitted to create namespaces.
    pub fn new() -> io::Result<Lan> {
        let switch = new_network()?;
        prerequisites::require(&[prerequisites::IPROUTE]);
        ip("link add switch type bridge");
        ip("link set switch up");
        ip("link set lo up");
        ip("address add 10.77.0.254/24 dev switch");
        Ok(Lan { switch })
    }

    pub fn machine(&self, number: u8) -> Machine {
        let address = Ipv4Addr::new(10, 77, 0, number);
        let namespace_path = |network: &File| format!("/proc/{}/fd/{}", std::process::id(), network.as_raw_fd());
        let network = new_network().expect("the first one could be made");
        ip("link set lo up");
        ip(&format!("link add eth0 type veth peer name port{number} netns {}", namespace_path(&self.switch)));
        ip(&format!("address add {address}/24 dev eth0"));
        ip("link set eth0 up");
        enter(&self.switch).expect("it was there a moment ago");
        ip(&format!("link set port{number} master switch up"));
        Machine { network, address }
    }
}

impl Machine {
    pub fn at(&self, port: u16) -> SocketAddr {
        (self.address, port).into()
    }

    pub(crate) fn network(&self) -> File {
        self.network.try_clone().expect("a descriptor")
    }
}

/// This thread is in it then.
fn new_network() -> io::Result<File> {
    // SAFETY: a new network only changes which addresses the thread reaches.
    unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
    File::open("/proc/thread-self/ns/net")
}

pub(crate) fn enter(network: &File) -> io::Result<()> {
    Ok(move_into_link_name_space(network.as_fd(), Some(LinkNameSpaceType::Network))?)
}

#[track_caller]
fn ip(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).output().expect("`ip` runs");
    assert!(done.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&done.stderr));
}
