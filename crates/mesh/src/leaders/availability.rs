//! Says whether the loss of one machine stops a group of voters, and what would end that. It goes
//! by the announced voters and the member records, so any member can tell.

use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::membership::Relayed;
use knhk_mesh_core::node::Node;
use knhk_mesh_leaders::members::{allows_third_voter, is_gone, label, may_displace};
use knhk_mesh_leaders::protocol::{Announcement, NodeKey};
use knhk_mesh_node::members::{Presence, labels, members, presence};
use knhk_mesh_node::node_task::NodeView;

use crate::health::warning::tasks_of;

/// The fewest voters that outlive the loss of one.
const ENOUGH_VOTERS: usize = 3;

/// The voters of a group, and the members that could join them.
pub(super) struct Availability {
    /// The region of the group; `None` for the mesh.
    region: Option<String>,
    /// Whether the configuration asks for a single voter.
    wants_one_voter: bool,
    /// Whether the protocol version of the mesh gives two always-on members a third voter.
    allows_third_voter: bool,
    voters: Vec<Member>,
    /// The other members of the scope that may vote and have a disk.
    spares: Vec<Member>,
    /// The names of the remaining members of the scope.
    cannot_vote: Vec<String>,
}

struct Member {
    name: String,
    state: State,
    is_always_on: bool,
    has_disk: bool,
    /// Whether it is the founder or an admin, which may displace a working majority.
    may_displace: bool,
    needs_relay: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Current,
    /// It is online, and the leader lacks its answers or reports that it lags.
    Behind,
    Offline,
    /// It has left, or was retired, frozen or denied.
    Gone,
}

impl Member {
    fn of(view: &NodeView<'_>, known: &Announcement, id: NodeId, name: String) -> Self {
        let node = view.node;
        let state = if is_gone(node, id.0) {
            State::Gone
        } else if is_offline(view, id.0) {
            State::Offline
        } else if id.0 != known.leader && known.trailer.learners.behind.contains(&id.0) {
            State::Behind
        } else {
            State::Current
        };

        Member {
            name,
            state,
            is_always_on: node.is_always_on(&id),
            has_disk: !node.is_diskless(&id),
            may_displace: may_displace(node, &known.group, id.0),
            needs_relay: node.reliance_of(&id).relayed == Relayed::Mostly,
        }
    }
}

impl Availability {
    /// `region_voters` is the number of voters that the group of a region should have.
    pub(super) fn of(view: &NodeView<'_>, known: &Announcement, region_voters: usize) -> Self {
        let node = view.node;
        let region = Some(known.group.region.clone()).filter(|region| !region.is_empty());

        let mut voters = Vec::new();
        for key in known.voter_nodes() {
            voters.push(Member::of(view, known, NodeId(key), label(node, key)));
        }
        voters.sort_by(|a, b| a.name.cmp(&b.name));

        let mut spares = Vec::new();
        let mut cannot_vote = Vec::new();
        for (id, name) in labels(&members(node)) {
            let is_voter = known.voter_nodes().any(|key| key == id.0);
            if is_voter || !is_in_scope(node, &id, &known.group.region) {
                continue;
            }

            // A voter without a disk is lost with each restart, so it is no remedy.
            if may_vote(node, &id) && !node.is_diskless(&id) {
                spares.push(Member::of(view, known, id, name));
            } else {
                cannot_vote.push(name);
            }
        }
        spares.sort_by(|a, b| (a.state, &a.name).cmp(&(b.state, &b.name)));

        let wants_one_voter = region.is_some() && region_voters == 1;
        let allows_third_voter = allows_third_voter(node);
        Availability { region, wants_one_voter, allows_third_voter, voters, spares, cannot_vote }
    }

    /// The voters that the group cannot do without now. Those are all if it lacks a majority.
    pub(super) fn single_points_of_failure(&self) -> Vec<String> {
        if self.online() < self.majority() {
            return self.voters.iter().map(|voter| voter.name.clone()).collect();
        }

        let current = self.voters.iter().filter(|voter| voter.state == State::Current);
        let current = Vec::from_iter(current.map(|voter| voter.name.clone()));
        if current.len() > self.majority() { Vec::new() } else { current }
    }

