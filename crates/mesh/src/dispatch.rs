//! Answers the requests of peers, and those that a node sends to itself. Each request gets a task,
//! in which the feature that it concerns makes the answer.
//!
//! ```text
//!   link ─► node task ─► queue ─► permit of the peer? ─► leaders, agents, survey, life ─► answer
//! ```

use std::sync::{Arc, Weak};

use knhk_mesh_base::future::boxed;
use knhk_mesh_base::permits::Permits;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Call;
use knhk_mesh_core::messages::sink::Caller;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::agents::Agents;
use crate::dropped::Dropped;
use crate::leaders::Leaders;
use crate::monitor::Monitor;
use crate::node_task::NodeHandle;
use crate::protocol::tasks::{TaskOp, TaskQuery, TaskRequest};
use crate::protocol::{Answer, PAGE, Query, Request};
use crate::task_storage::live::LiveLogs;
use crate::{discovery, life, survey};

/// The most requests that wait until they are handled.
pub(crate) const MAX_REQUESTS: usize = 1_024;

/// A peer has permits for one batch of claims in each class, so that no class displaces another.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Between voters.
    Raft,
    /// A node also sends these on behalf of others.
    Relayed,
    /// The answer comes when a task is ready.
    Waiting,
    /// Scans of a queue run one at a time, so many of them can be open.
    Scan,
    Other,
}

impl Class {
    fn of(request: &Request) -> Self {
        match request {
            Request::Voter(..) | Request::Join(_) | Request::Stop { .. } => Class::Raft,
            Request::Survey(_) | Request::HasLeader(_) => Class::Relayed,
            Request::Leader(_, Query::ReadQueue(_, TaskQuery::Wait { .. })) => Class::Waiting,
            Request::Leader(_, Query::TaskRequests(all))
                if matches!(all[..], [TaskRequest { op: TaskOp::Prefetch(_), .. }]) =>
            {
                Class::Waiting
            }
            Request::Leader(_, Query::ReadQueue(_, query)) if query.is_scan() => Class::Scan,
            _ => Class::Other,
        }
    }
}

/// Each action on a claim or a task takes a permit, however many share a request.
fn permits_for(request: &Request) -> u32 {
    match request {
        Request::Leader(_, Query::Claims(all)) => all.len().clamp(1, PAGE + 1) as u32,
        Request::Leader(_, Query::TaskRequests(all)) => all.len().clamp(1, PAGE + 1) as u32,
        _ => 1,
    }
}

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
            // A later version may have added the request.
            let request = postcard::from_bytes(&body).or_debug("the request of a peer is unknown");
            let admitted = request.and_then(|request| {
                let semaphore = permits.of((from.node, Class::of(&request)), PAGE);
                let permit = semaphore.try_acquire_many_owned(permits_for(&request));
                Some((request, permit.or_debug("a peer has too many open requests")?))
            });
            let Some((request, permit)) = admitted else {
                // Without an answer, its sender would wait.
                self.handle.answer(from.node, id, &Answer::No).await;
                continue;
            };
            let this = self.clone();
            answering.spawn(boxed(async move {
                let answer = this.answer(&from, request).await.unwrap_or(Answer::No);
                this.handle.answer(from.node, id, &answer).await;
                drop(permit);
            }));
        }
        answering.shutdown().await;
    }

    async fn answer(&self, from: &Caller, request: Request) -> Option<Answer> {
        let Dispatcher { handle, leaders, agents, live_logs, monitor } = self;
        let asker = from.node;
        match request {
            Request::Agents(filter, after) => {
                Some(Answer::Agents(agents.page(&filter, &after).await))
            }
            Request::Totals => {
                let totals = handle.totals().await??;
                Some(Answer::Totals(totals.encode()))
            }
            Request::Survey(path) => survey::ask_along(handle, &path).await.map(Answer::Survey),
            Request::Holdings => {
                handle.read(move |view| life::holdings(view, &asker)).await?.map(Answer::Holdings)
            }
            Request::SeenAt => handle
                .read_now(move |view| discovery::seen::of_peer(view, &asker))
                .await?
                .map(Answer::SeenAt),
            Request::Leader(region, query) => {
                let answer = leaders.on_query(from, &region, query).await?;
                Some(leaders.context.verifier.tampered(answer))
            }
            Request::Seat(region, id) => Some(Answer::Seat(leaders.seat(&region, id).into())),
            Request::HasLeader(region) => {
                leaders.context.has_leader(&region).await.then_some(Answer::Yes)
            }
            Request::KnowsNoGroup => leaders.knows_no_group().await?.then_some(Answer::Yes),
            Request::LiveLog(queue, fence, offsets) => {
                if !queue.region.is_empty() && queue.region != from.region {
                    return None;
                }
                Some(Answer::LiveLog(live_logs.read(&(queue, fence), offsets)?.into()))
            }
            Request::Usage => monitor.upgrade()?.usage(handle).await.map(Answer::Usage),
            // The node task answers these itself.
            Request::Inbox(_) => None,
            // Raft tolerates no liars, so the rest is for nodes whose pass allows them to lead.
            _ if !from.may_lead => None,
            Request::Recover(region) => leaders.on_recover(asker.0, &region).await,
            Request::CopyPart(region, copy, offset) => {
                leaders.on_copy_part(asker.0, &region, (copy, offset)).await
            }
            Request::CompareLog(group, end) => leaders.on_compare_log(&group, end).await,
            Request::DiscardLog(group, id) => leaders.on_discard_log(asker.0, &group, id).await,
            Request::HasContents(id, applied) => leaders.on_has_contents(id, applied).await,
            Request::Join(group) => leaders.on_join(asker.0, group).await,
            Request::Voter(id, rpc) => leaders.on_rpc(asker.0, id, *rpc).await,
            Request::Stop { region, for_good } => leaders.on_stop(asker.0, &region, for_good).await,
        }
    }
}
