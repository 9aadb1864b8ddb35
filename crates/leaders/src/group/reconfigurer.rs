//! Membership changes: the leader adds and replaces the voters of its group, and founds the groups
//! of regions. One task makes all changes, so they never overlap. A step that fails is retried.
//!
//! | module | job |
//! |---|---|
//! | `candidates` | lists the members that could vote |
//! | `invitations`, `pauses` | asks them to keep a log; remembers those that could not |
//! | `seats`, `membership` | chooses the voters; commits the change with Raft |
//! | `placement` | chooses the learners of a single voter |
//! | `founding` | starts the groups of regions |
//! | `stopping` | frees the seat of a node that stops |
//! | `distance`, `suitability`, `resignation` | gives up the leadership |

mod candidates;
mod distance;
mod founding;
mod invitations;
mod membership;
mod pauses;
mod placement;
mod resignation;
mod seats;
mod stopping;
mod suitability;

use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::choice::{Candidate, State, standby_voters};
use super::duties::until_leading;
use super::regions::{defer_other_regions, forget_moved_regions};
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::protocol::{NodeKey, RequestError, StopOutcome};
use crate::raft::compaction::purge_for_older_members;
use crate::raft::voter::Voter;
use crate::timeouts::CHECK_EVERY;
use distance::DistanceCheck;
use founding::Founding;
use invitations::{compare_logs, renew_lost_logs};
use membership::finish_interrupted_change;
use pauses::Pauses;
use placement::Placement;
use resignation::resign;
use seats::{Occasion, choose_voters};
use suitability::SuitabilityCheck;

/// A voter that was silent for this long is replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// How long a change of the voters may take.
pub(super) const CHANGE_TIMEOUT: Duration = Duration::from_secs(60);
/// From this many candidates on, the group of the mesh has five voters instead of three.
const FIVE_VOTERS_FROM: usize = 15;

/// Why a change of the group was not made. It is tried again in the next round.
#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error("this voter does not lead a majority")]
    NotLeader,
    #[error("Raft has not changed the members: {0}")]
    Raft(String),
    #[error("the new voters have not caught up")]
    NotCaughtUp,
    #[error("no member of the region has agreed to start its group")]
    NoFounder,
    #[error("the founder of a region's group has not taken its table: {0}")]
    Founder(RequestError),
    #[error(transparent)]
    Stopped(#[from] Stopped),
}

/// What is logged with a [`ChangeError`].
const NOT_CHANGED: &str = "the members of the group were not changed";

/// The request of a node that is about to stop. It waits for the decision about its seat.
pub(crate) struct StopRequest {
    pub(crate) node: NodeKey,
    pub(crate) for_good: bool,
    pub(crate) reply: oneshot::Sender<StopOutcome>,
}

/// Runs until the voter stops. The request of a stopping node interrupts the routine work.
pub(crate) async fn run(voter: Arc<Voter>, mut stops: mpsc::Receiver<StopRequest>) {
    let mut reconfigurer = Reconfigurer {
        voter,
        pauses: Pauses::default(),
        founding: Founding::default(),
        placement: Placement::default(),
        suitability: SuitabilityCheck::default(),
        distance: DistanceCheck::default(),
        standby: Vec::new(),
        knows_founder: None,
    };

    loop {
        let stop = tokio::select! {
            biased;
            Some(stop) = stops.recv() => stop,
            round = reconfigurer.run_round() => match round {
                Ok(()) => continue,
                Err(Stopped) => return,
            },
        };

        let released = timeout(CHANGE_TIMEOUT, reconfigurer.release_seat(stop.node, stop.for_good));
        if let Ok(released) = released.await
            && let Some(outcome) = released.or_debug(NOT_CHANGED)
        {
            // The node may have stopped waiting.
            let _ = stop.reply.send(outcome);
        }
    }
}

struct Reconfigurer {
    voter: Arc<Voter>,
    pauses: Pauses,
    founding: Founding,
    placement: Placement,
    suitability: SuitabilityCheck,
    distance: DistanceCheck,
    /// The voters that should not lead, as of the last list of candidates.
    standby: Vec<NodeKey>,
    /// Whether the group's id names a known node as its founder. It is cached, because that scans
    /// all members.
    knows_founder: Option<bool>,
}

impl Reconfigurer {
    /// Waits until this voter leads, does the routine work once, and sleeps.
    async fn run_round(&mut self) -> Result<(), Stopped> {
        until_leading(&self.voter).await?;

        let voter = Arc::clone(&self.voter);
        if let Some(checked) = voter.while_advancing(CHANGE_TIMEOUT, self.check()).await {
            checked.or_debug(NOT_CHANGED);
        }
        self.suitability.resign_if_unsuitable(&voter, &self.standby).await;
        self.distance.resign_if_far(&voter, &self.standby).await;

        voter.context.handle.sleep_coalesced(CHECK_EVERY).await;
        Ok(())
    }

    /// Brings the voters, the learners and the groups of regions up to date, in this order.
    async fn check(&mut self) -> Result<(), ChangeError> {
        finish_interrupted_change(&self.voter).await?;
        let (mut candidates, size) = self.read_candidates().await?;
        purge_for_older_members(&self.voter).await?;
        let deferred = defer_other_regions(&self.voter, &mut candidates).await?;

        renew_lost_logs(&self.voter, &mut self.pauses, &mut candidates).await;
        choose_voters(&self.voter, &mut self.pauses, &mut candidates, size, Occasion::Routine)
            .await
            .or_debug(NOT_CHANGED);

        // The change may have failed halfway, or have removed this voter.
        finish_interrupted_change(&self.voter).await?;
        if !self.voter.is_voter() {
            resign(&self.voter, &[], None).await;
            return Ok(());
        }

        self.place_learners(&candidates).await.or_debug(NOT_CHANGED);
        compare_logs(&self.voter, &mut self.pauses, &candidates).await;

        // A member that may not vote here yet still counts for its own region.
        candidates.extend(deferred);
        candidates.retain(Candidate::is_awake);
        forget_moved_regions(&self.voter, &candidates).await;
        self.founding.found_missing_groups(&self.voter, &mut self.pauses, &candidates).await
    }

    /// The voters and the members that could become one, and the size that the group should have.
    async fn read_candidates(&mut self) -> Result<(Vec<Candidate>, usize), Stopped> {
        let voter = Arc::clone(&self.voter);
        let cached = self.knows_founder;
        let found = self.voter.context.handle.read(move |view| {
            let mut nodes = view.node.store(Scope::Mesh).authors().copied().chain([view.node.id()]);
            let group = &voter.log.owner.group;
            let knows_founder = cached.unwrap_or_else(|| nodes.any(|id| group.was_begun_by(id.0)));
            (candidates::candidates(view, &voter, knows_founder), knows_founder)
        });
        let (mut candidates, knows_founder) = found.await.ok_or(Stopped)?;
        self.knows_founder = Some(knows_founder);
        self.standby = standby_voters(&candidates);

        // Paused members count for the size.
        let size = self.wanted_size(&candidates);
        self.pauses.apply_to(&mut candidates);
        Ok((candidates, size))
    }

    fn wanted_size(&self, candidates: &[Candidate]) -> usize {
        if self.voter.log.owner.group.scope() == Scope::Region {
            return self.voter.context.settings.region_voters;
        }

        let usable = candidates.iter().filter(|candidate| candidate.state <= State::Quiet);
        if usable.count() >= FIVE_VOTERS_FROM { 5 } else { 3 }
    }
}
