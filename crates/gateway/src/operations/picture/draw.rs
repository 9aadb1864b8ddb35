//! Builds the [`Picture`] from the nodes' reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use knhk_mesh::identity::NodeId;
use knhk_mesh::leaders::Group;
use knhk_mesh::survey::{Member, Report, Short, short};
use knhk_mesh::{AgentState, Path};

use super::MAX_NODES;
use super::gather::{Survey, is_cut_off};
use crate::types::Problem;
use crate::types::picture::{Picture, PictureLink, PictureNode, PictureRegion, PictureUpdate};

/// Limit on the updates shown, for messages and for records each.
const MAX_UPDATES: usize = 4;

/// A member with its index in the picture: that of its node, or of its region in a large mesh.
struct Placed<'a> {
    member: &'a Member,
    report: Option<&'a Report>,
    state: &'static str,
    place: usize,
}

type Places<'a> = BTreeMap<Short, Placed<'a>>;

pub(super) fn picture(survey: &Survey) -> Picture {
    let Survey { viewer, members, .. } = survey;
    let groups = viewer.leaders();
    let name_of = |id| members.iter().find(|one| one.id == id).map(|one| one.name.clone());
    let leader_of = |region: Option<&String>| {
        name_of(groups.iter().find(|group| group.region.as_ref() == region)?.leader)
    };
    let root = commonest_root(survey);
    let mut sorted: Vec<_> = members.iter().collect();
    // Shorter names come first, so that node-10 follows node-9.
    sorted.sort_by_key(|one| (one.region.len(), &one.region, one.name.len(), &one.name));
    let (mut nodes, mut regions, mut places) = (Vec::new(), Vec::new(), Places::new());
    for of_region in sorted.chunk_by(|a, b| a.region == b.region) {
        let name = of_region[0].region.clone();
        let leader = leader_of(Some(&name));
        let mut region = PictureRegion { name, leader, ..PictureRegion::default() };
        for &member in of_region {
            let state = state_of(survey, member, root);
            let agents = count(&mut region, member, state);
            let release = survey.versions.members.get(&member.id).map(|one| one.release.clone());
            if let Some(release) = &release {
                *region.releases.entry(release.clone()).or_default() += 1;
            }
            let mut place = regions.len();
            if members.len() <= MAX_NODES {
                place = nodes.len();
                let path = survey.paths.get(&member.id);
                nodes.push(PictureNode {
                    name: member.name.clone(),
                    number: survey.numbers.get(&member.id).copied(),
                    region: member.region.clone(),
                    role: role_of(&groups, &member.id).or_else(|| learner(survey, member)),
                    release,
                    state,
                    agents,
                    path: path.map(Path::name),
                    relay: path.and_then(Path::relay).and_then(name_of),
                });
            }
            let report = survey.reports.get(&member.id).and_then(Option::as_ref);
            places.insert(short(&member.id.0), Placed { member, report, state, place });
        }
        regions.push(region);
    }
    Picture {
        mesh: viewer.mesh_id().to_string(),
        mesh_version: survey.versions.mesh,
        upgrade: survey.versions.pending().map(|pending| pending.to_string()),
        viewer: name_of(viewer.node_id()).unwrap_or_default(),
        viewer_number: survey.numbers.get(&viewer.node_id()).copied().unwrap_or_default(),
        refresh_ms: super::refresh_ms(members.len()),
        nodes,
        regions,
        leader: leader_of(None),
        copies: survey.copies.iter().cloned().map(Into::into).collect(),
        links: links(&places),
        updates: updates(&places),
        problems: survey.problems.iter().map(Problem::from).collect(),
        faults: survey.faults.clone(),
    }
}

fn commonest_root(survey: &Survey) -> Short {
    let mut roots: Vec<_> = survey.reports.values().flatten().map(|report| report.root).collect();
    roots.sort_unstable();
    let largest = roots.chunk_by(|a, b| a == b).max_by_key(|equal| equal.len());
    largest.map(|equal| equal[0]).unwrap_or_default()
}

