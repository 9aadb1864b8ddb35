//! What the denial of a member keeps of its work, and of its records in another region (ADR 0170).

use std::time::Duration;

use knhk_mesh_core::crdt::keep_list::KeepList;
use knhk_mesh_core::identity::{Incarnation, NodeId, Scope, Seq};
use knhk_mesh_core::node::Node;
use knhk_mesh_leaders::group::finished_work::WorkReader;
use knhk_mesh_leaders::protocol::held::{HeldPage, HeldQuery};
use knhk_mesh_leaders::protocol::kept::WorkQuery;
use knhk_mesh_leaders::protocol::{Answer, typed};
use knhk_mesh_leaders::refusal::RefusalCause;
use knhk_mesh_node::protocol::NodeKey;

use super::Queues;
use super::requests::Answered;
use crate::error::Stopped;

/// How long a member of another region may take for a page. It may wait for its leader.
const REGION_TIMEOUT: Duration = Duration::from_secs(7);
/// A member that sends more pages lies: a keep list could not hold them.
const MAX_PAGES: usize = 16_384;
const FRAMES_PER_PAGE: usize = 4_096;

impl Queues {
    /// Whether there may be tasks that this build can never read.
    pub(crate) async fn cannot_read_work(&self) -> bool {
        false
    }

    /// The leaves of the work of `node` in `scope`, and whether they are all.
    pub(crate) async fn read_work_of(&self, node: NodeId, scope: Scope) -> (Vec<[u8; 32]>, bool) {
        let leaders = &self.leaders;
        let mut reader = WorkReader::new(&leaders.client, &leaders.voters, &leaders.context);

        let mut hashes = Vec::new();
        let mut query = WorkQuery::first(node.0);
        for _ in 0..MAX_PAGES {
            let Some(page) = reader.page(scope, &query).await else { break };
            hashes.extend(page.hashes);
            let Some(next) = page.next else { return (hashes, true) };
            query = next;
        }
        (hashes, false)
    }

    /// What `member` holds of `node` in their region, and whether it has sent all of that.
    pub(crate) async fn ask_for_held(&self, member: NodeId, node: NodeId) -> (KeepList, bool) {
        let handle = &self.leaders.context.handle;
        let mut held = KeepList::default();
        let mut query = HeldQuery::Frames { node: node.0, after: None };
        for _ in 0..MAX_PAGES {
            let is_work = matches!(query, HeldQuery::Work(_));
            let asked = handle.ask(member.0, typed::held_in_region(query), REGION_TIMEOUT);
            let Ok(page) = asked.await else { break };

            let set = if is_work { &mut held.work } else { &mut held.frames };
            set.extend(page.hashes);
            let Some(next) = page.next else { return (held, true) };
            query = next;
        }
        (held, false)
    }

    /// Tells a node of another region what this one holds of a member that it is about to deny.
    pub(super) async fn held_in_region(&self, asker: NodeId, query: HeldQuery) -> Answered {
        let handle = &self.leaders.context.handle;
        // The pages name queues of the region.
        if handle.read(move |view| view.node.is_limited(&asker)).await.ok_or(Stopped)? {
            return Err(RefusalCause::CallerOutsideRegion);
        }

        let page = match query {
            HeldQuery::Frames { node, after } => {
                handle.read(move |view| frames(view.node, node, after)).await.ok_or(Stopped)?
            }
            HeldQuery::Work(query) => {
                let leaders = &self.leaders;
                let mut reader =
                    WorkReader::new(&leaders.client, &leaders.voters, &leaders.context);
                let page = reader.page(Scope::Region, &query).await;
                let page = page.ok_or(RefusalCause::NoLeader)?;
                HeldPage { hashes: page.hashes, next: page.next.map(HeldQuery::Work) }
            }
        };
        Ok(Answer::HeldInRegion(Box::new(page)))
    }
}

fn frames(own: &Node, node: NodeKey, after: Option<(u64, u64)>) -> HeldPage {
    let after = after.map(|(incarnation, seq)| (Incarnation(incarnation), Seq(seq)));
    let all = own.store(Scope::Region).frame_ids(&NodeId(node), after);
    let page = Vec::from_iter(all.take(FRAMES_PER_PAGE));

    let next = match page.last() {
        Some(((incarnation, seq), _)) if page.len() == FRAMES_PER_PAGE => {
            HeldQuery::Frames { node, after: Some((incarnation.0, seq.0)) }
        }
        _ => HeldQuery::Work(WorkQuery::first(node)),
    };
    HeldPage { hashes: page.into_iter().map(|(_, id)| id).collect(), next: Some(next) }
}
