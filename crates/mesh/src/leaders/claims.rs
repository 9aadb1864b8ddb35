//! The client side of claims: sends requests to the leader, retries them across an election, and
//! keeps a holder's lease.

use std::fmt;
use std::ops::RangeInclusive;
use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_core::Stream;
use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::admission::{MissingRight, Verb};
use knhk_mesh_core::config::is_name;
use knhk_mesh_core::identity::Scope;
use knhk_mesh_table::Table;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use super::batcher::Op;
use super::timeouts::{timeout_for, until_overdue};
use super::{Context, Leaders, lock};
use crate::error::Stopped;
use crate::lease::{self, Deadline, Loss, Renewal};
use crate::protocol::tasks::{TaskAction, TaskOp, TaskRequest};
use crate::protocol::{
    Action, Answer, ClaimError, ClaimInfo, GroupId, Holder, Lease, Name, NodeKey, Outcome, PAGE,
    Position, Query, Request, Typed, typed,
};

const TTLS: RangeInclusive<Duration> = Duration::from_secs(1)..=Duration::from_secs(24 * 3_600);
/// The longest pause before a request to the leader is retried.
const RETRY: Duration = Duration::from_millis(50);
/// How often a watcher asks a leader on another node for changes.
const POLL_EVERY: Duration = Duration::from_millis(200);
/// How long a node tries to free a claim that nobody wants any more.
const CLEAN_UP: Duration = Duration::from_secs(60);

/// Checks a request about a claim. Its sender does so, and the leader does it again.
pub(super) fn check(name: &Name, holder: &Holder, action: Action) -> Result<(), ClaimError> {
    if !(1..=255).contains(&name.text.len()) {
        Err(ClaimError::Invalid("the name of a claim has 1 to 255 bytes"))
    } else if !holder.agent.is_empty() && !is_name(&holder.agent) {
        Err(ClaimError::Invalid("the name of an agent has up to 64 letters, digits, - _ and ."))
    } else if matches!(action, Action::Take(ttl) | Action::Renew(ttl) if !TTLS.contains(&ttl)) {
        Err(ClaimError::Invalid("a claim lasts from one second to one day"))
    } else {
        Ok(())
    }
}

impl Context {
    /// Asks the leader that decides for `region`, and its successor if there is an election.
    pub(super) async fn ask<R>(
        &self,
        region: &str,
        query: Typed<R, Query>,
    ) -> Result<R, ClaimError> {
        let answer = self.ask_untyped(region, query.body).await?;
        (query.read_reply)(answer).ok_or(ClaimError::Unavailable)
    }

