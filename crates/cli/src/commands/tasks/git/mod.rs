//! What the `task` commands do for git tasks. [`crate::git`] works on the repository.

pub(super) mod add;
pub(super) mod fetch;
pub(super) mod follow_up;
pub(super) mod guards;
pub(super) mod view;
