//! Reads the ranges of a content in order, several at a time. Each comes from the shelf if it is
//! there, or else from the first holder that sends it right.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use knhk_mesh_core::identity::NodeId;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::peers::{Miss, Peer, peers_for};
use super::{Blobs, catalogue};
use crate::error::Stopped;
use crate::fs::blocking;
use crate::protocol::files::Content;
use crate::storage::blob_store::FileError;
use crate::storage::blob_store::ranges::Range;
use crate::transport::Link;

/// The most ranges that are under way or wait for the reader.
const MOST_AHEAD: usize = 12;
/// If a range takes longer, fewer are asked for at once, so that other messages get through a slow
/// link, and the next holder gets its turn.
const SLOW: Duration = Duration::from_secs(1);
/// How long a holder has for a range at first, and after it has been late several times.
const PATIENCE: Duration = Duration::from_secs(5);
const MOST_PATIENCE: Duration = Duration::from_secs(40);
/// A range is given up after two rounds over the holders, but not before this time.
const GIVE_UP: Duration = Duration::from_secs(5);
const PAUSE: Duration = Duration::from_millis(200);
/// The most holders that are asked in a round.
const MOST_ASKED: usize = 16;
/// A link is looked up again after this time, which also keeps it from being replaced.
const LINK_KEPT: Duration = Duration::from_secs(1);

type Fetched = (Result<Range, FileError>, Duration);

/// Some ranges of a content. Dropping it ends the requests.
pub(crate) struct Download {
    source: Arc<Source>,
    indexes: Box<dyn Iterator<Item = u32> + Send + Sync>,
    running: VecDeque<JoinHandle<Fetched>>,
    ahead: usize,
}

struct Source {
    blobs: Arc<Blobs>,
    content: Content,
    /// A node that may have the content without saying so.
    hint: Option<NodeId>,
    state: Mutex<State>,
}

struct State {
    /// The one to ask first is in front.
    holders: Vec<Peer>,
    link: Option<(Link, Instant)>,
    patience: Duration,
}

impl Download {
    pub(crate) fn new(
        blobs: Arc<Blobs>,
        (content, hint): (Content, Option<NodeId>),
        indexes: impl Iterator<Item = u32> + Send + Sync + 'static,
    ) -> Self {
        let state = Mutex::new(State { holders: Vec::new(), link: None, patience: PATIENCE });
        let source = Arc::new(Source { blobs, content, hint, state });
        Download { source, indexes: Box::new(indexes), running: VecDeque::new(), ahead: 2 }
    }

    /// Returns the next range, or `None` after the last. Must not be called after an error. If the
    /// future is dropped, no range is lost.
    pub(crate) async fn next(&mut self) -> Result<Option<Range>, FileError> {
        while self.running.len() < self.ahead
            && let Some(index) = self.indexes.next()
        {
            let (source, begun) = (Arc::clone(&self.source), Instant::now());
            let fetch = async move { (source.range(index).await, begun.elapsed()) };
            self.running.push_back(tokio::spawn(fetch));
        }
        let Some(first) = self.running.front_mut() else { return Ok(None) };
        let fetched = first.await;
        self.running.pop_front();
        let (range, took) = fetched.map_err(|_| Stopped)?;
        self.ahead = if took < SLOW { self.ahead + 1 } else { self.ahead / 2 }.clamp(1, MOST_AHEAD);
        range.map(Some)
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        self.running.iter().for_each(JoinHandle::abort);
    }
}

impl Source {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn range(&self, index: u32) -> Result<Range, FileError> {
        let (deadline, mut round) = (Instant::now() + GIVE_UP, 0);
        loop {
            if let Some(range) = self.on_shelf(index).await {
                return Ok(range);
            }
            if round > 0 || self.lock().holders.is_empty() {
                self.find_holders().await?;
            }
            let mut misses = Vec::new();
            let holders = self.lock().holders.clone();
            for holder in holders {
                match self.ask(&holder, index).await {
                    Ok(range) => return Ok(range),
                    Err(miss) => misses.push(format!("{} {miss}", holder.name)),
                }
            }
            if let Some(range) = self.at_other_members(index, deadline).await? {
                return Ok(range);
            }
            round += 1;
            if round >= 2 && Instant::now() >= deadline {
                let none = "no other member has a copy, and this node has no intact one";
                let why = if misses.is_empty() { none.into() } else { misses.join(", ") };
                return Err(FileError::Unavailable(why));
            }
            sleep(PAUSE).await;
        }
    }

