//! The other nodes as people know them: by name, and whether they are here.

mod names;
mod presence;

pub use names::FindError;
pub(crate) use names::{MOST_LISTED, all_labels, find, labels, members};
pub use presence::{MemberStatus, Presence};
pub(crate) use presence::{member_states, presence};
