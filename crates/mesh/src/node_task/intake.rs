//! Decodes or verifies a received message, and passes it to the node.

use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use knhk_mesh_core::frame::{self, Tag};
use knhk_mesh_core::identity::PeerIx;
use knhk_mesh_core::messages::{Input, Lane, Message, Sink};
use knhk_mesh_core::node::Checked;
use knhk_mesh_core::telemetry::Operation;

use super::NodeTask;
use super::observer::Handled;

/// Merging so many bytes of short records takes about as long as a signature check.
const BYTES_PER_WEIGHT: usize = 1_024;

/// As how many messages a batch counts in a turn of the loop. If only their number counted, a node
/// that catches up would merge megabytes before it runs a command or a timer.
pub(super) fn weight_of(messages: &[Bytes]) -> usize {
    let mut weight = messages.len();
    for message in messages {
        if Tag::of(message).is_some() {
            weight += message.len() / BYTES_PER_WEIGHT;
        }
    }
    weight
}

impl NodeTask {
    /// Checks and verifies a message, and gives it to the node.
    pub(super) fn message(&mut self, via: PeerIx, lane: Lane, bytes: &Bytes) {
        if Tag::of(bytes).is_some() {
            self.signed(via, lane, bytes);
            return;
        }

        let message = match Message::decode(bytes) {
            Ok(message) => message,
            Err(why) => {
                self.input(Input::Refused(via, why));
                return;
            }
        };
        self.effects.observe(|observer| observer.received(lane, &message));

        // A node that leaves could no longer return a message. So it stays with its sender.
        if matches!(message, Message::Mail(..)) && self.effects.is_leaving.load(Relaxed) {
            return;
        }

        // A digest has the time of its sender, from which the health report learns of wrong clocks.
        if let Message::Digest(digest) = &message
            && let Some(link) = self.effects.links.get(via)
        {
            self.trust.doubts.lock().hear_clock(link.node(), digest.wall, self.trust.now());
        }

        self.input(Input::Control(via, &message));
    }

    /// Handles a signed message. Duplicates and malformed ones never reach the signature check.
    fn signed(&mut self, via: PeerIx, lane: Lane, bytes: &Bytes) {
        self.effects.observe(|observer| observer.frame_arrived(lane));

        let now = self.clock.now();
        let job = match self.node.check(now, via, bytes) {
            Checked::Duplicate(message) => {
                self.input(Input::Duplicate(via, lane, &message));
                return;
            }
            Checked::Refused(why) => {
                self.input(Input::Refused(via, why));
                return;
            }
            Checked::Verify(job) => job,
        };

        let is_traced = job.message().is_traced();
        self.effects.begin(Operation::Verify);
        let verified = frame::verify(*job);
        self.effects.end(Operation::Verify);
        let message = match &verified {
            Ok(message) => message,
            Err(why) => {
                self.input(Input::Refused(via, *why));
                return;
            }
        };

        self.input(Input::Verified(via, lane, message));
        self.effects.arrivals.note(&self.node, now, via, message);

        let handled = Handled { node: &self.node, now, via, lane, message, is_traced };
        self.effects.observe(|observer| observer.frame_handled(&handled));
    }
}

#[cfg(test)]
mod tests {
    use super::super::MESSAGES_PER_TURN;
    use super::*;

    #[test]
    fn one_full_batch_of_records_ends_a_turn_and_short_frames_share_one() {
        let frames = |count, len| vec![Bytes::from(vec![Tag::Frame as u8; len]); count];
        assert!(weight_of(&frames(1, 65_000)) >= MESSAGES_PER_TURN);
        assert!(weight_of(&frames(8, 8_000)) >= MESSAGES_PER_TURN);
        assert_eq!(weight_of(&frames(10, 400)), 10);
    }
}
