//! Reports where the claims and tasks are stored.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Node;
use knhk_mesh_leaders::Leaders;
use knhk_mesh_leaders::client::Client;
use knhk_mesh_leaders::client::probe::Verdict;
use knhk_mesh_leaders::context::Context;
use knhk_mesh_leaders::group::voters::Voters;
use knhk_mesh_leaders::members::{has_stopped, is_gone, label, reaches};
use knhk_mesh_leaders::protocol::{Announcement, NodeKey};
use knhk_mesh_leaders::recovery::Recoveries;
use knhk_mesh_leaders::recovery::report::Recovery;
use knhk_mesh_node::node_task::NodeView;

use super::availability::{Availability, is_in_scope, is_offline, may_vote};
#[cfg(doc)]
use crate::api::Mesh;
use crate::health::{Problem, Warning};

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
    /// The names of the voters whose loss would stop the group now: none if it can spare any one,
    /// and all if this node reaches no majority.
    pub single_points_of_failure: Vec<String>,
    /// One line for people: whether one machine can stop the group, and what would end that.
    pub availability: String,
    /// Why there is only one copy although another member may keep a second, or why the copies are
    /// not confirmed or compared.
    pub warning: Option<String>,
    /// The result of the last [`Mesh::recover_leaders`] since this node started.
    pub recovery: Option<Recovery>,
}

/// Finds out where the groups of this node's scopes have their copies.
pub(crate) struct CopyReport<'a> {
    context: &'a Context,
    client: &'a Arc<Client>,
    voters: &'a Voters,
    recoveries: &'a Recoveries,
}

impl<'a> CopyReport<'a> {
    pub(crate) fn of(leaders: &'a Leaders) -> Self {
        let Leaders { context, client, voters, recoveries, .. } = leaders;
        CopyReport { context, client, voters, recoveries }
    }

    /// The copies of the groups of the mesh and of the own region.
    pub(crate) fn copies(&self, view: &NodeView<'_>) -> Vec<Copies> {
        self.client.probe(CONFIRMED_FOR / 2, |leader| reaches(view, leader.0).is_none());
        Scope::ALL.into_iter().filter_map(|scope| self.copies_of(view, scope)).collect()
    }

    fn copies_of(&self, view: &NodeView<'_>, scope: Scope) -> Option<Copies> {
        let known = self.context.announced(self.context.region_of(scope))?;
        let holders = Holders::of(view, &known, self.is_confirmed(view, &known));

        let warnings = self.warnings_of(view, &known, &holders);
        let texts = warnings.iter().map(ToString::to_string);
        let availability = Availability::of(view, &known, self.context.settings.region_voters);

        // The leader lists a former member for a while, but its copy will never catch up.
        let mut behind = holders.behind;
        behind.retain(|node| !is_gone(view.node, *node));

        Some(Copies {
            region: region_of(&known),
            current: [names(view, &holders.voters), names(view, &holders.learners)].concat(),
            behind: names(view, &behind),
            single_points_of_failure: availability.single_points_of_failure(),
            availability: availability.in_words(),
            warning: texts.reduce(|first, next| format!("{first}. Also, {next}")),
            recovery: self.recoveries.last(scope),
        })
    }

    /// The warnings about the copies of the groups of the mesh and of the own region.
    pub(crate) fn warnings(&self, view: &NodeView<'_>) -> Vec<Warning> {
        let mut all = Vec::new();
        for scope in Scope::ALL {
            let Some(known) = self.context.announced(self.context.region_of(scope)) else {
                continue;
            };

            // In a large mesh, most nodes neither link with the leader nor probe it.
            let is_unwatched =
                reaches(view, known.leader).is_none() && !self.client.known(scope).fails();
            let is_confirmed = is_unwatched || self.is_confirmed(view, &known);

            let warnings = self.warnings_of(view, &known, &Holders::of(view, &known, is_confirmed));
            if warnings.is_empty() {
                all.extend(offline_voters(view, &known));
            }
            all.extend(warnings);
        }
        all
    }

