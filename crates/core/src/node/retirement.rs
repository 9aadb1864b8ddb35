//! Retired members: those that an inviter or the operator has declared gone for good. Their records
//! stay (ADR 0057).
//!
//! A node lists the members that it has retired in its slot 5, which is replicated like any other
//! record. The list is valid if its author is an inviter, or if the operator's key signed it. So
//! denying an inviter also revokes its retirements.
//!
//! After a rollback of its disk, a node would replace that list by one that lacks members. So from
//! protocol version 6 on, it also writes a list of one member for each retirement, in a slot for
//! applications (ADR 0152).
//!
//! A retired node that starts keeps its links for a moment, so that the mesh gets what it wrote
//! while it was offline. It is sent its retirement, who votes, and digests (ADR 0128).

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::recovery::{FIRST_PAGE, MAX_ANSWER};
use super::{Node, NodeId, Now, Phase, Scope};
use crate::admission::Pass;
use crate::codec::{Reader, Writer};
use crate::config::Settings;
use crate::crdt::Store;
use crate::crdt::store::EntryIx;
use crate::error::{Refused, WriteError};
use crate::frame::{Kind, RecordHead, Slot, SlotId};
use crate::identity::{MeshId, PeerIx, Signer};
use crate::links::Link;
use crate::membership::Presence;
use crate::messages::{Close, Lane, Message, Page, Sink};
use crate::telemetry::Event;
use crate::time::{Hlc, Time};

const DOMAIN: &[u8] = b"knhk-mesh retired v1\0";
/// The maximum number of members in one list, which has to fit into its slot.
const MAX_RETIRED: usize = 500;
/// How long a retired node keeps its links after it has sent its records.
const RETIRED_LINGER: Duration = Duration::from_secs(10);

/// Why a member was not retired. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotRetired {
    /// This node is no inviter for the region of the member, and the operator's key was not given.
    #[error("only an inviter or the operator's key of this mesh retires a member")]
    NotAllowed,
    /// This node has retired as many members as its list holds.
    #[error("this node has retired {MAX_RETIRED} members, which is as many as one node can")]
    Full,
    /// This node cannot write.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The valid lists of retired members.
#[derive(Default)]
pub(super) struct Retirements {
    by_author: BTreeMap<NodeId, List>,
    /// The lists of one member, by their authors and that member.
    singles: BTreeMap<NodeId, BTreeMap<NodeId, Single>>,
    /// When this node, which was retired, ends its links.
    ends: Option<Time>,
    /// The peer to which this node, which was retired, sends its records, and their next page.
    handover: Option<Box<(PeerIx, Option<Page>)>>,
}

/// The members that an author has retired, each with the region to which its right was limited.
type List = BTreeMap<NodeId, Option<String>>;

struct Single {
    slot: SlotId,
    /// Whether the operator has signed it. That is checked once, when the record arrives.
    is_signed: bool,
}

impl Single {
    /// The record that retires `node`, unless a denial or a conviction has dropped it.
    fn entry(&self, store: &Store, author: &NodeId, node: &NodeId) -> Option<EntryIx> {
        store.entries_in(author, self.slot).into_iter().flatten().find(|entry| {
            let list = store.live_record(*entry).filter(|it| it.record.head.kind == Kind::RETIRED);
            list.is_some_and(|list| decode(list.record.payload).is_ok_and(|it| it.0.contains(node)))
        })
    }
}

fn encode(nodes: &BTreeSet<NodeId>) -> Vec<u8> {
    let mut w = Writer::with_capacity(2 + 32 * nodes.len());
    w.u16(nodes.len() as u16);
    for node in nodes {
        w.bytes(&node.0);
    }
    w.into_vec()
}

/// Reads the members and the signature of the operator, if there is one.
fn decode(payload: &[u8]) -> Result<(BTreeSet<NodeId>, Option<[u8; 64]>), Refused> {
    let mut r = Reader::new(payload);
    let count = r.count(MAX_RETIRED, 32)?;
    let nodes = (0..count).map(|_| r.array().map(NodeId)).collect::<Result<_, _>>()?;
    Ok((nodes, r.array().ok()))
}

/// The bytes that the operator signs. They name the author, so that no other node can replay the
/// list.
fn statement(mesh: &MeshId, author: &NodeId, nodes: &BTreeSet<NodeId>) -> Vec<u8> {
    [DOMAIN, &mesh.0, &author.0, &encode(nodes)].concat()
}

