//! Before a node leaves, it makes sure that a lasting member holds its records, and that its queued
//! direct messages are with their receivers or with a member that brings them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::mail::{Draft, Mail};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::Node;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::courier::{self, TO_FORWARD};
use super::parcel;
use crate::error::Stopped;
use crate::leaders::{KeptSeat, WhyKept};
use crate::mesh::Mesh;
use crate::node_task::TaskContext;

/// How long each step may take: the records, the mail for members that are here, and the rest.
const STEP: Duration = Duration::from_secs(3);
/// How long one member may take to answer.
const ANSWER: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_millis(50);
/// How many members are asked at a time.
const ASKED: usize = 3;

/// What a node holds of one author, by scope.
pub(crate) type Holdings = [[u8; 32]; 2];

/// The number of records in one scope, and what stands for them in [`Holdings`].
type Counted = (usize, [u8; 32]);

/// What became of the things of a node that leaves: [`Mesh::depart`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Handover {
    /// The number of its records, deletions included.
    pub records: usize,
    /// How many of them no lasting member has confirmed.
    pub records_unconfirmed: usize,
    /// The number of direct messages for absent members that another member brings them.
    pub mail_forwarded: usize,
    /// The numbers of direct messages that nobody has taken, by the name of their receiver.
    pub mail_undelivered: BTreeMap<String, usize>,
    /// The number of direct messages to this node that nobody has read.
    pub mail_unread: usize,
    /// Whether there are other members, and none of them has a link with this node.
    pub is_unheard: bool,
    /// Whether other members stay, and none of them can invite or renew passes.
    pub was_last_inviter: bool,
    /// The groups of leaders in which it still votes.
    pub kept_seats: Vec<KeptSeat>,
    /// No other lasting member is left, so nobody needs its vote.
    is_last: bool,
}

impl Handover {
    /// What is lost if the node leaves, each as a clause in plain words.
    #[must_use]
    pub fn losses(&self) -> Vec<String> {
        let mut losses = Vec::new();
        if self.is_unheard {
            losses.push("no other member is here to learn that it leaves".into());
        }
        if let count @ 1.. = self.records_unconfirmed {
            let records = if count == 1 { "1 record".into() } else { format!("{count} records") };
            losses.push(format!("no lasting member has confirmed that it holds its {records}"));
        }
        losses.extend(self.mail_undelivered.iter().map(|(name, count)| match count {
            1 => format!("1 message for {name} was not delivered"),
            _ => format!("{count} messages for {name} were not delivered"),
        }));
        let stops_claims = |seat: &&KeptSeat| {
            !self.is_last && !matches!(seat.why, WhyKept::NoSpare | WhyKept::OutdatedLeader)
        };
        losses.extend(self.kept_seats.iter().filter(stops_claims).map(ToString::to_string));
        losses
    }
}

/// What this node holds of `author`, unless it is about to leave itself.
pub(crate) fn holdings(task: &TaskContext<'_>, author: &NodeId) -> Option<Holdings> {
    let held = Scope::ALL.map(|scope| task.node.holdings(scope, author).1);
    Some(held).filter(|_| !task.effects.is_leaving)
}

/// The lasting members with a link: those of the own region first, then the always-on ones.
fn keepers(node: &Node) -> Vec<NodeId> {
    let registry = node.registry();
    let counted = node.linked().filter(|peer| registry.is_counted(*peer));
    let mut all: Vec<_> = counted.filter_map(|peer| registry.get(peer)).collect();
    all.retain(|peer| peer.is_member() && node.presence(&peer.id) == Some(Presence::Running));
    all.sort_by_key(|peer| (peer.region != node.settings().region, !node.is_always_on(&peer.id)));
    all.into_iter().map(|peer| peer.id).collect()
}

fn is_current(node: &Node, other: &NodeId) -> bool {
    node.announced_by(other).is_some_and(|announced| announced.protocol >= 2)
}

/// The queued messages for other nodes, by receiver.
fn queued(node: &Node) -> BTreeMap<NodeId, Vec<Mail>> {
    let mut all: BTreeMap<NodeId, Vec<Mail>> = BTreeMap::new();
    let me = node.id();
    for (to, mail) in node.outbox().queued().filter(|(to, _)| **to != me) {
        all.entry(*to).or_default().push(mail.clone());
    }
    all
}

impl Mesh {
    /// Hands over as much as possible. The node can go on afterwards: a receiver takes a message
    /// once, also if it comes both ways.
    pub(super) async fn hand_over(&self) -> Result<Handover, Stopped> {
        self.with_node(|task| task.effects.is_leaving = true).await?;
        let mut handover = Handover::default();
        self.hand_records(&mut handover).await?;
        self.hand_mail(&mut handover).await?;
        let inviters = self.inviters().await?;
        self.with_node(move |task| {
            let node = &*task.node;
            let others = crate::names::members(node).into_iter().skip(1);
            let has_others = { others }.any(|(other, _)| !node.is_ephemeral(&other));
            let is_member = node.presence(&node.id()) != Some(Presence::Gone);
            handover.is_unheard = is_member && has_others && node.links().is_empty();
            let invites = |(other, _): (NodeId, _)| {
                other != node.id() && crate::admission::addresses_of_inviter(node, &other).is_some()
            };
            handover.was_last_inviter = has_others
                && inviters.contains(&node.id())
                && !crate::names::members(node).into_iter().any(invites);
            handover.mail_unread = node.inbox().agents().values().sum();
            handover.is_last = !has_others;
            handover
        })
        .await
    }

