//! The links of a node. A link always carries the scope of the mesh, and that of the region if both
//! ends are in the same region.

use foldhash::fast::FixedState;
use hashbrown::HashMap;

use crate::digest::Root;
use crate::identity::{PeerIx, Scope};
use crate::time::Time;

/// Fewer links are searched one by one, which saves the memory of an index.
const INDEXED_FROM: usize = 48;

/// A link with a peer.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Link {
    /// The peer at the other end.
    pub peer: PeerIx,
    /// Until this time the link is needed for requests or frames, and is not replaced. Since then
    /// it is idle.
    pub used_until: Time,
    /// What the link is for.
    role: Role,
    /// Whether this node dialled the link or decided to keep it.
    chosen: bool,
    standing: Standing,
    /// Whether the peer said that it has records of this node's region.
    has_region_records: bool,
    /// The state of each scope that the link carries, indexed by [`Scope`].
    scopes: [Option<LinkScope>; 2],
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Standing {
    Trusted,
    /// The reputation of the peer is below the threshold. Only some rounds go to such peers.
    Distrusted,
    /// The peer may hand over its own records, and is sent none.
    Retired,
}

/// What a link is for, which depends on the leaders of the regions at its ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Role {
    /// The link is inside the region, or one of the two regions has no leaders.
    Ordinary,
    /// The link joins two leaders of one region, which divide the forwarding to other regions
    /// between them.
    Colleague,
    /// The link joins leaders of two regions, and carries new frames between them.
    Bridge,
    /// The link joins two regions that have leaders. It only repairs what the bridges missed.
    Lazy,
}

impl Role {
    /// Whether such a link may be part of the tree.
    #[must_use]
    pub(crate) const fn may_be_eager(self) -> bool {
        matches!(self, Role::Ordinary | Role::Colleague)
    }

    /// Whether both ends are leaders.
    #[must_use]
    pub(crate) const fn joins_leaders(self) -> bool {
        matches!(self, Role::Colleague | Role::Bridge)
    }
}

/// The state of a link in one scope.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LinkScope {
    /// Whether the link is part of the tree, so that new frames are sent to the peer at once.
    pub(crate) eager: bool,
    /// Whether frames have spread since the link became eager. Only then can they have pruned the
    /// other ways to the peer.
    pub(crate) has_carried_frames: bool,
    /// When the peer last sent something new over the tree.
    pub(crate) last_news: Option<Time>,
    /// The number of digests in a row with an unknown root.
    pub(crate) unequal: u8,
    /// The tag of the last root that the peer sent ([`Root::tag`]), and its time.
    pub(crate) last_root: Option<(u64, Time)>,
}

impl LinkScope {
    const fn new(eager: bool) -> Self {
        LinkScope { eager, has_carried_frames: false, last_news: None, unequal: 0, last_root: None }
    }

    /// Removes the link from the tree. Returns whether it was part of it.
    pub(crate) const fn prune(&mut self) -> bool {
        self.has_carried_frames = false;
        core::mem::replace(&mut self.eager, false)
    }

    /// Records the root that the peer sent.
    pub fn set_root(&mut self, root: &Root, now: Time) {
        self.last_root = Some((root.tag(), now));
    }
}

impl Link {
    /// A new link, which is not part of the tree of the mesh yet.
    #[must_use]
    pub const fn new(peer: PeerIx, chosen: bool) -> Self {
        let scopes = [Some(LinkScope::new(false)), None];
        Link {
            peer,
            used_until: Time::ZERO,
            role: Role::Ordinary,
            chosen,
            standing: Standing::Trusted,
            has_region_records: false,
            scopes,
        }
    }

    /// What the link is for.
    #[must_use]
    pub(crate) const fn role(&self) -> Role {
        self.role
    }

    /// Sets what the link is for. Returns true if that removes it from the tree.
    pub(crate) fn set_role(&mut self, role: Role) -> bool {
        self.role = role;
        if role.may_be_eager() {
            return false;
        }

        self.in_scope_mut(Scope::Mesh).is_some_and(LinkScope::prune)
    }

    /// Whether this node dialled the link or decided to keep it.
    #[must_use]
    pub const fn chosen(&self) -> bool {
        self.chosen
    }

    /// Sets whether this node keeps the link.
    pub(crate) const fn set_chosen(&mut self, chosen: bool) {
        self.chosen = chosen;
    }

