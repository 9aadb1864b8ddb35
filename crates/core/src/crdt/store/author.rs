//! Per-author state of a replica: the author's frames and convictions.
//!
//! A fork convicts an incarnation. The records of this incarnation and of all earlier ones are
//! dropped, so that the result does not depend on the order in which the proof and the records
//! arrive. Three convicted incarnations convict the identity.
//!
//! A frame that arrives whole brings all nodes of its Merkle tree. They are kept (64 bytes a
//! record, shared with the message) while most records of the frame are live, and proofs are read
//! from them. When only a few records are live, each of them gets its own path and the tree is
//! dropped. This needs no new hashes, which would take a quarter of the time of a merge. The proof
//! of a record costs at most 510 bytes at 128 records a frame, including its share of the header.
//!
//! A small frame that only fills empty slots keeps no tree while all its records are live, because
//! their ids are its leaves. The tree is computed for a proof, and before the first record goes.

use std::borrow::Cow;
use std::sync::Arc;

use sha2::{Digest as _, Sha256};

use super::{Age, Entry, EntryIx, NodeId, OnChange, Slot, Store};
use crate::capacity::growth;
use crate::digest::Position;
use crate::error::Refused;
use crate::frame::{Hash, SignedHeader, merkle};
use crate::identity::{Incarnation, MeshId, Seq};
use crate::rng::mix;

/// The number of convicted incarnations that convict the identity.
pub(super) const MAX_CONVICTIONS: usize = 3;

pub(super) struct Author {
    /// The newest header, shared with its frame. If no frame is left, this is a convicted header,
    /// which still holds the id of the author.
    newest: Arc<SignedHeader>,
    /// The salt of its positions in the digest tree.
    pub(super) salt: u64,
    /// The frames that are kept, in ascending order: those with live records, and the newest eight.
    pub(super) frames: Vec<u32>,
    /// At most [`MAX_CONVICTIONS`] proofs, by incarnation.
    convictions: Vec<Conviction>,
    /// This element of `Store::authors` is free for reuse.
    vacant: bool,
    /// The author has left (see [`super::departed`]).
    pub(super) departed: bool,
    /// A slot of the author has had two records, so lookups have to check for a second one.
    pub(super) has_seconds: bool,
}

struct Conviction {
    incarnation: Incarnation,
    proof: [Arc<SignedHeader>; 2],
}

impl Author {
    fn new(newest: Arc<SignedHeader>) -> Self {
        let salt = crate::digest::author_salt(&newest.fields.author.0);
        Author {
            newest,
            salt,
            frames: Vec::new(),
            convictions: Vec::new(),
            vacant: false,
            departed: false,
            has_seconds: false,
        }
    }

    pub(super) fn id(&self) -> &NodeId {
        &self.newest.fields.author
    }

    /// The floor that its newest header signs; zero if there is none.
    pub(super) fn floor(&self) -> Age {
        if self.frames.is_empty() { Age::default() } else { self.newest.fields.floor }
    }

    /// The lowest rank that its floor and its convictions allow.
    pub(super) fn lowest_rank(&self) -> Age {
        let Some(last) = self.convictions.last() else { return self.floor() };
        self.floor().max((Incarnation(last.incarnation.0.saturating_add(1)), Seq(0)))
    }

    /// Inserts `frame`, whose header is `header`, into the list of frames at `at`.
    pub(super) fn add_frame(&mut self, at: usize, frame: u32, header: &Arc<SignedHeader>) {
        if self.frames.is_empty() {
            self.newest = Arc::clone(header);
        }

        // A `Vec` would allocate four elements at once.
        if self.frames.len() < 4 {
            self.frames.reserve_exact(1);
        }
        self.frames.insert(at, frame);
    }

    /// The reason why records of `incarnation` are refused, if they are.
    pub(super) fn refuses(&self, incarnation: Incarnation) -> Option<Refused> {
        let latest = self.convictions.last().map(|conviction| conviction.incarnation);
        if self.identity_convicted() || Some(incarnation) <= latest {
            return Some(Refused::Convicted);
        }
        None
    }

