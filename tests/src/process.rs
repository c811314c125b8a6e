//! Starts, signals and stops one `raftlet` process, and captures its output. It never outlives the test process.

use std::ffi::OsString;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use parking_lot::Mutex;

pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process, set_parent_process_death_signal};

use crate::netns::{self, Machine};
use crate::{paths, wait};

/// How long a signal may take to stop a process, which may be blocked in fsync.
const PAUSE_TIMEOUT: Duration = wait::LONG;

/// A running or ended process whose output goes to files, so that it can be read at any time and no pipe fills up.
#[derive(Debug)]
pub struct Process {
    child: Child,
    name: String,
    stdout: PathBuf,
    stderr: PathBuf,
}

/// The result of a process that has exited by itself.
#[derive(Debug)]
pub struct Finished {
    pub status: ExitStatus,
    pub stdout: String,
    pub stderr: String,
    /// Names of what it left in the temporary directory.
    pub leftover_files: Vec<String>,
}

impl Process {
    /// Starts `raftlet ARGS`. Output is appended to `DIRECTORY/NAME.out` and `DIRECTORY/NAME.err`. `parent_death_signal` is
    /// the signal it gets if the test process is killed.
    pub fn start(name: &str, directory: &Path, args: &[OsString], parent_death_signal: Signal) -> Process {
        Self::start_in(name, directory, args, &[], parent_death_signal)
    }

    /// Starts `raftlet ARGS` with more variables in its environment.
    pub fn start_in(
        name: &str,
        directory: &Path,
        args: &[OsString],
        environment: &[(String, String)],
        parent_death_signal: Signal,
    ) -> Process {
        Self::start_binary(&paths::raftlet(), name, directory, args, environment, parent_death_signal)
    }

    /// Starts a binary other than the one under test.
    pub fn start_binary(
        binary: &Path,
        name: &str,
        directory: &Path,
        args: &[OsString],
        environment: &[(String, String)],
        parent_death_signal: Signal,
    ) -> Process {
        Self::start_with_pre_exec(binary, name, directory, args, environment, move || {
            Ok(set_parent_process_death_signal(Some(parent_death_signal))?)
        })
    }

    /// Starts `raftlet ARGS` on another machine. It gets SIGKILL if the test process is killed.
    pub fn start_on(machine: &Machine, name: &str, directory: &Path, args: &[OsString]) -> Process {
        Self::start_with_pre_exec(&paths::raftlet(), name, directory, args, &[], on(machine))
    }

    /// Runs `lines` in a shell on another machine, with `raftlet` in its `PATH`.
    pub fn run_shell_on(machine: &Machine, name: &str, directory: &Path, lines: &str) -> Process {
        let binary = paths::raftlet();
        let bin_dir = binary.parent().expect("it is in a directory").display();
        let path = format!("{bin_dir}:{}", std::env::var("PATH").unwrap_or_default());
        let shell = Path::new("/bin/sh");
        Self::start_with_pre_exec(
            shell,
            name,
            directory,
            &["-ec".into(), lines.into()],
            &[("PATH".into(), path)],
            on(machine),
        )
    }

    /// `prepare` runs in the new process, and makes system calls only.
    fn start_with_pre_exec(
        binary: &Path,
        name: &str,
        directory: &Path,
        args: &[OsString],
        environment: &[(String, String)],
        prepare: impl FnMut() -> io::Result<()> + Send + Sync + 'static,
    ) -> Process {
        let (stdout, stderr) = (directory.join(format!("{name}.out")), directory.join(format!("{name}.err")));
        let mut command = Command::new(binary);
        command.args(args).stdin(Stdio::null()).stdout(open_append(&stdout)).stderr(open_append(&stderr));
        // Its temporary files are deleted with the test's directory.
        command.env("TMPDIR", directory);
        // Don't pass on the harness's variables, or the settings of the user who runs the tests.
        for (variable, _) in std::env::vars_os() {
            if variable.to_string_lossy().starts_with("RAFTLET_") {
                command.env_remove(variable);
            }
        }
        command.env("RAFTLET_CODE_DIR", paths::code(binary));
        command.envs(environment.iter().map(|(name, value)| (name, value)));
        // SAFETY: it allocates nothing.
        unsafe { command.pre_exec(prepare) };
        let child = spawn(command).unwrap_or_else(|e| panic!("{name} can't be started: {e}"));
        Process { child, name: name.to_owned(), stdout, stderr }
    }

    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Sends a signal; does nothing if the process has ended.
    pub fn signal(&mut self, signal: Signal) {
        if self.exited().is_none() {
            send(self.pid(), signal).unwrap_or_else(|e| panic!("signal {signal:?} to {}: {e}", self.name));
        }
    }

    /// SIGSTOP, and waits until no thread runs any more: the signal only asks the first one, and on a busy machine the
    /// others go on for tens of milliseconds.
    #[track_caller]
    pub fn pause(&mut self) {
        self.signal(Signal::STOP);
        wait::until("all its threads are stopped", PAUSE_TIMEOUT, || {
            (self.exited().is_some() || are_stopped(self.pid())).then_some(())
        });
    }

    pub fn exited(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the child can be waited for")
    }

    /// SIGKILL, and waits until it is gone.
    pub fn kill(&mut self) -> ExitStatus {
        self.signal(Signal::KILL);
        self.child.wait().expect("the child can be waited for")
    }

