//! Send budget: send at once while tokens remain, else batch for a few milliseconds.
//!
//! A peer charges a token for each frame or batch, however short it is ([`crate::security`]). The
//! budget counts as if one link carried everything, including the frames of other authors, because
//! this node may have to forward all of them.

use core::time::Duration;

use crate::config::Settings;
use crate::security::{BURST, tokens_for};
use crate::time::Time;
use crate::token_bucket::TokenBucket;

/// A quarter of the burst that a peer allows. The rest is left for repair.
const CAPACITY: Duration = BURST.checked_div(4).expect("4 is not 0");

/// The tokens for sending without batching.
#[derive(Default)]
pub(crate) struct SendBudget(TokenBucket);

impl SendBudget {
    /// The time from which there is a token.
    pub(crate) fn next(&self) -> Time {
        self.0.full_at() - CAPACITY
    }

    /// Charges a message of `len` bytes, as a peer will.
    pub(crate) fn spend(&mut self, now: Time, len: usize, settings: &Settings) {
        self.spend_time(now, tokens_for(len, settings.rate_limit_per_peer));
    }

    /// Charges `cost`, and a tenth more for the messages that are not counted.
    pub(crate) fn spend_time(&mut self, now: Time, cost: Duration) {
        self.0.charge(now, cost + cost / 10);
        self.0.limit_debt(now, 2 * CAPACITY);
    }
}
