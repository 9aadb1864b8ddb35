//! Read receipts beyond the first unread messages, which are all that a status lists. Without them,
//! one idle agent would hide what all other agents of its node read, and their senders would
//! deliver that again after the loss of a disk (ADR 0171).

use core::ops::Bound::{Excluded, Unbounded};
use std::collections::BTreeSet;

use super::{MAX_UNREAD, MailId};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::{Incarnation, Seq};

/// The protocol version from which a status may have these receipts.
pub(crate) const LATE_READS_VERSION: u8 = 8;
/// The most ranges in one status.
const MAX_RANGES: usize = 512;
/// The end of the range that follows the last unread message.
const END: MailId = MailId { incarnation: Incarnation(u64::MAX), seq: Seq(u64::MAX) };

/// Rising ranges of ids without an unread message. Each lies between two ids, which are not part of
/// it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct LateReads(Vec<(MailId, MailId)>);

impl LateReads {
    /// Whether `id` comes after the messages that a status lists of `unread`.
    pub(super) fn is_late(unread: &BTreeSet<MailId>, id: MailId) -> bool {
        unread.range(..=id).nth(MAX_UNREAD - 1).is_some()
    }

    /// Takes as many ids from `unreported` as one status can cover, and returns the range at each.
    pub(super) fn take(unreported: &mut BTreeSet<MailId>, unread: &BTreeSet<MailId>) -> Self {
        let mut ranges = Vec::new();
        while ranges.len() < MAX_RANGES
            && let Some(id) = unreported.pop_first()
        {
            let Some(&after) = unread.range(..=id).next_back() else { continue };
            let before = unread.range((Excluded(id), Unbounded)).next().copied().unwrap_or(END);

            let has_ids = after.next(after.incarnation) < before;
            if has_ids && ranges.last() != Some(&(after, before)) && Self::is_late(unread, id) {
                ranges.push((after, before));
            }
        }
        LateReads(ranges)
    }

    pub(crate) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = (MailId, MailId)> {
        self.0.iter().copied()
    }

    pub(super) fn contain(&self, id: MailId) -> bool {
        let position = self.0.partition_point(|(_, before)| *before <= id);
        self.0.get(position).is_some_and(|(after, _)| *after < id)
    }

    pub(super) fn write(&self, w: &mut Writer) {
        w.u16(self.0.len() as u16);
        for (after, before) in &self.0 {
            after.write(w);
            before.write(w);
        }
    }

    pub(super) fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let mut ranges = Vec::new();
        let mut end = MailId::default();
        for _ in 0..r.count(MAX_RANGES, 2 * MailId::LEN)? {
            let (after, before) = (MailId::read(r)?, MailId::read(r)?);
            if after < end || before <= after {
                return Err(Refused::Malformed);
            }
            end = before;
            ranges.push((after, before));
        }
        Ok(LateReads(ranges))
    }
}
