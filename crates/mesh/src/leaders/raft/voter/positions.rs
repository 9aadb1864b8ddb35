//! How the positions of callers get into the table, and out of it when they are settled (ADR 0168).
//! A position shares the commit of its request, and is in the log only once.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::position::Position;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::sleep;

use super::Voter;
use crate::protocol::positions::{NodePosition, Writes};
use crate::protocol::{Command, NodeKey};

/// The most positions in one command. A full batch has that much room left in its message.
const MAX_PER_COMMAND: usize = 256;
/// The age at which the members are asked whether they have reached a position.
const SETTLE_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct ToldPositions {
    /// Those that the table may not have yet.
    pending: Mutex<BTreeMap<NodeKey, Writes>>,
    /// Notified when a batch with positions was committed.
    pub(super) committed: Notify,
}

impl Voter {
    /// Has `position` logged before each command that is proposed from now on.
    pub(crate) fn note_position(&self, position: NodePosition) {
        if position.writes.is_empty() {
            return;
        }

        // This node can then pass the writes on, even if their author goes offline at once.
        self.context.handle.prefetch(position.into());

        let mut pending = self.positions.pending.lock();
        let writes = pending.entry(position.node).or_default();
        *writes = writes.later(position.writes);
    }

    /// The positions that the table lacks. They stay pending, because a commit may fail.
    fn new_positions(&self) -> Vec<NodePosition> {
        let state = self.log.state();
        let mut pending = self.positions.pending.lock();
        pending.retain(|&node, &mut writes| {
            !state.table.knows_position(&NodePosition { node, writes })
        });
        pending.iter().map(|(&node, &writes)| NodePosition { node, writes }).collect()
    }

    /// Whether the next batch may not have room for all new positions.
    pub(super) fn has_position_backlog(&self) -> bool {
        let is_long = |len: usize| len > MAX_PER_COMMAND / 2;
        let pending = self.positions.pending.lock().len();
        is_long(pending) && is_long(self.new_positions().len())
    }

    /// The command with the new positions, for a batch that begins with `prefix`.
    pub(super) fn position_command(&self, prefix: &[Command]) -> Option<Command> {
        let mut positions = self.new_positions();
        if positions.is_empty() {
            return None;
        }
        if self.table_version() < 8 && !prefix.contains(&Command::Version8 { is_on: true }) {
            self.positions.pending.lock().clear();
            return None;
        }

        positions.truncate(MAX_PER_COMMAND);
        Some(Command::Positions(positions))
    }
}

/// Takes the positions that all members have reached out of the table. It asks only after new ones,
/// so an idle mesh stays quiet.
pub(crate) async fn settle(voter: Arc<Voter>) {
    loop {
        voter.positions.committed.notified().await;
        let unsettled = voter.log.state().table.unsettled_positions();
        sleep(SETTLE_AFTER).await;
        if !voter.has_quorum() {
            continue;
        }

        let asked = unsettled.into_iter().map(Position::from).collect();
        let settled = voter.context.handle.settled(asked).await;
        for part in settled.chunks(MAX_PER_COMMAND) {
            if voter.table_version() >= 8 {
                let positions = part.iter().copied().map(NodePosition::from).collect();
                voter.propose_best_effort(Command::Settled(positions)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::Scope;
    use knhk_mesh_core::position::Written;
    use tempfile::TempDir;

    use super::*;
    use crate::Mesh;
    use crate::leaders::group::repair::tests::{nodes, until};
    use crate::protocol::tasks::{TaskOp, TaskRequest, TaskSpec};
    use crate::protocol::{Action, ClaimError, Holder, Name};

    const HOUR: Duration = Duration::from_secs(3_600);

    fn voter_of(node: &Mesh) -> Arc<Voter> {
        node.inner.leaders.voters.voter(Scope::Mesh).unwrap()
    }

    /// The second node frees a lock and adds a task, and stops before its last writes have left it.
    async fn with_lost_writes(folder: &TempDir) -> Vec<Mesh> {
        let nodes = nodes(folder, 2).await;
        let handle = &nodes[1].inner.leaders.context.handle;
        nodes[1].set("plan", "new").await.unwrap();
        until(async || !handle.position().await.unwrap().is_empty()).await;
        let mut words = handle.position().await.unwrap().to_words();
        words[1] += 1_000;
        nodes[1].crash().await;

        let node = nodes[1].node_id().0;
        let holder = Holder { node, agent: String::new(), nonce: 1 };
        let name = Name { region: String::new(), text: "plan".into() };
        let claim = |action| Command::Claim { name: name.clone(), holder: holder.clone(), action };
        let mut commands = vec![claim(Action::Take(HOUR)), claim(Action::Release)];
        let spec = TaskSpec {
            id: "a".into(),
            body: "x".into(),
            after: Vec::new(),
            max_attempts: 1,
            limit: HOUR,
            trace: None,
            options: Default::default(),
        };
        let op = TaskOp::Add(vec![spec]);
        commands.push(Command::TaskRequest(TaskRequest { name, holder, op }));

        let voter = voter_of(&nodes[0]);
        voter.note_position(NodePosition { node, writes: Written::from_words(words).into() });
        commands.insert(0, Command::WallClock { unix_ms: voter.context.clock.now().0 });
        assert!(voter.propose_all(commands).await.iter().all(Result::is_ok));
        until(async || nodes[0].claims("").await.is_ok()).await;
        nodes
    }

    #[tokio::test(start_paused = true)]
    async fn a_lock_whose_writes_nobody_has_fails_with_their_node_until_it_is_reopened() {
        let folder = TempDir::new().unwrap();
        let nodes = with_lost_writes(&folder).await;

        let missing = ClaimError::MissingWrites { author: nodes[1].node_id() };
        for _ in 0..2 {
            assert_eq!(nodes[0].claim("plan", HOUR).await.err(), Some(missing.clone()));
        }
        assert!(nodes[0].claims("plan").await.unwrap().is_empty());
        assert!(nodes[0].claim("other", HOUR).await.is_ok());

        nodes[0].reopen_claim("plan").await.unwrap();
        assert!(nodes[0].claim("plan", HOUR).await.is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_whose_writes_nobody_has_is_run_and_names_their_node() {
        let folder = TempDir::new().unwrap();
        let nodes = with_lost_writes(&folder).await;

        let attempt = nodes[0].queue("plan").take().await.unwrap();
        assert_eq!(attempt.task().missing_writes, Some(nodes[1].node_id()));
        attempt.finish("done").await.unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_position_leaves_the_table_when_all_members_have_reached_it() {
        let folder = TempDir::new().unwrap();
        let nodes = nodes(&folder, 2).await;
        let handle = &nodes[1].inner.leaders.context.handle;
        nodes[1].set("plan", "new").await.unwrap();
        until(async || !handle.position().await.unwrap().is_empty()).await;

        let voter = voter_of(&nodes[0]);
        let unsettled = || voter.log.state().table.unsettled_positions().len();
        nodes[1].claim("plan", HOUR).await.unwrap().release().await.unwrap();
        assert_eq!(unsettled(), 1);

        sleep(SETTLE_AFTER).await;
        until(async || unsettled() == 0).await;
    }
}
