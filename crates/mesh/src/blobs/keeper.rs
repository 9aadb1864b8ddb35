//! Keeps the shelf and the catalogue in step. A round removes what has no name, tells the mesh what
//! is here, completes parts, and asks for a new copy where too few are left. A node without files
//! makes a round only when the catalogue changes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::node::Phase;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::peers::{Peer, peers};
use super::securing::COPIES;
use super::{Blobs, catalogue};
use crate::dropped::Dropped;
use crate::error::Stopped;
use crate::fs::blocking;
use crate::node_task::NodeView;
use crate::protocol::files::Content;
use crate::storage::blob_store::{BlobStore, Item};

/// The usual and the shortest time between two rounds.
const ROUND_EVERY: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(100);
/// Reading the catalogue pauses the rounds for so many times as long, or for ten seconds.
const SHARE: u32 = 50;
/// How often the disk is searched for losses, and one copy at another node is sampled.
const AUDIT_EVERY: Duration = Duration::from_secs(60);
/// A holder counts for so long after it has gone absent, so that a restart causes no copies.
const ABSENCE: Duration = Duration::from_secs(60);
/// The time until the next try to complete a part or to get a copy made.
const RETRY: Duration = Duration::from_secs(30);
/// A content whose name this process has never seen stays for so long. The name may be on its way.
const NAMELESS: Duration = Duration::from_secs(600);
/// The most contents for which copies are requested at once, and the most records of a round.
const MOST_SECURED: usize = 4;
const MOST_ANNOUNCED: usize = 256;

/// What a round needs from the node, besides the names.
struct View {
    is_ready: bool,
    is_lasting: bool,
    own_claims: BTreeSet<Content>,
    claims: BTreeSet<(Content, NodeId)>,
    /// The other lasting members, by scope.
    peers: [Vec<Peer>; 2],
}

impl View {
    fn of(view: &NodeView<'_>, phase: Phase) -> View {
        let is_ready = phase == Phase::Ready;
        let own = view.node.id();
        let claims = BTreeSet::from_iter(catalogue::all_claims(view));
        let own_claims =
            claims.iter().filter(|claim| claim.1 == own).map(|claim| claim.0).collect();
        let lasting = |scope| peers(view, scope).into_iter().filter(|it| it.is_lasting).collect();
        let is_lasting = !view.node.is_ephemeral(&own);
        View { is_ready, is_lasting, own_claims, claims, peers: Scope::ALL.map(lasting) }
    }
}

struct Keeper {
    blobs: Arc<Blobs>,
    shelf: Arc<BlobStore>,
    absent_since: HashMap<NodeId, Instant>,
    /// The members that were here in the last round.
    here: BTreeSet<NodeId>,
    /// When something may be tried again for a content.
    retry_at: HashMap<Content, Instant>,
    /// Each returns its content, and whether that has enough copies now.
    securing: JoinSet<(Content, bool)>,
    being_secured: BTreeSet<Content>,
    next_audit: Instant,
}

/// Runs until the node stops.
pub(super) async fn run(blobs: Arc<Blobs>) -> Option<()> {
    let mut keeper = Keeper {
        shelf: blobs.shelf.clone()?,
        blobs,
        absent_since: HashMap::new(),
        here: BTreeSet::new(),
        retry_at: HashMap::new(),
        securing: JoinSet::new(),
        being_secured: BTreeSet::new(),
        next_audit: Instant::now() + AUDIT_EVERY,
    };
    loop {
        let (has_work, reading) = keeper.round().await.ok()?;
        sleep((reading * SHARE).clamp(PAUSE, 2 * ROUND_EVERY)).await;
        tokio::select! {
            () = keeper.blobs.changed.notified() => {}
            () = sleep(ROUND_EVERY), if has_work => {}
        }
    }
}

impl Blobs {
    /// Removes the contents that have lost their names. Returns the others, with a name of each.
    pub(crate) async fn sweep(&self) -> Result<Vec<(Content, Item, String)>, Stopped> {
        let Some(shelf) = self.shelf.clone() else { return Ok(Vec::new()) };
        let (items, epoch) = shelf.items();
        if items.is_empty() {
            return Ok(Vec::new());
        }
        // A node that has not caught up may lack names, for example after a restore.
        let is_informed = self.handle.read(|view| {
            view.node.has_seen_mesh() || view.node.announced_by_members().next().is_none()
        });
        let is_informed = is_informed.await.ok_or(Stopped)?;
        let mut names: BTreeMap<Content, String> = self.names().await?;
        let (mut named, mut nameless) = (Vec::new(), Vec::new());
        for (content, item) in items {
            if let Some(name) = names.remove(&content) {
                shelf.note_name(&content);
                named.push((content, item, name));
            } else if item.was_named || (is_informed && item.since.elapsed() >= NAMELESS) {
                nameless.push(content);
            }
        }
        if !nameless.is_empty() {
            blocking(move || nameless.iter().for_each(|it| shelf.remove(it, epoch))).await;
        }
        Ok(named)
    }
}

