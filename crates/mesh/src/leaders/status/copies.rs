//! Reports where the claims and tasks are stored.

use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_table::Table;

use super::Diagnostics;
#[cfg(doc)]
use crate::api::Mesh;
use crate::health::Problem;
use crate::leaders::client::probe::Verdict;
use crate::leaders::members::{is_gone, is_outdated, label, reaches};
use crate::leaders::recovery::report::Recovery;
use crate::node_task::NodeView;
use crate::protocol::{Announcement, NodeKey};

/// The leader's answer to a probe confirms its announcement for this long, if there is no link.
const CONFIRMED_FOR: Duration = Duration::from_secs(10);

/// The machines that store the claims and tasks of one group: [`Mesh::copies`].
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Copies {
    /// The region of the group; `None` for the mesh.
    pub region: Option<String>,
    /// The names of the voters, and then of the learners, that have everything, with the long
    /// bodies and results. It is empty while no leader confirms that.
    pub current: Vec<String>,
    /// The names of the other voters and learners.
    pub behind: Vec<String>,
    /// Why there is only one copy although another member may keep a second, or why the copies are
    /// not confirmed or compared.
    pub warning: Option<String>,
    /// The result of the last [`Mesh::recover_leaders`] since this node started.
    pub recovery: Option<Recovery>,
}

impl Diagnostics {
    /// The copies of the groups of the mesh and of the own region.
    pub(crate) fn copies(&self, view: &NodeView<'_>) -> Vec<Copies> {
        self.client.probe(CONFIRMED_FOR / 2, |leader| reaches(view, leader.0).is_none());
        Scope::ALL.into_iter().filter_map(|scope| self.copies_of(view, scope)).collect()
    }

    fn copies_of(&self, view: &NodeView<'_>, scope: Scope) -> Option<Copies> {
        let names = |nodes: &[NodeKey]| {
            let mut names = Vec::from_iter(nodes.iter().map(|node| label(view.node, *node)));
            names.sort_unstable();
            names.dedup();
            names
        };
        let known = self.context.announced(self.context.region_of(scope))?;
        let subject = subject(&known);
        let learners = &known.trailer.learners;
        let is_confirmed = self.is_confirmed(view, &known);
        let is_current = |node: &NodeKey| is_confirmed && reaches(view, *node) != Some(false);
        let voters = known.voter_nodes();
        let voters = voters.filter(|node| !learners.behind.contains(node));
        let (voters, absent): (Vec<_>, Vec<_>) = voters.partition(is_current);
        let (in_sync, lagging): (Vec<_>, Vec<_>) =
            learners.in_sync.iter().copied().partition(is_current);
        let current = [names(&voters), names(&in_sync)].concat();
        let behind = names(&[absent, lagging, learners.behind.clone()].concat());
        let of_copies = match &current[..] {
            [] if is_confirmed => Some(format!(
                "no copy of {subject} has all long bodies and results. Start the members that are \
                 offline, and check the file quota of {}",
                behind.join(", ")
            )),
            [] => Some(format!(
                "no copy of {subject} is known to be current, because no leader confirms one; \
                 they were last stored on {}",
                behind.join(", ")
            )),
            [only] => why_only_one(view, &known)
                .map(|why| format!("{subject} have only one copy, on {only}: {why}")),
            _ => None,
        };
        let mut uncompared = self.uncompared(scope);
        uncompared.retain(|node| !is_gone(view.node, *node));
        let of_log = (!uncompared.is_empty()).then(|| {
            let is_old = uncompared.iter().any(|node| is_outdated(view.node, *node, 4));
            format!(
                "the log of {subject} was not compared with that of {} since this node started. If \
                 this disk went back in time, finished work may run again until they are back{}",
                names(&uncompared).join(", "),
                if is_old { "; upgrade knhk-mesh there if that lasts" } else { "" }
            )
        });
        let warning = of_copies.into_iter().chain(of_log).reduce(|a, b| format!("{a}. Also, {b}"));
        let region = Some(known.group.region.clone()).filter(|region| !region.is_empty());
        let recovery = self.recoveries.last(scope);
        Some(Copies { region, current, behind, warning, recovery })
    }

    /// The members whose copies the voter of `scope` could not compare with its log.
    fn uncompared(&self, scope: Scope) -> Vec<NodeKey> {
        self.voters
            .voter(scope)
            .map(|it| Vec::from_iter(it.comparison.unanswered.lock().clone()))
            .unwrap_or_default()
    }

    /// Whether the leader that announced `known` still works.
    fn is_confirmed(&self, view: &NodeView<'_>, known: &Announcement) -> bool {
        let scope = known.group.scope();
        let probes = self.client.known(scope);
        match reaches(view, known.leader) {
            _ if known.leader == self.context.me => {
                self.voters.voter(scope).is_some_and(|it| it.has_quorum())
            }
            Some(reaches) => reaches && !probes.fails(),
            None => probes
                .last
                .is_some_and(|(it, at)| it == Verdict::Works && at.elapsed() < CONFIRMED_FOR),
        }
    }

    /// The problem if a member that is here has had no copy for a while, and neither has another.
    pub(crate) fn one_copy(&self, node: &Node) -> Option<Problem> {
        Scope::ALL.into_iter().find_map(|scope| {
            let known = self.context.announced(self.context.region_of(scope))?;
            let other = label(node, known.trailer.learners.overdue?);
            Some(Problem::OneCopy { only: label(node, known.leader), other })
        })
    }
}

fn subject(known: &Announcement) -> String {
    match &known.group.region[..] {
        "" => "tasks and claims".into(),
        region => format!("the tasks and claims of region {region}"),
    }
}

/// Returns `None` if no other member may keep a copy.
fn why_only_one(view: &NodeView<'_>, known: &Announcement) -> Option<String> {
    let node = view.node;
    let region = &known.group.region;
    let is_in_scope = |id: &NodeId| {
        region.is_empty() || node.member(id).is_some_and(|member| member.region == *region)
    };
    let all = node.announced_by_members().map(|(id, _)| id).chain([node.id()]);
    let may_keep = all.filter(|id| {
        id.0 != known.leader && node.may_lead(id) && !node.is_ephemeral(id) && is_in_scope(id)
    });
    // The lowest rank is the member that will have a copy first.
    let needed = node.mesh_version().clamp(3, Table::NEWEST_VERSION);
    let rank =
        |id: NodeId| (is_outdated(node, id.0, needed), reaches(view, id.0) == Some(false), id.0);
    let (is_old, is_asleep, best) = may_keep.map(rank).min()?;
    let name = label(node, best);
    Some(if is_outdated(node, known.leader, 3) {
        "upgrade knhk-mesh there, so that other members keep copies".into()
    } else if is_old {
        format!("upgrade knhk-mesh on {name}, so that it keeps a second")
    } else if is_asleep {
        format!("{name} gets a second when it is back")
    } else {
        format!("{name} has not caught up yet")
    })
}
