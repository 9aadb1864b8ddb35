//! The commands about positions, and the positions that claims leave and pass on (ADR 0168).

use super::Table;
use crate::positions::Positions;
use crate::protocol::positions::{EarlierHolders, NodePosition};
use crate::protocol::{ClaimState, Command, Holder, Name, NodeKey};

impl Table {
    /// Applies one of the commands about positions. A table without version 8 ignores them.
    pub(super) fn execute_on_positions(&mut self, command: Command) {
        let now = self.clock.as_secs();
        let Some(positions) = self.tasks.positions_mut() else { return };
        match command {
            Command::Positions(all) => {
                for position in all.into_iter().filter(|it| !it.writes.is_empty()) {
                    positions.tell(position);
                }
            }
            Command::Settled(all) => positions.settle(&all, now),
            Command::ImportPositions(chunk) if !self.is_open => positions.import(chunk, now),
            _ => {}
        }
    }

    /// Notes what the next holders of `name` have to wait for. `end` is how the lease has ended.
    pub(super) fn note_end_of_lease(
        &mut self,
        name: &Name,
        by: &Holder,
        fence: u64,
        end: ClaimState,
    ) {
        let now = self.clock.as_secs();
        let Some(positions) = self.tasks.positions_mut() else { return };
        if end == ClaimState::Expired {
            positions.claims.note_expiry(name, by.node, fence, now);
        } else {
            let writes = positions.handed_on_by(&by.node);
            positions.claims.note_release(name, by.node, writes, now);
        }
    }

    /// Lets the next holder of the free claim `name` go on without the writes of earlier ones.
    pub(super) fn end_positions(&mut self, name: &Name) {
        let Some(positions) = self.tasks.positions_mut() else { return };
        if name.text.starts_with("path:") {
            positions.claims.end_overlapping(name);
        } else {
            positions.claims.end(name);
        }
    }

    /// Whether [`Command::Positions`] with this one would change nothing in a table of version 8.
    pub fn knows_position(&self, position: &NodePosition) -> bool {
        self.tasks.positions().is_some_and(|positions| positions.knows(position))
    }

    /// The last position of each node for which a member may still have to wait.
    pub fn unsettled_positions(&self) -> Vec<NodePosition> {
        self.tasks.positions().map(Positions::unsettled).unwrap_or_default()
    }

    /// What the node `taker` has to have before it hands out the claim `name`.
    pub fn earlier_holders(&self, name: &Name, taker: &NodeKey) -> EarlierHolders {
        self.earlier_holders_of(std::slice::from_ref(name), taker)
    }

    /// The same for paths, whose earlier holders are those of all that overlap them.
    pub fn earlier_holders_of_paths(&self, paths: &[Name], taker: &NodeKey) -> EarlierHolders {
        let Some(positions) = self.tasks.positions() else { return EarlierHolders::default() };
        let names = paths.iter().flat_map(|path| positions.claims.overlapping(path));
        self.earlier_holders_of(&Vec::from_iter(names), taker)
    }

    fn earlier_holders_of(&self, names: &[Name], taker: &NodeKey) -> EarlierHolders {
        let Some(positions) = self.tasks.positions().filter(|all| !all.claims.is_empty()) else {
            return EarlierHolders::default();
        };

        let excluded = &self.tasks.exclusions.nodes;
        let counts = |node: &NodeKey| node != taker && !excluded.contains_key(node);
        let mut earlier = positions.claims.earlier_holders(names, counts, self.clock.as_secs());
        positions.keep_recent(&mut earlier.released, |position| position.node);
        positions.keep_recent(&mut earlier.expired, |lease| lease.node);
        earlier
    }
}
