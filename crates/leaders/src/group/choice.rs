//! Which members should be the voters of a group. It is a pure function of what the leader knows.

use knhk_mesh_core::config::Level;
use knhk_mesh_core::membership::Relayed;

use crate::protocol::{NodeKey, VoterId};

/// Whether a candidate can vote now.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum State {
    /// It answers.
    #[default]
    Here,
    /// The leader has no link with it, and does not watch it.
    Unknown,
    /// It is a voter that has been silent for too short a time to be replaced.
    Quiet,
    /// It does not answer, and may come back.
    Away,
    /// It is about to stop, and may come back.
    Stopping,
    /// It is a voter that will never vote again.
    Gone,
}

/// A member that may lead, or a voter.
#[derive(Clone, Default)]
pub(crate) struct Candidate {
    pub(crate) node: NodeKey,
    pub(crate) region: String,
    pub(crate) zone: String,
    pub(crate) level: Level,
    pub(crate) is_always_on: bool,
    pub(crate) is_diskless: bool,
    /// Whether it is known to have a disk. An old member record says neither.
    pub(crate) has_disk: bool,
    pub(crate) is_founder: bool,
    /// Whether it may take the seats of a working majority, as the founder and admins may.
    pub(crate) may_displace: bool,
    /// Whether it may keep a copy as a learner.
    pub(crate) may_learn: bool,
    /// Whether it may get a new seat beside two always-on members.
    pub(crate) may_become_third: bool,
    /// Whether its log is known to have no entries that the leader has lost (ADR 0114).
    pub(crate) is_compared: bool,
    pub(crate) relayed: Relayed,
    /// Its id, if it is a voter.
    pub(crate) seat: Option<VoterId>,
    /// Its id, if it is a learner of a single voter.
    pub(crate) learner: Option<VoterId>,
    pub(crate) state: State,
}

impl Candidate {
    /// The sort key for a group of the level `wanted`; lower is better. A voter behind a relay
    /// ranks last, because it is lost together with the relay.
    pub(crate) fn rank(&self, wanted: Level) -> (bool, bool, bool) {
        (self.relayed == Relayed::Mostly, self.level != wanted, self.level == Level::Edge)
    }

    /// Whether it can be expected to vote now.
    pub(crate) fn is_awake(&self) -> bool {
        self.state <= State::Unknown
    }

    /// Whether it can have a seat while it is absent. Only an invitation compares a log, and Raft
    /// would overwrite the entries of a learner that the leader has lost.
    fn can_vote_uninvited(&self) -> bool {
        let has_usable_log = self.seat.is_some() || (self.learner.is_some() && self.is_compared);
        has_usable_log && self.state != State::Gone
    }
}

/// The voters that should not lead: the others are always on, and a majority without them.
pub(crate) fn standby_voters(all: &[Candidate]) -> Vec<NodeKey> {
    let voters: Vec<_> = all.iter().filter(|candidate| candidate.seat.is_some()).collect();
    if !are_most_always_on(&voters) {
        return Vec::new();
    }
    voters.iter().filter(|voter| !voter.is_always_on).map(|voter| voter.node).collect()
}

fn are_most_always_on(voters: &[&Candidate]) -> bool {
    2 * voters.iter().filter(|voter| voter.is_always_on).count() > voters.len()
}

/// The voters that a group of at most `max` should have; `None` if no choice has a working
/// majority.
pub(crate) fn plan(all: &[Candidate], max: usize, wanted: Level) -> Option<Vec<&Candidate>> {
    // Quiet voters keep their seats only while the majority does not depend on them.
    [State::Quiet, State::Unknown].into_iter().find_map(|worst| {
        let chosen = plan_with(all, worst, max, wanted)?;
        let awake = chosen.iter().filter(|candidate| candidate.is_awake()).count();
        (2 * awake > chosen.len()).then_some(chosen)
    })
}

