//! Answers the requests of peers, and those that a node sends to itself. Each request gets a task,
//! in which the feature that it concerns makes the answer. Each refusal is logged with its cause.
//!
//! ```text
//!   link ─► node task ─► queue ─► permit of the peer? ─► leaders, agents, survey, life ─► answer
//! ```

use std::borrow::Cow;
use std::sync::{Arc, Weak};

use knhk_mesh_base::future::boxed;
use knhk_mesh_base::permits::Permits;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Call;
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_core::summary::Aggregate;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::agents::{Agents, by_node};
use crate::error::Stopped;
use crate::leaders::Leaders;
use crate::leaders::group::bootstrap::knows_no_group;
use crate::leaders::refusal::RefusalCause;
use crate::leaders::server::describe_query;
use crate::leaders::timeouts::LONG_POLL;
use crate::monitor::Monitor;
use crate::node_task::NodeHandle;
use crate::protocol::tasks::{TaskOp, TaskQuery, TaskRequest};
use crate::protocol::{
    Answer, MAX_ACTIONS, PAGE, Query, Request, Rpc, count_actions, count_renewals, max_actions,
};
use crate::refusals::RefusalLog;
use crate::task_storage::live::{AttemptKey, LiveLogs};
use crate::{discovery, invitations, life, survey};

/// The most requests that wait until they are handled.
pub(crate) const MAX_REQUESTS: usize = 1_024;

/// The queues on which one peer may wait with a long poll. It polls further ones.
const MAX_SUBSCRIPTIONS: usize = 1_024;

/// A peer has its own permits in each class, so that no class displaces another.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Between voters.
    Raft,
    /// A node also sends these on behalf of others.
    Relayed,
    /// The answer comes when a task is ready.
    Waiting,
    /// The answer comes when a task has finished. A node has one for each queue that it waits on.
    Subscription,
    /// The answer comes when an attempt has begun, ended or written output.
    LogFollower,
    /// Scans of a queue run one at a time, so many of them can be open.
    Scan,
    /// They wait for a commit.
    Actions,
    Other,
}

impl Class {
    fn permits(&self) -> usize {
        match self {
            Class::Actions => max_actions(),
            Class::Subscription => MAX_SUBSCRIPTIONS,
            _ => PAGE,
        }
    }

    fn of(request: &Request) -> Self {
        match request {
            Request::Voter { .. } | Request::Join(_) | Request::Stop { .. } => Class::Raft,
            Request::Survey { .. } | Request::HasLeader { .. } => Class::Relayed,
            Request::Leader {
                query: Query::ReadQueue { query: TaskQuery::Wait { .. }, .. },
                ..
            } => Class::Waiting,
            Request::Leader {
                query: Query::ReadQueue { query: TaskQuery::Finished { after: Some(_) }, .. },
                ..
            } => Class::Subscription,
            Request::Leader {
                query: Query::ReadQueue { query: TaskQuery::Attempt { .. }, .. },
                ..
            }
            | Request::WaitForLog { .. } => Class::LogFollower,
            Request::Leader { query: Query::TaskRequests(all), .. }
                if matches!(all[..], [TaskRequest { op: TaskOp::Prefetch(_), .. }]) =>
            {
                Class::Waiting
            }
            Request::Leader { query: Query::ReadQueue { query, .. }, .. } if query.is_scan() => {
                Class::Scan
            }
            Request::Leader { query: Query::Claim { .. } | Query::Claims(_), .. }
            | Request::Leader { query: Query::TaskRequests(_) | Query::Renew(_), .. } => {
                Class::Actions
            }
            _ => Class::Other,
        }
    }
}

/// Each action on a claim or a task takes a permit, however many share a request.
fn permits_for(request: &Request) -> u32 {
    // A longer batch gets none, because its answer might not fit into a message.
    let of_batch = |len: usize| if len > PAGE { MAX_ACTIONS + 1 } else { len };
    let permits = match request {
        Request::Leader { query: Query::Claims(all), .. } => of_batch(all.len()),
        Request::Leader { query: Query::TaskRequests(all), .. } => {
            of_batch(all.len()).max(count_actions(all))
        }
        Request::Leader { query: Query::Renew(all), .. } => count_renewals(all),
        _ => 1,
    };
    permits.max(1) as u32
}

