//! Retired members: those that an inviter or the operator has declared gone for good. Their records
//! stay (ADR 0057).
//!
//! A node lists the members that it has retired in its slot 5, which is replicated like any other
//! record. The list is valid if its author is an inviter, or if the operator's key signed it. So
//! denying an inviter also revokes its retirements.
//!
//! After a rollback of its disk, a node would replace that list by one that lacks members. So it
//! also writes a list of one member for each retirement, in a slot for applications (ADR 0152).
//!
//! A retired node that starts is sent its retirement, who votes, and digests, while it hands over
//! its records ([`super::handover`]).

use std::collections::{BTreeMap, BTreeSet};

use super::{AccessControl, Context, Policy};
use crate::admission::Pass;
use crate::codec::{Reader, Writer};
use crate::config::Settings;
use crate::crdt::Store;
use crate::crdt::store::EntryIx;
use crate::error::{Refused, WriteError};
use crate::frame::{Kind, Slot, SlotId};
use crate::identity::{MeshId, NodeId, Signer};
use crate::messages::Message;
use crate::time::WallMs;

const DOMAIN: &[u8] = b"knhk-mesh retired v1\0";
/// The maximum number of members in one list, which has to fit into its slot.
pub(crate) const MAX_RETIRED: usize = 500;

/// Why a member was not retired. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum NotRetired {
    /// This node is no inviter for the region of the member, and the operator's key was not given.
    #[error("only an inviter or the operator's key of this mesh can retire a member")]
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
        for entry in store.entries_in(author, self.slot).into_iter().flatten() {
            if let Some(live) = store.live_record(entry)
                && live.record.head.kind == Kind::RETIRED
                && let Ok((nodes, _)) = decode(live.record.payload)
                && nodes.contains(node)
            {
                return Some(entry);
            }
        }
        None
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

impl AccessControl {
    pub(crate) fn has_retirements(&self) -> bool {
        !self.retirements.by_author.is_empty()
    }

    /// Reads the lists of one member among `entries` of the mesh's scope. Returns whether any entry
    /// is a list of retired members.
    pub(crate) fn note_retirements(&mut self, context: Context<'_>, entries: &[EntryIx]) -> bool {
        let mut has_lists = false;
        for &entry in entries {
            if context.store.kind_of(entry) == Some(Kind::RETIRED) {
                has_lists = true;
                self.note_single(context, entry);
            }
        }
        has_lists
    }

    fn note_single(&mut self, context: Context<'_>, entry: EntryIx) {
        let Context { settings, store, .. } = context;
        let Some((slot, live)) = store.slot_and_record(entry) else { return };
        let Ok((nodes, signature)) = decode(live.record.payload) else { return };
        let Some(&node) = nodes.first() else { return };
        if slot == Slot::RETIRED.into() || nodes.len() > 1 {
            return;
        }

        // The limit also bounds the signatures that an author can make this node check.
        let singles = self.retirements.singles.entry(live.author).or_default();
        let is_new = singles
            .get(&node)
            .is_none_or(|known| known.entry(store, &live.author, &node).is_none());
        if singles.len() < 2 * MAX_RETIRED && is_new {
            let is_signed = is_signed(settings, &live.author, &nodes, signature);
            singles.insert(node, Single { slot, is_signed });
        }
    }

    /// Reads the lists of `author` again. Returns the nodes that were added or removed.
    pub(crate) fn read_retirements(
        &mut self,
        context: Context<'_>,
        author: &NodeId,
    ) -> Vec<NodeId> {
        // An author whose records were dropped leaves nothing here.
        if context.store.head(author).is_none() {
            self.retirements.singles.remove(author);
        }

        let old = self.retirements.by_author.remove(author).unwrap_or_default();
        let new = self.policy(context).valid_list_of(author);

        let mut changed = Vec::new();
        changed.extend(old.keys().filter(|node| !new.contains_key(node)));
        changed.extend(new.keys().filter(|node| !old.contains_key(node)));
        if !new.is_empty() {
            self.retirements.by_author.insert(*author, new);
        }
        changed
    }
}

