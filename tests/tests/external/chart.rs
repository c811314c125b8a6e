//! The Helm chart and the plain manifest. A real API server validates them, and the commands of the chart's containers then run
//! as processes, with loopback addresses in place of DNS names and directories in place of volumes. No pod runs.

use std::ffi::OsString;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use raftlet_tests::cluster::Options;
use raftlet_tests::pki::{EC, Pki, text};
use raftlet_tests::ports::Reserved;
use raftlet_tests::process::{Finished, Signal};
use raftlet_tests::{Client, Cluster, Process, etcd, prerequisites, wait};
use serde_json::{Value, json};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/deploy");

/// An API server whose etcd is a Raftlet node.
struct Kubernetes<'p> {
    pki: &'p Pki,
    port: Reserved,
    _server: Process,
    _store: Cluster,
}

impl Kubernetes<'_> {
    fn start(pki: &Pki) -> Kubernetes<'_> {
        let (store, port) = (etcd::start(1, Options::long_timeouts()), Reserved::any().expect("a free port"));
        pki.issue("admin", "admin/O=system:masters", "ca", EC);
        let [ca, certificate, key] = ["ca.pem", "node.pem", "node.key"].map(|file| pki.path(file));
        let flags = format!(
            "--etcd-servers=http://{} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={} \
             --endpoint-reconciler-type=none --service-cluster-ip-range=10.0.0.0/24 --client-ca-file={ca} \
             --tls-cert-file={certificate} --tls-private-key-file={key} --service-account-issuer=https://127.0.0.1 \
             --service-account-key-file={certificate} --service-account-signing-key-file={key}",
            store.address(1),
            port.address().port()
        );
        let args: Vec<OsString> = flags.split(' ').map(Into::into).collect();
        let binary = prerequisites::binary(prerequisites::KUBERNETES, "kube-apiserver");
        let mut server = Process::start_binary(&binary, "apiserver", pki.0.path(), &args, &[], Signal::KILL);
        wait::until("the API server is ready", wait::LONG, || {
            assert!(server.exited().is_none(), "{}", server.stderr());
            kubectl(pki, &port, "get --raw /readyz").status.success().then_some(())
        });
        Kubernetes { pki, port, _server: server, _store: store }
    }

    #[track_caller]
    fn run_ok(&self, command: &str) -> String {
        let done = kubectl(self.pki, &self.port, command);
        assert!(done.status.success(), "{command}: {}", text(&done));
        String::from_utf8(done.stdout).expect("text")
    }

    /// Fails on an unknown field, and on a pod template that the namespace's Pod Security level forbids.
    fn apply(&self, namespace: &str, manifest: &[u8]) -> Output {
        fs::write(self.pki.path("manifest.yaml"), manifest).expect("written");
        let command =
            format!("apply --namespace {namespace} --validate=strict --warnings-as-errors --filename manifest.yaml");
        kubectl(self.pki, &self.port, &command)
    }

    fn install(&self, values: &Value) {
        let rendered = render(self.pki, values);
        assert!(rendered.status.success(), "{}", text(&rendered));
        let applied = self.apply("etcds", &rendered.stdout);
        assert!(applied.status.success(), "{}", text(&applied));
    }

    /// The specification of a workload's pods.
    fn pod(&self, object: &str) -> Value {
        let mut object: Value =
            serde_json::from_str(&self.run_ok(&format!("get --namespace etcds {object} --output json"))).expect("JSON");
        object["spec"]["template"]["spec"].take()
    }
}

fn kubectl(pki: &Pki, port: &Reserved, command: &str) -> Output {
    let mut kubectl =
        pki.command(prerequisites::binary(prerequisites::KUBERNETES, "kubectl").to_str().expect("a plain path"));
    kubectl
        .env("KUBECONFIG", "/dev/null")
        .env("HOME", pki.0.path())
        .arg(format!("--server=https://{}", port.address()));
    kubectl.args(["--certificate-authority=ca.pem", "--client-certificate=admin.pem", "--client-key=admin.key"]);
    kubectl.args(command.split(' ')).output().expect("kubectl starts")
}