    pub(super) fn proofs(&self) -> impl Iterator<Item = &[Arc<SignedHeader>; 2]> {
        self.convictions.iter().map(|c| &c.proof)
    }

    /// The proofs that the conviction at `at` stands for: one for an incarnation, all for the
    /// identity.
    pub(super) fn proofs_at(&self, at: Position) -> impl Iterator<Item = &[Arc<SignedHeader>; 2]> {
        let identity_convicted = self.identity_convicted();
        let salt = self.salt;
        self.proofs().filter(move |proof| {
            identity_convicted || position(salt, proof[0].fields.incarnation) == at
        })
    }

    pub(super) fn convicted(&self) -> usize {
        self.convictions.len()
    }

    pub(super) fn is_vacant(&self) -> bool {
        self.vacant
    }

    pub(super) fn is_departed(&self) -> bool {
        self.departed
    }

    pub(super) fn identity_convicted(&self) -> bool {
        self.convicted() >= MAX_CONVICTIONS
    }
}

fn conviction_id(mesh: &MeshId, author: &NodeId, incarnation: Option<Incarnation>) -> Hash {
    let mut hash = Sha256::new();
    hash.update(b"knhk-mesh conviction v1\0");
    hash.update(mesh.0);
    hash.update(author.0);
    // The id of a convicted identity covers no incarnation.
    if let Some(incarnation) = incarnation {
        hash.update(incarnation.0.to_le_bytes());
    }
    hash.finalize().into()
}

impl Store {
    pub(super) fn find_author(&self, id: &NodeId) -> Option<u32> {
        if let Some(index) = &self.index {
            return index.find_author(id, &self.authors, self.hash_seed);
        }

        let at = self.authors.iter().position(|author| !author.is_vacant() && author.id() == id)?;
        Some(at as u32)
    }

    /// The index of the author of `header`, which is added if it is new.
    pub(super) fn author_for(&mut self, header: &Arc<SignedHeader>) -> u32 {
        if let Some(author) = self.find_author(&header.fields.author) {
            return author;
        }

        let new = Author::new(Arc::clone(header));
        let author = if self.vacant > 0
            && let Some(free) = self.authors.iter().position(Author::is_vacant)
        {
            self.vacant -= 1;
            self.authors[free] = new;
            free as u32
        } else {
            self.authors.reserve_exact(growth(self.authors.len(), self.authors.capacity()));
            self.authors.push(new);
            (self.authors.len() - 1) as u32
        };

        if let Some(index) = &mut self.index {
            index.add_author(author, &self.authors, self.hash_seed);
        }
        author
    }

    /// Convicts one incarnation. Returns false if it was convicted before, or the identity is.
    pub(super) fn convict(
        &mut self,
        author: u32,
        incarnation: Incarnation,
        proof: [&Arc<SignedHeader>; 2],
        changed: &mut Vec<EntryIx>,
        on: OnChange<'_>,
    ) -> bool {
        let who = &mut self.authors[author as usize];
        let convictions = &mut who.convictions;
        let known = convictions.iter().any(|c| c.incarnation == incarnation);
        if known || convictions.len() >= MAX_CONVICTIONS {
            return false;
        }

        let proof = proof.map(Arc::clone);
        convictions.push(Conviction { incarnation, proof });
        convictions.sort_by_key(|c| c.incarnation);
        let identity_convicted = convictions.len() >= MAX_CONVICTIONS;
        let convicted: Vec<Incarnation> = convictions.iter().map(|c| c.incarnation).collect();
        let id = *who.id();
        let salt = who.salt;

        self.root = None;
        let up_to = if identity_convicted { None } else { convicted.last().copied() };
        self.drop_incarnations(author, up_to, on);
        self.drop_ranked_below(author, self.authors[author as usize].lowest_rank(), on);

        let mesh = self.settings.mesh;
        if identity_convicted {
            // One entry replaces those of the incarnations, so that the digests do not depend on
            // which three forks a replica has seen.
            for other in convicted {
                if other != incarnation {
                    self.remove_conviction(position(salt, other), author);
                }
            }
            let at = Position::of(salt, Slot::CONVICTION.0);
            changed.push(self.put_conviction(author, at, conviction_id(&mesh, &id, None)));
        } else {
            let marker = conviction_id(&mesh, &id, Some(incarnation));
            changed.push(self.put_conviction(author, position(salt, incarnation), marker));
        }
        true
    }