impl Keeper {
    /// Returns whether time alone can make another round necessary, and how long the node's task
    /// took to read the catalogue.
    async fn round(&mut self) -> Result<(bool, Duration), Stopped> {
        if Instant::now() >= self.next_audit {
            self.audit().await;
        }
        let named = self.blobs.sweep().await?;
        let timed = self.blobs.handle.read_with_status(|view, status| {
            let begun = Instant::now();
            // The names take about as long again.
            (View::of(view, status.phase), 2 * begun.elapsed())
        });
        let (view, reading) = timed.await.ok_or(Stopped)?;
        let (items, _) = self.shelf.items();
        let has_work = !(items.is_empty() && view.own_claims.is_empty());
        self.note_members(&view);
        self.retry_at.retain(|content, at| items.contains_key(content) && Instant::now() < *at);
        self.blobs.lock().confirmed.retain(|(content, _), _| items.contains_key(content));
        while let Some(ended) = self.securing.try_join_next() {
            let Ok((content, is_secure)) = ended else { continue };
            self.being_secured.remove(&content);
            // A new holder's record may still be on its way.
            let pause = if is_secure { ROUND_EVERY } else { RETRY };
            self.retry_at.insert(content, Instant::now() + pause);
        }
        if view.is_ready {
            self.count_copies(&view, &named);
            self.announce(&view, &named).await;
            for (content, item, name) in named {
                self.look_after(&view, content, &item, name);
            }
        }
        Ok((has_work, reading))
    }

    async fn audit(&mut self) {
        self.next_audit = Instant::now() + AUDIT_EVERY;
        let shelf = Arc::clone(&self.shelf);
        blocking(move || shelf.look_for_losses()).await;
        let confirmed = &mut self.blobs.lock().confirmed;
        let oldest = confirmed.iter().min_by_key(|(_, at)| **at).map(|(copy, _)| *copy);
        oldest.and_then(|copy| confirmed.remove(&copy));
    }

    fn note_members(&mut self, view: &View) {
        let all = &view.peers[Scope::Mesh as usize];
        let since = |id| self.absent_since.get(&id).copied().unwrap_or_else(Instant::now);
        let absent = all.iter().filter(|peer| !peer.is_here);
        self.absent_since = absent.map(|peer| (peer.id, since(peer.id))).collect();
        let here = BTreeSet::from_iter(all.iter().filter(|it| it.is_here).map(|it| it.id));
        if !here.is_subset(&self.here) {
            self.retry_at.clear();
        }
        self.here = here;
    }

    fn count_copies(&self, view: &View, named: &[(Content, Item, String)]) {
        let is_lost = |id| self.absent_since.get(id).is_some_and(|it| it.elapsed() >= ABSENCE);
        let has_enough = |content: &Content| {
            let range = (*content, NodeId([0; 32]))..=(*content, NodeId([0xff; 32]));
            let peers = &view.peers[content.scope as usize];
            let holders = view.claims.range(range).map(|(_, id)| id);
            let others = holders.filter(|id| peers.iter().any(|it| it.id == **id) && !is_lost(*id));
            others.count() + usize::from(view.is_lasting) >= COPIES
        };
        let whole = || named.iter().filter(|(_, item, _)| item.is_whole);
        let enough = whole().filter(|(content, ..)| has_enough(content)).count();
        self.blobs.lock().held = (enough, whole().count() - enough);
    }

    async fn announce(&self, view: &View, named: &[(Content, Item, String)]) {
        let lost = view.own_claims.iter().filter(|content| !self.shelf.is_whole(content));
        let held = named.iter().filter(|(content, item, _)| {
            item.is_whole && item.pins == 0 && view.is_lasting && !view.own_claims.contains(content)
        });
        let changes = lost.map(|it| (*it, false)).chain(held.map(|(it, ..)| (*it, true)));
        let changes = Vec::from_iter(changes.take(MOST_ANNOUNCED));
        if !changes.is_empty()
            && let Ok(written) = timeout(ROUND_EVERY, self.blobs.announce(changes)).await
        {
            written.or_debug("the files of this node were not announced");
        }
    }

    fn look_after(&mut self, view: &View, content: Content, item: &Item, name: String) {
        if item.pins > 0 || self.retry_at.contains_key(&content) {
            return;
        }
        if !item.is_whole {
            if self.blobs.begin_copy(content, None).is_some() {
                self.retry_at.insert(content, Instant::now() + RETRY);
            }
            return;
        }
        let peers = &view.peers[content.scope as usize];
        let counts = |peer: &&Peer| {
            view.claims.contains(&(content, peer.id))
                && match self.absent_since.get(&peer.id) {
                    Some(since) => since.elapsed() < ABSENCE,
                    None => self.blobs.lock().confirmed.contains_key(&(content, peer.id)),
                }
        };
        let wanted = COPIES - usize::from(view.is_lasting);
        if peers.iter().filter(counts).count() < wanted
            && peers.iter().any(|peer| peer.is_here)
            && self.securing.len() < MOST_SECURED
            && self.being_secured.insert(content)
        {
            let blobs = Arc::clone(&self.blobs);
            self.securing.spawn(async move {
                let secured = blobs.secure(content, &name, wanted).await;
                blobs.changed.notify_one();
                (content, secured.is_ok_and(|secured| secured.holders.len() >= wanted))
            });
        }
    }
}
