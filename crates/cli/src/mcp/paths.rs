//! The tool `reserve`. A conversation and each of its subagents have one set of paths, which the
//! session renews, and frees when it ends.

use std::collections::BTreeMap;

use knhk_mesh::clock::WallClock;
use knhk_mesh::lease::Deadline;
use knhk_mesh_gateway::claims::Verb;
use parking_lot::Mutex;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::access::Needs;
use super::answer::{Answer, WARNING};
use super::caller::Owner;
use super::kept::{Grant, Holding, still_holds};
use super::session::Session;
use super::tool::{Call, Tool};
use super::workspace::{Located, Workspace};
use crate::coding_agent::sessions::{self, SubagentPaths};
use crate::control::claimant::{Claimant, PathSet, random_nonce};
use crate::control::lease::{Held, OnExpiry};
use crate::failure::{Code, Failure};

/// The maximum number of subagents of a session that have paths, or are told that they lost them.
const MAX_OWNERS: usize = 64;

pub(super) fn tools() -> Vec<Tool> {
    let about = "Reserves files or folders of this project for you, all or none, and frees those \
                 that you had before. Use it before you edit shared files, and with [] afterwards.";
    // A cancelled call has to finish before it can be undone.
    vec![
        Tool::new("reserve", about, reserve)
            .needs(Needs::Path)
            .non_destructive()
            .idempotent()
            .never_cancelled(),
    ]
}

#[derive(Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct Reserve {
    /// All paths that you need now, such as src/parser.rs or tests; 64 at most.
    paths: Vec<String>,
}

#[derive(Default)]
pub(super) struct Paths {
    owners: Mutex<BTreeMap<Owner, Slot>>,
    /// The lock is held while a set changes.
    changing: tokio::sync::Mutex<()>,
}

struct Slot {
    /// With one nonce, the paths of an owner do not conflict with each other.
    nonce: u64,
    held: Option<Reservation>,
}

struct Reservation {
    claimant: Claimant,
    fence: Option<u64>,
    lease: Held,
}

impl Reservation {
    fn new(claimant: Claimant, fence: Option<u64>, deadline: Deadline) -> Reservation {
        let lease = claimant.hold(fence, deadline, OnExpiry::KeepTrying { ttl: claimant.ttl });
        Reservation { claimant, fence, lease }
    }

    fn is_lost(&self) -> bool {
        self.lease.is_lost() || self.lease.is_expired()
    }
}

async fn reserve(call: Call, Reserve { paths }: Reserve) -> Answer {
    let Call { session, id, owner, may_be_subagent, .. } = call;
    let Located { project, paths, root, also } = match session.paths.project_of(&owner) {
        // Freeing needs no working folder, which may have been removed.
        Some(project) if paths.is_empty() => {
            Located { project, paths, root: None, also: Vec::new() }
        }
        _ => Workspace::find(&session.roots).await?.locate(&paths, &session.registry)?,
    };
    let wanted = PathSet::new(project.clone(), paths.clone());

    let own = || session.paths.held(|other| *other == owner);
    let project_before = session.paths.project_of(&owner).unwrap_or_else(|| project.clone());
    let mut freed = own();
    freed.retain(|path| !wanted.contains(&project_before, path));

    // After a cancellation, the agent believes that it still has its old paths, so they are
    // reserved again.
    let before = PathSet::new(project_before, own());
    let also_before = session.paths.claimant_of(&owner).map(|it| it.also).unwrap_or_default();
    let unaware = owner.clone();
    session.undo.on_cancel(id, |session| async move {
        drop(replace(&session, &unaware, before, also_before).await);
    });
    match replace(&session, &owner, wanted, also).await {
        Ok(()) => {
            let mut answer = json!({ "reserved": true, "project": project, "paths": paths });
            if let Some(root) = root {
                answer["paths_are_in"] = root.display().to_string().into();
            }
            if may_be_subagent && !freed.is_empty() {
                answer["freed"] = freed.into();
                answer["help"] = "If you are a subagent, `freed` may be your parent's: reserve \
                    these again. With the hooks of `knhk-mesh setup claude`, each has its own."
                    .into();
            }
            Ok(answer)
        }
        Err(why) if why.is(Code::Taken) => {
            let error = why.to_json();
            let mut answer = json!({
                "reserved": false, "holder": error["holder"],
                "untrusted": { "path": error["path"] },
                "warning": WARNING, "you_still_have": own(),
            });
            if let Some(other) = session.paths.project_of(&owner).filter(|it| *it != project) {
                answer["in_project"] = other.into();
            }

            let path = error["path"].as_str().unwrap_or_default();
            if let Some(relative) = session.paths.owner_of(error["name"].as_str(), path) {
                answer["help"] = advice(&owner, &relative).into();
            }
            Ok(answer)
        }
        Err(why) => Err(why),
    }
}