impl Policy<'_> {
    pub(crate) fn is_retired(&self, node: &NodeId) -> bool {
        for list in self.control.retirements.by_author.values() {
            let applies = match list.get(node) {
                Some(Some(region)) => {
                    self.member(node).is_some_and(|member| member.region == *region)
                }
                Some(None) => true,
                None => false,
            };
            if applies {
                return true;
            }
        }
        false
    }

    /// The stamp of the first record that retires `node`.
    pub(crate) fn retired_at(&self, node: &NodeId) -> Option<WallMs> {
        let mut stamps = Vec::new();
        for (author, list) in &self.control.retirements.by_author {
            if !list.contains_key(node) {
                continue;
            }

            // The whole list has the stamp of its author's latest retirement.
            let single = self.entry_of_single(author, node);
            let entry = single.or_else(|| self.store.entry_at(author, Slot::RETIRED));
            let record = entry.and_then(|entry| self.store.live_record(entry));
            stamps.extend(record.map(|live| live.record.head.hlc.wall()));
        }
        stamps.into_iter().min()
    }

    /// Whether `node` was retired, or has left.
    pub(crate) fn is_former_member(&self, node: &NodeId) -> bool {
        self.is_retired(node) || (self.is_denied(node) && !self.is_excluded(node))
    }

    /// Whether a former member has admitted the holder of `pass`, or one of its inviters, without
    /// the mesh having heard of that node.
    pub(crate) fn is_invited_by_former_member(&self, pass: &Pass) -> bool {
        if self.has_heard_of(&pass.terms().node) {
            return false;
        }
        pass.invitees()
            .any(|(node, inviter)| self.is_former_member(&inviter) && !self.has_heard_of(&node))
    }

    fn has_heard_of(&self, node: &NodeId) -> bool {
        self.store.record(node, Slot::MEMBER).is_some() || self.store.denial_of(node).is_some()
    }

    /// Whether an inviter has listed `node` as a former member, and its records are dropped
    /// (ADR 0156).
    pub(crate) fn is_forgotten_member(&self, node: &NodeId) -> bool {
        self.store.lists_naming(node).iter().any(|list| self.invites_everywhere(&list.author))
            && self.store.head(node).is_none()
    }

    /// Whether `node` is an inviter whose pass is not limited to a region.
    pub(crate) fn invites_everywhere(&self, node: &NodeId) -> bool {
        self.may_retire_in(node) == Some(None)
    }

    /// `None` if `author` is not an inviter; otherwise the region to which its pass is limited, if
    /// any.
    pub(crate) fn may_retire_in(&self, author: &NodeId) -> Option<Option<String>> {
        let pass = match self.pass_of(author) {
            Some(pass) => pass,
            // The node's own pass arrives as an input, so at the start only its record has it.
            None if *author == self.me => Pass::decode(&self.member(author)?.proof).ok()?,
            None => return None,
        };

        if !pass.terms().inviter || self.is_of_denied(&pass) || self.store.keeps(author) {
            return None;
        }
        Some(pass.terms().region.clone())
    }

    /// Whether this node may retire `node` without the operator's key.
    pub(crate) fn may_retire(&self, node: &NodeId) -> bool {
        let Some(limit) = self.may_retire_in(&self.me) else { return false };
        let Some(region) = limit else { return true };

        // A list that the operator has signed must be signed again, or it would become invalid for
        // other regions.
        let own = self.control.retirements.by_author.get(&self.me);
        let was_signed = own.is_some_and(|list| list.values().any(Option::is_none));
        !was_signed && self.member(node).is_some_and(|member| member.region == region)
    }

    /// The members that this node has retired.
    pub(crate) fn retired_by_this_node(&self) -> impl Iterator<Item = &NodeId> {
        self.control.retirements.by_author.get(&self.me).into_iter().flat_map(List::keys)
    }

    /// The payload of a record in which this node retires `nodes`.
    pub(crate) fn retirement_payload(
        &self,
        nodes: &BTreeSet<NodeId>,
        operator: Option<&dyn Signer>,
    ) -> Vec<u8> {
        let mut payload = encode(nodes);
        if let Some(operator) = operator {
            payload.extend(operator.sign(&statement(&self.settings.mesh, &self.me, nodes)));
        }
        payload
    }

    /// What the retired `node` is sent on a new link: the lists that retire it, and its freeze. It
    /// also gets the announcements of the Raft groups, so that a former voter steps down and lists
    /// its tasks.
    pub(crate) fn messages_for_retired(&self, node: &NodeId) -> Vec<Message> {
        let store = self.store;
        let mut entries = Vec::new();
        for (author, list) in &self.control.retirements.by_author {
            if list.contains_key(node) {
                entries.push((author, store.entry_at(author, Slot::RETIRED)));
                entries.push((author, self.entry_of_single(author, node)));
            }
        }
        for author in store.authors() {
            entries.extend(Slot::GROUPS.map(|slot| (author, store.entry_at(author, slot))));
        }

        let mut messages = Vec::new();
        for (author, entry) in entries {
            let Some(record) = entry.and_then(|entry| store.export_alone(entry)) else { continue };
            messages.extend(self.control.proof_message(author).map(Message::exported));
            messages.push(Message::exported(record));
        }
        if let Some(freeze) = store.freeze_of(node) {
            messages.push(Message::Denial(freeze.clone()));
        }
        messages
    }

    fn entry_of_single(&self, author: &NodeId, node: &NodeId) -> Option<EntryIx> {
        let single = self.control.retirements.singles.get(author)?.get(node)?;
        single.entry(self.store, author, node)
    }

    /// The valid retirements of `author`.
    fn valid_list_of(&self, author: &NodeId) -> List {
        let all = self.store.record(author, Slot::RETIRED);
        let singles = self.control.retirements.singles.get(author);
        let mut list = List::new();
        if (all.is_none() && singles.is_none())
            || self.is_frozen(author)
            || self.store.keeps(author)
            || self.settings.genesis.admission_key.is_none()
        {
            return list;
        }

        let mut named = Vec::new();
        if let Some(Ok((nodes, signature))) = all.map(|live| decode(live.record.payload)) {
            let is_signed = is_signed(self.settings, author, &nodes, signature);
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
}