fn is_signed(
    settings: &Settings,
    author: &NodeId,
    nodes: &BTreeSet<NodeId>,
    signature: Option<[u8; 64]>,
) -> bool {
    let (Some(operator), Some(signature)) = (&settings.genesis.admission_key, signature) else {
        return false;
    };
    operator.has_signed(&statement(&settings.mesh, author, nodes), &signature)
}

/// Whether a retired peer may get `message`. These hold no content, and let a node that does not
/// send its records by itself hand them over in sessions.
pub(super) const fn is_for_retired(message: &Message) -> bool {
    matches!(
        message,
        Message::Digest(_)
            | Message::Ranges(_)
            | Message::Want(..)
            | Message::Heartbeat { .. }
            | Message::MailStatus(_)
    )
}

impl Node {
    /// Whether `node` was retired.
    #[must_use]
    pub fn is_retired(&self, node: &NodeId) -> bool {
        let is_in =
            |region: &String| self.member(node).is_some_and(|member| member.region == *region);
        let mut regions = self.retirements.by_author.values().filter_map(|list| list.get(node));
        regions.any(|region| region.as_ref().is_none_or(is_in))
    }

    /// Whether `node` was retired, or has left.
    #[must_use]
    pub fn is_former_member(&self, node: &NodeId) -> bool {
        self.is_retired(node) || (self.is_denied(node) && !self.is_excluded(node))
    }

    /// Whether a former member has admitted the holder of `pass`, or one of its inviters, without
    /// the mesh having heard of that node. A former inviter keeps its key, and a pass has no date.
    #[must_use]
    pub fn is_invited_by_former_member(&self, pass: &Pass) -> bool {
        let store = self.store(Scope::Mesh);
        let is_known = |node: &NodeId| {
            store.record(node, Slot::MEMBER).is_some() || store.denial_of(node).is_some()
        };
        !is_known(&pass.terms().node)
            && pass
                .invitees()
                .any(|(node, inviter)| self.is_former_member(&inviter) && !is_known(&node))
    }

    pub(super) fn has_retired_link(&self, peer: PeerIx) -> bool {
        self.links.get(peer).is_some_and(Link::is_retired)
    }

    /// Adds the link with the retired `node`, and sends it the lists that retire it. It also gets
    /// the announcements of the Raft groups, so that a former voter steps down and lists its tasks.
    pub(super) fn add_retired_link(
        &mut self,
        now: Now,
        mut link: Link,
        node: &NodeId,
        sink: &mut dyn Sink,
    ) {
        let peer = link.peer;
        link.set_retired();
        link.set_in_region(self.member(node).is_some_and(|it| it.region == self.settings.region));
        self.links.add(link);
        let store = self.store(Scope::Mesh);
        let mut records = Vec::new();
        for (author, list) in &self.retirements.by_author {
            if list.contains_key(node) {
                records.push((author, store.entry_at(author, Slot::RETIRED)));
                records.push((author, self.entry_of_single(author, node)));
            }
        }
        for author in store.authors() {
            records.extend(Slot::GROUPS.map(|slot| (author, store.entry_at(author, slot))));
        }

        for (author, entry) in records {
            let Some(record) = entry.and_then(|entry| store.export_alone(entry)) else { continue };
            for message in self.proof_of(author).into_iter().chain([record]) {
                sink.send(&[peer], Lane::Bulk, &Message::exported(message));
            }
        }
        if let Some(freeze) = store.freeze_of(node) {
            sink.send(&[peer], Lane::Bulk, &Message::Denial(freeze.clone()));
        }
        let (gossip, mut context) = self.gossip_context(Scope::Mesh, now, sink);
        gossip.send_root(&mut context, peer);
        self.mail_link_up(now, node, sink);
    }

    /// The number of members that this node has retired, and its limit.
    #[must_use]
    pub fn retired_by_this_node(&self) -> (usize, usize) {
        let own = self.retirements.by_author.get(&self.id());
        (own.map_or(0, List::len), MAX_RETIRED)
    }