fn state_of(survey: &Survey, member: &Member, root: Short) -> &'static str {
    let faults = survey.faults.as_ref();
    let is_cut = survey.numbers.get(&member.id).is_some_and(|i| is_cut_off(faults, *i));
    match survey.reports.get(&member.id) {
        Some(Some(report)) if is_cut || report.is_partitioned => "cut_off",
        Some(Some(report)) if report.root == root => "converged",
        Some(Some(_)) => "differs",
        None if faults.is_some_and(|faults| !faults.killed.is_empty()) => "killed",
        None if !member.is_off => "not_asked",
        _ => "silent",
    }
}

fn is_off(state: &str) -> bool {
    matches!(state, "killed" | "silent")
}

fn role_of(groups: &[Group], id: &NodeId) -> Option<&'static str> {
    if groups.iter().any(|group| group.leader == *id) {
        return Some("leader");
    }
    groups.iter().any(|group| group.voters.contains(id)).then_some("voter")
}

fn learner(survey: &Survey, member: &Member) -> Option<&'static str> {
    let mut names = survey.copies.iter().flat_map(|it| it.current.iter().chain(&it.behind));
    names.any(|name| *name == member.name).then_some("learner")
}

/// Adds a member and its agents to a region. Returns the number of its agents.
fn count(region: &mut PictureRegion, member: &Member, state: &'static str) -> u32 {
    *region.nodes.entry(state).or_default() += 1;
    let mut sum = 0;
    for (said, agents) in AgentState::ALL.into_iter().zip(member.agents) {
        if said != AgentState::Gone && agents > 0 {
            let shown = if is_off(state) { AgentState::Asleep } else { said };
            *region.agents.entry(shown.name()).or_default() += u64::from(agents);
            sum += agents;
        }
    }
    sum
}

fn links(places: &Places<'_>) -> Vec<PictureLink> {
    let mut links: BTreeMap<_, bool> = BTreeMap::new();
    for one in places.values() {
        for (peer, tree) in one.report.iter().flat_map(|report| &report.links) {
            if let Some(other) = places.get(peer)
                && other.place != one.place
                && !is_off(other.state)
            {
                let ends = (one.place.min(other.place), one.place.max(other.place));
                *links.entry(ends).or_default() |= tree;
            }
        }
    }
    links.into_iter().map(|((from, to), tree)| PictureLink { from, to, tree }).collect()
}

fn updates(places: &Places<'_>) -> Vec<PictureUpdate> {
    let mut frames: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for one in places.values() {
        for arrival in one.report.iter().flat_map(|report| &report.arrivals) {
            let frame = (Reverse(arrival.written_ms), arrival.frame);
            frames.entry(frame).or_default().push((one.place, arrival));
        }
    }
    let mut remaining = [MAX_UPDATES; 2];
    let updates = frames.into_values().filter_map(|mut arrivals| {
        let frame = arrivals.first()?.1;
        let author = places.get(&frame.author)?;
        let remaining = &mut remaining[usize::from(frame.is_message)];
        *remaining = remaining.checked_sub(1)?;
        arrivals.sort_by_key(|(_, arrival)| arrival.after_ms);
        let mut came_from = BTreeMap::new();
        for (to, arrival) in arrivals.iter().filter(|(to, _)| *to != author.place) {
            if let Some(via) = places.get(&arrival.via).filter(|via| via.place != *to) {
                came_from.entry(*to).or_insert(via.place);
            }
        }
        Some(PictureUpdate {
            id: HEXLOWER.encode(&frame.frame),
            author: author.member.name.clone(),
            origin: author.place,
            is_message: frame.is_message,
            at_ms: frame.written_ms,
            reached: arrivals.len(),
            took_ms: arrivals.last()?.1.after_ms,
            came_from,
        })
    });
    updates.collect()
}
