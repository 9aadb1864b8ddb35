//! Compares everything that postcard encodes with the bytes in `vectors.txt`. Postcard writes no
//! names, so moving a field or a variant, here or in openraft, would change the bytes unnoticed.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, UNIX_EPOCH};

use data_encoding::HEXLOWER;
use knhk_mesh_leaders::protocol::copies::{Learners, LogPosition, Offer, Origin, Trailer};
use knhk_mesh_leaders::protocol::quotas::{GroupQuotas, Size, Use};
use knhk_mesh_leaders::protocol::renewals::{LeaseGroup, Renewals};
use knhk_mesh_leaders::protocol::{
    Action, Announcement, Answer, Batch, ClaimRequest, Command, GroupId, Holder, Import, Lease,
    Name, Outcome, Position, Query, Request, Rpc, Seat, SeatState, StopOutcome, Term, Types,
    VoterAddress,
};
use knhk_mesh_leaders::raft::log::{Meta, Owner, Source};
use knhk_mesh_node::protocol::streams::{Header, Kind, StreamError};
use knhk_mesh_node::protocol::survey::{Arrival, Report};
use knhk_mesh_node::protocol::{Agent, AgentState, Filter, Holding, MailTrace, NodeKey, encode};
use knhk_mesh_node::protocol::{Answer as NodeAnswer, Request as NodeRequest};
use knhk_mesh_node::protocol::{Inbound, InboxRequest, Question, Standing, Unanswerable};
use knhk_mesh_table::Table;
use openraft::error::{InstallSnapshotError, SnapshotMismatch};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{CommittedLeaderId, Entry, EntryPayload, LogId, Membership, StoredMembership, Vote};

use super::decode;

