//! Admission in the node task: applying denials, and renewing the node's own pass.

use std::net::SocketAddr;
use std::sync::Arc;

use knhk_mesh_base::future::boxed;
use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::messages::{Close, Input};
use tokio::sync::oneshot;

use super::NodeTask;
use crate::admission::{AdmissionError, Denial, NotAdmitted, Trust, inviters};
use crate::dropped::Dropped;
use crate::fs::blocking;
use crate::transport::quic::ask::{Answer, Asker, Question};
use crate::transport::{Link, Target};

/// The most inviters that a node asks for a new pass at a time.
const MAX_INVITERS: usize = 8;

impl NodeTask {
    /// Checks a signed denial, gives it to the node, and replies when it is on disk.
    pub(super) fn deny(
        &mut self,
        denial: &Denial,
        reply: oneshot::Sender<Result<bool, AdmissionError>>,
    ) {
        let genesis = &self.node.settings().genesis;
        let checked = match &genesis.admission_key {
            None => Err(AdmissionError::NoKey),
            Some(_) if denial.admin().is_some_and(|admin| self.trust.excludes(admin)) => {
                Err(AdmissionError::Refused(NotAdmitted::Denied))
            }
            Some(key) => {
                denial.check(key, &self.node.settings().mesh).map_err(AdmissionError::Refused)
            }
        };
        if let Err(why) = checked {
            // The caller may have stopped waiting.
            let _ = reply.send(Err(why));
            return;
        }
        let is_new = self.node.store(Scope::Mesh).is_news(denial);
        self.input(Input::Deny(denial));
        self.effects.reply_when_stored(reply, is_new);
    }

    /// Tells the transport that `node` was denied, frozen or unfrozen.
    pub(super) fn exclusion_changed(&mut self, node: NodeId) {
        let store = self.node.store(Scope::Mesh);
        self.trust.set_freeze(node, store.freeze_of(&node));
        if let Some(denial) = self.node.denial_of(&node) {
            if denial.is_exclusion() {
                self.trust.end_invitations_of(&node);
            }
            self.trust.deny(denial);
        }
        // After an admin's denial the node keeps dialling, to learn of a revocation.
        if store.denies(&self.node.id()) {
            self.effects.dialler.stop();
        }
        if node != self.node.id() && self.node.is_excluded(&node) {
            self.context().lose_questions(node);
        }
    }

    /// Applies what only the node knows about the peer of a new `link`. Returns false if that has
    /// closed the link.
    pub(super) fn check_new_link(&self, link: &Link) -> bool {
        if self.node.is_retired(&link.node()) {
            link.refuse_relaying();
        }
        let pass = self.trust.pass_of_peer(&link.node());
        let is_refused = pass.is_some_and(|pass| self.node.is_invited_by_former_member(&pass));
        if is_refused {
            link.refuse_relaying();
            link.close(Close::Denied);
        }
        !is_refused
    }

    /// Handles a change of `Trust`: a new proof of admission, or a denial of this node from a peer.
    pub(super) fn admission_updated(&mut self) {
        // What a former admin signs reaches no member, so it must not stop this one either.
        let counts =
            |it: &Denial| it.signer().is_none_or(|admin| !self.node.is_former_member(&admin));
        if let Some(denial) = self.trust.take_own_denial().filter(counts) {
            self.input(Input::Deny(&denial));
        }
        self.input(Input::Proof(self.trust.own_proof()));
    }

    /// Asks an inviter for a new pass once half of the old one's lifetime is over.
    pub(super) fn renew_pass(&mut self) {
        let Some(asker) = self.transport.asker() else { return };
        if !self.trust.wants_renewal() {
            return;
        }

        // An inviter behind a router is reached only on the path of a link.
        let on_link = |node: &NodeId| {
            self.effects.links.iter().find(|link| link.node() == *node).map(Link::addr_to_dial)
        };
        let mut inviters: Vec<_> =
            inviters(&self.node).map(|inviter| (on_link(&inviter.0), inviter)).collect();
        inviters.sort_by_key(|(on_link, _)| on_link.is_none());
        let has_link = inviters.first().is_some_and(|(on_link, _)| on_link.is_some());
        let mut targets = Vec::new();
        for (on_link, (node, all)) in inviters.into_iter().take(MAX_INVITERS) {
            let others = all.into_iter().filter(|addr| Some(*addr) != on_link);
            targets.extend(on_link.into_iter().chain(others).map(|addr| (node, addr)));
            if !has_link {
                // The next attempt can use this link.
                self.dial(node, false);
            }
        }
        tokio::spawn(boxed(renew(asker, Arc::clone(&self.trust), targets)));
    }
}

/// Asks `inviters` for a new pass, one after the other, and stores it.
async fn renew(asker: Asker, trust: Arc<Trust>, inviters: Vec<(NodeId, SocketAddr)>) {
    for (node, addr) in inviters {
        let target = Target { node: Some(node), addr };
        let answer = asker.ask(target, |_| Question::Renew).await;
        let Some(Answer::Membership(given)) = answer.or_debug("an inviter is not reached") else {
            continue;
        };
        let trust = Arc::clone(&trust);
        let stored = blocking(move || trust.store_pass(given.pass)).await;
        // A node asks at most twice a minute, so inviters cannot flood the log.
        if stored.or_warn("the renewed pass is not valid or cannot be stored").is_some() {
            return;
        }
    }
}