    /// One line for people.
    pub(super) fn in_words(&self) -> String {
        let tasks = tasks_of(self.region.as_deref());
        let (majority, voters, online) = (self.majority(), self.voters.len(), self.online());
        let needed = self.single_points_of_failure();

        let mut line = match &self.voters[..] {
            [only] if only.state == State::Gone => {
                return format!("{tasks} have lost their only voter, {}", only.name);
            }
            [only] => format!(
                "{tasks} stop while {} is offline, because it is the only voter. To end that, {}",
                only.name,
                self.remedy_for_one_voter(only)
            ),
            _ if online < majority => {
                return format!(
                    "{tasks} need {majority} of the {voters} voters, and this node reaches {online}"
                );
            }
            _ if needed.is_empty() => {
                format!("no single machine can stop {tasks}{}", self.conditions())
            }
            _ => format!("{tasks} stop if {} fails, until {}", needed.join(" or "), self.awaited()),
        };

        if let Some(laptop) = self.only_voter_that_may_sleep() {
            line += "; a third machine with `--always-on` would replace ";
            line += &laptop.name;
        } else if let Some(spare) = self.always_on_without_seat() {
            line += "; ";
            line += &spare.name;
            line += " is always on, but takes over only as an admin";
        }
        line
    }

    const fn majority(&self) -> usize {
        self.voters.len() / 2 + 1
    }

    fn online(&self) -> usize {
        self.voters.iter().filter(|voter| voter.state <= State::Behind).count()
    }

    /// What would give a group with the voter `only` three voters.
    fn remedy_for_one_voter(&self, only: &Member) -> String {
        if self.wants_one_voter {
            return "set `leader_count` of the region to 3".into();
        }

        let mut able = Vec::from_iter([only].into_iter().chain(&self.spares));
        let mut steps = Vec::new();
        if !only.has_disk {
            if only.is_always_on {
                // It keeps its vote against members that may sleep, and shares it only with a disk.
                steps.push("give it a data folder".into());
            } else {
                able.remove(0);
            }
        }

        let always_on = able.iter().filter(|member| member.is_always_on).count();
        let needs_third_voter = self.prefers_always_on() && always_on < ENOUGH_VOTERS;
        if needs_third_voter && !self.allows_third_voter {
            steps.push("upgrade all members".into());
        }

        steps.push(self.missing_members(able, only));
        steps.join(", then ")
    }

    /// The machines to add or to start, if the `able` members can vote in a group of three.
    fn missing_members(&self, able: Vec<&Member>, only: &Member) -> String {
        // One always-on member votes alone, so that all others may sleep.
        let always_on = able.iter().filter(|member| member.is_always_on).count();
        let prefers_always_on = self.prefers_always_on();
        let lacks_always_on = prefers_always_on && always_on < 2;

        let machines = match (ENOUGH_VOTERS.saturating_sub(able.len()), lacks_always_on) {
            (0 | 1, true) => "a second machine with `--always-on`",
            (2, true) => "a second machine with `--always-on`, and a third member",
            (0, false) => return next_voters(able, only, prefers_always_on),
            (1, _) => "one more machine",
            (2, _) => "two more machines",
            _ => "three machines with a data folder",
        };
        let place = if self.region.is_some() { " to the region" } else { "" };
        match &self.cannot_vote[..] {
            [] => format!("add {machines}{place}"),
            [name] => format!("add {machines}{place} ({name} cannot vote)"),
            names => format!("add {machines}{place} ({} members cannot vote)", names.len()),
        }
    }

    /// Whether an always-on member has the votes, or will get them.
    fn prefers_always_on(&self) -> bool {
        if self.voters.iter().filter(|voter| voter.is_always_on).count() >= self.majority() {
            return true;
        }

        let mut all = self.voters.iter().chain(&self.spares);
        all.any(|member| member.is_always_on && member.has_disk && member.may_displace)
    }

    /// What a group that can spare a voter still depends on.
    fn conditions(&self) -> String {
        let mut conditions = String::new();
        if let Some(laptop) = self.only_voter_that_may_sleep() {
            conditions = format!(" while {} is online", laptop.name);
        }

        // Member records say that links are relayed, but not whether there is a second relay.
        if self.voters.iter().filter(|voter| voter.needs_relay).count() > 1 {
            conditions += ", unless it is the only relay between the voters";
        }
        conditions
    }