pub(super) type Samples = Vec<(&'static str, Vec<u8>)>;

const TTL: Duration = Duration::new(30, 500);

pub(super) fn group() -> GroupId {
    GroupId { epoch: 2, random: 300, region: "eu".into(), signature: vec![5, 6] }
}

pub(super) fn name(text: &str) -> Name {
    Name { region: "eu".into(), text: text.into() }
}

pub(super) fn holder() -> Holder {
    Holder { node: [1; 32], agent: "ada".into(), nonce: 400 }
}

fn claim(text: &str, action: Action) -> Command {
    Command::Claim { name: name(text), holder: holder(), action }
}

fn vote() -> Vote<u64> {
    Vote::new_committed(3, 7)
}

pub(super) fn log_id(index: u64) -> LogId<u64> {
    LogId::new(CommittedLeaderId::new(3, 7), index)
}

/// Voter 7 is being replaced by voter 8.
pub(super) fn members() -> Membership<u64, NodeKey> {
    let voters = vec![BTreeSet::from([7]), BTreeSet::from([8])];
    Membership::new(voters, BTreeMap::from([(7, [1; 32]), (8, [2; 32])]))
}

fn meta() -> Meta {
    let last_membership = StoredMembership::new(Some(log_id(4)), members());
    Meta { last_log_id: Some(log_id(9)), last_membership, snapshot_id: "id".into() }
}

fn entry(payload: EntryPayload<Types>) -> Entry<Types> {
    Entry { log_id: log_id(10), payload }
}

pub(super) fn batch(commands: Vec<Command>) -> Entry<Types> {
    entry(EntryPayload::Normal(Batch { after: 5, elapsed: TTL, commands: commands.into() }))
}

/// It has a claim in each state. Voters of two releases have to compute the same table.
fn table() -> Table {
    let mut table = Table::default();
    let first = vec![
        Command::Import(table.export(None, 1).remove(0)),
        Command::Appoint { region: "us".into(), voter: 8, node: [2; 32] },
        claim("done", Action::Take(TTL)),
        claim("done", Action::Done),
        claim("expired", Action::Take(TTL)),
        claim("released", Action::Take(TTL)),
        claim("released", Action::Release),
    ];
    table.apply(&Batch { after: 0, elapsed: TTL, commands: first.into() });
    table.apply(&Batch {
        after: 1,
        elapsed: TTL,
        commands: [claim("held", Action::Take(TTL))].into(),
    });
    table
}

fn leases() -> Vec<Lease> {
    table().list(&name(""), None, Duration::ZERO)
}

fn import() -> Import {
    table().export(None, 2).remove(0)
}

fn agents() -> Vec<Agent> {
    let agent = |state: AgentState| Agent {
        state,
        note: "n".into(),
        ..Agent::new(state.name(), &["rust"])
    };
    AgentState::ALL.map(agent).into()
}

fn index_of(agents: Vec<Agent>) -> Vec<u8> {
    let mut table = knhk_mesh_node::agents::Table::default();
    agents.into_iter().for_each(|agent| drop(table.attach(agent).unwrap()));
    table.index()
}

fn requests() -> Samples {
    let query = |query| encode(&Request::Leader { region: "eu".into(), query });
    let post = |request| {
        let bytes = encode(&NodeRequest::Inbox(request));
        assert!(matches!(Inbound::decode(&bytes), Inbound::Inbox(Some(_))));
        bytes
    };
    let from_agent = "adam".into();
    let to_agent = "eve".into();
    let context = knhk_mesh_node::protocol::TraceContext::sampled([7; 24]);
    let payload = vec![1, 2];
    let trace = Some(context);
    let question = Question { from_agent, to_agent, within_ms: 30_000, payload, trace };
    let rpc = |rpc| encode(&Request::Voter { voter: 8, rpc: Box::new(rpc) });
    let append = AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id(9)),
        entries: vec![batch(vec![Command::Tick])],
        leader_commit: Some(log_id(8)),
    };
    let snapshot =
        InstallSnapshotRequest { vote: vote(), meta: meta(), offset: 6, data: vec![9], done: true };
    let filter = Filter {
        skill: Some("rust".into()),
        state: Some(AgentState::Working),
        region: Some("eu".into()),
        limit: 200,
    };
    let done = ClaimRequest { name: name("a"), holder: holder(), action: Action::Done };
    let trace = MailTrace { incarnation: 2, seq: 300, context };
    vec![
        (
            "claim",
            query(Query::Claim { name: name("a"), holder: holder(), action: Action::Take(TTL) }),
        ),
        ("claims", query(Query::Claims(vec![done]))),
        ("list", query(Query::List { prefix: name("a"), after: Some(name("ab")) })),
        ("changes", query(Query::Changes { prefix: name("a"), since: Some(position()) })),
        ("silent", query(Query::Silent)),
        ("room", query(Query::Quota { name: name(""), node: [2; 32] })),
        ("join", encode(&Request::Join(group()))),
        ("heartbeat", rpc(Rpc::Heartbeat { vote: vote(), has_quorum: false })),
        ("pre_vote", rpc(Rpc::PreVote { last: Some(log_id(9)) })),
        ("vote", rpc(Rpc::Vote(VoteRequest::new(Vote::new(4, 7), Some(log_id(9)))))),
        ("append", rpc(Rpc::Append(append))),
        ("snapshot", rpc(Rpc::Snapshot(snapshot))),
        ("found", rpc(Rpc::FoundGroup(import()))),
        ("agents", encode(&NodeRequest::Agents { filter, after: "ada".into() })),
        ("totals", encode(&NodeRequest::Totals)),
        ("survey", encode(&NodeRequest::Survey { path: vec![[3; 32]] })),
        ("seat", encode(&Request::Seat { region: "eu".into(), voter: 8 })),
        ("has_leader", encode(&Request::HasLeader { region: "eu".into() })),
        ("stop", encode(&Request::Stop { region: "eu".into(), for_good: true })),
        ("campaign", rpc(Rpc::Campaign(vote()))),
        ("take_over", rpc(Rpc::TakeOver(vote()))),
        ("holdings", encode(&NodeRequest::Holdings)),
        ("question", post(InboxRequest::Question(question))),
        ("traces", post(InboxRequest::Traces(vec![trace]))),
        ("withdraw", post(InboxRequest::Withdraw { request_id: 300 })),
        ("seen_at", encode(&NodeRequest::SeenAt)),
        ("unled", encode(&Request::KnowsNoGroup)),
        ("standing", post(InboxRequest::Standing { agent: "eve".into() })),
    ]
}

fn position() -> Position {
    Position { group: group(), changed: 11 }
}

