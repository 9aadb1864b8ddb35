//! The topic logs that a node saves at a clean shutdown for its next start (ADR 0073).
//!
//! ```text
//!   first   u8 0, u64 the incarnation that stops, and for each scope u64 incarnation and u64
//!           position at which its own messages end
//!   then    the frames of each log in order, and its newest header
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::{Authors, PubSub};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::frame::{Job, Unverified, verify};
use crate::identity::{Incarnation, Seq};
use crate::time::Time;

/// The first of the saved entries.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct SavedEnds {
    /// The incarnation that has saved them.
    pub(crate) stopped: Incarnation,
    /// Where the node's own messages end in each scope.
    pub(crate) ends: [(Incarnation, Seq); 2],
}

impl SavedEnds {
    pub(crate) fn encode(&self) -> Bytes {
        let mut writer = Writer::default();
        writer.u8(0).u64(self.stopped.0);
        for (incarnation, seq) in self.ends {
            writer.u64(incarnation.0).u64(seq.0);
        }
        writer.into_vec().into()
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Refused> {
        let mut reader = Reader::new(bytes);
        reader.u8()?;
        let stopped = Incarnation(reader.u64()?);
        let mesh = (Incarnation(reader.u64()?), Seq(reader.u64()?));
        let region = (Incarnation(reader.u64()?), Seq(reader.u64()?));
        Ok(SavedEnds { stopped, ends: [mesh, region] })
    }
}

impl PubSub {
    /// Adds a saved frame or header to its log, unless its author has lost the right since.
    pub(crate) fn restore(&mut self, authors: &Authors<'_>, now: Time, message: Unverified) {
        let header = Arc::clone(message.header());
        let (author, incarnation) = (&header.fields.author, header.fields.incarnation);
        let policy = &authors.roster.policy;
        if authors.is_dropped(author)
            || policy.check_not_void(author, incarnation).is_err()
            || authors.store.refuses(author, incarnation).is_some()
        {
            return;
        }

        // The signature was checked before the message was saved.
        let job = Job::new(message, policy.settings.mesh).with_known_header(&header);
        if let Ok(verified) = verify(job) {
            self.logs.restore(now, &verified);
            self.logs.set_departed(author, authors.has_departed(author));
        }
    }
}