/// For `caller`, if another owner in its conversation has a path.
const fn advice(caller: &Owner, holder: &Owner) -> &'static str {
    match (caller.is_subagent(), holder.is_subagent()) {
        (false, _) => {
            "A subagent of yours has it. If that has ended, call release with the path as name."
        }
        (true, false) => "Your parent has it. Edit it only if your parent has told you to.",
        (true, true) => "Another subagent of your parent has it.",
    }
}

async fn replace(
    session: &Session,
    owner: &Owner,
    PathSet { project, paths, .. }: PathSet,
    also: Vec<PathSet>,
) -> Result<(), Failure> {
    let _guard = session.paths.changing.lock().await;
    let nonce = session.paths.nonce(owner)?;
    let before = session.paths.claimant_of(owner);
    let claimant = Claimant::new(session.link.clone(), project, nonce, session.ttl);
    let claimant = Claimant { paths, also, ..claimant };
    let kept = claimant.path_sets();

    let mut held = None;
    if !kept.is_empty() {
        match claimant.act_retrying(Verb::Take).await {
            Ok((fence, deadline)) => held = Some(Reservation::new(claimant, fence, deadline)),
            Err(why) => {
                let still_held = before.as_ref().map(Claimant::path_sets).unwrap_or_default();
                claimant.undo_partial_take(&still_held).await;
                return Err(why);
            }
        }
    }

    session.paths.owners.lock().insert(owner.clone(), Slot { nonce, held });
    // If this fails, the edit hook takes the paths of subagents for those of their parent.
    let _ = sessions::set_subagent_paths(
        &session.registry,
        &session.name,
        &session.paths.of_subagents(),
    );
    if let Some(before) = before {
        before.release_paths_except(&kept).await;
    }
    Ok(())
}

/// Takes over the paths of another process of this agent.
pub(super) async fn adopt(
    session: &Session,
    PathSet { project, paths, .. }: PathSet,
    also: Vec<PathSet>,
    Grant { owner, nonce, fence }: Grant,
) -> Result<(), Failure> {
    let claimant = Claimant::new(session.link.clone(), project, nonce, session.ttl);
    let claimant = Claimant { paths, also, ..claimant };
    let deadline = Deadline::after(session.ttl, WallClock::system());
    let renewed = claimant.act_retrying(Verb::Renew).await;
    let mut held = Reservation::new(claimant, fence, deadline);
    if !still_holds(renewed.map(|(now, _)| now == fence))? {
        held.lease.abandon();
    }
    session.paths.owners.lock().insert(owner, Slot { nonce, held: Some(held) });
    Ok(())
}

impl Paths {
    fn claimant_of(&self, owner: &Owner) -> Option<Claimant> {
        Some(self.owners.lock().get(owner)?.held.as_ref()?.claimant.clone())
    }

    fn project_of(&self, owner: &Owner) -> Option<String> {
        Some(self.claimant_of(owner)?.name)
    }

    fn nonce(&self, owner: &Owner) -> Result<u64, Failure> {
        let mut owners = self.owners.lock();
        if owner.is_subagent() && !owners.contains_key(owner) && owners.len() >= MAX_OWNERS {
            owners.retain(|other, slot| {
                !other.is_subagent() || slot.held.as_ref().is_some_and(|held| !held.is_lost())
            });
            if owners.len() >= MAX_OWNERS {
                let message = format!("{MAX_OWNERS} subagents of a conversation can have paths");
                return Err(Failure::new(
                    Code::QuotaExceeded,
                    &message,
                    "wait until one has ended",
                ));
            }
        }
        let new = || Slot { nonce: random_nonce(), held: None };
        Ok(owners.entry(owner.clone()).or_insert_with(new).nonce)
    }

