//! The message in which a node announces its recent frames, as a Bloom filter (ADR 0150).

use core::time::Duration;

use crate::codec::{Reader, Writer};
use crate::error::Refused;
use crate::identity::Scope;
use crate::messages::Call;
use crate::rng::mix;

/// The most frames in a filter. Each takes a byte, and the message has to fit into a datagram.
pub(super) const MAX_FRAMES: usize = 1_024;
/// A filter travels as an answer with this id, which no request has.
const CALL_ID: u64 = u64::MAX - 1;
/// With a byte for each frame, a filter then hides 2 % of the missing ones.
const HASHES: u32 = 5;
/// A shorter filter would hide many more.
const MIN_BYTES: usize = 4;

/// The frames that a node has got lately, by the tags of their references.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Filter {
    pub(crate) scope: Scope,
    /// Whether it replies to a filter, and so gets no filter in reply.
    pub(super) is_reply: bool,
    /// How far back the filter reaches.
    span_ms: u16,
    /// Each filter has another one, so that the next filter hides other frames.
    salt: u16,
    bits: Vec<u8>,
}

impl Filter {
    pub(super) fn new(scope: Scope, span: Duration, salt: u16, tags: &[u64]) -> Self {
        let span_ms = u16::try_from(span.as_millis()).unwrap_or(u16::MAX);
        let bits = vec![0; tags.len().clamp(MIN_BYTES, MAX_FRAMES)];
        let mut filter = Filter { scope, is_reply: false, span_ms, salt, bits };

        for &tag in tags {
            for bit in filter.positions(tag) {
                filter.bits[bit / 8] |= 1 << (bit % 8);
            }
        }
        filter
    }

    pub(super) fn span(&self) -> Duration {
        Duration::from_millis(self.span_ms.into())
    }

    pub(super) fn may_contain(&self, tag: u64) -> bool {
        self.positions(tag).all(|bit| self.bits[bit / 8] & (1 << (bit % 8)) != 0)
    }

    fn positions(&self, tag: u64) -> impl Iterator<Item = usize> + use<> {
        let bits = 8 * self.bits.len() as u64;
        let mut hash = tag ^ u64::from(self.salt);
        (0..HASHES).map(move |_| {
            hash = mix(hash);
            (hash % bits) as usize
        })
    }

    pub(crate) const fn is_in(call: &Call) -> bool {
        call.is_answer && call.id == CALL_ID
    }

    pub(crate) fn encode(&self) -> Call {
        let mut body = Writer::with_capacity(5 + self.bits.len());
        let flags = self.scope as u8 | u8::from(self.is_reply) << 1;
        body.u8(flags).u16(self.span_ms).u16(self.salt).bytes(&self.bits);
        Call { id: CALL_ID, is_answer: true, body: body.into_vec().into() }
    }

    pub(crate) fn decode(call: &Call) -> Result<Self, Refused> {
        let mut body = Reader::new(&call.body);
        let flags = body.u8()?;
        let span_ms = body.u16()?;
        let salt = body.u16()?;

        let bits = body.rest();
        if flags > 3 || !(MIN_BYTES..=MAX_FRAMES).contains(&bits.len()) {
            return Err(Refused::Malformed);
        }

        let scope = Scope::ALL[usize::from(flags & 1)];
        Ok(Filter { scope, is_reply: flags & 2 != 0, span_ms, salt, bits: bits.to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter_of(count: u64, salt: u16) -> Filter {
        let tags = Vec::from_iter((0..count).map(mix));
        Filter::new(Scope::Region, Duration::from_millis(700), salt, &tags)
    }

    #[test]
    fn a_filter_has_its_frames_and_hides_few_others_and_the_next_one_hides_different_ones() {
        for count in [0, 1, 40, MAX_FRAMES as u64] {
            let [first, second] = [1, 2].map(|salt| filter_of(count, salt));
            assert!((0..count).all(|frame| first.may_contain(mix(frame))));

            let mut hidden = Vec::from_iter((count..count + 10_000).map(mix));
            hidden.retain(|tag| first.may_contain(*tag));
            assert!(hidden.len() < 400, "{} of 10,000 beside {count}", hidden.len());
            hidden.retain(|tag| second.may_contain(*tag));
            assert!(hidden.len() < 20, "{} of 10,000 beside {count}", hidden.len());
        }
    }

    #[test]
    fn the_bytes_of_a_filter_are_fixed_and_others_are_refused() {
        let filter = Filter { is_reply: true, ..filter_of(2, 0x0102) };
        let call = filter.encode();
        assert!(Filter::is_in(&call));
        assert_eq!(call.body[..], [3, 188, 2, 2, 1, 178, 28, 8, 1]);
        assert_eq!(Filter::decode(&call), Ok(filter));

        let with_body = |body: Vec<u8>| Filter::decode(&Call { body: body.into(), ..call.clone() });
        assert!(with_body(vec![0; 5 + MAX_FRAMES]).is_ok());
        for body in [vec![], vec![0; 8], vec![0; 6 + MAX_FRAMES], vec![4; 9]] {
            assert!(with_body(body).is_err());
        }
    }
}
