//! Diagnoses whether claims work at this node, and if not, why.

use std::sync::Arc;

use knhk_mesh_base::obstacle::{Obstacle, ObstacleKind};
use knhk_mesh_core::error::in_words;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_net::admission::Doubt;
use knhk_mesh_node::node_task::NodeView;
use knhk_mesh_node::protocol::scope_of_region;
use tokio::time::Instant;

use super::Diagnostics;
use crate::group::voters::LogFault;
use crate::members::{label, reaches};
use crate::protocol::{Seat, SeatState, VoterAddress, VoterId};

/// The state of claims at one node: `Mesh::check_claims`.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ClaimsCheck {
    /// The region of the group that decides; `None` for the group of the mesh.
    pub region: Option<String>,
    /// Why claims do not work; `None` if a leader with a majority has answered.
    pub obstacle: Option<Obstacle>,
    /// The name of the voter if there is only one. Claims stop while it is offline.
    pub only_voter: Option<String>,
    /// The error of the disk that keeps this node from voting, even if claims work without it.
    pub own_disk: Option<Obstacle>,
}

/// A voter as this node sees it. The state is `None` if it does not answer.
struct VoterView {
    name: String,
    is_self: bool,
    state: Option<SeatState>,
}

impl VoterView {
    fn this_node(state: SeatState) -> Self {
        VoterView { name: "this node".into(), is_self: true, state: Some(state) }
    }
}

/// Why a group with these `voters` does not work. `recover` words the advice to recover it at one
/// of them.
fn obstacle(
    voters: &[VoterView],
    own_disk: Option<Obstacle>,
    is_offline: bool,
    recover: impl Fn(&VoterView) -> String,
) -> Obstacle {
    use SeatState::{Copy, Disk, Lost, Votes};
    let with = |state| voters.iter().filter(|voter| voter.state == state).collect::<Vec<_>>();
    let names = |all: &[&VoterView]| all.iter().map(|v| &v.name[..]).collect::<Vec<_>>().join(", ");
    let [votes, disk, copy, lost] = [Votes, Disk, Copy, Lost].map(|state| with(Some(state)));
    let absent = with(None);
    let missing = (voters.len() / 2 + 1).saturating_sub(votes.len());
    let here = VoterView::this_node(Lost);
    // A log that still votes is the most recent.
    let best = votes.first().or(copy.first()).copied().unwrap_or(&here);
    if voters.is_empty() {
        let remedy = "if the mesh has none, run `knhk-mesh leaders init` once, on one node; where \
                      there are admins, on one of them";
        Obstacle::new(ObstacleKind::NoLeaders, "this node knows no voters".into(), remedy.into())
    } else if missing == 0 {
        let mut cause =
            "claims are stopped, because this node reaches voters but no leader".to_owned();
        if !absent.is_empty() {
            cause = format!("{cause}; it gets no answer from {}", names(&absent));
        }
        let remedy = "try again. If that persists, check the network between this node and the \
                      voters, and the load of their machines";
        Obstacle::of_claims(ObstacleKind::NoLeader, cause, remedy.into())
    } else if disk.len() >= missing {
        let cause =
            format!("claims are stopped, because the disk of {} failed or stalled", names(&disk));
        let there = Obstacle::of_claims(ObstacleKind::Disk, cause, DISK_REMEDY.into());
        let own = own_disk.map(|own| {
            Obstacle::of_claims(own.kind, format!("claims are stopped: {own}"), own.remedy)
        });
        own.unwrap_or(there)
    } else if disk.len() + absent.len() >= missing {
        let waits = missing - disk.len();
        let (cause, them) = match &absent[..] {
            [one] => (format!("the voter {} does not answer", one.name), "it".to_owned()),
            all if all.len() == waits => {
                (format!("the voters {} do not answer", names(all)), "them".into())
            }
            all => (format!("the voters {} do not answer", names(all)), format!("{waits} of them")),
        };
        // A recovery on a machine that is only offline would split the mesh.
        let remedy = match is_offline {
            true => format!(
                "this node reaches no other member, so check its network first, and start {them}. \
                 If that can never be done, see docs/RECOVERY.md"
            ),
            false => format!(
                "start {them}, or check the network. Only if that can never be done, {}",
                recover(best)
            ),
        };
        Obstacle::of_claims(
            ObstacleKind::VotersAbsent,
            format!("claims are stopped, because {cause}"),
            remedy,
        )
    } else if copy.is_empty() {
        let cause = format!(
            "claims are stopped, because too many voters have lost their logs or are no longer \
             members: {}",
            names(&lost)
        );
        let first = "Connect the members that are offline first, since they may have newer tasks";
        Obstacle::of_claims(ObstacleKind::VotersLost, cause, format!("{}. {first}", recover(best)))
    } else {
        let cause = format!(
            "claims are stopped, because the data folder of {} was moved, copied or restored, and \
             may lack the latest claims",
            names(&copy)
        );
        let remedy = format!("make sure that the original does not run, and {}", recover(best));
        Obstacle::of_claims(ObstacleKind::CopiedFolder, cause, remedy)
    }
}