    /// Drops the records and headers of all incarnations up to `incarnation`, or of all if it is
    /// `None`.
    fn drop_incarnations(&mut self, author: u32, up_to: Option<Incarnation>, on: OnChange<'_>) {
        let mut dead = Vec::new();
        for &frame in &self.authors[author as usize].frames {
            let incarnation = self.frames[frame as usize].header.fields.incarnation;
            if up_to.is_none_or(|limit| incarnation <= limit) {
                dead.push(frame);
            }
        }

        self.drop_frames(author, &dead, on);

        // The list is sorted by incarnation, so these frames come first.
        self.authors[author as usize].frames.drain(..dead.len());
    }

    /// Drops `frames` with their records. The caller removes them from the list of their author.
    pub(super) fn drop_frames(&mut self, author: u32, frames: &[u32], on: OnChange<'_>) {
        for &frame in frames {
            for entry in self.frames[frame as usize].live() {
                self.remove_entry(entry, on);
            }
        }
        self.remove_head_of(author, frames);

        for &frame in frames {
            self.frames.remove(frame as usize);
        }
    }

    /// Drops all proofs of forks of `author`.
    pub(super) fn drop_convictions(&mut self, author: u32, on: OnChange<'_>) {
        self.remove_conviction_entries(author, on);
        self.authors[author as usize].convictions.clear();
    }

    fn remove_conviction_entries(&mut self, author: u32, on: OnChange<'_>) {
        if self.authors[author as usize].convicted() == 0 {
            return;
        }

        let mut markers = Vec::new();
        for (ix, entry) in &self.entries {
            if entry.author == author && entry.is_marker() {
                markers.push(ix as EntryIx);
            }
        }
        for marker in markers {
            self.remove_entry(marker, on);
        }
    }

    /// Drops everything that `author` signed up to an incarnation, and the proofs of its forks up
    /// to there. The caller has to refuse these incarnations from now on. An author without
    /// anything left is removed.
    pub(crate) fn drop_up_to(&mut self, id: &NodeId, up_to: Incarnation, on: OnChange<'_>) {
        let Some(author) = self.find_author(id) else { return };
        self.drop_incarnations(author, Some(up_to), on);

        // The entries of the convictions are removed, and then built from the remaining proofs.
        self.remove_conviction_entries(author, on);
        let who = &mut self.authors[author as usize];
        who.convictions.retain(|conviction| conviction.incarnation > up_to);

        // With fewer than three convictions left, the identity is not convicted any more.
        let salt = who.salt;
        let left: Vec<Incarnation> = who.proofs().map(|p| p[0].fields.incarnation).collect();
        let mesh = self.settings.mesh;
        if left.len() >= MAX_CONVICTIONS {
            let at = Position::of(salt, Slot::CONVICTION.0);
            self.put_conviction(author, at, conviction_id(&mesh, id, None));
        } else {
            for incarnation in left {
                let marker = conviction_id(&mesh, id, Some(incarnation));
                self.put_conviction(author, position(salt, incarnation), marker);
            }
        }

        self.update_departed(author);
        self.vacate(author);
    }

    pub(super) fn vacate(&mut self, author: u32) {
        let who = &self.authors[author as usize];
        if who.is_vacant() || !who.frames.is_empty() || who.convicted() > 0 {
            return;
        }

        if let Some(index) = &mut self.index {
            index.remove_author(author, &self.authors, self.hash_seed);
        }
        self.authors[author as usize].vacant = true;
        self.vacant += 1;
    }

