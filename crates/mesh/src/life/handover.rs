//! The handover before a node leaves. It makes sure that a lasting (not ephemeral) member holds the
//! node's records, and that its queued direct messages are with their receivers or with a
//! forwarder.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use knhk_mesh_base::future::BoxFuture;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::mail::{Draft, Mail, MailId};
use knhk_mesh_core::membership::Presence;
use knhk_mesh_core::node::{Node, Phase};
#[cfg(feature = "queues")]
use knhk_mesh_leaders::{KeptSeat, WhyKept};
use knhk_mesh_node::members::{all_labels, members};
use knhk_mesh_node::node_task::{NodeHandle, NodeView};
use knhk_mesh_node::protocol::{Holding, Holdings, TO_FORWARD, typed};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::envelope;
use crate::admission::addresses_of_inviter;
#[cfg(doc)]
use crate::api::Mesh;
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::transport::Link;

/// How long a step may take on a slow line, while it makes progress.
pub(super) const MAX_STEP_TIME: Duration = Duration::from_secs(25);
/// How long a step waits for progress: the records, the mail for linked members, and the rest.
pub(super) const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long one member may take to answer. It waits up to 2 s for its disk.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause between two rounds of asking.
const PAUSE: Duration = Duration::from_millis(50);
/// How many members are asked at a time.
pub(super) const MAX_ASKED: usize = 3;

/// What a leaving node could and could not hand over: [`Mesh::depart`].
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Handover {
    /// The number of its records, deletions included.
    pub records: usize,
    /// How many of them no permanent member has confirmed.
    pub records_unconfirmed: usize,
    /// The number of its topic messages that its peers were asked for, and have not confirmed.
    pub topic_messages_unconfirmed: usize,
    /// The number of direct messages for absent members that another member will forward.
    pub mail_forwarded: usize,
    /// The numbers of direct messages that nobody has taken, by the name of their receiver.
    pub mail_undelivered: BTreeMap<String, usize>,
    /// The number of direct messages to this node that nobody has read. They return to their
    /// senders.
    pub mail_unread: usize,
    /// The number of files at this node of which no permanent member has confirmed a copy.
    pub files_unconfirmed: usize,
    /// Whether there are other lasting members, and this node cannot tell any of them.
    pub is_unheard: bool,
    /// Whether other members stay, and none of them can invite or renew passes.
    pub was_last_inviter: bool,
    /// The groups of voters in which it still votes.
    #[cfg(feature = "queues")]
    pub kept_seats: Vec<KeptSeat>,
    /// The regions of those groups in which no other member may vote; `None` for the mesh.
    pub(crate) groups_without_successor: Vec<Option<String>>,
    /// The lasting members that are here hold fewer records than this node.
    is_ahead: bool,
    /// No other permanent member is left, so nobody needs its vote.
    is_last: bool,
}

impl Handover {
    /// What is lost if the node leaves, each as a clause in plain words.
    #[must_use]
    pub fn losses(&self) -> Vec<String> {
        let mut losses = Vec::new();
        if self.is_unheard {
            losses.push("no other member is online to learn that it is leaving".into());
        }
        if let count @ 1.. = self.records_unconfirmed {
            let records = if count == 1 { "1 record".into() } else { format!("{count} records") };
            losses.push(format!("no permanent member has confirmed that it holds its {records}"));
        } else if self.is_ahead {
            losses.push("no permanent member has confirmed that it has caught up with it".into());
        }
        if let count @ 1.. = self.files_unconfirmed {
            losses
                .push(format!("no permanent member has confirmed a copy of {count} of its files"));
        }
        if let count @ 1.. = self.topic_messages_unconfirmed {
            losses.push(format!("no member has confirmed the last {count} of its topic messages"));
        }
        losses.extend(self.mail_undelivered.iter().map(|(name, count)| match count {
            1 => format!("1 message for {name} was not delivered"),
            _ => format!("{count} messages for {name} were not delivered"),
        }));
        losses.extend(self.seats_that_stop_claims());
        losses
    }

