//! Reserved paths: claims that also exclude the folders above them, and the paths below them.

use super::Table;
use crate::protocol::{Action, ClaimState, Holder, Name, Outcome, StoredLease};

impl Table {
    /// Applies `action` to several paths. A grant has the greatest of their fences.
    pub(super) fn paths(&mut self, names: &[Name], holder: &Holder, action: Action) -> Outcome {
        let mut missing = 0;
        for name in names {
            if self.leases.get(name).is_none_or(|lease| lease.holder != *holder) {
                missing += 1;
            }
        }

        // The checks come first, so that either all paths are taken or renewed, or none.
        match action {
            Action::Take(_) => {
                if let Some(other) = names.iter().find_map(|name| self.overlap(name, holder)) {
                    return Outcome::Taken(Box::new(other.seen_at(self.clock)));
                }
                if missing > 0 && !self.has_quota(&holder.node, missing) {
                    return Outcome::Full;
                }
            }
            Action::Renew(_) if missing > 0 => return Outcome::Lost,
            _ => {}
        }

        let mut greatest_fence: Option<u64> = None;
        for name in names {
            if let Outcome::Granted { fence } = self.claim(name.clone(), holder.clone(), action) {
                greatest_fence = greatest_fence.max(Some(fence));
            }
        }
        match greatest_fence {
            Some(fence) => Outcome::Granted { fence },
            None => Outcome::Applied,
        }
    }

    /// A claim of another holder on this path, on a folder above it, or on a path below it.
    fn overlap(&self, path: &Name, holder: &Holder) -> Option<&StoredLease> {
        let inside = Name { region: path.region.clone(), text: format!("{}/", path.text) };

        // The last slash stands for the path itself.
        for (end, _) in inside.text.match_indices('/') {
            let above = Name { region: path.region.clone(), text: inside.text[..end].into() };
            if let Some(lease) = self.leases.get(&above)
                && blocks_path(lease, path, holder)
            {
                return Some(lease);
            }
        }

        let following = self.leases.range(inside.clone()..).map(|(_, lease)| lease);
        let mut below = following.take_while(|lease| lease.name.starts_with(&inside));
        below.find(|lease| blocks_path(lease, path, holder))
    }
}

/// Whether an overlapping `lease` keeps `holder` from `path`. A done one blocks only its own path.
fn blocks_path(lease: &StoredLease, path: &Name, holder: &Holder) -> bool {
    match lease.state {
        ClaimState::Held => lease.holder != *holder,
        _ => lease.name == *path,
    }
}