    /// Sets the newest header of the author and applies its floor. An honest author never lowers
    /// its floor. If one does, replicas accept again what the higher floor dropped; otherwise their
    /// state would depend on the order in which they received the headers.
    pub(super) fn set_newest(&mut self, author: u32, header: Arc<SignedHeader>, on: OnChange<'_>) {
        let who = &mut self.authors[author as usize];
        let before = who.floor();
        let floor = header.fields.floor;
        who.newest = header;
        if floor > before {
            self.drop_ranked_below(author, floor, on);
        } else if floor < before {
            for &frame in &self.authors[author as usize].frames {
                self.frames[frame as usize].complete = false;
            }
        }
    }

    /// Whether the identity of the author is convicted, so that all its records are refused.
    #[must_use]
    pub fn is_convicted(&self, author: &NodeId) -> bool {
        let author = self.find_author(author);
        author.is_some_and(|author| self.authors[author as usize].identity_convicted())
    }

    /// The reason why records of this incarnation of the author are refused because of a
    /// conviction.
    #[must_use]
    pub(crate) fn refuses(&self, author: &NodeId, incarnation: Incarnation) -> Option<Refused> {
        let author = self.find_author(author)?;
        self.authors[author as usize].refuses(incarnation)
    }

    /// The number of convicted incarnations of the author.
    #[must_use]
    pub fn convictions_of(&self, author: &NodeId) -> usize {
        self.find_author(author).map_or(0, |author| self.authors[author as usize].convicted())
    }

    /// The authors with convicted incarnations.
    pub fn convicted(&self) -> impl Iterator<Item = &NodeId> {
        self.authors.iter().filter(|a| a.convicted() > 0).map(Author::id)
    }
}

/// The position of the conviction of one incarnation in the digest tree.
fn position(salt: u64, incarnation: Incarnation) -> Position {
    Position::of(salt ^ mix(incarnation.0), Slot::CONVICTION.0)
}

/// The number of headers that are kept of each author, besides those with live records, to detect
/// forks.
pub(super) const NEWEST: usize = 8;

/// The most records of a frame that omits its tree. A peer can ask for a proof, which then takes
/// this many hashes.
const MAX_WITHOUT_TREE: usize = 32;

pub(super) struct FrameState {
    pub(super) header: Arc<SignedHeader>,
    live: Live,
    /// All nodes of the Merkle tree, while many records are live.
    tree: Option<Arc<[Hash]>>,
    /// Whether the tree has to be computed from the records, which are all live.
    omits_tree: bool,
    /// Whether the whole frame was merged, so that another copy of it is a duplicate.
    pub(super) complete: bool,
}

/// The live records of a frame: their positions in it and their entries, sorted by position. Most
/// frames end up with one live record, which needs no allocation.
enum Live {
    One((u16, EntryIx)),
    Many(Vec<(u16, EntryIx)>),
}

impl Live {
    fn list(&self) -> &[(u16, EntryIx)] {
        match self {
            Live::One(live) => core::slice::from_ref(live),
            Live::Many(live) => live,
        }
    }

    fn shrink(&mut self) {
        if let Live::Many(live) = self {
            match live[..] {
                [only] => *self = Live::One(only),
                _ => live.shrink_to_fit(),
            }
        }
    }
}

impl FrameState {
    fn new(header: Arc<SignedHeader>) -> Self {
        FrameState {
            header,
            live: Live::Many(Vec::new()),
            tree: None,
            omits_tree: false,
            complete: false,
        }
    }

    pub(super) fn key(&self) -> (Incarnation, Seq) {
        (self.header.fields.incarnation, self.header.fields.seq_lo)
    }

    pub(super) fn age(&self, index: u16) -> Age {
        let (incarnation, first) = self.key();
        (incarnation, Seq(first.0 + u64::from(index)))
    }

    pub(super) fn live(&self) -> Vec<EntryIx> {
        self.live.list().iter().map(|&(_, entry)| entry).collect()
    }

