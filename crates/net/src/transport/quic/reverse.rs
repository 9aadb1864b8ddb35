//! Joining over a reverse connection, for a node with a public address whose inviter is behind a
//! router:
//!
//! ```text
//!   inviter                            joining node, at the port that it will use
//!   TLS, hello ──────────────────────► is this the inviter?
//!              ◄────────────────────── hello: the secret of the invitation
//!   membership ──────────────────────► close, and release the port
//! ```
//!
//! The inviter dials as for a link, so the limits of handshakes and the fallback to TCP apply.

use std::time::Duration;

use knhk_mesh_core::admission::Invitation;
use knhk_mesh_core::identity::NodeId;
use knhk_mesh_core::messages::Close;
use quinn::Connection;
use tokio::sync::mpsc;

use super::ask::{self, Answer, Question};
use super::close::code;
use super::websocket::TcpSettings;
use super::{Quic, Shared, endpoint};
use crate::admission::{InvitationRefused, Membership};
use crate::transport::{BindError, DialError, Settings};

/// The invitation that a transport redeems, and where the result goes.
pub(super) struct Joining {
    invitation: Invitation,
    results: mpsc::Sender<Result<Membership, InvitationRefused>>,
}

impl Joining {
    /// Redeems the invitation if `dialler` is the inviter, and closes the connection.
    pub(super) async fn ask(
        &self,
        shared: &Shared,
        connection: &Connection,
        dialler: NodeId,
    ) -> Result<(), DialError> {
        if dialler == self.invitation.inviter {
            // The answer needs a second stream.
            endpoint::widen(connection, shared.local.settings.profile);
            let question = Question::Redeem(self.invitation.secret);
            let result =
                match ask::request(&shared.local.trust, connection, dialler, question).await? {
                    Answer::Membership(given) => Some(Ok(*given)),
                    Answer::Refused(InvitationRefused::Busy) | Answer::Addresses(_) => None,
                    Answer::Refused(why) => Some(Err(why)),
                };
            // Only the first result counts.
            if let Some(result) = result {
                let _ = self.results.try_send(result);
            }
        }
        connection.close(code(Close::Leaving), b"");
        Ok(())
    }
}

/// Listens for the inviter of a node that is not a member yet. It accepts no links.
pub struct Listener {
    quic: Quic,
    results: mpsc::Receiver<Result<Membership, InvitationRefused>>,
}

impl Listener {
    /// Listens at the address of `settings`.
    pub fn open(
        settings: Settings,
        tcp: &TcpSettings,
        invitation: Invitation,
    ) -> Result<Self, BindError> {
        // Without links there are no events.
        let (events, _) = mpsc::channel(1);
        let quic = Quic::bind(Settings { zero_rtt: false, ..settings }, events)?;
        let (sender, results) = mpsc::channel(1);
        quic.shared.joining.get_or_init(|| Joining { invitation, results: sender });
        quic.open_tcp(tcp);
        Ok(Listener { quic, results })
    }

    /// Waits until the inviter has dialled and answered.
    pub async fn redeemed(&mut self) -> Result<Membership, InvitationRefused> {
        // The transport holds the sender.
        self.results.recv().await.unwrap_or(Err(InvitationRefused::Away))
    }

    /// Returns when the node can listen at the same address.
    pub async fn close(self) {
        self.quic.shutdown(Duration::ZERO).await;
    }
}
