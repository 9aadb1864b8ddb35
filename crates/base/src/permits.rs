//! Limits the requests that are open at once, per key, such as a peer and a kind of request.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::sync::Semaphore;

/// One semaphore per key. It is dropped once nobody holds or awaits a permit, so the map is bounded
/// by the open requests.
pub struct Permits<K>(BTreeMap<K, Arc<Semaphore>>);

impl<K> Default for Permits<K> {
    fn default() -> Self {
        Permits(BTreeMap::new())
    }
}

impl<K: Ord> Permits<K> {
    /// The semaphore of `key`. A new one has `limit` permits.
    pub fn of(&mut self, key: K, limit: usize) -> Arc<Semaphore> {
        if !self.0.contains_key(&key) {
            self.0.retain(|_, semaphore| Arc::strong_count(semaphore) > 1);
        }
        Arc::clone(self.0.entry(key).or_insert_with(|| Semaphore::new(limit).into()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_its_own_limit_and_is_kept_only_while_it_is_in_use() {
        let mut permits = Permits::default();
        let held = permits.of(0, 1).try_acquire_owned().unwrap();
        assert!((1..100).all(|key| permits.of(key, 1).try_acquire_owned().is_ok()));
        assert_eq!(permits.0.len(), 2);
        assert!(permits.of(0, 1).try_acquire_owned().is_err());
        drop(held);
        assert!(permits.of(0, 1).try_acquire_owned().is_ok());
    }
}