fn answers() -> Samples {
    let mismatch = SnapshotMismatch { expect: ("a", 1).into(), got: ("b", 2).into() };
    let voted = VoteResponse { vote: vote(), vote_granted: false, last_log_id: Some(log_id(9)) };
    let seat =
        |state, announced| Answer::Seat(Seat { state, is_handing_over: true, announced }.into());
    let all = [
        ("no", Answer::No),
        ("yes", Answer::Yes),
        ("granted", Answer::Outcome(Outcome::Granted { fence: 500 })),
        ("applied", Answer::Outcome(Outcome::Applied)),
        ("taken", Answer::Outcome(Outcome::Taken(Box::new(leases().remove(0))))),
        ("outcomes", Answer::Outcomes(vec![Some(Outcome::Applied), None])),
        ("lost", Answer::Outcome(Outcome::Lost)),
        ("full", Answer::Outcome(Outcome::Full)),
        ("elsewhere", Answer::Outcome(Outcome::Elsewhere)),
        ("leases", Answer::Leases(leases())),
        ("changes", Answer::Changes { page: Some(leases()), next: position() }),
        ("silent", Answer::Silent(vec![[2; 32]])),
        ("room", Answer::Quota(Use { used: 3, limit: 300 })),
        ("joined", Answer::Joined(8)),
        ("heartbeat", Answer::Heartbeat { vote: vote(), applied: Some(log_id(9)) }),
        ("vote", Answer::Vote(voted)),
        ("appended", Answer::Append(AppendEntriesResponse::Success)),
        ("partly", Answer::Append(AppendEntriesResponse::PartialSuccess(Some(log_id(9))))),
        ("conflict", Answer::Append(AppendEntriesResponse::Conflict)),
        ("higher_vote", Answer::Append(AppendEntriesResponse::HigherVote(vote()))),
        ("snapshot", Answer::Snapshot(Ok(InstallSnapshotResponse { vote: vote() }))),
        ("mismatch", Answer::Snapshot(Err(InstallSnapshotError::SnapshotMismatch(mismatch)))),
        ("seat_votes", seat(SeatState::Votes, Some(announcement()))),
        ("seat_disk", seat(SeatState::Disk, None)),
        ("seat_copy", seat(SeatState::Copy, None)),
        ("seat_lost", seat(SeatState::Lost, None)),
        ("released", Answer::StopOutcome(StopOutcome::Released)),
        ("no_spare", Answer::StopOutcome(StopOutcome::NoSpare)),
        ("no_successor", Answer::StopOutcome(StopOutcome::NoSuccessor)),
    ];
    all.map(|(name, answer)| (name, encode(&answer))).into()
}

fn answers_of_node() -> Samples {
    let arrival = Arrival {
        frame: [3; 8],
        author: [4; 8],
        via: [5; 8],
        is_message: true,
        written_ms: 1_800_000_000_000,
        after_ms: 12,
    };
    let holding = |byte, entries| Holding { hash: [byte; 32], entries };
    let links = vec![([2; 8], false)];
    let report = Report { root: [1; 8], is_partitioned: true, links, arrivals: vec![arrival] };
    let refused = |cause| NodeAnswer::Reply(Err(cause));
    let all = [
        ("agents", NodeAnswer::Agents(agents())),
        ("totals", NodeAnswer::Totals(vec![1, 2])),
        ("survey", NodeAnswer::Survey(report)),
        ("holdings", NodeAnswer::Holdings([holding(1, 5), holding(2, 6)])),
        ("reply", NodeAnswer::Reply(Ok(vec![1, 2]))),
        ("no_reader", refused(Unanswerable::NoReader)),
        ("asleep", refused(Unanswerable::Asleep)),
        ("detached", refused(Unanswerable::Detached)),
        ("questions_full", refused(Unanswerable::Full)),
        ("node_stopped", refused(Unanswerable::NodeStopped)),
        ("attached", NodeAnswer::Standing(Some(Standing::Attached(AgentState::Working)))),
        ("reading", NodeAnswer::Standing(Some(Standing::Reading))),
        ("no_standing", NodeAnswer::Standing(None)),
        ("seen_at", NodeAnswer::SeenAt(([192, 0, 2, 1], 9).into())),
    ];
    all.map(|(name, answer)| (name, encode(&answer))).into()
}

