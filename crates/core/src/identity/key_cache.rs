//! A cache of prepared public keys, because a node checks the frames of the same few authors again
//! and again. Decompressing a key is an eighth of a signature check, and a [`SplitKey`] saves a
//! further fifth.

use core::cell::RefCell;
use std::collections::BTreeMap;

use ed25519_dalek::{Signature, Verifier as _, VerifyingKey};

use super::NodeId;
use super::split_key::SplitKey;

/// So many keys take about 600 KiB in each thread. A full cache is emptied, so with many more
/// authors a check costs what it would without the cache.
const CAPACITY: usize = 1_024;
/// A key is split after so many checks. One that is evicted sooner would not repay that.
const SPLIT_AFTER: u8 = 4;

enum Cached {
    Plain { key: VerifyingKey, checks: u8 },
    Split(Box<SplitKey>),
}

thread_local! {
    /// Signatures are checked on any thread. The content never changes a result.
    static KEYS: RefCell<BTreeMap<NodeId, Cached>> = const { RefCell::new(BTreeMap::new()) };
}

/// The verdict of `VerifyingKey::verify` for [`NodeId::verifying_key`]; false if there is no key.
pub(super) fn verify(node: &NodeId, message: &[u8], signature: &Signature) -> bool {
    KEYS.with_borrow_mut(|keys| {
        if let Some(cached) = keys.get_mut(node) {
            return cached.verify(message, signature);
        }

        let Some(key) = node.verifying_key() else { return false };
        if keys.len() == CAPACITY {
            keys.clear();
        }
        keys.entry(*node).or_insert(Cached::Plain { key, checks: 0 }).verify(message, signature)
    })
}

impl Cached {
    fn verify(&mut self, message: &[u8], signature: &Signature) -> bool {
        match self {
            Cached::Split(key) => key.verifies(message, signature),
            Cached::Plain { key, checks } => {
                let is_valid = key.verify(message, signature).is_ok();
                *checks += 1;
                if *checks == SPLIT_AFTER {
                    *self = Cached::Split(Box::new(SplitKey::new(key)));
                }
                is_valid
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use ed25519_dalek::{Signer as _, SigningKey};

    use super::*;

    #[test]
    fn the_cache_is_bounded_and_changes_no_verdict() {
        for number in 0..CAPACITY + 10 {
            let key = SigningKey::from_bytes(blake3::hash(&number.to_le_bytes()).as_bytes());
            let node = NodeId(key.verifying_key().to_bytes());
            let signature = key.sign(b"signed");

            let rounds = if number % 100 == 0 { 2 * SPLIT_AFTER } else { 1 };
            for _ in 0..rounds {
                assert!(verify(&node, b"signed", &signature));
                assert!(!verify(&node, b"forged", &signature));
            }
            assert!(KEYS.with_borrow(BTreeMap::len) <= CAPACITY);
        }
        assert!(KEYS.with_borrow(BTreeMap::len) <= 10, "the cache has been full");
    }
}