    #[track_caller]
    pub fn wait(&mut self, timeout: Duration) -> ExitStatus {
        match wait::poll(timeout, || self.exited()) {
            Some(status) => status,
            None => panic!("{} did not end within {timeout:?}; it wrote:\n{}", self.name, tail(&self.stderr(), 30)),
        }
    }

    /// All it wrote so far, also in earlier runs under this name. Bytes that are no UTF-8 are replaced.
    pub fn stdout(&self) -> String {
        read(&self.stdout)
    }

    pub fn stderr(&self) -> String {
        read(&self.stderr)
    }
}

/// Returns a hook that moves a new process into the machine's network namespace.
fn on(machine: &Machine) -> impl FnMut() -> io::Result<()> + Send + Sync + 'static {
    let network = machine.network();
    move || {
        set_parent_process_death_signal(Some(Signal::KILL))?;
        netns::enter(&network)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Runs `raftlet ARGS` to its end.
#[track_caller]
pub fn run<A: Into<OsString> + Clone>(args: &[A], timeout: Duration) -> Finished {
    run_binary(&paths::raftlet(), args, timeout)
}

/// Runs a binary other than the one under test until it exits.
#[track_caller]
pub fn run_binary<A: Into<OsString> + Clone>(binary: &Path, args: &[A], timeout: Duration) -> Finished {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let args: Vec<OsString> = args.iter().cloned().map(Into::into).collect();
    // SIGTERM, so that a command that has children of its own can stop them.
    let mut process = Process::start_binary(binary, "raftlet", directory.path(), &args, &[], Signal::TERM);
    let status = process.wait(timeout);
    let names = fs::read_dir(directory.path()).expect("the directory is there").filter_map(Result::ok);
    let leftover_files =
        names.map(|e| e.file_name().to_string_lossy().into_owned()).filter(|n| !n.starts_with("raftlet."));
    let finished = Finished {
        status,
        stdout: process.stdout(),
        stderr: process.stderr(),
        leftover_files: leftover_files.collect(),
    };
    assert_no_panic("raftlet", &finished.stderr);
    finished
}

/// Sends a signal to a process that need not be our child.
pub fn send(pid: u32, signal: Signal) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(kill_process(pid, signal)?)
}

/// Returns false also for a zombie process.
pub fn is_alive(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the name, which is in parentheses and may contain anything.
    stat.rsplit_once(") ").is_some_and(|(_, rest)| !rest.starts_with(['Z', 'X']))
}

/// Whether no thread of the process runs: all are stopped by SIGSTOP, or gone.
fn are_stopped(pid: u32) -> bool {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    threads.into_iter().all(|thread| {
        let stat = fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with(['T', 't', 'Z', 'X']))
    })
}

/// A process's resource usage.
#[derive(Debug, Clone, Copy)]
pub struct Usage {
    /// The CPU time of all its threads since its start.
    pub cpu: Duration,
    /// Its current resident memory.
    pub resident_bytes: u64,
}

/// Reads a process' usage from Linux' /proc.
#[track_caller]
pub fn usage(pid: u32) -> Usage {
    /// USER_HZ: the unit of the times in /proc, 10 ms on every architecture that Rust's standard library supports.
    const TICK: Duration = Duration::from_millis(10);
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).expect("the process runs");
    let (_, rest) = stat.rsplit_once(") ").expect("a name in parentheses");
    // proc(5): utime and stime are fields 14 and 15; the first after the name is field 3.
    let ticks: u32 = rest.split(' ').skip(11).take(2).map(|n| n.parse::<u32>().expect("a number")).sum();
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the process runs");
    let resident = status.lines().find_map(|l| l.strip_prefix("VmRSS:")?.trim().strip_suffix(" kB"));
    let kib: u64 = resident.and_then(|n| n.parse().ok()).expect("VmRSS in kB");
    Usage { cpu: TICK * ticks, resident_bytes: kib << 10 }
}

/// The last lines of a log.
pub fn tail(text: &str, lines: usize) -> String {
    let all: Vec<&str> = text.lines().collect();
    all[all.len().saturating_sub(lines)..].join("\n")
}

/// Checks for panics, which no user input or fault may cause. A module's own log output is ignored.
#[track_caller]
pub fn assert_no_panic(name: &str, stderr: &str) {
    let is_module_output = |line: &str| line.contains(" module: ") || line.contains("the module trapped");
    let panicked = stderr.lines().any(|line| line.contains("panicked") && !is_module_output(line));
    assert!(!panicked, "{name} panicked:\n{}", tail(stderr, 60));
}

fn open_append(path: &Path) -> File {
    let file = OpenOptions::new().create(true).append(true).open(path);
    file.unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

fn read(path: &Path) -> String {
    String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned()
}

type SpawnRequest = (Command, Sender<io::Result<Child>>);

/// Starts children from one thread that lasts as long as the process: the parent's death signal comes when the
/// *thread* that started the child ends, and tests run in short-lived threads.
fn spawn(command: Command) -> io::Result<Child> {
    static SPAWNER: OnceLock<Mutex<Sender<SpawnRequest>>> = OnceLock::new();
    let spawner = SPAWNER.get_or_init(|| {
        let (requests, queue) = channel::<SpawnRequest>();
        std::thread::spawn(move || {
            for (mut command, reply) in queue {
                // The caller may no longer be waiting.
                let _ = reply.send(command.spawn());
            }
        });
        Mutex::new(requests)
    });
    let (reply, response) = channel();
    let requests = spawner.lock();
    requests.send((command, reply)).expect("the spawner thread never exits");
    response.recv().expect("the spawner answers each order")
}