fn render(pki: &Pki, values: &Value) -> Output {
    fs::write(pki.path("values.json"), values.to_string()).expect("written");
    let mut helm = Command::new(prerequisites::binary(prerequisites::HELM, "helm"));
    helm.args(["template", "raftlet", &format!("{DEPLOY}/helm"), "--namespace=etcds", "--kube-version=1.31.0"]);
    helm.env("KUBECONFIG", "/dev/null").args(["--values", &pki.path("values.json")]).output().expect("helm starts")
}

/// Stands in for the definitions of the Prometheus Operator and cert-manager, so it doesn't validate their fields.
fn definition(group: &str, kind: &str) -> Value {
    let (plural, schema) =
        (kind.to_lowercase() + "s", json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true }));
    json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": { "name": format!("{plural}.{group}") },
        "spec": {
            "group": group, "scope": "Namespaced", "names": { "kind": kind, "plural": plural },
            "versions": [{ "name": "v1", "served": true, "storage": true, "schema": { "openAPIV3Schema": schema } }],
        },
    })
}

/// The three pods of the StatefulSet, numbered from 1.
struct Pods<'p> {
    pki: &'p Pki,
    spec: Value,
    /// For clients, peers, operators and metrics.
    ports: [[Reserved; 4]; 3],
    nodes: [Option<Process>; 3],
}

