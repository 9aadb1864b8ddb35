//! The live records of one author in the order in which it signed them, for positions (ADR 0167).

use super::{Age, EntryIx, NodeId, Slot, Store};
use crate::position::{End, NOTHING};

impl Store {
    /// The end of the newest frame of `author`.
    #[must_use]
    pub fn end_of_records(&self, author: &NodeId) -> End {
        self.head(author).map_or(NOTHING, |head| (head.fields.incarnation, head.fields.seq_end()))
    }

    /// The end of the newest frame of `author` with a live record of an application. Few frames
    /// follow it, because a frame is only kept for a live record or as one of the newest.
    pub(crate) fn end_of_values(&self, author: &NodeId) -> End {
        let Some(author) = self.find_author(author) else { return NOTHING };

        for &frame in self.authors[author as usize].frames.iter().rev() {
            let frame = &self.frames[frame as usize];
            for &(_, entry) in frame.live_list() {
                let slot = self.entries[entry as usize].slot;
                if (Slot::FIRST_SPARE.start..Slot::END).contains(&slot.0) {
                    return (frame.header.fields.incarnation, frame.header.fields.seq_end());
                }
            }
        }
        NOTHING
    }

    /// The live records of `author` from the age `from` on, in ascending order.
    pub(crate) fn records_from(
        &self,
        author: &NodeId,
        from: Age,
    ) -> impl Iterator<Item = (Age, EntryIx)> + use<'_> {
        let frames = match self.find_author(author) {
            Some(author) => &self.authors[author as usize].frames[..],
            None => &[],
        };
        let first = frames.partition_point(|&frame| {
            let fields = &self.frames[frame as usize].header.fields;
            (fields.incarnation, fields.seq_end()) <= from
        });

        let records = frames[first..].iter().flat_map(move |&frame| {
            let frame = &self.frames[frame as usize];
            frame.live_list().iter().map(move |&(index, entry)| (frame.age(index), entry))
        });
        records.skip_while(move |(age, _)| *age < from)
    }

    /// The length of the record in `entry`.
    pub(crate) fn len_of(&self, entry: EntryIx) -> usize {
        self.entries[entry as usize].bytes().len()
    }
}