    /// Whether the peer's reputation is below the threshold.
    #[must_use]
    pub(crate) const fn distrusted(&self) -> bool {
        matches!(self.standing, Standing::Distrusted)
    }

    /// Sets whether the reputation of the peer is below the threshold.
    pub(crate) const fn set_distrusted(&mut self, yes: bool) {
        if !self.is_retired() {
            self.standing = if yes { Standing::Distrusted } else { Standing::Trusted };
        }
    }

    /// Whether the peer was retired.
    #[must_use]
    pub(crate) const fn is_retired(&self) -> bool {
        matches!(self.standing, Standing::Retired)
    }

    /// Marks the link as one with a retired peer.
    pub(crate) const fn set_retired(&mut self) {
        self.standing = Standing::Retired;
    }

    /// Counts the link as in use until at least this time.
    pub(crate) fn note_use(&mut self, until: Time) {
        self.used_until = self.used_until.max(until);
    }

    /// Notes that the peer has records of this node's region. It may say so before this node knows
    /// that the link carries the scope.
    pub(crate) const fn note_records_of_region(&mut self) {
        self.has_region_records = true;
    }

    /// Whether the peer may have records of `scope`. In the mesh, it has its member record.
    pub(crate) fn may_have_records(&self, scope: Scope) -> bool {
        scope == Scope::Mesh || self.has_region_records
    }

    /// Whether the link is part of the tree of the mesh.
    #[must_use]
    pub fn eager(&self) -> bool {
        self.in_scope(Scope::Mesh).is_some_and(|in_scope| in_scope.eager)
    }

    /// Whether frames may be sent over this link.
    pub(crate) fn takes_frames(&self) -> bool {
        !self.distrusted() && !self.is_retired()
    }

    /// Whether frames have spread over this link, and the next ones will.
    pub(crate) fn carries_frames(&self) -> bool {
        self.scopes.iter().flatten().any(|in_scope| in_scope.has_carried_frames)
    }

    /// Whether closing the link could cut the tree of a scope. Every link of a region begins eager,
    /// so there it counts only once frames have pruned the others.
    pub(crate) fn is_in_tree(&self) -> bool {
        self.eager() || self.carries_frames()
    }

    /// The state of `scope`; `None` if the link does not carry it.
    #[must_use]
    pub(crate) const fn in_scope(&self, scope: Scope) -> Option<&LinkScope> {
        self.scopes[scope as usize].as_ref()
    }

    /// The state of `scope`; `None` if the link does not carry it.
    pub(crate) const fn in_scope_mut(&mut self, scope: Scope) -> Option<&mut LinkScope> {
        self.scopes[scope as usize].as_mut()
    }

    /// Sets whether the peer is in the same region. Returns true if the link now begins to carry
    /// the scope of the region.
    pub(crate) fn set_in_region(&mut self, yes: bool) -> bool {
        let region = &mut self.scopes[Scope::Region as usize];
        let begins = yes && region.is_none();
        if begins {
            *region = Some(LinkScope::new(true));
        } else if !yes {
            *region = None;
        }
        begins
    }
}

/// The links of a node, in no particular order.
#[derive(Clone, Debug, Default)]
pub struct Links {
    all: Vec<Link>,
    /// The position of each link in `all`, once there are [`INDEXED_FROM`].
    index: Option<Box<HashMap<PeerIx, usize, FixedState>>>,
}

impl Links {
    /// Adds a link. Returns false if there is one with this peer.
    pub fn add(&mut self, link: Link) -> bool {
        if self.get(link.peer).is_some() {
            return false;
        }
        if let Some(index) = &mut self.index {
            index.insert(link.peer, self.all.len());
        }
        self.all.push(link);
        if self.index.is_none() && self.all.len() >= INDEXED_FROM {
            let positions = self.all.iter().enumerate().map(|(at, link)| (link.peer, at));
            self.index = Some(Box::new(positions.collect()));
        }
        true
    }

    fn position(&self, peer: PeerIx) -> Option<usize> {
        match &self.index {
            Some(index) => index.get(&peer).copied(),
            None => self.all.iter().position(|link| link.peer == peer),
        }
    }

    /// Reserves capacity for exactly `links` more.
    pub(crate) fn reserve(&mut self, links: usize) {
        self.all.reserve_exact(links);
    }

