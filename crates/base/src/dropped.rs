//! Logging of errors that cannot be returned to a caller. Errors that a peer can cause, or that
//! repeat while a fault lasts, have the level `debug`, so that nobody can flood the default log.

use std::fmt::Display;

/// Like [`Result::ok`], but logs the error with the message `what`.
pub trait Dropped<T> {
    /// Logs a warning: for a local fault that the operator should know about.
    fn or_warn(self, what: &str) -> Option<T>;
    /// Logs at `debug`: for errors that peers can cause, or that are retried at once.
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

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Level, Metadata, Subscriber};

    use super::*;

    #[derive(Default)]
    struct Events(Mutex<Vec<(Level, String)>>);

    impl Subscriber for Events {
        fn event(&self, event: &Event<'_>) {
            let mut text = event.metadata().target().to_owned();
            event.record(&mut |_: &_, value: &dyn std::fmt::Debug| text += &format!(": {value:?}"));
            self.0.lock().unwrap().push((*event.metadata().level(), text));
        }

        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }

        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }

        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    #[test]
    fn only_an_error_is_logged_and_at_its_level() {
        let events = Arc::new(Events::default());
        tracing::subscriber::with_default(Arc::clone(&events), || {
            assert_eq!(Ok::<_, &str>(1).or_warn("nothing"), Some(1));
            assert_eq!(Err::<(), _>("full").or_warn("not stored"), None);
            assert_eq!(Err::<(), _>("cut").or_debug("not read"), None);
        });
        let expected = [
            (Level::WARN, "knhk_mesh: not stored: full".into()),
            (Level::DEBUG, "knhk_mesh: not read: cut".into()),
        ];
        assert_eq!(*events.0.lock().unwrap(), expected);
    }
}
