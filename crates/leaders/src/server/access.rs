//! What a leader checks before a request enters its log: the sender's rights, and that the tasks
//! of a region stay there (ADR 0098).

use std::collections::BTreeSet;

use knhk_mesh_core::admission::{Rights, Verb};
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::sink::Caller;
use knhk_mesh_net::admission::is_signed_by_operator;
use knhk_mesh_table::{Queue, Table};

use super::merge_check::screen_merge;
use super::regions::{Adds, keep_in_region};
use crate::context::Context;
use crate::error::Stopped;
use crate::protocol::attempts::Submission;
use crate::protocol::copies::Origin;
use crate::protocol::merge::{Merge, MergeItem, MergeOutcome};
use crate::protocol::quotas::Size;
use crate::protocol::settings::Settings;
use crate::protocol::tasks::{TaskOp, TaskRequest};
use crate::protocol::{Action, Holder, Name};
use crate::raft::learners::trailer;
use crate::raft::voter::Voter;
use crate::refusal::RefusalCause;
use crate::rights::{allows, names, needed, revocation};
use crate::validation::{check_budget, check_claim, check_request};

/// For how long after a recovery any member that may lead can merge the tasks of its backup.
const MERGE_WITHIN_MS: u64 = 24 * 3_600 * 1_000;
/// As far as the clocks of two members may differ.
const MAX_SETTINGS_AHEAD_MS: u64 = 5_000;

/// The rights of the sender of a request.
pub(crate) async fn rights_of(context: &Context, from: &Caller) -> Result<Rights, RefusalCause> {
    if from.may_lead {
        return Ok(Rights::all());
    }

    let node = from.node;
    let read = context.handle.read_now(move |view| {
        view.node.rights_of(&node).or_else(|| view.trust().rights_of_peer(&node))
    });
    read.await.ok_or(Stopped)?.ok_or(RefusalCause::RightsUnknown)
}

/// A node acts only for its own agents.
pub(super) fn check_holder(from: &Caller, holder: &Holder) -> Result<(), RefusalCause> {
    if holder.node == from.node.0 { Ok(()) } else { Err(RefusalCause::OtherHolder) }
}

/// Checks that `from` may ask this group about `name`.
pub(crate) fn check_name(voter: &Voter, from: &Caller, name: &Name) -> Result<(), RefusalCause> {
    let region = &voter.log.owner.group.region;
    // The group of the mesh decides for regions without a group.
    let decides = name.region == *region
        || (region.is_empty() && voter.context.announced(&name.region).is_none());
    if !decides {
        return Err(RefusalCause::OtherGroup);
    }

    if !name.region.is_empty() && name.region != from.region {
        return Err(RefusalCause::CallerOutsideRegion);
    }
    Ok(())
}

/// Checks that `table` still has the region of `name`.
pub(super) fn check_decides(table: &Table, name: &Name) -> Result<(), RefusalCause> {
    if table.decides(&name.region) { Ok(()) } else { Err(RefusalCause::OtherGroup) }
}

/// Lets an action on a claim into the log.
pub(super) fn admit_claim(
    voter: &Voter,
    from: &Caller,
    rights: &Rights,
    name: &Name,
    holder: &Holder,
    action: Action,
) -> Result<(), RefusalCause> {
    check_holder(from, holder)?;
    check_claim(name, holder, action).map_err(RefusalCause::Invalid)?;
    check_name(voter, from, name)?;

    if action != Action::Release && !allows(rights, Verb::Claim, &name.text) {
        return Err(RefusalCause::MissingRight { verb: Verb::Claim, position: 0 });
    }
    Ok(())
}

