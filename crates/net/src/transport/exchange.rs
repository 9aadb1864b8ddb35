//! Requests about files, and their replies. They share the links with core's messages, and are
//! taken out of each batch before it goes to the node's task. So neither the task nor a peer's rate
//! limit notices a gigabyte (ADR 0075).
//!
//! ```text
//!   ask ─► one of 6 places ─► control lane ─► one of 24 places ─► Asked ─► reply ─► bulk lane
//! ```

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_base::permits::Permits;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Lane;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::{Link, SendError, Transport};
use crate::protocol::files::{Ask, Content, Message, RANGE, Reply};

/// How often a request that waits checks that its link is up.
const CHECK_EVERY: Duration = Duration::from_millis(250);
/// How long a reply waits for room in its lane, and the time between two tries.
const ROOM_WITHIN: Duration = Duration::from_secs(10);
const PAUSE: Duration = Duration::from_millis(50);

/// The kinds of open requests, each of which has a limit for one peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Room {
    /// Six ranges leave a quarter of QUIC's send window free, so other lanes never wait for it.
    Ranges,
    OtherAsks,
    /// More than a peer that keeps the two limits above can have open.
    Served,
}

impl Room {
    const fn places(self) -> usize {
        match self {
            Room::Ranges => 6,
            Room::OtherAsks => 8,
            Room::Served => 24,
        }
    }
}

/// The requests about files that are open at one node.
pub struct Exchange {
    state: Mutex<State>,
    /// Each item holds a place of its peer, which bounds the queue.
    asked: mpsc::UnboundedSender<Asked>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    open: HashMap<u64, (NodeId, oneshot::Sender<Reply>)>,
    rooms: Permits<(NodeId, Room)>,
}

/// The request of a peer.
pub struct Asked {
    /// The blob that it is about.
    pub content: Content,
    /// What the peer wants.
    pub ask: Ask,
    link: Link,
    id: u64,
    _place: OwnedSemaphorePermit,
}

impl Asked {
    /// The node that sent it.
    pub fn peer(&self) -> NodeId {
        self.link.node()
    }

    /// Queues the reply. The request keeps its place until then, so a peer that does not read gets
    /// no further ranges from the disk.
    pub async fn reply(self, reply: Reply) {
        let lane = if matches!(reply, Reply::Range(_)) { Lane::Bulk } else { Lane::Control };
        let message = Message::Reply(self.id, reply).encode();
        let deadline = Instant::now() + ROOM_WITHIN;
        while self.link.send(lane, message.clone()) == Err(SendError::Full)
            && Instant::now() < deadline
        {
            sleep(PAUSE).await;
        }
    }
}

/// Forgets a request when its caller stops waiting.
struct Open<'a>(&'a Exchange, u64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.lock().open.remove(&self.1);
    }
}

impl Exchange {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn room(&self, peer: NodeId, room: Room) -> Arc<Semaphore> {
        self.lock().rooms.of((peer, room), room.places())
    }

    /// Asks the peer of `link`, which has to read protocol version 2. Returns `None` if the link
    /// ends, or if no reply comes within `patience` after the request has left.
    pub async fn ask(
        &self,
        link: &Link,
        content: Content,
        ask: Ask,
        patience: Duration,
    ) -> Option<Reply> {
        let room = if matches!(ask, Ask::Range(_)) { Room::Ranges } else { Room::OtherAsks };
        let _place = self.room(link.node(), room).acquire_owned().await.ok()?;
        let (reply, mut replied) = oneshot::channel();
        let open = {
            let mut state = self.lock();
            state.last_id += 1;
            let id = state.last_id;
            state.open.insert(id, (link.node(), reply));
            Open(self, id)
        };
        link.send(Lane::Control, Message::Request(open.1, content, ask).encode()).ok()?;
        let deadline = Instant::now() + patience;
        while link.ended().is_none() && Instant::now() < deadline {
            if let Ok(reply) = timeout(CHECK_EVERY, &mut replied).await {
                return reply.ok();
            }
        }
        None
    }

    /// Takes the messages about files out of a batch. Returns how many of them count against the
    /// read rate of the link: all but those that the size of a range limits already.
    pub(super) fn take(&self, link: &Link, messages: &mut Vec<Bytes>) -> usize {
        let mut counted = 0;
        messages.retain(|message| {
            let Some(message) = Message::decode(message) else { return true };
            let is_free = match message {
                Message::Request(id, content, ask) => self.on_request(link, id, content, ask),
                Message::Reply(id, reply) => self.on_reply(link, id, reply),
            };
            counted += usize::from(!is_free);
            false
        });
        counted
    }

    fn on_request(&self, link: &Link, id: u64, content: Content, ask: Ask) -> bool {
        let Ok(_place) = self.room(link.node(), Room::Served).try_acquire_owned() else {
            return false;
        };
        let is_whole =
            matches!(ask, Ask::Range(index) if content.size - content.bytes_before(index) >= RANGE);
        self.asked.send(Asked { content, ask, link: link.clone(), id, _place }).is_ok() && is_whole
    }

    fn on_reply(&self, link: &Link, id: u64, reply: Reply) -> bool {
        let open = &mut self.lock().open;
        open.get(&id).is_some_and(|(peer, _)| *peer == link.node())
            && open.remove(&id).is_some_and(|(_, waiting)| waiting.send(reply).is_ok())
    }
}

impl Transport {
    /// Begins to take the messages about files. Also returns the requests of peers.
    #[doc(hidden)]
    pub fn exchange(&self) -> (Arc<Exchange>, mpsc::UnboundedReceiver<Asked>) {
        let (asked, requests) = mpsc::unbounded_channel();
        let new = || Arc::new(Exchange { state: Mutex::default(), asked });
        (Arc::clone(self.local().exchange.get_or_init(new)), requests)
    }

    #[doc(hidden)]
    pub fn link_with(&self, node: &NodeId) -> Option<Link> {
        self.local().links.get(node)
    }
}

#[cfg(test)]
mod tests {
    use knhk_mesh_core::identity::Scope;
    use knhk_mesh_core::messages::Close;

    use super::*;
    use crate::transport::link::Connection;

    struct Unread;

    impl Connection for Unread {
        fn close(&self, _: Close) {}
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_asks_for_files_without_end_holds_only_its_own_places() {
        let (asked, mut requests) = mpsc::unbounded_channel();
        let exchange = Exchange { state: Mutex::default(), asked };
        let link = |n| Link::new(NodeId([n; 32]), ([127, 0, 0, 1], 1).into(), true, Unread);
        let content = Content::new(Scope::Mesh, [1; 32], RANGE).unwrap();
        let request = Message::Request(1, content, Ask::Range(0)).encode();
        let mut flood = vec![request.clone(); 100];
        flood.extend([Message::Reply(5, Reply::Kept).encode(), "for core".into()]);
        assert_eq!(exchange.take(&link(1), &mut flood), 100 - 24 + 1);
        assert_eq!((flood, requests.len()), (vec!["for core".into()], 24));

        assert_eq!(exchange.take(&link(2), &mut vec![request.clone()]), 0);
        requests.recv().await.unwrap().reply(Reply::Missing).await;
        assert_eq!(exchange.take(&link(1), &mut vec![request; 2]), 1);
    }
}
