//! The debug log of refused requests. Any client or peer can cause a refusal, so the rate and the
//! length of the lines are limited.

use std::collections::HashMap;
use std::fmt::{self, Display, Write};
use std::time::Duration;

use knhk_mesh_core::token_bucket::TokenBucket;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::Level;

/// The `tracing` target of the lines.
pub(crate) const TARGET: &str = "knhk_mesh::refusals";

/// One caller gets 10 lines a second, and 50 at once.
const CALLER_COST: Duration = Duration::from_millis(100);
const CALLER_CAPACITY: Duration = CALLER_COST.saturating_mul(50);
/// All callers together get 50 lines a second, and 200 at once.
const TOTAL_COST: Duration = Duration::from_millis(20);
const TOTAL_CAPACITY: Duration = TOTAL_COST.saturating_mul(200);
/// A field is truncated after this many bytes.
const MAX_FIELD_BYTES: usize = 300;

/// Logs refused requests at the level `debug`. Each caller has a share of the rate, so that a flood
/// from one does not hide the others.
#[derive(Debug, Default)]
pub struct RefusalLog(Mutex<Limiter>);

#[derive(Debug, Default)]
struct Limiter {
    total: Option<TokenBucket<Instant>>,
    /// The buckets that are not full. Only a logged line adds one, so `total` bounds their number.
    callers: HashMap<String, TokenBucket<Instant>>,
    /// The refusals since the last line.
    omitted: u64,
}

impl RefusalLog {
    /// Whether refusals are logged. Check it before work that only a line needs.
    #[must_use]
    pub fn is_enabled() -> bool {
        tracing::event_enabled!(target: TARGET, Level::DEBUG)
    }

    /// Logs a refusal, or counts it in the field `omitted` of the next line if the rate is
    /// exceeded. The arguments are escaped and truncated, but must hold no secret and no body.
    ///
    /// The text of `caller` selects the share of the rate, so it must not hold what a caller can
    /// vary, such as its port.
    pub fn record(&self, caller: impl Display, request: impl Display, cause: impl Display) {
        if Self::is_enabled() {
            self.write(&caller, &request, &cause);
        }
    }

    fn write(&self, caller: &dyn Display, request: &dyn Display, cause: &dyn Display) {
        let caller = field(caller);
        let Some(omitted) = self.0.lock().admit(&caller, Instant::now()) else { return };
        tracing::debug!(
            target: TARGET,
            caller,
            request = field(request),
            cause = field(cause),
            omitted = (omitted > 0).then_some(omitted),
            "refused"
        );
    }
}

impl Limiter {
    /// If `caller` may have a line now, returns how many were omitted before it.
    fn admit(&mut self, caller: &str, now: Instant) -> Option<u64> {
        let mut share = self.callers.get(caller).copied().unwrap_or(TokenBucket::new(now));
        let total = self.total.get_or_insert(TokenBucket::new(now));
        if !share.try_charge(now, CALLER_COST, CALLER_CAPACITY)
            || !total.try_charge(now, TOTAL_COST, TOTAL_CAPACITY)
        {
            self.omitted += 1;
            return None;
        }
        self.callers.retain(|_, bucket| !bucket.is_full(now));
        self.callers.insert(caller.into(), share);
        Some(std::mem::take(&mut self.omitted))
    }
}

/// Formats `value` as one line of printable characters, of limited length.
fn field(value: &dyn Display) -> String {
    let mut field = Field(String::new());
    if write!(field, "{value}").is_err() {
        field.0.push_str("...");
    }
    field.0
}

/// Escapes what is written to it, and fails when it is full.
struct Field(String);

impl Write for Field {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for character in text.chars() {
            if self.0.len() >= MAX_FIELD_BYTES {
                return Err(fmt::Error);
            }
            match character {
                '"' | '\'' | '\\' => self.0.push(character),
                _ => self.0.extend(character.escape_debug()),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_caller_gets_its_share_and_the_next_line_counts_the_rest() {
        let mut limiter = Limiter::default();
        let now = Instant::now();
        assert_eq!((0..1_000).filter_map(|_| limiter.admit("flooder", now)).count(), 50);
        assert_eq!(limiter.admit("other", now), Some(950));
        assert_eq!(limiter.admit("other", now), Some(0));
        let later = now + Duration::from_secs(1);
        assert_eq!((0..1_000).filter_map(|_| limiter.admit("flooder", later)).count(), 10);
    }

    #[test]
    fn many_callers_exceed_neither_the_total_rate_nor_a_fixed_memory() {
        let mut limiter = Limiter::default();
        let start = Instant::now();
        let mut lines = 0;
        for ms in 0..=60_000 {
            let now = start + Duration::from_millis(ms);
            lines += limiter.admit(&ms.to_string(), now).iter().count();
            assert!(limiter.callers.len() <= 200);
        }
        assert_eq!(lines, 200 + 60 * 50);
    }

    #[test]
    fn a_field_is_one_short_line() {
        assert_eq!(field(&"a\n\u{1b}[2J\u{202e} \"ä\""), r#"a\n\u{1b}[2J\u{202e} "ä""#);
        assert_eq!(field(&"ä".repeat(10_000)), "ä".repeat(MAX_FIELD_BYTES / 2) + "...");
    }
}
