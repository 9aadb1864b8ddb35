//! The serving side: how a leader checks the requests of members, commits them, and answers.

mod access;
mod batch_log;
#[cfg(test)]
mod fairness_tests;
mod file_quota;
mod merge_check;
mod positions;
mod prefetches;
mod queues;
mod regions;
mod renewals;
mod workers;

pub use batch_log::describe_query;

use std::sync::Arc;

use knhk_mesh_core::messages::sink::Caller;

use super::raft::learners::until_copied;
use super::raft::log::State;
use super::raft::voter::Voter;
use super::refusal::{CommitError, RefusalCause};
use crate::protocol::positions::{NodePosition, Writes};
use crate::protocol::quotas::{BudgetChange, Size};
use crate::protocol::tasks::{PART_BYTES, TaskQuery, TaskRequest};
use crate::protocol::{Action, Answer, ClaimRequest, Command, Name, Outcome, Position, Query};
use access::{
    admit_budget, admit_claim, admit_task_request, check_decides, check_holder, check_name,
    rights_of,
};
use batch_log::{BatchLog, describe_claim, describe_task_request};
use positions::Subjects;
use queues::QueueService;
use regions::{Adds, keep_in_region};

/// The most bytes of tasks in the answer to one batch, which has to fit into a message.
const MAX_TAKEN_BYTES: usize = 4 * PART_BYTES;

/// Answers the queries of members at one voter, while that leads.
pub(crate) struct Service {
    voter: Arc<Voter>,
    queues: QueueService,
}

impl Service {
    pub(crate) fn new(voter: Arc<Voter>) -> Self {
        Service { queues: QueueService::new(Arc::clone(&voter)), voter }
    }

    /// Answers a query of any member. A refused part of a batch does not fail the others. `writes`
    /// is its position; a node of the last release tells none, and gets none.
    pub(crate) async fn on_query(
        &self,
        from: &Caller,
        query: Query,
        writes: Option<Writes>,
    ) -> Result<Answer, RefusalCause> {
        self.voter.comparison.until_started().await;

        let is_probe = matches!(
            query,
            Query::Silent
                | Query::Quota { .. }
                | Query::GroupQuotas { .. }
                | Query::Changes { since: None, .. }
        );
        let mut subjects = Subjects::None;
        if let Some(writes) = writes {
            self.voter.note_position(NodePosition { node: from.node.0, writes });
            subjects = Subjects::of(&query);
        }

        let arrival = self.voter.stamp_arrival();
        let answer = self.answer(from, query).await;
        if is_final(answer.as_ref()) {
            self.voter.confirm_leadership(arrival).await?;
        }
        let mut answer = answer?;

        // A task that cannot be read looks like one that does not exist.
        let applied = {
            let state = self.voter.log.state();
            subjects.add_positions(&state.table, &from.node.0, &mut answer);
            state.table.tasks.check_store()?;
            state.last_applied()
        };
        if !is_probe {
            // Reads wait too, so that nobody sees a result that one disk could take with it.
            until_copied(&self.voter).await?;
            self.voter.log.observe_answer(applied, &self.voter.learners.in_sync);
        }
        Ok(answer)
    }

