//! Limits the names that are values of a label. Clients and peers choose them, so those beyond the
//! limit share the value `other`, and one that has ended gives way.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_core::time::Time;

/// The least time for which a name keeps its label after its last use, so that its last zero is
/// exported. This also bounds the rate at which new series appear.
const GRACE: Duration = Duration::from_secs(300);
pub(super) const OTHER: &str = "other";

/// Up to `LIMIT` names that have a label of their own.
#[derive(Default)]
pub(super) struct Names<const LIMIT: usize>(BTreeMap<String, LastUse>);

struct LastUse {
    present: Time,
    active: Time,
}

impl<const LIMIT: usize> Names<LIMIT> {
    /// Takes all names that exist `now`, each with whether it is active. An inactive one keeps its
    /// label until an active one needs it.
    pub(super) fn update<'a>(&mut self, now: Time, names: impl Iterator<Item = (&'a str, bool)>) {
        let mut new = Vec::new();
        for (name, is_active) in names {
            match self.0.get_mut(name) {
                Some(last) if is_active => *last = LastUse { present: now, active: now },
                Some(last) => last.present = now,
                None => new.push((name, is_active)),
            }
        }
        self.0.retain(|_, last| now.since(last.present) < GRACE);

        new.sort_by_key(|(_, is_active)| !is_active);
        for (name, is_active) in new {
            if name.is_empty() || self.0.contains_key(name) {
                continue;
            }
            if self.0.len() >= LIMIT && !(is_active && self.free_one(now)) {
                break;
            }
            self.0.insert(name.into(), LastUse { present: now, active: now });
        }
    }

    /// Frees the label that has been inactive the longest. Returns false if none may go.
    fn free_one(&mut self, now: Time) -> bool {
        let oldest = self.0.iter().min_by_key(|(_, last)| last.active);
        let Some((name, last)) = oldest else { return false };
        if now.since(last.active) < GRACE {
            return false;
        }

        self.0.remove(&name.clone());
        true
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub(super) fn label<'a>(&self, name: &'a str) -> &'a str {
        if self.contains(name) { name } else { OTHER }
    }
}
