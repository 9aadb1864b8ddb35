//! What protocol version 4 adds to the table: the events of claims, and how all events get into a
//! snapshot or into the next group.

use std::collections::BTreeMap;

use super::Table;
use crate::protocol::merge::{EventChunk, EventId, EventRow, Events, Reopening};
use crate::protocol::{Batch, ClaimState, Command, Name, PAGE};

/// The most reopened claims that are remembered. A merge may mark an older one as done again.
const MAX_REOPENED: usize = 16_384;

#[derive(Clone, Default, Debug)]
pub(super) struct ClaimEvents {
    pub(super) done: BTreeMap<Name, EventId>,
    pub(super) reopened: BTreeMap<Name, Reopening>,
}

impl ClaimEvents {
    pub(super) fn note_done(&mut self, name: &Name, event: EventId) {
        // Before version 4, events have no ids.
        if event != 0 {
            self.done.insert(name.clone(), event);
        }
    }

    pub(super) fn note_reopening(&mut self, name: &Name, event: EventId, fence: u64) {
        if event == 0 {
            return;
        }

        let newest = self.reopened.values().map(|reopening| reopening.order).max().unwrap_or(0);
        let reopening = Reopening { event, fence, order: newest.saturating_add(1) };
        self.reopened.insert(name.clone(), reopening);

        if self.reopened.len() > MAX_REOPENED
            && let Some((oldest, _)) =
                self.reopened.iter().min_by_key(|(_, reopening)| reopening.order)
        {
            self.reopened.remove(&oldest.clone());
        }
    }

    pub(super) fn of(&self, name: &Name) -> Events {
        let done = self.done.get(name).copied().unwrap_or(0);
        let reset = self.reopened.get(name).map_or(0, |reopening| reopening.event);
        Events { created: done, reset, last: done }
    }
}

/// The entries for the claims of the regions that are wanted.
fn entries_in<T: Copy>(
    by_claim: &BTreeMap<Name, T>,
    is_wanted: impl Fn(&str) -> bool,
) -> Vec<(Name, T)> {
    let wanted = by_claim.iter().filter(|(name, _)| is_wanted(&name.region));
    wanted.map(|(name, value)| (name.clone(), *value)).collect()
}

impl Table {
    /// The id of the last batch; 0 before version 4.
    pub const fn head(&self) -> EventId {
        self.tasks.events().cursor.head
    }

    /// The ids that `batches` get if they are applied next. It executes none of their commands.
    pub fn ids_of<'a>(
        &self,
        batches: impl Iterator<Item = &'a Batch>,
    ) -> impl Iterator<Item = EventId> {
        let mut cursor = self.tasks.events().cursor;
        batches.map(move |batch| {
            for command in batch.commands.iter() {
                if let Command::Begin { random } = command {
                    cursor.begin(*random);
                }
            }
            cursor.end_batch()
        })
    }

    /// Whether `event` has happened in this table, or was merged into it.
    pub fn knows(&self, event: EventId) -> bool {
        self.tasks.events().contains(event)
    }

    /// The events of the claims of the regions that are wanted.
    pub(super) fn claim_chunks(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<EventChunk> {
        let ClaimEvents { done, reopened } = &self.claim_events;

        let mut chunks = Vec::new();
        for page in entries_in(done, &is_wanted).chunks(PAGE) {
            chunks.push(EventChunk::Done(page.to_vec()));
        }
        for page in entries_in(reopened, &is_wanted).chunks(PAGE) {
            chunks.push(EventChunk::Reopened(page.to_vec()));
        }
        chunks
    }

    pub(super) fn import_events(&mut self, chunk: EventChunk) {
        match chunk {
            EventChunk::Known(ranges) => self.tasks.events_mut().import(ranges),
            EventChunk::Tasks { queue, events } => self.tasks.import_events(&queue, events),
            EventChunk::Done(events) => {
                for (name, event) in events {
                    // A claim may expire while a new group imports its table.
                    if self.leases.contains_key(&name) {
                        self.claim_events.done.insert(name, event);
                    }
                }
            }
            EventChunk::Reopened(reopenings) => self.claim_events.reopened.extend(reopenings),
        }
    }

    pub(super) fn is_done(&self, name: &Name) -> bool {
        self.leases.get(name).is_some_and(|lease| lease.state == ClaimState::Done)
    }

    pub(super) fn done_events(&self, region: &str, names: &[String]) -> Vec<EventRow> {
        let mut rows = Vec::new();
        for text in names.iter().take(PAGE) {
            let name = Name { region: region.into(), text: text.clone() };
            if self.is_done(&name) {
                let events = self.claim_events.of(&name);
                rows.push(EventRow { number: 0, id: name.text, events });
            }
        }
        rows
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::protocol::{Action, Holder};

    #[test]
    fn the_ids_of_batches_are_known_before_they_are_applied() {
        let begin = |random| Command::Begin { random };
        let claim = || Command::Claim {
            name: Name { region: String::new(), text: "job".into() },
            holder: Holder { node: [1; 32], agent: String::new(), nonce: 0 },
            action: Action::Take(Duration::from_secs(1)),
        };
        let commands = [
            vec![claim()],
            vec![begin(1 << 20), claim()],
            vec![],
            vec![claim(), begin(0), begin(1 << 30)],
            vec![claim()],
        ];
        let batches =
            commands.map(|it| Batch { after: 0, elapsed: Duration::ZERO, commands: it.into() });

        let mut table = Table { is_open: true, ..Table::default() };
        let ids = Vec::from_iter(table.ids_of(batches.iter()));
        for (position, batch) in batches.iter().enumerate() {
            assert!(table.ids_of(batches[position..].iter()).eq(ids[position..].iter().copied()));
            table.apply(batch);
            assert_eq!(table.head(), ids[position]);
        }
        assert_eq!((ids[0], ids[2]), (0, ids[1] + 1));
    }
}