    async fn answer(&self, from: &Caller, query: Query) -> Result<Answer, RefusalCause> {
        let voter = &*self.voter;
        match query {
            Query::Claim { name, holder, action } => {
                let mut outcomes =
                    self.on_claims(from, vec![ClaimRequest { name, holder, action }]).await?;
                Ok(outcomes.pop().flatten().map_or(Answer::No, Answer::Outcome))
            }
            Query::Claims(requests) => self.on_claims(from, requests).await.map(Answer::Outcomes),
            Query::TaskRequests(requests) => {
                self.on_task_requests(from, requests).await.map(Answer::Outcomes)
            }
            Query::Renew(renewals) => self.on_renewals(from, renewals).await.map(Answer::Outcome),
            Query::ReadQueue { name, query } => self.read_queue(from, &name, &query).await,
            Query::List { prefix, after } => self.read(from, &prefix, |state| {
                let elapsed = state.since_last_batch();
                Answer::Leases(state.table.list(&prefix, after.as_ref(), elapsed))
            }),
            Query::Changes { prefix, since } => {
                self.read(from, &prefix, |state| self.changes(state, &prefix, since))
            }
            Query::Quota { name, node } => {
                self.read(from, &name, |State { table, .. }| Answer::Quota(table.quota_of(&node)))
            }
            Query::GroupQuotas { name, node } => {
                self.read(from, &name, |State { table, .. }| {
                    // For the leader's own node, the answer has the fullest shares of all nodes.
                    let owner = if node == voter.context.me { None } else { Some(node) };
                    let mut quotas = table.tasks.quotas(owner);
                    quotas.claims = table.quota_of(&node);
                    Answer::GroupQuotas(Box::new(quotas))
                })
            }
            Query::WorkerDisconnected { name, holder, worker } => {
                check_holder(from, &holder)?;
                check_name(voter, from, &name)?;
                voter.require_current()?;
                self.queues.on_disconnect(&name, &holder, worker);
                Ok(Answer::Yes)
            }
            Query::SetBudget { name, budget } => self.set_budget(from, &name, budget).await,
            Query::ChangeBudget { name, change } => self.change_budget(from, &name, change).await,
            // A group without its table must not pass for one that works.
            Query::Silent if voter.log.is_half_founded() => Err(RefusalCause::OtherGroup),
            Query::Silent => {
                voter.require_current()?;
                let silent = voter.seats().into_iter().filter(|(id, _)| !voter.answers(*id));
                Ok(Answer::Silent(silent.map(|(_, node)| node).collect()))
            }
        }
    }

    /// A page of the changes of claims. If `since` is of another group or too old, the answer has
    /// only the present position.
    fn changes(&self, state: &State, prefix: &Name, since: Option<Position>) -> Answer {
        let group = self.voter.log.owner.group.clone();
        if let Some(since) = since
            && since.group == group
            && let Some((page, changed)) = state.table.changes(prefix, since.changed)
        {
            return Answer::Changes { page: Some(page), next: Position { group, changed } };
        }

        Answer::Changes { page: None, next: Position { group, changed: state.table.changed() } }
    }

    async fn read_queue(
        &self,
        from: &Caller,
        name: &Name,
        query: &TaskQuery,
    ) -> Result<Answer, RefusalCause> {
        check_name(&self.voter, from, name)?;
        if matches!(query, TaskQuery::Export { .. }) && !from.may_lead {
            return Err(RefusalCause::MayNotLead);
        }

        self.queues.on_query(name, query).await.map(Answer::TaskReply)
    }

    async fn set_budget(
        &self,
        from: &Caller,
        name: &Name,
        budget: Size,
    ) -> Result<Answer, RefusalCause> {
        self.check_leads(from, name)?;
        admit_budget(&self.voter, from.node, budget).await?;

        Ok(Answer::Outcome(self.voter.propose(Command::Budget(budget)).await?))
    }

    async fn change_budget(
        &self,
        from: &Caller,
        name: &Name,
        change: BudgetChange,
    ) -> Result<Answer, RefusalCause> {
        self.check_leads(from, name)?;
        admit_budget(&self.voter, from.node, change.applied_to(Size::DEFAULT_BUDGET)).await?;

        let unix_ms = self.voter.context.clock.now().0;
        Ok(Answer::Outcome(self.voter.propose(Command::ChangeBudget { change, unix_ms }).await?))
    }

    /// Makes the checks of [`Service::read`] without reading.
    fn check_leads(&self, from: &Caller, name: &Name) -> Result<(), RefusalCause> {
        self.read(from, name, |_| Answer::Yes)?;
        Ok(())
    }

