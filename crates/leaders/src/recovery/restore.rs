//! After a restore, gives the voters the claims and tasks that only the backup has.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::Phase;
use knhk_mesh_table::Contents;
use tokio::time::sleep;

use super::payloads::{Attacher, store_rest_as_files};
use crate::client::Client;
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::group::voters::Voters;

use crate::merge::sending::{merge_leaving, readable};
use crate::merge::unmerged::{Items, failure_items, of_claims, settings_items};
use crate::protocol::copies::Origin;
use crate::protocol::merge::{Events, MergeItem, MergeTerms};
use crate::protocol::subtasks::MAX_DEPTH;
use crate::protocol::tasks::{Part, Task, TaskOp};
use crate::protocol::{Action, ClaimError, ClaimState, Holder, Lease, Name, Outcome, typed};
use crate::restored::{self, Note, SavedClaims};

/// How often a restored node looks for leaders.
const POLL_EVERY: Duration = Duration::from_millis(250);

/// Completes the start of a node whose folder was restored, and then deletes `note` and its
/// payloads. Without a note, an earlier process has ended between these two.
pub(crate) async fn finish_restore(voters: Arc<Voters>, client: Arc<Client>, note: Option<Note>) {
    let finish = async {
        if let Some(note) = note
            && !restore_claims(&voters, &client, note.claims.as_ref()).await?
        {
            return Ok(());
        }
        store_rest_as_files(&voters, &client).await;
        Ok::<_, Stopped>(())
    };
    tokio::select! {
        _ = finish => {}
        () = voters.stopped() => {}
    }
}

/// Returns whether the note is deleted.
async fn restore_claims(
    voters: &Voters,
    client: &Client,
    saved: Option<&SavedClaims>,
) -> Result<bool, Stopped> {
    let context = voters.context();
    for scope in Scope::ALL {
        while client.leases(context.region_of(scope), "").await.is_err() {
            client.pause_before_retry(POLL_EVERY).await;
        }
        if scope == Scope::Region {
            voters.end_restore();
        }
        if let Some(saved) = saved {
            let (left, terms) = merge_backup(client, context.region_of(scope), saved).await?;
            let listed =
                voters.superseded().unmerged.add(context, left, Contents::default(), terms).await;
            if listed.or_warn("unmerged tasks cannot be listed").is_none() {
                // The note stays, so the next start tries again.
                return Ok(false);
            }
        }
    }
    while context.handle.phase().await.ok_or(Stopped)? == Phase::Recovering {
        sleep(POLL_EVERY).await;
    }
    let Some(folder) = &context.folder else { return Ok(true) };
    let file = folder.path.join(restored::FILE);
    // If this fails, the next start finds nothing to restore, and tries again.
    let removed = blocking(move || std::fs::remove_file(file)).await;
    Ok(removed.or_warn("the file `restored` cannot be deleted").is_some())
}

/// Gives the voters of `region` what only `saved` has, if they began with something older.
/// Returns what is left, and the terms of the merge.
async fn merge_backup(
    client: &Client,
    region: &str,
    saved: &SavedClaims,
) -> Result<(Items, MergeTerms), Stopped> {
    // The leader of the backup's group may answer already for the one that it has recovered.
    let known = loop {
        let group = client.answering_group(region).await;
        let known = client.context.announcements.deciding(region);
        match known.filter(|known| Some(&known.group) == group.as_ref()) {
            Some(known) => break known,
            None => client.pause_before_retry(POLL_EVERY).await,
        }
    };
    if known.trailer.origin.is_none() && saved.tasks.parts_of(region).next().is_some() {
        // Tasks that were cleared could return.
        let why = "the voters do not report their initial state";
        tracing::warn!(target: "knhk_mesh", why, "the tasks of the backup are not merged");
    }
    if let Some(origin) = known.trailer.origin {
        let is_source =
            origin.as_of_ms == saved.taken && known.group.was_begun_by(client.context.me);
        // A group cannot be older than what it began with, unless its founder's clock was slow.
        let founded_ms = Some(origin.founded_ms).filter(|founded| *founded >= origin.as_of_ms);
        if is_source || !(origin.as_of_ms..=founded_ms.unwrap_or(u64::MAX)).contains(&saved.taken) {
            return Ok(Default::default());
        }
        loop {
            match merge_saved(client, region, saved, &origin).await {
                Ok(left) => return Ok(left),
                Err(ClaimError::Stopped(stopped)) => return Err(stopped),
                Err(error) if error.is_transient() => {}
                // The merge succeeds once the leader is upgraded.
                Err(ClaimError::Version(_)) => {}
                Err(error) => {
                    tracing::warn!(
                        target: "knhk_mesh", %error, "the tasks of the backup are not merged"
                    );
                    break;
                }
            }
            client.pause_before_retry(4 * POLL_EVERY).await;
        }
    }
    while repeat_done(client, region, saved).await.is_err() {
        client.pause_before_retry(4 * POLL_EVERY).await;
    }
    Ok(Default::default())
}

