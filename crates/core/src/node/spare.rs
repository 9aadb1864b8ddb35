//! How much of the rate limit of its peers a node can spend on not waiting.
//!
//! A peer takes a token for each frame or batch, however short it is ([`crate::security`]). So a
//! node sends at once only while it has tokens to spare, and otherwise collects for a few
//! milliseconds. It counts as if one link carried everything, also the frames of others, because it
//! may have to forward all of them.

use core::time::Duration;

use super::{Node, Now};
use crate::security::{BURST, tokens_for};
use crate::time::Time;

/// The part of what a peer lets a node save up. The rest is left for repair.
const SPARE: Duration = BURST.checked_div(4).expect("4 is not 0");

/// The time until which the spare tokens are used up.
#[derive(Default)]
pub(super) struct Spare(Time);

impl Spare {
    /// The time from which there is a token.
    pub(super) fn next(&self) -> Time {
        self.0 - SPARE
    }

    pub(super) fn has_token(&self, now: Now) -> bool {
        self.next() <= now.mono
    }
}

impl Node {
    /// Counts a message of `len` bytes as a peer will.
    pub(super) fn spend(&mut self, now: Now, len: usize) {
        self.spend_time(now, tokens_for(len, self.settings.rate_limit_per_peer));
    }

    /// Counts the tokens of so much time, and a tenth more for the messages that are not counted.
    pub(super) fn spend_time(&mut self, now: Now, price: Duration) {
        let paid_at = self.spare.0.max(now.mono) + price + price / 10;
        self.spare.0 = paid_at.min(now.mono + 2 * SPARE);
    }
}
