//! How a table gets the newest version (ADR 0054), so that no request meets the rules of an older
//! one. A stored table is raised by the first batch of its leader, and a new one by the batch that
//! ends its import.

use knhk_mesh_table::Table;
use openraft::Vote;

use super::Voter;
use crate::error::Stopped;
use crate::protocol::attachments::ContentChunk;
use crate::protocol::{Command, VoterId};

impl Voter {
    /// The commands with which the next batch of the term `vote` has to begin.
    pub(super) async fn version_commands(&self, vote: Vote<VoterId>) -> Vec<Command> {
        let (version, is_open) = {
            let table = &self.log.state().table;
            (table.version(), table.is_open)
        };

        // Each term needs new sequences of event ids. An older table gets them with its upgrade.
        let mut commands = Vec::new();
        if version >= 4 && self.timers.lock().begun != Some(vote) {
            commands.push(Command::Begin { random: self.context.unique_random() });
        }

        // `Begin` fits the budget to the tasks, so an upgrade must not overtake the initial import.
        if is_open {
            commands.extend(self.upgrade_commands(version).await);
        }
        commands
    }

    /// The commands that raise a table from `version` to the newest one that the mesh has. Every
    /// node that links with this one reads those up to version 7.
    pub(super) async fn upgrade_commands(&self, version: u8) -> Vec<Command> {
        const {
            assert!(
                Table::NEWEST_VERSION == 8,
                "a new version needs its command here, and has to wait until the mesh has it"
            );
        };

        let mut commands = Vec::new();
        if version < 4 {
            // This marks all versions up to 4.
            commands.push(Command::Begin { random: self.context.unique_random() });
        }
        if version < 5 {
            commands.push(Command::Settings(Vec::new()));
        }
        if version < 6 {
            commands.extend(self.first_time_commands().await);
        }
        if version < 7 {
            commands.push(Command::Contents(ContentChunk::default()));
        }
        if version < 8 && self.context.common_version().await.is_ok_and(|common| common >= 8) {
            commands.push(Command::Version8 { is_on: true });
        }
        commands
    }

    /// Raises an idle table when the mesh has moved. If a member of the last release may get the
    /// log, this returns the table to version 7, whose rules are all that this member has.
    pub(crate) async fn follow_members_version(&self) -> Result<(), Stopped> {
        if self.table_version() == Table::NEWEST_VERSION {
            if self.context.has_older_candidate().await? {
                self.propose_best_effort(Command::Version8 { is_on: false }).await;
            }
            return Ok(());
        }

        // A leader that is not current yet writes a batch anyway.
        let has_moved = self.context.common_version().await? >= Table::NEWEST_VERSION;
        let is_open = self.log.state().table.is_open;
        if has_moved && is_open && self.is_current() && self.table_version() < Table::NEWEST_VERSION
        {
            self.propose_best_effort(Command::Tick).await;
        }
        Ok(())
    }

    pub(crate) fn table_version(&self) -> u8 {
        self.log.state().table.version()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use knhk_mesh_core::identity::Scope;
    use openraft::{EntryPayload, RaftLogReader};
    use tempfile::TempDir;
    use tokio::time::sleep;

    use super::*;
    use crate::api::tasks::{NewTask, TaskState};
    use crate::leaders::group::repair::tests::{nodes, until};
    use crate::protocol::Batch;

    /// An open table of each version below the newest, after one batch.
    fn old_tables() -> Vec<Table> {
        let begin = || Command::Begin { random: 1 };
        let marks = [
            vec![Command::Tick],
            vec![Command::Upgrade],
            vec![Command::WallClock { unix_ms: 1 }],
            vec![begin()],
            vec![begin(), Command::Settings(Vec::new())],
            vec![begin(), Command::Settings(Vec::new()), Command::LeaderTime { unix_ms: 1 }],
            vec![begin(), Command::Contents(ContentChunk::default())],
        ];

        let mut tables = Vec::new();
        for commands in marks {
            let mut old = Table::default();
            old.is_open = true;
            old.apply(&Batch { after: 0, elapsed: Duration::ZERO, commands: commands.into() });
            tables.push(old);
        }
        assert!(tables.iter().map(Table::version).eq(1..Table::NEWEST_VERSION));
        tables
    }

    /// Makes `voter` a leader that has replayed `table`, and has committed nothing in its term.
    fn inherit(voter: &Voter, table: Table) {
        voter.log.state().table = table;
        let mut timers = voter.timers.lock();
        timers.committed = None;
        timers.begun = None;
    }

    #[tokio::test(start_paused = true)]
    async fn the_table_of_a_new_mesh_is_never_open_at_an_older_version() {
        let folder = TempDir::new().unwrap();
        let nodes = nodes(&folder, 3).await;

        for node in &nodes {
            let voter = node.inner.leaders.voters.voter(Scope::Mesh).unwrap();
            until(async || voter.table_version() == Table::NEWEST_VERSION).await;

            let mut replayed = Table::default();
            for entry in voter.log.clone().try_get_log_entries(..).await.unwrap() {
                if let EntryPayload::Normal(batch) = &entry.payload {
                    replayed.apply(batch);
                    assert!(!replayed.is_open || replayed.version() == Table::NEWEST_VERSION);
                }
            }
            assert!(replayed.is_open);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_table_of_each_older_version_rises_with_one_batch() {
        let folder = TempDir::new().unwrap();
        let node = nodes(&folder, 1).await.remove(0);
        let voter = node.inner.leaders.voters.voter(Scope::Mesh).unwrap();
        assert_eq!(voter.table_version(), Table::NEWEST_VERSION, "as soon as it is founded");

        for old in old_tables() {
            let version = old.version();
            inherit(&voter, old);

            until(async || voter.table_version() == Table::NEWEST_VERSION).await;
            sleep(Duration::from_secs(5)).await;
            assert_eq!(voter.log.state().table.batches, 2, "from version {version}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_request_to_a_table_of_each_older_version_gets_the_newest_rules() {
        let folder = TempDir::new().unwrap();
        let node = nodes(&folder, 1).await.remove(0);
        let voter = node.inner.leaders.voters.voter(Scope::Mesh).unwrap();
        let queue = node.queue("q");

        for old in old_tables() {
            let version = old.version();
            inherit(&voter, old);

            let tasks = ["a", "b"].map(|id| NewTask::new("x").id(id).key("k"));
            queue.add_all(tasks.into()).await.unwrap();

            let counts = queue.counts().await.unwrap();
            assert_eq!((counts.waiting, counts.ready), (2, 1), "from version {version}");
            let first = queue.get("a").await.unwrap();
            assert!(first.is_signed && first.state == TaskState::Waiting, "{first:?}");
        }
    }
}
