//! What a leader does besides answering: it announces its group, lets claims expire, keeps the
//! number of voters, and founds the groups of regions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::config::Level;
use knhk_mesh_core::identity::{NodeId, Scope};
use openraft::ChangeMembers;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Announcement, Answer, GroupId, Request, Rpc, encode};
use super::table::{Command, Import, Key, VoterId};
use super::voter::Voter;

/// How often a leader looks at the members.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// A voter that was silent for this long is replaced.
const REPLACE_AFTER: Duration = Duration::from_secs(30);
/// A node that could not join is not asked again for this long.
const PAUSE: Duration = Duration::from_secs(10);
/// How long a change of the voters may take.
const CHANGE: Duration = Duration::from_secs(60);
/// While there are claims, the clock is written at least this often, because a restart loses the
/// time since the last batch.
const TICK_EVERY: Duration = Duration::from_secs(30);
/// From this many candidates on, the group of the mesh has five voters instead of three.
const FIVE_FROM: usize = 15;

/// A member that may lead.
#[derive(Clone, Default)]
struct Candidate {
    node: Key,
    region: String,
    zone: String,
    level: Level,
    /// Its id, if it is a voter that need not be replaced.
    voter: Option<VoterId>,
}

impl Candidate {
    /// The least value is the best for a group of the level `wanted`.
    fn rank(&self, wanted: Level) -> (bool, bool) {
        (self.level != wanted, self.level == Level::Edge)
    }
}

/// Waits until `voter` leads a majority; `None` if it has stopped.
async fn until_leading(voter: &Voter) -> Option<()> {
    while !voter.has_quorum() {
        if voter.leads().is_some() {
            sleep(voter.context.settings.heartbeat).await;
        } else {
            voter.raft.wait(None).metrics(|now| now.state.is_leader(), "").await.ok()?;
            voter.raft.is_initialized().await.ok()?;
        }
    }
    Some(())
}

/// Announces the group whenever it changes, and advances the clock of its table.
pub(super) async fn announce_and_tick(voter: Arc<Voter>) {
    let mut announced = None;
    while until_leading(&voter).await.is_some() {
        if !voter.is_current() || needs_tick(&voter) {
            voter.propose(Command::Tick).await;
        }
        if let Some(new) = announcement(&voter).filter(|new| announced.as_ref() != Some(new)) {
            let scope = new.group.scope();
            let mut told = new.clone();
            let written = voter.context.peers.with_node(move |task| {
                let member =
                    |voter: &(VoterId, Key)| task.node.member(&NodeId(voter.1)).unwrap_or_default();
                told.voters.sort_by_key(|voter| member(voter).level != Level::Coordinator);
                spread(&mut told.voters, |voter| member(voter).region);
                task.node.announce_group(task.now, scope, &encode(&told), task.effects)
            });
            announced = (written.await == Some(true)).then_some(new);
        }
        sleep(if announced.is_some() { CHECK_EVERY } else { CHECK_EVERY / 20 }).await;
    }
}

/// Puts one voter of each region first. The first three are the coordinators, and the loss of one
/// region must leave two of them.
fn spread<V: Copy, R: Ord>(voters: &mut Vec<V>, region_of: impl Fn(&V) -> R) {
    let mut regions = BTreeSet::new();
    let (first, rest): (Vec<V>, Vec<V>) = voters.iter().partition(|v| regions.insert(region_of(v)));
    *voters = [first, rest].concat();
}

fn needs_tick(voter: &Voter) -> bool {
    let state = voter.log.state();
    let times = state.table.next_expiry().zip(state.last_batch);
    times.is_some_and(|(expiry, last)| last.elapsed() >= expiry.min(TICK_EVERY))
}

pub(super) fn announcement(voter: &Voter) -> Option<Announcement> {
    let vote = voter.leads().filter(|_| voter.log.state().table.is_open)?;
    let members = voter.members();
    let with_node = |id| Some((id, *members.membership().get_node(&id)?));
    Some(Announcement {
        group: voter.log.owner.group.clone(),
        term: (vote.leader_id.term, voter.log.owner.id),
        index: members.log_id().map_or(0, |id| id.index),
        leader: voter.context.me,
        voters: members.voter_ids().filter_map(with_node).collect(),
    })
}

/// Keeps the number of voters, and founds the groups of regions. A step that fails is repeated.
pub(super) async fn recruit(voter: Arc<Voter>) {
    let mut recruiter = Recruiter { voter, paused: BTreeMap::new(), imports: BTreeMap::new() };
    while until_leading(&recruiter.voter).await.is_some() {
        if recruiter.voter.is_current() && recruiter.voter.log.state().table.is_open {
            let _ = timeout(CHANGE, recruiter.check()).await;
        }
        sleep(CHECK_EVERY).await;
    }
}