/// Lets a request into the log, perhaps in a narrower form.
pub(super) async fn admit_task_request(
    voter: &Voter,
    from: &Caller,
    rights: &Rights,
    request: &mut TaskRequest,
) -> Result<(), RefusalCause> {
    check_holder(from, &request.holder)?;
    if !from.may_lead && matches!(request.op, TaskOp::Merge(_) | TaskOp::MergeCopy(_)) {
        return Err(RefusalCause::MayNotLead);
    }
    check_request(request).map_err(RefusalCause::Invalid)?;
    check_name(voter, from, &request.name)?;

    if let TaskOp::Forget { only_own, .. } = &mut request.op {
        *only_own |= !allows(rights, Verb::Manage, &request.name.text);
    }
    if let Some(verb) = needed(&request.op)
        && let Some(position) = names(request).iter().position(|name| !allows(rights, verb, name))
    {
        // The right `manage` is needed only for tasks that other nodes have added.
        let manages_own_tasks = verb == Verb::Manage && narrow_to_own_tasks(voter, request)?;
        if !manages_own_tasks {
            return Err(RefusalCause::MissingRight { verb, position: position as u8 });
        }
    }

    let is_merge = matches!(request.op, TaskOp::MergeCopy(_)) && request.op.version() >= 8;
    if (request.op.is_about_steps() || request.op.is_about_conversations() || is_merge)
        && voter.table_version() < request.op.version()
        && voter.context.common_version().await? < request.op.version()
    {
        return Err(RefusalCause::Outdated);
    }

    match &mut request.op {
        TaskOp::Revoke { fence, signature } => {
            check_revocation(voter, from.node, &request.name, *fence, signature).await?;
        }
        TaskOp::Clear | TaskOp::ClearOwn | TaskOp::ClearEnded { .. } => {
            request.op = choose_clear(voter, request).await?;
        }
        TaskOp::Submit(tasks) => check_dependencies(voter, &request.name, tasks)?,
        TaskOp::Merge(_) => check_backup_merge(voter, from.node).await?,
        TaskOp::MergeCopy(merge) => {
            screen_merge(voter, &request.name, merge).await?;
            screen_settings(voter, from.node, merge).await;
        }
        _ => {}
    }

    if request.op.adds_tasks() && !voter.has_room_for_tasks() {
        voter.require_current()?;
        return Err(RefusalCause::DiskFull);
    }

    keep_in_region(voter, &request.name, Adds::of_op(&request.op)).await
}

/// The table reads a dependency that names both a task and a batch as the task. Its dependent would
/// not wait for the batch, so it is refused.
fn check_dependencies(
    voter: &Voter,
    name: &Name,
    tasks: &[Submission],
) -> Result<(), RefusalCause> {
    if tasks.iter().all(|task| task.spec.after.is_empty()) {
        return Ok(());
    }

    let found = ambiguous_dependency(voter.log.state().table.tasks.queue(name), tasks);
    let Some(dependency) = found else { return Ok(()) };
    voter.require_current()?;
    Err(RefusalCause::AmbiguousDependency(dependency))
}

/// The first dependency `X` of a new task for which both `X` and `X-1` exist. A member of that
/// batch can only mean the task.
fn ambiguous_dependency(queue: Option<&Queue>, tasks: &[Submission]) -> Option<String> {
    let mut listed: BTreeSet<&str> = BTreeSet::new();
    for Submission { spec, .. } in tasks {
        let exists =
            |id: &str| listed.contains(id) || queue.is_some_and(|queue| queue.find(id).is_some());

        for name in &spec.after {
            let index = spec.id.strip_prefix(name.as_str()).and_then(|rest| rest.strip_prefix('-'));
            let is_member = index.is_some_and(|index| index.parse::<u64>().is_ok());
            if !is_member && exists(&format!("{name}-1")) && exists(name) && !exists(&spec.id) {
                return Some(name.clone());
            }
        }
        listed.insert(&spec.id);
    }
    None
}

/// The command for a request to clear a queue. It keeps running jobs once all members can read it.
/// Until then, a request that would cut one is refused.
async fn choose_clear(voter: &Voter, request: &TaskRequest) -> Result<TaskOp, RefusalCause> {
    let only_own = matches!(request.op, TaskOp::ClearOwn | TaskOp::ClearEnded { only_own: true });
    let newest = TaskOp::ClearEnded { only_own };
    if newest.version() <= voter.context.common_version().await? {
        return Ok(newest);
    }

    voter.require_current()?;
    let author = only_own.then_some(request.holder.node);
    let state = voter.log.state();
    let queue = state.table.tasks.queue(&request.name);
    if queue.is_some_and(|queue| queue.would_clear_running_job(author)) {
        return Err(RefusalCause::JobRuns);
    }
    Ok(if only_own { TaskOp::ClearOwn } else { TaskOp::Clear })
}

