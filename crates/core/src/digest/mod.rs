//! Digests of a set of records, which answer two questions: are two sets equal, and where do they
//! differ?
//!
//! The lattice hash (`LtHash`) answers the first one. Nobody can find two different sets
//! with the same [`Root`]. A radix-16 tree of sums (`Tree`) answers the second one. An
//! attacker can find different sets with equal sums, but then the roots still differ, and
//! reconciliation compares random parts item by item.
//!
//! ```text
//!            +--> page_elements --> LtHash -- root() --> Root   equal?
//!  (pos, id) |
//!            +--> Tree ----- children() ---> Summary[16] where? descend until items()
//! ```
//!
//! Sources: Lewi, Kim, Maykov, Weis, "Securing Update Propagation with Homomorphic Hashing" (IACR
//! 2019/227) for the lattice hash; Meyer, "Range-Based Set Reconciliation" (arXiv 2212.13567) for
//! the tree.

use core::fmt;

use data_encoding::HEXLOWER;
use sha2::{Digest as _, Sha256};

use crate::{hash, rng};

pub(crate) mod lthash;
mod nodes;
pub(crate) mod prefix;
pub(crate) mod tree;

pub use prefix::{Prefix, Summary};
pub(crate) use tree::Tree;

/// The id of a record: a hash of everything that its author signed.
pub type Id = [u8; 32];

/// The first 128 bits of an id, which the tree adds up.
#[must_use]
pub(crate) const fn tag(id: &Id) -> u128 {
    let (head, _) = id.split_at(16);
    let mut bytes = [0; 16];
    bytes.copy_from_slice(head);
    u128::from_le_bytes(bytes)
}

/// The position of a record in the tree. It follows from the author and the slot, so a newer record
/// replaces the older one. The 16 slots of a page have neighbouring positions, and pages are spread
/// evenly.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Position(pub u64);

/// The number of slots of a page.
pub(crate) const SLOTS_OF_PAGE: u16 = 16;

impl Position {
    /// The position of a slot of the author with this [`author_salt`]: 60 bits for the page and 4
    /// bits for the slot. Slots of one author never share a position; slots of different authors
    /// may.
    #[must_use]
    pub const fn of(author_salt: u64, slot: u16) -> Self {
        Self::on_page(author_salt, (slot / SLOTS_OF_PAGE, (slot % SLOTS_OF_PAGE) as usize))
    }

    /// Like [`Position::of`], for a page number and an offset within the page.
    pub(crate) const fn on_page(author_salt: u64, (page, at): (u16, usize)) -> Self {
        // Each step is a bijection of 60 bits, so that different pages of an author stay different.
        const BITS: u64 = (1 << 60) - 1;
        let mut x = (rng::mix(author_salt) ^ page as u64) & BITS;
        x = (x ^ (x >> 29)).wrapping_mul(0xbf58_476d_1ce4_e5b9) & BITS;
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb) & BITS;
        x ^= x >> 31;
        Position((x << 4) | at as u64)
    }

    /// The 4 bits at `depth`, where 0 is the highest.
    ///
    /// # Panics
    /// Panics if `depth` is 16 or more.
    #[must_use]
    pub(crate) const fn nibble(self, depth: u8) -> u8 {
        assert!(depth < Prefix::MAX_DEPTH, "a position has 16 nibbles");
        ((self.0 >> (60 - 4 * depth)) & 0xf) as u8
    }
}

impl fmt::Debug for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "@{:016x}", self.0)
    }
}

/// The salt of an author for [`Position::of`]. It is calculated once and kept with the author.
#[must_use]
pub fn author_salt(author: &[u8; 32]) -> u64 {
    let mut hash = Sha256::new();
    hash.update(b"knhk-mesh position v1\0");
    hash.update(author);
    let hash: [u8; 32] = hash.finalize().into();
    first_eight(&hash)
}

const fn first_eight(bytes: &[u8; 32]) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = *bytes;
    u64::from_le_bytes([a, b, c, d, e, f, g, h])
}

const PAGE: [u8; 32] = hash::domain("knhk-mesh page v1");

/// The ids of the 16 slots of a page; zero for an empty slot.
pub(crate) type PageIds = [Id; SLOTS_OF_PAGE as usize];

