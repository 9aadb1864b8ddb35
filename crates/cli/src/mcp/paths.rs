//! The tool `reserve`. A session has one set of paths, which it renews, and frees when it ends.

use std::sync::Mutex;

use knhk_mesh_gateway::claims::Verb;
use schemars::JsonSchema;
use serde::Deserialize;
use serde_json::{Value as Json, json};
use tokio::sync::OnceCell;

use super::access::Needs;
use super::answer::{Answer, WARNING};
use super::claims::TTL;
use super::session::Session;
use super::tool::{Call, Tool};
use super::undo::lock;
use crate::control::claimant::{Claimant, random_nonce};
use crate::control::lease::{Held, OnExpiry};
use crate::control::project::Project;
use crate::failure::{Code, Failure};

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
    held: Mutex<Option<Reservation>>,
    /// The project and the nonce. With one nonce, the agent's own paths do not conflict.
    owner: OnceCell<(Project, u64)>,
    /// The lock is held while the set changes.
    changing: tokio::sync::Mutex<()>,
}

struct Reservation {
    claimant: Claimant,
    lease: Held,
}

async fn reserve(Call { session, id }: Call, Reserve { paths }: Reserve) -> Answer {
    let (project, _) = session.paths.owner().await?;
    let (paths, before) = (project.inside(&paths)?, session.paths.held());
    // After a cancellation, the agent believes that it still has its old paths, so they are
    // reserved again.
    session.undo.on_cancel(id, |session| async move { drop(replace(&session, before).await) });
    match replace(&session, paths.clone()).await {
        Ok(()) => Ok(json!({ "reserved": true, "project": project.name, "paths": paths })),
        Err(why) if why.is(Code::Taken) => {
            let error = why.to_json();
            Ok(json!({
                "reserved": false, "holder": error["holder"],
                "untrusted": { "path": error["path"] },
                "warning": WARNING, "you_still_have": session.paths.held(),
            }))
        }
        Err(why) => Err(why),
    }
}

/// Normalises a path as the node does: lower case, and without the components from the first
/// wildcard on.
fn normalized(path: &str) -> String {
    let parts = path.split('/').take_while(|part| !part.contains(['*', '?', '{']));
    parts.filter(|part| *part != ".").collect::<Vec<_>>().join("/").to_lowercase()
}

async fn replace(session: &Session, paths: Vec<String>) -> Result<(), Failure> {
    let _guard = session.paths.changing.lock().await;
    let (project, nonce) = session.paths.owner().await?;
    let claimant = Claimant::new(session.link.clone(), project.name.clone(), *nonce, TTL);
    let claimant = Claimant { paths: paths.clone(), ..claimant };
    let mut held = None;
    if !paths.is_empty() {
        let (fence, deadline) = claimant.act_retrying(Verb::Take).await?;
        let lease = claimant.hold(fence, deadline, OnExpiry::KeepTrying { ttl: TTL });
        held = Some(Reservation { claimant, lease });
    }
    let before = std::mem::replace(&mut *lock(&session.paths.held), held);
    if let Some(mut before) = before.map(|held| held.claimant) {
        before.paths.retain(|old| paths.iter().all(|new| normalized(new) != normalized(old)));
        release(&before).await;
    }
    Ok(())
}

async fn release(claimant: &Claimant) {
    if !claimant.paths.is_empty() {
        // If this fails, the paths expire after their time.
        let _ = claimant.act_retrying(Verb::Release).await;
    }
}

impl Paths {
    async fn owner(&self) -> Result<&(Project, u64), Failure> {
        self.owner.get_or_try_init(|| async { Ok((Project::here(None)?, random_nonce())) }).await
    }

    fn select(&self, wants_lost: bool) -> Vec<String> {
        let held = lock(&self.held);
        let is_lost = |held: &&Reservation| held.lease.is_lost() || held.lease.is_expired();
        let wanted = held.as_ref().filter(|held| is_lost(held) == wants_lost);
        wanted.map(|held| held.claimant.paths.clone()).unwrap_or_default()
    }

    pub(super) fn held(&self) -> Vec<String> {
        self.select(false)
    }

    pub(super) fn add_notices(&self, answer: &mut Json) {
        let lost = self.select(true);
        if !lost.is_empty() {
            let help = "Others may edit these now. Stop, and call reserve again.";
            answer["lost_paths"] = json!({ "paths": lost, "help": help });
        }
    }

    pub(super) async fn release_all(&self) {
        let held = lock(&self.held).take();
        if let Some(claimant) = held.map(|held| held.claimant) {
            release(&claimant).await;
        }
    }
}