    /// The part of [`Context::ask`] that is not generic. The future is boxed, so that it is not
    /// compiled again in each crate that awaits it.
    pub(super) fn ask_untyped<'a>(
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
                sleep(self.settings.failover / 4).await;
                if boxed(self.is_retired()).await {
                    return Err(self.no_answer(region));
                }
                self.leader_missed.notify_one();
            }
        };
        // The command line and Python discard a grant unless half of its lease is left.
        let useful_for = match &query {
            Query::Claim(_, _, Action::Take(ttl)) => Some(*ttl * 49 / 100),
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
        let (began, mut groups) = (Instant::now(), self.groups.subscribe());
        let leader = || self.leader_for(region);
        let mut is_retry = false;
        loop {
            if self.handle.has_stopped() {
                return Err(Stopped.into());
            }
            let before = leader();
            if let Some((group, node)) = before.clone() {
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
                    () = replaced => if Instant::now() < self.last_retry(began) {
                        is_retry = true;
                        continue;
                    },
                    () = self.until_overdue(node) => {}
                    () = retries_end, if is_retry => {}
                    answer = resend, if is_renewal(&query) => {
                        return Ok(answer);
                    }
                }
                self.leader_missed.notify_one();
            }
            is_retry = true;
            let left = self.last_retry(began).saturating_duration_since(Instant::now());
            // An announcement may name a leader, or another one.
            let is_announced = timeout(RETRY.min(left), groups.changed()).await.is_ok();
            if left.is_zero() || (left <= RETRY && !is_announced) {
                return Err(self.no_answer(region));
            }
        }
    }

    /// The region of the group that decides for `region`, and its leader.
    pub(super) fn leader_for(&self, region: &str) -> Option<(String, NodeKey)> {
        let groups = self.groups.borrow();
        let known = groups.get(region).or_else(|| groups.get(""))?;
        Some((known.group.region.clone(), known.leader))
    }

    fn no_answer(&self, region: &str) -> ClaimError {
        self.deciding(region).map_or(ClaimError::NoLeaders, |_| ClaimError::Unavailable)
    }

    async fn ask_once(&self, node: NodeKey, group: String, query: Query) -> Option<Answer> {
        let op = match query {
            Query::Claim(name, holder, action) => Op::Claim(name, holder, action),
            Query::TaskRequests(mut all) if all.len() == 1 => match all.pop()? {
                // A long poll would hold up the answers of its batch.
                request @ TaskRequest { op: TaskOp::Prefetch(_), .. } => {
                    let request = typed::batch(Query::TaskRequests(vec![request]));
                    let limit = self.settings.longest_wait();
                    let outcomes =
                        boxed(self.handle.ask(node, request.for_group(group), limit)).await;
                    return outcomes.ok()?.pop()?.map(Answer::Outcome);
                }
                request => Op::TaskRequest(request),
            },
            query => {
                let request = Request::Leader(group, query);
                let limit = self.settings.longest_wait();
                return self.handle.ask_untyped(node, &request, limit).await.ok();
            }
        };
        self.batcher.ask((node, group), op).await.map(Answer::Outcome)
    }

    /// Sends a request again and again while its first copy is still awaited. A node drops requests
    /// and answers beyond its rate limit, and a short lease cannot wait until that is certain.
    async fn resend(&self, node: NodeKey, group: &str, query: &Query) -> Answer {
        // Without jitter, each copy could arrive just after a gossip round has taken the tokens.
        let delay = || self.shortest_request() * (750 + (self.random() % 250) as u32) / 1_000;
        let mut due = Instant::now() + delay();
        loop {
            sleep_until(due).await;
            let round_trips = 4 * self.handle.rtt(node).await;
            sleep(round_trips).await;
            due = Instant::now() + delay();
            let asked = boxed(self.ask_once(node, group.into(), query.clone()));
            let answer = timeout_at(due + round_trips, asked).await;
            if let Some(answer) = answer.ok().flatten().filter(is_final) {
                return answer;
            }
        }
    }

    /// Waits for `delay` after a transient error, or until a leader is announced.
    pub(crate) async fn pause_before_retry(&self, delay: Duration) {
        // The sender is a part of `self`.
        let _ = timeout(delay, self.groups.subscribe().changed()).await;
    }

    /// How long a request waits for a leader that shows no sign of life.
    fn shortest_request(&self) -> Duration {
        self.settings.failover * 9 / 10
    }

    /// How long it waits on a fast link for one that is alive and has not refused it.
    fn longest_request(&self) -> Duration {
        8 * self.settings.failover
    }

    /// Returns when a request that is sent to the leader `node` now should be given up.
    async fn until_overdue(&self, node: NodeKey) {
        if node == self.me {
            return sleep(self.longest_request()).await;
        }
        until_overdue(&self.handle, node, self.shortest_request(), self.longest_request()).await;
    }

    /// Returns when a retry at the leader `node` is given up. Its time counts from the first try,
    /// so that a failure on a fast link is reported within the failover time.
    async fn until_retries_end(&self, node: NodeKey, began: Instant) {
        self.until_last_retry(began).await;
        let rtt = timeout(RETRY, self.handle.rtt(node)).await.unwrap_or_default();
        sleep_until(began + timeout_for(self.shortest_request(), rtt)).await;
    }

    async fn until_last_retry(&self, began: Instant) {
        while Instant::now() < self.last_retry(began) {
            sleep_until(self.last_retry(began)).await;
        }
    }

    /// Until when a request that `began` is retried. That is later during a leadership transfer.
    fn last_retry(&self, began: Instant) -> Instant {
        let requests_wait_until = lock(&self.deadlines).requests_wait_until;
        let latest = began + 4 * self.settings.failover;
        requests_wait_until.clamp(began + self.shortest_request(), latest)
    }

    /// Has the leader carry out `action`. Returns the fence if `holder` has the claim afterwards.
    pub(crate) fn act<'a>(
        &'a self,
        name: &'a Name,
        holder: &'a Holder,
        action: Action,
    ) -> BoxFuture<'a, Result<Option<u64>, ClaimError>> {
        Box::pin(async move {
            let begun = Instant::now();
            let result = self.ask_to_act(name, holder, action).await;
            self.note_result(&name.region, &result);
            if matches!(result, Ok(_) | Err(ClaimError::Lost)) {
                let ttl = action.ttl().filter(|_| result.is_ok());
                self.holds.note(&holder.agent, &name.text, holder.nonce, ttl);
            }
            self.handle.observe_claim(result.clone(), begun.elapsed());
            result
        })
    }

    async fn ask_to_act(
        &self,
        name: &Name,
        holder: &Holder,
        action: Action,
    ) -> Result<Option<u64>, ClaimError> {
        check(name, holder, action)?;
        match self.ask(&name.region, typed::claim(name.clone(), holder.clone(), action)).await? {
            Outcome::Refused(_) => Err(MissingRight::new(Verb::Claim, &name.text).into()),
            outcome => fence_in(outcome),
        }
    }

    /// Like [`Context::act`], for the claim operations that need protocol version 2.
    pub(crate) async fn act_v2(
        &self,
        name: Name,
        holder: Holder,
        op: TaskOp,
    ) -> Result<Option<u64>, ClaimError> {
        fence_in(self.request(TaskRequest { name, holder, op }).await?)
    }

    /// The claims of `region` under `prefix`, read page by page. Some may have just expired.
    pub(crate) async fn leases(
        &self,
        region: &str,
        prefix: &str,
    ) -> Result<Vec<Lease>, ClaimError> {
        let prefix = Name { region: region.into(), text: prefix.into() };
        let mut all: Vec<Lease> = Vec::new();
        loop {
            let query = typed::leases(prefix.clone(), all.last().map(|last| last.name.clone()));
            let page = self.ask(region, query).await?;
            let is_last = page.len() < PAGE;
            all.extend(page);
            if is_last {
                return Ok(all);
            }
        }
    }

    /// Whether a leader with a majority decides about the claims of `scope`.
    pub(super) async fn claims_work(&self, scope: Scope) -> bool {
        self.answering_group(self.region_of(scope)).await.is_some()
    }

    /// The group whose leader answers for `region`. It may be newer than the one that is announced.
    pub(super) async fn answering_group(&self, region: &str) -> Option<GroupId> {
        let all = Name { region: region.into(), text: String::new() };
        self.changes(&all, None).await.ok().map(|(_, (group, _))| group)
    }

    /// The changes after `since`, which are `None` if some were missed, and the next position.
    async fn changes(
        &self,
        prefix: &Name,
        since: Option<Position>,
    ) -> Result<typed::Changes, ClaimError> {
        self.ask(&prefix.region, typed::changes(prefix.clone(), since)).await
    }
}

