//! Collects the reports of the nodes: directly in `knhk-mesh dev`, and otherwise over links.

use std::collections::BTreeMap;

use knhk_mesh::identity::NodeId;
use knhk_mesh::survey::{MAX_HOPS, Member, Report, short};
use knhk_mesh::{Mesh, Path, Problem, Stopped, Versions};
use tokio::task::JoinSet;

use super::MAX_NODES;
use crate::state::Nodes;
use crate::types::faults::InForce;

/// Limit on concurrent requests. In a large mesh, it also limits how many nodes are asked at all.
const MAX_IN_FLIGHT: usize = 32;

/// The nodes that were asked, and their answers.
type Reports = BTreeMap<NodeId, Option<Report>>;

pub(super) struct Survey {
    pub(super) viewer: Mesh,
    pub(super) members: Vec<Member>,
    /// The nodes that run in this process.
    pub(super) numbers: BTreeMap<NodeId, usize>,
    pub(super) reports: Reports,
    pub(super) problems: Vec<Problem>,
    pub(super) versions: Versions,
    pub(super) copies: Vec<knhk_mesh::leaders::Copies>,
    pub(super) faults: Option<InForce>,
    /// How the viewer reaches its peers.
    pub(super) paths: BTreeMap<NodeId, Path>,
}

pub(super) fn is_cut_off(faults: Option<&InForce>, number: usize) -> bool {
    faults.and_then(|all| all.partition.as_ref()).is_some_and(|cut| cut.nodes.contains(&number))
}

pub(super) async fn survey(nodes: &Nodes, faults: Option<InForce>) -> Result<Survey, Stopped> {
    loop {
        let running = nodes.running();
        let first = running.iter().min_by_key(|(i, _)| is_cut_off(faults.as_ref(), *i));
        let (number, viewer) = first.cloned().ok_or(Stopped)?;
        let health = viewer.recent_health();
        let seen = tokio::try_join!(viewer.census(), health, viewer.versions(), viewer.paths());
        let (members, problems, versions, paths) = match seen {
            Ok((members, health, versions, paths)) => (members, health.problems, versions, paths),
            // The viewer has just been killed, so retry with another node.
            Err(_) if nodes.get(number).is_none() => continue,
            Err(stopped) => return Err(stopped),
        };
        let numbers = running.iter().map(|(i, node)| (node.node_id(), *i)).collect();
        let reports = if nodes.len() > 1 {
            let ask = |(_, one): (_, Mesh)| async move { (one.node_id(), one.survey(&[]).await) };
            Reports::from_iter(JoinSet::from_iter(running.into_iter().map(ask)).join_all().await)
        } else {
            follow_links(&viewer, &members).await
        };
        // A viewer that has just been killed shows none.
        let copies = viewer.copies().await.unwrap_or_default();
        return Ok(Survey {
            viewer,
            members,
            numbers,
            reports,
            problems,
            versions,
            copies,
            faults,
            paths,
        });
    }
}

/// Breadth-first search: asks each member once, through a node that reported a link with it.
async fn follow_links(viewer: &Mesh, members: &[Member]) -> Reports {
    let max_asked = if members.len() > MAX_NODES { MAX_IN_FLIGHT } else { MAX_NODES };
    let others = members.iter().filter(|member| member.id != viewer.node_id());
    let mut unseen: BTreeMap<_, _> = others.map(|one| (short(&one.id.0), one.id)).collect();
    let mut paths: Vec<Vec<NodeId>> = vec![Vec::new()];
    let mut reports = Reports::new();
    let mut asked = JoinSet::new();
    let mut next = 0;
    let mut is_complete = members.len() <= MAX_NODES;
    loop {
        while asked.len() < MAX_IN_FLIGHT && next < paths.len().min(max_asked) {
            let (viewer, path) = (viewer.clone(), paths[next].clone());
            asked.spawn(async move { (viewer.survey(&path).await, path) });
            next += 1;
        }
        let Some(Ok((report, path))) = asked.join_next().await else { break };
        if path.len() < MAX_HOPS {
            let links = report.iter().flat_map(|report| &report.links);
            let found = links.filter_map(|(peer, _)| unseen.remove(peer));
            paths.extend(found.map(|peer| [&path[..], &[peer]].concat()));
        } else {
            is_complete = false;
        }
        reports.insert(path.last().copied().unwrap_or(viewer.node_id()), report);
    }
    if is_complete {
        // No node has a link with these members, so they count as silent.
        reports.extend(unseen.into_values().map(|id| (id, None)));
    }
    reports
}
