//! The loads that are measured. Each scenario becomes one section of the benchmarks page, and each of its runs one result.

/// Names of the series in tables and charts.
pub const RUST_CLIENT: &str = "Raftlet, Rust client";
pub const PLAIN_HTTP: &str = "Raftlet, plain HTTP";
pub const GRPC: &str = "Raftlet, etcd API";
pub const ETCD: &str = "etcd";
const BASELINE: &str = "fsync baseline";
/// Runs that only prepare data for the next run, and are left out of the page.
pub const FILL: &str = "fill";

/// The system under test.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum System {
    /// A Raftlet cluster that is started with these flags.
    Raftlet {
        nodes: u16,
        settings: &'static [&'static str],
    },
    Etcd,
    /// Three independent HTTP servers that only sync each request to disk.
    Baseline,
}

impl System {
    pub fn is_raftlet(self) -> bool {
        matches!(self, System::Raftlet { .. })
    }
}

/// One invocation of `raftlet bench`.
pub struct Run {
    pub label: String,
    pub system: System,
    pub args: Vec<String>,
    /// Whether the clients use etcd's gRPC API.
    pub is_grpc: bool,
    /// The duration, or None if `args` has a number of operations instead.
    pub seconds: Option<u64>,
    /// Number of consecutive measurements in each round.
    pub windows: usize,
    /// The series that the result belongs to, in tables and charts.
    pub series: &'static str,
    pub clients: u32,
}

pub struct Scenario {
    pub name: &'static str,
    /// The heading of its section.
    pub title: &'static str,
    pub description: &'static str,
    pub runs: Vec<Run>,
    /// Limits `--rounds`, for scenarios that take long or whose runs depend on each other.
    pub rounds_max: usize,
}

pub const THREE_NODES: System = System::Raftlet { nodes: 3, settings: &[] };
pub const ONE_NODE: System = System::Raftlet { nodes: 1, settings: &[] };
/// Three nodes that run the etcd module.
pub const ETCD_MODULE: System = System::Raftlet { nodes: 3, settings: &["--module", "etcd"] };

/// The default duration of a run.
const SECONDS: u64 = 5;
pub const CLIENTS: [u32; 5] = [1, 10, 50, 200, 1_000];

/// The batching modes that are compared, with their flags.
const BATCHING: [(&str, &[&str]); 5] = [
    ("adaptive", &[]),
    ("off", &["--batching", "off"]),
    ("fixed, 10", &["--batching", "fixed", "--batch-max-ops", "10", "--batch-max-delay", "2ms"]),
    ("fixed, 50", &["--batching", "fixed", "--batch-max-ops", "50", "--batch-max-delay", "2ms"]),
    ("fixed, 100", &["--batching", "fixed", "--batch-max-ops", "100", "--batch-max-delay", "2ms"]),
];

fn run(label: &str, system: System, series: &'static str, clients: u32, args: &str) -> Run {
    let mut args: Vec<String> = args.split_whitespace().map(String::from).collect();
    args.extend(["--clients".into(), clients.to_string()]);
    let label = format!("{label}, {clients} clients");
    let is_grpc = [ETCD_MODULE, System::Etcd].contains(&system);
    Run { label, system, args, is_grpc, seconds: Some(SECONDS), windows: 1, series, clients }
}

/// Ends the run after its `--ops`, instead of after a fixed time.
fn until_ops_done(run: Run) -> Run {
    Run { seconds: None, ..run }
}

