//! TLS of the client and admin listeners with real nodes, checked with OpenSSL's implementation: protocol versions (`versions.rs`),
//! the names in generated certificates (`names.rs`), which client certificates match which token (`issuers.rs`), and
//! how they select an etcd tenant and its user (`tenants.rs`).

mod issuers;
mod names;
mod tenants;
mod versions;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use raftlet_tests::pki::{EC, Pki, text};
use raftlet_tests::process::{Finished, Process, Signal, run};
use raftlet_tests::{paths, prerequisites, wait};

/// A cluster of one node with the etcd module, which requires TLS and a credential.
struct Node<'p> {
    pki: &'p Pki,
    inner: raftlet_tests::Node,
}

impl<'p> Node<'p> {
    /// Its `--client-ca` is `clients.pem`.
    fn start(pki: &'p Pki) -> Node<'p> {
        Node::start_with(pki, &[])
    }

    fn start_with(pki: &'p Pki, environment: &[(String, String)]) -> Node<'p> {
        let mut inner = raftlet_tests::Node::new(pki.0.path(), "data");
        let flags = [
            format!("--admin-listen={}", inner.admin.address()),
            format!("--tls-cert={}", pki.path("node.pem")),
            format!("--tls-key={}", pki.path("node.key")),
            format!("--client-ca={}", pki.path("clients.pem")),
        ];
        inner.args = ["--bootstrap", "--module=etcd", "--tokens"]
            .map(Into::into)
            .into_iter()
            .chain(flags.map(Into::into))
            .collect();
        inner.environment = environment.to_vec();
        let mut node = Node { pki, inner };
        node.restart();
        node
    }

    fn restart(&mut self) {
        self.inner.run(&[]);
        self.wait_ready();
    }

    /// 0 is the client port, 1 the admin port and 2 the peer port.
    fn address(&self, port: usize) -> SocketAddr {
        [&self.inner.listen, &self.inner.admin, &self.inner.peer][port].address()
    }

    fn wait_ready(&self) {
        wait::until("the node is ready", wait::LONG, || {
            (self.status(self.curl("node", 0, "/_/ready")) == 200).then_some(())
        });
    }

    /// Words that end with `.pem` are files of the PKI.
    fn raftlet(&self, command: &str) -> Finished {
        let word = |word: &str| if word.ends_with(".pem") { self.pki.path(word) } else { word.to_owned() };
        let mut args: Vec<String> = command.split(' ').map(word).collect();
        args.push(format!("--dir={}", self.inner.dir.display()));
        run(&args, wait::LONG)
    }

    #[track_caller]
    fn run_ok(&self, command: &str) -> Finished {
        let done = self.raftlet(command);
        assert!(done.status.success(), "{command}: {done:?}");
        done
    }

    /// A request with the certificate `client` to one of the ports.
    fn curl(&self, client: &str, port: usize, path: &str) -> Command {
        let mut curl = self.pki.command("curl");
        curl.args(["--silent", "--noproxy", "*", "--cacert", "ca.pem"]);
        curl.args(["--cert", &format!("{client}.pem"), "--key", &format!("{client}.key")]);
        curl.arg(format!("https://{}{path}", self.address(port)));
        curl
    }

    /// 0: there was no response.
    fn status(&self, mut curl: Command) -> u16 {
        let done = curl.args(["--output", "/dev/null", "--write-out", "%{http_code}"]).output().expect("curl starts");
        text(&done).parse().expect("a status")
    }

    /// A gRPC call with one message. The output has the headers and trailers of the response.
    fn grpc(&self, client: &str, method: &str, message: &[u8]) -> Command {
        let file = format!("{client}-{}.bin", method.replace('/', "-"));
        let length = u32::try_from(message.len()).expect("a short message").to_be_bytes();
        fs::write(self.pki.path(&file), [&[0], &length[..], message].concat()).expect("written");
        let mut curl = self.curl(client, 0, &format!("/etcdserverpb.{method}"));
        curl.args(["--http2", "--include", "--header", "content-type: application/grpc"]);
        curl.args(["--data-binary", &format!("@{file}")]);
        curl
    }

    /// Writes the key `k` by gRPC, and returns the status of the call.
    fn put(&self, client: &str, more: &[&str]) -> u8 {
        let response =
            text(&self.grpc(client, "KV/Put", b"\x0a\x01k\x12\x01v").args(more).output().expect("curl starts"));
        grpc_status(&response).unwrap_or_else(|| panic!("no status in {response:?}"))
    }
}

fn grpc_status(response: &str) -> Option<u8> {
    response.split_once("grpc-status: ")?.1.lines().next()?.parse().ok()
}
