//! The topic logs that a node saves at a clean shutdown for its next start (ADR 0073).
//!
//! ```text
//!   first   u8 0, u64 the incarnation that stops, and for each scope u64 incarnation and u64
//!           position at which its own messages end
//!   then    the frames of each log in order, and its newest header
//! ```

use std::sync::Arc;

use bytes::Bytes;

use super::publisher::end_of_log;
use super::{Node, Now};
use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::frame::{Job, Unverified, verify};
use crate::identity::{Incarnation, Seq};

type Ends = (Incarnation, [(Incarnation, Seq); 2]);

fn read_ends(bytes: &[u8]) -> Result<Ends, Refused> {
    let mut r = Reader::new(bytes);
    let (_, stopped) = (r.u8()?, Incarnation(r.u64()?));
    let mut end = || Ok::<_, Refused>((Incarnation(r.u64()?), Seq(r.u64()?)));
    Ok((stopped, [end()?, end()?]))
}

impl Node {
    /// Returns what [`Node::restore_topics`] needs. The node must publish nothing afterwards.
    #[must_use]
    pub fn saved_topics(&self) -> Vec<Bytes> {
        let mut w = Writer::default();
        w.u8(0).u64(self.writer_incarnation().0);
        for replica in &self.replicas {
            let mut chain = replica.publisher.chain.clone();
            // Count unsigned messages too: they were acknowledged, so subscribers must learn that
            // they are missing.
            chain.next.0 += replica.publisher.records.len() as u64;
            let (incarnation, seq) = end_of_log(&chain);
            w.u64(incarnation.0).u64(seq.0);
        }
        let logs = self.replicas.iter().flat_map(|replica| replica.topics.saved());
        [w.into_vec().into()].into_iter().chain(logs).collect()
    }

    /// Restores the topic messages that an earlier process saved; call it before the first input.
    /// Their signatures are not checked again. `last` is the incarnation of the previous process,
    /// if the disk knows it for certain. Only if that process saved them is the end of the node's
    /// own log known.
    pub fn restore_topics(
        &mut self,
        now: Now,
        last: Option<Incarnation>,
        saved: impl IntoIterator<Item = Bytes>,
    ) {
        let mut saved = saved.into_iter();
        let Some(Ok((stopped, ends))) = saved.next().map(|first| read_ends(&first)) else { return };
        if last == Some(stopped) {
            for (replica, end) in self.replicas.iter_mut().zip(ends) {
                replica.publisher.chain.floor = end;
            }
        }

        for message in saved.filter_map(|bytes| Unverified::read(&bytes).ok()) {
            let header = Arc::clone(message.header());
            let fields = &header.fields;
            let job = Job::new(message, self.settings.mesh).with_known_header(&header);
            if let Some(scope) = self.settings.topics_of(fields.scope)
                && !self.drops_messages_of(now, &fields.author)
                && self.policy().check_not_void(&fields.author, fields.incarnation).is_ok()
                && self.store(scope).refuses(&fields.author, fields.incarnation).is_none()
                && let Ok(verified) = verify(job)
            {
                let has_departed = self.has_departed(now, &fields.author);
                let topics = &mut self.replicas[scope as usize].topics;
                topics.restore(now.mono, &verified);
                topics.set_departed(&fields.author, has_departed);
            }
        }
        for replica in self.replicas.iter_mut().filter(|replica| !replica.topics.is_empty()) {
            replica.gossip.compare_at(now.mono);
        }
    }
}
