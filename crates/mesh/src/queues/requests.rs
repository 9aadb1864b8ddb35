//! Answers the requests of peers about Raft, claims and tasks.

use std::borrow::Cow;

use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_leaders::Leaders;
use knhk_mesh_leaders::group::bootstrap::knows_no_group;
use knhk_mesh_leaders::protocol::positions::Writes;
use knhk_mesh_leaders::protocol::{self, Answer, DecodeError};
use knhk_mesh_leaders::refusal::RefusalCause;
use knhk_mesh_leaders::timeouts::LONG_POLL;
use tokio::time::timeout;

use super::description::describe;
use super::{Queues, limits};
use crate::refusals::RefusalLog;
use crate::request_class::Class;
use crate::task_storage::live::{AttemptKey, LOG_PAGE};

pub(super) type Answered = Result<Answer, RefusalCause>;

/// A request, with the position that may follow it.
pub(crate) struct Request {
    request: protocol::Request,
    writes: Option<Writes>,
}

impl Request {
    pub(crate) fn decode(body: &[u8]) -> Result<Self, DecodeError> {
        let (request, rest) = postcard::take_from_bytes(body)?;
        Ok(Request { request, writes: postcard::from_bytes(rest).ok() })
    }

    /// Its class, and how many permits of that it takes.
    pub(crate) fn permits(&self) -> (Class, u32) {
        (limits::class_of(&self.request), limits::permits_for(&self.request))
    }

    pub(crate) fn describe(&self) -> Cow<'static, str> {
        describe(&self.request)
    }
}

impl Queues {
    /// The log of all refusals of the node.
    pub(crate) fn refusals(&self) -> &RefusalLog {
        &self.leaders.context.refusals
    }

    /// Handles a request. A refusal is logged, and becomes an answer.
    pub(crate) async fn answer(&self, from: &Caller, request: Request) -> Answer {
        // The handler consumes the request, so it is described before.
        let description = if RefusalLog::is_enabled() { request.describe() } else { "".into() };

        match self.route(from, request).await {
            Ok(answer) => answer,
            Err(cause) => {
                self.refusals().record(from.node, description, &cause);
                cause.answer()
            }
        }
    }

    async fn route(&self, from: &Caller, Request { request, writes }: Request) -> Answered {
        use protocol::Request;

        let leaders = &*self.leaders;
        let Leaders { voters, recoveries, .. } = leaders;
        let asker = from.node;

        match request {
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
            Request::HeldInRegion(query) => self.held_in_region(asker, *query).await,

            // Raft tolerates no liars, so the rest is for nodes whose pass allows them to lead.
            _ if !from.may_lead => Err(RefusalCause::MayNotLead),
            Request::Recover { region } => recoveries.on_recover(asker.0, &region).await,
            Request::CopyPart { region, copy, offset } => {
                recoveries.on_copy_part(asker.0, &region, copy, offset).await
            }
            Request::TablePart { region, transfer, offset } => {
                leaders.table_sender.on_table_part(voters, from, &region, transfer, offset).await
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

    fn live_log(&self, from: &Caller, attempt: &AttemptKey, offsets: [u64; 2]) -> Answered {
        check_region(from, &attempt.0.region)?;

        match self.live_logs.read(attempt, offsets, LOG_PAGE) {
            Some(logs) => Ok(Answer::LiveLog(logs.into())),
            None => Err(RefusalCause::NotHere("that running attempt")),
        }
    }

    async fn wait_for_log(
        &self,
        from: &Caller,
        attempt: AttemptKey,
        offsets: [u64; 2],
    ) -> Answered {
        check_region(from, &attempt.0.region)?;

        // Without output, the asker repeats its request.
        let _ = timeout(LONG_POLL, self.live_logs.until_written(&attempt, offsets)).await;
        Ok(Answer::Yes)
    }
}

/// Refuses a request about another region than that of the caller. The empty one is the mesh.
fn check_region(from: &Caller, region: &str) -> Result<(), RefusalCause> {
    if !region.is_empty() && region != from.region {
        return Err(RefusalCause::CallerOutsideRegion);
    }
    Ok(())
}