const DISK_REMEDY: &str =
    "free space on that disk, or repair it; the voter then resumes automatically";

/// A voter or learner cannot store the table, of which `mib` had arrived.
fn no_room(mib: u64, has_folder: bool) -> Obstacle {
    let cause =
        format!("this node has no space for its copy of the tasks, which exceeds {mib} MiB");
    let remedy = match has_folder {
        true => {
            "free twice the size of the tasks on its disk (`knhk-mesh task budget` shows it), \
                 or clear finished tasks; it then fetches its copy by itself"
        }
        false => "give it a data folder, or clear finished tasks",
    };
    Obstacle::new(ObstacleKind::Disk, cause, remedy.into())
}

impl Diagnostics {
    /// Does the work of `Mesh::check_claims`. Returns `None` if the node has stopped.
    pub async fn check(self: &Arc<Self>, scope: Scope) -> Option<ClaimsCheck> {
        let deciding = || self.context.announcements.deciding(self.context.region_of(scope));
        let works = deciding().is_some() && self.client.claims_work(scope).await;
        let obstacle = if works { None } else { Some(self.explain(scope).await?) };
        let known = deciding();
        let only_voter = match known.as_ref().map(|known| &known.voters[..]) {
            Some(&[VoterAddress { node, .. }]) => {
                Some(self.context.handle.read(move |view| label(view.node, node)).await?)
            }
            _ => None,
        };
        let scope = known.as_ref().map_or(scope, |known| known.group.scope());
        let region = known.map(|known| known.group.region).filter(|region| !region.is_empty());
        Some(ClaimsCheck { region, obstacle, only_voter, own_disk: self.own_disk(scope) })
    }

    /// Runs [`Diagnostics::obstacle`] in the node task.
    pub async fn explain(self: &Arc<Self>, scope: Scope) -> Option<Obstacle> {
        let this = Arc::clone(self);
        self.context.handle.read(move |view| this.obstacle(view, scope)).await
    }

    /// Why a request about the claims of `scope` has just found no leader.
    pub fn obstacle(&self, view: &NodeView<'_>, scope: Scope) -> Obstacle {
        if view.node.is_retired(&view.node.id()) {
            return Obstacle::new(
                ObstacleKind::VotersLost,
                "this node was retired, and is not a member of the mesh".into(),
                "run the command on a member, or join again with a new invitation".into(),
            );
        }
        let known = self.context.announcements.deciding(self.context.region_of(scope));
        let scope = known.as_ref().map_or(Scope::Mesh, |known| known.group.scope());
        if self.is_restarting(scope) {
            return Obstacle::of_claims(
                ObstacleKind::NoLeader,
                "claims are stopped while the voter of this node restarts".into(),
                "try again; `knhk-mesh status` names the part that has failed".into(),
            );
        }
        let see = |&VoterAddress { id, node }: &VoterAddress| match node == self.context.me {
            true => VoterView::this_node(self.seat_state(scope, id)),
            false => {
                let state = self.context.announcements.state_of(view, id, node);
                VoterView { name: label(view.node, node), is_self: false, state }
            }
        };
        let mut voters: Vec<_> = known.iter().flat_map(|known| &known.voters).map(see).collect();
        if known.is_none() && matches!(self.voters.log_fault(scope), Some(LogFault::Copy)) {
            voters.push(VoterView::this_node(SeatState::Copy));
        }
        voters.sort_by(|a, b| (!a.is_self, &a.name).cmp(&(!b.is_self, &b.name)));
        let recover = |at: &VoterView| {
            let key = self.advice_on_key(view, scope, at.is_self);
            let scope = if scope == Scope::Region { " --scope region" } else { "" };
            format!("run `knhk-mesh leaders recover --yes{scope}` on {}{key}", at.name)
        };
        let is_offline = !view.links().any(|link| reaches(view, link.node().0) == Some(true));
        let mut obstacle = obstacle(&voters, self.own_disk(scope), is_offline, recover);
        let is_voter = |node: &NodeId| known.as_ref().is_some_and(|known| known.names(node.0));
        let doubts = view.trust().doubts.lock().recent();
        let is_clock =
            doubts.iter().any(|(node, it)| is_voter(node) && matches!(it, Doubt::FarClock(_)));
        if is_clock && obstacle.kind == ObstacleKind::VotersAbsent {
            obstacle.remedy = "the clocks of this node and of a voter differ too much for a link. \
                `knhk-mesh status` says by how much; set the one that is wrong"
                .into();
        } else if view.overload().is_overloaded
            && matches!(obstacle.kind, ObstacleKind::NoLeader | ObstacleKind::VotersAbsent)
        {
            // The answers of the voters may still wait here, so nobody is advised to recover.
            return Obstacle::new(
                ObstacleKind::NoLeader,
                "this node is overloaded, and got no answer from a leader in time".into(),
                "try again; give this node more CPU time, or lower the load".into(),
            );
        }
        obstacle
    }

