//! Logs the errors that no caller can get. What a peer can cause, or what repeats while a fault
//! lasts, has the level `debug`, so that nobody can flood a log at the default level.

use std::fmt::Display;

/// Like [`Result::ok`], and logs the error with `what` went wrong.
pub(crate) trait Dropped<T> {
    /// For a fault of this machine that its operator should know.
    fn or_warn(self, what: &str) -> Option<T>;
    /// For what peers can cause, and for what is tried again at once.
    fn or_debug(self, what: &str) -> Option<T>;
}

impl<T, E: Display> Dropped<T> for Result<T, E> {
    fn or_warn(self, what: &str) -> Option<T> {
        self.inspect_err(|error| tracing::warn!(target: "knhk_mesh", %error, "{what}")).ok()
    }

    fn or_debug(self, what: &str) -> Option<T> {
        self.inspect_err(|error| tracing::debug!(target: "knhk_mesh", %error, "{what}")).ok()
    }
}