    /// Tells the mesh that `node` is gone for good. The caller has made sure that it is not here.
    /// `operator` is needed unless this node is an inviter.
    ///
    /// # Errors
    /// [`NotRetired`].
    pub fn retire(
        &mut self,
        now: Now,
        node: NodeId,
        operator: Option<&dyn Signer>,
        sink: &mut impl Sink,
    ) -> Result<(), NotRetired> {
        let me = self.id();
        let operator =
            operator.filter(|key| Some(key.node_id()) == self.settings.genesis.admission_key);
        let region = self.member(&node).map(|member| member.region);
        let own = self.retirements.by_author.get(&me);
        // A list that the operator has signed must be signed again, or it would become invalid for
        // other regions.
        let was_signed = own.is_some_and(|list| list.values().any(Option::is_none));
        let may = |only: Option<String>| only.is_none() || (only == region && !was_signed);
        let may = self.may_retire_in(&me).is_some_and(may);
        if !may && operator.is_none() {
            return Err(NotRetired::NotAllowed);
        }
        if self.phase != Phase::Ready || self.is_retired(&me) {
            let busy = WriteError::Busy { waiting: self.waiting_writes().0 };
            let retired = self.is_retired(&me).then_some(WriteError::Denied);
            return Err(self.phase.refuses_writes().or(retired).unwrap_or(busy).into());
        }
        let mut nodes = BTreeSet::from_iter(own.into_iter().flat_map(List::keys).copied());
        let is_new = nodes.insert(node);
        if nodes.len() > MAX_RETIRED {
            return Err(NotRetired::Full);
        }

        if is_new && self.lineage_start().is_some() {
            self.write_single(now, &self.list_payload(&[node].into(), operator));
        }
        let head = RecordHead::new(Slot::RETIRED, Kind::RETIRED, Hlc::default());
        self.put(now, Scope::Mesh, head, &self.list_payload(&nodes, operator), sink);
        self.sign_pending(now, sink);
        Ok(())
    }

    fn list_payload(&self, nodes: &BTreeSet<NodeId>, operator: Option<&dyn Signer>) -> Vec<u8> {
        let mut payload = encode(nodes);
        if let Some(operator) = operator {
            payload.extend(operator.sign(&statement(&self.settings.mesh, &self.id(), nodes)));
        }
        payload
    }

    /// Without a free slot, the retirement is only in the list of all.
    fn write_single(&mut self, now: Now, payload: &[u8]) {
        let hlc = self.own_stamp(now);
        let (writer, ctx) = self.writer_and_context(now, Scope::Mesh);
        if let Ok(slot) = writer.take_slot(ctx, payload.len(), true) {
            let head = RecordHead::new(slot.number(), Kind::RETIRED, hlc);
            writer.push_new(ctx, slot, head, "", payload);
        }
    }

    /// Reads the lists of one member among `entries` of the mesh's scope. Returns whether any entry
    /// is a list of retired members.
    pub(super) fn note_retirements(&mut self, entries: &[EntryIx]) -> bool {
        let store = &self.replicas[Scope::Mesh as usize].store;
        let mut has_lists = false;

        for &entry in entries {
            if store.kind_of(entry) != Some(Kind::RETIRED) {
                continue;
            }
            has_lists = true;
            let Some((slot, live)) = store.slot_and_record(entry) else { continue };
            let Ok((nodes, signature)) = decode(live.record.payload) else { continue };
            let Some(&node) = nodes.first() else { continue };
            if slot == Slot::RETIRED.into() || nodes.len() > 1 {
                continue;
            }

            // The limit also bounds the signatures that an author can make this node check.
            let singles = self.retirements.singles.entry(live.author).or_default();
            let is_new = singles
                .get(&node)
                .is_none_or(|known| known.entry(store, &live.author, &node).is_none());
            if singles.len() < 2 * MAX_RETIRED && is_new {
                let is_signed = is_signed(&self.settings, &live.author, &nodes, signature);
                singles.insert(node, Single { slot, is_signed });
            }
        }
        has_lists
    }

    fn entry_of_single(&self, author: &NodeId, node: &NodeId) -> Option<EntryIx> {
        let single = self.retirements.singles.get(author)?.get(node)?;
        single.entry(self.store(Scope::Mesh), author, node)
    }

    /// `None` if `author` is not an inviter; otherwise the region to which its pass is limited, if
    /// any.
    pub(super) fn may_retire_in(&self, author: &NodeId) -> Option<Option<String>> {
        // The node's own pass arrives as an input, so at the start only its member record has it.
        let recorded = || Pass::decode(&self.member(author)?.proof).ok();
        let pass = self.pass_of(author).or_else(|| (*author == self.id()).then(recorded)?)?;
        (pass.terms().inviter && !self.is_of_denied(&pass)).then(|| pass.terms().region.clone())
    }