fn entries() -> Samples {
    let actions = [Action::Take(TTL), Action::Renew(TTL), Action::Done, Action::Release];
    let all = [
        ("blank", entry(EntryPayload::Blank)),
        ("members", entry(EntryPayload::Membership(members()))),
        ("claims", batch(actions.map(|action| claim("a", action)).into())),
        ("appoint", batch(vec![Command::Appoint { region: "us".into(), voter: 8, node: [2; 32] }])),
        ("import", batch(vec![Command::Import(import())])),
        ("tick", batch(vec![Command::Tick])),
    ];
    all.map(|(name, entry)| (name, encode(&entry))).into()
}

pub(super) fn announcement() -> Announcement {
    let voters = vec![VoterAddress { id: 7, node: [1; 32] }, VoterAddress { id: 8, node: [2; 32] }];
    let trailer = Trailer::default();
    Announcement {
        group: group(),
        term: Term { number: 3, winner: 7 },
        index: 4,
        leader: [1; 32],
        voters,
        trailer,
    }
}

fn of_copies() -> [(&'static str, Samples); 3] {
    let copy = LogPosition::new(&group(), Some(LogId::new(CommittedLeaderId::new(3, 7), 9)));
    let in_sync = vec![[2; 32]];
    let behind = vec![[3; 32]];
    let overdue = Some([3; 32]);
    let learners = Learners { revision: 5, in_sync, behind, overdue };
    let origin = Some(Origin { founded_ms: 3, as_of_ms: 2, last_added_ms: 1, source: Some(copy) });
    let trailer = Trailer { learners, origin, ..Trailer::default() };
    let announced = Announcement { trailer, ..announcement() };
    let offer = Offer { goes_first: true, copy: Some(copy), announced: Some(announcement()) };
    let requests = vec![
        ("recover", encode(&Request::Recover { region: "eu".into() })),
        ("copy_part", encode(&Request::CopyPart { region: "eu".into(), copy, offset: 300 })),
        ("table_part", encode(&Request::TablePart { region: "eu".into(), transfer: 7, offset: 9 })),
    ];
    let answers = vec![
        ("offer", encode(&Answer::Offer(offer.into()))),
        ("copy_part", encode(&Answer::CopyPart(vec![1, 2]))),
    ];
    let announcements = vec![("learners", encode(&announced))];
    [("request", requests), ("answer", answers), ("announcement", announcements)]
}

fn of_quotas_and_workers() -> [(&'static str, Samples); 2] {
    let query = |query| encode(&Request::Leader { region: "eu".into(), query });
    let requests = vec![
        ("group_quotas", query(Query::GroupQuotas { name: name(""), node: [2; 32] })),
        (
            "worker_disconnected",
            query(Query::WorkerDisconnected { name: name("q"), holder: holder(), worker: 5 }),
        ),
    ];
    let quotas = GroupQuotas {
        claims: Use { used: 1, limit: 2 },
        tasks: Use { used: 3, limit: 4 },
        fullest_queue: "q".into(),
        fullest_author: Some([2; 32]),
        queues: Use { used: 5, limit: 6 },
        finished: Use { used: 7, limit: 8 },
        task_count: Use { used: 9, limit: 10 },
        finished_count: Use { used: 11, limit: 12 },
        used: Size { bytes: 13, tasks: 14 },
        budget: Some(Size::MIN_BUDGET),
    };
    let answers = vec![("group_quotas", encode(&Answer::GroupQuotas(quotas.into())))];
    [("request", requests), ("answer", answers)]
}

fn of_renewals() -> [(&'static str, Samples); 2] {
    let groups = vec![
        LeaseGroup::new(None, TTL, &[300, 301].into()),
        LeaseGroup::new(Some("q".into()), TTL, &[5].into()),
    ];
    let query = Query::Renew(Renewals { node: [2; 32], region: "eu".into(), groups });
    let request = encode(&Request::Leader { region: "eu".into(), query });
    let answer = encode(&Answer::Outcome(Outcome::Renewed { missing: vec![301] }));
    let busy = encode(&Answer::Outcome(Outcome::Busy));
    [
        ("request", vec![("renew_all", request)]),
        ("answer", vec![("renewed", answer), ("busy", busy)]),
    ]
}

fn stream_messages() -> Samples {
    let message = |is_from_opener, kind, segment: &[u8]| {
        Header { id: 300, is_from_opener, kind }.encode(segment).to_vec()
    };
    let open = Kind::Open { from_agent: "ada".into(), to_agent: "web".into() };
    vec![
        ("open", message(true, open, b"")),
        ("data", message(false, Kind::Data { segment: 5 }, b"hi")),
        ("ack", message(true, Kind::Ack { segments: 8 }, b"")),
        ("reset", message(false, Kind::Reset(StreamError::NotAllowed), b"")),
    ]
}

fn samples() -> BTreeSet<String> {
    let created = Some(UNIX_EPOCH + Duration::new(1_800_000_000, 5));
    let many = (0..65).map(|number| Agent::new(number.to_string(), &["rust"])).collect();
    let kinds = [
        ("request", requests()),
        ("answer", answers()),
        ("answer", answers_of_node()),
        ("announcement", vec![("two_voters", encode(&announcement()))]),
        ("index", vec![("few", index_of(agents())), ("many", index_of(many))]),
        ("entry", entries()),
        ("table", vec![("empty", encode(&Table::default())), ("each_state", encode(&table()))]),
        ("snapshot", vec![("row", encode(&(meta(), &encode(&Table::default())[..])))]),
        (
            "owner",
            vec![(
                "row",
                encode(&Owner { group: group(), id: 7, created, source: Source::Unknown }),
            )],
        ),
        ("vote", vec![("row", encode(&vote()))]),
        ("stream", stream_messages()),
    ];
    let mut lines = BTreeSet::new();
    for (kind, samples) in kinds
        .into_iter()
        .chain(super::task_vectors::all())
        .chain(super::task_vectors::of_version_3())
        .chain(super::task_vectors::of_signatures())
        .chain(super::task_vectors::of_prefetches())
        .chain(super::task_vectors::of_exclusions())
        .chain(super::task_vectors::of_inspection())
        .chain(super::merge_vectors::all())
        .chain(super::result_vectors::all())
        .chain(super::progress_vectors::all())
        .chain(super::settings_vectors::all())
        .chain(super::outage_vectors::all())
        .chain(super::subtask_vectors::all())
        .chain(super::attachment_vectors::all())
        .chain(super::key_vectors::all())
        .chain(super::kept_vectors::all())
        .chain(super::output_vectors::all())
        .chain(super::step_vectors::all())
        .chain(super::clear_vectors::all())
        .chain(super::conversation_vectors::all())
        .chain(super::table_position_vectors::all())
        .chain(super::position_vectors::all())
        .chain(of_copies())
        .chain(of_quotas_and_workers())
        .chain(of_renewals())
    {
        for (name, bytes) in samples {
            lines.insert(format!("{kind} {name} {}", HEXLOWER.encode(&bytes)));
        }
    }
    lines
}

fn pinned() -> impl Iterator<Item = &'static str> {
    include_str!("vectors.txt").lines().filter(|line| !line.starts_with('#'))
}

#[test]
fn the_pinned_bytes_are_written() {
    let pinned: BTreeSet<String> = pinned().map(String::from).collect();
    let samples = samples();
    let new = samples.difference(&pinned).map(String::as_str).collect::<Vec<_>>().join("\n");
    assert!(samples == pinned, "vectors.txt differs. It lacks these lines:\n{new}\n");
}

#[test]
fn the_pinned_bytes_are_read_and_no_flipped_bit_or_cut_in_them_causes_a_panic() {
    for line in pinned() {
        let [kind, _, hex] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let whole = HEXLOWER.decode(hex.as_bytes()).unwrap();
        assert_eq!(decode(kind, &whole).as_ref(), Some(&whole), "{line}");
        for at in (0..whole.len()).step_by(knhk_mesh_testkit::sized(7, 1)) {
            let mut bytes = whole.clone();
            bytes[at] ^= 1 << (at % 8);
            assert_ne!(decode(kind, &whole[..at]).as_ref(), Some(&whole), "{line}");
            let _ = decode(kind, &bytes);
        }
    }
}