    /// What a recovery of `scope` needs at this node, or else at one of the voters.
    fn advice_on_key(&self, view: &NodeView<'_>, scope: Scope, is_here: bool) -> &'static str {
        if self.context.node.genesis.admission_key.is_none() {
            return "";
        }

        let region = self.context.region_of(scope);
        let has_delegates = self.context.announced(region).is_some_and(|known| {
            known.voters.len() == 1 && known.trailer.delegations.chain.is_some()
        });
        let needs_no_key = view.node.is_admin(&view.node.id())
            || view.trust().operator.is_some()
            || self.context.announcements.chain_to_recover(view.node, region).is_some();
        match (is_here, has_delegates) {
            (true, _) if needs_no_key => "",
            (true, true) => {
                ", with `--key` and a copy of operator.key. A learner of the voter needs no key"
            }
            (true, false) => ", with `--key` and a copy of operator.key",
            (false, true) => "",
            (false, false) => ", with `--key` unless it is an admin or has operator.key",
        }
    }

    /// The error of the disk that keeps this node from voting in the group of `scope`.
    pub fn own_disk(&self, scope: Scope) -> Option<Obstacle> {
        let Some(LogFault::Disk { why, .. }) = self.voters.log_fault(scope) else {
            let voter = self.voters.voter(scope)?;
            if let Some(bytes) = voter.log.lacks_room_for() {
                return Some(no_room(bytes >> 20, voter.log.has_file()));
            }
            let time = in_words(voter.stalled_for()?);
            let cause = format!("the disk of this node has stalled for {time}, so it cannot vote");
            let remedy =
                "find out what blocks the disk; the voter then resumes automatically".into();
            return Some(Obstacle::new(ObstacleKind::Disk, cause, remedy));
        };
        let cause = format!("this node cannot write the log of claims to its disk ({why})");
        Some(Obstacle::new(ObstacleKind::Disk, cause, DISK_REMEDY.into()))
    }

    fn is_restarting(&self, scope: Scope) -> bool {
        matches!(self.voters.log_fault(scope), Some(LogFault::Internal(_)))
    }

    fn seat_state(&self, scope: Scope, id: VoterId) -> SeatState {
        match (self.voters.log_fault(scope), self.voters.voter(scope)) {
            (Some(LogFault::Disk { .. }), _) => SeatState::Disk,
            (_, Some(voter))
                if voter.log.owner.id == id
                    && (voter.has_lost_seat() || voter.log.is_half_founded()) =>
            {
                SeatState::Lost
            }
            (_, Some(voter)) if voter.log.owner.id == id => match voter.is_stalled() {
                true => SeatState::Disk,
                false => SeatState::Votes,
            },
            (Some(LogFault::Copy), _) => SeatState::Copy,
            // Its backup has the claims, so the others must not advise to recover without them.
            _ if self.voters.is_restored() => SeatState::Copy,
            _ => SeatState::Lost,
        }
    }

    /// The status of the voter `id` in the group of `region`. A voter that restarts after a panic
    /// gives none, like one that is offline: its log is neither lost nor on a bad disk.
    pub fn seat(&self, region: &str, id: VoterId) -> Option<Seat> {
        let scope = scope_of_region(region);
        if self.is_restarting(scope) {
            return None;
        }
        Some(Seat {
            state: self.seat_state(scope, id),
            is_handing_over: Instant::now() < self.context.deadlines.lock().hands_over_until,
            announced: self.context.announced(region),
        })
    }
}