    /// The index in the frame, and the entry, of each live record.
    pub(super) fn live_list(&self) -> &[(u16, EntryIx)] {
        self.live.list()
    }

    pub(super) fn live_count(&self) -> usize {
        self.live.list().len()
    }

    pub(super) fn tree(&self) -> Option<&[Hash]> {
        self.tree.as_deref()
    }

    pub(super) fn reserve(&mut self, records: usize) {
        if let Live::Many(live) = &mut self.live
            && live.len() + records > 1
        {
            live.reserve_exact(records);
        }
    }

    #[cfg(test)]
    pub(super) fn reserved(&self) -> usize {
        match &self.live {
            Live::One(_) => 0,
            Live::Many(live) => live.capacity() * size_of::<(u16, EntryIx)>(),
        }
    }

    pub(super) fn add(&mut self, index: u16, entry: EntryIx) {
        match &mut self.live {
            Live::One(live) if live.0 == index => live.1 = entry,
            Live::One(live) => {
                let mut both = vec![*live, (index, entry)];
                both.sort_unstable();
                self.live = Live::Many(both);
            }
            Live::Many(live) if live.capacity() == 0 => self.live = Live::One((index, entry)),
            Live::Many(live) => match live.binary_search_by_key(&index, |l| l.0) {
                Ok(at) => live[at].1 = entry,
                Err(at) => live.insert(at, (index, entry)),
            },
        }
    }

    pub(super) fn drop_live(&mut self, index: u16) {
        match &mut self.live {
            Live::One(live) if live.0 == index => self.live = Live::Many(Vec::new()),
            Live::One(_) => {}
            Live::Many(live) => {
                if let Ok(at) = live.binary_search_by_key(&index, |l| l.0) {
                    live.remove(at);
                    if 4 * live.len() <= live.capacity() {
                        self.live.shrink();
                    }
                }
            }
        }
    }

    /// The whole frame was merged. Keeps its tree if a record of it is live.
    pub(super) fn set_complete(&mut self, tree: &Arc<[Hash]>, useful: bool) {
        self.complete = true;
        if useful && self.header.fields.count > 1 {
            self.tree = Some(Arc::clone(tree));
        }
    }

    /// Drops the tree, if it is cheap to compute from the live records.
    pub(super) fn omit_tree(&mut self) {
        let count = usize::from(self.header.fields.count);
        if self.tree.is_some() && self.live_count() == count && count <= MAX_WITHOUT_TREE {
            self.tree = None;
            self.omits_tree = true;
        }
    }

    /// Whether the paths of the live records take less memory than the tree.
    fn prefers_paths(&self) -> bool {
        let longest = merkle::siblings(0, usize::from(self.header.fields.count));
        self.tree.as_ref().is_some_and(|tree| self.live.list().len() * longest < tree.len())
    }
}

/// The position of a header among the frames of its author.
pub(super) enum HeaderPosition {
    /// The header is kept already, in this frame.
    Kept(u32),
    /// The header and that of this frame prove a fork.
    Forks(u32),
    /// The header is new and belongs at this position in the list.
    Free(usize),
}

impl Store {
    /// Finds the place of `header`. The sequence numbers of kept headers do not overlap, so a fork
    /// can only involve one of the two neighbours.
    pub(super) fn locate_header(&self, author: u32, header: &SignedHeader) -> HeaderPosition {
        let key = (header.fields.incarnation, header.fields.seq_lo);
        let list = &self.authors[author as usize].frames;
        // Most frames arrive in order, and each step of a search is a cache miss.
        let at = match list.last() {
            Some(&last) if self.frames[last as usize].key() < key => list.len(),
            _ => list.partition_point(|&f| self.frames[f as usize].key() < key),
        };

        let neighbours = at.saturating_sub(1)..list.len().min(at + 1);
        for &frame in &list[neighbours] {
            let known = &self.frames[frame as usize].header;
            if known.fields == header.fields {
                return HeaderPosition::Kept(frame);
            }
            if known.equivocates(header) {
                return HeaderPosition::Forks(frame);
            }
        }
        HeaderPosition::Free(at)
    }