    /// Removes the link with `peer`.
    pub(crate) fn remove(&mut self, peer: PeerIx) -> Option<Link> {
        let at = self.position(peer)?;
        let removed = self.all.swap_remove(at);
        if let Some(index) = &mut self.index {
            index.remove(&peer);
            index.extend(self.all.get(at).map(|moved| (moved.peer, at)));
        }
        Some(removed)
    }

    /// The link with `peer`.
    #[must_use]
    pub(crate) fn get(&self, peer: PeerIx) -> Option<&Link> {
        self.position(peer).map(|at| &self.all[at])
    }

    /// The link with `peer`.
    pub(crate) fn get_mut(&mut self, peer: PeerIx) -> Option<&mut Link> {
        self.position(peer).map(|at| &mut self.all[at])
    }

    /// The state of `scope` in the link with `peer`; `None` if it does not carry the scope.
    pub fn in_scope_mut(&mut self, peer: PeerIx, scope: Scope) -> Option<&mut LinkScope> {
        self.get_mut(peer)?.in_scope_mut(scope)
    }

    /// Notes that a frame of `scope` is spreading over the links that are eager now.
    pub(crate) fn note_frames(&mut self, scope: Scope) {
        for link in &mut self.all {
            if let Some(in_scope) = link.in_scope_mut(scope) {
                in_scope.has_carried_frames = in_scope.eager;
            }
        }
    }

    /// Whether there is a link with `peer` that may be part of the tree.
    #[must_use]
    pub(crate) fn may_be_eager(&self, peer: PeerIx) -> bool {
        self.get(peer).is_some_and(|link| link.role.may_be_eager())
    }

    /// The peers whose links have this role, except distrusted ones.
    pub fn with_role(&self, role: Role) -> impl Iterator<Item = PeerIx> {
        self.all
            .iter()
            .filter(move |link| link.role == role && !link.distrusted())
            .map(|link| link.peer)
    }

    /// All links.
    pub fn iter(&self) -> core::slice::Iter<'_, Link> {
        self.all.iter()
    }

    /// The links that carry `scope`.
    pub(crate) fn carrying(&self, scope: Scope) -> impl Iterator<Item = (&Link, &LinkScope)> {
        self.all.iter().filter_map(move |link| Some((link, link.in_scope(scope)?)))
    }

    /// The number of links.
    #[must_use]
    pub fn len(&self) -> usize {
        self.all.len()
    }

    /// Whether there are no links.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// The number of links that this node dialled or decided to keep.
    #[must_use]
    pub fn chosen(&self) -> usize {
        self.all.iter().filter(|link| link.chosen()).count()
    }

    /// The number of links in the tree of the mesh.
    #[must_use]
    pub fn eager(&self) -> usize {
        self.all.iter().filter(|link| link.eager()).count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_has_one_link() {
        let mut links = Links::default();
        let peer = PeerIx::new(5, 1);
        assert!(links.add(Link::new(peer, false)));
        assert!(!links.add(Link::new(peer, true)));
        assert!(links.get(PeerIx::new(5, 0)).is_none(), "this is another peer");
        assert_eq!((links.len(), links.chosen(), links.eager()), (1, 0, 0));
        assert!(links.remove(peer).is_some() && links.is_empty());
    }

    #[test]
    fn each_of_many_links_is_found_while_others_come_and_go() {
        let mut links = Links::default();
        let peers = || (0..1_000).map(|index| PeerIx::new(index, 0));
        assert!(peers().all(|peer| links.add(Link::new(peer, false))));
        assert!(peers().step_by(3).all(|peer| links.remove(peer).is_some()));
        for peer in peers() {
            let expected = (peer.index() % 3 != 0).then_some(peer);
            assert_eq!(links.get(peer).map(|link| link.peer), expected);
        }
    }

    #[test]
    fn a_link_carries_the_scope_of_a_shared_region() {
        let mut links = Links::default();
        let peer = PeerIx::new(1, 0);
        links.add(Link::new(peer, true));
        assert_eq!(links.carrying(Scope::Region).count(), 0);
        let link = links.get_mut(peer).unwrap();
        assert!(link.set_in_region(true) && !link.set_in_region(true));
        assert_eq!(links.carrying(Scope::Region).count(), 1);
        links.get_mut(peer).unwrap().set_in_region(false);
        assert_eq!((links.carrying(Scope::Region).count(), links.len()), (0, 1));
    }
}