    /// What has to happen to the voters that are not current.
    fn awaited(&self) -> String {
        let mut events = Vec::new();
        for Member { name, state, .. } in &self.voters {
            match state {
                State::Current => {}
                State::Behind => events.push(format!("{name} has caught up")),
                State::Offline => events.push(format!("{name} is back")),
                State::Gone => events.push(format!("{name} is replaced")),
            }
        }

        // Of five voters, one more is enough.
        let is_one_enough = self.voters.len() - events.len() == self.majority();
        events.join(if is_one_enough { " or " } else { " and " })
    }

    /// The third voter beside two that are always on.
    fn only_voter_that_may_sleep(&self) -> Option<&Member> {
        let may_sleep = Vec::from_iter(self.voters.iter().filter(|voter| !voter.is_always_on));
        match may_sleep[..] {
            [laptop] if self.voters.len() == ENOUGH_VOTERS => Some(laptop),
            _ => None,
        }
    }

    /// An always-on member that has no seat, because it may not displace voters that may sleep.
    fn always_on_without_seat(&self) -> Option<&Member> {
        if self.prefers_always_on() {
            return None;
        }
        self.spares.iter().find(|spare| spare.is_always_on)
    }
}

/// The remedy if the `able` members are enough, and some of them have yet to join `only`.
fn next_voters(mut able: Vec<&Member>, only: &Member, prefers_always_on: bool) -> String {
    if prefers_always_on {
        able.sort_by_key(|member| !member.is_always_on);
        // Beside two always-on members, any third one will do.
        able[2..].sort_by_key(|member| member.state);
    }
    able.truncate(ENOUGH_VOTERS);
    able.retain(|member| member.name != only.name);

    let offline = able.iter().filter(|member| member.state == State::Offline);
    let offline = Vec::from_iter(offline.map(|member| &member.name[..]));
    if offline.is_empty() {
        "keep the other members online until two of them vote".into()
    } else {
        format!("start {}", offline.join(" and "))
    }
}

/// Whether any other member of `region`, which is empty for the mesh, may take over a vote of this
/// node when it leaves. One without a disk does that too.
pub(crate) fn has_possible_successor(node: &Node, region: &str) -> bool {
    let mut others = members(node).into_iter().skip(1);
    others.any(|(id, _)| may_vote(node, &id) && is_in_scope(node, &id, region))
}

/// Whether the pass and the build of a member let it vote.
pub(super) fn may_vote(node: &Node, id: &NodeId) -> bool {
    node.may_lead(id) && !node.is_ephemeral(id) && !is_gone(node, id.0)
}

/// Whether a member belongs to `region`, which is empty for the mesh.
pub(super) fn is_in_scope(node: &Node, id: &NodeId, region: &str) -> bool {
    region.is_empty() || node.member(id).is_some_and(|member| member.region == region)
}

