//! A cache of decompressed public keys. Decompressing one is an eighth of a signature check, and a
//! node checks the frames of the same few authors again and again.

use core::cell::RefCell;
use std::collections::BTreeMap;

use ed25519_dalek::VerifyingKey;

use super::NodeId;

/// So many keys take about 400 KiB in each thread. A full cache is emptied, so with many more
/// authors a check costs what it would without the cache.
const CAPACITY: usize = 1_024;

thread_local! {
    /// Signatures are checked on any thread. The content never changes a result.
    static KEYS: RefCell<BTreeMap<NodeId, VerifyingKey>> = const { RefCell::new(BTreeMap::new()) };
}

/// The same as [`NodeId::verifying_key`].
pub(super) fn get(node: &NodeId) -> Option<VerifyingKey> {
    KEYS.with_borrow_mut(|keys| {
        if let Some(key) = keys.get(node) {
            return Some(*key);
        }

        let key = node.verifying_key()?;
        if keys.len() == CAPACITY {
            keys.clear();
        }
        keys.insert(*node, key);
        Some(key)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_is_bounded_and_changes_no_key() {
        let mut valid = 0;
        for number in 0..3 * CAPACITY {
            let node = NodeId(*blake3::hash(&number.to_le_bytes()).as_bytes());
            assert_eq!([get(&node), get(&node)], [node.verifying_key(); 2]);
            assert!(KEYS.with_borrow(BTreeMap::len) <= CAPACITY);
            valid += usize::from(node.verifying_key().is_some());
        }
        assert!(valid > CAPACITY, "the cache has been full");
    }
}
