//! Checks the requests of peers, and routes them to this node's voters. `None` refuses a request.

use std::sync::Arc;

use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_table::Table;
use tokio::time::Instant;

use super::access::refusal_of_claim;
use super::log::Owner;
use super::voter::Voter;
use super::{Leaders, claims, lock, task_client};
use crate::dropped::Dropped;
use crate::protocol::tasks::TaskOp;
use crate::protocol::{
    Action, Answer, Command, GroupId, Holder, Name, NodeKey, Query, Rpc, VoterId,
};

impl Leaders {
    /// A query from any member to the leader of the group of `region`.
    pub(crate) async fn on_query(
        &self,
        from: &Caller,
        region: &str,
        query: Query,
    ) -> Option<Answer> {
        let voter = self.find_voter(|owner| owner.group.region == region)?;
        voter.comparison.until_started().await;
        let is_probe = matches!(
            query,
            Query::Silent | Query::Quota(..) | Query::GroupQuotas(..) | Query::Changes(_, None)
        );
        let answer = self.answer_query(&voter, from, query).await?;
        if !is_probe {
            // Reads wait too, so that nobody sees a result that one disk could take with it.
            voter.until_copied().await?;
        }
        Some(answer)
    }

    async fn answer_query(&self, voter: &Voter, from: &Caller, query: Query) -> Option<Answer> {
        let region = &voter.log.owner.group.region[..];
        if let Query::Claims(all) = query {
            let rights = self.context.rights_of_caller(from).await?;
            // One action that is refused must not hold up the others.
            let decide = |(name, holder, action)| {
                if !self.allows_action(from, region, (&name, &holder, action)) {
                    return (None, None);
                }
                let refusal = refusal_of_claim(&rights, &name, action);
                (refusal.is_none().then_some(Command::Claim(name, holder, action)), refusal)
            };
            let (commands, refusals): (Vec<_>, Vec<_>) = all.into_iter().map(decide).unzip();
            let outcomes = voter.propose_all(commands).await.into_iter().zip(refusals);
            return Some(Answer::Outcomes(outcomes.map(|(new, known)| new.or(known)).collect()));
        }
        if let Query::TaskRequests(all) = query {
            let rights = self.context.rights_of_caller(from).await?;
            let mut checked = Vec::with_capacity(all.len());
            for mut request in all {
                let is_valid = request.holder.node == from.node.0
                    && (from.may_lead
                        || !matches!(request.op, TaskOp::Merge(_) | TaskOp::MergeCopy(_)))
                    && task_client::check(&request).is_ok()
                    && self.allows_name(from, region, &request.name);
                checked.push(match is_valid {
                    true => voter.admit((from, &rights), &mut request).await.map(|()| request),
                    false => Err(None),
                });
            }
            return Some(voter.on_task_requests(checked).await);
        }
        if !self.allows(from, region, &query) {
            return None;
        }
        if let Query::Claim(name, _, action) = &query
            && let rights = self.context.rights_of_caller(from).await?
            && let Some(refusal) = refusal_of_claim(&rights, name, *action)
        {
            return Some(Answer::Outcome(refusal));
        }
        Some(voter.on_query(query).await)
    }

    /// A voter of the group of `region` tells its leader that it is about to stop.
    pub(crate) async fn on_stop(
        &self,
        from: NodeKey,
        region: &str,
        for_good: bool,
    ) -> Option<Answer> {
        self.find_voter(|owner| owner.group.region == region)?.on_stop(from, for_good).await
    }

    /// A message of Raft for the voter `id`.
    pub(crate) async fn on_rpc(&self, from: NodeKey, id: VoterId, rpc: Rpc) -> Option<Answer> {
        let voter = self.find_voter(|owner| owner.id == id)?;
        if voter.takes(from, &rpc) { voter.on_rpc(rpc).await } else { None }
    }

    /// A leader asks this node to keep a log for `group`.
    pub(crate) async fn on_join(&self, from: NodeKey, group: GroupId) -> Option<Answer> {
        let scope = group.scope();
        let is_welcome = group.region == self.context.region_of(scope)
            && self.voter(scope).is_none_or(|voter| voter.log.owner.group <= group)
            && self.context.accepts(&group)
            && self.may_recruit(from, &group)
            && Instant::now() >= lock(&self.context.deadlines).stops_until;
        if !is_welcome {
            return None;
        }
        let voter = self.join(group, Table::default()).await;
        let voter = voter.or_debug("this node cannot become a voter")?;
        *lock(&voter.recruiter) = Some(from);
        Some(Answer::Joined(voter.log.owner.id))
    }

    pub(super) fn find_voter(&self, wanted: impl Fn(&Owner) -> bool) -> Option<Arc<Voter>> {
        lock(&self.voters).iter().flatten().find(|voter| wanted(&voter.log.owner)).cloned()
    }

    /// Whether `from` may send this query to the group of `region`.
    fn allows(&self, from: &Caller, region: &str, query: &Query) -> bool {
        match query {
            Query::Silent => true,
            Query::Claim(name, holder, action) => {
                self.allows_action(from, region, (name, holder, *action))
            }
            Query::Claims(_) | Query::TaskRequests(_) => false,
            Query::ReadQueue(name, _) | Query::GroupQuotas(name, _) => {
                self.allows_name(from, region, name)
            }
            Query::WorkerDisconnected(name, holder, _) => {
                holder.node == from.node.0 && self.allows_name(from, region, name)
            }
            Query::List(name, _) | Query::Changes(name, _) | Query::Quota(name, _) => {
                self.allows_name(from, region, name)
            }
        }
    }

    fn allows_action(&self, from: &Caller, region: &str, claim: (&Name, &Holder, Action)) -> bool {
        let (name, holder, action) = claim;
        holder.node == from.node.0
            && claims::check(name, holder, action).is_ok()
            && self.allows_name(from, region, name)
    }

    fn allows_name(&self, from: &Caller, region: &str, name: &Name) -> bool {
        // The group of the mesh decides for regions without a group.
        let decides = name.region == region
            || (region.is_empty() && self.context.announced(&name.region).is_none());
        decides && (name.region.is_empty() || name.region == from.region)
    }
}
