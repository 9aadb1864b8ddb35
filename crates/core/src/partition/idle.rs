//! What lets an idle node wake up less often: it knows who gets its next heartbeats, and skips the
//! checks that can find nothing (ADR 0166).

use super::{Detector, Heartbeat, State};
use crate::identity::PeerIx;
use crate::time::Time;

/// So a thrifty node wakes up at least every 2 s, for the work that has no timer of its own.
const MAX_SKIPPED_CHECKS: u8 = 3;

impl Detector {
    /// Whether the regular heartbeats are due.
    pub(crate) fn are_heartbeats_due(&self, now: Time) -> bool {
        now >= self.next_heartbeat
    }

    /// The peers that get a regular heartbeat or a question at a timeout that comes `now`.
    pub(crate) fn receivers(&self, now: Time) -> Vec<PeerIx> {
        let mut to = Vec::new();
        if self.are_heartbeats_due(now) {
            to.extend(self.links().filter(|it| !it.is_distant).map(|it| it.peer));
        }
        if self.is_due(now) {
            for question in self.questions(now) {
                if !to.contains(&question.to) {
                    to.push(question.to);
                }
            }
        }
        to
    }

    /// Questions for the distant witnesses that are about to be late. They are asked together at a
    /// check, because each would otherwise need a check of its own.
    pub(crate) fn early_questions(&self, now: Time) -> Vec<Heartbeat> {
        let mut questions = Vec::new();
        if !self.is_due(now) {
            return questions;
        }

        let last_skipped = now + self.pace.check * u32::from(MAX_SKIPPED_CHECKS);
        for contact in self.links().filter(|contact| contact.is_distant) {
            let late = self.pace.late();
            if contact.is_heard(now, late) && !contact.is_heard(last_skipped, late) {
                questions.push(self.heartbeat(contact, now, true));
            }
        }
        questions
    }

    /// Skips the next checks, as far as no peer can be late by then. The others keep their times,
    /// so a silent peer is noticed as early as without this.
    pub(crate) fn skip_checks(&mut self) {
        let is_settled = self.state == State::Healthy
            && self.formed
            && self.failed_checks == 0
            && self.allowance_ms == 0
            && self.verdict.is_none();
        if !is_settled {
            return;
        }

        while self.skipped_checks < MAX_SKIPPED_CHECKS && self.are_all_punctual(self.next_check) {
            self.next_check = self.next_check + self.pace.check;
            self.skipped_checks += 1;
        }
    }

    fn are_all_punctual(&self, at: Time) -> bool {
        let late = self.pace.late();
        self.contacts.iter().all(|contact| contact.is_linked && contact.is_reachable(at, late))
    }

    /// Takes back [`Detector::skip_checks`] for the checks that are still to come. Returns the time
    /// of the next one, if any was skipped.
    pub(crate) fn resume_checks(&mut self, now: Time) -> Option<Time> {
        if self.skipped_checks == 0 {
            return None;
        }

        while self.skipped_checks > 0 && self.next_check >= now + self.pace.check {
            self.next_check = self.next_check - self.pace.check;
            self.skipped_checks -= 1;
        }
        Some(self.next_check)
    }
}
