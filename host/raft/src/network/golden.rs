//! Golden tests that pin the messages and files of released nodes.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fs;
use std::path::Path;

use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request};
use hyper_util::rt::TokioIo;
use openraft::raft::{AppendEntriesRequest, TransferLeaderError, TransferLeaderRequest, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use raftlet_disk::{read_checked, write_checked};
use raftlet_entry::codec::log_id;
use raftlet_entry::testing::{assert_golden, case, entry, membership};
use raftlet_entry::{BatchId, Kind, Member, NodeId, SnapshotMeta, StoredMembership, Vote};
use raftlet_state::health::{DigestKind, Quarantine};
use raftlet_state::{Activation, TaskId, skips};
use tokio::net::TcpListener;
use tokio_rustls::{TlsAcceptor, TlsStream};

use crate::audit::modules::ModuleReport;
use crate::audit::quarantine;
use crate::audit::round::Report;
use crate::audit::{MajorityDigest, NoMajority};
use crate::members::identity::Identity;
use crate::members::invitation::Invitation;
use crate::members::joining::{self, JoinRequest, JoinResponse};
use crate::members::rekey::Rekey;
use crate::members::secret::{self, Keys};
use crate::network::Peers;
use crate::network::handshake::Caller;
use crate::network::message::tests::{bytes_of, read};
use crate::network::message::{AppendResult, Appended, Call, Forward, Message, PeerResponse};
use crate::network::tls::authority_of;
use crate::snapshots::serving::Offer;
use crate::{Listed, MemberChange};

const KEY: secret::Key = [7; 32];

fn keys() -> Keys {
    Keys { valid: vec![KEY], old: vec![[6; 32]] }
}

fn invitation() -> Invitation {
    Invitation {
        id: 7,
        cluster: 0xc1,
        authority: [3; 32],
        members: vec!["10.0.0.1:9080".into()],
        expires_ms: 1_700_000_000_123,
        is_learner: true,
        replaces: Some(3),
    }
}

fn offer() -> Offer {
    let last_membership = StoredMembership::new(Some(log_id(4, 300)), membership());
    Offer {
        name: "name".into(),
        bytes: 600,
        meta: SnapshotMeta { last_log_id: Some(log_id(5, 1_000)), last_membership },
    }
}

fn calls() -> Vec<Call> {
    let (vote, last) = (Vote::new(5, 2), Some(log_id(4, 300)));
    let id = BatchId { node: 1, boot: 0xb007, sequence: 3 };
    let activation = Activation { path: "/shop".into(), ..Activation::read(&[0; 48]).unwrap() };
    let majority = |what| Call::MajorityDigest(MajorityDigest { what, index: 300, expected: [8; 16] });
    let enter = MemberChange::Join { invitation: invitation(), address: "10.0.0.5:9080".into(), identity: 0x1d05 };
    let changes = [
        enter,
        MemberChange::Remove(3),
        MemberChange::Promote(3),
        MemberChange::Demote(3),
        MemberChange::Move(3, "10.0.0.6:9080".into()),
        MemberChange::Rekey(KEY),
    ];
    let mut calls = vec![
        Call::Vote(VoteRequest { vote, last_log_id: last, leadership_transfer_from: Some(vote) }.into()),
        Call::PreVote(VoteRequest::new(vote, None).into()),
        Call::TransferLeader(TransferLeaderRequest::new(Vote::new_committed(5, 2), 3, last).into()),
        Call::Join { cluster: 0xc1, keys: keys() },
        Call::Rekey(Rekey::Accept(KEY)),
        Call::Rekey(Rekey::Use(KEY)),
        Call::Rekey(Rekey::Forget(KEY)),
        Call::TransferLeadershipTo { node: 3 },
        Call::Audit { indices: vec![300, 301] },
        majority(DigestKind::Chain),
        majority(DigestKind::Content),
        Call::SuspendApply(NoMajority { what: DigestKind::Chain, index: 300, digests: "1: 08".into() }),
        Call::RequestAudit,
        Call::ListMembers,
        Call::Prepare { id, activation },
        Call::OfferSnapshot { at_least: 300 },
        Call::SnapshotChunk { name: "name".into(), offset: 300, bytes: 400 },
        Call::InstallSnapshot { vote: vote.into(), offer: offer() },
    ];
    calls.extend(changes.map(Call::Members));
    calls
}

fn answers() -> Vec<PeerResponse> {
    let (vote, last) = (Vote::new(5, 2), Some(log_id(4, 300)));
    let listed = Listed {
        id: 3,
        address: "10.0.0.3:9080".into(),
        state: "voter".into(),
        replaces: Some(2),
        behind: Some(300),
        answers: Some(true),
    };
    let report = Report {
        applied: Some(300),
        chain: vec![Some([8; 16]), None],
        contents: vec![(299, [9; 16])],
        quarantined: true,
        held: true,
        mismatch: Some((DigestKind::Content, 298)),
    };
    let changed = TransferLeaderError::VoteChanged { expected: vote, actual: Vote::new(6, 3) };
    let not_flushed = TransferLeaderError::LogNotFlushed { expected: last, actual: None };
    vec![
        PeerResponse::Vote(VoteResponse::new(vote, last, true).into()),
        PeerResponse::LeaderTransferred(Ok(())),
        PeerResponse::LeaderTransferred(Err(changed.into())),
        PeerResponse::LeaderTransferred(Err(not_flushed.into())),
        PeerResponse::Done,
        PeerResponse::Member(3),
        PeerResponse::Refused("no".into()),
        PeerResponse::Members(vec![listed]),
        PeerResponse::Report(report),
        PeerResponse::SnapshotOffered(Box::new(offer())),
        PeerResponse::SnapshotGone,
        PeerResponse::SnapshotComing { have: 300 },
        PeerResponse::SnapshotInstalled { vote: vote.into() },
        PeerResponse::SnapshotDamaged("block 3".into()),
    ]
}

#[test]
fn messages_have_the_released_bytes() {
    use Kind::*;
    let (id, vote) = (log_id(4, 300), Vote::new_committed(5, 2));
    let append =
        AppendEntriesRequest { vote, prev_log_id: Some(id), entries: vec![entry(5, 301, 3)], leader_commit: Some(id) };
    let results = [
        AppendResult::Matching(Some(id.into())),
        AppendResult::Matching(None),
        AppendResult::Conflict(id.into()),
        AppendResult::HigherVote(vote.into()),
    ];
    let appended = results.map(|result| {
        Message::Appended(Appended { result, time_ms: 1_700_000_000_123, low: true, has_subscribers: false })
    });
    let kinds = [
        Batch,
        ModuleChunk,
        ActivateModule,
        Checkpoint,
        MigrateModule,
        RemoveModule,
        ChangeTokens,
        Tick,
        ChangeSchedule,
    ];
    let forwarded = kinds.map(|kind| {
        let id = BatchId { node: 1, boot: 0xb007, sequence: 3 };
        Message::Forward(Forward { term: 5, kind, id, basis: None, bytes: Bytes::from_static(b"batch") })
    });
    let others = [
        Message::Nack { sequence: 300, term: 5, full: true },
        Message::ReadIndex { round: 300, term: None },
        Message::ReadIndexResponse { round: 300, index: Some(301) },
        Message::ReadIndexResponse { round: 300, index: None },
        Message::Ping,
        Message::Pong,
        Message::Chunk(Bytes::from_static(b"piece")),
    ];
    let calls = calls().into_iter().map(Message::Call);
    let messages = [Message::Append(append)].into_iter().chain(appended).chain(calls);
    let messages = messages.chain(answers().into_iter().map(Message::Response)).chain(forwarded).chain(others);
    let line =
        |message| case(format!("kind {}", bytes_of(&message)[4]), &message, bytes_of, |bytes| read(bytes).unwrap());
    assert_golden("messages", messages.map(line));
    let since_level_2 = [Message::Interrupted(vec![(5, 0xb007, 300)])];
    assert_golden("messages-2", since_level_2.map(line));
    let task = TaskId::new(300, "/shop");
    let since_level_4 = [
        Message::Call(Call::AuditModules { tasks: vec![task], finished: vec![task] }),
        Message::Call(Call::ModuleMajorityDigest { task, expected: [8; 16] }),
        Message::Response(PeerResponse::ModuleReport(Some(ModuleReport {
            newest: vec![task],
            digests: vec![Some([8; 16]), None],
        }))),
    ];
    assert_golden("messages-4", since_level_4.map(line));
    let result = AppendResult::Matching(Some(id.into()));
    let since_level_5 = [
        Message::Call(Call::MembersAt { change: MemberChange::Demote(3), basis: 300 }),
        Message::Notice(AppendEntriesRequest {
            vote,
            prev_log_id: Some(id),
            entries: Vec::new(),
            leader_commit: Some(id),
        }),
        Message::Appended(Appended { result, time_ms: 1_700_000_000_123, low: false, has_subscribers: true }),
    ];
    assert_golden("messages-5", since_level_5.map(line));
}

#[test]
fn invitations_have_the_released_form() {
    let seal = |invitation: &Invitation| invitation.seal(&KEY);
    let open = |bytes: &[u8]| Invitation::open(std::str::from_utf8(bytes).unwrap(), &KEY, 0).unwrap();
    let join_request =
        JoinRequest { invitation: "raftlet-invite-".into(), address: "10.0.0.5:9080".into(), identity: 0x1d05 };
    let join_response = JoinResponse { node: 5, members: [(1, "10.0.0.1:9080".into())].into(), keys: keys() };
    assert_golden(
        "joining",
        [
            case("invitation", &invitation(), seal, open),
            // The CA hash is part of every invitation, so its derivation must not change.
            format!("authority: {}", authority_of(&KEY).unwrap().escape_ascii()),
            case(
                "knock",
                &join_request,
                |k| serde_json::to_vec(k).unwrap(),
                |bytes| serde_json::from_slice(bytes).unwrap(),
            ),
            case(
                "welcome",
                &join_response,
                |w| serde_json::to_vec(w).unwrap(),
                |bytes| serde_json::from_slice(bytes).unwrap(),
            ),
        ],
    );
}

fn file<T>(name: &str, value: T, write: impl Fn(&Path, &T), read: impl Fn(&Path) -> T) -> String {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(name);
    let written = |value: &T| {
        write(dir.path(), value);
        fs::read(&path).unwrap()
    };
    case(name, &value, written, |bytes| {
        fs::write(&path, bytes).unwrap();
        read(dir.path())
    })
}

#[test]
fn files_have_the_released_form() {
    let members: BTreeMap<NodeId, String> = [(1, "10.0.0.1:9080".into()), (2, "10.0.0.2:9080".into())].into();
    let identity = |cluster| {
        let mut identity = Identity::member(5, 0x1d05, 0xc1);
        identity.cluster = cluster;
        file("identity.json", identity, |dir, id| id.save(dir).unwrap(), |dir| Identity::read(dir).unwrap())
    };
    let in_quarantine = |what| {
        let quarantine =
            Quarantine { what, index: 300, ours: "08".into(), theirs: "09".into(), time_ms: 1_700_000_000_123 };
        let read = |dir: &Path| quarantine::read(dir).unwrap().unwrap();
        file("quarantine.json", quarantine, |dir, q| quarantine::write(dir, q).unwrap(), read)
    };
    let skipped = [(300, raftlet_state::health::Checksum([8; 8]))].into();
    assert_golden(
        "files",
        [
            identity(Some(0xc1)),
            identity(None),
            file(
                "members.json",
                members,
                |dir, m| joining::save_members(dir, m).unwrap(),
                |dir| joining::members(dir).unwrap(),
            ),
            file(
                "cluster-key.json",
                keys(),
                |dir, k| secret::save(dir, k).unwrap(),
                |dir| secret::of_member(dir).unwrap(),
            ),
            in_quarantine(DigestKind::Chain),
            in_quarantine(DigestKind::Content),
            file(
                "skip.json",
                skipped,
                |dir, s| skips::write(dir, Clone::clone(s)).unwrap(),
                |dir| skips::read(dir).unwrap(),
            ),
            file(
                "joining.json",
                0x1d05_u64,
                |dir, identity| write_checked(dir, "joining.json", identity).unwrap(),
                |dir| read_checked(dir, "joining.json").unwrap().unwrap(),
            ),
        ],
    );
}

/// Formats a request or status line and the headers that released nodes read.
fn headers_of(first: String, headers: &HeaderMap) -> String {
    let names = ["connection", "upgrade", "raftlet-node", "raftlet-target", "raftlet-identity", "raftlet-cluster"];
    let found = names.iter().filter_map(|name| Some(format!("\n{name}: {}", headers.get(*name)?.to_str().unwrap())));
    first + &found.collect::<String>()
}

#[tokio::test]
async fn a_handshake_has_the_released_headers() {
    let dir = tempfile::tempdir().unwrap();
    secret::save(dir.path(), &keys()).unwrap();
    let peers = |node| {
        let me = Identity::member(node, 0x1d00 + node, 0xc1);
        Peers::new(dir.path().into(), me, BTreeMap::new()).unwrap()
    };
    let (caller, called) = (peers(1), peers(2));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sent, received) = (Mutex::default(), Mutex::default());
    let service = service_fn(|request: Request<Incoming>| {
        let response =
            called.admit(&request, true).map(|_| called.upgrade_response()).unwrap_or_else(|rejection| rejection);
        *received.lock() = headers_of(response.status().to_string(), response.headers());
        *sent.lock() = request.map(drop);
        std::future::ready(Ok::<_, Infallible>(response))
    });
    let serve = async {
        let (stream, _) = listener.accept().await.unwrap();
        let stream = TlsAcceptor::from(called.tls().server.clone()).accept(stream).await.unwrap();
        let stream = TokioIo::new(TlsStream::from(stream));
        http1::Builder::new().serve_connection(stream, service).with_upgrades().await.unwrap();
    };
    let (handshake, ()) = tokio::join!(caller.dial_at(2, &address, Some(0x1d02)), serve);
    let expected = Caller { node: 2, identity: 0x1d02, cluster: Some(0xc1) };
    assert_eq!(handshake.map(|(.., caller)| caller).unwrap(), expected);
    let request: Request<()> = sent.into_inner();
    let sent = headers_of(format!("{} {}", request.method(), request.uri()), request.headers());
    let lines = [sent, received.into_inner()];
    assert_golden("handshake", lines.map(|text| text.escape_debug().to_string()));

    // Released nodes match these phrases.
    let _ = called.member.set(Box::new(|id| (id == 3).then(Member::default)));
    let _ = called.removed.set(Box::new(|id| id == 4));
    let removed = "was removed from this cluster; a new member starts on an empty folder, with an invitation";
    for (node, words) in [("3", "came back with another identity"), ("4", removed)] {
        let mut request = request.clone();
        request.headers_mut().insert("raftlet-node", node.parse().unwrap());
        let rejection = called.admit(&request, true).unwrap_err().into_body().collect().await.unwrap().to_bytes();
        assert!(String::from_utf8_lossy(&rejection).contains(words), "{rejection:?}");
    }
}
