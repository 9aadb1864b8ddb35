//! Support for the readers of an inbox: removing messages, and assigning places (positions in the
//! inbox) to questions.
//!
//! A reader may remove everything up to a place, so nothing may appear later at an earlier place. A
//! question appears at once, but a message only when it is on disk. So each batch of messages
//! leaves a gap before its places, for the questions that arrive while it is being written.

use core::ops::RangeInclusive;
use std::collections::BTreeMap;

use super::{Context, Mailbox};
use crate::identity::{Incarnation, Seq};
use crate::mail::MailId;
use crate::messages::sink::{PersistId, WriteId};

/// How many questions can overtake one batch.
const GAP: u64 = 10_000;

/// The state of the readers.
#[derive(Default)]
pub(super) struct Reading {
    /// The messages whose removal is not on disk yet.
    removing: BTreeMap<MailId, PersistId>,
    /// The place of the last question, and how many questions are in its gap.
    gap: (MailId, u64),
}

impl Reading {
    /// Drops the removals that are on disk now. Those of a failed commit stay pending: the shell
    /// writes them again before any later commit succeeds.
    pub(super) fn persisted(&mut self, id: PersistId, is_stored: bool) {
        if is_stored {
            self.removing.retain(|_, batch| *batch > id);
        }
    }

    fn is_removing(&self, places: &RangeInclusive<MailId>) -> bool {
        let first = self.removing.range(places.start()..).next();
        first.is_some_and(|(place, _)| places.contains(place))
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

impl Mailbox {
    /// Removes the messages for `agent` at these `places`. The write `id` is done when none of them
    /// is on disk any more.
    pub(crate) fn remove(
        &mut self,
        context: &mut Context<'_>,
        id: WriteId,
        agent: &str,
        places: &RangeInclusive<MailId>,
    ) {
        let receipt = match context.receipt(&context.me(), None) {
            Ok(receipt) => receipt,
            Err(why) => return context.sink.done(id, Err(why)),
        };

        // A repeated request has to wait for the disk like the first one.
        let found = self.inbox.places_in(agent, places);
        if found.is_empty() && !self.reading.is_removing(places) {
            return context.sink.done(id, Ok(receipt));
        }

        let on_disk = self.inbox.delete(found.clone());
        self.schedule_read_receipts(context);
        let batch = context.persist(vec![(id, receipt)], on_disk);
        self.reading.removing.extend(found.into_iter().map(|place| (place, batch)));
    }

    /// Returns a place after everything that a reader can have seen, and before all messages that
    /// are being written; `None` if the gap is used up.
    pub(crate) fn place_for_question(&mut self, incarnation: Incarnation) -> Option<MailId> {
        let seen = if self.writing.is_empty() { self.last_id } else { self.inbox.newest() };
        let (mut last, mut taken) = self.reading.gap;
        if seen >= last {
            (last, taken) = (seen, 0);
        }
        if taken == GAP {
            return None;
        }

        let place = last.next(incarnation);
        self.reading.gap = (place, taken + 1);
        self.last_id = self.last_id.max(place);
        Some(place)
    }
}
