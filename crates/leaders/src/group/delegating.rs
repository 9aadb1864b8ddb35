//! Whom a leader makes its delegates (ADR 0180): the learners of a single voter, so that they can
//! begin an epoch without an admin, and whoever may lead next, so that it can do the same.

use std::sync::Arc;

use knhk_mesh_core::admission::Pass;
use knhk_mesh_core::identity::Keypair;

use crate::context::Context;
use crate::members::{allows_delegates, is_gone};
use crate::protocol::delegation::{Chain, Delegations};
use crate::protocol::{Announcement, NodeKey};

/// The most learners of a single voter that are its delegates, with the former ones.
const MAX_LEARNERS: usize = 8;
/// The most leaders of regions that get a link in one announcement.
const MAX_REGIONS: usize = 16;

/// What a leader needs from its node to delegate.
pub(super) struct Delegator {
    key: Arc<Keypair>,
    pass: Pass,
    /// The members that the last announcement lets recover. A laptop that sleeps is no learner
    /// after a while, but keeps its copy.
    former: Vec<NodeKey>,
}

impl Delegator {
    /// Returns `None` if the mesh has no delegates.
    pub(super) async fn read(context: &Context, region: &str) -> Option<Delegator> {
        context.node.genesis.admission_key?;

        let mut former = Vec::new();
        if let Some(known) = context.announced(region).filter(|known| known.voters.len() == 1) {
            let Delegations { chain, links } = known.trailer.delegations;
            former.extend(links.iter().filter(|it| it.region == region).map(|it| it.node));
            former.extend(chain.map(|chain| chain.holder()));
        }
        let read = context.handle.read(move |view| {
            if !allows_delegates(view.node) {
                return None;
            }

            former.retain(|node| !is_gone(view.node, *node));
            let trust = view.trust();
            Some(Delegator { key: Arc::clone(&trust.keypair), pass: trust.pass()?, former })
        });
        read.await?
    }

    /// The delegations for the announcement `new`, which still has the last ones.
    pub(super) fn delegations(&self, context: &Context, new: &Announcement) -> Delegations {
        let region = &new.group.region;
        let as_founder = Chain::begin(&new.group, &self.pass);
        let Some(chain) = context.announcements.own_chain(region, Some(as_founder)) else {
            return Delegations::default();
        };

        let mut wanted = Vec::new();
        if !chain.is_full() {
            wanted.extend(self.in_group(new).into_iter().map(|node| (node, region.clone())));
            if region.is_empty() {
                let leaders = context.announcements.leaders_without_chain();
                wanted.extend(leaders.into_iter().take(MAX_REGIONS));
            }
        }

        let last = &new.trailer.delegations;
        let signed = if last.chain.as_ref() == Some(&chain) { &last.links[..] } else { &[] };
        let mut links = Vec::new();
        for (node, region) in wanted {
            links.push(match signed.iter().find(|it| it.node == node && it.region == region) {
                Some(link) => link.clone(),
                None => chain.delegate(&context.node.mesh, &self.key, node, &region),
            });
        }
        Delegations { chain: Some(chain), links }
    }

    /// The other voters, or the learners of a single voter with the most recent ones first.
    fn in_group(&self, new: &Announcement) -> Vec<NodeKey> {
        let mut all = Vec::from_iter(new.voter_nodes());
        let is_single = all.len() == 1;
        if is_single {
            let learners = &new.trailer.learners;
            all.extend(learners.in_sync.iter().chain(&learners.behind).chain(&self.former));
        }

        let mut distinct = Vec::new();
        for node in all {
            if node != new.leader && !distinct.contains(&node) {
                distinct.push(node);
            }
        }
        if is_single {
            distinct.truncate(MAX_LEARNERS);
        }
        distinct
    }
}
