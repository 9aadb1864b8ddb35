//! Per-agent progress marks, which avoid head-of-line blocking: messages for other agents can pass
//! those for an agent whose inbox is full (ADR 0074).
//!
//! The receiver has stored all messages of a sender up to one id, except for the agents that are
//! behind, which have earlier marks. A batch lists the agents that it skips, and is complete for
//! all others. So a batch is idempotent, whenever and however often it arrives.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Holes, LateReads, Mail, MailId, OnDisk, Status, deleted};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::NodeId;
use crate::time::WallMs;

/// The maximum number of agents that are behind. Their tags fit into a batch beside the longest
/// message.
pub(super) const MAX_BEHIND: usize = 128;
/// The first byte of the key and of the content on disk.
const BEHIND: u8 = 67;

/// A short hash of an agent's name. A collision is harmless: the two agents wait for each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct AgentTag([u8; 8]);

impl AgentTag {
    pub(super) fn of(agent: &str) -> Self {
        let hash = blake3::hash(agent.as_bytes());
        AgentTag(core::array::from_fn(|at| hash.as_bytes()[at]))
    }
}

/// Encodes the list of skipped agents as a pseudo-message, which goes first in a batch. It has id
/// zero, which no real message has.
pub(super) fn note(left_out: &BTreeSet<AgentTag>) -> Mail {
    let payload = Bytes::from_iter(left_out.iter().flat_map(|tag| tag.0));
    let (from_agent, to_agent) = Default::default();
    Mail {
        id: MailId::default(),
        from_agent,
        to_agent,
        time: WallMs(0),
        payload,
        written: Default::default(),
    }
}

/// The agents that a batch leaves out.
pub(super) fn left_out(batch: &[Mail]) -> BTreeSet<AgentTag> {
    let note = batch.first().filter(|first| first.id == MailId::default());
    let tags = note.map_or(&[][..], |note| note.payload.as_chunks().0);
    tags.iter().take(MAX_BEHIND + 1).copied().map(AgentTag).collect()
}

/// Which messages of one sender are stored.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Marks {
    pub(super) last: MailId,
    pub(super) behind: BTreeMap<AgentTag, MailId>,
}

impl Marks {
    /// The id up to which the messages for an agent are stored.
    pub(super) fn of(&self, agent: AgentTag) -> MailId {
        self.behind.get(&agent).copied().unwrap_or(self.last)
    }

    /// The id up to which all messages are stored.
    pub(super) fn of_all(&self) -> MailId {
        self.behind.values().copied().fold(self.last, MailId::min)
    }

    /// Records that a batch ending with `end` is stored, except for the agents in `lagging`, whose
    /// messages are stored only up to the given ids.
    pub(super) fn advance(&mut self, end: MailId, lagging: &BTreeMap<AgentTag, MailId>) {
        self.behind.values_mut().for_each(|mark| *mark = end.max(*mark));
        self.behind.extend(lagging);
        self.last = self.last.max(end);
        self.behind.retain(|_, mark| *mark < self.last);
    }

    pub(super) fn write(&self, w: &mut Writer) {
        self.last.write(w);
        w.u16(self.behind.len() as u16);
        self.behind.iter().for_each(|(tag, mark)| mark.write(w.bytes(&tag.0)));
    }

    fn read(r: &mut Reader<'_>) -> Result<Self, Refused> {
        let last = MailId::read(r)?;
        let count = r.count(MAX_BEHIND, 8 + MailId::LEN)?;
        let behind = (0..count).map(|_| Ok((AgentTag(r.array()?), MailId::read(r)?)));
        Ok(Marks { last, behind: behind.collect::<Result<_, Refused>>()? })
    }

    pub(crate) fn is_entry(bytes: &[u8]) -> bool {
        bytes.first() == Some(&BEHIND)
    }

    /// The disk entry for the agents that are behind. [`Marks::of_all`] is stored separately.
    pub(super) fn on_disk(&self, sender: &NodeId) -> OnDisk {
        let key = Bytes::from([&[BEHIND][..], &sender.0].concat());
        if self.behind.is_empty() {
            return deleted(key);
        }
        let mut w = Writer::default();
        self.write(w.bytes(&key));
        (key, w.into_vec().into())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<(NodeId, Self), Refused> {
        let mut r = Reader::new(bytes);
        let (_, sender, marks) = (r.u8()?, NodeId(r.array()?), Marks::read(&mut r)?);
        r.end().map(|()| (sender, marks))
    }
}

/// The acknowledgement while an agent is behind or full, or there are holes or late reads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Progress {
    /// Its `is_full` is set only if the inbox is full for all agents.
    pub(super) status: Status,
    pub(super) marks: Marks,
    /// The agents whose next message does not fit.
    pub(super) full: BTreeSet<AgentTag>,
    /// Until the sender is known to have seen them.
    pub(super) holes: Holes,
    pub(crate) late_reads: LateReads,
}

impl Progress {
    pub(crate) fn of(status: &Status) -> Self {
        let marks = Marks { last: status.last, behind: BTreeMap::new() };
        Progress { status: status.clone(), marks, ..Progress::default() }
    }

    /// Whether the receiver takes `mail` to be stored.
    pub(super) fn acknowledges(&self, mail: &Mail) -> bool {
        // Only an agent that is behind needs the hash of its name.
        if self.marks.behind.is_empty() {
            return mail.id <= self.marks.last;
        }
        mail.id <= self.marks.of(AgentTag::of(&mail.to_agent))
    }

    /// Whether the message `id` was read, provided that it is acknowledged.
    pub(super) fn has_read(&self, id: MailId) -> bool {
        self.status.has_read(id) || self.late_reads.contain(id)
    }

    /// Whether a plain [`Status`] carries the same information.
    pub(crate) fn is_plain(&self) -> bool {
        self.marks.behind.is_empty()
            && self.full.is_empty()
            && self.holes.is_empty()
            && self.late_reads.is_empty()
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut w = Writer::default();
        self.status.write(&mut w);
        self.marks.write(&mut w);
        w.u16(self.full.len() as u16).bytes(&note(&self.full).payload);
        if !self.holes.is_empty() || !self.late_reads.is_empty() {
            self.holes.write(&mut w);
        }
        if !self.late_reads.is_empty() {
            self.late_reads.write(&mut w);
        }
        w.into_vec().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut r = Reader::new(bytes);
        let (status, marks) = (Status::read(&mut r)?, Marks::read(&mut r)?);
        let count = r.count(MAX_BEHIND, 8)?;
        let full = (0..count).map(|_| r.array().map(AgentTag)).collect::<Result<_, _>>()?;
        let holes = if r.remaining() > 0 { Holes::read(&mut r)? } else { Holes::default() };
        let late_reads =
            if r.remaining() > 0 { LateReads::read(&mut r)? } else { LateReads::default() };
        r.end().map(|()| Progress { status, marks, full, holes, late_reads })
    }
}
