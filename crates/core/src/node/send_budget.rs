//! Send budget: send at once while tokens remain, else batch for a few milliseconds.
//!
//! A peer charges a token for each frame or batch, however short it is ([`crate::security`]). The
//! budget counts as if one link carried everything, including the frames of other authors, because
//! this node may have to forward all of them.

use core::time::Duration;

use super::pacer::{topic_scopes, work_of};
use super::{Node, Now};
use crate::security::{BULK_DISCOUNT_VERSION, BURST, tokens_for};
use crate::time::Time;
use crate::token_bucket::TokenBucket;

/// A quarter of the burst that a peer allows. The rest is left for repair.
const CAPACITY: Duration = BURST.checked_div(4).expect("4 is not 0");

/// The tokens for sending without batching.
#[derive(Default)]
pub(super) struct SendBudget(TokenBucket);

impl SendBudget {
    /// The time from which there is a token.
    pub(super) fn next(&self) -> Time {
        self.0.full_at() - CAPACITY
    }

    pub(super) fn has_token(&self, now: Now) -> bool {
        self.next() <= now.mono
    }
}

impl Node {
    /// The bytes that the members charge for a signed message. It is forwarded to all of them, so
    /// the bulk discount counts only when the mesh has moved to its version.
    pub(super) fn work_in_mesh(&self, signed: &[u8]) -> usize {
        let has_bulk_discount = self.mesh_version() >= BULK_DISCOUNT_VERSION;
        work_of(signed, topic_scopes(&self.settings), has_bulk_discount)
    }

    /// Charges the budget for a message of `len` bytes, as a peer will.
    pub(super) fn spend(&mut self, now: Now, len: usize) {
        self.spend_time(now, tokens_for(len, self.settings.rate_limit_per_peer));
    }

    /// Charges `cost`, and a tenth more for the messages that are not counted.
    pub(super) fn spend_time(&mut self, now: Now, cost: Duration) {
        self.send_budget.0.charge(now.mono, cost + cost / 10);
        self.send_budget.0.limit_debt(now.mono, 2 * CAPACITY);
    }
}
