//! Gets other nodes to keep a copy. What a node says is not enough: it also has to send a range
//! that is chosen at random.

use std::collections::BTreeMap;
use std::time::Duration;

use knhk_mesh_core::identity::{NodeId, Scope};
use tokio::time::{Instant, sleep};

use super::peers::{Miss, Peer, peers_for};
use super::{Blobs, catalogue};
use crate::error::Stopped;
use crate::protocol::files::{Ask, Content, Reply};

/// How many lasting members hold each file.
pub(crate) const COPIES: usize = 2;
/// The most members that are asked for a copy in one go.
const MOST_ASKED: usize = 8;
/// How long a reply may take, and how many may fail to come in a row.
const REPLY: Duration = Duration::from_secs(5);
const MOST_UNANSWERED: usize = 2;
/// How long a copy may make no progress, and how long a sample may take.
const STALL: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_millis(20);
/// What a range may take on average, so that a member cannot drag a copy out for days.
const A_RANGE: Duration = Duration::from_secs(2);

/// When a copy that began at `begun` is given up, unless it gets beyond `done` ranges.
pub(super) fn deadline_after(begun: Instant, done: u32) -> Instant {
    Instant::now().min(begun + A_RANGE * done) + STALL
}

/// The result of asking for copies.
#[derive(Default)]
pub(crate) struct Secured {
    /// The other lasting members that have one.
    pub(crate) holders: Vec<NodeId>,
    /// Why the others have none, each with its name.
    pub(crate) refusals: Vec<String>,
}

/// Shows the progress of a copy until it is dropped.
struct Watched<'a>(&'a Blobs, Content);

impl Drop for Watched<'_> {
    fn drop(&mut self) {
        self.0.lock().progress.remove(&self.1);
    }
}

impl Blobs {
    /// Asks lasting members until `wanted` of them hold the file. Those that say that they have it
    /// come first, then the always-on ones. The hash spreads files over the rest.
    pub(crate) async fn secure(
        &self,
        content: Content,
        name: &str,
        wanted: usize,
    ) -> Result<Secured, Stopped> {
        let found = self.handle.read(move |view| {
            let (claims, mut all) = (catalogue::holders(view, &content), peers_for(view, &content));
            all.retain(|peer| peer.is_lasting);
            all.sort_by_key(|peer| (!peer.is_here, !claims.contains(&peer.id)));
            all
        });
        let mut secured = Secured::default();
        for peer in found.await.ok_or(Stopped)?.into_iter().take(MOST_ASKED) {
            if secured.holders.len() >= wanted {
                break;
            }
            match self.confirm(&peer, content, name).await {
                Ok(()) => {
                    if !content.of_task {
                        self.lock().confirmed.insert((content, peer.id), Instant::now());
                    }
                    secured.holders.push(peer.id);
                }
                Err(why) => secured.refusals.push(format!("{} {why}", peer.name)),
            }
        }
        Ok(secured)
    }

    /// Waits until `peer` has a copy, and takes a sample of it.
    async fn confirm(&self, peer: &Peer, content: Content, name: &str) -> Result<(), String> {
        if !peer.is_here {
            return Err(Miss::Absent.to_string());
        }
        let _watched = Watched(self, content);
        let begun = Instant::now();
        let (mut most, mut unanswered, mut deadline) = (0, 0, begun + STALL);
        let link = loop {
            let link = self.link(peer.id).await.map_err(|miss| miss.to_string())?;
            let reply = self.exchange.ask(&link, content, Ask::Keep(name.into()), REPLY).await;
            unanswered = if reply.is_none() { unanswered + 1 } else { 0 };
            match reply {
                Some(Reply::Kept) => break link,
                Some(Reply::Declined(why)) => return Err(why.to_string()),
                _ if Instant::now() >= deadline => return Err("makes too little progress".into()),
                Some(Reply::Copying(done)) if most < done && done <= content.ranges() => {
                    (most, deadline) = (done, deadline_after(begun, done));
                    self.lock().progress.insert(content, content.bytes_before(done));
                }
                None if unanswered >= MOST_UNANSWERED => return Err(Miss::Silent.to_string()),
                Some(Reply::Later) if !content.of_task && !self.has_name(content, name).await => {
                    return Err("was not waited for, because the file has changed".into());
                }
                _ => sleep(PAUSE).await,
            }
        };
        let Some(index) = getrandom::u32().unwrap_or(0).checked_rem(content.ranges()) else {
            return Ok(());
        };
        self.fetch(&link, (content, index), STALL).await.map(drop).map_err(|miss| miss.to_string())
    }

    async fn has_name(&self, content: Content, name: &str) -> bool {
        let Ok(key) = catalogue::key_of(name) else { return false };
        let named = self.handle.read(move |view| catalogue::named(view, content.scope, &key));
        matches!(named.await, Some(Some(named)) if named.content == content)
    }

    /// Gets one other lasting member to hold each file that is here, before this node leaves.
    /// Returns the number of those for which that failed.
    pub(crate) async fn hand_over(&self) -> Result<usize, Stopped> {
        let Some(shelf) = self.shelf.as_ref().filter(|shelf| !shelf.items().0.is_empty()) else {
            return Ok(0);
        };
        let mut unconfirmed = 0;
        for (content, name) in self.names().await? {
            if shelf.is_whole(&content) {
                let secured = self.secure(content, &name, 1).await?;
                unconfirmed += usize::from(secured.holders.is_empty());
            }
        }
        Ok(unconfirmed)
    }

    /// One name of each content in the catalogue.
    pub(crate) async fn names(&self) -> Result<BTreeMap<Content, String>, Stopped> {
        self.handle
            .read(|view| {
                let of = |scope| catalogue::list(view, scope, ("", ""), usize::MAX);
                Scope::ALL
                    .into_iter()
                    .flat_map(of)
                    .map(|named| (named.content, named.name))
                    .collect()
            })
            .await
            .ok_or(Stopped)
    }
}