    /// Maps the reservations, and keeps the results that are not `None`.
    fn select<T>(&self, map: impl Fn(&Owner, &Reservation) -> Option<T>) -> Vec<T> {
        let owners = self.owners.lock();
        owners.iter().filter_map(|(owner, slot)| map(owner, slot.held.as_ref()?)).collect()
    }

    pub(super) fn held(&self, of: impl Fn(&Owner) -> bool) -> Vec<String> {
        let is_wanted = |owner: &Owner, held: &Reservation| of(owner) && !held.is_lost();
        self.select(|owner, held| is_wanted(owner, held).then(|| held.claimant.paths.clone()))
            .concat()
    }

    fn of_subagents(&self) -> SubagentPaths {
        let each = self.select(|owner, held| {
            let subagent = owner.0.as_ref()?;
            if held.lease.is_lost() {
                return None;
            }
            let claims = held.claimant.path_sets().into_iter().flat_map(|set| set.claims());
            Some(Vec::from_iter(claims.map(|claim| (claim, subagent.clone()))))
        });
        each.into_iter().flatten().collect()
    }

    /// The owner of the claim with this `name`, or else of `path` in its own project.
    fn owner_of(&self, name: Option<&str>, path: &str) -> Option<Owner> {
        let mut owners = self.select(|owner, held| {
            let has_path = held.claimant.path_sets().iter().any(|set| match name {
                Some(name) => set.claims().iter().any(|claim| claim == name),
                None => set.contains(&held.claimant.name, path),
            });
            (has_path && !held.is_lost()).then(|| owner.clone())
        });
        owners.pop()
    }

    pub(super) fn kept(&self) -> Vec<Holding> {
        self.select(|owner, Reservation { claimant, fence, lease }| {
            let grant = Grant { owner: owner.clone(), nonce: claimant.nonce, fence: *fence };
            let Claimant { name: project, paths, also, .. } = claimant.clone();
            (!lease.is_lost()).then_some(Holding::Paths { project, paths, also, grant })
        })
    }

    pub(super) fn forget(&self, paths: &[String], grant: &Grant) {
        if let Some(slot) = self.owners.lock().get_mut(&grant.owner) {
            slot.held.take_if(|held| held.claimant.paths == paths && held.fence == grant.fence);
        }
    }

    pub(super) fn add_notices(&self, owner: &Owner, answer: &mut Json) {
        let is_wanted = |other: &Owner, held: &Reservation| other == owner && held.is_lost();
        let lost =
            self.select(|other, held| is_wanted(other, held).then(|| held.claimant.paths.clone()));
        if !lost.is_empty() {
            let help = "Others may edit these now. Stop, and call reserve again.";
            answer["lost_paths"] = json!({ "paths": lost.concat(), "help": help });
        }
    }

    /// Frees the paths of `subagent`. If it goes on all the same, it is told that it has lost them.
    pub(super) async fn take_from(&self, subagent: &Owner) {
        let _guard = self.changing.lock().await;
        let claimant = self.owners.lock().get_mut(subagent).and_then(|slot| {
            let held = slot.held.as_mut()?;
            held.lease.abandon();
            Some(held.claimant.clone())
        });
        if let Some(claimant) = claimant {
            claimant.release_paths_except(&[]).await;
        }
    }

    /// Frees the paths of the subagent that has `path`. Returns whether there is one.
    pub(super) async fn take_from_subagents(&self, path: &str) -> bool {
        let Some(subagent) = self.owner_of(None, path).filter(Owner::is_subagent) else {
            return false;
        };
        self.take_from(&subagent).await;
        true
    }

    pub(super) async fn release_all(&self) {
        let all = std::mem::take(&mut *self.owners.lock());
        for slot in all.into_values() {
            if let Some(claimant) = slot.held.map(|held| held.claimant) {
                claimant.release_paths_except(&[]).await;
            }
        }
    }
}
