//! Retired members: those that an inviter or the operator has declared gone for good. Their records
//! stay (ADR 0057).
//!
//! A node lists the members that it has retired in its slot 5, which is replicated like any other
//! record. The list is valid if its author is an inviter, or if the operator's key signed it. So
//! denying an inviter also revokes its retirements.
//!
//! A retired node that starts keeps its links for a moment, so that the mesh gets what it wrote
//! while it was offline. It is sent its retirement, who votes, and digests (ADR 0128).

use core::time::Duration;
use std::collections::{BTreeMap, BTreeSet};

use super::recovery::{FIRST_PAGE, MAX_ANSWER};
use super::{Node, NodeId, Now, Phase, Scope};
use crate::admission::Pass;
use crate::codec::{Reader, Writer};
use crate::error::{Refused, WriteError};
use crate::frame::{Kind, RecordHead, Slot};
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
    /// When this node, which was retired, ends its links.
    ends: Option<Time>,
    /// The peer to which this node, which was retired, sends its records, and their next page.
    handover: Option<Box<(PeerIx, Option<Page>)>>,
}

struct List {
    nodes: BTreeSet<NodeId>,
    /// The only region whose members its author may retire.
    region: Option<String>,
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
        let mut lists = self.retirements.by_author.values();
        lists.any(|list| list.nodes.contains(node) && list.region.as_ref().is_none_or(is_in))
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
        let lists = self.retirements.by_author.iter().filter(|(_, list)| list.nodes.contains(node));
        let groups = store.authors().flat_map(|author| Slot::GROUPS.map(|slot| (author, slot)));
        for (author, slot) in lists.map(|(author, _)| (author, Slot::RETIRED)).chain(groups) {
            let Some(record) = store.export_alone(author, slot) else { continue };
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
        (own.map_or(0, |list| list.nodes.len()), MAX_RETIRED)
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
        // A list that the operator signed must be signed again, or it would become invalid for
        // other regions.
        let is_signed = own.is_some_and(|list| list.region.is_none());
        let may = |only: Option<String>| only.is_none() || (only == region && !is_signed);
        let may = self.may_retire_in(&me).is_some_and(may);
        if !may && operator.is_none() {
            return Err(NotRetired::NotAllowed);
        }
        if self.phase != Phase::Ready || self.is_retired(&me) {
            let busy = WriteError::Busy { waiting: self.waiting_writes().0 };
            let retired = self.is_retired(&me).then_some(WriteError::Denied);
            return Err(self.phase.refuses_writes().or(retired).unwrap_or(busy).into());
        }
        let mut nodes = own.map(|list| list.nodes.clone()).unwrap_or_default();
        nodes.insert(node);
        if nodes.len() > MAX_RETIRED {
            return Err(NotRetired::Full);
        }
        let mut payload = encode(&nodes);
        if let Some(operator) = operator {
            payload.extend(operator.sign(&statement(&self.settings.mesh, &me, &nodes)));
        }

        let head = RecordHead::new(Slot::RETIRED, Kind::RETIRED, Hlc::default());
        self.put(now, Scope::Mesh, head, &payload, sink);
        self.sign_pending(now, sink);
        Ok(())
    }

    /// `None` if `author` is not an inviter; otherwise the region to which its pass is limited, if
    /// any.
    fn may_retire_in(&self, author: &NodeId) -> Option<Option<String>> {
        // The node's own pass arrives as an input, so at the start only its member record has it.
        let recorded = || Pass::decode(&self.member(author)?.proof).ok();
        let pass = self.pass_of(author).or_else(|| (*author == self.id()).then(recorded)?)?;
        (pass.terms().inviter && !self.is_of_denied(&pass)).then(|| pass.terms().region.clone())
    }

    fn list_of(&self, author: &NodeId) -> Option<List> {
        let live = self.store(Scope::Mesh).record(author, Slot::RETIRED)?;
        if self.is_frozen(author) {
            return None;
        }

        let (nodes, signature) = decode(live.record.payload).ok()?;
        let key = self.settings.genesis.admission_key.as_ref()?;
        let is_signed = signature.is_some_and(|signature| {
            key.has_signed(&statement(&self.settings.mesh, author, &nodes), &signature)
        });
        let region = if is_signed { None } else { self.may_retire_in(author)? };
        Some(List { nodes, region })
    }

    /// Reads the list of `author` again. Returns the nodes that were added or removed.
    pub(super) fn read_retirements(&mut self, author: &NodeId) -> Vec<NodeId> {
        let old = self.retirements.by_author.remove(author).map(|list| list.nodes);
        let old = old.unwrap_or_default();
        let Some(new) = self.list_of(author) else { return old.into_iter().collect() };
        let changed = old.symmetric_difference(&new.nodes).copied().collect();
        self.retirements.by_author.insert(*author, new);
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