impl Leaders {
    /// Sends changes until nobody reads them or the node stops.
    async fn forward_changes(
        &self,
        prefix: &Name,
        mut position: Position,
        to: &mpsc::Sender<Result<ClaimInfo, ClaimError>>,
    ) -> Option<()> {
        while !to.is_closed() {
            let (page, next) = match self.context.changes(prefix, Some(position.clone())).await {
                Ok(answer) => answer,
                Err(ClaimError::Stopped(_)) => break,
                // The position is kept, so nothing is lost during an election.
                Err(_) => (Some(Vec::new()), position),
            };
            position = next;
            let is_full = page.as_ref().is_some_and(|page| page.len() == PAGE);
            if page.is_none() {
                to.send(Err(ClaimError::Missed)).await.ok()?;
            }
            for change in page.into_iter().flatten() {
                to.send(Ok(change.into())).await.ok()?;
            }
            if !is_full {
                let is_due = |table: &Table| table.changed() != position.1 || to.is_closed();
                if !self.until_own_table(&prefix.region, &is_due).await {
                    sleep(POLL_EVERY).await;
                }
            }
        }
        Some(())
    }
}

fn fence_in(outcome: Outcome) -> Result<Option<u64>, ClaimError> {
    match outcome {
        Outcome::Granted(fence) => Ok(Some(fence)),
        Outcome::Applied => Ok(None),
        Outcome::Taken(by) => Err(ClaimError::Taken(Box::new((*by).into()))),
        Outcome::Lost => Err(ClaimError::Lost),
        Outcome::Full => Err(ClaimError::Full),
        _ => Err(ClaimError::Unavailable),
    }
}

