//! Answers the requests of peers, and those that a node sends to itself. Each request gets a task,
//! in which the feature that it concerns makes the answer. Each refusal is logged with its cause.
//!
//! ```text
//!   link ─► node task ─► queue ─► permit of the peer? ─► leaders, agents, survey, life ─► answer
//! ```
//!
//! `limits` has the permits, `handlers` the longer answers, and `description` the text for the log.

mod description;
mod handlers;
mod held;
mod limits;

use std::sync::{Arc, Weak};

use knhk_mesh_base::future::boxed;
use knhk_mesh_core::messages::Call;
use knhk_mesh_core::messages::sink::Caller;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinSet;

use crate::agents::Agents;
use crate::error::Stopped;
use crate::leaders::Leaders;
use crate::leaders::group::bootstrap::knows_no_group;
use crate::leaders::refusal::RefusalCause;
use crate::monitor::Monitor;
use crate::node_task::NodeHandle;
use crate::protocol::positions::Writes;
use crate::protocol::{Answer, Request};
use crate::refusals::RefusalLog;
use crate::survey;
use crate::task_storage::live::LiveLogs;
use description::describe;
use limits::OpenRequests;

/// The most requests that wait until they are handled.
pub(crate) const MAX_REQUESTS: usize = 1_024;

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
        let mut open = OpenRequests::default();

        while let Some((from, Call { id, body, .. })) = requests.recv().await {
            // A finished task stays in the set until it is joined.
            while answering.try_join_next().is_some() {}

            let (request, writes, permit) = match self.admit(&mut open, &from, &body) {
                Ok(admitted) => admitted,
                Err(cause) => {
                    // Without an answer, its sender would wait.
                    self.handle.answer(from.node, id, &cause.answer()).await;
                    continue;
                }
            };

            let dispatcher = self.clone();
            answering.spawn(boxed(async move {
                let answer = dispatcher.answer(&from, request, writes).await;
                dispatcher.handle.answer(from.node, id, &answer).await;
                drop(permit);
            }));
        }

        answering.shutdown().await;
    }

    fn refusals(&self) -> &RefusalLog {
        &self.leaders.context.refusals
    }

    /// Decodes a request with the position that may follow it, and takes its permits, or logs why
    /// that fails.
    fn admit(
        &self,
        open: &mut OpenRequests,
        from: &Caller,
        body: &[u8],
    ) -> Result<(Request, Option<Writes>, OwnedSemaphorePermit), RefusalCause> {
        let (request, rest) = match postcard::take_from_bytes(body) {
            Ok(decoded) => decoded,
            Err(error) => {
                let cause = RefusalCause::Malformed(error.into());
                self.refusals().record(from.node, "unknown", &cause);
                return Err(cause);
            }
        };

        let Some(permit) = open.try_open(from.node, &request) else {
            let cause = RefusalCause::TooManyRequests;
            if RefusalLog::is_enabled() {
                self.refusals().record(from.node, describe(&request), &cause);
            }
            return Err(cause);
        };
        Ok((request, postcard::from_bytes(rest).ok(), permit))
    }

    /// Handles a request. A refusal is logged, and becomes an answer.
    async fn answer(&self, from: &Caller, request: Request, writes: Option<Writes>) -> Answer {
        // The handler consumes the request, so it is described before.
        let description = if RefusalLog::is_enabled() { describe(&request) } else { "".into() };

        match self.route(from, request, writes).await {
            Ok(answer) => answer,
            Err(cause) => {
                self.refusals().record(from.node, description, &cause);
                cause.answer()
            }
        }
    }

    /// Passes a request to the part of the node that it concerns.
    async fn route(&self, from: &Caller, request: Request, writes: Option<Writes>) -> Answered {
        let Dispatcher { handle, leaders, agents, .. } = self;
        let Leaders { voters, recoveries, .. } = &**leaders;
        let asker = from.node;

        match request {
            Request::Agents { filter, after } => {
                Ok(Answer::Agents(agents.page(&filter, &after).await))
            }
            Request::Totals => self.totals().await,
            Request::TotalsByNode { key, after } => self.totals_by_node(key, after).await,
            Request::Survey { path } => {
                let report = survey::ask_along(handle, &path).await;
                report.map(Answer::Survey).ok_or(RefusalCause::NotHere("a report from that path"))
            }
            Request::Holdings => self.holdings(asker).await,
            Request::CompareRecords(query) => self.record_page(asker, (*query).into()).await,
            Request::SeenAt => self.seen_at(asker).await,
            Request::Leader { region, query } => {
                let answer = voters.on_query(from, &region, query, writes).await?;
                Ok(leaders.context.verifier.tampered(answer))
            }
            Request::Seat { region, voter: id } => {
                let seat = leaders.diagnostics.seat(&region, id).ok_or(RefusalCause::NoVoter)?;
                Ok(Answer::Seat(seat.into()))
            }
            Request::HasLeader { region } => {
                let has_leader = leaders.client.has_leader(&region).await;
                if has_leader { Ok(Answer::Yes) } else { Err(RefusalCause::NoLeader) }
            }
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
            Request::Invitations { used_by } => self.list_invitations(asker, used_by).await,
            Request::EndInvitations { id, operator } => {
                self.end_invitations(asker, id, operator).await
            }
            Request::HeldInRegion(query) => self.held_in_region(asker, *query).await,
            Request::Usage => self.usage().await,
            Request::Reachability { unanswered, heard } => {
                handle.note_reachability(asker, unanswered, heard).await.ok_or(Stopped)?;
                Ok(Answer::Yes)
            }
            // The node task answers these itself.
            Request::Inbox(_) => Err(RefusalCause::NotHere("that inbox")),

            // Raft tolerates no liars, so the rest is for nodes whose pass allows them to lead.
            _ if !from.may_lead => Err(RefusalCause::MayNotLead),
            Request::HasReached(positions) => self.has_reached(positions).await,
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
