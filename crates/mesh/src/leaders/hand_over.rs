//! Graceful shutdown of a voter: it gives up its seat, and transfers the leadership.
//!
//! ```text
//!   the node      refuses new seats, and tells the leader, which may be itself
//!   the leader    gives the seat to a spare, or shrinks the group (reconfigurer.rs)
//!   a leader      that stops or has no seat left asks a majority to campaign at once
//! ```

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use knhk_mesh_core::identity::Scope;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use super::members::{is_linked, reaches, reads_version_2};
use super::reconfigurer::{CHANGE_TIMEOUT, Stop};
use super::remote::Remote;
use super::voter::{Voter, has_entry};
use super::{Leaders, lock};
use crate::node_task::NodeView;
use crate::protocol::{Answer, Command, NodeKey, RequestError, Rpc, StopOutcome, VoterId, typed};

/// The longest time for which a stop waits for the leaders.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// A node that leaves for good waits longer, because it cannot hand over later.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The pause before a request is repeated.
const RETRY: Duration = Duration::from_millis(25);

/// A seat in a group of leaders that a node still had when it stopped.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KeptSeat {
    /// The region of the group; `None` for the mesh.
    pub region: Option<String>,
    /// Why the node could not give it up.
    pub why: WhyKept,
}

/// Why a node could not give up its seat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum WhyKept {
    /// There is no spare. The other voters are a majority, so claims go on.
    NoSpare,
    /// No member that could take over is here, so claims stop with this node.
    NoSuccessor,
    /// The voters have no majority, so they cannot change.
    NoMajority,
    /// The leader runs a release that cannot be asked. It replaces the voter later.
    OutdatedLeader,
    /// The change took too long.
    TimedOut,
}

impl fmt::Display for KeptSeat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let group = self.region.as_ref().map_or("the mesh".into(), |name| format!("region {name}"));
        let why = match self.why {
            WhyKept::NoSpare => "there is no spare; the other voters go on",
            WhyKept::NoSuccessor => "no member that could take over is here; claims stop with it",
            WhyKept::NoMajority => "too few voters are here to change that; claims are stopped",
            WhyKept::OutdatedLeader => "its leader runs an older release, which replaces it later",
            WhyKept::TimedOut => "the other voters did not take over in time",
        };
        write!(f, "this node is still a voter of {group}, because {why}")
    }
}

impl Leaders {
    /// Lets the groups go on without this node, which is about to stop, and returns the seats that
    /// it still has. If the node does not stop after all, it takes seats again a little later.
    pub(crate) async fn hand_over(&self, for_good: bool) -> Vec<KeptSeat> {
        let context = &self.context;
        let usual = STOP_TIMEOUT.min(5 * context.settings.failover);
        let limit = if for_good { LEAVE_TIMEOUT } else { usual };
        lock(&context.deadlines).stops_until = Instant::now() + limit + STOP_TIMEOUT;
        let of = async |scope| {
            let given_up = timeout(limit, self.give_up_seat(scope, for_good)).await;
            let why = given_up.unwrap_or(Err(Some(WhyKept::TimedOut))).err()?;
            let why = why.filter(|_| self.has_seat(scope))?;
            let region = (scope == Scope::Region).then(|| context.region_of(scope).to_owned());
            Some(KeptSeat { region, why })
        };
        let (mesh, region) = tokio::join!(of(Scope::Mesh), of(Scope::Region));
        lock(&context.deadlines).stops_until = Instant::now() + STOP_TIMEOUT;
        mesh.into_iter().chain(region).collect()
    }

    /// The voters of the group of `scope`, by the own log or the announcement, whichever is newer.
    fn seats(&self, scope: Scope) -> BTreeMap<VoterId, NodeKey> {
        let known = self.context.announced(self.context.region_of(scope));
        let is_newest = |voter: &Voter| {
            let own = (&voter.log.owner.group, voter.members().log_id().map(|id| id.index));
            known.as_ref().is_none_or(|known| own >= (&known.group, Some(known.index)))
        };
        match self.voter(scope).filter(|voter| is_newest(voter)) {
            Some(voter) => voter.seats(),
            None => known.into_iter().flat_map(|known| known.voters).collect(),
        }
    }

    fn has_seat(&self, scope: Scope) -> bool {
        self.seats(scope).values().any(|node| *node == self.context.me)
    }