pub fn all() -> Vec<Scenario> {
    vec![
        Scenario {
            name: "short",
            title: "Short run",
            description: "50,000 writes from 50 clients.",
            runs: vec![
                until_ops_done(run(RUST_CLIENT, THREE_NODES, RUST_CLIENT, 50, "--ops 50000")),
                until_ops_done(run(PLAIN_HTTP, THREE_NODES, PLAIN_HTTP, 50, "--ops 50000 --client direct")),
                until_ops_done(run(ETCD, System::Etcd, ETCD, 50, "--ops 50000")),
            ],
            rounds_max: usize::MAX,
        },
        Scenario {
            name: "sustained",
            title: "Sustained writes",
            description: "Writes from 50 clients for 30 s.",
            runs: vec![
                Run { seconds: Some(30), ..run(RUST_CLIENT, THREE_NODES, RUST_CLIENT, 50, "") },
                Run { seconds: Some(30), ..run(ETCD, System::Etcd, ETCD, 50, "") },
            ],
            rounds_max: 1,
        },
        curve("writes", "Writes", "Writes from 1 to 1,000 clients.", ""),
        curve("reads", "Linearizable reads", "Reads from 1 to 1,000 clients.", "--read-percent 100"),
        Scenario {
            name: "grpc",
            title: "Writes over gRPC",
            description: "The same gRPC client writes to Raftlet's etcd module and to etcd.",
            runs: [1, 50, 1_000]
                .into_iter()
                .flat_map(|clients| {
                    [run(GRPC, ETCD_MODULE, GRPC, clients, ""), run(ETCD, System::Etcd, ETCD, clients, "")]
                })
                .collect(),
            rounds_max: usize::MAX,
        },
        Scenario {
            name: "mixed",
            title: "Mixed load",
            description: "90% linearizable reads and 10% writes.",
            runs: [50, 1_000]
                .into_iter()
                .flat_map(|clients| {
                    [
                        run(RUST_CLIENT, THREE_NODES, RUST_CLIENT, clients, "--read-percent 90"),
                        run(ETCD, System::Etcd, ETCD, clients, "--read-percent 90"),
                    ]
                })
                .collect(),
            rounds_max: usize::MAX,
        },
        Scenario {
            name: "batching",
            title: "Batching modes",
            description: "Writes over plain HTTP with adaptive batching (the default), none, and fixed batch sizes with a 2 ms delay.",
            runs: BATCHING
                .into_iter()
                .flat_map(|(name, settings)| {
                    [1, 50, 1_000].map(|clients| {
                        run(name, System::Raftlet { nodes: 3, settings }, name, clients, "--client direct")
                    })
                })
                .collect(),
            rounds_max: usize::MAX,
        },
        Scenario {
            name: "bulk",
            title: "Batch requests",
            description: "Each request contains 1,000 writes with values of 16 bytes.",
            runs: vec![
                run("Three nodes", THREE_NODES, "bulk", 4, "--bulk 1000 --value-bytes 16"),
                run("One node", ONE_NODE, "bulk, one node", 4, "--bulk 1000 --value-bytes 16"),
            ],
            rounds_max: usize::MAX,
        },
        Scenario {
            name: "size",
            title: "Memory and disk",
            description: "Resident memory and disk space of all three nodes together, after writing a million keys.",
            runs: [
                ("Raftlet, key-value module", THREE_NODES),
                ("Raftlet, etcd module", ETCD_MODULE),
                (ETCD, System::Etcd),
            ]
            .into_iter()
            .map(|(name, system)| until_ops_done(run(name, system, name, 4, "--bulk 100 --ops 1000000")))
            .collect(),
            rounds_max: 1,
        },
        Scenario {
            name: "overload",
            title: "Overload",
            description: "The Rust client offers twice its closed-loop rate to 100,000 keys, three times for 30 s.",
            runs: vec![
                run("Closed loop", THREE_NODES, "peak", 1_000, "--keys 100000"),
                // `TWICE` is replaced with twice the rate of the first run.
                Run {
                    seconds: Some(30),
                    ..run("First overload", THREE_NODES, "overload", 1_000, "--keys 100000 --rate TWICE")
                },
                Run {
                    seconds: Some(30),
                    ..run("Second overload", THREE_NODES, "overload", 1_000, "--keys 100000 --rate TWICE")
                },
                Run {
                    seconds: Some(30),
                    ..run("Third overload", THREE_NODES, "overload", 1_000, "--keys 100000 --rate TWICE")
                },
            ],
            rounds_max: 1,
        },
        Scenario {
            name: "state",
            title: "Store size",
            description: "The Rust client writes values of 16 bytes to stores of three sizes, five times each.",
            runs: [("10,000 keys", "10000"), ("1 million keys", "990000"), ("10 million keys", "9000000")]
                .into_iter()
                .flat_map(|(label, ops)| {
                    let fill = format!("--bulk 1000 --value-bytes 16 --ops {ops}");
                    [
                        until_ops_done(run(&format!("filling up to {label}"), THREE_NODES, FILL, 4, &fill)),
                        // Several measurements, because only some of them overlap with a snapshot.
                        Run { windows: 5, ..run(label, THREE_NODES, RUST_CLIENT, 50, "--value-bytes 16") },
                    ]
                })
                .collect(),
            rounds_max: 1,
        },
    ]
}

/// The same operations on every system, for each number of clients in [`CLIENTS`].
fn curve(name: &'static str, title: &'static str, description: &'static str, args: &str) -> Scenario {
    let direct = format!("{args} --client direct");
    let runs = CLIENTS.into_iter().flat_map(|clients| {
        // The baseline supports only writes.
        let baseline = args.is_empty().then(|| run(BASELINE, System::Baseline, BASELINE, clients, &direct));
        let others = [
            run(RUST_CLIENT, THREE_NODES, RUST_CLIENT, clients, args),
            run(PLAIN_HTTP, THREE_NODES, PLAIN_HTTP, clients, &direct),
            run(ETCD, System::Etcd, ETCD, clients, args),
        ];
        others.into_iter().chain(baseline)
    });
    Scenario { name, title, description, runs: runs.collect(), rounds_max: usize::MAX }
}