/// A lower budget forgets the results of all members, so not each of them may set it.
pub(super) async fn admit_budget(
    voter: &Voter,
    from: NodeId,
    budget: Size,
) -> Result<(), RefusalCause> {
    check_budget(budget).map_err(RefusalCause::Invalid)?;

    let is_voter = voter.is_seated(from.0);
    let is_admin = voter.context.handle.read(move |view| view.node.is_admin(&from));
    if is_voter || is_admin.await.ok_or(Stopped)? { Ok(()) } else { Err(RefusalCause::NotAdmin) }
}

/// Settings that a wrong clock has dated would outlast later changes, so they lose their dates, and
/// only a person's merge adopts them. The budget from a node that may not change it is left.
async fn screen_settings(voter: &Voter, from: NodeId, merge: &mut Merge) {
    let latest_ms = voter.context.clock.now().0.saturating_add(MAX_SETTINGS_AHEAD_MS);
    for item in &mut merge.items {
        let MergeItem::Settings(settings) = item else { continue };
        let Settings { name, budget, rate, concurrency, .. } = &**settings;

        let is_ahead =
            budget.changed_ms.max(rate.changed_ms).max(concurrency.changed_ms) > latest_ms;
        let is_budget = name.text.is_empty();
        if is_budget && check_backup_merge(voter, from).await.is_err() {
            *item = MergeItem::Decided(MergeOutcome::Unmerged);
        } else if is_ahead {
            *item = match voter.log.state().table.tasks.undated_settings(settings) {
                Some(undated) => MergeItem::Settings(undated.into()),
                None => MergeItem::Decided(MergeOutcome::Unmerged),
            };
        }
    }
}

/// Merged tasks keep the authors and the states that the sender names, so it has to be trusted.
async fn check_backup_merge(voter: &Voter, from: NodeId) -> Result<(), RefusalCause> {
    let is_recent = trailer(voter).origin.is_some_and(|Origin { founded_ms, .. }| {
        voter.context.clock.now().0.saturating_sub(founded_ms) < MERGE_WITHIN_MS
    });
    let is_recovered = voter.log.owner.group.epoch > 0;
    if (is_recent && is_recovered) || voter.is_seated(from.0) {
        return Ok(());
    }

    // A follower's refusal would be final, although it may lack the newest voters.
    voter.require_current()?;
    let is_admin = voter.context.handle.read(move |view| view.node.is_admin(&from));
    if is_admin.await.ok_or(Stopped)? { Ok(()) } else { Err(RefusalCause::NotMergeable) }
}

/// Limits the request to tasks that its sender has added, and returns whether that is possible.
fn narrow_to_own_tasks(voter: &Voter, request: &mut TaskRequest) -> Result<bool, RefusalCause> {
    voter.require_current()?;
    let state = voter.log.state();
    check_decides(&state.table, &request.name)?;
    let Some(queue) = state.table.tasks.queue(&request.name) else { return Ok(false) };

    let own = Some(request.holder.node);
    if let TaskOp::Act { id, .. } | TaskOp::Reply { id, .. } = &request.op {
        return Ok(queue.find_shown(id).is_some_and(|task| task.author() == own));
    }
    if let TaskOp::Signal(new) = &request.op {
        let parent = new.spec.parent().and_then(|parent| queue.find_shown(&parent.id));
        return Ok(parent.is_some_and(|task| task.author() == own));
    }

    let clears = matches!(request.op, TaskOp::Clear | TaskOp::ClearOwn);
    let has_finished = clears && queue.finished(own).next().is_some();
    if has_finished {
        request.op = TaskOp::ClearOwn;
    }
    Ok(has_finished)
}

async fn check_revocation(
    voter: &Voter,
    from: NodeId,
    name: &Name,
    fence: u64,
    signature: &[u8],
) -> Result<(), RefusalCause> {
    voter.require_current()?;

    let settings = &voter.context.node;
    let statement = revocation(&settings.mesh, name, fence);
    let is_operator = is_signed_by_operator(settings, &statement, signature);

    // Without a holder, this is a repetition. The fence keeps it from any later one.
    let holder = voter.log.state().table.holder_with(name, fence);
    let is_allowed = voter.context.handle.read(move |view| {
        (is_operator || view.node.is_admin(&from))
            && holder.is_none_or(|holder| view.node.is_excluded(&NodeId(holder)))
    });
    if is_allowed.await.ok_or(Stopped)? { Ok(()) } else { Err(RefusalCause::NotRevocable) }
}
