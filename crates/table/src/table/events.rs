//! What protocol version 4 adds to the table: the events of claims, and how all events get into a
//! snapshot or into the next group.

use std::collections::BTreeMap;

use super::Table;
use crate::protocol::merge::{EventChunk, EventId, EventRow, Events, Reopening};
use crate::protocol::{ClaimState, Name, PAGE};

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