    /// Asks the leader, and its successor if there is an election. The error is `None` if the node
    /// has stopped.
    async fn give_up_seat(&self, scope: Scope, for_good: bool) -> Result<(), Option<WhyKept>> {
        let context = &self.context;
        let (region, began) = (context.region_of(scope), Instant::now());
        let time_limit = 2 * context.settings.failover;
        // A node that was just invited may get a seat at any moment.
        let is_invited = self.voter(scope).is_some_and(|v| v.silence_of_leader() < time_limit);
        if !is_invited && !self.has_seat(scope) {
            return Ok(());
        }
        let leader = || match self.voter(scope).and_then(|voter| voter.leads()) {
            Some(_) => Some(context.me),
            None => context.announced(region).map(|known| known.leader),
        };
        let asking = async {
            loop {
                let Some(before) = leader() else { return Err(Some(WhyKept::NoMajority)) };
                let reads = context.handle.read(move |view| reads_version_2(view.node, before));
                if !reads.await.ok_or(None)? {
                    return Err(Some(WhyKept::OutdatedLeader));
                }
                let request = typed::stop(region.into(), for_good);
                let replaced = async {
                    while leader() == Some(before) {
                        sleep(RETRY).await;
                    }
                };
                let answer = tokio::select! {
                    biased;
                    answer = context.handle.ask(before, request, LEAVE_TIMEOUT) => answer,
                    () = replaced => continue,
                };
                match answer {
                    Ok(StopOutcome::Released) => return Ok(()),
                    Ok(StopOutcome::NoSpare) => return Err(Some(WhyKept::NoSpare)),
                    Ok(StopOutcome::NoSuccessor) => return Err(Some(WhyKept::NoSuccessor)),
                    Err(error) if error.is_transient() => sleep(RETRY).await,
                    Err(RequestError::Stopped) => return Err(None),
                    Err(_) => return Err(Some(WhyKept::OutdatedLeader)),
                }
            }
        };
        let hopeless = async {
            let silence = || self.voter(scope).map_or(began.elapsed(), |v| v.silence_of_leader());
            while silence() < time_limit && self.may_have_majority(scope).await? {
                sleep(RETRY).await;
            }
            Some(WhyKept::NoMajority)
        };
        tokio::select! {
            biased;
            result = asking => result,
            why = hopeless => Err(why),
        }
    }

    /// Whether fewer than half of the voters are known to be absent.
    async fn may_have_majority(&self, scope: Scope) -> Option<bool> {
        let seats = self.seats(scope);
        let count = move |view: &NodeView<'_>| {
            // A new link does not count as reaching its peer yet.
            let is_absent =
                |node: &&NodeKey| reaches(view, **node) == Some(false) && !is_linked(view, **node);
            2 * seats.values().filter(is_absent).count() < seats.len()
        };
        self.context.handle.read(count).await
    }
}

impl Voter {
    /// Answers a node that is about to stop, if this voter leads.
    pub(super) async fn on_stop(&self, node: NodeKey, for_good: bool) -> Option<Answer> {
        let (reply, outcome) = oneshot::channel();
        if !self.is_current() {
            return None;
        }
        self.stops.try_send(Stop { node, for_good, reply }).ok()?;
        timeout(CHANGE_TIMEOUT, outcome).await.ok()?.ok().map(Answer::StopOutcome)
    }

    /// Stops leading, and waits until another voter leads, preferably not one of `absent`.
    ///
    /// openraft cannot pass the lead on, and its followers refuse votes for a while after each
    /// entry, unless they campaign themselves. So a majority campaigns, in the order of their ids,
    /// and the last one gets the votes of those before it.
    pub(super) async fn resign(&self, absent: &[NodeKey]) -> Option<()> {
        let context = &self.context;
        let (vote, failover) = (self.leads()?, context.settings.failover);
        let seats = self.seats();
        let majority = seats.len() / 2 + 1;
        let is_successor =
            |(id, _): &(VoterId, NodeKey)| *id != self.log.owner.id && self.answers(*id);
        let mut successors: Vec<_> = seats.into_iter().filter(is_successor).collect();
        let successors = context.handle.read(move |view| {
            successors.retain(|(_, node)| reads_version_2(view.node, *node));
            successors
        });
        let mut successors = successors.await?;
        successors.sort_by_key(|(_, node)| absent.contains(node));
        // Voters of an older release elect a leader when the heartbeats end, as after a crash.
        successors.truncate(if successors.len() < majority { 0 } else { majority });
        successors.sort_unstable();
        context.begin_hand_over();
        // After this entry, only the last of the successors can win.
        self.propose(Command::Tick).await;
        self.pause_leading(vote);
        let wait = self.raft.wait(Some(failover / 2));
        let last = || self.log.state().last_log_id();
        let have_all =
            wait.metrics(|now| successors.iter().all(|v| has_entry(now, v.0, last())), "");
        // A successor that lags only makes the election slower.
        let _ = have_all.await;
        for (id, node) in successors {
            let (successor, campaign) =
                (Remote::new(&context.handle, id, node), Rpc::Campaign(vote));
            // If it does not campaign, the election follows after the usual silence.
            let _ = successor.ask(typed::yes_or_no(campaign), failover / 2).await;
        }
        let mut groups = context.groups.subscribe();
        let region = &self.log.owner.group.region;
        let succeeded = groups
            .wait_for(|all| all.get(region).is_some_and(|new| new.term.0 > vote.leader_id.term));
        timeout(2 * failover, succeeded).await.ok()?.ok().map(drop)
    }
}
