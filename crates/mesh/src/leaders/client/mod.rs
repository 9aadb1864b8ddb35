//! The asking side: sends requests to the leader that was announced last, and retries them across
//! an election. It knows nothing of Raft, also on a node that votes.

mod batcher;
pub(crate) mod claim;
mod claims;
mod holds;
mod idle_workers;
pub(crate) mod prefetcher;
pub(crate) mod probe;
mod renewer;
mod settings;
pub(crate) mod subscriptions;
mod tasks;
pub(crate) mod vanished;
pub(crate) mod voter_status;

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_base::future::{BoxFuture, boxed};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::context::Context;
use super::timeouts::{grace_period, timeout_for, until_overdue};
use crate::error::Stopped;
use crate::leaders::announcements::Leader;
use crate::protocol::tasks::{TaskAction, TaskOp, TaskRequest};
use crate::protocol::{Action, Answer, ClaimError, NodeKey, Outcome, Query, Request, Typed, typed};
use batcher::{Batcher, Op};
use holds::Holds;
use probe::Probes;
use renewer::Renewer;
use subscriptions::Subscriptions;
use tasks::TaskRequests;
use vanished::SeenQueues;

/// The longest pause before a request to the leader is retried, unless this node is behind.
const RETRY: Duration = Duration::from_millis(50);

/// Sends the requests of this node about claims and tasks.
pub(crate) struct Client {
    pub(crate) context: Arc<Context>,
    batcher: Batcher,
    pub(crate) renewer: Renewer,
    pub(crate) tasks: TaskRequests,
    subscriptions: Subscriptions,
    probes: Probes,
    pub(crate) holds: Holds,
    pub(crate) seen_queues: SeenQueues,
    /// Notified when a request gets no answer from a leader.
    leader_missed: Notify,
}