    /// Asks the members that are not known as holders. A holder withdraws a damaged copy, which
    /// still has most of its ranges, and all holders may have done so.
    async fn at_other_members(&self, index: u32, until: Instant) -> Result<Option<Range>, Stopped> {
        let content = self.content;
        let mut others =
            self.blobs.handle.read(move |view| peers_for(view, &content)).await.ok_or(Stopped)?;
        let known = Vec::from_iter(self.lock().holders.iter().map(|holder| holder.id));
        others.retain(|peer| peer.is_here && peer.is_lasting && !known.contains(&peer.id));
        for other in others.into_iter().take_while(|_| Instant::now() < until) {
            if let Ok(range) = self.ask(&other, index).await {
                let holders = &mut self.lock().holders;
                holders.retain(|holder| holder.id != other.id);
                holders.insert(0, other);
                return Ok(Some(range));
            }
        }
        Ok(None)
    }

    async fn on_shelf(&self, index: u32) -> Option<Range> {
        let (shelf, content) = (self.blobs.shelf.clone()?, self.content);
        let was_whole = shelf.item(&content)?.is_whole;
        let range = blocking(move || shelf.read(&content, index)).await;
        if was_whole && range.is_none() {
            self.blobs.changed.notify_one();
        }
        range
    }

    /// Those that were known keep their order.
    async fn find_holders(&self) -> Result<(), Stopped> {
        let (content, hint) = (self.content, self.hint);
        let found = self.blobs.handle.read(move |view| {
            let (claims, mut all) = (catalogue::holders(view, &content), peers_for(view, &content));
            all.retain(|peer| claims.contains(&peer.id) || Some(peer.id) == hint);
            all
        });
        let mut found = found.await.ok_or(Stopped)?;
        let mut state = self.lock();
        // A holder that has just withdrawn a damaged copy still has most of its ranges.
        let is_new = |old: &&Peer| found.iter().all(|peer| peer.id != old.id);
        let former = Vec::from_iter(state.holders.iter().filter(is_new).cloned());
        let place = |peer: &Peer| state.holders.iter().position(|old| old.id == peer.id);
        found.sort_by_key(|peer| (!peer.is_here, place(peer)));
        found.extend(former);
        found.truncate(MOST_ASKED);
        state.holders = found;
        Ok(())
    }

    async fn ask(&self, holder: &Peer, index: u32) -> Result<Range, Miss> {
        let (begun, patience) = (Instant::now(), self.lock().patience);
        let fetched = match self.link(holder).await {
            Ok(link) => self.blobs.fetch(&link, (self.content, index), patience).await,
            Err(miss) => Err(miss),
        };
        let mut state = self.lock();
        if begun.elapsed() >= patience {
            state.patience = MOST_PATIENCE.min(2 * patience);
        }
        if fetched.is_err() || begun.elapsed() >= SLOW {
            state.holders.sort_by_key(|other| other.id == holder.id);
        }
        fetched
    }

    async fn link(&self, holder: &Peer) -> Result<Link, Miss> {
        if !holder.is_here {
            return Err(Miss::Absent);
        }
        let is_fresh = |(link, at): &(Link, Instant)| {
            link.node() == holder.id && link.ended().is_none() && at.elapsed() < LINK_KEPT
        };
        let kept = self.lock().link.clone().filter(is_fresh);
        if let Some((link, _)) = kept {
            return Ok(link);
        }
        let link = self.blobs.link(holder.id).await?;
        self.lock().link = Some((link.clone(), Instant::now()));
        Ok(link)
    }
}
