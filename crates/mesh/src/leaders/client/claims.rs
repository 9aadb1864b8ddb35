//! Requests and queries about claims.

use knhk_mesh_base::future::{BoxFuture, boxed};
use knhk_mesh_core::admission::{MissingRight, Verb};
use knhk_mesh_core::identity::{NodeId, Scope, Signer};
use tokio::time::Instant;

use super::renewer::{Grant, LeaseKey};
use super::{Client, Sending};
use crate::error::Stopped;
use crate::leaders::rights::revocation;
use crate::leaders::validation::check_claim;
use crate::protocol::tasks::{TaskOp, TaskRequest};
use crate::protocol::{
    Action, ClaimError, GroupId, Holder, Lease, Name, Outcome, PAGE, Position, Typed, typed,
};

impl Client {
    /// Has the leader carry out `action`. Returns the fence if `holder` has the claim afterwards.
    pub(crate) fn act<'a>(
        &'a self,
        name: &'a Name,
        holder: &'a Holder,
        action: Action,
    ) -> BoxFuture<'a, Result<Option<u64>, ClaimError>> {
        Box::pin(async move {
            let is_clean_up =
                action == Action::Release && !self.renewer.knows(&LeaseKey::of_claim(name, holder));
            self.act_with(name, holder, action, &Sending { is_clean_up, ..Sending::default() })
                .await
        })
    }

    /// Like [`Client::act`], for a caller that has to know whether the action has left.
    pub(super) fn act_with<'a>(
        &'a self,
        name: &'a Name,
        holder: &'a Holder,
        action: Action,
        sending: &'a Sending,
    ) -> BoxFuture<'a, Result<Option<u64>, ClaimError>> {
        Box::pin(async move {
            let begun = Instant::now();
            let key = LeaseKey::of_claim(name, holder);
            let result = self.ask_to_act(&key, name, holder, action, sending).await;
            self.note_result(&name.region, &result);
            if matches!(result, Ok(_) | Err(ClaimError::Lost)) {
                let ttl = if result.is_ok() { action.ttl() } else { None };
                self.holds.note(&holder.agent, &name.text, holder.nonce, ttl);
                let fence = result.clone().ok().flatten();
                self.renewer.note(key, fence.zip(ttl).map(|(fence, ttl)| Grant { fence, ttl }));
            }
            self.context.handle.observe_claim(result.clone(), begun.elapsed());
            result
        })
    }

    async fn ask_to_act(
        &self,
        key: &LeaseKey,
        name: &Name,
        holder: &Holder,
        action: Action,
        sending: &Sending,
    ) -> Result<Option<u64>, ClaimError> {
        check_claim(name, holder, action)?;
        if let Action::Renew(ttl) = action
            && let Some(fence) = boxed(self.renewer.renew(key, ttl)).await
        {
            return Ok(Some(fence));
        }

        let Typed { body, read_reply } = typed::claim(name.clone(), holder.clone(), action);
        let answer = match self.ask_with_permit(&name.region, body, sending).await {
            // Clients repeat a take that was granted late, and release nothing after `Busy`.
            Err(ClaimError::Busy)
                if matches!(action, Action::Take(_)) && self.renewer.knows(key) =>
            {
                return Err(ClaimError::Unavailable);
            }
            answer => answer?,
        };
        match read_reply(answer).ok_or(ClaimError::Unavailable)? {
            Outcome::Refused(_) => Err(MissingRight::new(Verb::Claim, &name.text).into()),
            outcome => fence_in(outcome),
        }
    }

    /// Like [`Client::act`], for the claim operations that travel as a [`TaskOp`].
    pub(crate) async fn act_by_op(
        &self,
        name: Name,
        holder: Holder,
        op: TaskOp,
    ) -> Result<Option<u64>, ClaimError> {
        fence_in(self.request(TaskRequest { name, holder, op }).await?)
    }

    /// The request to revoke a claim, signed with the operator's key if this node has it.
    pub(crate) async fn revoke_op(&self, name: &Name, fence: u64) -> Result<TaskOp, Stopped> {
        let key =
            self.context.handle.read(|view| view.trust().operator.clone()).await.ok_or(Stopped)?;
        let signature =
            key.map(|key| key.sign(&revocation(&self.context.node.mesh, name, fence)).to_vec());
        Ok(TaskOp::Revoke { fence, signature: signature.unwrap_or_default() })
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
    pub(crate) async fn claims_work(&self, scope: Scope) -> bool {
        self.answering_group(self.context.region_of(scope)).await.is_some()
    }

    /// The group whose leader answers for `region`. It may be newer than the one that is announced.
    pub(crate) async fn answering_group(&self, region: &str) -> Option<GroupId> {
        let all = Name { region: region.into(), text: String::new() };
        self.changes(&all, None).await.ok().map(|changes| changes.next.group)
    }

    /// The changes after `since`, which are `None` if some were missed, and the next position.
    pub(crate) async fn changes(
        &self,
        prefix: &Name,
        since: Option<Position>,
    ) -> Result<typed::Changes, ClaimError> {
        self.ask(&prefix.region, typed::changes(prefix.clone(), since)).await
    }

    /// Whether this node reaches a leader with a majority in the group of `region`.
    pub(crate) async fn has_leader(&self, region: &str) -> bool {
        self.context.announced(region).is_some()
            && self.ask(region, typed::silent_voters()).await.is_ok()
    }

    pub(crate) async fn silent_voters(&self, region: &str) -> Option<Vec<NodeId>> {
        let leader = self.context.announced(region)?.leader;
        let request = typed::silent_voters().for_group(region.into());
        let silent =
            self.context.handle.ask(leader, request, self.context.settings.failover).await.ok()?;
        Some(silent.into_iter().map(NodeId).collect())
    }
}

fn fence_in(outcome: Outcome) -> Result<Option<u64>, ClaimError> {
    match outcome {
        Outcome::Granted { fence } => Ok(Some(fence)),
        Outcome::Applied => Ok(None),
        Outcome::Taken(by) => Err(ClaimError::Taken(Box::new((*by).into()))),
        Outcome::Lost => Err(ClaimError::Lost),
        Outcome::Full => Err(ClaimError::Full),
        _ => Err(ClaimError::Unavailable),
    }
}