impl Client {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Client {
            batcher: Batcher::start(&context),
            renewer: Renewer::start(&context),
            context,
            tasks: TaskRequests::default(),
            subscriptions: Subscriptions::default(),
            probes: Probes::default(),
            holds: Holds::default(),
            seen_queues: SeenQueues::default(),
            leader_missed: Notify::new(),
        }
    }

    /// Asks the leader that decides for `region`, and its successor if there is an election.
    pub(crate) async fn ask<R>(
        &self,
        region: &str,
        query: Typed<R, Query>,
    ) -> Result<R, ClaimError> {
        let answer = self.ask_untyped(region, query.body).await?;
        (query.read_reply)(answer).ok_or(ClaimError::Unavailable)
    }

    /// The part of [`Client::ask`] that is not generic. The future is boxed, so that it is not
    /// compiled again in each crate that awaits it.
    pub(crate) fn ask_untyped<'a>(
        &'a self,
        region: &'a str,
        query: Query,
    ) -> BoxFuture<'a, Result<Answer, ClaimError>> {
        Box::pin(self.ask_until_timeout(region, query))
    }

    async fn ask_until_timeout(&self, region: &str, query: Query) -> Result<Answer, ClaimError> {
        // The voters' answers name a new leader, and their ACKs show that a slow one is alive.
        let poll_voters = async {
            loop {
                sleep(self.context.settings.failover / 4).await;
                if boxed(self.context.is_retired()).await {
                    return Err(self.no_answer(region));
                }
                self.leader_missed.notify_one();
                self.back_off().await;
            }
        };
        // The command line and Python discard a grant unless half of its lease is left.
        let useful_for = match &query {
            Query::Claim { action: Action::Take(ttl), .. } => Some(*ttl * 49 / 100),
            _ => None,
        };
        let began = Instant::now();
        let too_late = async {
            sleep_until(began + useful_for.unwrap_or_default()).await;
            self.until_last_retry(began).await;
        };
        tokio::select! {
            biased;
            answer = self.ask_leaders(region, query) => answer,
            () = too_late, if useful_for.is_some() => Err(self.no_answer(region)),
            retired = poll_voters => retired,
        }
    }

    async fn ask_leaders(&self, region: &str, query: Query) -> Result<Answer, ClaimError> {
        let began = Instant::now();
        let mut groups = self.context.announcements.subscribe();
        let leader = || self.context.announcements.leader_for(region);
        let mut is_retry = false;
        loop {
            if self.context.handle.has_stopped() {
                return Err(Stopped.into());
            }
            let before = leader();
            if let Some(Leader { node, region: group }) = before.clone() {
                let replaced =
                    async { while leader() == before && groups.changed().await.is_ok() {} };
                // Boxed on first use, because every request would carry and copy these futures.
                let retries_end = async { boxed(self.until_retries_end(node, began)).await };
                let resend = async { boxed(self.resend(node, &group, &query)).await };
                tokio::select! {
                    biased;
                    answer = self.ask_once(node, group.clone(), query.clone()) => {
                        if let Some(answer) = answer.filter(is_final) {
                            return Ok(answer);
                        }
                    }
                    () = replaced => {
                        let grace = self.grace().await;
                        if Instant::now() < self.last_retry(began) + grace {
                            is_retry = true;
                            continue;
                        }
                    }
                    () = self.until_overdue(node) => {}
                    () = retries_end, if is_retry => {}
                    answer = resend, if is_renewal(&query) => {
                        return Ok(answer);
                    }
                }
                self.leader_missed.notify_one();
            }
            is_retry = true;
            let grace = self.grace().await;
            let pause = RETRY + grace / 8;
            let left = (self.last_retry(began) + grace).saturating_duration_since(Instant::now());
            // An announcement may name a leader, or another one.
            let is_announced = timeout(pause.min(left), groups.changed()).await.is_ok();
            if left.is_zero() || (left <= pause && !is_announced) {
                return Err(self.no_answer(region));
            }
        }
    }

    fn no_answer(&self, region: &str) -> ClaimError {
        self.context
            .announcements
            .deciding(region)
            .map_or(ClaimError::NoLeaders, |_| ClaimError::Unavailable)
    }

    async fn ask_once(&self, node: NodeKey, group: String, query: Query) -> Option<Answer> {
        let op = match query {
            Query::Claim { name, holder, action } => Op::Claim { name, holder, action },
            Query::TaskRequests(all) if is_list(&all) => {
                let leader = Leader { node, region: group };
                return boxed(self.batcher.ask_list(&self.context, leader, all)).await;
            }
            Query::TaskRequests(mut all) if all.len() == 1 => match all.pop()? {
                // A long poll would hold up the answers of its batch.
                request @ TaskRequest { op: TaskOp::Prefetch(_), .. } => {
                    let request = typed::batch(Query::TaskRequests(vec![request]));
                    let limit = self.context.settings.longest_wait();
                    let outcomes =
                        boxed(self.context.handle.ask(node, request.for_group(group), limit)).await;
                    return outcomes.ok()?.pop()?.map(Answer::Outcome);
                }
                request => Op::TaskRequest(request),
            },
            query => {
                let request = Request::Leader { region: group, query };
                let limit = self.context.settings.longest_wait();
                return self.context.handle.ask_untyped(node, &request, limit).await.ok();
            }
        };
        self.batcher.ask(Leader { node, region: group }, op).await.map(Answer::Outcome)
    }

    /// Sends a request again and again while its first copy is still awaited. A node drops requests
    /// and answers beyond its rate limit, and a short lease cannot wait until that is certain.
    async fn resend(&self, node: NodeKey, group: &str, query: &Query) -> Answer {
        // Without jitter, each copy could arrive just after a gossip round has taken the tokens.
        let delay =
            || self.shortest_request() * (750 + (self.context.random() % 250) as u32) / 1_000;
        let mut due = Instant::now() + delay();
        loop {
            sleep_until(due).await;
            let round_trips = 4 * self.context.handle.rtt(node).await + self.grace().await / 2;
            sleep(round_trips).await;
            due = Instant::now() + delay();
            let asked = boxed(self.ask_once(node, group.into(), query.clone()));
            let answer = timeout_at(due + round_trips, asked).await;
            if let Some(answer) = answer.ok().flatten().filter(is_final) {
                return answer;
            }
        }
    }

    async fn grace(&self) -> Duration {
        grace_period(&self.context.handle).await
    }

    /// Lengthens the pause between two polls while this node is behind.
    async fn back_off(&self) {
        let grace = self.grace().await;
        if !grace.is_zero() {
            sleep(grace / 4).await;
        }
    }

    /// Waits for `delay` after a transient error, or until a leader is announced.
    pub(crate) async fn pause_before_retry(&self, delay: Duration) {
        // The sender is a part of `self`.
        let _ = timeout(delay, self.context.announcements.subscribe().changed()).await;
    }

    /// How long a request waits for a leader that shows no sign of life.
    fn shortest_request(&self) -> Duration {
        self.context.settings.failover * 9 / 10
    }

    /// How long it waits on a fast link for one that is alive and has not refused it.
    fn longest_request(&self) -> Duration {
        8 * self.context.settings.failover
    }

    /// Returns when a request that is sent to the leader `node` now should be given up.
    async fn until_overdue(&self, node: NodeKey) {
        if node == self.context.me {
            sleep(self.longest_request()).await;
            return sleep(self.grace().await).await;
        }
        until_overdue(&self.context.handle, node, self.shortest_request(), self.longest_request())
            .await;
    }

    /// Returns when a retry at the leader `node` is given up. Its time counts from the first try,
    /// so that a failure on a fast link is reported within the failover time.
    async fn until_retries_end(&self, node: NodeKey, began: Instant) {
        self.until_last_retry(began).await;
        let rtt = timeout(RETRY + self.grace().await, self.context.handle.rtt(node)).await;
        sleep_until(began + timeout_for(self.shortest_request(), rtt.unwrap_or_default())).await;
    }

    async fn until_last_retry(&self, began: Instant) {
        let mut end = self.last_retry(began);
        loop {
            // The node may catch up meanwhile, which ends the grace period.
            sleep_until(end.min(Instant::now() + self.context.settings.failover)).await;
            let grace = self.grace().await;
            end = self.last_retry(began) + grace;
            if Instant::now() >= end {
                return;
            }
        }
    }

    /// Until when a request that `began` is retried. That is later during a leadership transfer.
    fn last_retry(&self, began: Instant) -> Instant {
        let requests_wait_until = self.context.deadlines.lock().requests_wait_until;
        let latest = began + 4 * self.context.settings.failover;
        requests_wait_until.clamp(began + self.shortest_request(), latest)
    }
}

/// Whether these requests or their answer may fill a message.
const fn is_list(requests: &[TaskRequest]) -> bool {
    matches!(requests, [_, _, ..] | [TaskRequest { op: TaskOp::TakeList(_), .. }])
}

/// Whether a request only extends a lease, so that a second copy of it does no harm.
fn is_renewal(query: &Query) -> bool {
    match query {
        Query::Claim { action, .. } => matches!(action, Action::Renew(_)),
        Query::TaskRequests(all) => all.iter().all(|TaskRequest { op, .. }| {
            matches!(
                op,
                TaskOp::Act { action: TaskAction::Renew(..), .. }
                    | TaskOp::RenewList { .. }
                    | TaskOp::Paths { action: Action::Renew(_), .. }
            )
        }),
        _ => false,
    }
}

/// Whether an answer settles the request. Otherwise the node is not the leader, or not yet.
const fn is_final(answer: &Answer) -> bool {
    !matches!(answer, Answer::Outcome(Outcome::Elsewhere))
}
