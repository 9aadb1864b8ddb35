//! What a leader checks before a request enters its log: the sender's rights, and that the tasks
//! of a region stay there (ADR 0098).

use knhk_mesh_core::admission::{MissingRight, Rights, Verb};
use knhk_mesh_core::identity::{MeshId, NodeId, Signer};
use knhk_mesh_core::messages::sink::Caller;

use super::Context;
use super::voter::Voter;
use crate::error::Stopped;
use crate::protocol::copies::Origin;
use crate::protocol::tasks::{TaskAction, TaskOp, TaskRequest};
use crate::protocol::{Action, ClaimError, Name, Outcome, Refusal, encode};

/// For how long after a recovery any member that may lead can merge the tasks of its backup.
const MERGE_WITHIN_MS: u64 = 24 * 3_600 * 1_000;
const REVOKE_DOMAIN: &[u8] = b"knhk-mesh revoke v1\0";

/// What becomes of a request that does not enter the log. With `None`, its sender tries again.
pub(super) type Verdict = Option<Outcome>;

/// The verb that a request needs. Giving something up needs none.
const fn needed(op: &TaskOp) -> Option<Verb> {
    Some(match op {
        TaskOp::GiveBack | TaskOp::Paths(_, Action::Release) => return None,
        TaskOp::Add(_) | TaskOp::Submit(_) | TaskOp::Merge(_) | TaskOp::MergeCopy(_) => Verb::Add,
        TaskOp::Act(_, TaskAction::Cancel | TaskAction::Retry) => Verb::Manage,
        TaskOp::Clear | TaskOp::ClearOwn => Verb::Manage,
        TaskOp::Take(_) | TaskOp::TakeAs(_) | TaskOp::Log(..) => Verb::Work,
        TaskOp::Act(..) | TaskOp::Finish(..) | TaskOp::FinishAndTake(_) => Verb::Work,
        TaskOp::Prefetch(_) | TaskOp::Confirm(..) => Verb::Work,
        TaskOp::Paths(..) | TaskOp::DoneFor(_) | TaskOp::Reopen | TaskOp::Revoke(..) => Verb::Claim,
    })
}

/// The names for which a request needs its verb.
fn names(request: &TaskRequest) -> &[String] {
    match &request.op {
        TaskOp::Paths(paths, _) => paths,
        _ => std::slice::from_ref(&request.name.text),
    }
}

/// The error for a refused request. The right is named from the request, so that a leader cannot
/// inject text.
pub(super) fn error_of(request: &TaskRequest, refusal: Refusal) -> ClaimError {
    match refusal {
        Refusal::MissingRight(at) => {
            match (needed(&request.op), names(request).get(usize::from(at))) {
                (Some(verb), Some(name)) => MissingRight::new(verb, name).into(),
                _ => ClaimError::Unavailable,
            }
        }
        Refusal::NotRevocable => ClaimError::NotRevocable,
        Refusal::NoRegionLeaders => ClaimError::NoRegionLeaders,
        Refusal::NotMergeable => ClaimError::Invalid(
            "only a voter or an admin merges a backup, except for a day after a recovery",
        ),
    }
}

/// The refusal of an action on a claim, if `rights` do not allow it.
pub(super) fn refusal_of_claim(rights: &Rights, name: &Name, action: Action) -> Option<Outcome> {
    let is_allowed = action == Action::Release || rights.allows(Verb::Claim, &name.text);
    (!is_allowed).then_some(Outcome::Refused(Refusal::MissingRight(0)))
}

/// What the operator signs to revoke the claim with this fence.
fn revocation(mesh: &MeshId, name: &Name, fence: u64) -> Vec<u8> {
    [REVOKE_DOMAIN, &encode(&(mesh.0, name, fence))].concat()
}

impl Context {
    /// The rights of the sender of a request; `None` while they are unknown.
    pub(super) async fn rights_of_caller(&self, from: &Caller) -> Option<Rights> {
        if from.may_lead {
            return Some(Rights::all());
        }
        let node = from.node;
        let read = self.handle.read_now(move |view| {
            view.node.rights_of(&node).or_else(|| view.trust().rights_of_peer(&node))
        });
        read.await?
    }

