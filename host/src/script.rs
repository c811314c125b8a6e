//! `raftlet module test`: runs the requests of an `.http` file against a compiled module, in this process.
//!
//! The requests run three times: one by one, with adjacent writes in one batch, and with the state restored from a snapshot
//! halfway through. A module that keeps state outside its store responds differently in one of these runs.
//! `script/requests.rs` parses the file.

mod requests;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use bytes::Bytes;
use clap::Args;
use openraft::EntryPayload;
use raftlet_contract::{Batch, Header, Reply, Request, limits};
use raftlet_entry::codec::log_id;
use raftlet_entry::{BatchId, Entry, EntryHeader, Kind, LEVEL, Proposal};
use raftlet_guest::Engine;
use raftlet_program::Rejection;
use raftlet_program::{BatchReplies, CommandReply, CompiledModule, Compiler, Limits, RequestId, Run, Settings};
use raftlet_state::snapshot::Snapshots;
use raftlet_state::{Activation, ClusterSecret, Queries, Replica};

use super::module::settings::SettingsArgs;
use super::output::{counted, print_line};

/// The time of all requests, in milliseconds since the Unix epoch: 2026-01-01.
const TIME_MS: u64 = 1_767_225_600_000;
const CLUSTER: u64 = 1;

/// Run requests against a module without a cluster, and compare the responses with recorded ones
///
/// SCRIPT is an `.http` file, as used by editors' HTTP clients: requests are separated by ###, and `< FILE` reads a body from a
/// file. The header `raftlet-caller: ann` sets the caller's identity. The expected responses are in SCRIPT.answers, which the first
/// run creates. The clock is fixed at 2026-01-01T00:00:00Z. The command also checks that the module is deterministic: batching and
/// restoring a snapshot must not change any response.
#[derive(Args, Debug)]
#[command(after_help = "Example:\n  raftlet module test shop.wasm requests.http --bless")]
pub struct TestArgs {
    /// Module to test: a WebAssembly component or core module
    pub module: PathBuf,
    /// The .http file that contains the requests
    pub script: PathBuf,
    /// Overwrite the expected responses in SCRIPT.answers with the actual ones
    #[arg(long)]
    pub bless: bool,
    #[command(flatten)]
    pub settings: SettingsArgs,
}

/// How a run groups the requests into batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    /// One request per batch.
    Single,
    /// Adjacent requests of the same kind (reads or writes) share a batch.
    Batched,
    /// Like `Single`, but the state is saved to a snapshot and restored after this many requests.
    Restored(usize),
}

/// A compiler that stores settings unencrypted, because there is no cluster key to encrypt them with.
struct Unsealed(Engine);

impl Compiler for Unsealed {
    fn identity(&self, level: u32) -> &str {
        self.0.identity(level)
    }

    fn compile(&self, module: &[u8], limits: Limits) -> Result<Arc<dyn CompiledModule>, Rejection> {
        self.0.compile(module, limits)
    }

    fn seal(&self, settings: &Settings) -> Result<Vec<u8>, Rejection> {
        serde_json::to_vec(settings).map_err(|e| e.to_string().into())
    }

    fn open(&self, sealed: &[u8]) -> Result<Settings, Rejection> {
        serde_json::from_slice(sealed).map_err(|e| e.to_string().into())
    }
}

impl TestArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let TestArgs { module, script, bless, settings } = self;
        let read = |file: &Path| fs::read(file).with_context(|| format!("cannot read {}", file.display()));
        let module = Bytes::from(read(&module)?);
        let text =
            String::from_utf8(read(&script)?).with_context(|| format!("{} is not valid UTF-8", script.display()))?;
        let dir = script.parent().unwrap_or(Path::new(""));
        let requests = requests::parse(&text, dir).with_context(|| format!("cannot parse {}", script.display()))?;
        let compiler = Arc::new(Unsealed(Engine::new()?));
        let mut settings = settings.read()?;
        settings.retain(|_, value| !value.is_empty());
        let settings = compiler.seal(&settings).map_err(|reason| anyhow!(reason))?;
        let activation = Activation::of(&module, CLUSTER, Limits::default(), compiler.identity(LEVEL));
        // Compile once for all three runs.
        let limits = activation.limits.of_engine(&activation.engine);
        compiler.0.prepare(&activation.digest, limits, &|| Some(module.clone()));
        let activation = Activation { settings, ..activation }.to_bytes();
        // Repeat all reads at the end, where their responses depend on all writes.
        let again = requests.iter().filter(|(_, request)| request.method.is_query());
        let sent: Vec<_> = requests.iter().chain(again).cloned().collect();
        let run = async |mode| run(&compiler, (&module, &activation), &sent, mode).await;
        let single = run(Mode::Single).await?;
        for (mode, condition) in [
            (Mode::Batched, "when adjacent writes run in one batch"),
            (Mode::Restored(requests.len() / 2), "when the state is restored from a snapshot"),
        ] {
            let other = run(mode).await?;
            if let Some(at) = (0..sent.len()).find(|at| single.responses[*at] != other.responses[*at]) {
                let (line, one, two) = (&sent[at].0, &single.responses[at], &other.responses[at]);
                bail!(
                    "the response to {line} changes {condition}:\n{one}\n--- becomes\n{two}\nA module must not keep state outside its store"
                );
            }
            // What a module writes once per batch (`finish`) legitimately depends on the batching.
            if mode != Mode::Batched && single.content != other.content {
                bail!("the stored data changes {condition}; a module must not keep state outside its store");
            }
        }
        let responses: String = requests
            .iter()
            .zip(&single.responses)
            .map(|((line, _), response)| format!("### {line}\n{response}\n\n"))
            .collect();
        let mut recorded = script.into_os_string();
        recorded.push(".answers");
        let recorded = PathBuf::from(recorded);
        let count = counted(requests.len() as u64, "request");
        if bless || !recorded.exists() {
            fs::write(&recorded, &responses).with_context(|| format!("cannot write {}", recorded.display()))?;
            print_line(format_args!("Recorded the responses to {count} in {}", recorded.display()));
            return Ok(());
        }
        // Git may have converted the line endings.
        let [before, responses] =
            [String::from_utf8_lossy(&read(&recorded)?).into(), responses].map(|text| text.replace("\r\n", "\n"));
        if before != responses {
            let differs = before.lines().zip(responses.lines()).enumerate().find(|(_, (old, new))| old != new);
            let (line, old, new) = differs.map_or((0, "", ""), |(at, (old, new))| (at + 1, old, new));
            let file = recorded.display();
            bail!(
                "a response differs from {file}, line {line}:\n- {old}\n+ {new}\nIf the new response is correct, record it with --bless"
            );
        }
        print_line(format_args!("The responses to {count} are as recorded, with and without batching"));
        Ok(())
    }
}