/// Calls `visit` with the element of each page for the lattice hash: the id of a single record,
/// otherwise a hash over the ids of all slots. Empty pages have no element. Nobody can find two
/// pages with the same element, because ids cover their slot and have other keys than pages.
pub(crate) fn page_elements(pages: &[PageIds], mut visit: impl FnMut(usize, &Id)) {
    let live = |page: &PageIds| page.iter().filter(|id| **id != [0; 32]).count();
    let mut hashes = Vec::new();
    if pages.iter().any(|page| live(page) > 1) {
        let (bytes, _) = pages.as_flattened().as_flattened().as_chunks();
        hash::equally_long::<{ size_of::<PageIds>() }>(&PAGE, bytes, &mut hashes);
    }
    for (n, page) in pages.iter().enumerate() {
        match (live(page), page.iter().find(|id| **id != [0; 32])) {
            (0, _) => {}
            (1, Some(alone)) => visit(n, alone),
            _ => visit(n, &hashes[n]),
        }
    }
}

/// The hash of a set. Equal roots mean equal sets, even if an attacker chooses the records. As text
/// it has eight hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Root(pub [u8; 32]);

impl Root {
    /// The root of the empty set.
    pub const EMPTY: Root = Root([0; 32]);

    /// The first eight bytes.
    #[must_use]
    pub const fn tag(&self) -> u64 {
        first_eight(&self.0)
    }
}

impl fmt::Display for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0[..4]))
    }
}

impl fmt::Debug for Root {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Root({self})")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn positions_of_one_author_are_distinct_and_evenly_spread() {
        let salt = author_salt(&[9; 32]);
        let mut all: Vec<_> = (0..=u16::MAX).map(|slot| Position::of(salt, slot)).collect();
        let mut by_nibble = [0u32; 16];
        all.iter().for_each(|p| by_nibble[usize::from(p.nibble(0))] += 1);
        // 256 pages of 16 slots are expected; six standard deviations are 93 pages.
        assert!(by_nibble.iter().all(|n| (163 * 16..349 * 16).contains(n)), "{by_nibble:?}");
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), 65_536);
    }

    #[test]
    fn positions_match_the_wire_format() {
        // A change of these values is a change of the wire format.
        assert_eq!(author_salt(&[0; 32]), 0xbb3d_8420_db71_fdb5);
        assert_eq!(Position::of(author_salt(&[0; 32]), 7), Position(0x98c5_5b78_6f55_3ac7));
    }

    #[test]
    fn slots_of_a_page_are_neighbours_and_pages_are_not() {
        let at = |slot| Position::of(author_salt(&[3; 32]), slot);
        assert!((32..48).all(|slot| at(slot).0 == at(32).0 + u64::from(slot - 32)));
        assert_ne!(at(32).0 >> 4, at(48).0 >> 4);
    }

    #[test]
    fn the_element_of_a_page_depends_on_each_slot() {
        let element = |ids: &[(usize, u8)]| {
            let mut page = [[0; 32]; 16];
            ids.iter().for_each(|&(lane, id)| page[lane] = [id; 32]);
            let mut elements = Vec::new();
            page_elements(&[[[9; 32]; 16], page, [[0; 32]; 16]], |n, m| elements.push((n, *m)));
            assert_eq!(elements[0].0, 0);
            elements.get(1).copied()
        };
        assert_eq!(element(&[]), None, "an empty page has no element");
        assert_eq!(element(&[(3, 7)]), Some((1, [7; 32])));
        let two = element(&[(3, 7), (4, 8)]);
        assert!(two.is_some());
        assert_ne!(two, element(&[(3, 8), (4, 7)]));
        assert_ne!(two, element(&[(3, 7), (5, 8)]));
    }

    #[test]
    fn a_nibble_is_a_hexadecimal_digit() {
        let p = Position(0x0123_4567_89ab_cdef);
        assert!((0..16).all(|depth| p.nibble(depth) == depth));
        assert_eq!(format!("{p:?}"), "@0123456789abcdef");
    }

    #[test]
    fn tags_are_the_first_bytes_in_little_endian() {
        let mut bytes = [0; 32];
        (bytes[0], bytes[7], bytes[15], bytes[16]) = (1, 2, 3, 4);
        assert_eq!(tag(&bytes), 1 | (2 << 56) | (3 << 120));
        assert_eq!(Root(bytes).tag(), 1 | (2 << 56));
        assert_eq!(Root(bytes).to_string(), "01000000");
    }
}