type Answered = Result<Answer, RefusalCause>;

/// The parts of a node that answer.
#[derive(Clone)]
pub(crate) struct Dispatcher {
    pub(crate) handle: NodeHandle,
    pub(crate) leaders: Arc<Leaders>,
    pub(crate) agents: Arc<Agents>,
    pub(crate) live_logs: Arc<LiveLogs>,
    /// Weak, so that the dispatcher does not keep the store of files open.
    pub(crate) monitor: Weak<Monitor>,
}

impl Dispatcher {
    /// Runs until the node stops, which closes `requests`.
    pub(crate) async fn serve(self, mut requests: mpsc::Receiver<(Caller, Call)>) {
        let mut answering = JoinSet::new();
        let mut permits: Permits<(NodeId, Class)> = Permits::default();
        while let Some((from, Call { id, body, .. })) = requests.recv().await {
            while answering.try_join_next().is_some() {}
            let (request, permit) = match self.admit(&mut permits, &from, &body) {
                Ok(admitted) => admitted,
                Err(cause) => {
                    // Without an answer, its sender would wait.
                    self.handle.answer(from.node, id, &cause.answer()).await;
                    continue;
                }
            };
            let this = self.clone();
            answering.spawn(boxed(async move {
                let description = RefusalLog::is_enabled().then(|| describe(&request));
                let answer = this.answer(&from, request).await.unwrap_or_else(|cause| {
                    this.refusals().record(from.node, description.unwrap_or_default(), &cause);
                    cause.answer()
                });
                this.handle.answer(from.node, id, &answer).await;
                drop(permit);
            }));
        }
        answering.shutdown().await;
    }

    fn refusals(&self) -> &RefusalLog {
        &self.leaders.context.refusals
    }

    /// Decodes a request and takes its permits, or logs why that fails.
    fn admit(
        &self,
        permits: &mut Permits<(NodeId, Class)>,
        from: &Caller,
        body: &[u8],
    ) -> Result<(Request, OwnedSemaphorePermit), RefusalCause> {
        let request = postcard::from_bytes(body)
            .map_err(RefusalCause::Malformed)
            .inspect_err(|cause| self.refusals().record(from.node, "unknown", cause))?;
        let class = Class::of(&request);
        let limit = class.permits();
        let semaphore = permits.of((from.node, class), limit);
        match semaphore.try_acquire_many_owned(permits_for(&request)) {
            Ok(permit) => Ok((request, permit)),
            Err(_) => {
                let cause = RefusalCause::TooManyRequests;
                if RefusalLog::is_enabled() {
                    self.refusals().record(from.node, describe(&request), &cause);
                }
                Err(cause)
            }
        }
    }

    fn live_log(&self, from: &Caller, attempt: &AttemptKey, offsets: [u64; 2]) -> Answered {
        check_region(from, &attempt.0.region)?;
        let logs = self.live_logs.read(attempt, offsets);
        Ok(Answer::LiveLog(logs.ok_or(RefusalCause::NotHere("that running attempt"))?.into()))
    }

    async fn wait_for_log(&self, from: &Caller, attempt: AttemptKey, at: [u64; 2]) -> Answered {
        check_region(from, &attempt.0.region)?;
        // Without output, the asker repeats its request.
        let _ = timeout(LONG_POLL, self.live_logs.until_written(&attempt, at)).await;
        Ok(Answer::Yes)
    }

    fn holds_blobs(&self, from: &Caller, region: &str, blobs: &[([u8; 32], u64)]) -> Answered {
        check_region(from, region)?;
        let monitor = self.monitor.upgrade().ok_or(Stopped)?;
        Ok(Answer::Held(monitor.blobs.holds_task_contents(region, blobs)))
    }

    async fn invitations(&self, asker: NodeId, used_by: Option<[u8; 32]>) -> Answered {
        let open = invitations::list(&self.handle, asker, used_by.map(NodeId)).await?;
        open.map(Answer::Invitations).ok_or(RefusalCause::NoRightToInvitations)
    }