/// The result of one run.
struct Outcome {
    responses: Vec<String>,
    /// The keys and values in the store at the end.
    content: Vec<(Vec<u8>, Vec<u8>)>,
}

async fn run(
    compiler: &Arc<Unsealed>,
    (module, activation): (&Bytes, &Bytes),
    requests: &[(String, Request)],
    mode: Mode,
) -> anyhow::Result<Outcome> {
    let fault = |e: raftlet_program::LocalFault| anyhow!("{}", e.0);
    let mut replica = Replica::new(compiler.clone(), Arc::default());
    replica.state.cluster.secret = ClusterSecret::for_tests().into();
    for (kind, bytes) in [(Kind::ModuleChunk, module.clone()), (Kind::ActivateModule, activation.clone())] {
        replica.apply(&entry(&replica, kind, bytes)).map_err(fault)?;
    }
    if let Some(Err(reason)) = replica.change.as_ref().map(|change| &change.result) {
        bail!("cannot activate the module: {reason}");
    }
    let queries = Queries::start(1)?;
    let mut responses = Vec::new();
    while responses.len() < requests.len() {
        let rest = &requests[responses.len()..];
        let is_query = rest[0].1.method.is_query();
        let same_kind = rest.iter().take_while(|(_, request)| request.method.is_query() == is_query).count();
        let count = if mode == Mode::Batched { same_kind } else { 1 };
        let commands: Vec<Request> = rest[..count].iter().map(|(_, request)| request.clone()).collect();
        let batch = Bytes::from(Batch { commands }.to_bytes());
        let replies = if is_query {
            let run = Run {
                memory_bytes_max: None,
                id: RequestId::of_queries(),
                positions: 0..count as u32,
                reply_bytes_max: limits::REPLIES_BYTES_MAX,
                is_followed: false,
            };
            queries.run(Arc::new(replica.state.clone()), batch, run).await.map_err(|reason| anyhow!(reason))?.0
        } else {
            let done = replica.apply(&entry(&replica, Kind::Batch, batch)).map_err(fault)?;
            done.context("the batch produced no responses")?.replies
        };
        responses.extend(format_replies(replies));
        if mode == Mode::Restored(responses.len()) {
            replica = restored(compiler, replica)?;
        }
    }
    let map = &replica.state.mounts[0].map;
    Ok(Outcome { responses, content: map.iter().map(|entry| (entry.key().to_vec(), entry.value().to_vec())).collect() })
}

fn entry(replica: &Replica, kind: Kind, bytes: Bytes) -> Entry {
    let index = replica.state.applied.map_or(0, |last| last.index + 1);
    let id = BatchId { node: 1, boot: 1, sequence: index };
    let header = EntryHeader { kind, id, time_ms: TIME_MS, digest_index: 0, digest: [0; 16] };
    Entry { log_id: log_id(1, index), payload: EntryPayload::Normal(Proposal { header, bytes }) }
}

/// Saves the state to a snapshot file and loads it again.
fn restored(compiler: &Arc<Unsealed>, replica: Replica) -> anyhow::Result<Replica> {
    let dir = tempfile::tempdir()?;
    let snapshots = Snapshots::open(dir.path())?;
    let loaded = snapshots.load(&snapshots.build(&replica.state())?)?;
    let mut state = raftlet_state::restore(&**compiler, loaded, &raftlet_state::Mounts::default())
        .map_err(|fault| anyhow!("{}", fault.0))?;
    state.state.cluster.secret = replica.state.cluster.secret;
    Ok(Replica::of(state, compiler.clone(), Arc::default()))
}

/// Formats responses for the `.answers` file. Users have these texts in their recorded files, so they must not change.
fn format_replies(replies: BatchReplies) -> impl Iterator<Item = String> {
    replies.into_each().into_iter().map(|reply| match reply {
        CommandReply::Module(reply) => {
            let decoded = raftlet_contract::Replies::from_bytes(&reply.to_archive()).expect("it was checked");
            text_of(&decoded.replies[0])
        }
        CommandReply::Failed(failure) => format!("the command failed: {failure}"),
        CommandReply::Replayed(_) => "the answer to an earlier command with the same Idempotency-Key".into(),
    })
}

fn text_of(reply: &Reply) -> String {
    let mut text = format!("{} {}", reply.status, reply.content_type).trim_end().to_owned();
    for Header { name, value } in &reply.headers {
        text += &format!("\n{name}: {}", String::from_utf8_lossy(value));
    }
    if !reply.body.is_empty() {
        text += &format!("\n\n{}", String::from_utf8_lossy(&reply.body).trim_end());
    }
    text
}
