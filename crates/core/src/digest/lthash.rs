//! LtHash, a hash of a set that is updated when an element is added or removed. Each element is
//! expanded to 1,024 numbers of 16 bits, which are added up. To find two sets with the same sums is
//! a short-integer-solution problem with an estimated security of 200 bits (IACR 2019/227,
//! lthash16), if an element counts only once.
//!
//! An element is expanded to the key stream of ChaCha8 with the element as the key (docs/adr/0015).
//! Elements are hashes, so an attacker can only choose among random keys, and no known attack
//! distinguishes 8 rounds of ChaCha from random numbers (the best ones reach 7 rounds with far more
//! than 2^128 steps).
//!
//! An expansion takes 0.2-0.5 us with AVX-512 or AVX2 and about 1 us without them. Therefore
//! callers collect changes and apply them once a round.

use chacha20::ChaCha8;
use chacha20::cipher::{KeyIvInit as _, StreamCipher as _};

use super::{Id, Root};
use crate::hash::domain;

const LANES: usize = 1_024;
const BYTES: usize = 2 * LANES;
/// The nonce, which is unique to this purpose.
const EXPAND: [u8; 12] = *b"mesh lthash1";
const FINISH: [u8; 32] = domain("knhk-mesh lthash root v1");

/// The sums and the number of elements.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LtHash {
    lanes: [u16; LANES],
    count: u64,
}

impl Default for LtHash {
    fn default() -> Self {
        LtHash { lanes: [0; LANES], count: 0 }
    }
}

impl core::fmt::Debug for LtHash {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        write!(f, "LtHash({} elements, {})", self.count, self.root())
    }
}

impl LtHash {
    /// Adds `element`, which must not be in the set.
    pub(crate) fn add(&mut self, element: &Id) {
        self.count += 1;
        self.apply(&expand(element), u16::wrapping_add);
    }

    /// Removes `element`, which must be in the set; the hash cannot check this.
    ///
    /// # Panics
    /// Panics if the set is empty.
    pub(crate) fn remove(&mut self, element: &Id) {
        assert!(self.count > 0, "nothing can be removed from an empty set");
        self.count -= 1;
        self.apply(&expand(element), u16::wrapping_sub);
    }

    /// Replaces `old`, which must be in the set, by `new`, which must not.
    ///
    /// # Panics
    /// Panics if the set is empty.
    pub(crate) fn replace(&mut self, old: &Id, new: &Id) {
        assert!(self.count > 0, "nothing can be removed from an empty set");
        let old = expand(old);
        let new = expand(new);
        let changes = old.as_chunks::<2>().0.iter().zip(new.as_chunks::<2>().0);
        for (lane, (old, new)) in self.lanes.iter_mut().zip(changes) {
            let change = u16::from_le_bytes(*new).wrapping_sub(u16::from_le_bytes(*old));
            *lane = lane.wrapping_add(change);
        }
    }

    /// The root of the set: [`Root::EMPTY`] or a hash of the sums and the number of elements (1-2
    /// us).
    #[must_use]
    pub(crate) fn root(&self) -> Root {
        if self.count == 0 {
            return Root::EMPTY;
        }
        let mut state = [0; BYTES];
        for (bytes, lane) in state.as_chunks_mut::<2>().0.iter_mut().zip(&self.lanes) {
            *bytes = lane.to_le_bytes();
        }
        let mut hash = blake3::Hasher::new_keyed(&FINISH);
        hash.update(&state).update(&self.count.to_le_bytes());
        Root(hash.finalize().into())
    }

    fn apply(&mut self, stream: &[u8; BYTES], op: impl Fn(u16, u16) -> u16) {
        for (lane, bytes) in self.lanes.iter_mut().zip(stream.as_chunks::<2>().0) {
            *lane = op(*lane, u16::from_le_bytes(*bytes));
        }
    }
}

#[inline]
fn expand(element: &Id) -> [u8; BYTES] {
    let mut stream = [0; BYTES];
    ChaCha8::new(element.into(), &EXPAND.into()).apply_keystream(&mut stream);
    stream
}

#[cfg(test)]
impl<'a> FromIterator<&'a Id> for LtHash {
    fn from_iter<I: IntoIterator<Item = &'a Id>>(ids: I) -> Self {
        let mut hash = LtHash::default();
        ids.into_iter().for_each(|id| hash.add(id));
        hash
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn a_set_is_empty_again_after_all_elements_were_removed() {
        let mut hash = LtHash::default();
        assert_eq!(hash.root(), Root::EMPTY);
        hash.add(&[1; 32]);
        assert_ne!(hash.root(), Root::EMPTY);
        hash.remove(&[1; 32]);
        assert_eq!(hash, LtHash::default());
        assert_eq!(hash.root(), Root::EMPTY);
    }

    #[test]
    #[should_panic(expected = "empty set")]
    fn removing_from_an_empty_set_panics() {
        LtHash::default().remove(&[1; 32]);
    }

    #[test]
    fn the_root_matches_the_wire_format() {
        // A change of this text is a change of the wire format.
        let hash: LtHash = [[1; 32], [2; 32]].iter().collect();
        assert_eq!(hash.root().to_string(), "95d2113e");
    }

    proptest! {
        #[test]
        fn the_root_depends_on_the_elements_and_not_on_their_order(
            ids in proptest::collection::hash_set(any::<[u8; 32]>(), 1..20),
        ) {
            let forth: LtHash = ids.iter().collect();
            let mut sorted: Vec<_> = ids.iter().copied().collect();
            sorted.sort_unstable();
            let back: LtHash = sorted.iter().rev().collect();
            prop_assert_eq!(&forth, &back);
            prop_assert_eq!(forth.root(), back.root());
            let without: LtHash = sorted[1..].iter().collect();
            prop_assert_ne!(without.root(), forth.root());
            let mut shrunk = forth;
            shrunk.remove(&sorted[0]);
            prop_assert_eq!(shrunk.root(), without.root());
            if let [first, .., last] = &sorted[..] {
                shrunk.replace(last, first);
                prop_assert_eq!(shrunk, sorted[..sorted.len() - 1].iter().collect::<LtHash>());
            }
        }
    }
}