/// Whether a request only extends a lease, so that a second copy of it does no harm.
fn is_renewal(query: &Query) -> bool {
    match query {
        Query::Claim(_, _, action) => matches!(action, Action::Renew(_)),
        Query::TaskRequests(all) => all.iter().all(|TaskRequest { op, .. }| {
            matches!(op, TaskOp::Act(_, TaskAction::Renew(..)) | TaskOp::Paths(_, Action::Renew(_)))
        }),
        _ => false,
    }
}

/// Whether an answer settles the request. Otherwise the node is not the leader, or not yet.
const fn is_final(answer: &Answer) -> bool {
    !matches!(answer, Answer::Outcome(Outcome::Elsewhere))
}

/// A claim that was granted. It expires unless it is [renewed](Claim::keep). Dropping it frees it.
#[must_use = "dropping a claim frees it"]
pub struct Claim {
    context: Arc<Context>,
    name: Name,
    holder: Holder,
    fence: u64,
    deadline: Deadline,
    /// False once the leader has said that this holder does not have the claim.
    may_be_held: bool,
}

impl Claim {
    pub(crate) async fn take(
        context: Arc<Context>,
        name: Name,
        holder: Holder,
        ttl: Duration,
    ) -> Result<Self, ClaimError> {
        let deadline = Deadline::after(ttl, context.clock.clone());
        // If the answer is lost or the caller stops waiting, dropping this frees the claim.
        let mut claim = Claim { context, name, holder, fence: 0, deadline, may_be_held: true };
        claim.fence = claim.act(Action::Take(ttl)).await?.ok_or(ClaimError::Unavailable)?;
        claim.check_in_time()?;
        Ok(claim)
    }

    /// Fails if a grant took longer than the lease lasts. Somebody else may have the claim by now.
    fn check_in_time(&self) -> Result<(), ClaimError> {
        if self.left().is_zero() { Err(ClaimError::Unavailable) } else { Ok(()) }
    }

    /// A number that is greater than that of every earlier holder. A process can be paused at any
    /// moment, so a resource is safe only if it refuses fences below the greatest that it has seen.
    #[must_use]
    pub const fn fence(&self) -> u64 {
        self.fence
    }

    /// How long nobody else can get the claim; zero if it is lost.
    #[must_use]
    pub fn left(&self) -> Duration {
        if self.may_be_held { self.deadline.left() } else { Duration::ZERO }
    }

    async fn act(&mut self, action: Action) -> Result<Option<u64>, ClaimError> {
        let result = self.context.act(&self.name, &self.holder, action).await;
        // Without leaders, a claim that was granted lasts, and one that was not stays free.
        let is_undecided = matches!(result, Err(ClaimError::Unavailable))
            || self.fence > 0 && matches!(result, Err(ClaimError::NoLeaders));
        self.may_be_held &= is_undecided || matches!(result, Ok(Some(_)));
        result
    }

