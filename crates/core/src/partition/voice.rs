//! How many members a node has to reach.

use super::Census;
use crate::config::Mode;
use crate::peer_registry::quorum;

/// Whether the node itself counts for its quorum.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum OwnVoice {
    /// It does.
    #[default]
    Counts,
    /// It had stopped, and has not met a member that counts. No number of others is enough.
    Awaited,
    /// It is ephemeral, so it needs a quorum of the others.
    Never,
}

impl OwnVoice {
    /// How many members or witnesses, the own node included, have to be reachable to stay healthy,
    /// and to become healthy again.
    pub(super) fn thresholds(
        self,
        census: Census,
        [watched, reachable]: [usize; 2],
        exact: bool,
        mode: Mode,
    ) -> [usize; 2] {
        match self {
            OwnVoice::Never if exact => {
                let others = Census { members: census.members.saturating_sub(1), ..census };
                thresholds(others, watched, exact, mode).map(|needed| needed + 1)
            }
            OwnVoice::Awaited => {
                thresholds(census, watched, exact, mode).map(|needed| needed.max(reachable + 1))
            }
            OwnVoice::Counts | OwnVoice::Never => thresholds(census, watched, exact, mode),
        }
    }
}

/// How many members or witnesses have to be reachable to stay healthy, and to become healthy again.
/// If it is not `exact`, the witnesses were drawn from the listed members and stand for all.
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
