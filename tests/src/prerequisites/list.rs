//! The third-party programs that tests start: how to detect each one, and which packages provide it. `cargo xtask setup` installs
//! from this list, so xtask includes this file too, and it uses only the standard library.

use std::ffi::OsString;
use std::path::Path;
use std::process::{Command, Stdio};

/// Begins the panic message of a test that lacks a prerequisite. `cargo xtask test` reports that test as skipped.
pub const MISSING: &str = "MISSING: ";
/// Begins a line with which a passing test says that this machine can't run it, for example because the user isn't root.
pub const SKIPPED: &str = "SKIPPED: ";
/// The conda prefix, inside the target directory.
pub const CONDA_PREFIX: &str = "programs";

#[derive(Debug, Clone, Copy)]
pub struct Prerequisite {
    pub name: &'static str,
    /// A shell command that succeeds if a usable version is installed.
    probe: &'static str,
    pub source: Source,
}

/// Package names, separated by spaces.
#[derive(Debug, Clone, Copy)]
pub enum Source {
    Debian(&'static str),
    /// For programs that Debian lacks, or has only in a version that is too old.
    CondaForge(&'static str),
}

const fn debian(name: &'static str, probe: &'static str, packages: &'static str) -> Prerequisite {
    Prerequisite { name, probe, source: Source::Debian(packages) }
}

const fn conda_forge(name: &'static str, probe: &'static str, packages: &'static str) -> Prerequisite {
    Prerequisite { name, probe, source: Source::CondaForge(packages) }
}

pub const CHROMIUM: Prerequisite =
    debian("Chromium with chromedriver", "command -v chromedriver", "chromium chromium-driver");
pub const CURL: Prerequisite = debian("curl", "command -v curl", "curl");
pub const IPROUTE: Prerequisite = debian("iproute2", "command -v ip", "iproute2");
pub const OPENSSL: Prerequisite = debian("OpenSSL", "command -v openssl", "openssl");
pub const PACKAGING: Prerequisite = debian(
    "Debian's packaging tools",
    "command -v dpkg-deb && command -v objdump && command -v git && test -f /etc/ssl/certs/ca-certificates.crt",
    "dpkg binutils git ca-certificates",
);
pub const PROMETHEUS: Prerequisite = debian("Prometheus", "command -v prometheus && command -v promtool", "prometheus");
pub const PYTHON: Prerequisite = debian("Python", "python3 --version", "python3");
// The system's interpreter, because another `python3` on the PATH doesn't see Debian's packages.
pub const PYTHON_ETCD: Prerequisite = debian("Python's etcd3", "/usr/bin/python3 -c 'import etcd3'", "python3-etcd3");
pub const PYTHON_GRPC: Prerequisite = debian(
    "Python's gRPC with protoc",
    "/usr/bin/python3 -c 'import grpc, google.protobuf' && command -v protoc && test -x /usr/bin/grpc_python_plugin",
    "python3-grpcio python3-protobuf protobuf-compiler protobuf-compiler-grpc",
);
pub const VALGRIND: Prerequisite = debian("Valgrind", "command -v valgrind", "valgrind");

pub const ETCD_3_4: Prerequisite = conda_forge("etcd 3.4", r"etcd --version | grep 'Version: 3\.4\.'", "etcd=3.4");
pub const GO: Prerequisite =
    conda_forge("Go 1.26 or later", r"go version | grep -E 'go1\.(2[6-9]|[3-9][0-9])'", "go-nocgo>=1.26");
pub const HELM: Prerequisite = conda_forge("Helm", "command -v helm", "kubernetes-helm");
pub const KUBERNETES: Prerequisite = conda_forge(
    "Kubernetes",
    "command -v kube-apiserver && command -v kube-controller-manager && command -v kubectl",
    "kubernetes-server kubernetes-client",
);
pub const MDBOOK: Prerequisite = conda_forge("mdBook 0.5", r"mdbook --version | grep ' v0\.5\.'", "mdbook=0.5");
pub const MINIO: Prerequisite = conda_forge("MinIO", "command -v minio", "minio-server");
// Not Debian's package, which starts a web server on port 80.
pub const NGINX: Prerequisite = conda_forge("nginx", "command -v nginx", "nginx");
pub const NODE: Prerequisite = conda_forge(
    "Node.js 20.19 or later with npm",
    r"command -v npm && node --version | grep -E '^v(20\.(19|[2-9][0-9])|2[1-9]|[3-9][0-9])\.'",
    "nodejs=22",
);
pub const TRAEFIK: Prerequisite = conda_forge("Traefik", "command -v traefik", "traefik");

/// What the tier of CI needs. The linters need Go and Python only for new files in those languages.
pub const FOR_CI: [Prerequisite; 6] = [CURL, GO, MINIO, NODE, OPENSSL, PYTHON];

pub const ALL: [Prerequisite; 19] = [
    CHROMIUM,
    CURL,
    ETCD_3_4,
    GO,
    HELM,
    IPROUTE,
    KUBERNETES,
    MDBOOK,
    MINIO,
    NGINX,
    NODE,
    OPENSSL,
    PACKAGING,
    PROMETHEUS,
    PYTHON,
    PYTHON_ETCD,
    PYTHON_GRPC,
    TRAEFIK,
    VALGRIND,
];

impl Prerequisite {
    /// `target` is cargo's target directory.
    pub fn is_installed(&self, target: &Path) -> bool {
        let mut probe = Command::new("/bin/sh");
        probe.args(["-c", self.probe]).env("PATH", search_path(target));
        probe.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        probe.status().is_ok_and(|status| status.success())
    }

    /// A message that says that it is missing, and how to install it.
    pub fn install_hint(&self) -> String {
        let (source, packages) = match self.source {
            Source::Debian(packages) => ("Debian", packages),
            Source::CondaForge(packages) => ("conda-forge", packages),
        };
        format!("needs {}; `cargo xtask setup` installs it ({source}: {packages})", self.name)
    }
}

/// The PATH, preceded by the programs that `cargo xtask setup` has installed from conda-forge.
pub fn search_path(target: &Path) -> OsString {
    let inherited = std::env::var_os("PATH").unwrap_or_default();
    let installed = target.join(CONDA_PREFIX).join("bin");
    let directories = [installed].into_iter().chain(std::env::split_paths(&inherited));
    std::env::join_paths(directories).expect("the target directory has no colon in its name")
}
