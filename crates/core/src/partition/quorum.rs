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

impl OwnVote {
    /// How many members or witnesses, this node included, have to be reachable to stay healthy, and
    /// to become healthy again.
    pub(super) fn thresholds(
        self,
        census: Census,
        [watched, reachable]: [usize; 2],
        exact: bool,
        mode: Mode,
    ) -> [usize; 2] {
        match self {
            OwnVote::Never if exact => {
                let others = Census { members: census.members.saturating_sub(1), ..census };
                thresholds(others, watched, exact, mode).map(|needed| needed + 1)
            }
            OwnVote::Awaited => {
                thresholds(census, watched, exact, mode).map(|needed| needed.max(reachable + 1))
            }
            OwnVote::Counts | OwnVote::Never => thresholds(census, watched, exact, mode),
        }
    }
}

/// How many members or witnesses have to be reachable to stay healthy, and to become healthy again.
/// If not `exact`, the witnesses are a sample of the listed members, and are scaled up to all.
pub(super) fn thresholds(census: Census, watched: usize, exact: bool, mode: Mode) -> [usize; 2] {
    let Census { members, listed } = census;
    if members == 2 && mode == Mode::Available {
        return [1; 2];
    }
    if exact {
        return [quorum(members); 2];
    }
    let listed = listed.max(1);
    let enter = (watched * members).div_ceil(2 * listed);
    // Six in ten may be more than there are witnesses.
    let leave = (6 * watched * members).div_ceil(10 * listed).min(watched).max(enter);
    [enter, leave]
}