/// Chooses among the candidates whose state is `worst` or better.
fn plan_with(
    all: &[Candidate],
    worst: State,
    max: usize,
    wanted: Level,
) -> Option<Vec<&Candidate>> {
    let voters: Vec<_> = all.iter().filter(|candidate| candidate.seat.is_some()).collect();
    let lasting: Vec<_> = voters.iter().copied().filter(|c| c.state != State::Gone).collect();
    let required = Requirements::of(all, &voters, &lasting, worst);
    let may_vote = |candidate: &&Candidate| required.are_met_by(candidate);
    let mut pool: Vec<_> = all.iter().filter(may_vote).filter(|c| c.state <= worst).collect();
    let count = max.min(pool.len()).saturating_sub(1) / 2 * 2 + 1;
    let chosen = choose(Vec::new(), &pool, count, wanted);
    let first = *chosen.first()?;
    if chosen.len() > 1 || max == 1 {
        return Some(chosen);
    }

    let mut absent: Vec<_> = lasting.iter().copied().filter(may_vote).collect();
    absent.retain(|voter| voter.state > worst);
    absent.sort_by_key(|voter| voter.state);
    if required.always_on
        && max >= 3
        && let Some(three) = fill_third_seat(all, &[&pool[..], &absent].concat(), worst, wanted)
    {
        return Some(three);
    }

    if let [only] = voters[..] {
        // A successor would not know that the log of a learner has yet to be compared.
        let owes_comparison = all.iter().any(|it| it.learner.is_some() && !it.is_compared);
        if owes_comparison && required.always_on && only.is_awake() && may_vote(&only) {
            return Some(vec![only]);
        }
        return Some(chosen);
    }
    if pool.len() == 2
        && let Some(&absent) = absent.first()
    {
        // Without a spare, keep the absent third voter: shrinking to one would risk everything on
        // one disk.
        pool.push(absent);
        return Some(pool);
    }
    // Three voters work again when any two return. So shrink to one only if that one is likely to
    // stay up, or if a voter is gone for good. One without a disk is, as soon as it stops.
    let will_lose_voter = required.disk && voters.iter().any(|voter| voter.is_diskless);
    let loses_voter = lasting.len() < voters.len() || will_lose_voter;
    (required.always_on || first.is_founder || loses_voter).then_some(chosen)
}

/// The first two of the `always_on` members, which have the absent voters last, and a member that
/// is not always on. The two are a majority, so it may sleep until one of them is lost.
fn fill_third_seat<'a>(
    all: &'a [Candidate],
    always_on: &[&'a Candidate],
    worst: State,
    wanted: Level,
) -> Option<Vec<&'a Candidate>> {
    let &[first, second, ..] = always_on else { return None };
    // A voter with a disk would take the seats of those without one.
    if first.is_diskless || second.is_diskless {
        return None;
    }

    let mut others: Vec<_> = all.iter().filter(|it| !it.is_always_on && !it.is_diskless).collect();
    others.retain(|other| other.seat.is_some() || other.may_become_third);
    if always_on.len() > 2 {
        // The restart of one of three must not copy the log to a laptop.
        others.retain(|other| other.seat.is_some() && other.state <= worst);
    } else if others.iter().any(|other| other.state <= worst) {
        others.retain(|other| other.state <= worst);
    } else if second.state <= worst {
        // One that has a log can catch up from either of the two when it returns.
        others.retain(|other| other.can_vote_uninvited());
    } else {
        return None;
    }

    let chosen = choose(vec![first, second], &others, 3, wanted);
    (chosen.len() == 3).then_some(chosen)
}

/// What a member needs in order to vote.
struct Requirements {
    always_on: bool,
    /// Any member can call itself always on. That counts for all of them only if such members have
    /// most seats already, so that it displaces no majority.
    believes_all: bool,
    disk: bool,
}

impl Requirements {
    /// `lasting` are the `voters` that can vote again. Other members matter only if their state is
    /// `worst` or better: one that is absent and has no seat keeps nobody from voting.
    fn of(all: &[Candidate], voters: &[&Candidate], lasting: &[&Candidate], worst: State) -> Self {
        // A voter without a disk never returns, so two restarts would end the group for good.
        let disk = lasting.iter().any(|voter| voter.has_disk);
        let believes_all = are_most_always_on(voters);
        let mut required = Requirements { always_on: true, believes_all, disk };
        let available = || all.iter().filter(|candidate| candidate.state <= worst);

        // An always-on voter that stops does not give its seat to a laptop, which might be asleep
        // when it returns.
        let keeps_always_on = believes_all && are_most_always_on(lasting);
        required.always_on = keeps_always_on || available().any(|it| required.are_met_by(it));

        required.disk |= available().any(|it| it.has_disk && required.are_met_by(it));
        required
    }

