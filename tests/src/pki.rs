//! Certificates for tests, made with OpenSSL.

use std::fs;
use std::process::{Command, Output};

use crate::prerequisites;

/// An argument of [`Pki::issue`].
pub const EC: &str = "ec -pkeyopt ec_paramgen_curve:P-256";

/// A directory with certificates and keys: `NAME.pem` and `NAME.key`.
#[derive(Debug)]
pub struct Pki(pub tempfile::TempDir);

impl Pki {
    /// With the CA `ca`, and the certificate `node` that it has issued for 127.0.0.1.
    #[expect(clippy::new_without_default, reason = "it runs OpenSSL")]
    pub fn new() -> Pki {
        prerequisites::require(&[prerequisites::OPENSSL, prerequisites::CURL]);
        let pki = Pki(tempfile::tempdir().expect("a directory"));
        pki.root("ca");
        pki.issue("node", "raftlet", "ca", EC);
        pki
    }

    pub fn path(&self, file: &str) -> String {
        self.0.path().join(file).to_str().expect("a plain path").to_owned()
    }

    pub fn request(&self, file: &str, key: &str, more: &str) {
        let arguments = format!("req -x509 -days 1 -nodes -newkey {key} -keyout {file}.key -out {file}.pem {more}");
        let made = self.command("openssl").args(arguments.split(' ')).output().expect("openssl starts");
        assert!(made.status.success(), "{}", text(&made));
    }

    /// All root CAs have the same subject, as kubeadm's do.
    pub fn root(&self, file: &str) {
        self.request(file, EC, "-subj /CN=etcd-ca");
    }

    pub fn intermediate(&self, file: &str, issuer: &str) {
        self.request(file, EC, &format!("-subj /CN=intermediate -CA {issuer}.pem -CAkey {issuer}.key"));
    }

    pub fn issue(&self, file: &str, name: &str, issuer: &str, key: &str) {
        let extensions = "-addext basicConstraints=CA:FALSE -addext subjectAltName=IP:127.0.0.1";
        self.request(file, key, &format!("-subj /CN={name} -CA {issuer}.pem -CAkey {issuer}.key {extensions}"));
    }

    /// Writes these certificates into `FILE.pem`.
    pub fn bundle(&self, file: &str, parts: &[&str]) {
        let read = |part: &&str| fs::read_to_string(self.path(&format!("{part}.pem"))).expect("a certificate");
        fs::write(self.path(&format!("{file}.pem")), parts.iter().map(read).collect::<String>()).expect("written");
    }

    pub fn command(&self, binary: &str) -> Command {
        let mut command = Command::new(binary);
        command.current_dir(self.0.path());
        command
    }
}

/// What a program has printed.
pub fn text(output: &Output) -> String {
    String::from_utf8_lossy(&[&*output.stdout, &*output.stderr].concat()).into_owned()
}
