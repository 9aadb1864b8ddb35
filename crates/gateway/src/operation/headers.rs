//! The headers of a request that concern its operation. HTTP and the long connection both carry
//! them.

use std::time::Duration;

use super::arguments::in_milliseconds;

/// The time that stands for no limit. It can be added to an `Instant`.
const FOR_EVER: Duration = Duration::from_secs(u32::MAX as u64);

/// What the headers of a request ask for.
#[derive(Clone, Debug, Default)]
pub(crate) struct Headers {
    /// How long the client wants to wait, if the operation waits (`Prefer`, RFC 7240).
    pub(crate) wait: Option<Duration>,
}

impl Headers {
    /// Reads headers whose names are in lower case. Those that concern no operation are ignored.
    pub(crate) fn read<'a>(lines: impl Iterator<Item = (&'a str, &'a str)>) -> Self {
        let mut headers = Headers::default();
        for (name, value) in lines {
            if name == "prefer" {
                headers.wait = headers.wait.or_else(|| preferred_wait(value));
            }
        }
        headers
    }

    /// Returns how long the operation may wait.
    pub(crate) fn patience(&self) -> Duration {
        self.wait.unwrap_or(FOR_EVER)
    }
}

fn preferred_wait(preferences: &str) -> Option<Duration> {
    let seconds = preferences.split([',', ';']).find_map(|preference| {
        let time = preference.trim().strip_prefix("wait=")?;
        time.parse().ok().or_else(|| Some(in_milliseconds(time).ok()?.div_ceil(1_000)))
    });
    Some(Duration::from_secs(seconds?).min(FOR_EVER))
}
