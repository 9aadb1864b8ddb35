//! Typed requests about Raft groups, claims and tasks, like those of
//! [`knhk_mesh_node::protocol::typed`].

use knhk_mesh_node::protocol::TypedRequest;
use openraft::error::InstallSnapshotError;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use openraft::{LogId, Vote};

use super::attachments::SharedBytes;
use super::attempts::{Fingerprint, Logs, Novelty, WorkerRow};
use super::changes::{ChangePage, ChangesQuery};
use super::copies::{LogComparison, LogEnd, LogPosition, Offer};
use super::forgotten::ForgottenFailures;
use super::held::{HeldPage, HeldQuery};
use super::inspection::{BatchQuery, FailureGroup, LastHour, Search, SearchStep};
use super::kept::{WorkPage, WorkQuery};
use super::keys::{KeyPage, KeyQuery};
use super::merge::EventRow;
use super::output::{AttemptPage, AttemptQuery};
use super::quotas::{BudgetChange, GroupQuotas};
use super::renewals::Renewals;
use super::results::{FinishedIds, LogTime, ResultPage, ResultQuery};
use super::settings::Settings;
use super::steps::StepRow;
use super::subtasks::{EarlierStarts, QuestionPage, TreeRow};
use super::tasks::{ContentUse, Counts, Task, TaskQuery, TaskReply, TaskRequest, TaskSpec};
use super::throttle::Obstacles;
use super::{
    Action, Answer, GroupId, Holder, Lease, Name, NodeKey, Outcome, Position, Query, Request,
    RequestError, Rpc, Seat, StopOutcome, Types, VoterId, encode,
};

/// Takes the reply out of an answer; `None` if the answer is of another kind.
pub(crate) type ReadReply<R> = fn(Answer) -> Option<R>;

/// A request with a reply of type `R`. `B` is [`Request`], or a part of one: a [`Query`] or a
/// [`TaskQuery`] for a leader, or an [`Rpc`] for a voter.
///
/// It holds a function instead of implementing a trait, so that the code that sends requests is
/// compiled once.
pub struct Typed<R, B = Request> {
    pub(crate) body: B,
    pub(crate) read_reply: ReadReply<R>,
}

impl<R> TypedRequest for Typed<R> {
    type Reply = R;

    fn encode(&self) -> Vec<u8> {
        encode(&self.body)
    }

    fn may_resend(&self) -> bool {
        self.body.may_resend()
    }

    fn reply_in(&self, answer: &[u8]) -> Result<R, RequestError> {
        (self.read_reply)(Answer::read(answer)?).ok_or(RequestError::Unreadable)
    }
}

impl<R> Typed<R, Query> {
    /// Addresses the query to the leader of the group of `region`.
    pub(crate) fn for_group(self, region: String) -> Typed<R> {
        Typed { body: Request::Leader { region, query: self.body }, read_reply: self.read_reply }
    }
}

impl<R> Typed<R, TaskQuery> {
    /// Addresses the query to the queue `name`.
    pub(crate) fn for_queue(self, name: Name) -> Typed<R, Query> {
        Typed { body: Query::ReadQueue { name, query: self.body }, read_reply: self.read_reply }
    }
}

impl<R> Typed<R, Rpc> {
    /// Addresses the call to the voter `id`.
    pub fn for_voter(self, id: VoterId) -> Typed<R> {
        Typed {
            body: Request::Voter { voter: id, rpc: Box::new(self.body) },
            read_reply: self.read_reply,
        }
    }
}

/// Builds a [`Typed`] from its body, and the match arms that turn an answer into its reply.
macro_rules! typed {
    ($body:expr, $($answer:pat => $reply:expr),+ $(,)?) => {
        Typed {
            body: $body,
            read_reply: |answer| match answer {
                $($answer => Some($reply),)+
                _ => None,
            },
        }
    };
}

// Requests to any member.

/// Asks for a page of what a region holds of a node.
pub fn held_in_region(query: HeldQuery) -> Typed<HeldPage> {
    typed!(Request::HeldInRegion(Box::new(query)), Answer::HeldInRegion(page) => *page)
}

/// Asks for the output of a running attempt, from `offsets` on.
pub fn live_log(queue: Name, fence: u64, offsets: [u64; 2]) -> Typed<Box<Logs>> {
    typed!(Request::LiveLog { queue, fence, offsets }, Answer::LiveLog(tails) => tails)
}

/// Waits until a running attempt has output beyond `offsets`.
pub fn wait_for_log(queue: Name, fence: u64, offsets: [u64; 2]) -> Typed<()> {
    typed!(Request::WaitForLog { queue, fence, offsets }, Answer::Yes => ())
}

// Requests about Raft groups.