    /// The asker leaves after this answer, so nobody could send its records again.
    async fn holdings(&self, asker: NodeId) -> Answered {
        let holdings = self.handle.read(move |view| life::holdings(view, &asker)).await;
        let mut holdings = holdings.ok_or(Stopped)?.ok_or(RefusalCause::Leaving)?;
        if !self.handle.sync_others().await.ok_or(Stopped)? {
            // It confirms nothing. A refusal would also keep the asker's messages from this node.
            for held in &mut holdings {
                held.hash = [0; 32];
                held.entries = 0;
            }
        }
        Ok(Answer::Holdings(holdings))
    }

    async fn seen_at(&self, asker: NodeId) -> Answered {
        let seen = self.handle.read_now(move |view| discovery::seen::of_peer(view, &asker)).await;
        seen.ok_or(Stopped)?.map(Answer::SeenAt).ok_or(RefusalCause::NotHere("a direct link"))
    }

    async fn totals_by_node(&self, key: String, after: Option<[u8; 32]>) -> Answered {
        let page = self.handle.read(move |view| by_node::page(view, &key, after.map(NodeId)));
        totals_answer(page.await.ok_or(Stopped)?)
    }

    async fn usage(&self) -> Answered {
        let usage = self.monitor.upgrade().ok_or(Stopped)?.usage(&self.handle).await;
        Ok(Answer::Usage(usage.ok_or(Stopped)?))
    }

    async fn revoke(&self, asker: NodeId, id: Option<[u8; 32]>, operator: Vec<u8>) -> Answered {
        if !invitations::may_end(&self.handle, asker, operator).await? {
            return Err(RefusalCause::NoRightToInvitations);
        }
        let ended = invitations::end(&self.handle, id).await;
        Ok(Answer::Invitations(ended.map_err(std::io::Error::other)?))
    }

    async fn answer(&self, from: &Caller, request: Request) -> Answered {
        use RefusalCause::NotHere;
        let Dispatcher { handle, leaders, agents, .. } = self;
        let Leaders { voters, recoveries, .. } = &**leaders;
        let asker = from.node;
        match request {
            Request::Agents { filter, after } => {
                Ok(Answer::Agents(agents.page(&filter, &after).await))
            }
            Request::Totals => totals_answer(handle.totals().await.ok_or(Stopped)?),
            Request::TotalsByNode { key, after } => self.totals_by_node(key, after).await,
            Request::Survey { path } => {
                let report = survey::ask_along(handle, &path).await;
                report.map(Answer::Survey).ok_or(NotHere("a report from that path"))
            }
            Request::Holdings => self.holdings(asker).await,
            Request::SeenAt => self.seen_at(asker).await,
            Request::Leader { region, query } => {
                let answer = voters.on_query(from, &region, query).await?;
                Ok(leaders.context.verifier.tampered(answer))
            }
            Request::Seat { region, voter: id } => {
                let seat = leaders.diagnostics.seat(&region, id).ok_or(RefusalCause::NoVoter)?;
                Ok(Answer::Seat(seat.into()))
            }
            Request::HasLeader { region } => match leaders.client.has_leader(&region).await {
                true => Ok(Answer::Yes),
                false => Err(RefusalCause::NoLeader),
            },
            Request::KnowsNoGroup => match knows_no_group(voters).await {
                Some(true) => Ok(Answer::Yes),
                Some(false) | None => Err(RefusalCause::MayKnowGroup),
            },
            Request::LiveLog { queue, fence, offsets } => {
                self.live_log(from, &(queue, fence), offsets)
            }
            Request::WaitForLog { queue, fence, offsets } => {
                self.wait_for_log(from, (queue, fence), offsets).await
            }
            Request::HoldsBlobs { region, blobs } => self.holds_blobs(from, &region, &blobs),
            Request::Invitations { used_by } => self.invitations(asker, used_by).await,
            Request::EndInvitations { id, operator } => self.revoke(asker, id, operator).await,
            Request::Usage => self.usage().await,
            Request::Reachability { unanswered, heard } => {
                handle.note_reachability(asker, unanswered, heard).await.ok_or(Stopped)?;
                Ok(Answer::Yes)
            }
            // The node task answers these itself.
            Request::Inbox(_) => Err(NotHere("that inbox")),
            // Raft tolerates no liars, so the rest is for nodes whose pass allows them to lead.
            _ if !from.may_lead => Err(RefusalCause::MayNotLead),
            Request::Recover { region } => recoveries.on_recover(asker.0, &region).await,
            Request::CopyPart { region, copy, offset } => {
                recoveries.on_copy_part(asker.0, &region, copy, offset).await
            }
            Request::CompareLog { group, end } => voters.on_compare_log(&group, end).await,
            Request::DiscardLog { group, voter: id } => {
                voters.on_discard_log(asker.0, &group, id).await
            }
            Request::HasContents { voter: id, applied } => {
                voters.on_has_contents(id, applied).await
            }
            Request::Join(group) => voters.on_join(asker.0, group).await,
            Request::Voter { voter: id, rpc } => voters.on_rpc(asker.0, id, *rpc).await,
            Request::Stop { region, for_good } => voters.on_stop(asker.0, &region, for_good).await,
        }
    }
}