/// Whether `status` lists a member as offline.
pub(super) fn is_offline(view: &NodeView<'_>, key: NodeKey) -> bool {
    let id = NodeId(key);
    id != view.node.id() && presence(view, &id, view.is_linked(&id)) != Presence::Here
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each word is a member, and begins with its name of one letter. A star marks a voter, O an
    /// always-on member, F the founder or an admin, R one behind a relay, D one without a disk,
    /// and X one that cannot vote. B, A and G stand for behind, offline and gone.
    fn group(members: &str) -> Availability {
        let states = [('B', State::Behind), ('A', State::Offline), ('G', State::Gone)];
        let mut group = Availability {
            region: None,
            wants_one_voter: false,
            allows_third_voter: true,
            voters: Vec::new(),
            spares: Vec::new(),
            cannot_vote: Vec::new(),
        };
        for word in members.split(' ') {
            let state = states.iter().find(|(mark, _)| word.contains(*mark));
            let member = Member {
                name: word[..1].into(),
                state: state.map_or(State::Current, |(_, state)| *state),
                is_always_on: word.contains('O'),
                has_disk: !word.contains('D'),
                may_displace: word.contains('F'),
                needs_relay: word.contains('R'),
            };
            if word.contains('*') {
                group.voters.push(member);
            } else if word.contains('X') {
                group.cannot_vote.push(member.name);
            } else {
                group.spares.push(member);
            }
        }
        group
    }

    #[test]
    fn a_single_voter_is_named_with_what_would_give_its_group_three() {
        let cases = [
            ("a*", "add two more machines"),
            ("a* b", "add one more machine"),
            ("a* bX", "add two more machines (b cannot vote)"),
            ("a* b cX dX", "add one more machine (2 members cannot vote)"),
            ("aD*", "add three machines with a data folder"),
            ("a* b cA dA", "start c"),
            ("a* bA cA", "start b and c"),
            ("a* b c", "keep the other members online until two of them vote"),
            ("aO*", "add a second machine with `--always-on`, and a third member"),
            ("aO* b c", "add a second machine with `--always-on`"),
            ("aOA* b", "add a second machine with `--always-on`"),
            ("a* b cOFA", "add a second machine with `--always-on`"),
            ("aO* bO", "add one more machine"),
            ("aO* bO cA", "start c"),
            ("aO* b c dOA", "start d"),
            ("aOD* b c", "give it a data folder, then add a second machine with `--always-on`"),
            ("aOD* bOA c", "give it a data folder, then start b"),
            ("a* bO", "add one more machine; b is always on, but takes over only as an admin"),
        ];
        let risk = "tasks and claims stop while a is offline, because it is the only voter";
        for (members, remedy) in cases {
            let group = group(members);
            assert_eq!(group.in_words(), format!("{risk}. To end that, {remedy}"), "{members}");
            assert_eq!(group.single_points_of_failure(), ["a"], "{members}");
        }
    }

    #[test]
    fn a_group_that_can_spare_a_voter_says_what_it_still_depends_on() {
        let cases = [
            ("a* b* c*", ""),
            ("aO* bO* cO* d", ""),
            ("a* b* c* d* eA*", ""),
            (
                "aO* bO* c*",
                " while c is online; a third machine with `--always-on` would replace c",
            ),
            ("a* b* c* dO", "; d is always on, but takes over only as an admin"),
            ("a* bR* cR*", ", unless it is the only relay between the voters"),
        ];
        for (members, rest) in cases {
            let group = group(members);
            let line = format!("no single machine can stop tasks and claims{rest}");
            assert_eq!(group.in_words(), line, "{members}");
            assert!(group.single_points_of_failure().is_empty(), "{members}");
        }
    }

    #[test]
    fn a_group_that_lacks_voters_names_those_that_it_needs() {
        let asleep = "stop if a or b fails, until c is back; a third machine with `--always-on` \
                      would replace c";
        let cases = [
            ("a* b* cA*", "ab", "stop if a or b fails, until c is back"),
            ("a* b* cG*", "ab", "stop if a or b fails, until c is replaced"),
            ("a* bB* cA*", "a", "stop if a fails, until b has caught up and c is back"),
            ("a* b* c* dA* eA*", "abc", "stop if a or b or c fails, until d is back or e is back"),
            ("aO* bO* cA*", "ab", asleep),
            ("a* bA* cG*", "abc", "need 2 of the 3 voters, and this node reaches 1"),
            ("aG* b", "a", "have lost their only voter, a"),
        ];
        for (members, needed, rest) in cases {
            let group = group(members);
            assert_eq!(group.in_words(), format!("tasks and claims {rest}"), "{members}");
            assert_eq!(group.single_points_of_failure().concat(), needed, "{members}");
        }
    }

    #[test]
    fn a_third_voter_beside_two_always_on_members_needs_the_upgrade() {
        let cases = [
            ("aO* bO cA", "upgrade all members, then start c"),
            ("aO* bO cOA", "start c"),
            ("a* b cA", "start c"),
        ];
        for (members, remedy) in cases {
            let line = Availability { allows_third_voter: false, ..group(members) }.in_words();
            assert!(line.ends_with(&format!("To end that, {remedy}")), "{members}: {line}");
        }
    }

    #[test]
    fn the_remedy_of_a_region_is_in_that_region() {
        let mut group = Availability { region: Some("eu".into()), ..group("a* b") };
        assert!(group.in_words().starts_with("the tasks and claims of region eu stop while a "));
        assert!(group.in_words().ends_with("add one more machine to the region"));

        group.wants_one_voter = true;
        assert!(group.in_words().ends_with("set `leader_count` of the region to 3"));
    }
}
