//! Tells a node of another region what this one holds of a member that it is about to deny.

use knhk_mesh_core::identity::{Incarnation, NodeId, Scope, Seq};
use knhk_mesh_core::node::Node;

use super::{Answered, Dispatcher};
use crate::error::Stopped;
use crate::leaders::group::finished_work::WorkReader;
use crate::leaders::refusal::RefusalCause;
use crate::protocol::held::{HeldPage, HeldQuery};
use crate::protocol::kept::WorkQuery;
use crate::protocol::{Answer, NodeKey};

const FRAMES_PER_PAGE: usize = 4_096;

impl Dispatcher {
    pub(super) async fn held_in_region(&self, asker: NodeId, query: HeldQuery) -> Answered {
        // The pages name queues of the region.
        if self.handle.read(move |view| view.node.is_limited(&asker)).await.ok_or(Stopped)? {
            return Err(RefusalCause::CallerOutsideRegion);
        }

        let page = match query {
            HeldQuery::Frames { node, after } => {
                self.handle.read(move |view| frames(view.node, node, after)).await.ok_or(Stopped)?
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
