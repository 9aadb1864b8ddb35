//! The quorum thresholds of the partition detector: how many members a node has to reach.

use super::Census;
use crate::config::Mode;
use crate::peer_registry::quorum;

/// Whether the node counts towards its own quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum OwnVote {
    /// It does.
    #[default]
    Counts,
    /// It has restarted after a clean stop, and has not yet met the members that count. Until then
    /// it has no quorum, however many others it reaches.
    Awaited,
    /// It is ephemeral, so it needs a quorum of the others.
    Never,
}

/// How many members or witnesses, this node included, have to be reachable.
pub(super) struct Thresholds {
    pub(super) to_stay_healthy: usize,
    pub(super) to_recover: usize,
}

impl OwnVote {
    /// The thresholds of a node with this vote. `watched` and `reachable` include the node.
    pub(super) fn thresholds(
        self,
        census: Census,
        watched: usize,
        reachable: usize,
        exact: bool,
        mode: Mode,
    ) -> Thresholds {
        match self {
            OwnVote::Never if exact => {
                let others = Census { members: census.members.saturating_sub(1), ..census };
                let needed = thresholds(others, watched, exact, mode);
                // This node is counted as reachable, although it has no vote.
                Thresholds {
                    to_stay_healthy: needed.to_stay_healthy + 1,
                    to_recover: needed.to_recover + 1,
                }
            }
            OwnVote::Awaited => {
                let needed = thresholds(census, watched, exact, mode);
                Thresholds {
                    to_stay_healthy: needed.to_stay_healthy.max(reachable + 1),
                    to_recover: needed.to_recover.max(reachable + 1),
                }
            }
            OwnVote::Counts | OwnVote::Never => thresholds(census, watched, exact, mode),
        }
    }
}

/// How many members or witnesses have to be reachable to stay healthy, and to become healthy again.
/// If not `exact`, the witnesses are a sample of the listed members, and are scaled up to all.
fn thresholds(census: Census, watched: usize, exact: bool, mode: Mode) -> Thresholds {
    let Census { members, listed } = census;
    // In a mesh of two, the other member is usually asleep and not cut off.
    if members == 2 && mode == Mode::Available {
        return Thresholds { to_stay_healthy: 1, to_recover: 1 };
    }
    if exact {
        let needed = quorum(members);
        return Thresholds { to_stay_healthy: needed, to_recover: needed };
    }

    let listed = listed.max(1);
    let half = (watched * members).div_ceil(2 * listed);
    // Six in ten may be more than there are witnesses.
    let six_in_ten = (6 * watched * members).div_ceil(10 * listed).min(watched);
    Thresholds { to_stay_healthy: half, to_recover: six_in_ten.max(half) }
}
