//! The quorum thresholds of the partition detector: how many members a node has to reach.

use std::collections::BTreeSet;

use super::Census;
use crate::config::Mode;
use crate::peer_registry::quorum;

/// With fewer zones, a region cannot be spread so that each has less than half of its members.
const MIN_ZONES: usize = 3;

/// Which members the witnesses are.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Counting {
    /// A sample of the listed members, which is scaled up to all.
    Sample,
    /// All members.
    All,
    /// All members, and the unreachable ones are in one zone.
    WithoutOneZone,
}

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
    pub(super) to_heal: usize,
}

impl OwnVote {
    /// The thresholds of a node with this vote. `watched` and `reachable` include the node.
    pub(super) fn thresholds(
        self,
        census: Census,
        watched: usize,
        reachable: usize,
        counting: Counting,
        mode: Mode,
    ) -> Thresholds {
        match self {
            OwnVote::Never if counting != Counting::Sample => {
                let others = Census { members: census.members.saturating_sub(1), ..census };
                let needed = thresholds(others, watched, counting, mode);
                // This node is counted as reachable, although it has no vote.
                Thresholds {
                    to_stay_healthy: needed.to_stay_healthy + 1,
                    to_heal: needed.to_heal + 1,
                }
            }
            OwnVote::Awaited => {
                let needed = thresholds(census, watched, counting, mode);
                Thresholds {
                    to_stay_healthy: needed.to_stay_healthy.max(reachable + 1),
                    to_heal: needed.to_heal.max(reachable + 1),
                }
            }
            OwnVote::Counts | OwnVote::Never => thresholds(census, watched, counting, mode),
        }
    }
}

/// How many members or witnesses have to be reachable to stay healthy, and to become healthy again.
fn thresholds(census: Census, watched: usize, counting: Counting, mode: Mode) -> Thresholds {
    let Census { members, listed } = census;
    // In a mesh of two, the other member is usually asleep and not cut off.
    if members == 2 && mode == Mode::Available {
        return Thresholds { to_stay_healthy: 1, to_heal: 1 };
    }
    if counting != Counting::Sample {
        let needed = if counting == Counting::All { quorum(members) } else { members / 2 + 1 };
        return Thresholds { to_stay_healthy: needed, to_heal: needed };
    }

    let listed = listed.max(1);
    let half = (watched * members).div_ceil(2 * listed);
    // Six in ten may be more than there are witnesses.
    let six_in_ten = (6 * watched * members).div_ceil(10 * listed).min(watched);
    Thresholds { to_stay_healthy: half, to_heal: six_in_ten.max(half) }
}

/// Whether the zones of the `missing` members are the same named one, and `all` members are in at
/// least three.
pub(crate) fn is_one_of_enough_zones(missing: &[String], all: &[String]) -> bool {
    let Some(first) = missing.first() else { return false };
    if first.is_empty() || missing.iter().any(|zone| zone != first) {
        return false;
    }

    let named: BTreeSet<_> = all.iter().filter(|zone| !zone.is_empty()).collect();
    named.len() >= MIN_ZONES
}

/// Whether a returning node may count again, with links to `met` counted members. Only the larger
/// side of a cut may grow, or both could reach a quorum.
pub(crate) const fn may_count_again(met: usize, unmet: usize, wins_tie: bool) -> bool {
    met > unmet || (met == unmet && wins_tie)
}