/// Asks a node to keep a log for `group`, and returns the id of that log.
pub fn join(group: GroupId) -> Typed<VoterId> {
    typed!(Request::Join(group), Answer::Joined(id) => id)
}

pub(crate) fn seat(region: String, id: VoterId) -> Typed<Seat> {
    typed!(Request::Seat { region, voter: id }, Answer::Seat(seat) => *seat)
}

pub(crate) fn has_leader(region: String) -> Typed<()> {
    typed!(Request::HasLeader { region }, Answer::Yes => ())
}

pub(crate) fn knows_no_group() -> Typed<()> {
    typed!(Request::KnowsNoGroup, Answer::Yes => ())
}

pub(crate) fn stop(region: String, for_good: bool) -> Typed<StopOutcome> {
    typed!(Request::Stop { region, for_good }, Answer::StopOutcome(outcome) => outcome)
}

pub(crate) fn recover(region: String) -> Typed<Offer> {
    typed!(Request::Recover { region }, Answer::Offer(offer) => *offer)
}

pub(crate) fn copy_part(region: String, copy: LogPosition, offset: u64) -> Typed<Vec<u8>> {
    typed!(Request::CopyPart { region, copy, offset }, Answer::CopyPart(bytes) => bytes)
}

/// The reply is `None` if the table must not get into the region of the caller.
pub(crate) fn table_part(region: String, transfer: u64, offset: u64) -> Typed<Option<Vec<u8>>> {
    typed!(
        Request::TablePart { region, transfer, offset },
        Answer::CopyPart(bytes) => Some(bytes),
        Answer::Outcome(Outcome::Elsewhere) => None,
    )
}

pub(crate) fn compare_log(group: GroupId, end: LogEnd) -> Typed<LogComparison> {
    typed!(Request::CompareLog { group, end }, Answer::LogComparison(comparison) => *comparison)
}

pub(crate) fn discard_log(group: GroupId, id: VoterId) -> Typed<()> {
    typed!(Request::DiscardLog { group, voter: id }, Answer::Yes => ())
}

pub(crate) fn has_contents(id: VoterId, applied: u64) -> Typed<()> {
    typed!(Request::HasContents { voter: id, applied }, Answer::Yes => ())
}

// Calls between voters.

#[derive(Clone, Copy)]
pub(crate) struct HeartbeatReply {
    pub(crate) vote: Vote<VoterId>,
    /// The last entry that the voter has applied.
    pub(crate) applied: Option<LogId<VoterId>>,
}

pub(crate) fn heartbeat(vote: Vote<VoterId>, has_quorum: bool) -> Typed<HeartbeatReply, Rpc> {
    let rpc = Rpc::Heartbeat { vote, has_quorum };
    typed!(rpc, Answer::Heartbeat { vote, applied } => HeartbeatReply { vote, applied })
}

pub(crate) fn vote(request: VoteRequest<VoterId>) -> Typed<VoteResponse<VoterId>, Rpc> {
    typed!(Rpc::Vote(request), Answer::Vote(response) => response)
}

/// Raft's request to append entries.
pub fn append(request: AppendEntriesRequest<Types>) -> Typed<AppendEntriesResponse<VoterId>, Rpc> {
    typed!(Rpc::Append(request), Answer::Append(response) => response)
}

pub(crate) fn snapshot(
    request: InstallSnapshotRequest<Types>,
) -> Typed<Result<InstallSnapshotResponse<VoterId>, InstallSnapshotError>, Rpc> {
    typed!(Rpc::Snapshot(request), Answer::Snapshot(result) => result)
}

/// A call that a voter accepts or refuses: a pre-vote, a campaign, or a part of a new group.
pub(crate) fn yes_or_no(rpc: Rpc) -> Typed<(), Rpc> {
    typed!(rpc, Answer::Yes => ())
}

// Queries to a leader.

pub(crate) fn claim(name: Name, holder: Holder, action: Action) -> Typed<Outcome, Query> {
    typed!(Query::Claim { name, holder, action }, Answer::Outcome(outcome) => outcome)
}

pub(crate) fn renew(renewals: Renewals) -> Typed<Outcome, Query> {
    typed!(Query::Renew(renewals), Answer::Outcome(outcome) => outcome)
}

pub(crate) fn task_request(request: TaskRequest) -> Typed<Outcome, Query> {
    typed!(Query::TaskRequests(vec![request]), Answer::Outcome(outcome) => outcome)
}

/// One or several claims or task requests. The reply has `None` for each one that was refused.
pub(crate) fn batch(query: Query) -> Typed<Vec<Option<Outcome>>, Query> {
    typed!(query, Answer::Outcome(one) => vec![Some(one)], Answer::Outcomes(all) => all)
}