impl Pods<'_> {
    fn volume(&self, pod: usize) -> PathBuf {
        self.pki.0.path().join(format!("volume-{pod}"))
    }

    fn address(&self, pod: usize, port: usize) -> SocketAddr {
        self.ports[pod - 1][port].address()
    }

    fn localized(&self, pod: usize, text: &str) -> String {
        let mut text = text.replace("$(POD_NAME)", &format!("raftlet-{pod}"));
        for other in 1..=3 {
            text = text.replace(&format!("raftlet-{other}.raftlet-nodes:9080"), &self.address(other, 1).to_string());
        }
        for (mounted, file) in [("tls.crt", "node.pem"), ("tls.key", "node.key"), ("ca.crt", "ca.pem")] {
            text = text.replace(&format!("/tls/{mounted}"), &self.pki.path(file));
        }
        let text = text.replace("0.0.0.0:9090", &self.address(pod, 3).to_string());
        text.replace("/var/lib/raftlet", self.volume(pod).to_str().expect("a plain path"))
    }

    /// Starts a command in a container. The image sets the listeners, on which authentication is the default.
    fn spawn(&self, pod: usize, container: &Value, args: &[Value]) -> Process {
        let listeners = ["RAFTLET_LISTEN", "RAFTLET_PEER_LISTEN", "RAFTLET_ADMIN_LISTEN"].into_iter().enumerate();
        let mut environment: Vec<_> =
            listeners.map(|(port, name)| (name.to_owned(), self.address(pod, port).to_string())).collect();
        environment.push(("RAFTLET_TOKENS".into(), "true".into()));
        let own =
            list(&container["env"]).iter().filter_map(|own| Some((own["name"].as_str()?, own["value"].as_str()?)));
        environment.extend(
            own.filter(|(name, _)| *name != "TMPDIR").map(|(name, value)| (name.into(), self.localized(pod, value))),
        );
        let args: Vec<OsString> =
            args.iter().map(|arg| self.localized(pod, arg.as_str().expect("text")).into()).collect();
        Process::start_in(
            &format!("pod-{pod}-{}", fastrand::u64(..)),
            self.pki.0.path(),
            &args,
            &environment,
            Signal::KILL,
        )
    }

    fn start(&mut self, pod: usize) {
        fs::create_dir_all(self.volume(pod).join("lost+found")).expect("a volume");
        let node = &self.spec["containers"][0];
        self.nodes[pod - 1] = Some(self.spawn(pod, node, list(&node["args"])));
    }

    fn stop(&mut self, pod: usize) {
        self.nodes[pod - 1].take().expect("it runs").kill();
    }

    fn lose_volume(&mut self, pod: usize) {
        self.stop(pod);
        fs::remove_dir_all(self.volume(pod)).expect("removed");
    }

    /// `kubectl exec raftlet-POD -- raftlet COMMAND`
    fn exec(&self, pod: usize, command: &str) -> Finished {
        let args: Vec<Value> = command.split(' ').map(Into::into).collect();
        finish(self.spawn(pod, &self.spec["containers"][0], &args))
    }

    #[track_caller]
    fn run_ok(&self, pod: usize, command: &str) -> String {
        let done = self.exec(pod, command);
        assert!(done.status.success(), "{command}: {done:?}");
        done.stdout
    }

    /// The status and the text of a probe, or of the metrics.
    fn get(&self, pod: usize, path: &Value) -> Option<(u16, String)> {
        let response = Client::new(self.address(pod, 3)).get(path.as_str().expect("a path")).ok()?;
        Some((response.status, String::from_utf8(response.body).expect("text")))
    }

    /// Waits until the readiness probe's text contains this. The pod must count as alive meanwhile.
    #[track_caller]
    fn wait(&self, pod: usize, status: u16, reason: &str) {
        let probe = |name: &str| self.get(pod, &self.spec["containers"][0][name]["httpGet"]["path"]);
        let found = wait::poll(wait::LONG, || {
            probe("readinessProbe").filter(|found| found.0 == status && found.1.contains(reason))
        });
        assert!(
            found.is_some(),
            "pod {pod} never said {reason:?}: {}",
            self.nodes[pod - 1].as_ref().expect("it runs").stderr()
        );
        assert_eq!(probe("livenessProbe").map(|found| found.0), Some(200));
    }

    /// Waits until all pods are ready, and checks that these IDs are the voters, and that each pod serves the tenant's key.
    #[track_caller]
    fn assert_members(&self, ids: [u64; 3]) {
        (1..=3).for_each(|pod| self.wait(pod, 200, "ready"));
        let members: Value = serde_json::from_str(&self.run_ok(1, "node list --json")).expect("JSON");
        let member = |pod| list(&members).iter().find(|member| member["address"] == self.address(pod, 1).to_string());
        assert!(
            list(&members).len() == 3 && (1..=3).all(|pod| member(pod).is_some_and(|own| own["id"] == ids[pod - 1])),
            "{members}"
        );
        for pod in 1..=3 {
            wait::until("the key is read", wait::LONG, || {
                self.etcd(pod, "team-a", "range").contains("dg==").then_some(())
            });
        }
    }

    /// Calls the tenant `team-a` by its Service's name, with a client certificate.
    fn etcd(&self, pod: usize, client: &str, call: &str) -> String {
        let mut curl = self.pki.command("curl");
        curl.args([
            "-q",
            "--silent",
            "--noproxy",
            "*",
            "--cacert",
            "ca.pem",
            "--header",
            "Host: team-a.etcds.svc:8080",
        ]);
        curl.args(["--cert", &format!("{client}.pem"), "--key", &format!("{client}.key")]);
        curl.args(["--data", if call == "put" { r#"{"key":"aw==","value":"dg=="}"# } else { r#"{"key":"aw=="}"# }]);
        text(&curl.arg(format!("https://{}/v3/kv/{call}", self.address(pod, 0))).output().expect("curl starts"))
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn finish(mut process: Process) -> Finished {
    Finished {
        status: process.wait(wait::LONG),
        stdout: process.stdout(),
        stderr: process.stderr(),
        leftover_files: Vec::new(),
    }
}

/// Returns the pods of the StatefulSet, of the job for tenants, and of the job that recovers pod 3.
fn validate(pki: &Pki, backups: &Path) -> [Value; 3] {
    let kubernetes = Kubernetes::start(pki);
    for namespace in ["etcds", "plain"] {
        kubernetes.run_ok(&format!("create namespace {namespace}"));
        let labels = ["enforce", "warn"].map(|mode| format!("pod-security.kubernetes.io/{mode}=restricted")).join(" ");
        kubernetes.run_ok(&format!("label namespace {namespace} {labels}"));
    }
    let kinds = [
        ("monitoring.coreos.com", "ServiceMonitor"),
        ("monitoring.coreos.com", "PrometheusRule"),
        ("cert-manager.io", "Certificate"),
    ];
    let definitions =
        json!({ "apiVersion": "v1", "kind": "List", "items": kinds.map(|(group, kind)| definition(group, kind)) });
    assert!(kubernetes.apply("etcds", definitions.to_string().as_bytes()).status.success());
    kubernetes.run_ok("wait --for condition=established --all customresourcedefinitions --timeout 5m");

    let plain = fs::read_to_string(format!("{DEPLOY}/kubernetes.yaml")).expect("a file");
    let applied = kubernetes.apply("plain", plain.as_bytes());
    assert!(applied.status.success(), "{}", text(&applied));
    let unconfined = kubernetes.apply("plain", plain.replace("RuntimeDefault", "Unconfined").as_bytes());
    assert!(!unconfined.status.success() && text(&unconfined).contains("restricted"), "{}", text(&unconfined));

    // A symbolic link would break when the chart is copied.
    let alerts = ["helm/files", "../monitoring"]
        .map(|dir| fs::read_to_string(format!("{DEPLOY}/{dir}/alerts.yml")).expect("a file"));
    assert!(alerts[0] == alerts[1], "copy examples/monitoring/alerts.yml into the chart");
    kubernetes.install(&json!({}));
    kubernetes.install(&json!({ "replicas": 5, "restore": { "from": "s3://b/p", "identitySecretName": "key" }, "backup": { "secretName": "s3" } }));
    for (values, cause) in [
        (json!({ "backup": { "destinaton": "s3://b/p" } }), "destinaton"),
        (json!({ "tenants": [{ "name": "a", "qouta": "1GiB" }] }), "qouta"),
        (json!({ "tenants": [{ "name": "a", "backup": true }] }), "backup.destination"),
        (json!({ "tenants": [{ "name": "raftlet-nodes" }] }), "Services"),
        (json!({ "tenants": [{ "name": "a" }, { "name": "b", "certificateName": "a" }] }), "same certificateName"),
        (json!({ "tenants": [{ "name": "a" }, { "name": "b", "certificateName": "*" }] }), "the only one"),
    ] {
        let rejected = render(pki, &values);
        assert!(!rejected.status.success() && text(&rejected).contains(cause), "{}", text(&rejected));
    }
    let mut values = json!({
        "tls": { "secretName": "raftlet-tls", "issuerRef": { "kind": "Issuer", "name": "etcd-ca" } },
        "tenants": [{ "name": "team-a", "quota": "1GiB", "backup": true }, { "name": "team-b", "settings": { "AUTO_COMPACTION_RETENTION": "2h" } }],
        "backup": { "destination": backups, "every": "1s", "keep": 1 },
        "monitoring": { "serviceMonitor": true, "alerts": true, "labels": { "release": "prometheus" } },
        "extraArgs": ["--election-min=1s", "--election-max=2s", "--request-timeout=1m"],
    });
    kubernetes.install(&values);
    assert!(kubernetes.run_ok("get --namespace etcds prometheusrule raftlet --output json").contains("RaftletNoQuota"));
    let (nodes, tenants) = (kubernetes.pod("statefulset raftlet"), kubernetes.pod("job raftlet-tenants"));
    values["recover"] = json!({ "pod": 3 });
    kubernetes.install(&values);
    [nodes, tenants, kubernetes.pod("job raftlet-recover")]
}

#[test]
fn the_chart_is_valid_and_its_cluster_survives_lost_volumes() {
    prerequisites::require(&[prerequisites::KUBERNETES, prerequisites::HELM]);
    let (pki, backups) = (Pki::new(), tempfile::tempdir().expect("a directory"));
    ["team-a", "team-b"].into_iter().for_each(|tenant| pki.issue(tenant, tenant, "ca", EC));
    let [spec, tenants, recover] = validate(&pki, backups.path());
    let ports = [(); 3].map(|()| [(); 4].map(|()| Reserved::any().expect("a free port")));
    let mut pods = Pods { pki: &pki, spec, ports, nodes: Default::default() };

    pods.start(1);
    pods.wait(1, 503, "waits for the unreachable seeds");
    pods.start(2);
    pods.start(3);
    (1..=3).for_each(|pod| pods.wait(pod, 200, "ready"));
    // As at an installation and at an upgrade.
    for step in [0, 1]
        .into_iter()
        .flat_map(|_| list(&tenants["initContainers"]).iter().skip(1).chain(list(&tenants["containers"])))
    {
        let args: Vec<&str> = list(&step["args"]).iter().filter_map(Value::as_str).collect();
        assert_eq!(args[..4], ["exec", "raftlet-1", "--", "raftlet"]);
        pods.run_ok(1, &args[4..].join(" "));
    }
    assert!(
        pods.etcd(1, "team-a", "put").contains("revision")
            && pods.etcd(1, "team-b", "put").contains("restricted to /team-b")
    );
    pods.assert_members([1, 2, 3]);
    let (_, metrics) = pods.get(2, &"/_/metrics".into()).expect("metrics");
    for line in [
        r#"raftlet_store_quota_bytes{module="/team-a"} 1073741824"#,
        r#"raftlet_store_quota_bytes{module="/team-b"} 2147483648"#,
    ] {
        assert!(metrics.contains(line), "{metrics}");
    }
    assert_eq!(pods.get(2, &"/team-a/version".into()).map(|found| found.0), Some(404));
    for sidecar in &list(&pods.spec["containers"])[1..] {
        let saving = pods.spawn(2, sidecar, list(&sidecar["args"]));
        wait::until("a backup is saved", wait::LONG, || saving.stdout().contains("saved").then_some(()));
    }
    assert!(backups.path().join("modules/team-a").is_dir());

    let healthy = pods.exec(2, "node replace 3 --send");
    assert!(healthy.stderr.contains("is not an empty node"), "{healthy:?}");
    for (pod, ids) in [(1, [4, 2, 3]), (3, [4, 2, 5]), (1, [6, 2, 5])] {
        pods.lose_volume(pod);
        pods.start(pod);
        pods.wait(pod, 503, "a cluster exists");
        pods.run_ok(2, &format!("node replace raftlet-{pod}.raftlet-nodes:9080 --send"));
        pods.assert_members(ids);
    }

    // Two empty nodes, one of them the first, don't create a cluster while the third is down, nor afterwards.
    pods.stop(3);
    for pod in [1, 2] {
        pods.lose_volume(pod);
        pods.start(pod);
    }
    pods.wait(1, 503, &format!("may have data: {}\n", pods.address(3, 1)));
    pods.start(3);
    pods.wait(1, 503, "a cluster exists");
    pods.wait(3, 503, "leader");
    let without_quorum = pods.exec(3, "node replace 2 --send");
    assert!(without_quorum.stderr.contains("raftlet node recover"), "{without_quorum:?}");
    // The empty nodes don't count as a quorum.
    pods.stop(3);
    let recovered = finish(pods.spawn(3, &recover["containers"][0], list(&recover["containers"][0]["args"])));
    assert!(recovered.status.success(), "{recovered:?}");
    (1..=2).for_each(|pod| pods.stop(pod));
    (1..=3).for_each(|pod| pods.start(pod));
    pods.wait(3, 200, "ready");
    for pod in [1, 2] {
        pods.wait(pod, 503, "a cluster exists");
        pods.run_ok(3, &format!("node invite --send raftlet-{pod}.raftlet-nodes:9080"));
    }
    pods.assert_members([7, 8, 5]);
}
