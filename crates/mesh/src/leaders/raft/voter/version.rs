//! How a table follows the protocol version of its mesh (ADR 0054). There is one rule: each batch
//! of a leader first raises an open table to the highest version that the mesh has reached, and
//! that all voters and learners read.

use std::time::Duration;

use knhk_mesh_table::Table;
use openraft::Vote;
use tokio::time::Instant;

use super::Voter;
use crate::leaders::members::reads_version;
use crate::protocol::attachments::ContentChunk;
use crate::protocol::{Command, VoterId};

/// For how long it is cached that the table cannot rise. During an upgrade, every request and every
/// batch would otherwise scan the members.
const RECHECK: Duration = Duration::from_millis(500);

impl Voter {
    /// Whether the log may get commands of `version`. An older voter would not take them.
    pub(crate) async fn may_use_version(&self, version: u8) -> bool {
        self.table_version() >= version || self.usable_version(version).await >= version
    }

    /// The highest version whose commands the log may get. An answer below `needed` is never a
    /// cached one, so a request succeeds as soon as its mesh has moved.
    pub(crate) async fn usable_version(&self, needed: u8) -> u8 {
        let current = self.table_version();
        let is_blocked = self.upgrade_blocked_at.lock().is_some_and(|at| at.elapsed() < RECHECK);
        if current == Table::NEWEST_VERSION || (is_blocked && current >= needed) {
            return current;
        }

        let members = self.members();
        let read_by_all = self.context.handle.read_versions(move |view| {
            let highest = view.node.mesh_version().min(Table::NEWEST_VERSION);
            (current + 1..=highest).rfind(|version| {
                members.nodes().all(|(_, node)| reads_version(view.node, *node, *version))
            })
        });
        let higher = read_by_all.await.flatten();

        *self.upgrade_blocked_at.lock() = higher.is_none().then(Instant::now);
        higher.unwrap_or(current)
    }

    /// The version to which the next batch raises the table, if it can rise.
    pub(crate) async fn pending_upgrade(&self) -> Option<u8> {
        // `Begin` fits the budget to the tasks, so it must not overtake the initial import.
        if !self.log.state().table.is_open {
            return None;
        }

        let current = self.table_version();
        let usable = self.usable_version(current).await;
        (usable > current).then_some(usable)
    }

    /// The commands with which the next batch of the term `vote` has to begin.
    pub(super) async fn version_commands(&self, vote: Vote<VoterId>) -> Vec<Command> {
        let upgrade = self.pending_upgrade().await;
        let current = self.table_version();
        let target = upgrade.unwrap_or(current).max(current);

        const { assert!(Table::NEWEST_VERSION == 7, "a new version needs its command here") };
        let mut commands = Vec::new();
        if target == 2 && current < 2 {
            commands.push(Command::Upgrade);
        }
        if target == 3 && current < 3 {
            commands.push(Command::WallClock { unix_ms: self.context.clock.now().0 });
        }
        // This marks all versions up to 4. Each term needs it too, for new sequences of event ids.
        if target >= 4 && (current < 4 || self.timers.lock().begun != Some(vote)) {
            commands.push(Command::Begin { random: self.context.unique_random() });
        }
        if target >= 5 && current < 5 {
            commands.push(Command::Settings(Vec::new()));
        }
        if target >= 6 && current < 6 {
            commands.extend(self.first_time_commands().await);
        }
        if target >= 7 && current < 7 {
            commands.push(Command::Contents(ContentChunk::default()));
        }
        commands
    }

    fn table_version(&self) -> u8 {
        self.log.state().table.version()
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::Scope;
    use tempfile::TempDir;
    use tokio::time::sleep;

    use super::*;
    use crate::leaders::group::repair::tests::{nodes, until};

    #[tokio::test(start_paused = true)]
    async fn the_tables_of_a_new_mesh_rise_without_a_request() {
        let folder = TempDir::new().unwrap();
        let nodes = nodes(&folder, 3).await;

        for node in &nodes {
            let voter = node.inner.leaders.voters.voter(Scope::Mesh).unwrap();
            until(async || voter.table_version() == Table::NEWEST_VERSION).await;
            assert_eq!(voter.pending_upgrade().await, None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_table_of_each_older_version_rises_with_one_batch() {
        let folder = TempDir::new().unwrap();
        let node = nodes(&folder, 1).await.remove(0);
        let voter = node.inner.leaders.voters.voter(Scope::Mesh).unwrap();
        assert_eq!(voter.table_version(), Table::NEWEST_VERSION, "as soon as it is founded");

        let marks = [
            (1, Command::Tick),
            (2, Command::Upgrade),
            (3, Command::WallClock { unix_ms: 1 }),
            (4, Command::Begin { random: 1 }),
        ];
        for (version, mark) in marks {
            let mut old = Table::default();
            old.is_open = true;
            let commands = [mark].into();
            old.apply(&crate::protocol::Batch { after: 0, elapsed: Duration::ZERO, commands });
            assert_eq!(old.version(), version);
            voter.log.state().table = old;

            until(async || voter.table_version() == Table::NEWEST_VERSION).await;
            sleep(Duration::from_secs(5)).await;
            assert_eq!(voter.log.state().table.batches, 2, "from version {version}");
        }
    }
}