pub(crate) fn leases(prefix: Name, after: Option<Name>) -> Typed<Vec<Lease>, Query> {
    typed!(Query::List { prefix, after }, Answer::Leases(page) => page)
}

/// The reply to a [`Query::Changes`].
pub(crate) struct Changes {
    /// `None` if some were missed.
    pub(crate) page: Option<Vec<Lease>>,
    pub(crate) next: Position,
}

pub(crate) fn changes(prefix: Name, since: Option<Position>) -> Typed<Changes, Query> {
    let query = Query::Changes { prefix, since };
    typed!(query, Answer::Changes { page, next } => Changes { page, next })
}

pub(crate) fn silent_voters() -> Typed<Vec<NodeKey>, Query> {
    typed!(Query::Silent, Answer::Silent(voters) => voters)
}

/// Asks for the use of a group's quotas.
pub fn group_quotas(name: Name, node: NodeKey) -> Typed<GroupQuotas, Query> {
    typed!(Query::GroupQuotas { name, node }, Answer::GroupQuotas(quotas) => *quotas)
}

/// Changes the budget of a group's tasks.
pub fn change_budget(name: Name, change: BudgetChange) -> Typed<Outcome, Query> {
    typed!(Query::ChangeBudget { name, change }, Answer::Outcome(outcome) => outcome)
}

// Queries about a queue.

/// `query` is one of those that are answered with counts.
pub fn counts(query: TaskQuery) -> Typed<Counts, TaskQuery> {
    typed!(
        query,
        Answer::TaskReply(TaskReply::Counts(counts)) => counts,
        Answer::TaskReply(TaskReply::NeedsInput(mut counts)) => {
            counts.needs_input = true;
            counts
        },
        Answer::TaskReply(TaskReply::AllCounts { counts: all, forgotten, epoch }) => {
            let mut counts = all.in_epoch(epoch);
            counts.forgotten = forgotten;
            counts
        },
    )
}

/// `query` is one of those that are answered with tasks.
pub fn tasks(query: TaskQuery) -> Typed<Vec<Task>, TaskQuery> {
    typed!(query, Answer::TaskReply(TaskReply::Tasks(tasks)) => tasks)
}

/// Asks for a page of queues, with their counts.
pub fn queues() -> Typed<Vec<(String, Counts)>, TaskQuery> {
    typed!(TaskQuery::Queues, Answer::TaskReply(TaskReply::Queues(page)) => page)
}

pub(crate) fn settings(after: Option<String>) -> Typed<Vec<Settings>, TaskQuery> {
    typed!(TaskQuery::Settings { after }, Answer::TaskReply(TaskReply::Settings(page)) => page)
}

pub(crate) fn forgotten_failures(from: Option<String>) -> Typed<Vec<ForgottenFailures>, TaskQuery> {
    typed!(
        TaskQuery::ForgottenFailures { from },
        Answer::TaskReply(TaskReply::ForgottenFailures(page)) => page,
    )
}

/// Asks for a page of the attempts in a tree of tasks.
pub fn tree_attempts(query: AttemptQuery) -> Typed<Option<Box<AttemptPage>>, TaskQuery> {
    let query = TaskQuery::TreeAttempts(Box::new(query));
    typed!(query, Answer::TaskReply(TaskReply::TreeAttempts(page)) => page)
}

/// Asks for the task `id` with its subtasks and steps.
pub fn tree(id: String) -> Typed<Vec<TreeRow>, TaskQuery> {
    typed!(
        TaskQuery::Tree { id },
        Answer::TaskReply(TaskReply::Tree(rows)) => rows,
        Answer::TaskReply(TaskReply::TreeWithSteps(rows)) => join_steps(rows),
    )
}

fn join_steps(pairs: Vec<(TreeRow, Option<StepRow>)>) -> Vec<TreeRow> {
    let mut rows = Vec::with_capacity(pairs.len());
    for (mut row, step) in pairs {
        // Language models read the name, so it has to be one that a worker could have chosen.
        if step.as_ref().is_none_or(|step| TaskSpec::is_key(&step.name)) {
            row.step = step;
            rows.push(row);
        }
    }
    rows
}

/// A page of steps and waits, and whether more follow.
pub fn steps(id: String, after: u64) -> Typed<Option<(Vec<Task>, bool)>, TaskQuery> {
    typed!(TaskQuery::Steps { id, after }, Answer::TaskReply(TaskReply::Steps(page)) => page)
}

/// Asks for the earlier starts of the task `id`.
pub fn earlier_starts(id: String, since: u64) -> Typed<Box<EarlierStarts>, TaskQuery> {
    let query = TaskQuery::EarlierStarts { id, since };
    typed!(query, Answer::TaskReply(TaskReply::EarlierStarts(starts)) => starts)
}

