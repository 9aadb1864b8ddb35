//! The requests and replies of file transfer. They share the links with core's messages, but are
//! taken out of each batch before it goes to the node task. So a large file loads neither that task
//! nor the peer's rate limit (ADR 0075).
//!
//! ```text
//!   ask ─► one of 6 permits ─► control lane ─► one of 24 permits ─► Asked ─► reply ─► bulk lane
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use knhk_mesh_base::permits::Permits;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Lane;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::{Link, Transport};
use crate::protocol::files::{Ask, Content, Message, RANGE, Reply};

/// How long a reply waits for space in its lane.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout of a range starts again if this many bytes of large batches arrived during it: they
/// are the range, or ahead of it. The limit is for a peer that sends other data instead.
const MIN_PROGRESS: u64 = 16 * 1_024;
const MAX_RANGE_TIME: Duration = Duration::from_secs(120);

/// The classes of open requests. Each has its own limit per peer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Outbound range requests. Six ranges leave a quarter of the sender's limit for data to frames
    /// and repair.
    Ranges,
    /// Other outbound requests.
    OtherRequests,
    /// Inbound requests: 24, above the 6 + 8 that a correct peer opens.
    Inbound,
}

impl Class {
    const fn limit(self) -> usize {
        match self {
            Class::Ranges => 6,
            Class::OtherRequests => 8,
            Class::Inbound => 24,
        }
    }
}

/// The open file transfer requests of one node, in both directions.
pub struct Exchange {
    state: Mutex<State>,
    /// Each item holds a permit of its peer, which bounds the queue.
    asked: mpsc::UnboundedSender<Asked>,
}

#[derive(Default)]
struct State {
    last_id: u64,
    open: HashMap<u64, (NodeId, oneshot::Sender<Reply>)>,
    permits: Permits<(NodeId, Class)>,
}

/// An inbound request.
pub struct Asked {
    /// The blob that it is about.
    pub content: Content,
    /// What the peer wants.
    pub ask: Ask,
    link: Link,
    id: u64,
    _permit: OwnedSemaphorePermit,
}

impl Asked {
    /// The node that sent it.
    pub fn peer(&self) -> NodeId {
        self.link.node()
    }

    /// Queues the reply. The request keeps its permit until then, so a peer that does not read gets
    /// no further ranges from the disk.
    pub async fn reply(self, reply: Reply) {
        let lane = if matches!(reply, Reply::Range(_)) { Lane::Bulk } else { Lane::Control };
        let message = Message::Reply(self.id, reply).encode();
        // If it cannot be sent, the peer's request times out.
        let _ = timeout(SEND_TIMEOUT, self.link.send_when_ready(lane, message)).await;
    }
}

/// Waits until a request of `class` has timed out.
async fn expiry(link: &Link, class: Class, timeout: Duration) {
    let begun = Instant::now();
    loop {
        let before = link.large_batch_bytes();
        sleep(timeout).await;
        let advances = class == Class::Ranges && link.large_batch_bytes() - before >= MIN_PROGRESS;
        if !advances || begun.elapsed() >= MAX_RANGE_TIME {
            return;
        }
    }
}

/// Removes a request from the table when its caller stops waiting.
struct Open<'a>(&'a Exchange, u64);

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.state.lock().open.remove(&self.1);
    }
}

impl Exchange {
    fn semaphore(&self, peer: NodeId, class: Class) -> Arc<Semaphore> {
        self.state.lock().permits.of((peer, class), class.limit())
    }

    /// Sends a request to the peer of `link`, which has to support protocol version 2. Returns
    /// `None` if the link ends, or if no reply comes within `reply_timeout` after the request was
    /// queued. A range may take longer while the link delivers data.
    pub async fn ask(
        &self,
        link: &Link,
        content: Content,
        ask: Ask,
        reply_timeout: Duration,
    ) -> Option<Reply> {
        let class = if matches!(ask, Ask::Range(_)) { Class::Ranges } else { Class::OtherRequests };
        let _permit = self.semaphore(link.node(), class).acquire_owned().await.ok()?;
        let (reply, replied) = oneshot::channel();
        let open = {
            let mut state = self.state.lock();
            state.last_id += 1;
            let id = state.last_id;
            state.open.insert(id, (link.node(), reply));
            Open(self, id)
        };
        link.send(Lane::Control, Message::Request(open.1, content, ask).encode()).ok()?;
        tokio::select! {
            biased;
            reply = replied => reply.ok(),
            () = link.closed() => None,
            () = expiry(link, class, reply_timeout) => None,
        }
    }

    /// Takes the file transfer messages out of a batch. Returns how many of them count against the
    /// link's read rate: all except expected replies and requests for whole ranges, which the
    /// bandwidth limits already.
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
        let Ok(_permit) = self.semaphore(link.node(), Class::Inbound).try_acquire_owned() else {
            return false;
        };
        let is_whole =
            matches!(ask, Ask::Range(index) if content.size - content.bytes_before(index) >= RANGE);
        self.asked.send(Asked { content, ask, link: link.clone(), id, _permit }).is_ok() && is_whole
    }

    fn on_reply(&self, link: &Link, id: u64, reply: Reply) -> bool {
        let open = &mut self.state.lock().open;
        open.get(&id).is_some_and(|(peer, _)| *peer == link.node())
            && open.remove(&id).is_some_and(|(_, waiting)| waiting.send(reply).is_ok())
    }
}

/// Takes a message of a byte stream, and must not block.
pub type StreamHandler = Box<dyn Fn(&Link, &[u8]) + Send + Sync>;

impl Transport {
    /// Takes the messages of byte streams out of each batch too, and passes them to `handler`.
    #[doc(hidden)]
    pub fn on_stream_message(&self, handler: StreamHandler) {
        self.local().streams.get_or_init(|| handler);
    }

    /// Enables file transfer. Also returns the receiver of inbound requests.
    #[doc(hidden)]
    pub fn exchange(&self) -> (Arc<Exchange>, mpsc::UnboundedReceiver<Asked>) {
        let (asked, requests) = mpsc::unbounded_channel();
        let new = || Arc::new(Exchange { state: Mutex::default(), asked });
        (Arc::clone(self.local().exchange.get_or_init(new)), requests)
    }

    /// The current link with `node`.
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
    async fn a_peer_that_floods_requests_holds_only_its_own_permits() {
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

    #[tokio::test(start_paused = true)]
    async fn a_request_ends_with_its_link_or_at_its_timeout() {
        let exchange = Exchange { state: Mutex::default(), asked: mpsc::unbounded_channel().0 };
        let link = Link::new(NodeId([1; 32]), ([127, 0, 0, 1], 1).into(), true, Unread);
        let content = Content::new(Scope::Mesh, [1; 32], RANGE).unwrap();
        let ask = async || {
            let began = tokio::time::Instant::now();
            let reply = exchange.ask(&link, content, Ask::Range(0), Duration::from_secs(1)).await;
            (reply, began.elapsed().as_millis())
        };
        assert_eq!(ask().await, (None, 1_000));
        let closes = async {
            tokio::time::sleep(Duration::from_millis(7)).await;
            link.close(Close::Leaving);
        };
        assert_eq!(tokio::join!(ask(), closes).0, (None, 7));
        assert!(exchange.state.lock().open.is_empty());
    }
}