    const fn are_met_by(&self, candidate: &Candidate) -> bool {
        let is_always_on = candidate.is_always_on && (self.believes_all || candidate.may_displace);
        (is_always_on || !self.always_on) && !(candidate.is_diskless && self.disk)
    }
}

/// Adds members of `pool` until `count` are `chosen`: first those that need no relay, then those
/// of the level `wanted`, and from as many regions and zones as possible. A single one is the
/// founder if possible. Among equally good ones, those that vote stay.
fn choose<'a>(
    mut chosen: Vec<&'a Candidate>,
    pool: &[&'a Candidate],
    count: usize,
    wanted: Level,
) -> Vec<&'a Candidate> {
    for _ in chosen.len()..count {
        let others = pool.iter().filter(|other| chosen.iter().all(|c| c.node != other.node));
        let best = others.copied().min_by_key(|other| {
            let in_region = || chosen.iter().filter(|c| c.region == other.region);
            let in_zone = in_region().filter(|c| c.zone == other.zone);
            let spread = (in_region().count(), in_zone.count());
            let yields_to_founder = count == 1 && !other.is_founder;
            // Any member can also give itself the level that is wanted.
            let usurps = count == 1 && other.seat.is_none() && !other.may_displace;
            // A few relayed links may be due to the networks of others, so they only break a tie.
            let rest = (other.relayed, other.seat.is_none(), other.state, !other.is_always_on);
            (usurps, other.rank(wanted), yields_to_founder, spread, rest)
        });
        chosen.extend(best);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each candidate is a region and a zone. A star marks a voter, C a coordinator, F the founder
    /// and O an always-on member. U, Q, A, S and G are the states other than `Here`. The result is
    /// empty if nothing can change. P and M mark members that are partly or mostly relayed, and D
    /// one without a disk. A question mark stands for one that does not say whether it has a disk,
    /// N for one that is no admin, and L for a learner. X marks a log that was not compared, and V
    /// a member of a mesh at protocol version 7.
    fn chosen(candidates: &str, max: usize) -> Vec<u8> {
        use State::{Away, Gone, Here, Quiet, Stopping, Unknown};
        let states = [('U', Unknown), ('Q', Quiet), ('A', Away), ('S', Stopping), ('G', Gone)];
        let all = candidates.split(' ').zip(0..).map(|(text, number)| Candidate {
            node: [number; 32],
            region: text[..1].into(),
            zone: text[1..2].into(),
            level: if text.contains('C') { Level::Coordinator } else { Level::Edge },
            is_always_on: text.contains('O'),
            is_diskless: text.contains('D'),
            has_disk: !text.contains(['D', '?']),
            is_founder: text.contains('F'),
            may_displace: !text.contains('N'),
            may_learn: true,
            may_become_third: !text.contains('V'),
            is_compared: !text.contains('X'),
            relayed: match text {
                _ if text.contains('M') => Relayed::Mostly,
                _ if text.contains('P') => Relayed::Partly,
                _ => Relayed::Never,
            },
            seat: text.ends_with('*').then_some(number.into()),
            learner: text.contains('L').then_some(number.into()),
            state: states.iter().find(|(mark, _)| text.contains(*mark)).map_or(Here, |s| s.1),
        });
        let all = Vec::from_iter(all);
        let chosen = plan(&all, max, Level::Coordinator).unwrap_or_default();
        chosen.iter().map(|chosen| chosen.node[0]).collect()
    }

    #[test]
    fn voters_are_an_odd_number_spread_over_regions_and_zones_and_change_only_for_that() {
        assert_eq!(chosen("a1* a1", 3), [0]);
        assert_eq!(chosen("a1* a1 a1* a1*", 5), [0, 2, 3]);
        assert_eq!(chosen("a1* a1* a1* a2 a3", 3), [0, 3, 4]);
        assert_eq!(chosen("a1* a2* a3* b1 b2 c1", 3), [0, 3, 5]);
        assert_eq!(chosen("a1* b1* c1* a1C a1C", 3), [3, 4, 1]);
    }

    #[test]
    fn a_voter_is_replaced_by_a_member_that_is_here_and_keeps_its_seat_without_one() {
        assert_eq!(chosen("a1* a1* a1Q* a1", 3), [0, 1, 2]);
        assert_eq!(chosen("a1* a1* a1A* b1A a1U a1", 3), [0, 1, 5]);
        assert_eq!(chosen("a1* a1* a1A* b1A", 3), [0, 1, 2]);
        assert_eq!(chosen("a1* a1F* a1G*", 3), [1]);
        assert_eq!(chosen("a1* a1F", 3), [1]);
    }

    #[test]
    fn a_member_that_needs_a_relay_votes_only_if_no_other_can() {
        assert_eq!(chosen("a1* b1CM* a1P* a1 a1", 3), [0, 3, 4]);
        assert_eq!(chosen("a1* b1P* c1P* a1 a1", 3), [0, 1, 2]);
        assert_eq!(chosen("a1* a1M* a1M* a1P", 3), [0, 3, 1]);
        assert_eq!(chosen("a1* a1M a1M a1A", 3), [0, 1, 2]);
    }

    #[test]
    fn a_voter_that_stops_leaves_a_majority_or_the_founder_behind() {
        assert_eq!(chosen("a1* a1* a1S*", 3), [0, 1, 2]);
        assert_eq!(chosen("a1* a1S* a1Q* a1", 3), [0, 2, 3]);
        assert_eq!(chosen("a1* a1S* a1A* a1", 3), [0, 3, 2]);
        assert_eq!(chosen("a1F* a1Q* a1S*", 3), [0]);
        assert_eq!(chosen("a1* a1FQ* a1S*", 3), [0; 0]);
        assert_eq!(chosen("a1* a1FQ* a1G*", 3), [0]);
        assert_eq!(chosen("a1* a1* a1S* a1A* a1A*", 3), [0, 1, 3]);
        assert_eq!(chosen("a1FS* a1", 3), [1]);
        assert_eq!(chosen("a1FG* a1A", 3), [0; 0]);
    }

    #[test]
    fn a_member_without_a_disk_votes_only_if_none_with_a_disk_can() {
        assert_eq!(chosen("a1F* a1D a1D", 3), [0]);
        assert_eq!(chosen("a1F* a1DO a1DO a1DO", 3), [0]);
        assert_eq!(chosen("a1F* a1D a1 a1", 3), [0, 2, 3]);
        assert_eq!(chosen("a1* a1* a1A* a1D", 3), [0, 1, 2]);
        assert_eq!(chosen("a1FS* a1D a1D", 3), [0; 0]);
        assert_eq!(chosen("a1FG* a1D a1D a1D", 3), [1, 2, 3]);

        assert_eq!(chosen("a1DF* a1D a1D a1A", 3), [0, 1, 2]);
        assert_eq!(chosen("a1DF* a1D* a1D* a1", 3), [3]);
        assert_eq!(chosen("a1DF* a1D* a1*", 3), [2]);
        assert_eq!(chosen("a1DO* a1DO* a1DO* a1", 3), [0, 1, 2]);

        assert_eq!(chosen("a1DF* a1D* a1?*", 3), [0, 1, 2]);
        assert_eq!(chosen("a1F* a1D a1? a1?", 3), [0, 2, 3]);
    }

    #[test]
    fn one_or_three_always_on_members_vote_alone_unless_none_is_here_or_has_a_seat() {
        assert_eq!(chosen("a1F* a1* a1* a1O", 3), [3]);
        assert_eq!(chosen("a1F a1O a1O* a1O", 3), [2, 1, 3]);
        assert_eq!(chosen("a1F a1O* a1O* a1OA*", 3), [1, 2, 3]);
        assert_eq!(chosen("a1F a1O* a1OS* a1OA*", 3), [1]);
        assert_eq!(chosen("a1OS* a1F a1 a1", 3), [0; 0]);
        assert_eq!(chosen("a1OG* a1F a1 a1", 3), [1, 2, 3]);
        assert_eq!(chosen("a1* a1* a1A* a1OA a1", 3), [0, 1, 4]);
    }

    #[test]
    fn two_always_on_members_share_the_votes_with_a_third_that_has_a_disk() {
        assert_eq!(chosen("a1O* a1O a1", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1O a1 a1 a1 a1", 5), [0, 1, 2]);
        assert_eq!(chosen("a1F* a1* a1* a1O a1O", 3), [3, 4, 0]);
        assert_eq!(chosen("a1O* a2O* a1* a3", 3), [0, 1, 3]);
        assert_eq!(chosen("a1O* a1O* a1M* a1", 3), [0, 1, 3]);
        assert_eq!(chosen("a1O* a1O* a1OG* a1", 3), [0, 1, 3]);
        assert_eq!(chosen("a1O* a1O* a1* a1O", 3), [0, 1, 3]);

        assert_eq!(chosen("a1O* a1O a1", 1), [0]);
        assert_eq!(chosen("a1O* a1O a1", 2), [0]);
        assert_eq!(chosen("a1O* a1O a1A", 3), [0]);
        assert_eq!(chosen("a1O* a1OA a1", 3), [0]);
        assert_eq!(chosen("a1O* a1O a1D", 3), [0]);
        assert_eq!(chosen("a1O* a1OD a1", 3), [0]);
        assert_eq!(chosen("a1OD* a1OD a1", 3), [0]);
    }

    #[test]
    fn the_third_voter_may_sleep_and_no_laptop_replaces_an_always_on_voter() {
        assert_eq!(chosen("a1O* a1O* a1Q* a1", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1O* a1A*", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1O* a1S*", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1O* a1A* a1", 3), [0, 1, 3]);
        assert_eq!(chosen("a1O* a1O* a1G* a1", 3), [0, 1, 3]);
        assert_eq!(chosen("a1O* a1O* a1G*", 3), [0]);
        assert_eq!(chosen("a1O* a1OL a1AL", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1OAL a1L", 3), [0]);

        assert_eq!(chosen("a1O* a1OA* a1* a1", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1OS* a1*", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1OS* a1A* a1", 3), [0, 1, 3]);
        assert_eq!(chosen("a1O* a1OS* a1Q*", 3), [0]);
        assert_eq!(chosen("a1OS* a1OA* a1F*", 3), [0; 0]);
        assert_eq!(chosen("a1O* a1OA* a1* a1O", 3), [0, 3, 2]);
        assert_eq!(chosen("a1* a1ON* a1OG* a1", 3), [1]);
    }

    #[test]
    fn an_absent_learner_gets_the_third_seat_only_if_its_log_was_compared() {
        assert_eq!(chosen("a1O* a1OL a1ALX", 3), [0]);
        assert_eq!(chosen("a1O* a1OLX a1AL", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1OL a1LX", 3), [0, 1, 2]);
        assert_eq!(chosen("a1O* a1O* a1AX*", 3), [0, 1, 2]);

        assert_eq!(chosen("a1O* a1OFL a1ALX", 3), [0]);
        assert_eq!(chosen("a1OS* a1OFL a1ALX", 3), [1]);
    }

    #[test]
    fn nobody_gets_or_loses_the_third_seat_at_protocol_version_7() {
        assert_eq!(chosen("a1OV* a1OV a1V", 3), [0]);
        assert_eq!(chosen("a1OV* a1OVL a1AVL", 3), [0]);
        assert_eq!(chosen("a1OV* a1OV* a1V*", 3), [0, 1, 2]);
    }

    #[test]
    fn only_the_founder_or_an_admin_displaces_a_working_majority() {
        assert_eq!(chosen("a1F* a1N* a1N* a1ON", 3), [0, 1, 2]);
        assert_eq!(chosen("a1F* a1N* a1N* a1ON a1ON a1ON", 3), [0, 1, 2]);
        assert_eq!(chosen("a1ON* a1F* a1N*", 3), [0, 1, 2]);
        assert_eq!(chosen("a1ON* a1F* a1NG*", 3), [1]);
        assert_eq!(chosen("a1ON* a1NS* a1NA*", 3), [0; 0]);
        assert_eq!(chosen("a1F* a1ON", 3), [0]);
        assert_eq!(chosen("a1F* a1CN", 3), [0]);
        assert_eq!(chosen("a1FO* a1OCN", 3), [0]);

        assert_eq!(chosen("a1F* a1C", 3), [1]);
        assert_eq!(chosen("a1FS* a1ON", 3), [1]);
        assert_eq!(chosen("a1ON* a1F a1", 3), [0]);
        assert_eq!(chosen("a1FO* a1ON a1N", 3), [0, 1, 2]);
        assert_eq!(chosen("a1ON* a1ON* a1FA*", 3), [0, 1, 2]);
    }
}