/// Asks for a page of the questions of the subtasks of `id`.
pub fn subtask_questions(
    id: Option<String>,
    after: Option<(Name, u64)>,
) -> Typed<Box<QuestionPage>, TaskQuery> {
    let query = TaskQuery::SubtaskQuestions { id, after };
    typed!(query, Answer::TaskReply(TaskReply::SubtaskQuestions(page)) => page)
}

/// Asks for the digest of the open questions of a queue.
pub fn question_digest(known: Option<u64>) -> Typed<u64, TaskQuery> {
    let query = TaskQuery::QuestionDigest { known };
    typed!(query, Answer::TaskReply(TaskReply::QuestionDigest(digest)) => digest)
}

/// Asks what keeps the tasks of the queues after `after` from running.
pub fn obstacles(after: String) -> Typed<Vec<Obstacles>, TaskQuery> {
    typed!(TaskQuery::Obstacles { after }, Answer::TaskReply(TaskReply::Obstacles(all)) => all)
}

/// Asks for the workers of a queue.
pub fn workers() -> Typed<Vec<WorkerRow>, TaskQuery> {
    typed!(TaskQuery::Workers, Answer::TaskReply(TaskReply::Workers(rows)) => rows)
}

/// Asks how `tasks` compare with those that a queue has.
pub fn compare(tasks: Vec<(String, Fingerprint)>) -> Typed<Vec<Novelty>, TaskQuery> {
    typed!(TaskQuery::Compare(tasks), Answer::TaskReply(TaskReply::Compared(all)) => all)
}

/// Asks for a page of the changes that a node has made.
pub fn changes_by(query: ChangesQuery) -> Typed<ChangePage, TaskQuery> {
    let query = TaskQuery::ChangesBy(Box::new(query));
    typed!(query, Answer::TaskReply(TaskReply::Changes(page)) => page)
}

/// Asks for the next step of a search.
pub fn search(search: &Search, limit: u16) -> Typed<SearchStep, TaskQuery> {
    let query = TaskQuery::Search { search: Box::new(search.clone()), limit };
    typed!(query, Answer::TaskReply(TaskReply::Found(step)) => step)
}

/// Asks for a page of the tasks of a batch.
pub fn batch_page(query: BatchQuery) -> Typed<SearchStep, TaskQuery> {
    typed!(TaskQuery::Batch(Box::new(query)), Answer::TaskReply(TaskReply::Found(step)) => step)
}

/// Asks for a page about the keys of a queue.
pub fn of_keys(query: KeyQuery) -> Typed<KeyPage, TaskQuery> {
    typed!(TaskQuery::OfKeys(Box::new(query)), Answer::TaskReply(TaskReply::OfKeys(page)) => *page)
}

/// Asks for the failures of a queue, in groups.
pub fn failures() -> Typed<Vec<FailureGroup>, TaskQuery> {
    typed!(TaskQuery::Failures, Answer::TaskReply(TaskReply::Failures(groups)) => groups)
}

pub(crate) fn finished_work(query: WorkQuery) -> Typed<WorkPage, TaskQuery> {
    let query = TaskQuery::FinishedWork(Box::new(query));
    typed!(query, Answer::TaskReply(TaskReply::FinishedWork(page)) => *page)
}

/// Asks what has happened in a queue in the last hour.
pub fn last_hour() -> Typed<LastHour, TaskQuery> {
    typed!(TaskQuery::LastHour, Answer::TaskReply(TaskReply::LastHour(hour)) => *hour)
}

/// Asks which of `contents` tasks still use.
pub fn in_use(contents: Vec<Fingerprint>) -> Typed<ContentUse, TaskQuery> {
    let query = TaskQuery::InUse(contents);
    typed!(query, Answer::TaskReply(TaskReply::InUse(reply)) => reply)
}

pub(crate) fn contents(wanted: Vec<Fingerprint>) -> Typed<Vec<Option<SharedBytes>>, TaskQuery> {
    typed!(TaskQuery::Contents(wanted), Answer::TaskReply(TaskReply::Contents(page)) => page)
}

pub(crate) fn finished(after: Option<LogTime>) -> Typed<FinishedIds, TaskQuery> {
    typed!(TaskQuery::Finished { after }, Answer::TaskReply(TaskReply::Finished(ids)) => ids)
}

/// Asks for a page of results.
pub fn results(query: ResultQuery) -> Typed<ResultPage, TaskQuery> {
    let query = TaskQuery::Results(Box::new(query));
    typed!(query, Answer::TaskReply(TaskReply::Results(page)) => *page)
}

/// `query` is one of those that are answered with events.
pub(crate) fn events(query: TaskQuery) -> Typed<Vec<EventRow>, TaskQuery> {
    typed!(query, Answer::TaskReply(TaskReply::Events(rows)) => rows)
}