    /// Those of [`Copies::warning`].
    fn warnings_of(
        &self,
        view: &NodeView<'_>,
        known: &Announcement,
        holders: &Holders,
    ) -> Vec<Warning> {
        let mut warnings = Vec::new();
        let region = region_of(known);
        let behind = || names(view, &holders.behind).join(", ");
        match Vec::from_iter(holders.current())[..] {
            [] if holders.is_confirmed => {
                warnings.push(Warning::ContentsMissing { region, behind: behind() });
            }
            [] => warnings.push(Warning::CopiesUnconfirmed { region, behind: behind() }),
            [only] => {
                if let Some(why) = why_only_one(view, known, only) {
                    warnings.push(Warning::OneCopy { region, only: label(view.node, only), why });
                }
            }
            _ => {}
        }

        let mut uncompared = self.uncompared(known.group.scope());
        uncompared.retain(|node| !is_gone(view.node, *node));
        if !uncompared.is_empty() {
            warnings.push(Warning::LogNotCompared {
                region: region_of(known),
                names: names(view, &uncompared).join(", "),
            });
        }
        warnings
    }

    /// Whether this node is a voter or learner of `scope`, and no other one is running and current.
    pub(crate) fn is_only_copy(&self, view: &NodeView<'_>, scope: Scope) -> bool {
        let Some(known) = self.context.announced(self.context.region_of(scope)) else {
            return false;
        };
        let me = self.context.me;
        let holders = Holders::of(view, &known, true);

        let is_other = |node: &NodeKey| *node != me && !has_stopped(view.node, *node);
        let has_copy = holders.current().contains(&me) || known.leader == me;
        has_copy && !holders.current().iter().any(is_other)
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
                self.voters.voter(scope).is_some_and(|it| it.has_quorum() && !it.has_slept())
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

/// The members of a group, by whether their copies are current.
struct Holders {
    /// Whether the leader still works. If not, all are behind.
    is_confirmed: bool,
    voters: Vec<NodeKey>,
    learners: Vec<NodeKey>,
    behind: Vec<NodeKey>,
}

impl Holders {
    fn of(view: &NodeView<'_>, known: &Announcement, is_confirmed: bool) -> Self {
        let announced = &known.trailer.learners;
        let is_current = |node: &NodeKey| is_confirmed && reaches(view, *node) != Some(false);

        let voters = known.voter_nodes().filter(|node| !announced.behind.contains(node));
        let (voters, absent): (Vec<_>, Vec<_>) = voters.partition(is_current);
        let (learners, lagging): (Vec<_>, Vec<_>) =
            announced.in_sync.iter().copied().partition(is_current);
        let behind = [absent, lagging, announced.behind.clone()].concat();
        Holders { is_confirmed, voters, learners, behind }
    }

    fn current(&self) -> BTreeSet<NodeKey> {
        self.voters.iter().chain(&self.learners).copied().collect()
    }
}

/// The labels of `nodes`, sorted.
fn names(view: &NodeView<'_>, nodes: &[NodeKey]) -> Vec<String> {
    let mut names = Vec::from_iter(nodes.iter().map(|node| label(view.node, *node)));
    names.sort_unstable();
    names.dedup();
    names
}

fn region_of(known: &Announcement) -> Option<String> {
    Some(known.group.region.clone()).filter(|region| !region.is_empty())
}

/// An offline learner is normal, so only voters count.
fn offline_voters(view: &NodeView<'_>, known: &Announcement) -> Option<Warning> {
    let offline = Vec::from_iter(known.voter_nodes().filter(|node| is_offline(view, *node)));
    if offline.is_empty() {
        return None;
    }

    let names = names(view, &offline).join(", ");
    Some(Warning::OfflineCopy { region: region_of(known), names })
}

/// Returns `None` if no other member may keep a copy.
fn why_only_one(view: &NodeView<'_>, known: &Announcement, only: NodeKey) -> Option<String> {
    let node = view.node;
    let region = &known.group.region;
    let all = node.announced_by_members().map(|(id, _)| id).chain([node.id()]);
    let may_keep =
        all.filter(|id| id.0 != only && may_vote(node, id) && is_in_scope(node, id, region));
    // The lowest rank is the member that will have a copy first.
    let rank = |id: NodeId| {
        let has_begun = known.trailer.learners.behind.contains(&id.0);
        (reaches(view, id.0) == Some(false), !has_begun, id.0)
    };
    let (is_asleep, _, best) = may_keep.map(rank).min()?;
    let name = label(node, best);
    Some(if is_asleep {
        format!("{name} gets a second copy when it is back")
    } else {
        format!("{name} has not caught up yet")
    })
}