struct Recruiter {
    voter: Arc<Voter>,
    /// The nodes that could not join, and when they may be asked again.
    paused: BTreeMap<Key, Instant>,
    /// What the founder of each region has not got yet.
    imports: BTreeMap<String, VecDeque<Import>>,
}

impl Recruiter {
    async fn check(&mut self) -> Option<()> {
        let mut all = self.candidates().await?;
        let group = self.voter.log.owner.group.clone();
        let most = match group.scope() {
            Scope::Region => {
                all.retain(|candidate| candidate.region == group.region);
                self.voter.context.settings.region_voters
            }
            Scope::Mesh if all.len() >= FIVE_FROM => 5,
            Scope::Mesh => 3,
        };
        // Nodes that never failed come first, so that many dead ones do not hide a living one.
        self.paused.retain(|_, until| until.elapsed() < 60 * PAUSE);
        all.sort_by_key(|c| self.paused.get(&c.node).filter(|_| c.voter.is_none()).copied());
        let is_paused = |node| self.paused.get(&node).is_some_and(|until| Instant::now() < *until);
        all.retain(|candidate| candidate.voter.is_some() || !is_paused(candidate.node));
        // A node that has refused must not keep a place empty by its level.
        let has_refused = |node| self.paused.get(&node).is_some_and(|at| at.elapsed() < PAUSE);
        let refusing = all.iter_mut().filter(|c| c.voter.is_none() && has_refused(c.node));
        refusing.for_each(|candidate| candidate.level = Level::Edge);
        let level = if group.region.is_empty() { Level::Coordinator } else { Level::Aggregator };
        self.change_voters(&choose(&all, most, level), most).await;
        let regions: BTreeSet<&String> = all.iter().map(|candidate| &candidate.region).collect();
        for &region in regions.iter().filter(|_| regions.len() > 1) {
            if self.voter.context.announced(region).is_none() {
                let there = all.iter().filter(|candidate| candidate.region == *region);
                let first = there.min_by_key(|candidate| candidate.rank(Level::Aggregator))?;
                self.found(GroupId { region: region.clone(), ..group.clone() }, first.node).await;
            }
        }
        Some(())
    }

    /// The members that may lead, this node first.
    async fn candidates(&self) -> Option<Vec<Candidate>> {
        let all = self.voter.context.peers.with_node(|task| {
            let node = &*task.node;
            let own = (node.id(), &node.settings().region[..], &node.settings().zone[..]);
            let peers = node.registry().all().filter_map(|peer| node.registry().get(peer));
            let peers = peers.filter(|peer| peer.is_member() && node.may_lead(&peer.id));
            let all = [own].into_iter().chain(peers.map(|peer| (peer.id, peer.region, peer.zone)));
            Vec::from_iter(all.map(|(id, region, zone)| Candidate {
                node: id.0,
                region: region.into(),
                zone: zone.into(),
                level: node.member(&id).map_or(Level::Edge, |member| member.level),
                voter: None,
            }))
        });
        let mut all = all.await?;
        let members = self.voter.members();
        for id in members.voter_ids().filter(|id| self.voter.silence_of(*id) < REPLACE_AFTER) {
            let node = members.membership().get_node(&id)?;
            all.iter_mut().filter(|c| c.node == *node).for_each(|c| c.voter = Some(id));
        }
        Some(all)
    }

    /// Asks `node` to keep a log for `group`.
    async fn invite(&mut self, group: GroupId, node: Key) -> Option<VoterId> {
        let context = &self.voter.context;
        let limit = 2 * context.settings.failover;
        match context.peers.ask(node, &Request::Join(group), limit).await {
            Some(Answer::Joined(id)) => return Some(id),
            // It may not know this node yet.
            Some(_) => self.paused.insert(node, Instant::now()),
            None => self.paused.insert(node, Instant::now() + PAUSE),
        };
        None
    }

