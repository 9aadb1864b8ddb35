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
