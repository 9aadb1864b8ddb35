//! The writes of a run with absences, and which of them each node knows.

use std::collections::BTreeMap;

use knhk_mesh::{Mesh, Receipt};

use super::model::{Action, Key, Known, MAX_INCREMENTS, Model, TTL, Type, Write};
use crate::cluster::check_equal_roots;
use crate::node::Node;
use crate::random::{below, chance, next_number, one_of};
use crate::rules::{NODES_CONVERGE, WORK_GOES_ON, text};
use crate::timeline::note;

/// Of a value that the collector replaces by a deletion, and whose author drops it on expiry.
const LONG_VALUE: usize = 400;

pub(super) struct History {
    model: Model,
    /// By the number of the node.
    known: BTreeMap<usize, Known>,
    /// The keys that are in use. Older ones are only checked.
    keys: Vec<Key>,
}

impl History {
    pub(super) fn new() -> History {
        let types = [Type::Single, Type::Multi, Type::Counter, Type::Set, Type::Max, Type::Min];
        let keys = types.into_iter().map(|of| Key { of, number: 0 }).collect();
        History { model: Model::default(), known: BTreeMap::new(), keys }
    }

    /// One of the keys in use. A fresh one sometimes replaces it.
    pub(super) fn any_key(&mut self) -> Key {
        let key = self.keys[below(self.keys.len())];
        if chance(0.2) || self.model.count_writes(key) > MAX_INCREMENTS / 2 {
            return self.fresh_key(key.of);
        }
        key
    }

    /// A key that nobody has written. It replaces the one of its type.
    pub(super) fn fresh_key(&mut self, of: Type) -> Key {
        let fresh = Key { of, number: next_number() as usize };
        self.keys.retain(|key| key.of != of);
        self.keys.push(fresh);
        fresh
    }

    /// Gives `key` a value, or a further one.
    pub(super) async fn write(&mut self, node: &'static Node, key: Key) {
        let number = self.model.writes.len() + 1;
        let action = match key.of {
            Type::Single if chance(0.2) => Action::Expiring(number),
            Type::Counter => Action::Write(self.model.count_writes(key)),
            Type::Set => Action::Write(one_of(&[0, 0, 0, 1])),
            _ => Action::Write(number),
        };
        self.act(node, key, action).await;
    }

    pub(super) async fn delete(&mut self, node: &'static Node, key: Key) {
        let may_remove = key.of == Type::Set;
        let action = if may_remove && chance(0.6) { Action::Remove(0) } else { Action::Delete };
        self.act(node, key, action).await;
    }

    async fn act(&mut self, node: &'static Node, key: Key, action: Action) {
        note!("{node} does {action:?} on {}", key.name());
        let width = if chance(0.3) { LONG_VALUE } else { 0 };
        let receipt = match node.call(|mesh| perform(mesh, key, action, width)).await {
            Ok(Some(receipt)) => receipt,
            Ok(None) => return,
            Err(why) => WORK_GOES_ON.broken(why),
        };

        let known = self.known.entry(node.number).or_default();
        let seen = known.clone();
        known.insert(self.model.writes.len());

        let author = node.key_of.unwrap_or(node.number);
        let stamp = receipt.hlc;
        self.model.writes.push(Write { key, action, node: node.number, author, stamp, seen });
    }

    /// Waits until the connected `nodes` have equal roots, and compares each with the model.
    pub(super) async fn check(&mut self, nodes: &[&'static Node]) {
        NODES_CONVERGE.eventually(|| check_equal_roots(nodes.to_vec())).await;

        let mut all = Known::new();
        for node in nodes {
            all.extend(self.known.get(&node.number).into_iter().flatten());
        }

        for node in nodes {
            self.known.insert(node.number, all.clone());
            let listed = node.call(|mesh| async move { mesh.list("key/").await }).await;

            let mut shown = BTreeMap::new();
            for change in listed.unwrap_or_else(|why| WORK_GOES_ON.broken(why)) {
                shown.extend(change.value.map(|value| (change.key.to_string(), value)));
            }
            if let Err((rule, detail)) = self.model.check(&all, &shown) {
                rule.broken(format!("at {node}: {detail}"));
            }
        }
    }
}

/// A single value is padded with spaces to `width`. A deletion of nothing has no record.
async fn perform(
    mesh: Mesh,
    key: Key,
    action: Action,
    width: usize,
) -> Result<Option<Receipt>, String> {
    let name = key.name();
    let written = match (action, key.of) {
        (Action::Delete, _) => mesh.delete(name).await,
        (Action::Remove(member), _) => mesh.remove(name, member.to_string()).await,
        (Action::Expiring(value), _) => {
            mesh.set_with_ttl(name, format!("{value:width$}"), TTL).await
        }
        (Action::Write(value), Type::Single) => mesh.set(name, format!("{value:width$}")).await,
        (Action::Write(value), Type::Multi) => mesh.put(name, value.to_string()).await,
        (Action::Write(bit), Type::Counter) => mesh.incr(name, 1 << bit).await,
        (Action::Write(member), Type::Set) => mesh.add(name, member.to_string()).await,
        (Action::Write(value), Type::Max) => mesh.offer_max(name, value as i64).await,
        (Action::Write(value), Type::Min) => mesh.offer_min(name, -(value as i64)).await,
    };

    let receipt = written.map_err(text)?;
    Ok(receipt.seq.is_some().then_some(receipt))
}
