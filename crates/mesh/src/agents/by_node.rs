//! What each node reports under a key. The aggregators are asked, because a node that lies to them
//! could tell a reader something else.
//!
//! A page is an [`Aggregate`] with the ids of nodes in place of the names of regions. So it has the
//! encoding of the totals, and the same median outvotes a lying aggregator.

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::summary::{Aggregate, Totals};
use tokio::task::JoinSet;

use super::REQUEST_TIMEOUT;
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::node_task::{NodeHandle, NodeView};
use crate::protocol::typed;

/// With the longest key, a page has 50 KiB.
const NODES_PER_PAGE: usize = if cfg!(test) { 2 } else { 256 };

/// What the nodes of one region report under a key.
#[derive(Clone, PartialEq, Debug)]
#[non_exhaustive]
pub struct NodeTotals {
    /// The totals of each node that reports the key; `None` without an answer from a majority of
    /// the region's aggregators.
    pub nodes: Option<Vec<(NodeId, Totals)>>,
}

/// The page that follows the node `after`, if this node is an aggregator.
pub(crate) fn page(view: &NodeView<'_>, key: &str, after: Option<NodeId>) -> Option<Aggregate> {
    let hierarchy = view.node.hierarchy();
    if !hierarchy.aggregators(&view.node.settings().region).contains(&view.node.id()) {
        return None;
    }

    let mut page = Aggregate::default();
    for (node, totals) in hierarchy.totals_by_node(key, after, view.now.mono).take(NODES_PER_PAGE) {
        page.regions.insert(node.to_string(), totals);
    }
    Some(page)
}

/// Asks all aggregators of `region`, and takes the median for each node.
pub(crate) async fn of_region(
    handle: &NodeHandle,
    region: &str,
    key: &str,
) -> Result<NodeTotals, Stopped> {
    let region = region.to_owned();
    let known = handle.read(move |view| {
        let aggregators = view.node.hierarchy().aggregators(&region).to_vec();
        (aggregators, view.node.store(Scope::Mesh).authors().count())
    });
    let (aggregators, max_nodes) = known.await.ok_or(Stopped)?;

    let mut asked = JoinSet::new();
    for &aggregator in &aggregators {
        asked.spawn(all_pages(handle.clone(), aggregator, key.to_owned(), max_nodes));
    }
    let answers = Vec::from_iter(asked.join_all().await.into_iter().flatten());

    let nodes = Aggregate::median(&answers, aggregators.len()).map(|median| {
        let all = median.regions.into_iter();
        all.filter_map(|(id, totals)| Some((id.parse::<NodeId>().ok()?, totals))).collect()
    });
    Ok(NodeTotals { nodes })
}

/// Returns `None` if the aggregator does not answer, or has more pages than `max_nodes` fill.
async fn all_pages(
    handle: NodeHandle,
    aggregator: NodeId,
    key: String,
    max_nodes: usize,
) -> Option<Aggregate> {
    let mut all = Aggregate::default();
    let mut after = None;
    for _ in 0..=max_nodes.div_ceil(NODES_PER_PAGE) {
        let request = typed::totals_by_node(key.clone(), after);
        let encoded = handle.ask(aggregator.0, request, REQUEST_TIMEOUT).await.ok()?;
        let page = Aggregate::decode(&encoded).or_debug("the totals of a peer are not valid")?;

        let is_last = page.regions.len() < NODES_PER_PAGE;
        for (id, totals) in page.regions {
            // As text, ids have another order.
            after = after.max(Some(id.parse::<NodeId>().ok()?.0));
            all.regions.insert(id, totals);
        }
        if is_last {
            return Some(all);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use tokio::time::sleep;

    use crate::transport::quic::faults::Network;
    use crate::{Mesh, TransportKind};

    #[tokio::test(start_paused = true)]
    async fn each_node_has_its_number_over_several_pages_while_most_aggregators_answer() {
        let net = Network::in_memory(1);
        let mut nodes: Vec<Mesh> = Vec::new();
        let mut reported = BTreeMap::new();
        for (number, value) in [40.0, 45.0, 1e12, 50.0, -3.0].into_iter().enumerate() {
            let node = Mesh::builder().transport(TransportKind::QuicOver(net.of_node(number)));
            let node = node.random_seed(number as u64).region("eu");
            let node = node.seeds(nodes.first().map(Mesh::local_addr)).join().await.unwrap();
            node.report("load", value).unwrap();
            reported.insert(node.node_id(), value);
            nodes.push(node);
        }
        nodes[0].init_leaders(None).await.unwrap();
        sleep(Duration::from_secs(10)).await;
        let voters = nodes[0].leaders().remove(0).voters;
        nodes.sort_by_key(|node| !voters.contains(&node.node_id()));
        let reader = &nodes[4];
        assert_eq!(reader.aggregate_by_node("eu", "other").await.unwrap().nodes, Some(Vec::new()));

        net.kill(nodes[0].local_addr());
        let found = reader.aggregate_by_node("eu", "load").await.unwrap().nodes.unwrap();
        let sums = found.iter().map(|(node, totals)| (*node, totals.keys["load"].sum));
        assert_eq!(BTreeMap::from_iter(sums), reported);

        net.kill(nodes[1].local_addr());
        assert_eq!(reader.aggregate_by_node("eu", "load").await.unwrap().nodes, None);
    }
}