    /// Lets the new ones among `chosen` catch up, and then makes them the voters in one change.
    async fn change_voters(&mut self, chosen: &[&Candidate], most: usize) -> Option<()> {
        let voter = Arc::clone(&self.voter);
        let members = voter.members();
        let configs = members.membership().get_joint_config();
        // Two of three voters go on without a spare one, because a single one can lose its disk.
        if chosen.len() == 1 && most > 1 && configs.iter().all(|voters| voters.len() > 1) {
            return None;
        }
        let mut wanted = BTreeMap::new();
        for candidate in chosen {
            let id = match candidate.voter {
                Some(id) => id,
                None => self.invite(voter.log.owner.group.clone(), candidate.node).await?,
            };
            wanted.insert(id, candidate.node);
        }
        let ids: BTreeSet<VoterId> = wanted.keys().copied().collect();
        let learners = members.membership().learner_ids();
        let unwanted: BTreeSet<VoterId> = learners.filter(|id| !ids.contains(id)).collect();
        if !unwanted.is_empty() {
            voter.raft.change_membership(ChangeMembers::RemoveNodes(unwanted), false).await.ok()?;
        }
        if configs.iter().eq([&ids]) {
            return Some(());
        }
        let added =
            voter.raft.change_membership(ChangeMembers::AddNodes(wanted), true).await.ok()?;
        let wait = voter.raft.wait(Some(PAUSE));
        let caught_up = wait.metrics(
            |now| {
                let matched = |id| now.replication.as_ref().and_then(|all| *all.get(id)?);
                ids.iter().all(|id| matched(id) >= Some(added.log_id))
            },
            "",
        );
        caught_up.await.ok()?;
        voter.raft.change_membership(ids, false).await.ok().map(drop)
    }

    /// Appoints the founder of a region's group, and gives it the claims of the region.
    async fn found(&mut self, group: GroupId, candidate: Key) -> Option<()> {
        let voter = Arc::clone(&self.voter);
        let founder = || voter.log.state().table.founders.get(&group.region).copied();
        if founder().is_none() {
            let id = self.invite(group.clone(), candidate).await?;
            voter.propose(Command::Appoint(group.region.clone(), id, candidate)).await;
        }
        let (id, node) = founder()?;
        let founder = voter.context.peers.voter(id, node);
        let export = || voter.log.state().table.export(Some(&group.region), group.epoch).into();
        let parts = self.imports.entry(group.region.clone()).or_insert_with(export);
        while let Some(part) = parts.front().cloned() {
            let answer = founder.ask(Rpc::Found(part), 2 * voter.context.settings.failover).await;
            matches!(answer, Some(Answer::Yes)).then_some(())?;
            parts.pop_front();
        }
        Some(())
    }
}

/// Chooses an odd number of voters, `most` if possible: those of the level `wanted` first, and
/// from as many regions and zones as possible. Among equally good ones, those that vote stay.
fn choose(all: &[Candidate], most: usize, wanted: Level) -> Vec<&Candidate> {
    let mut chosen: Vec<&Candidate> = Vec::new();
    let count = most.min(all.len()).saturating_sub(1) / 2 * 2 + 1;
    for _ in 0..count {
        let others = all.iter().filter(|other| chosen.iter().all(|c| c.node != other.node));
        let best = others.min_by_key(|other| {
            let in_region = || chosen.iter().filter(|c| c.region == other.region);
            let in_zone = in_region().filter(|c| c.zone == other.zone);
            (other.rank(wanted), in_region().count(), in_zone.count(), other.voter.is_none())
        });
        chosen.extend(best);
    }
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each candidate is a region and a zone, a C if it is a coordinator, and a star if it votes.
    fn chosen(candidates: &str, most: usize) -> Vec<u8> {
        let all = candidates.split(' ').zip(0..).map(|(text, number)| Candidate {
            node: [number; 32],
            region: text[..1].into(),
            zone: text[1..2].into(),
            level: if text.contains('C') { Level::Coordinator } else { Level::Edge },
            voter: text.ends_with('*').then_some(number.into()),
        });
        choose(&Vec::from_iter(all), most, Level::Coordinator)
            .iter()
            .map(|chosen| chosen.node[0])
            .collect()
    }

    #[test]
    fn the_first_three_voters_are_in_three_regions() {
        let mut voters = vec!["a1", "a2", "b1", "b2", "c1"];
        spread(&mut voters, |voter| voter.chars().next());
        assert_eq!(voters, ["a1", "b1", "c1", "a2", "b2"]);
    }

    #[test]
    fn voters_are_an_odd_number_spread_over_regions_and_zones_and_change_only_for_that() {
        assert_eq!(chosen("a1* a1", 3), [0]);
        assert_eq!(chosen("a1* a1 a1* a1*", 5), [0, 2, 3]);
        assert_eq!(chosen("a1* a1* a1* a2 a3", 3), [0, 3, 4]);
        assert_eq!(chosen("a1* a2* a3* b1 b2 c1", 3), [0, 3, 5]);
        assert_eq!(chosen("a1* b1* c1* a1C a1C", 3), [3, 4, 1]);
    }
}
