//! A retired node that starts keeps its links for a moment, so that the mesh gets what it wrote
//! while it was offline (ADR 0128). Sessions would not find those records among all that has
//! changed since, so the node sends them by itself, page by page.

use core::time::Duration;

use crate::crdt::Store;
use crate::frame::Slot;
use crate::identity::{NodeId, PeerIx, Scope};
use crate::links::{Link, Links};
use crate::messages::{FIRST_PAGE, Lane, MAX_PAGE_BYTES, Message, Page, Sink};
use crate::time::Time;

/// How long a retired node keeps its links after it has sent its records.
const LINGER: Duration = Duration::from_secs(10);

/// The progress of this node's handover.
#[derive(Default)]
pub(crate) struct Handover {
    /// When the node ends its links.
    ends: Option<Time>,
    /// The peer that gets the records, and their next page.
    transfer: Option<Box<(PeerIx, Option<Page>)>>,
}

impl Handover {
    /// Keeps the links for another [`LINGER`].
    pub(crate) const fn prolong(&mut self) {
        self.ends = None;
    }

    /// Sends the next page of the records of `me`. Returns whether the handover is over.
    pub(crate) fn on_timeout(
        &mut self,
        now: Time,
        me: &NodeId,
        stores: [&Store; 2],
        links: &Links,
        sink: &mut dyn Sink,
    ) -> bool {
        if links.is_empty() {
            self.prolong();
            return false;
        }
        let Some((peer, page)) = self.next_page(links) else {
            return now >= *self.ends.get_or_insert(now + LINGER);
        };

        self.prolong();
        if sink.is_congested(peer) {
            return false;
        }

        let (scope, slot) = page;
        let store = stores[scope as usize];
        let (entries, rest) = store.part_of(me, slot, MAX_PAGE_BYTES);
        for message in store.export(&entries, usize::MAX).messages {
            sink.send(&[peer], Lane::Bulk, &Message::Signed(message));
        }

        let mut next = rest.map(|slot| (scope, slot));
        if next.is_none() && scope == Scope::Mesh && links.get(peer).is_some_and(is_in_region) {
            next = Some((Scope::Region, Slot(0)));
        }
        self.transfer = Some(Box::new((peer, next)));
        false
    }

    /// The next page and its receiver, which is a member of this region if possible.
    fn next_page(&self, links: &Links) -> Option<(PeerIx, Page)> {
        let members = links.iter().filter(|link| !link.is_retired());
        let best = members.max_by_key(|link| is_in_region(link))?;

        if let Some(&(peer, page)) = self.transfer.as_deref()
            && let Some(link) = links.get(peer)
            && (is_in_region(link) || !is_in_region(best))
        {
            return Some((peer, page?));
        }
        Some((best.peer, FIRST_PAGE))
    }
}

fn is_in_region(link: &Link) -> bool {
    link.in_scope(Scope::Region).is_some()
}