    /// Extends the claim to its whole time.
    ///
    /// # Errors
    /// [`ClaimError::Lost`] is final. After [`ClaimError::Unavailable`], the rest of the time
    /// remains.
    pub async fn renew(&mut self) -> Result<(), ClaimError> {
        let deadline = self.deadline.renewed();
        let fence = self.act(Action::Renew(deadline.ttl())).await?;
        // A delayed copy of the first request may have taken the claim again after another holder.
        self.may_be_held &= fence == Some(self.fence);
        self.deadline = deadline;
        if self.may_be_held { self.check_in_time() } else { Err(ClaimError::Lost) }
    }

    /// Renews the claim whenever a third of its time is over, and returns when it is lost. Cancel
    /// safe.
    pub async fn keep(&mut self) {
        let Claim { context, name, holder, fence, deadline, may_be_held: true } = self else {
            return;
        };
        let (context, name, holder, fence) = (&*context, &*name, &*holder, *fence);
        let renew = |next: Deadline| async move {
            match context.act(name, holder, Action::Renew(next.ttl())).await {
                Ok(granted) if granted == Some(fence) => Renewal::Granted,
                Err(error) if error.is_transient() => Renewal::Failed,
                _ => Renewal::Refused,
            }
        };
        let loss = lease::keep(deadline, Duration::ZERO, renew).await;
        self.may_be_held = loss != Loss::Refused;
    }

    /// Marks the work as done, so that nobody gets the claim for 30 days. If the leaders do not
    /// answer, this tries again for the time that is left.
    ///
    /// # Errors
    /// After any error, somebody else may do the work again.
    pub async fn done(mut self) -> Result<(), ClaimError> {
        loop {
            match self.act(Action::Done).await {
                Err(ClaimError::Unavailable) if !self.left().is_zero() => {}
                result => return result.map(drop),
            }
        }
    }

    /// Does the same as [`Claim::done`] for another time, from one second to 365 days.
    ///
    /// # Errors
    /// After any error, somebody else may do the work again.
    pub async fn done_for(mut self, time: Duration) -> Result<(), ClaimError> {
        loop {
            let (name, holder) = (self.name.clone(), self.holder.clone());
            match self.context.act_v2(name, holder, TaskOp::DoneFor(time)).await {
                Err(ClaimError::Unavailable) if !self.left().is_zero() => {}
                result => {
                    self.may_be_held &= result.is_err();
                    return result.map(drop);
                }
            }
        }
    }

    /// Frees the claim for others.
    ///
    /// # Errors
    /// After an error, the claim is free when it expires, at the latest.
    pub async fn release(mut self) -> Result<(), ClaimError> {
        self.act(Action::Release).await.map(drop)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return };
        if self.left().is_zero() {
            return;
        }
        let context = Arc::clone(&self.context);
        let name = self.name.clone();
        let holder = self.holder.clone();
        runtime.spawn(boxed(timeout(self.left().min(CLEAN_UP), async move {
            let release = || context.act(&name, &holder, Action::Release);
            while release().await == Err(ClaimError::Unavailable) {}
        })));
    }
}

impl fmt::Debug for Claim {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Claim({:?}, fence {})", self.name.text, self.fence)
    }
}

/// Changes of claims in the order of the log: a [`Stream`] that ends when the node stops.
#[derive(Debug)]
pub struct ClaimChanges(mpsc::Receiver<Result<ClaimInfo, ClaimError>>);

impl ClaimChanges {
    pub(crate) async fn watch(leaders: Arc<Leaders>, prefix: Name) -> Result<Self, ClaimError> {
        let (_, position) = leaders.context.changes(&prefix, None).await?;
        let (changes, received) = mpsc::channel(PAGE);
        tokio::spawn(boxed(
            async move { leaders.forward_changes(&prefix, position, &changes).await },
        ));
        Ok(ClaimChanges(received))
    }

    /// Waits for the next change. Cancel safe.
    pub async fn next(&mut self) -> Option<Result<ClaimInfo, ClaimError>> {
        self.0.recv().await
    }
}

impl Stream for ClaimChanges {
    type Item = Result<ClaimInfo, ClaimError>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> Poll<Option<Self::Item>> {
        self.0.poll_recv(context)
    }
}