    /// Answers from the table, if that is current and decides about `name`.
    fn read(
        &self,
        from: &Caller,
        name: &Name,
        answer: impl FnOnce(&State) -> Answer,
    ) -> Result<Answer, RefusalCause> {
        check_name(&self.voter, from, name)?;
        self.voter.require_current()?;

        let state = self.voter.log.state();
        check_decides(&state.table, name)?;
        Ok(answer(&state))
    }

    async fn on_claims(
        &self,
        from: &Caller,
        requests: Vec<ClaimRequest>,
    ) -> Result<Vec<Option<Outcome>>, RefusalCause> {
        let rights = rights_of(&self.voter.context, from).await?;
        let log =
            BatchLog::new(requests.iter().map(|claim| describe_claim(&claim.name, claim.action)));

        let mut commands = Vec::with_capacity(requests.len());
        let mut checks = Vec::with_capacity(requests.len());
        // Behind a long queue, callers would give up the claims that are then granted to them.
        let refuses_takes = self.voter.has_backlog();
        // A caller has one region, so one look at the members serves its whole batch.
        let mut takes_regional_claims = false;
        for ClaimRequest { name, holder, action } in requests {
            let mut check = admit_claim(&self.voter, from, &rights, &name, &holder, action);
            if check.is_ok() && refuses_takes && matches!(action, Action::Take(_)) {
                check = Err(CommitError::QueueFull.into());
            }
            if check.is_ok() && !name.region.is_empty() && !takes_regional_claims {
                let adds = Adds::of_action(action);
                check = keep_in_region(&self.voter, &name, adds).await;
                takes_regional_claims = check.is_ok() && adds == Adds::Claims;
            }
            if check.is_ok() {
                commands.push(Command::Claim { name, holder, action });
            }
            checks.push(check);
        }

        // Only the requests that passed their checks have a result from the log.
        let mut committed = self.voter.propose_all(commands).await.into_iter();
        let results = checks.into_iter().map(|check| {
            check?;
            Ok(committed.next().unwrap_or(Err(CommitError::Stopped))?)
        });
        Ok(log.finish(&self.voter.context.refusals, from, results))
    }

    async fn on_task_requests(
        &self,
        from: &Caller,
        requests: Vec<TaskRequest>,
    ) -> Result<Vec<Option<Outcome>>, RefusalCause> {
        let rights = rights_of(&self.voter.context, from).await?;
        let log = BatchLog::new(requests.iter().map(describe_task_request));

        let mut checked = Vec::with_capacity(requests.len());
        for mut request in requests {
            let check = admit_task_request(&self.voter, from, &rights, &mut request).await;
            checked.push(check.map(|()| request));
        }

        let results = self.queues.on_requests(checked).await;
        let mut outcomes = log.finish(&self.voter.context.refusals, from, results);

        let mut bytes = 0;
        for outcome in &mut outcomes {
            let Some(Outcome::Task(of_task)) = outcome else { continue };
            let taken = of_task.taken_bytes();
            bytes += taken;
            if taken > 0 && bytes > MAX_TAKEN_BYTES {
                // The worker asks again with the same nonce, and gets its task then.
                *outcome = None;
            }
        }
        Ok(outcomes)
    }
}

/// Whether the caller will rely on an answer or a refusal, instead of asking again.
fn is_final(answer: Result<&Answer, &RefusalCause>) -> bool {
    match answer {
        // The list of offline voters is only a report, and cannot wait for a slow majority.
        Ok(Answer::No | Answer::Silent(_)) => false,
        Ok(Answer::Outcome(outcome)) => is_final_outcome(outcome),
        Ok(Answer::Outcomes(outcomes)) => outcomes.iter().flatten().any(is_final_outcome),
        Ok(_) => true,
        Err(cause) => cause.outcome().as_ref().is_some_and(is_final_outcome),
    }
}

const fn is_final_outcome(outcome: &Outcome) -> bool {
    !matches!(outcome, Outcome::Busy | Outcome::Elsewhere)
}
