//! Verifies the ids of groups and the chains of delegates. Each scan of the records meets the same
//! ones again, so the results are cached.

use std::collections::BTreeMap;
use std::sync::Arc;

use knhk_mesh_core::config::Settings;
use parking_lot::Mutex;

use crate::protocol::GroupId;
use crate::protocol::delegation::{Chain, Proof};

/// The capacity of each cache.
const MAX_CACHED: usize = 256;

pub(super) struct Signatures {
    node: Arc<Settings>,
    groups: Mutex<BTreeMap<GroupId, bool>>,
    chains: Mutex<BTreeMap<Chain, bool>>,
}

fn cached<K: Ord + Clone>(
    cache: &Mutex<BTreeMap<K, bool>>,
    key: &K,
    verify: impl FnOnce() -> bool,
) -> bool {
    let mut cache = cache.lock();
    if let Some(is_valid) = cache.get(key) {
        return *is_valid;
    }

    if cache.len() >= MAX_CACHED {
        cache.clear();
    }
    let is_valid = verify();
    cache.insert(key.clone(), is_valid);
    is_valid
}

impl Signatures {
    pub(super) fn new(node: Arc<Settings>) -> Self {
        Signatures { node, groups: Mutex::default(), chains: Mutex::default() }
    }

    /// Whether `group` claims the signature of a delegate. Without an operator, none is needed.
    pub(super) fn is_delegated(&self, group: &GroupId) -> bool {
        self.node.genesis.admission_key.is_some() && group.delegate_proof().is_some()
    }

    /// Whether the operator, an admin or a delegate has signed `group`, or nobody has to.
    pub(super) fn is_valid(&self, group: &GroupId) -> bool {
        let Some(operator) = &self.node.genesis.admission_key else { return true };
        let mesh = &self.node.mesh;
        cached(&self.groups, group, || match group.delegate_proof() {
            Some(_) => Proof::is_valid_in(group, mesh, operator),
            None => group.is_signed(mesh, operator),
        })
    }

    /// Whether `chain` makes its holder a delegate for `region`.
    pub(super) fn is_valid_for(&self, chain: &Chain, region: &str) -> bool {
        let Some(operator) = &self.node.genesis.admission_key else { return false };
        chain.covers(region)
            && cached(&self.chains, chain, || chain.is_valid(&self.node.mesh, operator))
    }
}
