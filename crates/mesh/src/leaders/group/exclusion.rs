//! The leader tells its table which nodes are frozen or denied (ADR 0098).

use std::cmp::Reverse;

use knhk_mesh_core::identity::Scope;
use knhk_mesh_core::node::Node;
use tokio::sync::watch;

use crate::leaders::context::Context;
use crate::leaders::raft::voter::Voter;
use crate::protocol::Command;
use crate::protocol::changes::{Excluded, Exclusion};

/// The most nodes in the table's list, which has to fit into a message. The oldest denials are
/// left out, whose tasks are gone by then.
const MAX_EXCLUDED: usize = 2_048;

fn excluded(node: &Node) -> Excluded {
    let mut denials: Vec<_> = node.store(Scope::Mesh).denials().collect();
    denials.retain(|it| it.is_exclusion() && node.is_excluded(&it.node));
    denials.sort_by_key(|it| Reverse(it.at));
    let denied = denials.into_iter().map(|it| {
        (it.node.0, if it.is_final() { Exclusion::Final } else { Exclusion::Reversible })
    });
    let frozen = node.frozen().into_iter().map(|frozen| (frozen.0, Exclusion::Reversible));
    frozen.chain(denied).take(MAX_EXCLUDED).collect()
}

/// Changes when a node may have been frozen, unfrozen or denied.
pub(super) async fn exclusion_changes(context: &Context) -> Option<watch::Receiver<u64>> {
    context.handle.read(|view| view.trust().changes()).await
}

pub(super) async fn excluded_nodes(context: &Context) -> Option<Excluded> {
    context.handle.read(|view| excluded(view.node)).await
}

/// Gives the table the list `excluded` if it has another, and applies it to all tasks.
pub(super) async fn apply_exclusions(voter: &Voter, excluded: &Excluded) {
    let is_due = {
        let table = &voter.log.state().table;
        table.is_open && !table.tasks.excludes(excluded)
    };
    if is_due {
        voter.propose_best_effort(Command::Exclude(excluded.clone())).await;
    }
    let is_sweeping = || voter.log.state().table.tasks.is_sweeping();
    while is_sweeping() && voter.propose(Command::Tick).await.is_ok() {}
}