    /// Waits until lasting members hold what this node holds of itself.
    async fn hand_records(&self, handover: &mut Handover) -> Result<(), Stopped> {
        let deadline = Instant::now() + STEP;
        let mut held: [BTreeSet<[u8; 32]>; 2] = Default::default();
        for round in 0.. {
            let (own, asked, agree) = self.with_node(move |task| look(task, round)).await?;
            handover.records = own.iter().map(|(count, _)| count).sum();
            let unconfirmed = |held: &[BTreeSet<_>; 2]| -> Vec<usize> {
                let open = own
                    .iter()
                    .zip(held)
                    .filter(|((_, sum), held)| *sum != [0; 32] && !agree && !held.contains(sum));
                open.map(|((count, _), _)| *count).collect()
            };
            let mut answers = JoinSet::new();
            for peer in asked.iter().copied().filter(|_| !unconfirmed(&held).is_empty()) {
                answers.spawn(self.inner.leaders.clone().ask_for_holdings(peer, ANSWER));
            }
            while !unconfirmed(&held).is_empty()
                && let Some(answer) = answers.join_next().await
            {
                for (held, sum) in held.iter_mut().zip(answer.ok().flatten().into_iter().flatten())
                {
                    held.insert(sum);
                }
            }
            let open = unconfirmed(&held);
            handover.records_unconfirmed = open.iter().sum();
            let has_keepers = self.with_node(|task| !keepers(task.node).is_empty()).await?;
            if open.is_empty() || !has_keepers || Instant::now() >= deadline {
                break;
            }
            sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Waits while messages are queued for a receiver for which `counts` holds.
    async fn until_delivered(
        &self,
        counts: impl Fn(&Node, &NodeId) -> bool + Copy + Send + 'static,
    ) -> Result<bool, Stopped> {
        let deadline = Instant::now() + STEP;
        let waits = move |task: &mut TaskContext<'_>| {
            task.node.outbox().queued().any(|(to, _)| counts(task.node, to))
        };
        while self.with_node(waits).await? {
            if Instant::now() >= deadline {
                return Ok(false);
            }
            sleep(PAUSE).await;
        }
        Ok(true)
    }

    async fn hand_mail(&self, handover: &mut Handover) -> Result<(), Stopped> {
        let is_linked = |node: &Node, to: &NodeId| node.peer(to).is_some_and(|p| node.has_link(p));
        self.until_delivered(is_linked).await?;
        let (waiting, courier, key) = self
            .with_node(|task| {
                let node = &*task.node;
                let mut waiting = queued(node);
                waiting.retain(|to, _| is_current(node, to));
                // A member for which messages still wait does not answer, or has no room.
                let takes =
                    |peer: &NodeId| is_current(node, peer) && !node.outbox().waits_for(peer);
                let mut couriers: Vec<NodeId> = keepers(node).into_iter().filter(takes).collect();
                couriers.sort_by_key(|peer| !node.is_always_on(peer));
                (waiting, couriers.first().copied(), task.transport.trust().keypair.clone())
            })
            .await?;
        let mut forwarded = BTreeSet::new();
        if let Some(courier) = courier {
            for (to, mails) in &waiting {
                for (ids, sealed) in parcel::pack(&key, &self.mesh_id(), to, mails) {
                    let payload = [&to.0[..], &sealed].concat().into();
                    let (to_agent, from_agent) = (TO_FORWARD.into(), TO_FORWARD.into());
                    let draft = Draft { to: courier, to_agent, from_agent, payload };
                    if courier::send(&self.inner.commands, draft).await.is_err() {
                        break;
                    }
                    forwarded.extend(ids);
                }
            }
            if !self.until_delivered(move |_, to| *to == courier).await? {
                forwarded.clear();
            }
        }
        let names = self.names().await?;
        for (to, mails) in self.with_node(|task| queued(task.node)).await? {
            for mail in mails.iter().filter(|mail| mail.to_agent != TO_FORWARD) {
                if forwarded.contains(&mail.id) {
                    handover.mail_forwarded += 1;
                } else {
                    let name = names.get(&to).cloned().unwrap_or_else(|| to.short());
                    *handover.mail_undelivered.entry(name).or_default() += 1;
                }
            }
        }
        Ok(())
    }
}

/// This node's own holdings, whom to ask about them in this round, and whether its peers are known
/// to hold the same without being asked.
fn look(task: &mut TaskContext<'_>, round: usize) -> ([Counted; 2], Vec<NodeId>, bool) {
    let me = task.node.id();
    task.node.sign_all(task.now, task.effects);
    let own = Scope::ALL.map(|scope| task.node.holdings(scope, &me));
    let mut keepers = keepers(task.node);
    if round > 0 && !keepers.is_empty() {
        let by = round % keepers.len();
        keepers.rotate_left(by);
        // A frame may have been lost, and the next round of gossip can be seconds away.
        if round % 4 == 1 {
            task.node.compare_with(task.now, &keepers[0], task.effects);
        }
    }
    // A node of protocol version 1 cannot be asked.
    let has_old = keepers.iter().any(|peer| !is_current(task.node, peer));
    let agree = has_old && round > 0 && task.node.status(task.now).converged;
    keepers.retain(|peer| is_current(task.node, peer));
    keepers.truncate(ASKED);
    (own, keepers, agree)
}