fn totals_answer(totals: Option<Aggregate>) -> Answered {
    Ok(Answer::Totals(totals.ok_or(RefusalCause::NotHere("totals"))?.encode()))
}

/// Refuses a request about another region than that of the caller. The empty one is the mesh.
fn check_region(from: &Caller, region: &str) -> Result<(), RefusalCause> {
    let is_inside = region.is_empty() || region == from.region;
    if is_inside { Ok(()) } else { Err(RefusalCause::CallerOutsideRegion) }
}

/// What a request is about, for the log. It has no body or result.
fn describe(request: &Request) -> Cow<'static, str> {
    Cow::Borrowed(match request {
        Request::Leader { query, .. } => return describe_query(query).into(),
        Request::Voter { rpc, .. } => match **rpc {
            Rpc::Heartbeat { .. } => "Raft heartbeat",
            Rpc::PreVote { .. } => "Raft pre-vote",
            Rpc::Vote { .. } => "Raft vote",
            Rpc::Append { .. } => "Raft append",
            Rpc::Snapshot { .. } => "Raft snapshot",
            Rpc::ReachesMajority { .. } => "measure the round trip to a majority",
            Rpc::IsBehind => "ask whether a learner is behind",
            Rpc::Campaign { .. } | Rpc::TakeOver(_) => "Raft leadership transfer",
            Rpc::FoundGroup { .. } | Rpc::FoundWith { .. } | Rpc::FoundWithSettings(_) => {
                "start a group"
            }
        },
        Request::Join { .. } => "join a group",
        Request::Stop { .. } => "remove a stopping voter",
        Request::Seat { .. } => "read the state of a voter",
        Request::HasLeader { .. } => "ask for a leader",
        Request::KnowsNoGroup => "confirm that no group exists",
        Request::Recover { .. } => "offer a copy for a recovery",
        Request::CopyPart { .. } => "send a copy for a recovery",
        Request::CompareLog { .. } => "compare logs",
        Request::DiscardLog { .. } => "discard a diverged log",
        Request::HasContents { .. } => "confirm long bodies and results",
        Request::Agents { .. } => "list agents",
        Request::Totals | Request::TotalsByNode { .. } => "read totals",
        Request::Survey { .. } => "read a report",
        Request::Holdings => "confirm records",
        Request::SeenAt => "tell the observed address",
        Request::LiveLog { .. } | Request::WaitForLog { .. } => "read the output of an attempt",
        Request::HoldsBlobs { .. } => "list copies of long bodies and results",
        Request::Usage => "read quotas",
        Request::Reachability { .. } => "report members that do not answer",
        Request::Invitations { .. } => "list invitations",
        Request::EndInvitations { .. } => "end invitations",
        Request::Inbox { .. } => "ask an agent",
    })
}