    /// Whether no other member may ever take one of its votes, so that waiting does not help.
    #[must_use]
    pub const fn needs_new_voter(&self) -> bool {
        !self.groups_without_successor.is_empty()
    }

    #[cfg(feature = "queues")]
    fn seats_that_stop_claims(&self) -> Vec<String> {
        if self.is_last {
            return Vec::new();
        }

        // The groups of the mesh and of the region usually have the same reason.
        let mut groups_by_reason: BTreeMap<&str, Vec<String>> = BTreeMap::new();
        for seat in &self.kept_seats {
            let is_irreplaceable = self.groups_without_successor.contains(&seat.region);
            let reason = match seat.why {
                WhyKept::NoSpare => continue,
                WhyKept::NoSuccessor if is_irreplaceable => "no other member may take its vote",
                WhyKept::NoSuccessor => "no member that could take its vote is online",
                WhyKept::NoMajority => "too few voters are online to pass on its vote",
                _ => "the other voters did not take over its vote in time",
            };
            let group = match &seat.region {
                Some(region) => format!("region {region}"),
                None => "the mesh".into(),
            };
            groups_by_reason.entry(reason).or_default().push(group);
        }

        let mut losses = Vec::new();
        for (reason, groups) in groups_by_reason {
            losses.push(format!("{reason} for the tasks and claims of {}", groups.join(" and ")));
        }
        losses
    }