    /// Finds the frame of `header` and adds it if it is new. Returns the header that proves a fork
    /// together with this one as the error.
    pub(super) fn note_header(
        &mut self,
        author: u32,
        header: &Arc<SignedHeader>,
    ) -> Result<u32, Arc<SignedHeader>> {
        let at = match self.locate_header(author, header) {
            HeaderPosition::Kept(frame) => return Ok(frame),
            HeaderPosition::Forks(frame) => {
                return Err(Arc::clone(&self.frames[frame as usize].header));
            }
            HeaderPosition::Free(at) => at,
        };

        self.frames.reserve_exact(growth(self.frames.len(), self.frames.capacity()));
        let frame = self.frames.insert(FrameState::new(Arc::clone(header))) as u32;
        self.authors[author as usize].add_frame(at, frame, header);
        Ok(frame)
    }

    /// Drops the frame `merged`, and the frame that has just fallen out of the newest eight, if
    /// they have no live records.
    pub(super) fn drop_dead_frames(&mut self, author: u32, merged: u32) {
        let list = &self.authors[author as usize].frames;
        let fallen = list.len().checked_sub(NEWEST + 1).map(|i| list[i]);

        self.drop_if_dead(author, merged);
        if let Some(frame) = fallen {
            self.drop_if_dead(author, frame);
        }
    }

    /// Drops a frame without live records, unless it is among the newest eight of its author.
    fn drop_if_dead(&mut self, author: u32, frame: u32) {
        let Some(state) = self.frames.get(frame as usize) else { return };
        if state.live_count() > 0 {
            return;
        }

        let key = state.key();
        let list = &mut self.authors[author as usize].frames;
        let at = list.partition_point(|&f| self.frames[f as usize].key() < key);
        if at + NEWEST < list.len() && list.get(at) == Some(&frame) {
            list.remove(at);
            self.frames.remove(frame as usize);
        }
    }

    /// The Merkle tree of `frame`; `None` if its records have their own paths or need none.
    pub(super) fn tree_of(&self, frame: u32) -> Option<Cow<'_, [Hash]>> {
        let state = &self.frames[frame as usize];
        if !state.omits_tree {
            return state.tree().map(Cow::Borrowed);
        }

        let live = state.live.list().iter();
        let leaves: Vec<Hash> = live.map(|&(_, entry)| self.entries[entry as usize].id).collect();
        Some(Cow::Owned(merkle::tree(&leaves)))
    }

    /// Removes the record of `entry` from its frame.
    pub(super) fn release(&mut self, entry: EntryIx) {
        let Entry { author, frame, index, .. } = self.entries[entry as usize];

        // The proofs of the other records need the id of this one.
        if self.frames[frame as usize].omits_tree {
            let tree = self.tree_of(frame).map(|tree| Arc::<[Hash]>::from(&*tree));
            self.frames[frame as usize].tree = tree;
            self.frames[frame as usize].omits_tree = false;
        }

        let state = &mut self.frames[frame as usize];
        state.drop_live(index);
        if state.prefers_paths() {
            self.write_paths(frame);
        }

        self.drop_if_dead(author, frame);
    }

    /// Frees the memory that the live records of a frame do not need after a merge.
    pub(super) fn shrink_frame(&mut self, frame: u32) {
        if self.frames[frame as usize].prefers_paths() {
            self.write_paths(frame);
        }
        self.frames[frame as usize].live.shrink();
    }

    /// Gives each live record its own path and drops the tree.
    fn write_paths(&mut self, frame: u32) {
        let state = &mut self.frames[frame as usize];
        let Some(tree) = state.tree.take() else { return };

        let count = usize::from(state.header.fields.count);
        state.live.shrink();
        for &(index, entry) in state.live.list() {
            let path = merkle::path_in(&tree, count, index);
            self.entries[entry as usize].path = Some(path.into());
        }
    }
}
