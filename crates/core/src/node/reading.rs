//! Support for the readers of an inbox: removing messages, and assigning places (positions in the
//! inbox) to questions.
//!
//! A reader may remove everything up to a place, so nothing may appear later at an earlier place. A
//! question appears at once, but a message only when it is on disk. So each batch of messages
//! leaves a gap before its places, for the questions that arrive while it is being written.

use core::ops::RangeInclusive;
use std::collections::BTreeMap;

use super::mail::to_store;
use super::{Node, Now, Phase};
use crate::identity::{Incarnation, Seq};
use crate::mail::MailId;
use crate::messages::Sink;
use crate::messages::sink::{PersistId, WriteId};

/// How many questions can overtake one batch.
const GAP: u64 = 10_000;

#[derive(Default)]
pub(super) struct Reading {
    /// The messages whose removal is not on disk yet.
    removing: BTreeMap<MailId, PersistId>,
    /// The place of the last question, and how many questions are in its gap.
    gap: (MailId, u64),
}

impl Reading {
    /// Forgets the removals that are on disk now. Those of a failed commit stay pending: the shell
    /// writes them again before any later commit succeeds.
    pub(super) fn persisted(&mut self, id: PersistId, is_stored: bool) {
        if is_stored {
            self.removing.retain(|_, batch| *batch > id);
        }
    }
}

/// Returns an allocator of places for the messages of one batch.
pub(super) fn places(last: &mut MailId, incarnation: Incarnation) -> impl FnMut() -> MailId {
    let mut gap = GAP;
    move || {
        *last = last.next(incarnation);
        last.seq = Seq(last.seq.0.saturating_add(core::mem::take(&mut gap)));
        *last
    }
}

impl Node {
    /// Removes the direct messages for `agent` at these `places`. The write `id` is done when none
    /// of them is on disk any more.
    pub fn remove_mail(
        &mut self,
        now: Now,
        id: WriteId,
        agent: &str,
        places: &RangeInclusive<MailId>,
        sink: &mut impl Sink,
    ) {
        self.on_mail_read(now, id, agent, places, sink);
    }

    pub(super) fn on_mail_read(
        &mut self,
        now: Now,
        id: WriteId,
        agent: &str,
        places: &RangeInclusive<MailId>,
        sink: &mut dyn Sink,
    ) {
        let receipt = match self.mail_receipt(now, &self.id(), None) {
            Ok(receipt) => receipt,
            Err(why) => return sink.done(id, Err(why)),
        };
        let found = self.mail.inbox.places_in(agent, places);
        let mut removing = self.mail.reading.removing.range(places.start()..);
        if found.is_empty() && !removing.next().is_some_and(|(place, _)| places.contains(place)) {
            return sink.done(id, Ok(receipt));
        }
        let on_disk = self.mail.inbox.delete(found.clone());
        self.send_status_soon(now, sink);
        let batch = self.persist(vec![(id, receipt)], to_store(on_disk), sink);
        self.mail.reading.removing.extend(found.into_iter().map(|place| (place, batch)));
    }

    /// Returns a place in the inbox after everything that a reader can have seen, and before all
    /// messages that are being written. Returns `None` before the node is ready, or if its disk has
    /// stalled for so long that the gap is used up.
    pub fn place_for_question(&mut self) -> Option<MailId> {
        if matches!(self.phase, Phase::Recovering | Phase::Starting) {
            return None;
        }
        let incarnation = self.writer_incarnation();
        let mail = &mut self.mail;
        let seen = if mail.writing.is_empty() { mail.last_id } else { mail.inbox.newest() };
        let (mut last, mut taken) = mail.reading.gap;
        if seen >= last {
            (last, taken) = (seen, 0);
        }
        if taken == GAP {
            return None;
        }
        let place = last.next(incarnation);
        mail.reading.gap = (place, taken + 1);
        mail.last_id = mail.last_id.max(place);
        Some(place)
    }
}