    /// The request to revoke a claim, signed with the operator's key if this node has it.
    pub(crate) async fn revoke_op(&self, name: &Name, fence: u64) -> Result<TaskOp, Stopped> {
        let key = self.handle.read(|view| view.trust().operator.clone()).await.ok_or(Stopped)?;
        let signature = key.map(|key| key.sign(&revocation(&self.node.mesh, name, fence)).to_vec());
        Ok(TaskOp::Revoke(fence, signature.unwrap_or_default()))
    }
}

impl Voter {
    /// Lets a valid request of `from` into the log, perhaps in a narrower form.
    pub(super) async fn admit(
        &self,
        (from, rights): (&Caller, &Rights),
        request: &mut TaskRequest,
    ) -> Result<(), Verdict> {
        if let Some(verb) = needed(&request.op)
            && let Some(at) = names(request).iter().position(|name| !rights.allows(verb, name))
            && !(verb == Verb::Manage && self.narrow_to_own_tasks(request).ok_or(None)?)
        {
            return Err(Some(Outcome::Refused(Refusal::MissingRight(at as u8))));
        }
        if let TaskOp::Revoke(fence, signature) = &request.op {
            let revoked = (&request.name, *fence, &signature[..]);
            if !self.may_revoke(from.node, revoked).await.ok_or(None)? {
                return Err(Some(Outcome::Refused(Refusal::NotRevocable)));
            }
        }
        if matches!(request.op, TaskOp::Merge(_)) && !self.may_merge(from.node).await.ok_or(None)? {
            return Err(Some(Outcome::Refused(Refusal::NotMergeable)));
        }
        if let TaskOp::MergeCopy(merge) = &mut request.op {
            self.screen_merge(&request.name, merge).await.ok_or(None)?;
        }
        self.keep_in_region(from, request).await
    }

    /// Merged tasks keep the authors and the states that the sender names, so it has to be trusted.
    async fn may_merge(&self, from: NodeId) -> Option<bool> {
        let age = |origin: Origin| self.context.clock.now().0.saturating_sub(origin.founded_ms);
        let is_recent = self.trailer().origin.is_some_and(|origin| age(origin) < MERGE_WITHIN_MS);
        if (is_recent && self.log.owner.group.epoch > 0)
            || self.seats().values().any(|voter| *voter == from.0)
        {
            return Some(true);
        }
        // A follower's refusal would be final, although it may lack the newest voters.
        self.is_current().then_some(())?;
        self.context.handle.read(move |view| view.node.is_admin(&from)).await
    }

    /// Whether the request can be limited to tasks that its sender has added; `None` if this
    /// table cannot tell yet.
    fn narrow_to_own_tasks(&self, request: &mut TaskRequest) -> Option<bool> {
        let (is_current, state) = (self.is_current(), self.log.state());
        if !is_current || !state.table.decides(&request.name.region) {
            return None;
        }
        let Some(queue) = state.table.tasks.queue(&request.name) else { return Some(false) };
        let own = Some(request.holder.node);
        if let TaskOp::Act(id, _) = &request.op {
            return Some(queue.find_shown(id).is_some_and(|task| task.author() == own));
        }
        let has_finished = queue.finished(own).next().is_some();
        if has_finished {
            request.op = TaskOp::ClearOwn;
        }
        Some(has_finished)
    }

    async fn may_revoke(
        &self,
        from: NodeId,
        (name, fence, signature): (&Name, u64, &[u8]),
    ) -> Option<bool> {
        if !self.is_current() {
            return None;
        }
        let settings = &self.context.node;
        let statement = revocation(&settings.mesh, name, fence);
        let signed = settings.genesis.admission_key.zip(<[u8; 64]>::try_from(signature).ok());
        let is_operator = signed.is_some_and(|(key, bytes)| key.has_signed(&statement, &bytes));
        // Without a holder, this is a repetition. The fence keeps it from any later one.
        let holder = self.log.state().table.holder_with(name, fence);
        let allowed = self.context.handle.read(move |view| {
            (is_operator || view.node.is_admin(&from))
                && holder.is_none_or(|holder| view.node.is_excluded(&NodeId(holder)))
        });
        allowed.await
    }
}