    /// The valid retirements of `author`.
    fn list_of(&self, author: &NodeId) -> List {
        let all = self.store(Scope::Mesh).record(author, Slot::RETIRED);
        let singles = self.retirements.singles.get(author);
        let mut list = List::new();
        if (all.is_none() && singles.is_none())
            || self.is_frozen(author)
            || self.settings.genesis.admission_key.is_none()
        {
            return list;
        }

        let mut named = Vec::new();
        if let Some(Ok((nodes, signature))) = all.map(|live| decode(live.record.payload)) {
            let is_signed = is_signed(&self.settings, author, &nodes, signature);
            named.extend(nodes.into_iter().map(|node| (node, is_signed)));
        }
        for (node, single) in singles.into_iter().flatten() {
            if self.entry_of_single(author, node).is_some() {
                named.push((*node, single.is_signed));
            }
        }

        let own_right = self.may_retire_in(author);
        for (node, is_signed) in named {
            if is_signed {
                list.insert(node, None);
            } else if let Some(region) = &own_right {
                list.entry(node).or_insert_with(|| region.clone());
            }
        }
        list
    }

    /// Reads the lists of `author` again. Returns the nodes that were added or removed.
    pub(super) fn read_retirements(&mut self, author: &NodeId) -> Vec<NodeId> {
        // An author that is denied or dropped has no records, and leaves nothing here.
        let store = &self.replicas[Scope::Mesh as usize].store;
        if store.head(author).is_none() {
            self.retirements.singles.remove(author);
        }

        let old = self.retirements.by_author.remove(author).unwrap_or_default();
        let new = self.list_of(author);

        let mut changed = Vec::new();
        changed.extend(old.keys().filter(|node| !new.contains_key(node)));
        changed.extend(new.keys().filter(|node| !old.contains_key(node)));
        if !new.is_empty() {
            self.retirements.by_author.insert(*author, new);
        }
        changed
    }

    /// Handles a change of the list of `author`, or of its right to have one.
    pub(super) fn retirements_changed(&mut self, now: Now, author: &NodeId, sink: &mut dyn Sink) {
        for node in self.read_retirements(author) {
            if !self.is_retired(&node) {
                if let Some(peer) = self.peer(&node).filter(|peer| self.has_retired_link(*peer)) {
                    self.end_link(peer, Close::Rotated, sink);
                }
                self.member_changed(now, &node, sink);
            } else if self.forget_member(&node, Close::Rotated, sink) {
                sink.emit(Event::MemberLeft(node));
                self.membership.suspicions_changed();
            }
            self.mail_receiver_back(now, &node);
        }
    }

    /// Sends the next page of this node's records to a member, one of its region if possible.
    /// Sessions would not find them among all that has changed since. Returns false at the end.
    fn send_own_records(&mut self, sink: &mut dyn Sink) -> bool {
        let is_near = |link: &Link| link.in_scope(Scope::Region).is_some();
        let best = self.links.iter().filter(|link| !link.is_retired()).max_by_key(|it| is_near(it));
        let Some(best) = best else { return false };
        let is_as_good = |link: &Link| is_near(link) || !is_near(best);
        let running = self.retirements.handover.as_deref().copied();
        let running = running.filter(|(peer, _)| self.links.get(*peer).is_some_and(is_as_good));
        let (peer, Some((scope, slot))) = running.unwrap_or((best.peer, Some(FIRST_PAGE))) else {
            return false;
        };
        if sink.is_congested(peer) {
            return true;
        }
        let store = self.store(scope);
        let (own, rest) = store.part_of(&self.id(), slot, MAX_ANSWER);
        for message in store.export(&own, usize::MAX).messages {
            sink.send(&[peer], Lane::Bulk, &Message::Signed(message));
        }
        let has_region = scope == Scope::Mesh && self.links.get(peer).is_some_and(is_near);
        let region = has_region.then_some((Scope::Region, Slot(0)));
        self.retirements.handover =
            Some(Box::new((peer, rest.map(|slot| (scope, slot)).or(region))));
        true
    }

    /// Keeps the links of this node, if it is retired, for another `RETIRED_LINGER`.
    #[doc(hidden)]
    pub const fn prolong_handover(&mut self) {
        self.retirements.ends = None;
    }

    /// If this node is retired, hands over its records, and then closes its links.
    pub(super) fn retirement_timeout(&mut self, now: Now, sink: &mut dyn Sink) {
        if self.retirements.by_author.is_empty() {
            return;
        }
        let is_over = self.phase.takes_part() && self.presence(&self.id()) == Some(Presence::Gone);
        if !is_over || self.links.is_empty() || self.send_own_records(sink) {
            self.retirements.ends = None;
        } else if now.mono >= *self.retirements.ends.get_or_insert(now.mono + RETIRED_LINGER) {
            self.stop_taking_part(sink);
        }
    }
}