/// Merges the backup. It is newer than what the group began with, so its unfinished tasks are
/// added. It has no events by which `merge/queue.rs` could hold one back.
async fn merge_saved(
    client: &Client,
    region: &str,
    saved: &SavedClaims,
    origin: &Origin,
) -> Result<(Items, MergeTerms), ClaimError> {
    let leases = saved.leases.iter().filter(|lease| lease.name.region == region);
    let tasks = saved.tasks.parts_of(region).flatten().flat_map(|part| part.tasks);
    let (of_tasks, max_depth) = blocking(move || {
        tasks.fold((0, 0), |(fence, depth), task| {
            (task.fence.max(fence), task.spec.depth().clamp(depth, MAX_DEPTH))
        })
    })
    .await;
    let last_fence = leases.clone().map(|lease| lease.fence).fold(of_tasks, u64::max);
    let shared_until_ms = origin.last_added_ms;
    let terms = MergeTerms { last_fence, adds_unfinished: true, shared_until_ms };
    let age = Duration::from_millis(client.context.clock.now().0.saturating_sub(saved.taken));
    let done = leases.filter(|lease| lease.state == ClaimState::Done && lease.left > age);
    let done = done.map(|lease| MergeItem::Done {
        lease: lease.seen_at(age).into(),
        events: Events::default(),
    });
    let mut left = merge_leaving(client, &of_claims(region), Vec::from_iter(done), terms).await?;
    // The limits have to hold before the tasks arrive, and the counts need those tasks.
    let settings = settings_items(saved.settings_of(region));
    merge_leaving(client, &of_claims(region), settings.clone(), terms).await?;
    let mut attacher =
        Attacher::new(client.context.restored_contents(), &saved.settings_of(region));
    // A parent that came before its subtasks would be ready, and add them anew.
    for depth in (0..=max_depth).rev() {
        for part in saved.tasks.parts_of(region) {
            let mut part = readable(part)?;
            part.tasks.retain(|task| !task.is_lost() && task.spec.depth().min(MAX_DEPTH) == depth);
            let attached;
            (attached, attacher) =
                blocking(move || (attacher.attach_to(&mut part).map(|()| part), attacher)).await;
            let Part { queue: name, tasks } = readable(attached)?;
            let items = Vec::from_iter(tasks.into_iter().map(item_without_events));
            left.extend(merge_leaving(client, &name, items, terms).await?);
        }
    }
    left.extend(merge_leaving(client, &of_claims(region), settings, terms).await?);
    let failures = failure_items(saved.failures_of(region));
    left.extend(merge_leaving(client, &of_claims(region), failures, terms).await?);
    Ok((left, terms))
}

fn item_without_events(task: Task) -> MergeItem {
    MergeItem::Task { task: task.into(), events: Events::default(), seen: 0 }
}

async fn done_claims(client: &Client, region: &str) -> Result<BTreeSet<Name>, ClaimError> {
    let all = client.leases(region, "").await?.into_iter();
    Ok(all.filter(|lease| lease.state == ClaimState::Done).map(|lease| lease.name).collect())
}

/// Marks the claims of `region` as done again that the voters have forgotten, each for the
/// rest of its time. This is what a node can do that may not merge.
async fn repeat_done(client: &Client, region: &str, saved: &SavedClaims) -> Result<(), ClaimError> {
    // A claim that an older backup has as held is done all the same, once it is free.
    let known = done_claims(client, region).await?;
    let age = Duration::from_millis(client.context.clock.now().0.saturating_sub(saved.taken));
    let mut result = Ok(());
    for Lease { name, holder, state, left, .. } in &saved.leases {
        let is_done = name.region == region && *state == ClaimState::Done && *left > age;
        if !is_done || known.contains(name) {
            continue;
        }
        let holder = Holder { node: client.context.me, ..holder.clone() };
        let act = |action| client.ask(region, typed::claim(name.clone(), holder.clone(), action));
        if let Outcome::Taken(_) = act(Action::Take(Duration::from_secs(60))).await? {
            result = Err(ClaimError::Unavailable);
            continue;
        }
        let op = TaskOp::DoneFor(left.saturating_sub(age).max(Duration::from_secs(1)));
        match client.act_by_op(name.clone(), holder.clone(), op).await {
            Ok(_) | Err(ClaimError::Full | ClaimError::MissingRight(_)) => {}
            Err(error) => return Err(error),
        }
    }
    result
}