    #[cfg(not(feature = "queues"))]
    const fn seats_that_stop_claims(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Answers [`Request::Holdings`]: for each scope, the hash of the records of `author` and the total
/// number of entries. Returns `None` if this node is about to leave itself.
pub(crate) fn holdings(view: &NodeView<'_>, author: &NodeId) -> Option<Holdings> {
    let held = |scope| Holding {
        hash: view.node.holdings(scope, author).1,
        entries: view.node.store(scope).len() as u64,
    };
    (!view.is_leaving()).then(|| Scope::ALL.map(held))
}

/// The lasting members with a link: those of this node's region first, then those with a disk, and
/// then the always-on ones.
pub(super) fn lasting_peers(node: &Node) -> Vec<NodeId> {
    let registry = node.registry();
    let counted = node.linked().filter(|peer| registry.is_counted(*peer));
    let mut all: Vec<_> = counted.filter_map(|peer| registry.get(peer)).collect();
    all.retain(|peer| peer.is_member() && node.presence(&peer.id) == Some(Presence::Running));
    all.sort_by_cached_key(|peer| {
        let is_far = peer.region != node.settings().region;
        (is_far, node.is_diskless(&peer.id), !node.is_always_on(&peer.id))
    });
    all.into_iter().map(|peer| peer.id).collect()
}

/// Whether the node knows no lasting peer, but lacks the member record of a linked one.
fn lacks_member_record(node: &Node) -> bool {
    let mut linked = node.linked().filter_map(|peer| node.registry().get(peer));
    linked.any(|peer| !peer.is_member() && node.presence(&peer.id).is_none())
        && lasting_peers(node).is_empty()
}

/// Whether a link still has many records or messages to deliver.
fn is_congested(view: &NodeView<'_>) -> bool {
    view.links().any(Link::is_congested)
}

/// Waits until a node that has just joined knows whether its peers are lasting members. It would
/// otherwise take itself for the last member. Returns `None` if the node has stopped.
pub(crate) async fn await_members(handle: &NodeHandle) -> Option<()> {
    let began = Instant::now();
    handle.sign_all().await?;
    while began.elapsed() + STEP_TIMEOUT <= MAX_STEP_TIME
        && handle.read(|view| lacks_member_record(view.node)).await?
    {
        // The node asks for their records in the queue that also holds its own writes.
        let was_congested = handle.read(is_congested).await?;
        let known = handle.wait_until(|view| !lacks_member_record(view.node));
        if let Ok(known) = timeout(STEP_TIMEOUT, known).await {
            return known;
        }
        if !was_congested && !handle.read(is_congested).await? {
            break;
        }
    }
    Some(())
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

/// Hands over as much as possible. The node can go on afterwards: a receiver takes a message
/// once, also if it comes both ways. Returns `None` if the node has stopped.
pub(crate) fn hand_over(handle: &NodeHandle) -> BoxFuture<'_, Option<Handover>> {
    Box::pin(async move {
        let mut handover = Handover::default();
        hand_records(handle, [true; 2], &mut handover).await.ok()?;
        // A message that is being stored is not in the inbox yet. A stalled disk acknowledges none.
        let _ =
            timeout(STEP_TIMEOUT, handle.wait_until(|view| view.disk_silence().is_none())).await;
        hand_mail(handle, &mut handover).await.ok()?;
        handle
            .read_with_status(move |view, status| {
                let is_ready = status.phase == Phase::Ready;
                let node = view.node;
                let me = node.id();
                let others: Vec<NodeId> =
                    members(node).into_iter().skip(1).map(|(id, _)| id).collect();
                handover.is_last = others.iter().all(|other| node.is_ephemeral(other));
                let is_needed = !handover.is_last && node.presence(&me) != Some(Presence::Gone);
                handover.is_unheard = is_needed && (!is_ready || lasting_peers(node).is_empty());
                handover.was_last_inviter = !handover.is_last
                    && view.trust().pass().is_some_and(|pass| pass.terms().inviter)
                    && others.iter().all(|other| addresses_of_inviter(node, other).is_none());
                handover.mail_unread = node.inbox().agents().values().sum();
                handover
            })
            .await
    })
}

/// Returns the unread messages to their senders, through a forwarder to those that are offline.
/// Unlike [`hand_over`], this is only for a node that is sure to leave.
pub(crate) fn return_unread(handle: &NodeHandle) -> BoxFuture<'_, Result<(), Stopped>> {
    Box::pin(async move {
        handle.return_unread().await.ok_or(Stopped)?;
        hand_mail(handle, &mut Handover::default()).await
    })
}

/// Waits until lasting members hold this node's records in the `wanted` scopes. If the node leaves,
/// they also need as many records of others as it has.
pub(super) async fn hand_records(
    handle: &NodeHandle,
    wanted: [bool; 2],
    handover: &mut Handover,
) -> Result<(), Stopped> {
    let began = Instant::now();
    let mut deadline = began + STEP_TIMEOUT;
    let mut seen = BTreeSet::new();
    handle.sign_all().await.ok_or(Stopped)?;
    let mut own = handle.read(Unconfirmed::of).await.ok_or(Stopped)?;
    for scope in Scope::ALL.into_iter().filter(|scope| !wanted[*scope as usize]) {
        own.hashes[scope as usize] = None;
    }
    for round in 0.. {
        let plan = handle.read(move |view| Round::plan(view.node, round));
        let Round { asked, compare_with, has_lasting_peers } = plan.await.ok_or(Stopped)?;
        if let Some(peer) = compare_with {
            handle.compare_with(peer).await.ok_or(Stopped)?;
        }
        let mut answers = JoinSet::new();
        if !own.is_confirmed() {
            for peer in asked {
                answers.spawn(holdings_of(handle.clone(), peer));
            }
        }
        while !own.is_confirmed()
            && let Some(answer) = answers.join_next().await
        {
            let Ok(Some(held)) = answer else { continue };
            own.confirm(&held);
            // A new hash shows that records are still arriving.
            if seen.insert([held[0].hash, held[1].hash]) {
                deadline = (Instant::now() + STEP_TIMEOUT).min(began + MAX_STEP_TIME);
            }
        }
        handover.is_ahead = has_lasting_peers && own.entries.iter().any(|entries| *entries > 0);
        if own.is_confirmed() || !has_lasting_peers || Instant::now() >= deadline {
            break;
        }
        sleep(PAUSE).await;
        own.follow(&handle.read(Unconfirmed::of).await.ok_or(Stopped)?);
    }

    for scope in Scope::ALL {
        if wanted[scope as usize] && own.hashes[scope as usize].is_none() {
            handle.confirm_writes(scope).await.ok_or(Stopped)?;
        }
    }
    handover.records = own.records.iter().sum();
    let open = own.records.iter().zip(own.hashes).filter(|(_, hash)| hash.is_some());
    handover.records_unconfirmed = open.map(|(records, _)| records).sum();
    Ok(())
}

/// Waits while `waits` holds and the outbox shrinks. Returns false if the time ran out.
pub(super) async fn wait_while(
    handle: &NodeHandle,
    waits: impl Fn(&NodeView<'_>) -> bool + Copy + Send + 'static,
) -> Option<bool> {
    let began = Instant::now();
    let mut before = handle.read(|view| view.node.outbox().queued().count()).await?;
    loop {
        let ended = handle.wait_until(move |view| !waits(view));
        if let Ok(ended) = timeout(STEP_TIMEOUT, ended).await {
            return ended.map(|()| true);
        }

        let left = handle.read(|view| view.node.outbox().queued().count()).await?;
        if left >= before || began.elapsed() >= MAX_STEP_TIME {
            return Some(false);
        }
        before = left;
    }
}

/// Delivers the queued messages or gives them to a forwarder, and counts what is left.
async fn hand_mail(handle: &NodeHandle, handover: &mut Handover) -> Result<(), Stopped> {
    // Envelopes that this node forwards for others first have to move into its outbox.
    let pending_envelopes = |node: &Node| node.inbox().unread(TO_FORWARD).count();
    wait_while(handle, move |view| {
        let node = view.node;
        let is_linked = |to| node.peer(to).is_some_and(|peer| node.has_link(peer));
        pending_envelopes(node) > 0 || node.outbox().queued().any(|(to, _)| is_linked(to))
    })
    .await
    .ok_or(Stopped)?;
    let forwarded = forward_mail(handle).await.ok_or(Stopped)?;
    let (left, envelopes) = handle
        .read(move |view| (queued(view.node), pending_envelopes(view.node)))
        .await
        .ok_or(Stopped)?;
    handover.mail_undelivered.extend((envelopes > 0).then(|| ("other members".into(), envelopes)));
    let names = if left.is_empty() {
        BTreeMap::new()
    } else {
        handle.read(|view| all_labels(view.node)).await.ok_or(Stopped)?
    };
    for (to, mails) in left {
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

/// Gives the queued messages to a member that stays. Returns those that it has taken.
async fn forward_mail(handle: &NodeHandle) -> Option<BTreeSet<MailId>> {
    let (waiting, forwarders, key, mesh) = handle
        .read(|view| {
            let node = view.node;
            let mut waiting = queued(node);
            // An envelope for an unknown node would hold up all others at the forwarder.
            waiting.retain(|to, _| node.presence(to).is_some());
            // A member for which messages still wait does not answer, or its inbox is full.
            // One with limited rights may not send the envelopes on.
            let takes = |peer: &NodeId| !node.outbox().waits_for(peer) && !node.is_limited(peer);
            let mut forwarders: Vec<NodeId> =
                lasting_peers(node).into_iter().filter(takes).collect();
            forwarders.sort_by_key(|peer| (node.is_diskless(peer), !node.is_always_on(peer)));
            (waiting, forwarders, view.trust().keypair.clone(), node.settings().mesh)
        })
        .await?;
    let stays = async |peer| holdings_of(handle.clone(), peer).await;
    for forwarder in forwarders.into_iter().take(MAX_ASKED) {
        if waiting.is_empty() {
            break;
        }
        if stays(forwarder).await.is_none() {
            continue;
        }
        let mut forwarded = BTreeSet::new();
        for (to, mails) in &waiting {
            for (ids, sealed) in envelope::pack(&key, &mesh, to, mails) {
                let payload = [&to.0[..], &sealed].concat().into();
                let to_agent = TO_FORWARD.into();
                let from_agent = TO_FORWARD.into();
                let draft = Draft { to: forwarder, to_agent, from_agent, payload };
                let sent = handle.send_mail(draft).await;
                if sent.or_warn("direct messages cannot be handed over").is_none() {
                    break;
                }
                forwarded.extend(ids);
            }
        }
        // A forwarder that begins to leave after it has the envelopes passes them on.
        let waits = move |view: &NodeView<'_>| view.node.outbox().waits_for(&forwarder);
        let has_them = wait_while(handle, waits).await?;
        if has_them && stays(forwarder).await.is_some() {
            return Some(forwarded);
        }
    }
    Some(BTreeSet::new())
}

/// Asks `peer` what it holds of the records of this node.
async fn holdings_of(handle: NodeHandle, peer: NodeId) -> Option<Holdings> {
    handle.ask(peer.0, typed::holdings(), REQUEST_TIMEOUT).await.ok()
}

/// What this node holds in each scope and no permanent member has confirmed yet.
struct Unconfirmed {
    /// The number of its own records.
    records: [usize; 2],
    /// Their hash; `None` once it is confirmed, or if there are none.
    hashes: [Option<[u8; 32]>; 2],
    /// The number of its entries by all authors; 0 once a peer has as many. This node may be the
    /// only holder of a departed member's records. Root hashes would show that exactly, but they
    /// rarely agree while many nodes write.
    entries: [u64; 2],
}

impl Unconfirmed {
    fn of(view: &NodeView<'_>) -> Self {
        let node = view.node;
        let own = Scope::ALL.map(|scope| node.holdings(scope, &node.id()));
        let region = &node.settings().region;
        let is_near = |id: &NodeId| node.member(id).is_some_and(|member| member.region == *region);
        // Nobody hands anything to an ephemeral node.
        let counts = |scope| {
            view.is_leaving()
                && !node.is_ephemeral(&node.id())
                && (scope == Scope::Mesh || lasting_peers(node).iter().any(is_near))
        };
        Unconfirmed {
            records: own.map(|(records, _)| records),
            hashes: own.map(|(_, hash)| Some(hash).filter(|hash| *hash != [0; 32])),
            entries: Scope::ALL
                .map(|scope| u64::from(counts(scope)) * node.store(scope).len() as u64),
        }
    }

    /// Takes the hashes of `now`. They change without a write, when a value expires or another
    /// member overwrites it.
    fn follow(&mut self, now: &Unconfirmed) {
        for (hash, current) in self.hashes.iter_mut().zip(now.hashes) {
            if hash.is_some() {
                *hash = current;
            }
        }
    }

    fn confirm(&mut self, held: &Holdings) {
        for (at, Holding { hash, entries }) in held.iter().enumerate() {
            self.hashes[at].take_if(|own| own == hash);
            if *entries >= self.entries[at] {
                self.entries[at] = 0;
            }
        }
    }

    fn is_confirmed(&self) -> bool {
        self.hashes == [None; 2] && self.entries == [0; 2]
    }
}

/// What to do in one round of [`hand_records`].
struct Round {
    /// The peers to ask what they hold.
    asked: Vec<NodeId>,
    /// The peer with which to run anti-entropy now.
    compare_with: Option<NodeId>,
    /// Whether there is any lasting peer.
    has_lasting_peers: bool,
}

impl Round {
    fn plan(node: &Node, round: usize) -> Self {
        let mut lasting_peers = lasting_peers(node);
        let has_lasting_peers = !lasting_peers.is_empty();
        prefer_disks(node, &mut lasting_peers);
        let by = round % lasting_peers.len().max(1);
        lasting_peers.rotate_left(by);
        // A frame may have been lost, and the next round of gossip can be seconds away.
        let compare_with = if round % 5 == 1 { lasting_peers.first().copied() } else { None };
        lasting_peers.truncate(MAX_ASKED);
        Round { asked: lasting_peers, compare_with, has_lasting_peers }
    }
}

/// Removes the peers without a disk from each region that also has one with a disk.
fn prefer_disks(node: &Node, peers: &mut Vec<NodeId>) {
    let region_of = |id: &NodeId| Some(node.registry().get(node.peer(id)?)?.region);
    let with_disk: BTreeSet<_> =
        peers.iter().filter(|peer| !node.is_diskless(peer)).map(region_of).collect();
    peers.retain(|peer| !node.is_diskless(peer) || !with_disk.contains(&region_of(peer)));
}
