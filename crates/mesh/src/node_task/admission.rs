//! What the node task does for admission: denials, and the renewal of the own pass.

use std::net::SocketAddr;
use std::sync::Arc;

use knhk_mesh_core::identity::{NodeId, Scope};
use knhk_mesh_core::messages::Input;
use tokio::sync::oneshot;

use super::NodeTask;
use crate::admission::{AdmissionError, Denial, Trust, inviters};
use crate::dropped::Dropped;
use crate::files::blocking;
use crate::transport::Target;
use crate::transport::quic::ask::{Answer, Asker, Question};

/// The most inviters that a node asks for a new pass at a time.
const MAX_INVITERS: usize = 8;

impl NodeTask {
    /// Checks the operator's denial, gives it to the node, and replies when it is on disk.
    pub(super) fn deny(
        &mut self,
        denial: &Denial,
        reply: oneshot::Sender<Result<bool, AdmissionError>>,
    ) {
        let genesis = &self.node.settings().genesis;
        let checked = match &genesis.admission_key {
            None => Err(AdmissionError::NoKey),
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

    /// This node has a new proof of its admission, or a peer proved that this node is denied.
    pub(super) fn admission_updated(&mut self) {
        if let Some(denial) = self.trust.take_own_denial() {
            self.input(Input::Deny(&denial));
        }
        self.input(Input::Proof(self.trust.own_proof()));
    }

    /// Asks an inviter for a new pass if half of the time of the old one is over.
    pub(super) fn renew_pass(&self) {
        let Some(asker) = self.transport.asker().filter(|_| self.trust.wants_renewal()) else {
            return;
        };
        let inviters = inviters(&self.node).take(MAX_INVITERS);
        let each = inviters.flat_map(|(node, all)| all.into_iter().map(move |addr| (node, addr)));
        tokio::spawn(renew(asker, Arc::clone(&self.trust), each.collect()));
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
