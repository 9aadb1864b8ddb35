//! The members as users see them: their names, and whether they are here or asleep.

mod names;
mod presence;

pub use names::FindError;
pub(crate) use names::{
    LabelCache, MAX_LISTED, all_labels, find, labels, matches_any, members, require_version_of_all,
    require_version_of_others,
};
pub use presence::{MemberStatus, Presence};
pub(crate) use presence::{member_states, presence};
