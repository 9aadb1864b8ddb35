//! How the table of the mesh forgets a region whose own group has its claims and tasks (ADR 0137).

use super::Table;
use crate::protocol::Name;

impl Table {
    /// Whether the table has the name of any claim of `region`, also of one that has ended.
    pub fn has_claims_of(&self, region: &str) -> bool {
        let all = Name { region: region.into(), text: String::new() };
        let leased = self.leases.range(&all..).next().map(|(name, _)| name);
        let reopened = self.claim_events.reopened.range(&all..).next().map(|(name, _)| name);
        let mut names = leased.into_iter().chain(reopened).chain(self.changed_names());
        names.any(|name| name.region == region) || self.has_positions_of(|other| other == region)
    }

    /// Whether [`Table::has_claims_of`] holds for any region. Their names sort last.
    pub fn has_regional_claims(&self) -> bool {
        let leased = self.leases.keys().next_back();
        let reopened = self.claim_events.reopened.keys().next_back();
        let mut names = leased.into_iter().chain(reopened).chain(self.changed_names());
        names.any(|name| !name.region.is_empty()) || self.has_positions_of(|_| true)
    }

    fn has_positions_of(&self, is_wanted: impl Fn(&str) -> bool) -> bool {
        self.tasks.positions().is_some_and(|positions| positions.claims.has_region(is_wanted))
    }

    /// The names in the changes for watchers, without those that were erased.
    fn changed_names(&self) -> impl Iterator<Item = &Name> {
        self.changes.iter().map(|change| &change.name).filter(|name| !name.text.is_empty())
    }

    pub(super) fn forget_region(&mut self, region: &str) {
        self.tasks.forget_region(region);
        // An older table keeps the claims, and its log has to replay alike.
        if self.version() < 5 {
            return;
        }

        for lease in self.leases_of(region) {
            self.remove(&lease.name);
        }
        if let Some(positions) = self.tasks.positions_mut() {
            positions.claims.forget_region(region);
        }
        self.claim_events.done.retain(|name, _| name.region != region);
        self.claim_events.reopened.retain(|name, _| name.region != region);

        // Removing a change would shift the positions of the watchers of other scopes.
        for change in &mut self.changes {
            if change.name.region == region {
                change.name.text.clear();
                change.holder.agent.clear();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::protocol::tasks::{TaskOp, TaskRequest};
    use crate::protocol::{Action, Command, Holder};

    fn name(region: &str, text: &str) -> Name {
        Name { region: region.into(), text: text.into() }
    }

    #[test]
    fn from_version_5_no_name_of_a_moved_region_stays_and_other_watchers_miss_nothing() {
        let mut table = Table { is_open: true, ..Table::default() };
        table.execute(Command::Begin { random: 1 << 40 });
        let holder = Holder { node: [1; 32], agent: String::new(), nonce: 0 };
        let take = Action::Take(Duration::from_secs(10));
        for (text, action) in [
            ("secret-held", take),
            ("secret-released", Action::Release),
            ("secret-done", Action::Done),
            ("secret-reopened", Action::Done),
        ] {
            table.claim(name("eu", text), holder.clone(), take);
            table.claim(name("eu", text), holder.clone(), action);
        }
        let reopened = name("eu", "secret-reopened");
        table.request(TaskRequest { name: reopened, holder: holder.clone(), op: TaskOp::Reopen });
        let position = table.changed();
        table.claim(name("", "shared"), holder, take);
        let watched = table.changes(&name("", ""), position);

        table.execute(Command::Moved { region: "eu".into() });
        assert_eq!(table.leases_of("eu").len(), 2);
        assert!(table.has_claims_of("eu") && table.has_regional_claims());

        table.execute(Command::Settings(Vec::new()));
        table.execute(Command::Moved { region: "eu".into() });
        assert!(!table.has_claims_of("eu") && !table.has_regional_claims());
        let snapshot = table.freeze().encode();
        let snapshot = String::from_utf8_lossy(&snapshot);
        assert!(snapshot.contains("shared") && !snapshot.contains("secret"));
        assert_eq!(table.changes(&name("", ""), position), watched);
    }
}
